//! A host's controller at one gateway, as a state machine without I/O. It takes whole commands from
//! all its queues. Times are in milliseconds.
//!
//! - `admin`: properties, features, keep-alive and asynchronous events, with `identify`, `logs` and
//!   `discovery`;
//! - `io`: the NVM command set, with `reservations`.
//!
//! A controller's ANA state only moves forward: Inaccessible, Optimized under one volume session,
//! ended. A write that has stalled in one of its connections can therefore never run under a later
//! epoch.

pub(crate) mod admin;
pub(crate) mod discovery;
mod identify;
mod io;
mod logs;
mod reservations;

use std::rc::Rc;

use client_block::block::{BlockOutcome, DeviceState};
use client_export::arbiter::Request;
use client_export::losses::LossHistory;
use client_export::{HostSession, Refusal, Termination};
use proto_base::mutant::{self, Mutant};

use self::admin::{Admin, Event};
use self::io::Io;
use crate::command::{Completion, Status, Submission};
use crate::pdu::Fatal;

/// What Connect and the access list have decided about a controller.
#[derive(Clone, Debug, Default)]
pub struct Identity {
    /// The subsystem's NQN.
    pub subsystem: String,
    /// CNTLID.
    pub id: u16,
    pub host_id: [u8; 16],
    /// KATO; 0 turns the timer off.
    pub keep_alive_ms: u32,
    /// The access list lets this host only read.
    pub read_only: bool,
}

/// A volume as the only namespace of its subsystem. Both gateways must describe it alike.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Namespace {
    /// The NGUID and the UUID.
    pub id: uuid::Uuid,
    pub bytes: u64,
    pub block_bytes: u32,
    /// Bytes in one whole stripe.
    pub stripe_bytes: u64,
    pub write_cache: bool,
    pub read_only: bool,
}

/// An action for the driver.
#[derive(Debug)]
pub enum Output {
    Complete {
        queue: u16,
        completion: Completion,
    },
    /// Submit this to the export, and pass its result to [`Controller::ended`].
    Submit {
        tag: u64,
        request: Request,
    },
    Abort {
        tag: u64,
    },
    /// The previous completion on this queue reports a cache loss. Call
    /// [`Controller::loss_delivered`] once the host's TCP has it, and
    /// [`Controller::acknowledge_loss`] once the host has certainly used it.
    LossReported {
        queue: u16,
        losses: u64,
    },
}

/// Why a controller has ended. Its connections close without further responses, except after
/// [`End::Closed`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum End {
    #[error("the host has closed the admin queue")]
    Lost,
    #[error("the keep-alive timer has expired")]
    Silent,
    #[error("{0}")]
    Fatal(Fatal),
    #[error("the host has failed to authenticate again")]
    Unauthenticated,
    #[error("{0:?}")]
    Terminated(Termination),
    /// Every command that had started has its completion.
    #[error("the volume is closing")]
    Closed,
    #[error("this gateway no longer serves the volume")]
    Withdrawn,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Running,
    /// It starts no more I/O.
    Closing,
    Ended(End),
}

/// Whether the host knows which volume the namespace is.
///
/// Linux repeats its writes as soon as it has reconnected, and compares the NGUID later, in a scan.
/// Its scans do not overlap, and a notice makes the next one begin with the changed-namespace log.
/// Reading that log thus shows that it has compared.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Recognition {
    Missing,
    Identified,
    Complete,
}

/// The state machine.
pub struct Controller {
    admin: Admin,
    /// Set while the controller is attached to a volume session.
    io: Option<Io>,
    phase: Phase,
    recognition: Recognition,
    /// The size in the metadata.
    described_bytes: u64,
    /// See [`Self::expect_session`].
    expects_session: bool,
    /// The host has read the command effects while the controller expected its session.
    has_probed_early: bool,
}

impl Controller {
    /// A controller that is disabled and Inaccessible.
    pub fn new(identity: Identity, namespace: Namespace, now: u64) -> Self {
        Self {
            admin: Admin::new(identity, Some(namespace), now),
            io: None,
            phase: Phase::Running,
            recognition: Recognition::Complete,
            described_bytes: namespace.bytes,
            expects_session: false,
            has_probed_early: false,
        }
    }

    /// Call if this gateway is the owner, and may only be late in opening the volume. A probe may
    /// then begin before the controller is attached. On a path that stands by it may not, because
    /// the host uses another path meanwhile.
    pub fn expect_session(&mut self) {
        self.expects_session = true;
    }

    /// Call if the host was using an earlier volume of this name.
    pub(crate) fn require_recognition(&mut self) {
        self.recognition = Recognition::Missing;
    }

    /// Whether the host knows which volume this is. Do not attach the controller before.
    pub(crate) fn is_recognised(&self) -> bool {
        self.recognition == Recognition::Complete
    }

