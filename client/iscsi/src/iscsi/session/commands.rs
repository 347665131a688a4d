//! The life of a SCSI command: its admission, its write data, its device requests and its response.

use bytes::Bytes;
use client_export::losses::FlushVerdict;

use super::backlog::StatSn;
use super::confirmation::Basis;
use super::forwarding::Half;
use super::sending::reject;
use super::{IscsiSession, LossReport, MAX_IMMEDIATE, Outputs, transfer};
use crate::block::{BlockOutcome, BlockRequest};
use crate::forward::{Answer, Call, Return, WholeCommand};
use crate::iscsi::pdu::response::Body;
use crate::iscsi::pdu::wire::Pdu;
use crate::iscsi::pdu::{Bhs, NO_TAG, request};
use crate::iscsi::task::{Phase, Task};
use crate::scsi::arbiter::Ask;
use crate::scsi::sense::Sense;
use crate::scsi::unit::{self, Reply, Start, Step};

impl IscsiSession {
    /// Creates the task for a command that is due. A task tag in use ends the session, because
    /// later data and aborts could not be matched to their command.
    pub(super) fn command(
        &mut self,
        bhs: &Bhs,
        command: request::Command,
        data: Vec<u8>,
        out: &mut Outputs,
    ) {
        if command.itt == NO_TAG || self.tasks.find(command.itt).is_some() {
            return self.reject_and_close(
                reject::TASK_IN_PROGRESS,
                bhs,
                "task tag is reserved or in use",
                out,
            );
        }
        if command.immediate && self.tasks.len() >= self.window.outstanding() + MAX_IMMEDIATE {
            return self.reject(reject::IMMEDIATE, bhs, out);
        }
        let task = self.new_task(command, data);
        let tag = self.allocate_tag();
        if !command.immediate {
            self.window.command_started();
        }
        self.enqueue(tag, task, out);
    }

    /// Adds a task, and starts it if the task set admits it.
    ///
    /// A refusal that needs confirming (R3) is recorded before the task advances, so that the
    /// refusal is held. It waits for admission like any command, and so keeps its place among
    /// ORDERED commands.
    pub(super) fn enqueue(&mut self, tag: u64, mut task: Task, out: &mut Outputs) {
        // The common case starts before its insertion, and so needs no look-up.
        if task.is_ready_transfer() && self.tasks.try_admit(&mut task) {
            let data = task.execute();
            let step = task
                .operation
                .as_mut()
                .expect("a transfer has an operation")
                .start(data);
            self.tasks.insert(tag, task);
            return self.apply(tag, step, out);
        }
        if task
            .reply
            .as_ref()
            .is_some_and(|reply| self.confirmations.is_needed(&task.command.cdb, reply))
        {
            self.confirmations.add(tag, self.basis());
        }
        self.tasks.insert(tag, task);
        self.admit(out);
        // A command that already has its reply does not wait for admission, unless the reply needs
        // confirming.
        if self
            .tasks
            .get_mut(tag)
            .is_some_and(|task| task.phase == Phase::Waiting && task.reply.is_some())
        {
            self.advance(tag, out);
        }
    }

    /// Decodes a command into a task that holds its immediate data.
    pub(super) fn new_task(&mut self, command: request::Command, data: Vec<u8>) -> Task {
        let forbidden_data = transfer::has_forbidden_data(&command, data.len(), &self.parameters);
        let start = if forbidden_data {
            Some(Start::Reply(Reply::check(Sense::UNSOLICITED_DATA)))
        } else if command.read && command.write {
            Some(Start::Reply(Reply::check(Sense::in_cdb(0)))) // no bidirectional command is supported
        } else if self
            .identification
            .as_mut()
            .is_some_and(|it| !it.admits(&command.cdb))
        {
            Some(Start::Reply(Reply::check(Sense::ACCESS_DENIED)))
        } else if let Half::Front(_) = self.half {
            None
        } else {
            Some(unit::start(
                &command.cdb,
                command.lun,
                &mut self.nexus,
                &self.info,
                &self.iqn,
            ))
        };
        let mut task = match start {
            None => Task::to_forward(command),
            Some(Start::Reply(reply)) => Task::new(command, None, Some(reply)),
            Some(Start::Run(operation))
                if operation.is_exact() && command.expected_len > operation.data_out() =>
            {
                Task::new(command, None, Some(Reply::check(operation.wrong_length())))
            }
            Some(Start::Run(operation)) => Task::new(command, Some(operation), None),
        };
        task.unsolicited = data.len() as u32;
        task.known = self.nexus.known();
        if forbidden_data {
            task.more_unsolicited = false;
        } else if !data.is_empty() {
            // The segment has a buffer of its own, which becomes the task's buffer.
            task.lent = true;
            task.take(data, 0);
        }
        task
    }

    /// Starts as many waiting commands as the task set admits.
    pub(super) fn admit(&mut self, out: &mut Outputs) {
        while let Some(tag) = self.tasks.admit_next() {
            self.advance(tag, out);
        }
    }

