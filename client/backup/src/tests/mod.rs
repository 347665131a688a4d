//! - `support`: volumes and a job table in memory;
//! - `store`: an object store in memory that delays and fails requests;
//! - `directory`: the public interface with the standard geometry, in a directory;
//! - `rules`: one scenario per rule of the format, and the planted faults;
//! - `simulation`: seeded runs of concurrent jobs.

mod directory;
mod rules;
mod simulation;
mod store;
mod support;

use std::cell::Cell;

/// Faults that the scenarios in `rules` must detect. Each is one `planted!` term.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    FailedUploadIgnored,
    RunningPacksPruned,
    LateMarkerCounts,
    JobHoldsIgnored,
    ReadErrorIgnored,
    CopiesIgnored,
    ReaderHoldsIgnored,
    HoldIgnoresTombstone,
}

thread_local! {
    pub static PLANTED: Cell<Option<Fault>> = const { Cell::new(None) };
}
