//! A deterministic simulation of a whole cluster in one thread. The production state machines run
//! on virtual time, network and disks, and one seed determines the whole run.
//!
//! Nodes and witnesses run `ControlCore` (raft-rs, the metadata and the lease table) and
//! `ReplicaCore`. Gateways run `VolumeSession` over several mirrors, under the owner's state
//! machines.
//!
//! A [`World`] consists of parts. Each keeps its state private to its module:
//!
//! | Module | Part | State |
//! |---|---|---|
//! | `env` | `Env` | time, the event queue, the digest, random numbers, clocks, freezes and the first violation |
//! | `net`, `bottleneck`, `relay` | `Net`, `Bottlenecks`, `Relays` | connections and cuts, slow links, relayed writes |
//! | `control` | `ControlPlane` | the raft members, their messages and the control requests |
//! | `node`, `disk` | `Node`, `Replicas` | the storage nodes, and each replica's core and disk |
//! | `gateway` | `Gateway` | the gateways and their sessions |
//! | `operator` | `Operator` | administrative commands: exports, moves, changes of membership and resizes |
//! | `work` | `Work` | initiators, and clustered hosts with COMPARE AND WRITE and persistent reservations |
//! | `snapshots` | `Snapshots` | orders for snapshots, clones and rollbacks; readers, backups and live restores |
//! | `faults` | `Injector` | the progress of fault injection |
//! | `model` | `Model` | what the cluster must hold, and the checks against it |
//!
//! The other modules set up a run and drive it:
//!
//! - `world`: the dispatch of each `event`, and the list of injected and excluded faults;
//! - `setup`: the parameters of a run; `features`, `tuning`: how a seed draws them;
//! - `counters`: the statistics of a run; `coverage`: the pairs of features and faults that
//!   occurred;
//! - `outages`: clean stops, and outages after which the hosts boot in any order; `site_outage`: one
//!   such outage with deadlines; `absence`: which replicas the faults keep from a session;
//! - `damaged_metadata`: power cuts that damage a page of metadata, or drop a disk's last flushes;
//! - `limits`: limits on IOPS and bandwidth;
//! - `remote`: a remote gateway and its read-ahead;
//! - `pair`: multipath hosts, which use iSCSI through two gateways, or NVMe/TCP through one or two;
//! - `liveness`: runs with one fault at a time, which check that I/O keeps working;
//! - `history`: checks that a single disk could have given the replies that initiators saw;
//! - `bounds`: checks the limits of R11; `checker`: the names of all checks;
//! - `mutants`: checks that planted faults are detected;
//! - `run`: one seed or scenario from start to end; `scenarios`, `damage`, `write_log`: scripted
//!   runs; `script`: their building blocks.

mod absence;
mod background;
mod bottleneck;
mod bounds;
mod checker;
mod connectivity;
mod control;
mod counters;
mod coverage;
mod damage;
mod damaged_metadata;
mod disk;
mod env;
mod event;
mod faults;
mod features;
mod gateway;
mod inherited;
mod layout_7;
mod limits;
mod liveness;
mod model;
#[cfg(feature = "mutants")]
pub mod mutants;
mod net;
mod node;
mod operator;
mod outages;
mod pair;
mod relay;
mod remote;
mod run;
mod scattered;
mod scenarios;
mod script;
mod setup;
mod site_outage;
mod snapshots;
mod tuning;
mod work;
mod world;
mod write_log;

pub use bottleneck::Traffic;
pub use checker::Checker;
pub use control::LogDamage;
pub use counters::Counters;
pub use coverage::Coverage;
pub use damage::GatewayFate;
pub use damaged_metadata::{Boot, Change, Harm};
pub use disk::{DiskFaults, PageDamage};
pub use faults::Fault;
pub use features::Feature;
pub use net::Party;
pub use oracle::history;
use oracle::rng;
pub use outages::Stop;
pub use pair::{Dropped, Outage, PairFault, Partition, SCRIPTED_WAIT_MS, StopTally};
pub use relay::RelaySetup;
pub use run::{Failure, Outcome, run_scenario, run_seed, run_story};
pub use setup::Setup;
pub use site_outage::{Owner, SiteOutage};
pub use snapshots::SnapshotSetup;
pub use world::{MS, SECOND, World};
pub use write_log::Moment;
