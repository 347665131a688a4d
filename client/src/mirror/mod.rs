//! A mirror: up to five replicas that hold the same bytes, and the rules that keep it so.
//!
//! [`Mirror`] is a state machine without I/O: [`Mirror::step`] takes an [`Input`] and the time, and says what is
//! to be done. ARCHITECTURE.md tells its states; the parts are
//! - `coordinator`: the struct, replicas' attaches (R1), what is sent and answered;
//! - `foreground`: reads, writes, merges, zeroes, flushes under range locks (R2, R4, R9, R10);
//! - `hedge`: reads that a replica is late with;
//! - `in_sync`: who leaves and enters the in-sync set, and when writes may be acknowledged (R2);
//! - `take_over`: what a session begins with, and begins again with after every replica was lost (R8);
//! - `replay`: acknowledged writes that are not durable yet, for when every cache was lost (R9);
//! - `equalise`: making a region equal (R7), for joins, reconcile, repair and comparison;
//! - `resync`: how a replica comes back (R7);
//! - `dirty`: the dirty-region log's other half (R6).

mod coordinator;
mod dirty;
mod equalise;
mod foreground;
mod hedge;
mod in_sync;
mod mask;
mod range_lock;
mod region_set;
mod replay;
mod resync;
mod take_over;
mod types;

pub use coordinator::{Mirror, REST_TICK_MS, TICK_MS, limits};
pub use range_lock::{LockOwner, RangeLocks};
pub use region_set::RegionSet;
pub use types::*;
