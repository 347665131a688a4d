//! The messages of a link. They keep their order in each direction.

use std::net::SocketAddr;

use bytes::Bytes;
use proto_base::id::Epoch;

use crate::iscsi::pdu::response::Residual;
use crate::iscsi::session::Clear;

/// The most data that a command carries in either direction. No supported command needs more.
pub const MAX_DATA: u32 = 4 << 20;

/// The number that marks the messages of a roll call, and that no nexus, command or function has.
/// md99 0.5.0 ignores an unknown number, but would end the link at a new kind of message.
///
/// | Message | Meaning |
/// |---|---|
/// | [`Request::Close`], before any nexus opens | The front relays roll calls. |
/// | [`Return::Managed`] | The front must ping the nexus's initiator. |
/// | [`Call::Abort`] | The initiator has answered that ping. |
///
/// As the number of a nexus, it marks what the owner says about repeated writes:
///
/// | Result | Meaning |
/// |---|---|
/// | [`Return::Managed`] | The id is the stamp of the volume's record. |
/// | [`Return::Aborted`] | Nothing has been written under this epoch, and held writes go first. |
pub(crate) const ROLL_CALL: u64 = u64::MAX;

/// The initiator port of a nexus, as the front has authenticated it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Initiator {
    /// InitiatorName.
    pub name: String,
    /// InitiatorAlias, empty if none.
    pub alias: String,
    pub isid: [u8; 6],
    pub peer: SocketAddr,
    pub read_only: bool,
}

/// A SCSI command with all its write data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WholeCommand {
    /// Unique within the nexus, and rising.
    pub tag: u64,
    pub cdb: [u8; 16],
    pub lun: u64,
    /// Expected data transfer length in bytes.
    pub expected_len: u32,
    pub read: bool,
    pub write: bool,
    pub data: Bytes,
    /// The command waited for a new owner, so it must not fail with the unit attention that reports
    /// the change.
    pub held: bool,
}

/// A command's status, with everything that its response PDUs carry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Answer {
    pub status: u8,
    pub residual: Residual,
    /// The data segment of a SCSI Response: the sense length and the sense data.
    pub sense: Bytes,
    /// Read data, at most the expected length.
    pub data: Vec<Bytes>,
    /// The status reports a cache loss, and the owner must learn when the initiator has it (R9).
    pub reports_loss: bool,
}

/// What a session at the front asks of its nexus at the owner.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Call {
    Command(WholeCommand),
    /// Aborts the command with this tag. The command still gets exactly one [`Return`].
    Abort(u64),
    /// A task management function that affects every nexus.
    Manage {
        id: u64,
        clear: Clear,
    },
    /// The initiator has acknowledged the status that reported a loss.
    LossHeard,
}

/// The result of a [`Call`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Return {
    Answer {
        tag: u64,
        answer: Answer,
    },
    /// The command with this tag has ended without a status.
    Aborted(u64),
    /// The function with this id has completed.
    Managed(u64),
}

/// From the front to the owner. The front numbers its nexuses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    /// The stamp of a beat.
    Echo(u64),
    /// `resumed`: the nexus continues from an earlier owner, and its initiator has noticed nothing.
    Open {
        nexus: u64,
        initiator: Initiator,
        resumed: bool,
    },
    Call {
        nexus: u64,
        call: Call,
    },
    Close {
        nexus: u64,
    },
}

/// From the owner to the front. No nexus gets a reply before the first beat.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// `stamp` is the owner's clock, and `leased` says that its lease has not expired.
    Beat {
        stamp: u64,
        epoch: Epoch,
        leased: bool,
    },
    Return {
        nexus: u64,
        result: Return,
    },
    /// The owner has ended a nexus. `drained`: the owner is closing, and has answered every command
    /// that it started.
    Ended {
        nexus: u64,
        drained: bool,
    },
}
