//! The full-feature phase of one session (RFC 7143 §4, §11), as a state machine without I/O. It
//! takes PDUs and device completions, and produces PDUs and device requests.
//!
//! [`IscsiSession`] moves each command through these parts:
//!
//! 1. `window` delivers commands in CmdSN order, with at most [`WINDOW`] outstanding.
//! 2. `task_set` starts them in order while their data fits in [`MEMORY`]. An ORDERED command runs
//!    alone.
//! 3. `transfer` checks write data. Missing data is requested by R2T, and only for admitted
//!    commands.
//!
//! None of these steps has a timeout: while the device waits, commands wait (R12).
//!
//! `confirmation` holds the replies that a newer owner may have outdated (R3). `identification`
//! refuses a host that was using an earlier volume of this name.
//!
//! `management` tracks task management functions. Aborts follow R4: a command that has not reached
//! the device is dropped. Any other command is awaited before the function, logout or reinstatement
//! that aborted it is answered.
//!
//! `text_exchange` answers text requests, and `liveness` decides whether the initiator is still
//! there. `roll_call` asks the initiator whether it has replaced the session. `backlog` holds
//! responses while the socket is full. `forwarding` splits a session between two gateways.
//!
//! The session's methods are in `receiving`, `commands`, `aborting` and `sending`, in the order in
//! which a command meets them.

mod aborting;
mod backlog;
mod commands;
mod confirmation;
mod forwarding;
mod identification;
mod liveness;
mod management;
mod receiving;
mod roll_call;
mod sending;
mod task_set;
mod text_exchange;
mod transfer;
mod window;

use std::rc::Rc;
use std::time::{Duration, Instant};

use client_export::Termination;
use client_export::known_hosts::Visit;

use self::backlog::{Backlog, StatSn};
use self::confirmation::Confirmations;
use self::forwarding::Half;
use self::identification::Identification;
use self::liveness::{Due, Liveness};
pub use self::liveness::{PING_AFTER, PING_OVERDUE, PING_TIMEOUT, SAMPLE_INTERVAL};
use self::management::Management;
pub use self::management::{Clear, Others};
use self::roll_call::RollCall;
use self::task_set::TaskSet;
use self::text_exchange::TextResponder;
pub use self::text_exchange::{send_addresses, send_target};
use self::transfer::TransferTags;
use self::window::CommandWindow;
use super::login::{Agreed, Parameters};
use super::pdu::response::Body;
use super::pdu::wire::{Digests, Sender};
use super::pdu::{CmdSn, NO_TAG};
use crate::block::{BlockRequest, DeviceInfo, DeviceState};
use crate::scsi::arbiter::Ask;
use crate::scsi::unit::{self, Nexus};

/// Maximum outstanding commands per session. At the limit, MaxCmdSN closes the window.
pub const WINDOW: u32 = 128;
/// Maximum outstanding immediate commands, which bypass the window. Further ones are rejected
/// (§4.2.2.1).
pub const MAX_IMMEDIATE: usize = 16;
/// Maximum pending task management functions. Further ones get the response "function rejected".
pub const MAX_MANAGEMENT: usize = 16;
/// Maximum bytes of read and write data for a session's admitted commands. Further commands wait.
/// Each waiting command may also hold up to FirstBurstLength of unsolicited data.
pub const MEMORY: u64 = 32 << 20;

const _: () = assert!(MEMORY >= unit::MAX_TRANSFER_BLOCKS as u64 * crate::block::SECTOR);

/// Why a session ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// The initiator logged out.
    Logout,
    /// The initiator closed the connection, or the connection failed.
    Lost,
    /// The initiator violated the protocol.
    Protocol(&'static str),
    /// The byte stream is not a valid sequence of PDUs.
    Wire(super::pdu::wire::WireError),
    /// A ping timed out.
    Silent,
    /// The same initiator port logged in again (§6.3.5).
    Reinstated,
    /// A ping was overdue when the same initiator logged in again from the same address.
    Abandoned,
    /// The access list no longer admits the session.
    Revoked,
    /// An administrator ended the session.
    Disconnected,
    /// An initiator issued TARGET COLD RESET.
    ColdReset,
    /// The target is closing.
    Closed,
    /// The device is gone, so nothing more may be sent (R1).
    Gone,
    /// The link that carried its commands has ended.
    Unlinked,
}

