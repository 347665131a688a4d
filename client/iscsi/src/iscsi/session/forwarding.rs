//! The two halves of a forwarded session. The *front* half talks to the initiator and turns
//! commands into [`Call`]s. The *back* half, at the owner, has no connection: it runs the calls as
//! the nexus, and produces [`Return`]s.

use std::collections::BTreeMap;
use std::time::Instant;

use bytes::Bytes;

use super::roll_call::RollCall;
use super::{Clear, End, IscsiSession, LossReport, MAX_IMMEDIATE, Outputs, WINDOW};
use crate::block::DeviceInfo;
use crate::forward::{Answer, Call, Initiator, ROLL_CALL, Return, WholeCommand};
use crate::iscsi::login::{Agreed, Identity, Parameters};
use crate::iscsi::pdu::CmdSn;
use crate::iscsi::pdu::request::{self, Function};
use crate::iscsi::task::Task;
use crate::scsi::sense::Sense;
use crate::scsi::status;
use crate::scsi::unit::Nexus;

/// Which part of a nexus a session is.
pub(super) enum Half {
    Whole,
    Front(Vec<Call>),
    Back {
        returns: Vec<Return>,
        /// The front's ids of the pending task management functions, by their task tags here.
        functions: BTreeMap<u32, u64>,
        /// The nexus comes from another owner, and its initiator has not been told yet.
        owes_attention: bool,
    },
}

impl WholeCommand {
    pub(super) fn of(tag: u64, task: &Task, data: Bytes) -> Self {
        let request::Command {
            cdb,
            lun,
            expected_len,
            read,
            write,
            ..
        } = task.command;
        Self {
            tag,
            cdb,
            lun,
            expected_len,
            read,
            write,
            data,
            held: false,
        }
    }
}

impl IscsiSession {
    /// Makes this new session a front half.
    pub fn forward(&mut self) {
        self.half = Half::Front(Vec::new());
    }

    /// The calls of a front half since the last time.
    pub fn take_calls(&mut self) -> Vec<Call> {
        if let Half::Front(calls) = &mut self.half {
            std::mem::take(calls)
        } else {
            Vec::new()
        }
    }

    /// Gives a front half the result of a call.
    ///
    /// A cache loss that an answer reports is recorded after the answer is queued. The owner learns
    /// of the acknowledgement through [`Call::LossHeard`], and fails flushes until then (R9).
    pub fn returned(&mut self, result: Return, out: &mut Outputs) {
        match result {
            // Even an aborted command gets its answer, which may carry a unit attention.
            Return::Answer { tag, answer } if self.tasks.get_mut(tag).is_some() => {
                let reports_loss = answer.reports_loss;
                self.deliver(tag, answer, out);
                if reports_loss {
                    self.unacknowledged_loss = Some(LossReport {
                        exp_stat_sn: self.stat_sn.wrapping_add(self.backlog.statuses()),
                        losses: 0,
                    });
                }
            }
            Return::Aborted(tag) => match self.tasks.get_mut(tag).map(|task| task.is_aborting()) {
                Some(true) => {
                    self.remove(tag);
                    self.admit(out);
                }
                Some(false) => self.deliver(
                    tag,
                    Answer {
                        status: status::TASK_ABORTED,
                        ..Answer::default()
                    },
                    out,
                ),
                None => {}
            },
            Return::Managed(ROLL_CALL) => self.call_roll(out),
            Return::Managed(id) => self.management.others_done(id),
            Return::Answer { .. } => {}
        }
        self.answer_pending(out);
    }

    /// The released name of [`Self::abandon_calls`].
    pub fn forsake(&mut self, out: &mut Outputs) {
        self.abandon_calls(out);
    }

    /// Call when a front half's calls will get no results. Its connection closes without a status
    /// for them.
    ///
    /// A status would claim to know whether the owner ran a command. Without one, the initiator
    /// treats the commands as lost with their path.
    pub fn abandon_calls(&mut self, out: &mut Outputs) {
        out.close = Some(
            out.close
                .filter(|end| *end != End::Closed)
                .unwrap_or(End::Unlinked),
        );
        self.tasks.cancel_waiting();
        for tag in self.tasks.tags(|_| true) {
            self.remove(tag);
        }
        self.end(out);
    }

