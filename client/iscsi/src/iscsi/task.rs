//! One SCSI command from its arrival until its status is sent.

use std::collections::VecDeque;

use bytes::Bytes;

use super::login::Parameters;
use super::pdu::response::{Body, DataIn, Residual};
use super::pdu::{CmdSn, request};
use crate::forward::{Answer, MAX_DATA};
use crate::scsi::losses::Known;
use crate::scsi::status;
use crate::scsi::unit::{Operation, Reply};

/// An outstanding Ready To Transfer.
#[derive(Debug)]
pub struct R2t {
    /// Target transfer tag.
    pub ttt: u32,
    /// Offset of the requested data, in bytes.
    pub offset: u32,
    /// Bytes requested.
    pub len: u32,
    /// Bytes received.
    pub received: u32,
    /// The next Data-Out's DataSN.
    pub data_sn: u32,
}

/// The state of a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// Waiting for admission: for memory, or for an ORDERED command.
    Waiting,
    /// Receiving write data.
    Collecting,
    /// A request is in flight on the device.
    Executing,
    /// Aborted, but a request is still in flight on the device and must be awaited (R4).
    Aborting,
}

/// The state of one command.
#[derive(Debug)]
pub struct Task {
    /// The command PDU.
    pub command: request::Command,
    /// The device operation; `None` if the command needs none.
    pub operation: Option<Operation>,
    /// A reply that is held until all unsolicited data has arrived. Some are held until they are
    /// confirmed too.
    pub reply: Option<Reply>,
    pub phase: Phase,
    /// Whether another initiator aborted the task, in which case it gets the status TASK ABORTED.
    pub cleared: bool,
    /// Write data received so far, truncated to `wanted`.
    pub data: Vec<u8>,
    /// Whether `data` is lent to the receiver, which is appending a segment to it.
    pub lent: bool,
    /// Bytes of write data to use: the lesser of `needed` and the expected data transfer length.
    pub wanted: u32,
    /// Bytes of write data that the CDB specifies.
    pub needed: u32,
    /// Bytes of unsolicited data received, including immediate data.
    pub unsolicited: u32,
    /// Whether unsolicited Data-Outs are still to come.
    pub more_unsolicited: bool,
    /// The next unsolicited Data-Out's DataSN.
    pub data_sn: u32,
    /// Offset of the first byte that no R2T has requested.
    pub solicited: u32,
    /// R2Ts in flight, in the order of their data.
    pub r2ts: VecDeque<R2t>,
    /// The next R2TSN.
    pub r2t_sn: u32,
    /// Bytes charged against the session's memory limit while the task is admitted.
    pub memory: u64,
    /// The loss counters when the command arrived. Only flushes use them.
    pub known: Known,
    /// Whether the response has its sense data in descriptor format.
    pub descriptor_sense: bool,
    /// The write data of a forwarded command, which replaces `data`.
    pub whole: Option<Bytes>,
}

impl Task {
    /// A task for a command that has just arrived.
    #[inline]
    pub fn new(
        command: request::Command,
        operation: Option<Operation>,
        reply: Option<Reply>,
    ) -> Self {
        let out = operation.as_ref().map_or(0, Operation::data_out);
        let wanted = if command.write {
            out.min(command.expected_len)
        } else {
            0
        };
        let memory = u64::from(wanted).max(operation.as_ref().map_or(0, Operation::data_in).into());
        Task {
            command,
            operation,
            reply,
            phase: Phase::Waiting,
            cleared: false,
            data: Vec::new(),
            lent: false,
            wanted,
            needed: out,
            unsolicited: 0,
            more_unsolicited: command.write && !command.last,
            data_sn: 0,
            solicited: 0,
            r2ts: VecDeque::new(),
            r2t_sn: 0,
            memory,
            known: Known::default(),
            descriptor_sense: false,
            whole: None,
        }
    }

    /// A task that collects its data and is then forwarded. Only the owner knows how much data the
    /// CDB specifies.
    pub(super) fn to_forward(command: request::Command) -> Self {
        let len = command.expected_len.min(MAX_DATA);
        Task {
            wanted: if command.write { len } else { 0 },
            memory: len.into(),
            ..Self::new(command, None, None)
        }
    }

