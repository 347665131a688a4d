//! The command window (RFC 7143 §4.2.2.1): delivers requests in CmdSN order and limits the
//! outstanding commands.

use super::WINDOW;
use crate::iscsi::pdu::{CmdSn, Request};

/// A request and its data segment.
pub(super) type Received = (Request, Vec<u8>);

pub(super) struct CommandWindow {
    exp_cmd_sn: CmdSn,
    /// Outstanding commands that are not immediate.
    outstanding: u32,
    /// Requests that arrived ahead of ExpCmdSN. `None` marks a CmdSN that was aborted before
    /// delivery.
    early: Vec<(CmdSn, Option<Received>)>,
}

impl CommandWindow {
    pub(super) fn new(exp_cmd_sn: CmdSn) -> Self {
        Self {
            exp_cmd_sn,
            outstanding: 0,
            early: Vec::new(),
        }
    }

    pub(super) fn exp_cmd_sn(&self) -> CmdSn {
        self.exp_cmd_sn
    }

    /// MaxCmdSN never decreases: a new command advances ExpCmdSN by one and takes one place in the
    /// window.
    pub(super) fn max_cmd_sn(&self) -> CmdSn {
        self.exp_cmd_sn
            .plus(WINDOW - self.outstanding.min(WINDOW))
            .minus(1)
    }

    fn contains(&self, cmd_sn: CmdSn) -> bool {
        cmd_sn.ahead_of(self.exp_cmd_sn).is_some() && self.max_cmd_sn().ahead_of(cmd_sn).is_some()
    }

    /// The common case of [`receive`](Self::receive). Returns true, and advances ExpCmdSN, if this
    /// request is next in order and none is held.
    #[inline]
    pub(super) fn try_receive(&mut self, cmd_sn: CmdSn) -> bool {
        let is_due = cmd_sn == self.exp_cmd_sn && self.early.is_empty() && self.contains(cmd_sn);
        if is_due {
            self.exp_cmd_sn = self.exp_cmd_sn.plus(1);
        }
        is_due
    }

    /// Returns the request if it is next in order. An early request is held for
    /// [`next_due`](Self::next_due). A duplicate or a request outside the window is silently
    /// ignored.
    pub(super) fn receive(&mut self, cmd_sn: CmdSn, received: Received) -> Option<Received> {
        if !self.contains(cmd_sn) {
            return None;
        }
        if cmd_sn == self.exp_cmd_sn {
            self.exp_cmd_sn = self.exp_cmd_sn.plus(1);
            return Some(received);
        }
        if self.early.iter().all(|(sn, _)| *sn != cmd_sn) {
            self.early.push((cmd_sn, Some(received)));
        }
        None
    }

    /// Takes the held request that is now next in order, skipping aborted ones.
    pub(super) fn next_due(&mut self) -> Option<Received> {
        while let Some(at) = self.early.iter().position(|(sn, _)| *sn == self.exp_cmd_sn) {
            self.exp_cmd_sn = self.exp_cmd_sn.plus(1);
            if let (_, Some(received)) = self.early.swap_remove(at) {
                return Some(received);
            }
        }
        None
    }

    /// Handles an ABORT TASK numbered `abort_sn` for a command that has not been delivered. If the
    /// command is inside the window and precedes the abort, it counts as received and aborted
    /// (§11.5.1). Otherwise the task does not exist and this returns false.
    pub(super) fn abort_undelivered(&mut self, cmd_sn: CmdSn, abort_sn: CmdSn) -> bool {
        if !self.contains(cmd_sn)
            || abort_sn
                .ahead_of(cmd_sn)
                .is_none_or(|distance| distance == 0)
        {
            return false;
        }
        match self.early.iter_mut().find(|(sn, _)| *sn == cmd_sn) {
            Some((_, received)) => *received = None,
            None => self.early.push((cmd_sn, None)),
        }
        true
    }

    pub(super) fn outstanding(&self) -> usize {
        self.outstanding as usize
    }

    pub(super) fn command_started(&mut self) {
        self.outstanding += 1;
    }

    pub(super) fn command_ended(&mut self) {
        self.outstanding -= 1;
    }

    #[cfg(test)]
    pub(super) fn held(&self) -> usize {
        self.early.len()
    }
}