    /// Takes a command's next step, if it has one. It is called again after each Data-Out.
    ///
    /// 1. The command waits while unsolicited data is due, or while the receiver has its buffer.
    /// 2. A reply that needs no confirmation is sent, even before admission.
    /// 3. An admitted command with any other reply asks for its confirmation (R3), and for no data.
    /// 4. A command with all its data goes to the device, or to the owner if the session forwards.
    /// 5. Otherwise R2Ts request the missing data.
    ///
    /// No request precedes the last byte of data, so a connection that is lost during the transfer
    /// leaves the volume unchanged.
    fn advance(&mut self, tag: u64, out: &mut Outputs) {
        let Some(task) = self.tasks.get_mut(tag) else {
            return;
        };
        if task.more_unsolicited || task.lent {
            return;
        }
        if let Some(reply) = task.reply.take_if(|_| !self.confirmations.contains(tag)) {
            return self.finish(tag, reply, out);
        }
        if task.phase != Phase::Collecting {
            return;
        }
        if task.reply.is_some() {
            task.phase = Phase::Executing;
            return out.asks.push((tag, Ask::Confirm));
        }
        if task.is_complete() {
            let data = task.execute();
            if let Half::Front(calls) = &mut self.half {
                return calls.push(Call::Command(WholeCommand::of(tag, task, data)));
            }
            let operation = task
                .operation
                .as_mut()
                .expect("a task without a reply has an operation");
            if let Some(bytes) = operation.query() {
                return out.queries.push((tag, bytes));
            }
            let step = operation.start(data);
            return self.apply(tag, step, out);
        }
        while let Some(task) = self.tasks.get_mut(tag)
            && let Some(r2t) = task.next_r2t(&self.parameters, self.transfer_tags.peek())
        {
            self.transfer_tags.allocate();
            self.send(r2t, [], StatSn::Keep, out);
        }
    }

    pub(super) fn data_out(&mut self, data_out: &request::DataOut, pdu: Pdu, out: &mut Outputs) {
        // Data may cross a response or an abort on the wire, so data for an unknown task is
        // dropped.
        let Some(tag) = self.tasks.find(data_out.itt) else {
            return;
        };
        let task = self.tasks.get_mut(tag).expect("found above");
        match transfer::accept(task, data_out, pdu.bhs.data_len() as u32, &self.parameters) {
            Ok(()) => {
                if pdu.bhs.data_len() > 0 {
                    task.take(pdu.data, pdu.start);
                }
                self.advance(tag, out);
            }
            // A command that has all its data and has reached the device continues.
            Err(_) if task.is_submitted() => return,
            // §7.9: the command fails, and its remaining data is dropped.
            Err(sense) => self.finish(tag, Reply::check(sense), out),
        }
        self.answer_pending(out);
    }

    #[inline]
    fn apply(&mut self, tag: u64, step: Step, out: &mut Outputs) {
        match step {
            Step::Submit(request) => out.requests.push((tag, request)),
            Step::Ask(ask) => out.asks.push((tag, ask)),
            Step::Finish(reply) => self.conclude(tag, reply, out),
        }
    }

    /// Finishes a command that has started, or asks for the confirmation that its reply needs.
    fn conclude(&mut self, tag: u64, reply: Reply, out: &mut Outputs) {
        let task = self.tasks.get_mut(tag).expect("a task is finished once");
        if !self.confirmations.is_needed(&task.command.cdb, &reply) {
            return self.finish(tag, reply, out);
        }
        task.reply = Some(reply);
        self.confirmations.add(tag, self.basis());
        out.asks.push((tag, Ask::Confirm));
    }

    fn basis(&self) -> Basis {
        Basis {
            bytes: self.info.bytes,
            is_protected: self.nexus.is_unit_protected(),
        }
    }

    /// Handles the end of a request: its outcome, or the reply with which the logical unit ends its
    /// command.
    #[inline]
    pub fn ended(&mut self, tag: u64, result: Result<BlockOutcome, Reply>, out: &mut Outputs) {
        match result {
            Err(reply)
                if self
                    .tasks
                    .get_mut(tag)
                    .is_some_and(|task| task.phase == Phase::Executing) =>
            {
                self.conclude(tag, reply, out);
                self.answer_pending(out);
            }
            result => self.complete(tag, result.unwrap_or(BlockOutcome::Aborted), out),
        }
    }

