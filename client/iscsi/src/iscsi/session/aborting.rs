//! Ends commands early: for a task management function, a logout, a lost connection or a closing
//! target.
//!
//! A command that has reached the device may hold a range lock, and may still change the volume.
//! The session therefore answers a function or a logout only after the device has finished such
//! commands (R4). An aborted write can then never land after the write that repeats it.

use std::collections::BTreeSet;

use super::backlog::StatSn;
use super::forwarding::Half;
use super::management::{Scope, response};
use super::{Clear, End, IscsiSession, Others, Outputs};
use crate::forward::{Call, Return};
use crate::iscsi::pdu::request;
use crate::iscsi::pdu::response::Body;
use crate::iscsi::task::Phase;
use crate::scsi::sense::Sense;
use crate::scsi::status;
use crate::scsi::unit::Reply;

/// Logout reasons (§11.14.1). The remaining one removes a connection for recovery.
mod logout_reason {
    pub const CLOSE_SESSION: u8 = 0;
    pub const CLOSE_CONNECTION: u8 = 1;
}

/// Logout response codes (§11.15.1).
mod logout_response {
    pub const SUCCESS: u8 = 0;
    pub const NO_CID: u8 = 1;
    pub const NO_RECOVERY: u8 = 2;
}

impl IscsiSession {
    /// Aborts a command. Returns true if the device has it, so that it must be awaited.
    ///
    /// A command without a request in flight is dropped. Any other stays in the task set until its
    /// request completes, because the device may already be executing it (R4).
    pub(super) fn abort(&mut self, tag: u64, out: &mut Outputs) -> bool {
        let task = self.tasks.get_mut(tag).expect("looked up by the caller");
        if !task.is_submitted() {
            self.end_aborted(tag, out);
            return false;
        }
        if std::mem::replace(&mut task.phase, Phase::Aborting) == Phase::Executing {
            match &mut self.half {
                Half::Front(calls) => calls.push(Call::Abort(tag)),
                _ => out.aborts.push(tag),
            }
        }
        true
    }

    /// Aborts the requests in `out` that a PREEMPT AND ABORT has missed, because the driver held
    /// them. Their commands end with TASK ABORTED.
    #[doc(hidden)]
    #[inline]
    pub fn abort_preempted(&mut self, out: &mut Outputs) {
        if out.count_requests() == 0 {
            return;
        }
        for tag in out.held_tags() {
            let task = self.tasks.get_mut(tag).filter(|task| task.reply.is_none());
            let operation = task.and_then(|task| task.operation.as_ref());
            if operation.is_some_and(|it| it.preempted().is_some()) {
                out.aborts.push(tag);
            }
        }
    }

    /// Aborts every command, and returns those that must be awaited.
    ///
    /// The waiting commands lose their turn first. The end of an aborted command would otherwise
    /// admit one of them, and start it.
    fn abort_all(&mut self, out: &mut Outputs) -> BTreeSet<u64> {
        self.tasks.cancel_waiting();
        self.tasks
            .tags(|_| true)
            .into_iter()
            .filter(|&tag| self.abort(tag, out))
            .collect()
    }

    /// Ends an aborted command. It gets the status TASK ABORTED only if another initiator aborted
    /// it (TAS, SPC-5 §7.5.8). Without that status its initiator would time out, find no such task,
    /// and reset the unit in turn.
    pub(super) fn end_aborted(&mut self, tag: u64, out: &mut Outputs) {
        if self.tasks.get_mut(tag).is_some_and(|task| task.cleared) && !self.closing {
            self.finish(
                tag,
                Reply {
                    status: status::TASK_ABORTED,
                    sense: None,
                    data: Vec::new(),
                },
                out,
            );
        } else {
            self.remove(tag);
            if let Half::Back { returns, .. } = &mut self.half {
                returns.push(Return::Aborted(tag));
            }
        }
    }

    /// Starts a task management function, or returns the response code that refuses it.
    ///
    /// 1. The session aborts its own commands in the function's scope. An ABORT TASK for a command
    ///    that has not been delivered reserves its CmdSN, so that the command never runs (§11.5.1).
    /// 2. A function for the whole target also goes to the other sessions. A front half passes it
    ///    to the owner. A read-only session affects no other session.
    /// 3. The response waits until the device has finished every aborted command in all those
    ///    sessions (R4). No such write can land after the initiator has seen the function complete.
    pub(super) fn manage(
        &mut self,
        request: &request::TaskManagement,
        out: &mut Outputs,
    ) -> Result<(), u8> {
        let scope = self.management.scope_of(request)?;
        let mut awaited = BTreeSet::new();
        if scope != Scope::Task {
            awaited = self.abort_all(out);
        } else if let Some(tag) = self.tasks.find(request.referenced) {
            if self.abort(tag, out) {
                awaited.insert(tag);
            }
            self.admit(out);
        } else if !self
            .window
            .abort_undelivered(request.ref_cmd_sn, request.cmd_sn)
        {
            return Err(response::NO_TASK);
        }
        let mut others = None;
        if let (Scope::Target(clear), Half::Front(calls)) = (scope, &mut self.half) {
            calls.push(Call::Manage {
                id: self.next_tag,
                clear,
            });
            others = Some(self.allocate_tag());
        } else if let Scope::Target(clear) = scope {
            if clear != Clear::TaskSet {
                self.nexus.reset_unit();
            }
            others = (!self.read_only).then(|| self.allocate_tag());
            out.others.extend(others.map(|id| Others { id, clear }));
        }
        self.management
            .add_function(request.itt, scope, awaited, others);
        self.answer_pending(out);
        Ok(())
    }

