//! Drives a target's [`WriteOrder`] between its links, its sessions and raft.

use std::cell::RefCell;
use std::rc::{Rc, Weak};

use client_export::Export;

use super::connection::Inbox;
use super::session::Outputs;
use crate::forward::{HeldWrites, WriteOrder, Writer};

pub(super) struct Turns {
    order: RefCell<WriteOrder>,
    export: Rc<Export>,
    /// The sessions whose writes wait for a turn to end.
    waiting: RefCell<Vec<Weak<Inbox>>>,
}

impl Turns {
    pub(super) fn new(export: Rc<Export>) -> Rc<Self> {
        Rc::new(Self {
            order: RefCell::new(WriteOrder::new(export.block_bytes())),
            export,
            waiting: RefCell::default(),
        })
    }

    /// Changes the order, and acts on the result.
    #[inline]
    pub(super) fn update<T>(self: &Rc<Self>, change: impl FnOnce(&mut WriteOrder) -> T) -> T {
        let mut order = self.order.borrow_mut();
        let before = order.progress();
        let result = change(&mut order);
        if order.start_revocation() {
            tokio::task::spawn_local(self.clone().revoke());
        }
        if order.progress() != before {
            for inbox in self.waiting.take().iter().filter_map(Weak::upgrade) {
                inbox.wake();
            }
        }
        result
    }

    async fn revoke(self: Rc<Self>) {
        let mut state = self.export.watch();
        tokio::select! {
            () = self.export.advance_record() => {}
            _ = state.wait_for(|state| state.gone) => return,
        }
        self.update(WriteOrder::revoked);
    }

    pub(super) fn record_stamp(&self) -> u64 {
        self.export.record_stamp()
    }

    /// See [`WriteOrder::hold_writes`]. The inbox is woken when they are due to be offered again.
    #[inline]
    pub(super) fn hold_writes(
        self: &Rc<Self>,
        writer: Writer,
        inbox: &Rc<Inbox>,
        out: &mut Outputs,
    ) -> HeldWrites {
        if self.order.borrow().is_empty() {
            return HeldWrites::default();
        }
        let before = self.order.borrow().progress();
        let held = self.update(|order| order.hold_writes(writer, out));
        if held.is_empty() {
            return held;
        }
        // A write that has just started may have been all that an earlier one in `out` awaited.
        if self.order.borrow().progress() != before {
            inbox.wake();
        }
        let inbox = Rc::downgrade(inbox);
        let mut waiting = self.waiting.borrow_mut();
        if !waiting.iter().any(|known| known.ptr_eq(&inbox)) {
            waiting.push(inbox);
        }
        held
    }
}
