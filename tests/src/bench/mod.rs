//! Benchmarks md99 against bounds measured on the same machine in the same run. Start it with
//! `tests/bench/run`.
//!
//! The initiator and the whole cluster share the machine's CPUs, and the targets alternate round by
//! round. Only ratios are meaningful, because latency at depth 1 varies by a factor of two with the
//! scheduler's placement.
//!
//! - `disk`: replicas on a disk beside tgtd, Ceph and that disk's own limit, which is the default
//!   comparison;
//! - `large`: scattered writes to a large volume;
//! - `stalls`: killed and frozen nodes;
//! - `generator`: the load, from `cluster bench`;
//! - [`fanout`]: the bound for writes on tmpfs, which is one sender and a TCP sink for each
//!   replica;
//! - [`peers`]: md99 clusters with TLS, and the bound for reads, which is tgtd with one copy in
//!   memory;
//! - [`ceph`]: a small Ceph cluster, if Ceph is installed;
//! - [`run`]: the measurements and their order;
//! - [`results`]: target figures and output.

mod awkward;
pub mod ceph;
mod disk;
pub mod fanout;
mod generator;
mod large;
pub mod peers;
pub mod results;
pub mod run;
mod scale;
mod stalls;

use std::path::PathBuf;
use std::time::Duration;

/// Options of a benchmark run.
#[derive(Clone, Debug)]
pub struct Options {
    /// The `cluster` program that is measured, and that generates the load.
    pub program: PathBuf,
    /// The `fanout` program.
    pub fanout: PathBuf,
    /// Other `cluster` programs to compare with, as (name, path).
    pub also: Vec<(String, PathBuf)>,
    /// The parts to run; empty means [`run::DEFAULT_PARTS`].
    pub only: Vec<String>,
    /// Fewer and shorter rounds.
    pub quick: bool,
    /// Number of rounds.
    pub rounds: usize,
    /// Length of a round, in whole seconds.
    pub time: Duration,
    /// Number of node kills for each figure.
    pub kills: usize,
    /// Number of node freezes for each figure.
    pub hangs: usize,
    /// Size of the load's working set in bytes.
    pub region: u64,
    /// Size of the large volume in bytes.
    pub large: u64,
    /// Bytes written while a replica is away, before its resync.
    pub missed: u64,
    /// How long the idle cluster is measured.
    pub rest: Duration,
    /// A directory on tmpfs.
    pub memory: PathBuf,
    /// A directory on a disk.
    pub disk: PathBuf,
}