    /// Takes all the write data of a forwarded command, and drops anything beyond `wanted`.
    pub(super) fn take_whole(&mut self, mut data: Bytes) {
        self.unsolicited = data.len() as u32;
        data.truncate(self.wanted as usize);
        self.whole = Some(data);
    }

    pub(super) fn is_admitted(&self) -> bool {
        self.phase != Phase::Waiting
    }

    pub(super) fn is_aborting(&self) -> bool {
        self.phase == Phase::Aborting
    }

    /// The command's CmdSN.
    pub fn cmd_sn(&self) -> CmdSn {
        self.command.cmd_sn
    }

    /// Appends a validated segment of write data, and drops anything beyond `wanted`.
    #[inline]
    pub fn take(&mut self, data: Vec<u8>, start: usize) {
        if self.lent {
            self.lent = false;
            self.data = data;
        } else if self.data.len() < self.wanted as usize {
            self.data.extend_from_slice(&data[start..]);
        }
        self.data.truncate(self.wanted as usize);
    }

    /// Whether a request of this task is in flight on the device.
    pub(super) fn is_submitted(&self) -> bool {
        matches!(self.phase, Phase::Executing | Phase::Aborting)
    }

    /// Whether all write data has arrived.
    pub fn is_complete(&self) -> bool {
        self.whole.is_some()
            || !self.more_unsolicited && !self.lent && self.data.len() == self.wanted as usize
    }

    /// Whether the task is a READ or WRITE that needs only its admission to start.
    #[inline]
    pub(super) fn is_ready_transfer(&self) -> bool {
        self.reply.is_none()
            && !self.more_unsolicited
            && !self.lent
            && self.is_complete()
            && self
                .operation
                .as_ref()
                .is_some_and(Operation::is_plain_transfer)
    }

    /// Enters [`Phase::Executing`], and takes the write data.
    #[inline]
    pub(super) fn execute(&mut self) -> Bytes {
        self.phase = Phase::Executing;
        match self.whole.take() {
            Some(whole) => whole,
            None if self.data.capacity() == 0 => Bytes::new(),
            None => proto_frame::runtime::buffer::freeze(std::mem::take(&mut self.data)),
        }
    }

    /// The common case of [`answer`](Self::answer): the only response PDU of a READ or WRITE
    /// without a residual, whose request has succeeded with these `pieces`. They are the PDU's data
    /// segment.
    #[inline]
    pub(super) fn single_response(
        &self,
        pieces: &[Bytes],
        parameters: &Parameters,
    ) -> Option<Body> {
        let operation = self
            .operation
            .as_ref()
            .filter(|operation| operation.is_plain_transfer())?;
        let itt = self.command.itt;
        let len = self.command.expected_len;
        if self.phase != Phase::Executing || self.reply.is_some() || len == 0 {
            return None;
        }
        let residual = Residual::of(len, len.into());
        match pieces {
            [] if self.command.write && self.needed == len => Some(Body::Command {
                itt,
                response: 0,
                status: status::GOOD,
                exp_data_sn: self.r2t_sn,
                residual,
            }),
            [piece]
                if self.command.read
                    && operation.data_in() == len
                    && piece.len() == len as usize
                    && len <= parameters.max_send_segment.min(parameters.max_burst) =>
            {
                let status = Some((status::GOOD, residual));
                Some(Body::DataIn(DataIn {
                    last: true,
                    status,
                    lun: 0,
                    itt,
                    data_sn: 0,
                    offset: 0,
                }))
            }
            _ => None,
        }
    }

    /// The next R2T, if more data is needed and MaxOutstandingR2T allows it.
    pub fn next_r2t(&mut self, parameters: &Parameters, ttt: u32) -> Option<Body> {
        self.solicited = self.solicited.max(self.unsolicited.min(self.wanted));
        let left = self.wanted - self.solicited;
        if self.more_unsolicited
            || left == 0
            || self.r2ts.len() >= parameters.max_outstanding_r2t as usize
        {
            return None;
        }
        if !self.lent {
            proto_frame::runtime::buffer::enlarge(&mut self.data, self.wanted as usize);
        }
        let len = left.min(parameters.max_burst);
        let offset = self.solicited;
        self.r2ts.push_back(R2t {
            ttt,
            offset,
            len,
            received: 0,
            data_sn: 0,
        });
        self.solicited += len;
        let r2t_sn = self.r2t_sn;
        self.r2t_sn += 1;
        let command = &self.command;
        Some(Body::R2t {
            lun: command.lun,
            itt: command.itt,
            ttt,
            r2t_sn,
            offset,
            len,
        })
    }