impl From<Termination> for End {
    fn from(why: Termination) -> Self {
        match why {
            Termination::Reinstated => Self::Reinstated,
            Termination::Abandoned => Self::Abandoned,
            Termination::Revoked => Self::Revoked,
            Termination::Disconnected => Self::Disconnected,
        }
    }
}

/// Actions for the driver, to be performed in the order of the fields.
pub struct Outputs {
    /// Requests to submit, with their tags.
    pub requests: Vec<(u64, BlockRequest)>,
    /// Allocation queries to submit, with their tags.
    pub queries: Vec<(u64, std::ops::Range<u64>)>,
    /// Requests to submit that only the logical unit's arbiter can serve, with their tags.
    pub asks: Vec<(u64, Ask)>,
    /// Tags of requests to abort.
    pub aborts: Vec<u64>,
    /// Task management functions to apply to all other sessions of the target.
    pub others: Vec<Others>,
    /// Ids passed to [`IscsiSession::clear`] whose tasks have all ended.
    pub cleared: Vec<u64>,
    /// Bytes to send to the initiator.
    pub wire: Sender,
    /// Close the connection once `wire` has been sent.
    pub close: Option<End>,
}

impl Outputs {
    /// The requests that have yet to be submitted. A command has at most one.
    #[inline]
    pub(super) fn count_requests(&self) -> usize {
        self.requests.len() + self.queries.len() + self.asks.len()
    }

    /// The tags of those requests.
    fn held_tags(&self) -> Vec<u64> {
        let requests = self.requests.iter().map(|(tag, _)| *tag);
        let queries = self.queries.iter().map(|(tag, _)| *tag);
        let asks = self.asks.iter().map(|(tag, _)| *tag);
        requests.chain(queries).chain(asks).collect()
    }

    /// Removes the aborted requests that the driver has not submitted, with their aborts. Returns
    /// their tags.
    #[doc(hidden)]
    #[inline]
    pub fn take_held_aborts(&mut self) -> Vec<u64> {
        if self.aborts.is_empty() {
            return Vec::new();
        }
        let mut tags = self.held_tags();
        tags.retain(|tag| self.aborts.contains(tag));
        self.requests.retain(|(tag, _)| !tags.contains(tag));
        self.queries.retain(|(tag, _)| !tags.contains(tag));
        self.asks.retain(|(tag, _)| !tags.contains(tag));
        self.aborts.retain(|tag| !tags.contains(tag));
        tags
    }
}

impl Default for Outputs {
    fn default() -> Self {
        Self {
            requests: Vec::new(),
            queries: Vec::new(),
            asks: Vec::new(),
            aborts: Vec::new(),
            others: Vec::new(),
            cleared: Vec::new(),
            wire: Sender::new(Digests::default()),
            close: None,
        }
    }
}

/// A failed flush that has reported a cache loss (R9). Flushes keep failing until the initiator
/// acknowledges its response, so a lost connection cannot hide the loss.
#[derive(Clone, Copy)]
struct LossReport {
    /// The ExpStatSN that acknowledges the response.
    exp_stat_sn: u32,
    /// The number of losses reported. A front half has 0, because its back half keeps the count.
    losses: u64,
}

/// A session in the full-feature phase.
pub struct IscsiSession {
    iqn: String,
    cid: u16,
    info: DeviceInfo,
    parameters: Parameters,
    nexus: Nexus,
    window: CommandWindow,
    tasks: TaskSet,
    confirmations: Confirmations,
    /// Set at the gateway that has the connection.
    identification: Option<Identification>,
    transfer_tags: TransferTags,
    management: Management,
    text: TextResponder,
    backlog: Backlog,
    stat_sn: u32,
    next_tag: u64,
    /// Initiator task tag of a logout that waits for aborted tasks.
    logout: Option<u32>,
    closing: bool,
    read_only: bool,
    liveness: Liveness,
    roll_call: RollCall,
    unacknowledged_loss: Option<LossReport>,
    half: Half,
}

