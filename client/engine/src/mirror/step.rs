//! The time and the outputs of one step of the state machine.

use super::types::{Event, OpOutcome, Output};

/// Interval between two [`Input::Tick`](super::Input::Tick)s, in milliseconds.
pub const TICK_MS: u64 = 20;
/// The tick interval while the mirror [is at rest](super::Mirror::at_rest).
pub const REST_TICK_MS: u64 = 500;

/// Passed to every part that acts during a step.
pub struct Step<'a> {
    /// Milliseconds on the session's clock.
    pub now: u64,
    out: &'a mut Vec<Output>,
    recheck: bool,
}

impl<'a> Step<'a> {
    pub fn new(now: u64, out: &'a mut Vec<Output>) -> Self {
        Self {
            now,
            out,
            recheck: false,
        }
    }

    pub fn emit(&mut self, output: Output) {
        self.out.push(output);
    }

    pub fn log(&mut self, event: Event) {
        self.emit(Output::Log(event));
    }

    /// Reports the end of volume request `id`.
    pub fn complete(&mut self, id: u64, outcome: OpOutcome) {
        self.emit(Output::Complete { id, outcome });
    }

    /// Notes a change that open requests may be waiting for, such as a finished flush or a new
    /// in-sync set. Every request is re-examined, and every part runs again, before the step ends.
    pub fn request_recheck(&mut self) {
        self.recheck = true;
    }

    pub fn needs_recheck(&self) -> bool {
        self.recheck
    }

    pub fn take_recheck(&mut self) -> bool {
        std::mem::take(&mut self.recheck)
    }
}
