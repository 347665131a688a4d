//! Asks the initiator to prove that it still uses the session. The driver's gate decides when.
//!
//! Only the answer with the ping's own tag is proof. Any other bytes may have been sent before the
//! initiator gave the session up.

use super::backlog::StatSn;
use super::forwarding::Half;
use super::{IscsiSession, Outputs};
use crate::forward::{Call, ROLL_CALL, Return};
use crate::iscsi::pdu::NO_TAG;
use crate::iscsi::pdu::response::Body;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RollCall {
    None,
    /// The ping with this target transfer tag is in flight.
    Sent(u32),
    Answered,
}

impl IscsiSession {
    /// Sends a roll call, which replaces any earlier one. A back half sends it through its front.
    pub(in crate::iscsi) fn call_roll(&mut self, out: &mut Outputs) {
        if let Half::Back { returns, .. } = &mut self.half {
            returns.push(Return::Managed(ROLL_CALL));
        } else if !self.closing && out.close.is_none() {
            let ttt = self.transfer_tags.allocate();
            self.roll_call = RollCall::Sent(ttt);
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
    }

    /// Handles the answer to one of the target's pings.
    pub(super) fn ping_answered(&mut self, ttt: u32) {
        if self.roll_call != RollCall::Sent(ttt) {
            return;
        }
        if let Half::Front(calls) = &mut self.half {
            calls.push(Call::Abort(ROLL_CALL));
            self.roll_call = RollCall::None;
        } else {
            self.roll_call = RollCall::Answered;
        }
    }

    /// Returns true once after the initiator has answered the roll call.
    pub(in crate::iscsi) fn take_roll_call_answer(&mut self) -> bool {
        let is_answered = self.roll_call == RollCall::Answered;
        if is_answered {
            self.roll_call = RollCall::None;
        }
        is_answered
    }

    /// Aborts the commands whose requests the driver holds in `out`. A closing connection reads no
    /// answer to a roll call.
    pub(in crate::iscsi) fn abort_held(&mut self, out: &mut Outputs) {
        for tag in out.held_tags() {
            self.abort(tag, out);
        }
    }
}
