//! A deterministic simulation of a whole cluster in one thread. The production state machines run on virtual time,
//! network and disks, and one seed determines the whole run.
//!
//! Nodes and witnesses run `ControlCore` (raft-rs, the metadata and the lease table) and `ReplicaCore`. Gateways run
//! `VolumeSession` over several mirrors, under the owner's state machines.
//!
//! - `world`: the parts of a run, and the list of injected and excluded faults;
//! - `event`, `timeline`: the event queue and the digest; `processes`: clocks and freezes;
//! - `setup`: the parameters of a run; `features`: how a seed draws them;
//! - `counters`: the statistics of a run; `coverage`: the pairs of features and faults that occurred;
//! - `net`, `bottleneck`, `disk`: the simulated network, its slow links, and the disks;
//! - `voter`, `node`, `gateway`, `rpc`: replacements for the drivers;
//! - `operator`: administrative commands; `work`: initiators; `faults`: fault injection;
//! - `relay`: relayed writes, and the faults of their path;
//! - `membership`: joins, removals and changes of voters;
//! - `healing`: rebuilds, moves and changes of the replica count;
//! - `snapshots`: snapshots, clones and rollback, and their checks;
//! - `limits`: limits on IOPS and bandwidth;
//! - `remote`: a remote gateway and its read-ahead;
//! - `scsi`: clustered hosts, with COMPARE AND WRITE and persistent reservations;
//! - `pair`: multipath hosts, which use iSCSI through two gateways, or NVMe/TCP through one or two;
//! - `liveness`: runs with one fault at a time, which check that I/O keeps working;
//! - `volume`, `history`: check that a single disk could have given the replies that initiators saw;
//! - `invariants`: checks of the rules in `docs/design/replication.md`; `checker`: the names of the checks;
//! - `mutants`: checks that planted faults are detected;
//! - `run`: one seed or scenario from start to end; `scenarios`: scripted runs; `script`: their building blocks.

mod bottleneck;
mod checker;
mod control;
mod counters;
mod coverage;
mod disk;
mod env;
mod event;
mod faults;
mod features;
mod gateway;
mod limits;
mod liveness;
mod model;
#[cfg(feature = "mutants")]
pub mod mutants;
mod net;
mod node;
mod operator;
mod pair;
mod relay;
mod remote;
mod run;
mod scenarios;
mod script;
mod setup;
mod snapshots;
mod tuning;
mod work;
mod world;
mod write_log;

pub use bottleneck::Traffic;
pub use checker::Checker;
pub use counters::Counters;
pub use coverage::Coverage;
pub use disk::DiskFaults;
pub use faults::Fault;
pub use features::Feature;
pub use net::Party;
pub use oracle::history;
use oracle::rng;
pub use pair::{Outage, PairFault};
pub use relay::RelaySetup;
pub use run::{Failure, Outcome, run_scenario, run_seed, run_story};
pub use setup::Setup;
pub use snapshots::SnapshotSetup;
pub use world::{MS, SECOND, World};
pub use write_log::Moment;
