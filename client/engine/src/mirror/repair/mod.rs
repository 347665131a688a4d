//! Equalising: making a region the same on all attached replicas (R7).
//!
//! One operation serves resync, reconciliation, the repair of bad blocks, `scrub-volume` and
//! `verify-volume` (which only compares).
//!
//! ```text
//! lock ─► hash ─► plan ─► recompute checksums, mark bad ─► copy ─► relay ─► unlock
//! ```
//!
//! Under the region's exclusive lock, every replica hashes what is on its disk. A repair source is
//! chosen per block, and only the blocks that differ are copied. A *partial* run serves only a
//! join, and hashes only the blocks that the joining replicas have missed.
//!
//! - `scheduler`: which region comes next;
//! - `throttle`: the operator's limits on background work;
//! - `turns`: its share of the disks' time;
//! - `hashing`: collects the replicas' hashes of one layer;
//! - `planner`: a pure function from hashes to what is copied from where;
//! - `zeroes`: which blocks read as zeroes, however a replica stores them;
//! - `copier`: carries out a plan;
//! - `run`: one region's way from lock to result;
//! - `equaliser`: [`Equaliser`], which starts runs and passes their results on.

mod copier;
mod equaliser;
mod hashing;
mod planner;
mod run;
mod scheduler;
mod throttle;
mod turns;
mod zeroes;

pub use equaliser::{Compared, Context, Equaliser, Load};