    /// Call when all other sessions have finished the [`Others`] request with this id.
    pub fn others_done(&mut self, id: u64, out: &mut Outputs) {
        self.management.others_done(id);
        self.answer_pending(out);
    }

    /// Aborts all tasks for another session's function. `id` appears in [`Outputs::cleared`] when
    /// they have ended.
    ///
    /// The commands end with TASK ABORTED, except in a cold reset, which closes the connection. The
    /// requesting session awaits `id` even if this connection is lost meanwhile (R4).
    pub fn clear(&mut self, id: u64, clear: Clear, out: &mut Outputs) {
        // Tasks that their own initiator has already aborted get no status.
        for task in self
            .tasks
            .iter_mut()
            .filter(|task| task.phase != Phase::Aborting)
        {
            task.cleared = clear != Clear::Cold;
        }
        let awaited = self.abort_all(out);
        match clear {
            Clear::TaskSet => {}
            Clear::Reset => self.nexus.attention(Sense::RESET),
            Clear::Cold => out.close = out.close.or(Some(End::ColdReset)),
        }
        self.management.add_barrier(id, awaited);
        self.answer_pending(out);
    }

    /// Answers the functions, barriers and logout whose tasks have all ended.
    #[inline]
    pub(super) fn answer_pending(&mut self, out: &mut Outputs) {
        if !self.management.is_empty() || self.logout.is_some() {
            self.answer_completed(out);
        }
    }

    fn answer_completed(&mut self, out: &mut Outputs) {
        while let Some((itt, scope)) = self.management.take_completed() {
            match &mut self.half {
                Half::Back {
                    returns, functions, ..
                } => returns.extend(functions.remove(&itt).map(Return::Managed)),
                _ => self.send(
                    Body::TaskManagement {
                        itt,
                        response: response::COMPLETE,
                    },
                    [],
                    StatSn::Advance,
                    out,
                ),
            }
            if scope == Scope::Target(Clear::Cold) {
                out.close = out.close.or(Some(End::ColdReset));
            }
        }
        out.cleared.extend(self.management.take_cleared());
        if let Some(itt) = self.logout
            && self.tasks.is_empty()
            && out.close.is_none()
        {
            self.answer_logout(itt, logout_response::SUCCESS, out);
            out.close = Some(End::Logout);
        }
    }

    // --- ending the session ---

    /// Aborts all commands, and answers the logout once the device has finished them (R4). The
    /// initiator may then repeat them in a new session.
    pub(super) fn log_out(&mut self, logout: &request::Logout, out: &mut Outputs) {
        match logout.reason {
            logout_reason::CLOSE_CONNECTION if logout.cid != self.cid => {
                self.answer_logout(logout.itt, logout_response::NO_CID, out)
            }
            logout_reason::CLOSE_SESSION | logout_reason::CLOSE_CONNECTION => {
                self.logout = Some(logout.itt);
                self.abort_all(out);
                self.answer_pending(out);
            }
            _ => self.answer_logout(logout.itt, logout_response::NO_RECOVERY, out),
        }
    }

    fn answer_logout(&mut self, itt: u32, response: u8, out: &mut Outputs) {
        let time2wait = self.parameters.time2wait;
        let time2retain = self.parameters.time2retain;
        self.send(
            Body::Logout {
                itt,
                response,
                time2wait,
                time2retain,
            },
            [],
            StatSn::Advance,
            out,
        );
    }

    /// Call when the connection has ended. Aborts all commands without answering them;
    /// [`is_drained`](Self::is_drained) tells when the device has finished them.
    pub fn end(&mut self, out: &mut Outputs) {
        self.logout = None;
        self.management.drop_functions();
        self.closing = true;
        self.abort_all(out);
        self.answer_pending(out);
    }

    /// Call when the target closes. Announces that the connection will be dropped (§11.9.1, event
    /// 2), accepts no new commands, and finishes those that have reached the device.
    pub fn close(&mut self, out: &mut Outputs) {
        if !self.closing {
            self.closing = true;
            let parameters = [
                self.cid,
                self.parameters.time2wait,
                self.parameters.time2retain,
            ];
            self.send(
                Body::Async {
                    event: 2,
                    parameters,
                },
                [],
                StatSn::Advance,
                out,
            );
        }
        // The initiator reissues the other commands after it has reconnected.
        for tag in self.tasks.tags(|task| !task.is_submitted()) {
            self.remove(tag);
        }
        self.answer_pending(out);
    }
}