    /// Handles the completion of a device request.
    ///
    /// 1. A successful READ or WRITE with one response PDU is answered at once.
    /// 2. The end of a confirmation releases the held reply, or BUSY if the reply may be outdated
    ///    (R3).
    /// 3. A flush is checked against the host's loss history (R9). It fails if it may cover lost
    ///    writes. It is repeated if the device failed it for a loss that does not affect this host.
    /// 4. Any other outcome goes to the operation, which submits its next request or finishes.
    /// 5. An aborted command ends only here, once the device has finished its request (R4). The
    ///    functions and the logout that awaited it are answered last.
    pub fn complete(&mut self, tag: u64, outcome: BlockOutcome, out: &mut Outputs) {
        let task = self
            .tasks
            .get_mut(tag)
            .expect("every request belongs to a task, and completes once");
        let outcome = match outcome {
            BlockOutcome::Done(pieces) if matches!(self.half, Half::Whole) => {
                match task.single_response(&pieces, &self.parameters) {
                    Some(body) => return self.finish_transfer(tag, body, pieces, out),
                    None => BlockOutcome::Done(pieces),
                }
            }
            outcome => outcome,
        };
        match task.phase {
            // This ends a confirmation.
            Phase::Executing if task.reply.is_some() => {
                let reply = task.reply.take().expect("checked above");
                let reply = self
                    .confirmations
                    .verdict(tag, reply, &outcome, self.basis());
                self.finish(tag, reply, out);
            }
            Phase::Executing => {
                let operation = task
                    .operation
                    .as_mut()
                    .expect("the operation submitted the request");
                let verdict = if operation.is_flush() {
                    self.nexus.flush_verdict(task.known, &outcome)
                } else {
                    FlushVerdict::Stands
                };
                if verdict == FlushVerdict::Repeat {
                    task.known = self.nexus.known();
                    return out.requests.push((tag, BlockRequest::Flush));
                }
                let reports_loss = verdict == FlushVerdict::Fails;
                let step = operation.outcome(if reports_loss {
                    BlockOutcome::WriteFailed
                } else {
                    outcome
                });
                self.apply(tag, step, out);
                if reports_loss {
                    // The response is already on the wire, in the backlog or among the returns. The
                    // loss counts as reported only once the initiator has acknowledged it.
                    self.unacknowledged_loss = Some(LossReport {
                        exp_stat_sn: self.stat_sn.wrapping_add(self.backlog.statuses()),
                        losses: self.nexus.losses(),
                    });
                    if let Half::Back { returns, .. } = &mut self.half {
                        for result in returns {
                            if let Return::Answer {
                                tag: answered,
                                answer,
                            } = result
                            {
                                answer.reports_loss |= *answered == tag;
                            }
                        }
                    }
                }
            }
            Phase::Aborting => {
                self.end_aborted(tag, out);
                self.admit(out);
            }
            Phase::Waiting | Phase::Collecting => {
                unreachable!("completion for a task in {:?}", task.phase)
            }
        }
        self.answer_pending(out);
    }

    /// Like [`finish`](Self::finish), for a [`Task::single_response`]. The device has checked the
    /// lease (R3).
    #[inline]
    fn finish_transfer(&mut self, tag: u64, body: Body, pieces: Vec<Bytes>, out: &mut Outputs) {
        let memory = self.remove(tag).memory;
        if pieces.is_empty() {
            self.send(body, [], StatSn::Advance, out);
        } else {
            self.send(body, pieces, StatSn::Advance, out);
            self.tasks
                .charge_unsent(out.wire.queued() + self.backlog.data_bytes(), memory);
        }
        self.admit(out);
        self.answer_pending(out);
    }

    /// Sends a command's data and status, and removes its task.
    pub(super) fn finish(&mut self, tag: u64, reply: Reply, out: &mut Outputs) {
        let task = self.tasks.get_mut(tag).expect("a task is finished once");
        task.descriptor_sense = self.nexus.descriptor_sense();
        let answer = task.outcome(reply);
        self.deliver(tag, answer, out);
    }

    /// Removes a task and sends its answer. A back half returns the answer to its front instead.
    ///
    /// The task leaves the window first, so that the response's MaxCmdSN offers its place again.
    /// Its read data is charged as unsent before further commands are admitted, so an initiator
    /// that does not read cannot exceed the memory limit (R11).
    pub(super) fn deliver(&mut self, tag: u64, answer: Answer, out: &mut Outputs) {
        let task = self.remove(tag);
        let holds_memory = task.is_admitted() && !answer.data.is_empty();
        if let Half::Back { returns, .. } = &mut self.half {
            returns.push(Return::Answer { tag, answer });
            return self.admit(out);
        }
        let parameters = self.parameters.clone();
        task.emit(answer, &parameters, |body, data, with_status| {
            let stat_sn = if with_status {
                StatSn::Advance
            } else {
                StatSn::Keep
            };
            self.send(body, data, stat_sn, out)
        });
        if holds_memory {
            self.tasks
                .charge_unsent(out.wire.queued() + self.backlog.data_bytes(), task.memory);
        }
        self.admit(out);
    }

    pub(super) fn remove(&mut self, tag: u64) -> Task {
        let task = self.tasks.remove(tag);
        if !task.command.immediate {
            self.window.command_ended();
        }
        self.management.task_ended(tag);
        self.confirmations.remove(tag);
        task
    }
}