    /// Whether the host has shut the controller down, as it does when it disconnects for good.
    pub(crate) fn is_shut_down(&self) -> bool {
        self.admin.is_shut_down()
    }

    /// Why the controller has ended, if it has.
    pub fn ending(&self) -> Option<End> {
        match self.phase {
            Phase::Ended(end) => Some(end),
            Phase::Closing if self.is_drained() => Some(End::Closed),
            Phase::Running | Phase::Closing => None,
        }
    }

    /// Whether none of its requests can still reach the volume. The host's next controller waits
    /// for this (R4).
    pub fn is_drained(&self) -> bool {
        self.io.as_ref().is_none_or(Io::is_idle)
    }

    /// Bytes that the commands in flight transfer.
    pub(crate) fn busy_bytes(&self) -> u64 {
        self.io.as_ref().map_or(0, Io::busy_bytes)
    }

    /// Ends the controller if its host has been silent for too long.
    pub fn check_keep_alive(&mut self, now: u64, out: &mut Vec<Output>) {
        if self.admin.expires_at().is_some_and(|at| now >= at) {
            self.end(End::Silent, out);
        }
    }

    /// Call before using bytes from the host. A gateway that wakes from a freeze then ignores what
    /// waits in its sockets.
    pub fn heard(&mut self, now: u64, out: &mut Vec<Output>) {
        self.check_keep_alive(now, out);
        self.admin.heard(now);
    }

    /// Takes a command. Queue 0 is the admin queue.
    ///
    /// I/O starts only while the controller is attached and running. Otherwise the command fails as
    /// Inaccessible and is not held, so it cannot run later under another volume session. An ended
    /// controller drops the command.
    pub fn submit(&mut self, queue: u16, submission: Submission, out: &mut Vec<Output>) {
        let status = match (&mut self.io, self.phase) {
            (_, Phase::Ended(_)) => return,
            _ if queue == 0 && submission.fused.is_none() => {
                return self.administer(&submission, out);
            }
            _ if queue == 0 => Status::INVALID_FIELD,
            _ if !self.admin.is_ready() => Status::SEQUENCE_ERROR,
            (Some(io), Phase::Running) => return io.submit(queue, submission, out),
            _ => Status::INACCESSIBLE,
        };
        fail(queue, &submission, status, out);
    }

    fn administer(&mut self, submission: &Submission, out: &mut Vec<Output>) {
        // The host gets a notice when the device has grown. A device that was superseded never
        // grows.
        if identifies_namespace(submission)
            && self
                .io
                .as_ref()
                .is_some_and(|io| io.bytes() < self.described_bytes)
        {
            return fail(0, submission, Status::NAMESPACE_NOT_READY, out);
        }
        let is_probe = logs::is_request(&submission.command, logs::EFFECTS);
        self.has_probed_early |= is_probe && self.expects_session;
        if let Some(io) = &mut self.io {
            self.admin.logs.counters = io.counters();
            if is_probe {
                io.begin_probe();
            }
        }
        if let Some(completion) = self.admin.execute(submission) {
            if completion.status == Status::SUCCESS {
                self.recognise(submission, is_probe);
            }
            out.push(Output::Complete {
                queue: 0,
                completion,
            });
        }
        self.announce(out);
    }

    /// Notes an admin command that has succeeded. Linux probes only with a new controller, which
    /// has no disk yet.
    fn recognise(&mut self, submission: &Submission, is_probe: bool) {
        self.recognition = match self.recognition {
            _ if is_probe => Recognition::Complete,
            Recognition::Missing if identifies_namespace(submission) => {
                self.admin.ask_for_scan();
                Recognition::Identified
            }
            Recognition::Identified
                if logs::is_request(&submission.command, logs::CHANGED_NAMESPACES) =>
            {
                Recognition::Complete
            }
            unchanged => unchanged,
        };
    }

    /// Makes the controller Optimized under a volume session. `history` is that of the host's name,
    /// and `bytes` is the device's size.
    pub fn attach(
        &mut self,
        session: HostSession,
        history: Rc<LossHistory>,
        state: DeviceState,
        bytes: u64,
        out: &mut Vec<Output>,
    ) {
        assert!(self.io.is_none(), "a controller serves one volume session");
        let described = self
            .admin
            .namespace()
            .map(|namespace| namespace.block_bytes);
        assert_eq!(
            described,
            Some(session.shared().block_bytes()),
            "the host and the volume agree on block numbers"
        );
        let identity = self.admin.identity();
        session.set_read_only(identity.read_only);
        let io = self
            .io
            .insert(Io::new(identity, session, &history, state, bytes));
        if self.has_probed_early {
            io.begin_probe();
        }
        self.admin.set_optimised(self.phase == Phase::Running);
        self.update(state, bytes, out);
    }

