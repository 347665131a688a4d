//! A small NVMe/TCP initiator for `bench`, `drill` and tests. It behaves like Linux's, and shares
//! no codec with the target, so that the two cannot share a mistake.
//!
//! A [`Controller`] is one association. [`Multipath`] keeps a controller at each portal, and fails
//! over by ANA state. A [`Lane`] is an I/O queue without a task, for benchmarks.

mod auth;
mod command;
mod connection;
mod controller;
mod identify;
mod lane;
mod multipath;
mod queue;

use std::net::SocketAddr;
use std::time::Duration;

use proto_cluster::cluster::Chap;
use uuid::Uuid;

pub use command::{Command, Completion, Status};
pub use controller::Controller;
pub use identify::{Ana, Found, Identity, Namespace};
pub use lane::Lane;
pub use multipath::Multipath;

/// The well-known NQN of a discovery controller.
pub const DISCOVERY_NQN: &str = "nqn.2014-08.org.nvmexpress.discovery";

/// The parameters of an association.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Options {
    /// The subsystem's NQN.
    pub subsystem: String,
    /// The namespace for I/O commands.
    pub nsid: u32,
    /// The host's NQN.
    pub host_nqn: String,
    /// The host identifier. A gateway ends the earlier controller with the same NQN, identifier and
    /// addresses.
    pub host_id: Uuid,
    /// DH-HMAC-CHAP keys. If they include the target's, the controller must authenticate itself.
    pub chap: Option<Chap>,
    /// Ask for CRC32C over headers.
    pub header_digest: bool,
    /// Ask for CRC32C over data.
    pub data_digest: bool,
    /// Send write data in the command's capsule where it fits, instead of waiting for an R2T.
    pub in_capsule: bool,
    /// How many I/O queues to request.
    pub io_queues: u16,
    /// The keep-alive timeout; zero disables keep-alives.
    pub keep_alive: Duration,
    /// Deadline for connecting all queues.
    pub connect_timeout: Duration,
    /// An I/O command that takes longer ends the controller.
    pub command_timeout: Duration,
}

impl Options {
    /// Linux's defaults for this subsystem, with one I/O queue and a random host identifier.
    pub fn new(subsystem: impl Into<String>) -> Self {
        Options {
            subsystem: subsystem.into(),
            nsid: 1,
            host_nqn: "nqn.2026-11.io.md99:initiator".into(),
            host_id: Uuid::new_v4(),
            chap: None,
            header_digest: false,
            data_digest: false,
            in_capsule: true,
            io_queues: 1,
            keep_alive: Duration::from_secs(5),
            connect_timeout: Duration::from_secs(15),
            command_timeout: Duration::from_secs(30),
        }
    }
}

/// Why a call failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// No connection could be made.
    #[error("cannot connect to {portal}: {cause}")]
    Connect {
        /// The portal.
        portal: SocketAddr,
        /// The operating system's error.
        cause: String,
    },
    /// The Connect command failed.
    #[error("Connect was refused with {0}")]
    Refused(Status),
    /// The controller asks for authentication, and the options have no key.
    #[error("the target requires a DH-HMAC-CHAP key")]
    KeyRequired,
    /// The controller refused the host's authentication.
    #[error("authentication failed (explanation {explanation:#04x})")]
    Authentication {
        /// The reason code explanation; 1 means a wrong key.
        explanation: u8,
    },
    /// The controller failed bidirectional authentication.
    #[error("the target did not prove that it knows the controller's key")]
    ControllerNotAuthenticated,
    /// The subsystem has no active namespace of this ID.
    #[error("the subsystem has no namespace {0}")]
    NoNamespace(u32),
    /// Connecting, a keep-alive or a command took too long. The controller has ended.
    #[error("the target did not respond in time")]
    Timeout,
    /// A connection was lost, which ends the controller.
    #[error("connection lost")]
    ConnectionLost,
    /// No connected controller has a usable ANA state.
    #[error("the namespace is inaccessible on every path")]
    Inaccessible,
    /// The target sent C2HTermReq.
    #[error("the target closed the connection with fatal error status {status:#04x}")]
    Terminated {
        /// FES.
        status: u16,
    },
    /// The target violated the specification.
    #[error("the target violated the protocol: {0}")]
    Protocol(&'static str),
    /// The initiator cannot work with this target or these options.
    #[error("{0}")]
    Unsupported(&'static str),
    /// A command failed.
    #[error("{0}")]
    Status(Status),
}

impl Error {
    /// Whether the command may succeed on another path, or later.
    pub fn is_path_error(&self) -> bool {
        match self {
            Self::Connect { .. } | Self::Timeout | Self::ConnectionLost | Self::Inaccessible => {
                true
            }
            Self::Refused(status) => !status.is_final(),
            Self::Status(status) => status.is_path_related(),
            _ => false,
        }
    }
}

/// Lists the subsystems that a portal offers to the host of `options`.
///
/// # Errors
/// As [`Controller::connect`].
pub async fn discover(portal: SocketAddr, options: &Options) -> Result<Vec<Found>, Error> {
    let options = Options {
        subsystem: DISCOVERY_NQN.into(),
        chap: None,
        ..options.clone()
    };
    let controller = Controller::connect(portal, &options).await?;
    let found = controller.discovery_log().await?;
    controller.shut_down().await?;
    Ok(found)
}

fn le16(bytes: &[u8], at: usize) -> u16 {
    u16::from_le_bytes([bytes[at], bytes[at + 1]])
}

fn le32(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]])
}

fn le64(bytes: &[u8], at: usize) -> u64 {
    u64::from(le32(bytes, at)) | (u64::from(le32(bytes, at + 4)) << 32)
}

/// A string field, without its padding of zeroes or spaces.
fn text(field: &[u8]) -> String {
    String::from_utf8_lossy(field)
        .trim_end_matches(['\0', ' '])
        .to_owned()
}
