//! Task management (RFC 7143 §11.5, §11.6): what each function does, and which responses are still
//! pending.
//!
//! A function completes only when the device has finished every task that it aborted, in this
//! session and in the target's other sessions (R4).

use std::collections::BTreeSet;

use super::MAX_MANAGEMENT;
use crate::iscsi::pdu::request::{Function, TaskManagement};
use crate::scsi::unit;

/// Task management response codes (§11.6.1).
pub(super) mod response {
    pub const COMPLETE: u8 = 0;
    pub const NO_TASK: u8 = 1;
    pub const NO_LUN: u8 = 2;
    pub const NO_REASSIGN: u8 = 4;
    pub const NOT_SUPPORTED: u8 = 5;
    pub const REJECTED: u8 = 255;
}

/// A request that the target's other sessions clear their tasks for a task management function of
/// this session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Others {
    /// Pass this to [`IscsiSession::others_done`](super::IscsiSession::others_done) when all of
    /// them have finished.
    pub id: u64,
    /// The function to apply there.
    pub clear: Clear,
}

/// A task management function that affects every session of the target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Clear {
    /// CLEAR TASK SET.
    TaskSet,
    /// LUN RESET or TARGET WARM RESET.
    Reset,
    /// TARGET COLD RESET, which also ends the session.
    Cold,
}

/// The tasks that a function aborts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Scope {
    /// The referenced task.
    Task,
    /// All tasks of this session.
    Session,
    /// All tasks of all sessions.
    Target(Clear),
}

/// A function of this session that has not been answered yet.
struct Pending {
    itt: u32,
    scope: Scope,
    /// Aborted tasks that the device has not finished.
    tasks: BTreeSet<u64>,
    /// The [`Others::id`] that is still outstanding.
    others: Option<u64>,
}

/// Another session's function that waits for tasks of this session.
struct Barrier {
    id: u64,
    tasks: BTreeSet<u64>,
}

#[derive(Default)]
pub(super) struct Management {
    pending: Vec<Pending>,
    barriers: Vec<Barrier>,
}

impl Management {
    pub(super) fn is_empty(&self) -> bool {
        self.pending.is_empty() && self.barriers.is_empty()
    }

    /// The scope of a request, or the response code that refuses it.
    pub(super) fn scope_of(&self, request: &TaskManagement) -> Result<Scope, u8> {
        if self.pending.len() >= MAX_MANAGEMENT {
            return Err(response::REJECTED);
        }
        match request.function {
            Function::TargetWarmReset => Ok(Scope::Target(Clear::Reset)),
            Function::TargetColdReset => Ok(Scope::Target(Clear::Cold)),
            _ if !unit::is_lun_zero(request.lun) => Err(response::NO_LUN),
            Function::AbortTask => Ok(Scope::Task),
            Function::AbortTaskSet => Ok(Scope::Session),
            Function::ClearTaskSet => Ok(Scope::Target(Clear::TaskSet)),
            Function::LunReset => Ok(Scope::Target(Clear::Reset)),
            Function::TaskReassign => Err(response::NO_REASSIGN),
            Function::ClearAca | Function::Other(_) => Err(response::NOT_SUPPORTED),
        }
    }

    /// Records a function that completes when `tasks` have ended and the other sessions have
    /// reported `others`.
    pub(super) fn add_function(
        &mut self,
        itt: u32,
        scope: Scope,
        tasks: BTreeSet<u64>,
        others: Option<u64>,
    ) {
        self.pending.push(Pending {
            itt,
            scope,
            tasks,
            others,
        });
    }

    /// Records that another session waits for `tasks`.
    pub(super) fn add_barrier(&mut self, id: u64, tasks: BTreeSet<u64>) {
        self.barriers.push(Barrier { id, tasks });
    }

    pub(super) fn task_ended(&mut self, tag: u64) {
        for function in &mut self.pending {
            function.tasks.remove(&tag);
        }
        for barrier in &mut self.barriers {
            barrier.tasks.remove(&tag);
        }
    }

    pub(super) fn others_done(&mut self, id: u64) {
        for function in &mut self.pending {
            function.others.take_if(|others| *others == id);
        }
    }

    /// Removes the oldest completed function, and returns its initiator task tag and scope.
    pub(super) fn take_completed(&mut self) -> Option<(u32, Scope)> {
        let at = self
            .pending
            .iter()
            .position(|function| function.tasks.is_empty() && function.others.is_none())?;
        let function = self.pending.remove(at);
        Some((function.itt, function.scope))
    }

    /// Removes the barriers whose tasks have all ended, and yields their ids.
    pub(super) fn take_cleared(&mut self) -> impl Iterator<Item = u64> {
        self.barriers
            .extract_if(.., |barrier| barrier.tasks.is_empty())
            .map(|barrier| barrier.id)
    }

    /// Drops this session's functions unanswered. Barriers stay, because other sessions wait for
    /// them.
    pub(super) fn drop_functions(&mut self) {
        self.pending.clear();
    }
}
