//! What every part of a run uses: virtual time, the random stream, the processes' clocks, the trace
//! and the verdict.

mod processes;
mod timeline;

use std::collections::VecDeque;
use std::hash::Hash;

use proto::cluster::RequestId;
use uuid::Uuid;

use self::processes::Processes;
use self::timeline::Timeline;
use crate::checker::Checker;
use crate::event::Event;
use crate::net::Party;
use crate::rng::Rng;
use crate::setup::Setup;
use crate::world::SECOND;

/// The environment of a run. Times are in microseconds.
pub struct Env {
    /// The main random stream. The order of its draws is part of every digest.
    pub rng: Rng,
    time: Timeline,
    processes: Processes,
    is_traced: bool,
    failure: Option<(Checker, String)>,
}

impl Env {
    pub(crate) fn new(setup: &Setup) -> Self {
        let mut rng = Rng::new(setup.seed);
        let processes = Processes::new(setup, &mut rng);
        Self {
            rng,
            time: Timeline::default(),
            processes,
            is_traced: setup.trace,
            failure: None,
        }
    }

    /// The true time.
    pub(crate) fn now(&self) -> u64 {
        self.time.now()
    }

    /// Advances the logical clock that orders the checkers' observations, and returns it.
    pub(crate) fn moment(&mut self) -> u64 {
        self.time.moment()
    }

    pub(crate) fn schedule(&mut self, at: u64, event: Event) {
        self.time.schedule(at, event);
    }

    pub(crate) fn after(&mut self, micros: u64, event: Event) {
        self.time.schedule(self.now() + micros, event);
    }

    /// Advances the time to the next event, and returns that event. A violation stops the time.
    pub(crate) fn advance(&mut self) -> Option<Event> {
        if self.failure.is_some() {
            return None;
        }
        self.time.advance()
    }

    /// Adds a value to the digest.
    pub(crate) fn fold(&mut self, what: &impl Hash) {
        self.time.fold(what);
    }

    pub(crate) fn digest(&self) -> u64 {
        self.time.digest()
    }

    /// Draws the id of a control request.
    pub(crate) fn new_request(&mut self, since: u64) -> RequestId {
        let id = u128::from(self.rng.next()) << 64 | u128::from(self.rng.next());
        RequestId {
            id: Uuid::from_u128(id),
            since,
        }
    }

    pub(crate) fn log(&self, line: impl FnOnce() -> String) {
        if self.is_traced {
            println!(
                "{:>4}.{:06} {}",
                self.now() / SECOND,
                self.now() % SECOND,
                line()
            );
        }
    }

    /// Records a violation. Only the first one is reported.
    pub(crate) fn fail(&mut self, checker: Checker, what: String) {
        self.log(|| format!("FAILED: {checker:?}: {what}"));
        let what = format!(
            "at {}.{:06} s: {what}",
            self.now() / SECOND,
            self.now() % SECOND
        );
        self.failure.get_or_insert((checker, what));
    }

    pub(crate) fn failure(&self) -> Option<&(Checker, String)> {
        self.failure.as_ref()
    }

    /// A process's own clock, in milliseconds.
    pub(crate) fn clock(&self, party: Party) -> u64 {
        self.processes.clock(party, self.now())
    }

    /// The true time at which a process's clock shows `clock_ms`.
    pub(crate) fn true_time(&self, party: Party, clock_ms: u64) -> u64 {
        self.processes.true_time(party, self.now(), clock_ms)
    }

    pub(crate) fn freeze(&mut self, party: Party) {
        self.log(|| format!("{party:?} is frozen"));
        self.processes.freeze(party);
    }

    /// Unfreezes a process. Returns its pending events, or `None` if it was not frozen.
    pub(crate) fn thaw(&mut self, party: Party) -> Option<VecDeque<Event>> {
        self.processes.thaw(party)
    }

    /// Queues an event if its process is frozen, and otherwise hands it back.
    pub(crate) fn defer(&mut self, party: Option<Party>, event: Event) -> Option<Event> {
        self.processes.defer(party, event)
    }

    pub(crate) fn is_frozen(&self, party: Party) -> bool {
        self.processes.is_frozen(party)
    }

    pub(crate) fn frozen(&self) -> Vec<Party> {
        self.processes.frozen()
    }
}
