//! Chaos tests on real processes. Each process runs in its own network namespace and is killed,
//! frozen, cut off or run out of disk space at random, while initiators check every reply.
//!
//! - [`lab`]: namespaces, links, disks and processes, and the faults that can be applied to them;
//! - [`plan`]: the seeded fault schedule, and the limits of what a cluster must survive;
//! - [`race`]: initiators with overlapping writes, checked for linearizability as in the simulator;
//! - `operator`: resizes, moves and drains, which overlap the faults; `snapshots`: its snapshots;
//! - `backups`: scheduled snapshots and backups, and a restore at the end;
//! - [`watch`]: polls the cluster's status;
//! - [`run`]: one run from start to verdict;
//! - [`report`]: the injected faults and the stalls that they caused.
//!
//! The cluster uses TLS and CHAP. It has four nodes and a witness, and its volume is encrypted and
//! has two gateways. [`Options::basic`] selects a simpler cluster.
//!
//! The run has private network, mount and pid namespaces, which disappear with it even if it is
//! killed.
//!
//! # Faults
//!
//! - SIGKILL and SIGSTOP of any process, alone or together, for shorter or longer than a lease.
//! - One-way and two-way cuts between two processes, or between one and all others.
//! - Connection resets and full disks.
//! - Moving a volume to another gateway while the first one is dead, frozen, cut off or healthy.
//!
//! Faults that may lose data or fail I/O by design are excluded:
//!
//! - While a node's disk is full, and until the node is in sync again, one replica of every mirror
//!   is left alone ([`plan::FaultLedger`]).
//! - The quorum is lost for only seconds at a time, so that the run makes progress. I/O waits
//!   meanwhile (R12).

mod backups;
pub mod lab;
mod operator;
pub mod plan;
pub mod race;
pub mod report;
pub mod run;
mod snapshots;
pub mod watch;

use std::path::PathBuf;
use std::time::Duration;

use proto::cluster::Protocol;

/// Options of a run.
#[derive(Clone, Debug)]
pub struct Options {
    /// How long faults are injected.
    pub lasts: Duration,
    /// Seeds every random choice.
    pub seed: u64,
    /// Directory for logs and configurations, created if needed.
    pub dir: PathBuf,
    /// 1 or 2.
    pub gateways: usize,
    /// The kinds of fault to inject; empty means all.
    pub only: Vec<plan::Kind>,
    /// Run each long fault alone, in sequence, instead of a random plan.
    pub drills: bool,
    /// Use three nodes and two witnesses, a plain volume on one gateway at a time, and no
    /// administrative operations.
    pub basic: bool,
    /// The volume's protocol.
    pub protocol: Protocol,
}
