//! Fencing (R1). A replica has one attach at a time, and a newer attach ends and drains all older ones.
//!
//! ```text
//! none ──Attach──► pending: draining ─► storing the epoch ──► current ──► none
//!                     │  a newer Attach replaces it              │ newer Attach, connection lost,
//!                     └─ connection lost: none                   │ lease expired, Detach
//! ```

use std::collections::BTreeSet;

use proto::frame::{AttachInfo, Code, Kind, Reply};
use proto::id::{AttachId, Epoch, FlushNo, MirrorId, ReplicaId};
use proto::mutant::{self, Mutant};

use super::dirty_log::Waiter;
use super::interface::{AttachEnd, ConnId, Notice, Output};
use super::state::{Origin, ReplicaCore, reply};

/// The current and pending attach, and the history that an attach reply reports.
#[derive(Debug, Default)]
pub(super) struct AttachState {
    /// The newest attach requested from this process, or the superblock's epoch before the first request.
    pub(super) newest: AttachId,
    /// The newest attach that became current in this process.
    pub(super) held: AttachId,
    /// The highest request tag received under `held`.
    pub(super) last_tag: u64,
    /// A gateway has stored the in-sync set since this process started.
    pub(super) set_stored: bool,
    /// See [`AttachInfo::accounted`].
    pub(super) accounted: bool,
    /// Regions became suspect during an attach. That session may not know them, so its claim that all losses are
    /// accounted for is ignored.
    pub(super) newly_suspect: bool,
    /// Damaged regions that the next flush reply must report to the current attach.
    pub(super) found_bad: BTreeSet<u64>,
    pub(super) current: Option<Current>,
    pub(super) pending: Option<PendingAttach>,
    /// The number of the current attach's requests in flight.
    pub(super) requests: usize,
    /// The number of incoming copies in flight under the current attach.
    pub(super) copies: usize,
}

#[derive(Debug)]
pub(super) struct Current {
    pub(super) id: AttachId,
    conn: ConnId,
    channel: u32,
    lease_ms: u64,
    last_frame_ms: u64,
    /// The highest flush number requested.
    pub(super) last_flush: FlushNo,
    /// The tag of the `Detach` request, once it has arrived.
    detaching: Option<u64>,
}

#[derive(Debug)]
pub(super) struct PendingAttach {
    pub(super) from: Origin,
    lease_ms: u64,
    last_frame_ms: u64,
    /// Set when draining is complete. Holds the previously stored epoch while the new one is written.
    storing: Option<Epoch>,
}

impl ReplicaCore {
    pub(super) fn begin_attach(
        &mut self,
        from: Origin,
        replica: ReplicaId,
        mirror: MirrorId,
        lease_ms: u32,
        out: &mut Vec<Output>,
    ) {
        let id = from.attach;
        if (replica, mirror) != (self.config.ids.replica, self.config.ids.mirror) {
            return self.refuse(from, Kind::Attach, Code::UnknownReplica, 0, out);
        }
        if id.epoch.0 == 0 || id.attach.0 == 0 || lease_ms == 0 {
            return self.refuse(from, Kind::Attach, Code::Invalid, 0, out);
        }
        if id <= self.attach.newest {
            return self.refuse(from, Kind::Attach, Code::Superseded, self.attach.newest.epoch.0, out);
        }
        self.attach.newest = id;
        self.end_attach(AttachEnd::Superseded(id), out);
        if let Some(older) = self.attach.pending.take() {
            self.refuse(older.from, Kind::Attach, Code::Superseded, id.epoch.0, out);
        }
        let last_frame_ms = self.now;
        self.attach.pending = Some(PendingAttach { from, lease_ms: lease_ms.into(), last_frame_ms, storing: None });
    }

    /// Advances the pending attach once all older I/O has completed.
    pub(super) fn continue_attach(&mut self, out: &mut Vec<Output>) {
        // The new attach reads released blocks as zeroes, so a later process must not find them in the journal.
        let journal_settled = !self.has_old_contents() || self.journal.is_settled();
        let Some(pending) = &mut self.attach.pending else { return };
        let idle = self.ops.is_empty() || mutant::is(Mutant::AttachWithoutDrain);
        // A wanted flush may belong to a request of an ended attach that overwrote blocks marked bad. Later requests
        // see those blocks as good, so a later process must see them as good too.
        let drained = idle && !self.passes.is_running() && !self.flush.is_running() && !self.flush.wanted;
        if pending.storing.is_some() || !drained || !journal_settled || !self.log.is_empty() {
            return;
        }
        let id = pending.from.attach;
        let stored = self.superblock.epoch;
        pending.storing = Some(stored);
        // Flushes are numbered within an attach, and nothing has changed under this one yet.
        self.regions.forget_changes();
        self.flush.restart();
        if id.epoch > stored {
            self.superblock.epoch = id.epoch;
        }
        if id.epoch > stored && !mutant::is(Mutant::EpochNotStored) {
            self.store_superblock(Waiter::Attach(id));
        } else {
            self.attach_stored(id, out);
        }
    }

