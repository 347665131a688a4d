//! Numbers the session's PDUs and passes them to the wire, or to the backlog while the socket is
//! full.

use std::time::Instant;

use bytes::Bytes;

use super::backlog::{self, StatSn, Unsent};
use super::{End, IscsiSession, Outputs};
use crate::iscsi::pdu::response::Body;
use crate::iscsi::pdu::{Bhs, Response};

/// Reject reasons (§11.17.1).
pub(super) mod reject {
    pub const DATA_DIGEST: u8 = 0x02;
    pub const SNACK: u8 = 0x03;
    pub const PROTOCOL: u8 = 0x04;
    pub const NOT_SUPPORTED: u8 = 0x05;
    pub const IMMEDIATE: u8 = 0x06;
    pub const TASK_IN_PROGRESS: u8 = 0x07;
}

impl IscsiSession {
    /// Sends a PDU behind all earlier ones. A PDU in the backlog gets its StatSN only when it
    /// leaves, so the numbers rise in the order of the wire.
    pub(super) fn send(
        &mut self,
        body: Body,
        data: impl IntoIterator<Item = Bytes>,
        stat_sn: StatSn,
        out: &mut Outputs,
    ) {
        if self.backlog.is_empty() && backlog::has_room(&out.wire) {
            self.send_now(body, data, stat_sn, out);
        } else {
            self.backlog.push(Unsent {
                body,
                data: data.into_iter().collect(),
                stat_sn,
            });
        }
    }

    /// Sends a PDU ahead of the backlog.
    pub(super) fn send_now(
        &mut self,
        body: Body,
        data: impl IntoIterator<Item = Bytes>,
        stat_sn: StatSn,
        out: &mut Outputs,
    ) {
        let (exp_cmd_sn, max_cmd_sn) = self.window();
        let response = Response {
            stat_sn: self.stat_sn,
            exp_cmd_sn,
            max_cmd_sn,
            body,
        };
        if stat_sn == StatSn::Advance {
            self.stat_sn = self.stat_sn.wrapping_add(1);
        }
        out.wire.push(response.encode(), data);
    }

    pub(super) fn reject(&mut self, reason: u8, bhs: &Bhs, out: &mut Outputs) {
        self.send(
            Body::Reject { reason },
            [Bytes::copy_from_slice(&bhs.0)],
            StatSn::Advance,
            out,
        );
    }

    pub(super) fn reject_and_close(
        &mut self,
        reason: u8,
        bhs: &Bhs,
        violation: &'static str,
        out: &mut Outputs,
    ) {
        self.reject(reason, bhs, out);
        out.close = Some(End::Protocol(violation));
    }

    /// Call after bytes were written to the socket. Queues further responses, and releases the
    /// memory of those that were sent.
    pub fn written(&mut self, _now: Instant, out: &mut Outputs) {
        while backlog::has_room(&out.wire)
            && let Some(Unsent {
                body,
                data,
                stat_sn,
            }) = self.backlog.pop()
        {
            self.send_now(body, data, stat_sn, out);
        }
        if self.tasks.release_sent(out.wire.written()) {
            self.admit(out);
        }
    }

    /// Bytes of memory in responses that have yet to reach [`Outputs::wire`].
    pub fn backlog_bytes(&self) -> u64 {
        self.backlog.memory_bytes()
    }
}
