//! The NVM command set under one volume session: turns commands into requests to the export, and
//! their results into completions.
//!
//! After a cache loss, a flush that may cover lost writes fails (R9). Only a host that has just
//! found the volume is exempt. Linux identifies a controller again at every reconnect, so Identify
//! proves nothing. It reads the command effects only at the first connect, and it begins with the
//! partition table only on a new disk. Both together count as a probe.

use std::ops::Range;
use std::rc::Rc;

use bytes::Bytes;
use client_block::block::{BlockOutcome, BlockRequest, DeviceState};
use client_export::arbiter::{Ask, Request, Update, first_difference};
use client_export::change::Change;
use client_export::losses::{FlushStamp, FlushVerdict, LossHistory};
use client_export::state::Counters;
use client_export::{HostSession, Notice, Refusal};
use proto_base::mutant::{self, Mutant};

use super::identify::{ALL_NAMESPACES, DISCARD_BYTES, NAMESPACE};
use super::{Identity, Output, fail, reservations};
use crate::command::{Command, Completion, Status, Submission, field};

const FLUSH: u8 = 0x00;
const WRITE: u8 = 0x01;
const READ: u8 = 0x02;
const COMPARE: u8 = 0x05;
const WRITE_ZEROES: u8 = 0x08;
const DATASET_MANAGEMENT: u8 = 0x09;

/// The LBCC bit of a command's entry in the command effects log.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Effect {
    KeepsBlocks,
    ChangesBlocks,
}

/// The supported I/O commands.
pub(super) const OPCODES: [(u8, Effect); 10] = [
    (FLUSH, Effect::KeepsBlocks),
    (WRITE, Effect::ChangesBlocks),
    (READ, Effect::KeepsBlocks),
    (COMPARE, Effect::KeepsBlocks),
    (WRITE_ZEROES, Effect::ChangesBlocks),
    (DATASET_MANAGEMENT, Effect::ChangesBlocks),
    (reservations::REGISTER, Effect::KeepsBlocks),
    (reservations::REPORT, Effect::KeepsBlocks),
    (reservations::ACQUIRE, Effect::KeepsBlocks),
    (reservations::RELEASE, Effect::KeepsBlocks),
];

/// What a command does with the result of its request.
enum Kind {
    /// It returns only a status.
    Plain,
    Read,
    Flush {
        stamp: FlushStamp,
        /// [`Io::delivered_losses`] when the flush started.
        delivered_losses: u64,
    },
    Compare(Bytes),
    /// A Compare, fused with the Write that has this id.
    Fused(u16),
    Deallocate {
        /// The byte ranges that are left, last first.
        ranges: Vec<Range<u64>>,
        /// [`HostSession::aborts`] when the command arrived.
        aborts: u64,
    },
    Report(Box<Command>),
    /// A refusal that waits for [`Ask::Confirm`].
    Refused {
        refusal: Status,
        /// The id of a fused Write, which gets the same status.
        write: Option<u16>,
        /// The state when the command was refused.
        basis: Basis,
    },
}

/// The state that an administrator may change while a refusal waits.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Basis {
    bytes: u64,
    is_protected: bool,
}

struct Task {
    queue: u16,
    id: u16,
    bytes: u64,
    kind: Kind,
}

pub(super) struct Io {
    controller: u16,
    session: HostSession,
    history: Rc<LossHistory>,
    state: DeviceState,
    bytes: u64,
    block_bytes: u64,
    /// By tag. Each task has one request in flight.
    tasks: Vec<Option<Task>>,
    free_tags: Vec<usize>,
    busy_bytes: u64,
    /// The host has read the command effects, and has sent no I/O command yet.
    is_probing: bool,
    is_used: bool,
    /// The number of losses that a failed flush on this controller has reported.
    delivered_losses: u64,
}

impl Io {
    pub(super) fn new(
        identity: &Identity,
        session: HostSession,
        history: &LossHistory,
        state: DeviceState,
        bytes: u64,
    ) -> Self {
        let port = u64::from_le_bytes(field(&identity.host_id, 0))
            ^ u64::from_be_bytes(field(&identity.host_id, 8));
        let block_bytes = session.shared().block_bytes().into();
        Self {
            controller: identity.id,
            session,
            history: history.port(port),
            state,
            bytes,
            block_bytes,
            tasks: Vec::new(),
            free_tags: Vec::new(),
            busy_bytes: 0,
            is_probing: false,
            is_used: false,
            delivered_losses: 0,
        }
    }