    /// Makes the pending attach current. Its epoch is now in both superblock copies.
    pub(super) fn attach_stored(&mut self, id: AttachId, out: &mut Vec<Output>) {
        let Some(pending) = self.attach.pending.take_if(|t| t.from.attach == id) else { return };
        assert!(self.superblock.epoch >= id.epoch, "attach {id} above the stored epoch {}", self.superblock.epoch);
        assert!(self.attach.current.is_none(), "two attaches at a time");
        assert_eq!((self.attach.requests, self.attach.copies), (0, 0), "requests of an older attach");
        let info = AttachInfo {
            incarnation: self.config.incarnation,
            held: std::mem::replace(&mut self.attach.held, id),
            asked: std::mem::replace(&mut self.attach.last_tag, pending.from.tag),
            stored_epoch: pending.storing.expect("drained before it was stored"),
            kept_epoch: self.superblock.kept_epoch,
            told: self.attach.set_stored,
            accounted: self.attach.accounted,
            set: self.superblock.set.clone(),
            blocks: self.layout.blocks,
            dirty: self.regions.dirty.ones() as u32,
            suspect: self.regions.suspect.ones() as u32,
            kept: self.journal.opened_intact,
            rebuilt: self.superblock.rebuilt,
        };
        self.attach.found_bad.clear();
        let Origin { conn, channel, .. } = pending.from;
        self.attach.current = Some(Current {
            id,
            conn,
            channel,
            lease_ms: pending.lease_ms,
            last_frame_ms: pending.last_frame_ms,
            last_flush: FlushNo(0),
            detaching: None,
        });
        out.push(Output::Notice(Notice::Attached(id)));
        out.push(reply(pending.from, Reply::Attached(info)));
    }

    /// Checks that a request belongs to the current attach.
    pub(super) fn check_attach(&self, from: Origin) -> Result<(), (Code, u64)> {
        match &self.attach.current {
            Some(_) if mutant::is(Mutant::SkipAttachCheck) => Ok(()),
            Some(c) if (c.id, c.conn, c.channel) == (from.attach, from.conn, from.channel) && c.detaching.is_none() => {
                Ok(())
            }
            _ => Err(self.not_attached(from.attach)),
        }
    }

    /// Checks that a peer's copy belongs to the current attach. Copies arrive on the peer's own connection.
    pub(super) fn check_copy(&self, from: Origin, replica: ReplicaId) -> Result<(), (Code, u64)> {
        if replica != self.config.ids.replica {
            return Err((Code::UnknownReplica, 0));
        }
        match &self.attach.current {
            Some(_) if mutant::is(Mutant::SkipCopyCheck) => Ok(()),
            Some(c) if c.id == from.attach && c.detaching.is_none() => Ok(()),
            _ => Err(self.not_attached(from.attach)),
        }
    }

    fn not_attached(&self, id: AttachId) -> (Code, u64) {
        let newest = self.attach.newest.epoch;
        if id.epoch < newest { (Code::Superseded, newest.0) } else { (Code::NotAttached, 0) }
    }

    pub(super) fn heard(&mut self, conn: ConnId) {
        let now = self.now;
        if let Some(current) = self.attach.current.as_mut().filter(|c| c.conn == conn) {
            current.last_frame_ms = now;
        }
        if let Some(pending) = self.attach.pending.as_mut().filter(|t| t.from.conn == conn) {
            pending.last_frame_ms = now;
        }
    }

    pub(super) fn expire_attach(&mut self, out: &mut Vec<Output>) {
        if self.attach.current.as_ref().is_some_and(|c| self.now - c.last_frame_ms > c.lease_ms) {
            self.end_attach(AttachEnd::LeaseOver, out);
        }
    }

    pub(super) fn connection_lost(&mut self, conn: ConnId, out: &mut Vec<Output>) {
        self.attach.pending.take_if(|t| t.from.conn == conn);
        self.drop_held(conn);
        if self.attach.current.as_ref().is_some_and(|c| c.conn == conn) {
            self.end_attach(AttachEnd::ConnectionLost, out);
        }
    }

    pub(super) fn detach(&mut self, tag: u64) {
        let current = self.attach.current.as_mut().expect("checked");
        current.detaching = Some(tag);
    }

    /// Completes a requested detach once the attach's requests and outgoing copies have finished.
    pub(super) fn finish_detach(&mut self, out: &mut Vec<Output>) {
        if !self.ops.is_empty() {
            return;
        }
        let Some(current) = self.attach.current.as_ref() else { return };
        let Some(tag) = current.detaching else { return };
        let from = Origin { conn: current.conn, channel: current.channel, tag, attach: current.id };
        self.end_attach(AttachEnd::Detached, out);
        out.push(reply(from, Reply::Done(Kind::Detach)));
    }

    /// Ends the current attach. Requests that have not reached the disk are dropped. The next attach waits for the
    /// others.
    pub(super) fn end_attach(&mut self, why: AttachEnd, out: &mut Vec<Output>) {
        let Some(current) = self.attach.current.take() else { return };
        assert!(self.is_open(), "attached while not open");
        out.push(Output::Notice(Notice::AttachEnded { attach: current.id, why }));
        let mut ids: Vec<u64> = self.ops.iter().filter(|(_, op)| !op.internal).map(|(id, _)| *id).collect();
        ids.sort_unstable();
        for id in ids {
            let mut op = self.ops.remove(&id).expect("listed");
            if !op.ended {
                let (code, block) = self.not_attached(op.from.attach);
                self.refuse(op.from, op.kind, code, block, out);
            }
            self.abandon(&mut op);
            if op.ios > 0 {
                self.ops.insert(id, op);
            } else {
                self.release(&mut op);
            }
        }
        if let Some(tag) = current.detaching.filter(|_| why != AttachEnd::Detached) {
            let from = Origin { conn: current.conn, channel: current.channel, tag, attach: current.id };
            let (code, block) = self.not_attached(current.id);
            self.refuse(from, Kind::Detach, code, block, out);
        }
        assert_eq!((self.attach.requests, self.attach.copies), (0, 0), "requests outlive their attach");
    }

    /// Marks a request as ended, so that it sends no further reply.
    fn abandon(&mut self, op: &mut super::state::Op) {
        if op.ended {
            return;
        }
        op.ended = true;
        let count = if op.kind == Kind::CopyWrite { &mut self.attach.copies } else { &mut self.attach.requests };
        *count = count.checked_sub(1).expect("requests in flight are counted");
    }
}