    /// Emits the response PDUs: Data-Ins with the status in the last one for a successful read, or
    /// else a SCSI Response (RFC 7143 §11.4, §11.7). The last argument of `emit` says whether the
    /// PDU carries the status.
    pub fn answer(
        &self,
        reply: Reply,
        parameters: &Parameters,
        emit: impl FnMut(Body, Vec<Bytes>, bool),
    ) {
        self.emit(self.outcome(reply), parameters, emit);
    }

    /// What the response to this reply carries.
    pub(super) fn outcome(&self, reply: Reply) -> Answer {
        let command = &self.command;
        let good = reply.status == status::GOOD;
        // §11.4.5: the residual compares the expected length with the command's actual length.
        let real = if good && self.needed > 0 {
            u64::from(self.needed)
        } else if !good && command.write {
            u64::from(
                self.unsolicited
                    .max(self.solicited)
                    .min(command.expected_len),
            )
        } else {
            reply.len()
        };
        let expected = if command.read || command.write {
            command.expected_len
        } else {
            0
        };
        let residual = Residual::of(expected, real);
        let sense = reply.sense.map_or_else(Bytes::new, |sense| {
            let data = sense.encode(self.descriptor_sense);
            [&(data.len() as u16).to_be_bytes()[..], &data]
                .concat()
                .into()
        });
        let mut data = reply.data;
        let mut room = if good && command.read {
            expected as usize
        } else {
            0
        };
        for piece in &mut data {
            piece.truncate(room);
            room -= piece.len();
        }
        Answer {
            status: reply.status,
            residual,
            sense,
            data,
            reports_loss: false,
        }
    }

    /// Like [`answer`](Self::answer), for an outcome that may come from another gateway.
    pub(super) fn emit(
        &self,
        answer: Answer,
        parameters: &Parameters,
        mut emit: impl FnMut(Body, Vec<Bytes>, bool),
    ) {
        let itt = self.command.itt;
        let residual = answer.residual;
        let mut sn = 0;
        let total = answer
            .data
            .iter()
            .map(Bytes::len)
            .sum::<usize>()
            .min(self.command.expected_len as usize) as u32;
        if total > 0 {
            // A single piece that fits one PDU is sent as it is.
            if matches!(&answer.data[..], [piece] if piece.len() == total as usize)
                && total <= parameters.max_send_segment.min(parameters.max_burst)
            {
                let status = Some((status::GOOD, residual));
                let body = DataIn {
                    last: true,
                    status,
                    lun: 0,
                    itt,
                    data_sn: 0,
                    offset: 0,
                };
                return emit(Body::DataIn(body), answer.data, true);
            }
            let mut pieces = answer.data.into_iter();
            let mut piece = Bytes::new();
            let mut at = 0;
            while at < total {
                let burst_left = parameters.max_burst - at % parameters.max_burst;
                let len = (total - at)
                    .min(parameters.max_send_segment)
                    .min(burst_left);
                let mut segment = Vec::with_capacity(1);
                let mut missing = len as usize;
                while missing > 0 {
                    if piece.is_empty() {
                        piece = pieces.next().expect("`total` does not exceed the data");
                        continue;
                    }
                    let part = piece.split_to(missing.min(piece.len()));
                    missing -= part.len();
                    segment.push(part);
                }
                let last = at + len == total;
                let body = DataIn {
                    last: last || len == burst_left,
                    status: last.then_some((status::GOOD, residual)),
                    lun: 0,
                    itt,
                    data_sn: sn,
                    offset: at,
                };
                emit(Body::DataIn(body), segment, last);
                sn += 1;
                at += len;
            }
            return;
        }
        let sense = if answer.sense.is_empty() {
            vec![]
        } else {
            vec![answer.sense]
        };
        let body = Body::Command {
            itt,
            response: 0,
            status: answer.status,
            exp_data_sn: self.r2t_sn,
            residual,
        };
        emit(body, sense, true);
    }
}
