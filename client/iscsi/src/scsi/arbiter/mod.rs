//! Orders the requests of all nexuses of a logical unit, as a state machine without I/O.
//!
//! - Each request is checked against the reservations at the moment it goes to the device.
//! - An [`Update`] locks its range against all other requests. It reads once and then issues an ordinary write, so a
//!   mirror that reopens repeats only the write, and never compares against a part of it.
//! - A [`Change`] first flushes the device. That proves that this gateway still owns the volume, and that no earlier
//!   owner can write any more (R1). Changes are then decided one at a time, and take effect once raft has stored them.
//!
//! The sessions' command windows bound the number of requests.

mod jobs;

use std::cell::RefCell;
use std::collections::VecDeque;
use std::ops::Range;
use std::rc::Rc;

use bytes::Bytes;
use proto::cluster::{NexusId, ScsiOptions, UnitRecord};
use proto::mutant::{self, Mutant};

use self::jobs::Jobs;
use super::change::{self, Change, Plan};
use super::operation::first_difference;
use super::sanitize::{Next, Sanitizer};
use super::sense::Sense;
use super::state::{Access, Attached, UnitState};
use super::unit::{Nexus, Reply};
use crate::block::{BlockOutcome, BlockRequest};

/// Flushes that may fail before the command that needs one does. Each loss of a mirror's caches fails one.
const MAX_FLUSH_FAILURES: u32 = 8;

/// An atomic read-modify-write cycle.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Update {
    pub offset: u64,
    /// For COMPARE AND WRITE, what the range must hold. Without it, `data` is ORed into the range.
    pub expected: Option<Bytes>,
    pub data: Bytes,
    pub fua: bool,
}

/// A request that the device cannot serve by itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Ask {
    Update(Update),
    /// Completes once the shared state is known to be current.
    Confirm,
    Change(Change),
}

/// A request of a nexus.
#[derive(Debug)]
pub enum Request {
    Block(BlockRequest),
    /// See [`BlockDevice::query_allocation`](crate::block::BlockDevice::query_allocation).
    Allocation(Range<u64>),
    Ask(Ask),
}

/// An input to the arbiter. `nexus` is a number from [`Arbiter::attach`], and `tag` is the nexus's own.
#[derive(Debug)]
pub enum Input {
    Submit {
        nexus: u64,
        tag: u64,
        request: Request,
    },
    /// As with a device, a request that may already have an effect runs to completion.
    Abort {
        nexus: u64,
        tag: u64,
    },
    /// The nexus is lost.
    Detach {
        nexus: u64,
    },
    /// The device has completed a request.
    Completed {
        id: u64,
        outcome: BlockOutcome,
    },
    /// The answer to [`Output::Store`]: false if the cluster's feature level is too low to store a record.
    Stored(bool),
    /// The answer to [`Output::Sleep`].
    Wake {
        id: u64,
    },
    ReadOnly(bool),
    /// Each target port's portal group tag, and whether it is optimised.
    Ports(Vec<(u16, bool)>),
}

/// An action for the arbiter's driver. The nexus 0 is the logical unit itself.
#[derive(Debug)]
pub enum Output {
    Submit {
        nexus: u64,
        id: u64,
        request: BlockRequest,
    },
    Query {
        nexus: u64,
        id: u64,
        bytes: Range<u64>,
    },
    Abort {
        nexus: u64,
        id: u64,
    },
    /// Commit this record under the session's epoch. Never answer while the result is in doubt.
    Store(UnitRecord),
    /// No longer produced.
    Sleep {
        id: u64,
        until: u64,
    },
    /// A request has ended: with an outcome for its operation, or with the reply that ends its command.
    Ended {
        nexus: u64,
        tag: u64,
        result: Result<BlockOutcome, Reply>,
    },
}