    pub(super) fn is_idle(&self) -> bool {
        self.tasks.len() == self.free_tags.len()
    }

    pub(super) fn busy_bytes(&self) -> u64 {
        self.busy_bytes
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn counters(&self) -> Counters {
        *self.session.shared().counters()
    }

    pub(super) fn take_notices(&self) -> Vec<Notice> {
        self.session.take_notices()
    }

    /// The tags of the requests in flight.
    pub(super) fn tags(&self) -> impl Iterator<Item = u64> {
        (0..)
            .zip(&self.tasks)
            .filter(|(_, task)| task.is_some())
            .map(|(tag, _)| tag)
    }

    pub(super) fn update(&mut self, state: DeviceState, bytes: u64) {
        self.state = state;
        self.bytes = bytes;
    }

    pub(super) fn begin_probe(&mut self) {
        self.is_probing = !self.is_used;
    }

    pub(super) fn loss_delivered(&mut self, losses: u64) {
        assert!(
            losses <= self.state.power_on,
            "a later cache loss must still fail a flush (R9)"
        );
        self.delivered_losses = losses;
    }

    fn flush(&self) -> Kind {
        Kind::Flush {
            stamp: self.history.stamp(self.state),
            delivered_losses: self.delivered_losses,
        }
    }

    pub(super) fn acknowledge_loss(&self, losses: u64) {
        self.history.acknowledge(losses);
    }

    /// Starts a command.
    ///
    /// 1. A first command that reads block 0 completes a probe, which exempts the host from earlier
    ///    cache losses (R9).
    /// 2. The whole command is validated before its first request, so an invalid one has no effect.
    /// 3. A refusal that depends on this gateway's state waits for a confirmation (R3).
    pub(super) fn submit(&mut self, queue: u16, mut submission: Submission, out: &mut Vec<Output>) {
        let command = submission.command;
        if std::mem::take(&mut self.is_probing)
            && command.opcode() == READ
            && command.qword(10) == 0
        {
            self.history.record_probe(true, self.state);
        }
        self.is_used = true;
        let second_bytes = submission.fused.as_ref().map_or(0, |fused| fused.1.len());
        match self.plan(&mut submission) {
            Ok(Some((kind, request))) => {
                let bytes = (command.transfer_bytes() + second_bytes) as u64;
                self.start(
                    Task {
                        queue,
                        id: command.id(),
                        bytes,
                        kind,
                    },
                    request,
                    out,
                );
            }
            Ok(None) => fail(queue, &submission, Status::SUCCESS, out),
            Err(status) if needs_confirmation(status) => {
                self.confirm(queue, command.id(), submission.ids().nth(1), status, out);
            }
            Err(status) => fail(queue, &submission, status, out),
        }
    }

    fn basis(&self) -> Basis {
        Basis {
            bytes: self.bytes,
            is_protected: self.session.shared().protection().is_some(),
        }
    }

    /// Holds a refusal until a flush has shown that this gateway still owns the volume (R3). After
    /// a take-over that flush never completes, so the host gets no outdated refusal.
    fn confirm(
        &mut self,
        queue: u16,
        id: u16,
        write: Option<u16>,
        status: Status,
        out: &mut Vec<Output>,
    ) {
        let kind = Kind::Refused {
            refusal: status,
            write,
            basis: self.basis(),
        };
        self.start(
            Task {
                queue,
                id,
                bytes: 0,
                kind,
            },
            Request::Ask(Ask::Confirm),
            out,
        );
    }

    /// A command's first request, or `None` if it has nothing to do.
    fn plan(&self, submission: &mut Submission) -> Result<Option<(Kind, Request)>, Status> {
        let Submission {
            command,
            data,
            fused,
        } = submission;
        let opcode = command.opcode();
        let data = std::mem::take(data);
        let Some(&(_, effect)) = OPCODES.iter().find(|(known, _)| *known == opcode) else {
            return Err(Status::INVALID_OPCODE);
        };
        if command.namespace() != NAMESPACE
            && (opcode, command.namespace()) != (FLUSH, ALL_NAMESPACES)
        {
            return Err(Status::INVALID_NAMESPACE);
        }
        if effect == Effect::ChangesBlocks || opcode == FLUSH || fused.is_some() {
            self.history.record_write();
        }
        if let Some((write, new)) = fused.as_deref() {
            let (offset, _) = self.transfer(command, &data)?;
            let is_pair =
                (opcode, write.opcode(), write.namespace()) == (COMPARE, WRITE, NAMESPACE);
            if !is_pair || self.transfer(write, new)? != (offset, data.len() as u32) {
                return Err(Status::INVALID_FIELD);
            }
            let update = Update {
                offset,
                expected: Some(data),
                data: new.clone(),
                fua: is_fua(write),
            };
            return Ok(Some((
                Kind::Fused(write.id()),
                Request::Ask(Ask::Update(update)),
            )));
        }
        let (kind, request) = match opcode {
            READ | COMPARE => {
                let (offset, len) = self.transfer(command, &data)?;
                (
                    if opcode == READ {
                        Kind::Read
                    } else {
                        Kind::Compare(data)
                    },
                    BlockRequest::Read { offset, len },
                )
            }
            WRITE => {
                let (offset, _) = self.transfer(command, &data)?;
                (
                    Kind::Plain,
                    BlockRequest::Write {
                        offset,
                        data,
                        fua: is_fua(command),
                    },
                )
            }
            FLUSH => (self.flush(), BlockRequest::Flush),
            WRITE_ZEROES => {
                let Range { start, end } = self.blocks_of(command)?;
                (
                    Kind::Plain,
                    BlockRequest::WriteZeroes {
                        offset: start,
                        len: end - start,
                        fua: is_fua(command),
                    },
                )
            }
            DATASET_MANAGEMENT => {
                let mut ranges = self.deallocated_ranges(command, &data)?;
                let Some(request) = next_discard(&mut ranges) else {
                    return Ok(None);
                };
                (
                    Kind::Deallocate {
                        ranges,
                        aborts: self.session.aborts(),
                    },
                    request,
                )
            }
            reservations::REPORT => {
                reservations::check_report(command)?;
                return Ok(Some((
                    Kind::Report(Box::new(*command)),
                    Request::Ask(Ask::Confirm),
                )));
            }
            _ => {
                let change =
                    Change::Persistent(reservations::request(command, &data, &self.session)?);
                return Ok(Some((Kind::Plain, Request::Ask(Ask::Change(change)))));
            }
        };
        Ok(Some((kind, Request::Block(request))))
    }

    /// The bytes of `count` blocks from block `first` on.
    fn range(&self, first: u64, count: u64) -> Result<Range<u64>, Status> {
        let end = first
            .checked_add(count)
            .filter(|end| *end <= self.bytes / self.block_bytes);
        end.map(|end| first * self.block_bytes..end * self.block_bytes)
            .ok_or(Status::LBA_OUT_OF_RANGE)
    }

    fn blocks_of(&self, command: &Command) -> Result<Range<u64>, Status> {
        self.range(command.qword(10), u64::from(command.word(48)) + 1)
    }

    /// The offset and the length of a command that transfers its blocks.
    fn transfer(&self, command: &Command, data: &[u8]) -> Result<(u64, u32), Status> {
        let Range { start, end } = self.blocks_of(command)?;
        let len = if command.sends_data() {
            data.len()
        } else {
            command.transfer_bytes()
        };
        if end - start == len as u64 {
            Ok((start, len as u32))
        } else {
            Err(Status::INVALID_SGL_LENGTH)
        }
    }

    /// The ranges that a Dataset Management command deallocates, last first. Its other attributes
    /// are only hints.
    fn deallocated_ranges(
        &self,
        command: &Command,
        data: &[u8],
    ) -> Result<Vec<Range<u64>>, Status> {
        let entries = data
            .as_chunks::<16>()
            .0
            .get(..=usize::from(command.0[40]))
            .ok_or(Status::INVALID_SGL_LENGTH)?;
        let deallocates = command.dword(11) & 1 << 2 != 0;
        let ranges = entries.iter().rev().filter_map(|entry| {
            let count = u32::from_le_bytes(field(entry, 4));
            let first = u64::from_le_bytes(field(entry, 8));
            (deallocates && count > 0).then(|| self.range(first, count.into()))
        });
        ranges.collect()
    }

    fn start(&mut self, task: Task, request: Request, out: &mut Vec<Output>) {
        let tag = self.free_tags.pop().unwrap_or_else(|| {
            self.tasks.push(None);
            self.tasks.len() - 1
        });
        self.busy_bytes += task.bytes;
        let previous = self.tasks[tag].replace(task);
        assert!(
            previous.is_none(),
            "a tag belongs to one command, which gets its result"
        );
        out.push(Output::Submit {
            tag: tag as u64,
            request,
        });
    }

    fn take(&mut self, tag: u64) -> Task {
        let task = self.tasks[tag as usize]
            .take()
            .expect("each request has one result");
        self.free_tags.push(tag as usize);
        self.busy_bytes -= task.bytes;
        task
    }

    /// Ends a request's command without a completion.
    pub(super) fn forget(&mut self, tag: u64) {
        self.take(tag);
    }

    /// Completes a request's command, or submits the command's next request.
    ///
    /// - A refusal is confirmed first (R3). If the size or the write protection has changed by
    ///   then, any refusal but a reservation conflict loses its Do Not Retry bit.
    /// - A flush that may cover lost writes fails with Write Fault (R9), unless this controller had
    ///   delivered that failure before the flush started. A flush that the device failed for a loss
    ///   that does not affect this host is repeated.
    /// - A fused pair gets two completions, the Compare's first.
    /// - A deallocation checks for a preemption before each further range.
    pub(super) fn ended(
        &mut self,
        tag: u64,
        result: Result<BlockOutcome, Refusal>,
        out: &mut Vec<Output>,
    ) {
        let Task {
            queue,
            id,
            bytes,
            kind,
        } = self.take(tag);
        let status = status_of(&result);
        let mut completion = Completion::new(id, status);
        match (kind, result) {
            (
                Kind::Refused {
                    refusal,
                    write,
                    basis,
                },
                _,
            ) => {
                completion.status = match status {
                    Status::PREEMPTED => status,
                    _ if refusal == Status::RESERVATION_CONFLICT || basis == self.basis() => {
                        refusal
                    }
                    _ => refusal.temporary(),
                };
                if let Some(write) = write {
                    out.push(Output::Complete {
                        queue,
                        completion: completion.clone(),
                    });
                    completion.id = write;
                }
            }
            (Kind::Fused(write), _) if needs_confirmation(status) => {
                return self.confirm(queue, id, Some(write), status, out);
            }
            _ if needs_confirmation(status) => return self.confirm(queue, id, None, status, out),
            (Kind::Read, Ok(BlockOutcome::Done(data))) => {
                // The host would take the rest of its buffer for the volume's data.
                assert_eq!(length(&data), bytes, "a read returns all of its range");
                completion.data = data;
            }
            (
                Kind::Flush {
                    stamp,
                    delivered_losses,
                },
                Ok(outcome),
            ) => {
                let verdict = self.history.verdict(stamp, self.state, &outcome);
                let verdict = if self.session.is_read_only() {
                    verdict.for_reader()
                } else {
                    verdict
                };
                match verdict {
                    FlushVerdict::Stands => {}
                    FlushVerdict::Fails if delivered_losses >= self.state.power_on => {}
                    FlushVerdict::Repeat => {
                        let kind = self.flush();
                        return self.start(
                            Task {
                                queue,
                                id,
                                bytes,
                                kind,
                            },
                            Request::Block(BlockRequest::Flush),
                            out,
                        );
                    }
                    FlushVerdict::Fails => {
                        out.push(Output::Complete {
                            queue,
                            completion: Completion::new(id, Status::WRITE_FAULT),
                        });
                        return out.push(Output::LossReported {
                            queue,
                            losses: self.state.power_on,
                        });
                    }
                }
            }
            (Kind::Compare(expected), Ok(BlockOutcome::Done(found))) => {
                assert_eq!(
                    length(&found),
                    expected.len() as u64,
                    "a comparison covers all of its range"
                );
                if first_difference(&expected, &found.concat()).is_some() {
                    completion.status = Status::COMPARE_FAILURE;
                }
            }
            (Kind::Fused(write), _) => {
                let (compared, written) = match status {
                    Status::COMPARE_FAILURE | Status::UNRECOVERED_READ => {
                        (status, Status::FAILED_FUSED)
                    }
                    Status::WRITE_FAULT | Status::CAPACITY_EXCEEDED => (Status::SUCCESS, status),
                    _ => (status, status),
                };
                out.push(Output::Complete {
                    queue,
                    completion: Completion::new(id, compared),
                });
                completion = Completion::new(write, written);
            }
            (Kind::Deallocate { mut ranges, aborts }, Ok(BlockOutcome::Done(_))) => {
                match (next_discard(&mut ranges), self.session.check_aborts(aborts)) {
                    (None, _) => {}
                    (Some(_), Err(refusal)) => completion.status = status_of(&Err(refusal)),
                    (Some(request), Ok(())) => {
                        let kind = Kind::Deallocate { ranges, aborts };
                        return self.start(
                            Task {
                                queue,
                                id,
                                bytes,
                                kind,
                            },
                            Request::Block(request),
                            out,
                        );
                    }
                }
            }
            (Kind::Report(command), Ok(BlockOutcome::Done(_))) => {
                completion = Completion::with_page(
                    &command,
                    reservations::report(&self.session, self.controller),
                );
            }
            _ => {}
        }
        out.push(Output::Complete { queue, completion });
    }
}

/// Whether the status is a refusal that comes from this gateway's state. It bypasses the device's
/// check of the lease (R3), and a newer owner may have changed that state.
fn needs_confirmation(status: Status) -> bool {
    let is_refusal = matches!(
        status,
        Status::RESERVATION_CONFLICT
            | Status::WRITE_PROTECTED
            | Status::SANITIZING
            | Status::SANITIZE_FAILED
            | Status::LBA_OUT_OF_RANGE
    );
    is_refusal && !mutant::is(Mutant::RefusalUnconfirmed)
}

fn length(data: &[Bytes]) -> u64 {
    data.iter().map(|part| part.len() as u64).sum()
}

fn is_fua(command: &Command) -> bool {
    command.dword(12) & 1 << 30 != 0
}

/// Takes the next request from ranges that are in reverse order.
fn next_discard(ranges: &mut Vec<Range<u64>>) -> Option<BlockRequest> {
    let Range { start, end } = ranges.pop()?;
    let len = (end - start).min(DISCARD_BYTES);
    if start + len < end {
        ranges.push(start + len..end);
    }
    Some(BlockRequest::Discard { offset: start, len })
}

/// The one place that maps the export's results to NVMe.
fn status_of(result: &Result<BlockOutcome, Refusal>) -> Status {
    match result {
        Ok(BlockOutcome::Done(_)) => Status::SUCCESS,
        Ok(BlockOutcome::Medium { .. }) => Status::UNRECOVERED_READ,
        Ok(BlockOutcome::WriteFailed) => Status::WRITE_FAULT,
        Ok(BlockOutcome::NoSpace) => Status::CAPACITY_EXCEEDED,
        Ok(BlockOutcome::Aborted) | Err(Refusal::Preempted) => Status::PREEMPTED,
        Err(Refusal::Conflict) => Status::RESERVATION_CONFLICT,
        Err(Refusal::ReadOnly | Refusal::WriteProtected) => Status::WRITE_PROTECTED,
        Err(Refusal::Miscompare { .. }) => Status::COMPARE_FAILURE,
        Err(Refusal::Sanitizing { .. }) => Status::SANITIZING,
        Err(Refusal::SanitizeFailed) => Status::SANITIZE_FAILED,
        Err(Refusal::TooManyRegistrations | Refusal::Unsupported) => Status::INTERNAL_ERROR,
        Err(
            Refusal::InvalidRelease
            | Refusal::InvalidType
            | Refusal::InvalidKey
            | Refusal::InvalidDestination,
        ) => Status::INVALID_FIELD,
    }
}
