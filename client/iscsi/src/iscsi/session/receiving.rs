//! Takes the initiator's PDUs, puts them in CmdSN order, and dispatches them by opcode.

use std::time::Instant;

use proto_frame::runtime::buffer;

use super::backlog::StatSn;
use super::forwarding::Half;
use super::sending::reject;
use super::{IscsiSession, Outputs, transfer};
use crate::forward::Call;
use crate::iscsi::pdu::response::Body;
use crate::iscsi::pdu::wire::Pdu;
use crate::iscsi::pdu::{Bhs, NO_TAG, Request, request};

impl IscsiSession {
    /// The buffer into which [`Receiver::next`](crate::iscsi::pdu::wire::Receiver::next) reads this
    /// PDU's data segment. Write data goes straight into its command's buffer where possible.
    pub fn place(&mut self, bhs: &Bhs) -> Vec<u8> {
        if let Some(command) = request::Command::decode(bhs) {
            let is_next = command.cmd_sn == self.window.exp_cmd_sn();
            let has_room = is_next && self.tasks.len() < transfer::MAX_WHOLE_BUFFERS;
            return transfer::command_buffer(&command, bhs.data_len(), has_room, &self.parameters);
        }
        match Request::decode(bhs) {
            Ok(Request::DataOut(data_out)) => {
                let task = self
                    .tasks
                    .find(data_out.itt)
                    .and_then(|tag| self.tasks.get_mut(tag));
                task.and_then(|task| transfer::lend_buffer(task, &data_out, bhs.data_len()))
                    .unwrap_or_default()
            }
            _ => Vec::new(),
        }
    }

    /// Handles a PDU from the initiator.
    ///
    /// 1. A closing session ignores the PDU, and a data digest error ends the session.
    /// 2. The PDU's ExpStatSN may acknowledge a failed flush (R9). This precedes the dispatch, so
    ///    that a flush in the same PDU does not fail again for the same loss.
    /// 3. Write data and immediate requests run at once. Other requests run in CmdSN order
    ///    (§4.2.2.1), followed by the early requests that were waiting for them.
    pub fn receive(&mut self, now: Instant, pdu: Pdu, out: &mut Outputs) {
        self.heard(now);
        if out.close.is_some() || self.closing {
            return;
        }
        let bhs = pdu.bhs;
        if !pdu.digest_ok {
            // At ErrorRecoveryLevel 0 a digest error ends the session (§7.8).
            return self.reject_and_close(reject::DATA_DIGEST, &bhs, "data digest error", out);
        }
        if let Some(report) = self.unacknowledged_loss
            && bhs.exp_stat_sn().wrapping_sub(report.exp_stat_sn) < 1 << 31
        {
            match &mut self.half {
                Half::Front(calls) => calls.push(Call::LossHeard),
                _ => self.nexus.hears(report.losses),
            }
            self.unacknowledged_loss = None;
        }
        if let Some(command) = request::Command::decode(&bhs)
            && !command.immediate
            && self.logout.is_none()
            && self.window.try_receive(command.cmd_sn)
        {
            return self.command(&bhs, command, pdu.data, out);
        }
        let Ok(request) = Request::decode(&bhs) else {
            return self.reject_and_close(reject::NOT_SUPPORTED, &bhs, "unknown opcode", out);
        };
        let (cmd_sn, immediate) = match &request {
            Request::DataOut(data_out) => return self.data_out(data_out, pdu, out),
            Request::Snack { .. } => return self.reject(reject::SNACK, &bhs, out),
            Request::Login(_) => {
                return self.reject_and_close(
                    reject::PROTOCOL,
                    &bhs,
                    "login in full-feature phase",
                    out,
                );
            }
            Request::NopOut(p) => (p.cmd_sn, p.immediate),
            Request::Command(p) => (p.cmd_sn, p.immediate),
            Request::TaskManagement(p) => (p.cmd_sn, p.immediate),
            Request::Text(p) => (p.cmd_sn, p.immediate),
            Request::Logout(p) => (p.cmd_sn, p.immediate),
        };
        let received = (request, pdu.data);
        let due = if immediate {
            Some(received)
        } else {
            self.window.receive(cmd_sn, received)
        };
        let Some((request, data)) = due else { return };
        self.dispatch(&bhs, request, data, out);
        while let Some((request, data)) = self.window.next_due() {
            self.dispatch(&request.encode(), request, data, out);
        }
    }

    /// Runs a request that is due. A logout or a pending close drops all later requests, so no
    /// command starts behind it.
    fn dispatch(&mut self, bhs: &Bhs, request: Request, mut data: Vec<u8>, out: &mut Outputs) {
        if self.logout.is_some() || out.close.is_some() {
            return;
        }
        match request {
            Request::Command(command) => self.command(bhs, command, data, out),
            Request::NopOut(nop) if nop.itt == NO_TAG => self.ping_answered(nop.ttt),
            Request::NopOut(nop) => {
                data.truncate(self.parameters.max_send_segment as usize);
                // A response that this answer overtakes gets the next higher StatSN.
                if let Some(report) = &mut self.unacknowledged_loss
                    && report.exp_stat_sn.wrapping_sub(self.stat_sn).cast_signed() > 0
                {
                    report.exp_stat_sn = report.exp_stat_sn.wrapping_add(1);
                }
                let answer = Body::NopIn {
                    lun: nop.lun,
                    itt: nop.itt,
                    ttt: NO_TAG,
                };
                self.send_now(answer, [buffer::freeze(data)], StatSn::Advance, out);
            }
            Request::TaskManagement(function) => {
                if let Err(response) = self.manage(&function, out) {
                    self.send(
                        Body::TaskManagement {
                            itt: function.itt,
                            response,
                        },
                        [],
                        StatSn::Advance,
                        out,
                    );
                }
            }
            Request::Text(text) => {
                match self.text.respond(
                    &text,
                    &data,
                    &self.iqn,
                    &mut self.parameters,
                    &mut self.transfer_tags,
                ) {
                    Some((body, segment)) => self.send(body, [segment], StatSn::Advance, out),
                    None => self.reject(reject::PROTOCOL, bhs, out),
                }
            }
            Request::Logout(logout) => self.log_out(&logout, out),
            Request::Login(_) | Request::DataOut(_) | Request::Snack { .. } => {
                unreachable!("handled by `receive`")
            }
        }
    }
}