enum Stage {
    /// Waiting for its lock.
    Blocked(Request),
    /// The device has a request that transfers this many bytes, and its outcome ends the job.
    Submitted {
        bytes: u64,
    },
    Reading(Update),
    /// An abort does not reach this write, because it could tear the update.
    Writing {
        bytes: u64,
    },
    Confirming {
        then: Option<Change>,
        failures: u32,
    },
    Queued(Change),
    Storing,
    /// A preemption waits for these jobs.
    Draining(Vec<u64>),
    AwaitingSanitize,
    Sanitizing(Sanitizer),
}

struct Job {
    /// `None` for a sanitize operation, which outlives its command.
    nexus: Option<Rc<Attached>>,
    tag: u64,
    access: Access,
    aborted: bool,
    stage: Stage,
}

impl Job {
    fn number(&self) -> u64 {
        self.nexus.as_ref().map_or(0, |nexus| nexus.number)
    }
}

/// The state machine. Drive it with [`step`](Self::step).
pub struct Arbiter {
    unit: Rc<RefCell<UnitState>>,
    jobs: Jobs<Job>,
    /// Jobs that have got their locks during this step.
    granted: VecDeque<u64>,
    /// The `Queued` jobs, in order.
    changes: VecDeque<u64>,
    storing: Option<(u64, Plan)>,
    /// The `Draining` jobs.
    draining: Vec<u64>,
}

const DONE: Result<BlockOutcome, Reply> = Ok(BlockOutcome::Done(Vec::new()));

impl Arbiter {
    /// A logical unit with the options that came with the volume's session.
    pub fn new(options: ScsiOptions) -> Self {
        let (granted, changes, storing, draining) = Default::default();
        let unit = Rc::new(RefCell::new(UnitState::new(options)));
        Self { unit, jobs: Jobs::new(), granted, changes, storing, draining }
    }

    /// Connects a new nexus to the logical unit, and returns its number.
    pub fn attach(&mut self, nexus: &mut Nexus, id: NexusId) -> u64 {
        (nexus.unit, nexus.attached) = (self.unit.clone(), self.unit.borrow_mut().attach(id));
        nexus.attached.number
    }

    /// Handles an input. No decision depends on the time.
    pub fn step(&mut self, _now: u64, input: Input, out: &mut Vec<Output>) {
        match input {
            Input::Submit { nexus, tag, request } => self.submit(nexus, tag, request, out),
            Input::Abort { nexus, tag } => {
                self.jobs
                    .ids(|job| job.tag == tag && job.number() == nexus)
                    .into_iter()
                    .for_each(|id| self.abort(id, out));
            }
            Input::Detach { nexus } => self.unit.borrow_mut().detach(nexus),
            Input::Completed { id, outcome } => self.completed(id, outcome, out),
            Input::Stored(is_stored) => match self.storing.take() {
                Some((id, plan)) if is_stored => self.apply(id, plan, out),
                // The command is as unknown as it was before the upgrade began.
                Some((id, _)) => self.end(id, Err(Reply::check(Sense::INVALID_OPCODE)), out),
                None => {}
            },
            Input::Wake { .. } => {}
            Input::ReadOnly(read_only) => {
                let mut unit = self.unit.borrow_mut();
                if std::mem::replace(&mut unit.read_only, read_only) != read_only {
                    unit.announce(Sense::MODE_PARAMETERS_CHANGED, |_| true);
                }
            }
            Input::Ports(ports) => {
                let mut unit = self.unit.borrow_mut();
                if unit.ports != ports {
                    unit.ports = ports;
                    unit.announce(Sense::ACCESS_STATE_CHANGED, |_| true);
                }
            }
        }
        loop {
            if let Some(id) = self.granted.pop_front() {
                self.begin(id, out);
            } else if self.storing.is_none()
                && let Some(id) = self.changes.pop_front()
            {
                self.decide(id, out);
            } else {
                return;
            }
        }
    }

    fn job(&mut self, id: u64) -> &mut Job {
        self.jobs.get_mut(id).expect("the job has not ended")
    }

