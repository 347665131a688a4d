//! Measures the performance of a volume or of any iSCSI or NVMe/TCP target.
//!
//! [`shape`] defines workloads, and [`network`] and [`direct`] run them. [`figures`] records
//! throughput and latency, and [`pids`] the target's CPU time and memory. [`output`] renders tables
//! and JSON, and [`report`] the HTML page. [`entry`] admits a benchmark to a restricted volume.
//! [`sweep`] varies the concurrency and plots the result.

pub mod direct;
pub mod entry;
pub mod figures;
mod lane;
pub mod network;
mod nvme;
pub mod output;
pub mod pids;
pub mod report;
pub mod shape;
pub mod sweep;
pub mod target;
pub(crate) mod verify;