impl IscsiSession {
    /// Starts a session with the result of its login. `portal` is the address that the initiator
    /// connected to.
    pub fn new(
        agreed: &Agreed,
        iqn: &str,
        portal: String,
        info: DeviceInfo,
        nexus: Nexus,
        now: Instant,
    ) -> Self {
        IscsiSession {
            iqn: iqn.to_owned(),
            cid: agreed.identity.cid,
            info,
            parameters: agreed.parameters.clone(),
            nexus,
            window: CommandWindow::new(agreed.cmd_sn),
            tasks: TaskSet::default(),
            confirmations: Confirmations::default(),
            identification: None,
            transfer_tags: TransferTags::new(),
            management: Management::default(),
            text: TextResponder::new(portal),
            backlog: Backlog::default(),
            stat_sn: agreed.stat_sn,
            next_tag: 1,
            logout: None,
            closing: false,
            read_only: false,
            liveness: Liveness::new(now),
            roll_call: RollCall::None,
            unacknowledged_loss: None,
            half: Half::Whole,
        }
    }

    /// Refuses writes, and confines task management to this session, so that it cannot abort the
    /// writes of others.
    pub fn make_read_only(&mut self) {
        self.read_only = true;
        self.nexus.set_write_protected(true);
    }

    /// Reports to `visit` when the host identifies the volume, and refuses a stray's commands until
    /// then.
    pub(super) fn follow_visit(&mut self, visit: Rc<Visit>) {
        self.identification = Some(Identification::new(visit));
    }

    /// Sets the TargetAddress values for SendTargets, each with its portal group tag.
    pub fn set_addresses(&mut self, addresses: Vec<String>) {
        self.text.addresses = addresses;
    }

    /// The current ExpCmdSN and MaxCmdSN, as announced in the final login response.
    pub fn window(&self) -> (CmdSn, CmdSn) {
        (self.window.exp_cmd_sn(), self.window.max_cmd_sn())
    }

    /// Whether all commands and task management functions have ended.
    pub fn is_drained(&self) -> bool {
        self.tasks.is_empty() && self.management.is_empty()
    }

    /// Whether all commands have ended.
    pub fn is_idle(&self) -> bool {
        self.tasks.is_empty()
    }

    fn allocate_tag(&mut self) -> u64 {
        self.next_tag += 1;
        self.next_tag - 1
    }

    // --- device state and timers ---

    /// Call when the device's state or size may have changed.
    pub fn update(&mut self, info: DeviceInfo, state: DeviceState) {
        self.info = info;
        self.nexus.update(state);
    }

    /// Call before any input, with [`Path::is_leased`](crate::scsi::Path::is_leased).
    pub(super) fn set_leased(&mut self, is_leased: bool) {
        self.confirmations.is_lease_expired = !is_leased;
    }

    /// Drops the initiator after this much silence instead of the default, even if this process was
    /// frozen meanwhile.
    pub fn limit_silence(&mut self, limit: Option<Duration>) {
        self.liveness.limit = limit;
    }

    /// When the limit of [`limit_silence`](Self::limit_silence) is reached. From then on, the
    /// driver must end the session instead of giving it any input: the initiator may have repeated
    /// its commands on another path.
    pub fn expires_at(&self) -> Option<Instant> {
        self.liveness.expires_at()
    }

    /// Call when bytes have arrived, even if they complete no PDU.
    pub fn heard(&mut self, now: Instant) {
        self.liveness.heard(now);
    }

    /// Reports how many bytes of the output stream the initiator's TCP has acknowledged. Call it
    /// before each [`tick`](Self::tick), and every [`SAMPLE_INTERVAL`] while a ping is in flight.
    pub fn acknowledged(&mut self, now: Instant, bytes: u64) {
        self.liveness.acknowledged(now, bytes);
    }

    /// When the ping in flight is overdue, unless the initiator makes progress first. `None`
    /// without such a ping.
    pub fn overdue_at(&self) -> Option<Instant> {
        self.liveness.overdue_at()
    }

    /// When [`tick`](Self::tick) is next due.
    pub fn deadline(&self) -> Instant {
        self.liveness.deadline()
    }

    /// Pings an idle initiator. Returns true if a ping has timed out; the driver must then drop the
    /// connection without sending pending output.
    #[must_use]
    pub fn tick(&mut self, now: Instant, out: &mut Outputs) -> bool {
        let due = self.liveness.due(now);
        if due == Due::Ping {
            let start = out.wire.queued();
            if !self.closing && out.close.is_none() {
                let ttt = self.transfer_tags.allocate();
                self.send_now(
                    Body::NopIn {
                        lun: 0,
                        itt: NO_TAG,
                        ttt,
                    },
                    [],
                    StatSn::Keep,
                    out,
                );
            }
            self.liveness.pinged(now, start..out.wire.queued());
        }
        due == Due::Drop
    }
}

#[cfg(test)]
mod tests;