    fn submit(&mut self, number: u64, tag: u64, request: Request, out: &mut Vec<Output>) {
        let (access, offset, len) = match &request {
            Request::Block(BlockRequest::Read { offset, len }) => (Access::Read, *offset, u64::from(*len)),
            Request::Block(BlockRequest::Write { offset, data, .. })
            | Request::Ask(Ask::Update(Update { offset, data, .. })) => (Access::Write, *offset, data.len() as u64),
            Request::Block(BlockRequest::Discard { offset, len } | BlockRequest::WriteZeroes { offset, len, .. }) => {
                (Access::Write, *offset, *len)
            }
            Request::Block(BlockRequest::Flush) => (Access::Manage, 0, 0),
            Request::Allocation(_) => (Access::Read, 0, 0),
            Request::Ask(Ask::Confirm | Ask::Change(_)) => (Access::Always, 0, 0),
        };
        let unit = self.unit.borrow();
        // A sanitize operation locks everything, and no request may wait for it.
        if let Some(sense) = unit.sanitized.map(Sense::sanitizing) {
            return out.push(Output::Ended { nexus: number, tag, result: Err(Reply::check(sense)) });
        }
        let nexus = Some(unit.nexuses[&number].clone());
        let exclusive = matches!(request, Request::Ask(Ask::Update(_))) && !mutant::is(Mutant::CompareUnlocked);
        let job = Job { nexus, tag, access, aborted: false, stage: Stage::Blocked(request) };
        let (id, is_locked) = self.jobs.add(job, offset..offset + len, exclusive);
        self.granted.extend(is_locked.then_some(id));
    }

    /// Whether a job may go to the device now.
    fn admit(&mut self, id: u64) -> Result<(), Reply> {
        let job = self.jobs.get_mut(id).expect("the job has not ended");
        let nexus = job.nexus.as_ref().filter(|_| !mutant::is(Mutant::CheckedOnArrival));
        nexus.map_or(Ok(()), |nexus| self.unit.borrow().admit(nexus, job.access))
    }

    /// Starts a job that has got its lock, unless it was aborted in the same step.
    fn begin(&mut self, id: u64, out: &mut Vec<Output>) {
        let Some(job) = self.jobs.get_mut(id) else { return };
        if let Stage::Sanitizing(_) = job.stage {
            return self.sanitize(id, out);
        }
        let (nexus, stage) = (job.number(), std::mem::replace(&mut job.stage, Stage::Submitted { bytes: 0 }));
        let Stage::Blocked(request) = stage else { unreachable!("a job begins once") };
        if let Err(reply) = self.admit(id) {
            return self.end(id, Err(reply), out);
        }
        let (stage, request) = match request {
            Request::Allocation(bytes) => return out.push(Output::Query { nexus, id, bytes }),
            Request::Block(request @ BlockRequest::Read { len, .. }) => {
                (Stage::Submitted { bytes: len.into() }, request)
            }
            Request::Block(BlockRequest::Write { offset, data, fua }) => {
                (Stage::Submitted { bytes: data.len() as u64 }, BlockRequest::Write { offset, data, fua })
            }
            Request::Block(request) => (Stage::Submitted { bytes: 0 }, request),
            Request::Ask(Ask::Update(update)) => {
                let read = BlockRequest::Read { offset: update.offset, len: update.data.len() as u32 };
                (Stage::Reading(update), read)
            }
            Request::Ask(Ask::Confirm) if mutant::is(Mutant::StaleReport) => return self.end(id, DONE, out),
            Request::Ask(Ask::Confirm) => (Stage::Confirming { then: None, failures: 0 }, BlockRequest::Flush),
            Request::Ask(Ask::Change(change)) => {
                (Stage::Confirming { then: Some(change), failures: 0 }, BlockRequest::Flush)
            }
        };
        self.job(id).stage = stage;
        out.push(Output::Submit { nexus, id, request });
    }

