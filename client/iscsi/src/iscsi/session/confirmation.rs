//! Replies that come from the gateway's own state, and so bypass the device's check of the lease
//! (R3). A newer owner may have changed that state, so they wait for
//! [`Ask::Confirm`](crate::scsi::arbiter::Ask::Confirm).

use client_export::IdMap;
use proto_base::mutant::{self, Mutant};

use crate::block::BlockOutcome;
use crate::scsi::cdb::Command;
use crate::scsi::sense::{Key, Sense};
use crate::scsi::status;
use crate::scsi::unit::Reply;

/// The state that an administrator may change while a reply waits.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Basis {
    pub(super) bytes: u64,
    pub(super) is_protected: bool,
}

/// The replies of a session that wait.
#[derive(Default)]
pub(super) struct Confirmations {
    /// By tag.
    waiting: IdMap<Basis>,
    pub(super) is_lease_expired: bool,
}

impl Confirmations {
    /// Whether a reply to this command has to wait. Hosts ask for the size and the modes often, so
    /// those reports wait only after the lease has expired.
    pub(super) fn is_needed(&self, cdb: &[u8; 16], reply: &Reply) -> bool {
        is_refusal(reply) && !mutant::is(Mutant::RefusalUnconfirmed)
            || self.is_lease_expired && reply.status == status::GOOD && is_report(cdb)
    }

    pub(super) fn add(&mut self, tag: u64, basis: Basis) {
        self.waiting.insert(tag, basis);
    }

    pub(super) fn contains(&self, tag: u64) -> bool {
        self.waiting.get(tag).is_some()
    }

    #[inline]
    pub(super) fn remove(&mut self, tag: u64) {
        if !self.waiting.is_empty() {
            self.waiting.remove(tag);
        }
    }

    /// The reply to send once the confirmation has ended with `outcome`. BUSY makes the host repeat
    /// its command.
    pub(super) fn verdict(
        &self,
        tag: u64,
        reply: Reply,
        outcome: &BlockOutcome,
        basis: Basis,
    ) -> Reply {
        // PREEMPT AND ABORT may have cut the confirmation short.
        if *outcome == BlockOutcome::Aborted {
            Reply::status(status::TASK_ABORTED)
        } else if reply.status == status::RESERVATION_CONFLICT
            || self.waiting.get(tag) == Some(&basis)
        {
            reply
        } else {
            Reply::status(status::BUSY)
        }
    }
}

/// Whether the reply refuses its command because of the reservations, write protection, a sanitize
/// operation or the size.
fn is_refusal(reply: &Reply) -> bool {
    const CAUSES: [Sense; 6] = [
        Sense::WRITE_PROTECTED,
        Sense::SOFTWARE_PROTECTED,
        Sense::sanitizing(0),
        Sense::SANITIZE_FAILED,
        Sense::LBA_OUT_OF_RANGE,
        // A segment of EXTENDED COPY is out of range.
        Sense::new(Key::CopyAborted, 0),
    ];
    reply.status == status::RESERVATION_CONFLICT
        || reply.sense.is_some_and(|sense| {
            CAUSES
                .iter()
                .any(|it| (it.key, it.code) == (sense.key, sense.code))
        })
}

/// A MODE SELECT that changes nothing tells the host the modes too.
fn is_report(cdb: &[u8; 16]) -> bool {
    use Command::{ModeSelect, ModeSense, ReadCapacity10, ReadCapacity16};
    matches!(
        Command::parse(cdb),
        Ok(ReadCapacity10 | ReadCapacity16 { .. } | ModeSense { .. } | ModeSelect { .. })
    )
}