    /// Call when the volume session is gone. It completes no more requests (R1).
    ///
    /// An attached controller ends instead of waiting for the next session. Its sockets may hold a
    /// write that the host has repeated elsewhere, and the new epoch would not fence that write.
    pub fn detach(&mut self, out: &mut Vec<Output>) {
        if self.io.take().is_some() && !mutant::is(Mutant::ControllerOutlivesEpoch) {
            self.end(End::Withdrawn, out);
        }
        self.admin.set_optimised(false);
        self.announce(out);
    }

    /// Applies the metadata's description. While the controller is attached, the device decides the
    /// size.
    pub fn describe(&mut self, namespace: Namespace, out: &mut Vec<Output>) {
        self.described_bytes = namespace.bytes;
        self.publish(namespace, out);
    }

    /// Sends the notice that makes the host identify the namespace again.
    pub(crate) fn ask_for_scan(&mut self, out: &mut Vec<Output>) {
        self.admin.ask_for_scan();
        self.announce(out);
    }

    fn publish(&mut self, namespace: Namespace, out: &mut Vec<Output>) {
        self.admin.describe(Namespace {
            bytes: self.io.as_ref().map_or(namespace.bytes, Io::bytes),
            ..namespace
        });
        self.announce(out);
    }

    /// Applies the device's state and size. Call it before [`Self::ended`] for the requests that
    /// completed later.
    pub fn update(&mut self, state: DeviceState, bytes: u64, out: &mut Vec<Output>) {
        if let Some((io, namespace)) = self.io.as_mut().zip(self.admin.namespace()) {
            io.update(state, bytes);
            self.publish(namespace, out);
        }
    }

    /// Takes the result of a request.
    ///
    /// An ended controller sends no completion. It only counts the request as finished, for
    /// [`Self::is_drained`].
    pub fn ended(
        &mut self,
        tag: u64,
        result: Result<BlockOutcome, Refusal>,
        out: &mut Vec<Output>,
    ) {
        match (&mut self.io, self.phase) {
            (Some(io), Phase::Ended(_)) => io.forget(tag),
            (Some(io), _) => io.ended(tag, result, out),
            (None, _) => {}
        }
    }

    /// Collects the export's notices.
    pub fn notified(&mut self, out: &mut Vec<Output>) {
        for notice in self.io.iter().flat_map(Io::take_notices) {
            if self.admin.logs.add_notification(notice) {
                self.admin.raise(Event::Reservation);
            }
        }
        self.announce(out);
    }

    /// Lets this controller's flushes succeed again. The host's other controllers still report the
    /// loss.
    pub fn loss_delivered(&mut self, losses: u64) {
        if let Some(io) = &mut self.io {
            io.loss_delivered(losses);
        }
    }

    /// Lets the flushes of all the host's controllers succeed again.
    pub fn acknowledge_loss(&mut self, losses: u64) {
        if let Some(io) = &self.io {
            io.acknowledge_loss(losses);
        }
    }

    /// Starts no more I/O, and ends the controller once the commands that have started are
    /// complete.
    pub fn close(&mut self) {
        if self.phase == Phase::Running {
            self.phase = Phase::Closing;
            self.admin.set_optimised(false);
        }
    }

    /// Ends the controller, and aborts its requests. Only the first reason counts.
    ///
    /// The device may still execute those requests. Keep passing their results to [`Self::ended`]
    /// until the controller is drained, because the host's next controller must not start earlier
    /// (R4).
    pub fn end(&mut self, end: End, out: &mut Vec<Output>) {
        if !matches!(self.phase, Phase::Ended(_)) {
            self.phase = Phase::Ended(end);
            out.extend(
                self.io
                    .iter()
                    .flat_map(Io::tags)
                    .map(|tag| Output::Abort { tag }),
            );
        }
    }

    fn announce(&mut self, out: &mut Vec<Output>) {
        while self.phase == Phase::Running
            && let Some(completion) = self.admin.next_event()
        {
            out.push(Output::Complete {
                queue: 0,
                completion,
            });
        }
    }
}

/// Whether an admin command asks for the namespace's size, write protection and NGUID.
pub(crate) fn identifies_namespace(Submission { command, fused, .. }: &Submission) -> bool {
    command.opcode() == admin::IDENTIFY && command.0[40] == 0 && fused.is_none()
}

/// Completes a command, or both commands of a fused operation, with this status.
pub(crate) fn fail(queue: u16, submission: &Submission, status: Status, out: &mut Vec<Output>) {
    out.extend(submission.ids().map(|id| Output::Complete {
        queue,
        completion: Completion::new(id, status),
    }));
}

#[cfg(test)]
mod tests;