    fn completed(&mut self, id: u64, outcome: BlockOutcome, out: &mut Vec<Output>) {
        let job = self.job(id);
        let (nexus, access, is_done) = (job.number(), job.access, matches!(outcome, BlockOutcome::Done(_)));
        match std::mem::replace(&mut job.stage, Stage::Storing) {
            Stage::Submitted { bytes } | Stage::Writing { bytes } => {
                self.unit.borrow_mut().counters.count(access == Access::Read, bytes, &outcome);
                self.end(id, Ok(outcome), out);
            }
            Stage::Reading(_) | Stage::Confirming { .. } if job.aborted => self.end(id, Ok(BlockOutcome::Aborted), out),
            Stage::Reading(update) => {
                let BlockOutcome::Done(pieces) = outcome else { return self.end(id, Ok(outcome), out) };
                job.stage = Stage::Writing { bytes: update.data.len() as u64 };
                match self.admit(id).and_then(|()| update.write(pieces.concat())) {
                    Ok(request) => out.push(Output::Submit { nexus, id, request }),
                    Err(reply) => self.end(id, Err(reply), out),
                }
            }
            Stage::Confirming { then, failures } if !is_done && failures < MAX_FLUSH_FAILURES => {
                job.stage = Stage::Confirming { then, failures: failures + 1 };
                out.push(Output::Submit { nexus, id, request: BlockRequest::Flush });
            }
            Stage::Confirming { then: Some(change), .. } if is_done => self.enqueue(id, change),
            Stage::Confirming { .. } => self.end(id, Ok(outcome), out),
            stage @ Stage::Sanitizing(_) if is_done => {
                job.stage = stage;
                self.sanitize(id, out);
            }
            Stage::Sanitizing(_) => self.end(id, Err(Reply::check(Sense::SANITIZE_FAILED)), out),
            _ => unreachable!("job {id} has no request in flight"),
        }
    }

    fn abort(&mut self, id: u64, out: &mut Vec<Output>) {
        let Some(job) = self.jobs.get_mut(id) else { return };
        job.aborted = true;
        match job.stage {
            Stage::Submitted { .. } | Stage::Reading(_) | Stage::Confirming { .. } => {
                out.push(Output::Abort { nexus: job.number(), id });
            }
            Stage::Blocked(_) | Stage::Queued(_) | Stage::AwaitingSanitize => {
                self.changes.retain(|queued| *queued != id);
                self.end(id, Ok(BlockOutcome::Aborted), out);
            }
            Stage::Writing { .. } | Stage::Storing | Stage::Draining(_) | Stage::Sanitizing(_) => {}
        }
    }

    fn end(&mut self, id: u64, result: Result<BlockOutcome, Reply>, out: &mut Vec<Output>) {
        let job = self.jobs.remove(id, &mut self.granted);
        if job.nexus.is_some() {
            out.push(Output::Ended { nexus: job.number(), tag: job.tag, result });
        } else {
            self.unit.borrow_mut().sanitized = None;
            for command in self.jobs.ids(|job| matches!(job.stage, Stage::AwaitingSanitize)) {
                self.end(command, result.clone(), out);
            }
        }
        let drained = self.draining.extract_if(.., |preemption| {
            let Some(Job { stage: Stage::Draining(writes), .. }) = self.jobs.get_mut(*preemption) else { return false };
            writes.retain(|write| *write != id);
            writes.is_empty()
        });
        drained.collect::<Vec<_>>().into_iter().for_each(|preemption| self.end(preemption, DONE, out));
    }

    // ---- changes of the shared state ------------------------------------------------------------------------

    fn enqueue(&mut self, id: u64, change: Change) {
        self.job(id).stage = Stage::Queued(change);
        self.changes.push_back(id);
    }

