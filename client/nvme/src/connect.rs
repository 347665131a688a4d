//! The Connect command, which gives a new connection its queue.
//!
//! ```text
//! command  40 RECFMT │ 42 QID │ 44 SQSIZE │ 46 CATTR │ 48 KATO (32 bits)
//! data      0 HOSTID │ 16 CNTLID │ 256 SUBNQN │ 512 HOSTNQN │ 1024
//! ```

use client_export::access::Denial;
use proto_cluster::cluster::{Protocol, initiator_name};

use crate::command::{Completion, Status, Submission, fabrics, field};
use crate::limits::{MAX_IO_QUEUES, MAX_QUEUE_ENTRIES};

/// The well-known NQN of discovery controllers.
pub(crate) const DISCOVERY_NQN: &str = "nqn.2014-08.org.nvmexpress.discovery";

const DATA_BYTES: usize = 1024;
const NQN_FIELD_BYTES: usize = 256;
/// Offsets in the command.
const QUEUE: u16 = 42;
const QUEUE_SIZE: u16 = 44;
/// Offsets in the data.
const CONTROLLER: u16 = 16;
const SUBSYSTEM: u16 = 256;
const HOST: u16 = 512;
/// The CNTLID that asks for a new controller.
const NEW_CONTROLLER: u16 = 0xffff;
/// The bit ATR in the result.
const MUST_AUTHENTICATE: u64 = 1 << 17;

/// Why a Connect command fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Refusal {
    #[error("the first command is not Connect")]
    NotConnect,
    #[error("unknown format of Connect")]
    Format,
    #[error("the queue id is in use or above {MAX_IO_QUEUES}")]
    Queue,
    #[error("the queue does not have 2 to {MAX_QUEUE_ENTRIES} entries")]
    QueueSize,
    #[error("the host NQN is invalid")]
    HostName,
    #[error("an admin queue must ask for a new controller")]
    StaticController,
    #[error("the host has no controller with this id")]
    NoController,
    #[error("the cluster has no NVMe volume with this NQN")]
    NoSubsystem,
    #[error("this gateway does not serve the volume now")]
    NotServed,
    #[error("{}", .0.reason())]
    Denied(Denial),
}

impl Refusal {
    /// Only a lasting cause sets Do Not Retry, because Linux then deletes a controller that was
    /// reconnecting.
    pub(crate) fn completion(self, id: u16) -> Completion {
        let in_command = |at: u16| (Status::INVALID_CONNECT, u64::from(at));
        let in_data = |at: u16| (Status::INVALID_CONNECT, 1 << 16 | u64::from(at));
        let (status, result) = match self {
            Self::NotConnect => (Status::SEQUENCE_ERROR, 0),
            Self::Format => (Status::INCOMPATIBLE_FORMAT, 0),
            Self::Queue => in_command(QUEUE),
            Self::QueueSize => in_command(QUEUE_SIZE),
            Self::HostName => in_data(HOST),
            Self::StaticController | Self::NoController => in_data(CONTROLLER),
            Self::NoSubsystem | Self::NotServed => in_data(SUBSYSTEM),
            Self::Denied(Denial::Unlisted | Denial::WrongNetwork) => (Status::INVALID_HOST, 0),
            Self::Denied(_) => (Status::CONTROLLER_BUSY, 0),
        };
        let status = if matches!(self, Self::NoController | Self::NotServed) {
            status.temporary()
        } else {
            status
        };
        Completion {
            result,
            ..Completion::new(id, status)
        }
    }
}

/// A valid Connect command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Connect {
    /// The command's id.
    pub id: u16,
    /// 0 for the admin queue.
    pub queue: u16,
    pub entries: u16,
    pub has_flow_control: bool,
    pub keep_alive_ms: u32,
    pub host_id: [u8; 16],
    /// The controller that an I/O queue joins.
    pub controller: u16,
    pub subsystem: String,
    /// The host NQN as it was sent, which authentication hashes.
    pub host: String,
    /// The host NQN in lower case, as access lists have it.
    pub host_name: String,
}

/// Whether the response to a Connect command tells the host to authenticate.
#[derive(Clone, Copy)]
pub(crate) enum Authentication {
    Required,
    NotRequired,
}

impl Connect {
    pub(crate) fn parse(
        Submission {
            command,
            data,
            fused,
        }: &Submission,
    ) -> Result<Self, Refusal> {
        if command.fabrics() != Some(fabrics::CONNECT) || fused.is_some() {
            return Err(Refusal::NotConnect);
        }
        if command.word(40) != 0 || data.len() != DATA_BYTES {
            return Err(Refusal::Format);
        }
        let name_at = |at: u16| {
            let bytes = data[usize::from(at)..][..NQN_FIELD_BYTES]
                .split(|byte| *byte == 0)
                .next()?;
            str::from_utf8(bytes)
                .ok()
                .filter(|name| Protocol::of_name(name) == Protocol::Nvme)
        };
        let subsystem = name_at(SUBSYSTEM).ok_or(Refusal::NoSubsystem)?;
        let host = name_at(HOST).ok_or(Refusal::HostName)?;
        let queue = command.word(QUEUE.into());
        let size = command.word(QUEUE_SIZE.into());
        let controller = u16::from_le_bytes(field(data, CONTROLLER.into()));
        if queue
            > if subsystem == DISCOVERY_NQN {
                0
            } else {
                MAX_IO_QUEUES
            }
        {
            return Err(Refusal::Queue);
        }
        if !(1..MAX_QUEUE_ENTRIES).contains(&size) {
            return Err(Refusal::QueueSize);
        }
        if queue == 0 && controller != NEW_CONTROLLER {
            return Err(Refusal::StaticController);
        }
        Ok(Self {
            id: command.id(),
            queue,
            entries: size + 1,
            has_flow_control: command.0[46] & 1 << 2 == 0,
            keep_alive_ms: command.dword(12),
            host_id: field(data, 0),
            controller,
            subsystem: subsystem.to_owned(),
            host: host.to_owned(),
            host_name: initiator_name(host).map_err(|_| Refusal::HostName)?,
        })
    }

    /// The command's successful completion.
    pub(crate) fn accept(&self, controller: u16, authentication: Authentication) -> Completion {
        let flags = match authentication {
            Authentication::Required => MUST_AUTHENTICATE,
            Authentication::NotRequired => 0,
        };
        Completion::with_result(self.id, u64::from(controller) | flags)
    }
}