    /// A back half. `resumed` is that of [`Request::Open`](crate::forward::Request::Open).
    pub fn back(
        initiator: &Initiator,
        resumed: bool,
        iqn: &str,
        info: DeviceInfo,
        nexus: Nexus,
        now: Instant,
    ) -> Self {
        let Initiator {
            name,
            alias,
            isid,
            read_only,
            ..
        } = initiator.clone();
        let identity = Identity {
            initiator: name,
            alias,
            isid,
            target: Some(iqn.to_owned()),
            cid: 0,
        };
        let agreed = Agreed {
            identity,
            parameters: Parameters::default(),
            cmd_sn: CmdSn(0),
            stat_sn: 0,
        };
        let mut session = Self::new(&agreed, iqn, String::new(), info, nexus, now);
        if read_only {
            session.make_read_only();
        }
        if resumed {
            session.nexus = session.nexus.resumed();
        }
        session.half = Half::Back {
            returns: Vec::new(),
            functions: BTreeMap::new(),
            owes_attention: resumed,
        };
        session
    }

    /// The results of a back half since the last time.
    pub fn take_returns(&mut self) -> Vec<Return> {
        if let Half::Back { returns, .. } = &mut self.half {
            std::mem::take(returns)
        } else {
            Vec::new()
        }
    }

    /// Gives a back half a call. A closing session starts nothing, so the front can repeat the call
    /// elsewhere.
    ///
    /// Aborts and acknowledgements apply even while the session closes, because they concern
    /// commands that have already started.
    pub fn call(&mut self, call: Call, out: &mut Outputs) {
        let Half::Back {
            functions,
            owes_attention,
            ..
        } = &mut self.half
        else {
            return;
        };
        match call {
            Call::Abort(ROLL_CALL) => self.roll_call = RollCall::Answered,
            Call::Abort(tag) => {
                if self.tasks.get_mut(tag).is_some() {
                    self.abort(tag, out);
                    self.admit(out);
                }
            }
            Call::LossHeard => {
                if let Some(report) = self.unacknowledged_loss.take() {
                    self.nexus.hears(report.losses);
                }
            }
            _ if self.closing || out.close.is_some() => {}
            Call::Command(WholeCommand {
                tag,
                cdb,
                lun,
                expected_len,
                read,
                write,
                data,
                held,
            }) => {
                if !held && std::mem::take(owes_attention) {
                    self.nexus.attention(Sense::ACCESS_STATE_CHANGED);
                }
                if self.tasks.get_mut(tag).is_some()
                    || self.tasks.len() >= WINDOW as usize + MAX_IMMEDIATE
                {
                    out.close = Some(End::Protocol(
                        "a forwarded command repeats a tag or exceeds the window",
                    ));
                    return;
                }
                // The front has applied the command window and the task attributes.
                let immediate = true;
                let last = true;
                let attribute = 0;
                let itt = tag as u32;
                let cmd_sn = CmdSn(0);
                let command = request::Command {
                    immediate,
                    last,
                    read,
                    write,
                    attribute,
                    lun,
                    itt,
                    expected_len,
                    cmd_sn,
                    exp_stat_sn: 0,
                    cdb,
                };
                let mut task = self.new_task(command, Vec::new());
                task.take_whole(data);
                self.enqueue(tag, task, out);
            }
            Call::Manage { id, clear } => {
                let function = match clear {
                    Clear::TaskSet => Function::ClearTaskSet,
                    Clear::Reset => Function::LunReset,
                    Clear::Cold => Function::TargetColdReset,
                };
                let itt = id as u32;
                let cmd_sn = CmdSn(0);
                functions.insert(itt, id);
                let request = request::TaskManagement {
                    immediate: true,
                    function,
                    lun: 0,
                    itt,
                    referenced: 0,
                    cmd_sn,
                    exp_stat_sn: 0,
                    ref_cmd_sn: cmd_sn,
                };
                if self.manage(&request, out).is_err() {
                    out.close = Some(End::Protocol(
                        "too many forwarded task management functions",
                    ));
                }
            }
        }
        self.answer_pending(out);
    }
}