    fn decide(&mut self, id: u64, out: &mut Vec<Output>) {
        let job = self.jobs.get_mut(id).expect("a queued job has not ended");
        let Stage::Queued(change) = std::mem::replace(&mut job.stage, Stage::Storing) else { unreachable!("queued") };
        let planned = match &job.nexus {
            Some(nexus) => change::plan(&self.unit.borrow(), nexus, change),
            None => Ok(Plan::end_sanitize(&self.unit.borrow())),
        };
        match planned {
            Err(reply) => self.end(id, Err(reply), out),
            Ok(plan) if plan.record == self.unit.borrow().record || mutant::is(Mutant::ReservationNotStored) => {
                self.apply(id, plan, out);
            }
            Ok(mut plan) => {
                plan.record.version += 1;
                out.push(Output::Store(plan.record.clone()));
                self.storing = Some((id, plan));
            }
        }
    }

    fn apply(&mut self, id: u64, plan: Plan, out: &mut Vec<Output>) {
        let number = self.job(id).number();
        let mut unit = self.unit.borrow_mut();
        unit.record = plan.record;
        plan.attentions.iter().for_each(|(sense, nexuses)| unit.announce(*sense, |nexus| nexuses.contains(nexus)));
        if let Some(reserves) = plan.reserves {
            unit.reserved_by = (reserves && unit.nexuses.contains_key(&number)).then_some(number);
        }
        if plan.erase.is_some() {
            unit.sanitized = Some(0);
        }
        for nexus in unit.nexuses.values().filter(|nexus| plan.aborts && plan.drains.contains(&nexus.id)) {
            nexus.aborts.update(|aborts| aborts + 1);
        }
        drop(unit);
        if let Some((erase, immediate)) = plan.erase {
            let stage = Stage::Sanitizing(Sanitizer::new(erase));
            let job = Job { nexus: None, tag: 0, access: Access::Always, aborted: false, stage };
            let (operation, is_locked) = self.jobs.add(job, 0..u64::MAX, true);
            self.granted.extend(is_locked.then_some(operation));
            if !immediate && !self.job(id).aborted {
                return self.job(id).stage = Stage::AwaitingSanitize;
            }
        }
        let is_preempted = |job: &Job| job.nexus.as_ref().is_some_and(|nexus| plan.drains.contains(&nexus.id));
        if plan.aborts {
            self.jobs.ids(is_preempted).into_iter().for_each(|preempted| self.abort(preempted, out));
        }
        let writes = self.jobs.ids(|job| is_preempted(job) && job.access == Access::Write);
        if writes.is_empty() || mutant::is(Mutant::PreemptWithoutDrain) {
            return self.end(id, DONE, out);
        }
        self.job(id).stage = Stage::Draining(writes);
        self.draining.push(id);
    }

    /// Takes a sanitize operation's next step.
    fn sanitize(&mut self, id: u64, out: &mut Vec<Output>) {
        let Some(Job { stage: Stage::Sanitizing(sanitizer), .. }) = self.jobs.get_mut(id) else { return };
        self.unit.borrow_mut().sanitized = Some(sanitizer.progress());
        match sanitizer.next() {
            Next::Submit(request) => out.push(Output::Submit { nexus: 0, id, request }),
            Next::Done => self.enqueue(id, Change::EndSanitize),
        }
    }
}

impl Update {
    /// The write that follows a read of `found`, or the reply for a miscompare.
    fn write(self, mut found: Vec<u8>) -> Result<BlockRequest, Reply> {
        let Self { offset, expected, mut data, fua } = self;
        assert_eq!(found.len(), data.len(), "the device answered a read with another length");
        match expected.map(|expected| first_difference(&found, &expected)) {
            // SBC-4 §5.3: INFORMATION is the offset in the data-out buffer of the first difference.
            Some(Some(at)) => return Err(Reply::check(Sense { information: Some(at as u64), ..Sense::MISCOMPARE })),
            Some(None) => {}
            None => {
                found.iter_mut().zip(&data).for_each(|(old, new)| *old |= new);
                data = found.into();
            }
        }
        Ok(BlockRequest::Write { offset, data, fua })
    }
}

#[cfg(test)]
mod tests;
