//! An exhaustively checked model of the replication protocol for one mirror. The simulator runs the
//! real code over random orders of events; the model runs a description of that code over every
//! order within its bounds. If the two disagree, one of them is wrong.
//!
//! ```sh
//! cargo run --release -p model                                  # every configuration: states seen, depth, time
//! cargo run --release -p model -- --config B4 --mutant ReplyAfterLease      # one planted fault, with its trace
//! cargo run --release -p model -- --mutants                     # each planted fault in every configuration
//! cargo run --release -p model -- --list
//! ```
//!
//! # What is modelled
//!
//! Two or three replicas hold one block in one region. There are two gateways, and raft is a single
//! register. Writes are numbered, and each writes its own number. A replica's disk holds the block,
//! the set of values that a power cut could leave there, the region's dirty bit, the epochs, the
//! set version and the number of the last dirty-bitmap clear.
//!
//! A request passes five steps, and anything else may happen between them: it is sent, taken by the
//! replica (the dirty bit is durable and the data is submitted), finished by the disk, answered,
//! and received. Requests and replies may be reordered, even on one connection. A request from an
//! abandoned attach may still arrive until the replica's process has seen a newer attach. A reply
//! to an abandoned attach is never received.
//!
//! | Model action | Code that it represents |
//! |---|---|
//! | `Attach`, `Take(Attach)` | `Replicas::attach_where_due`, `ReplicaCore::take_attach`, `continue_attach`, `attach_stored`, `Mirror::on_attached` |
//! | `GiveUp`, `Fenced` | `Mirror::evict`; `Mirror::stop` |
//! | `DecideWithout`, and at once when all answered | `Opening::poll`, `take_over::decide`, `rolled_back`; `Reconciler::try_release`, `on_evicted`; `InSyncSet::store`; `Mirror::reopen` |
//! | after that, at once | `Mirror::advance_replay`, `begin_serving`; `ReplayBuffer::start_replay`, `push`, `trim` |
//! | `Write`, `Take`, `Finish`, `Hear` | `Write::send`, `ReplicaCore::write`, `may_change_or_wait`, `write_done`, `Write::try_acknowledge`, `InSyncSet::required` |
//! | `Read`, `ReadFrom` | `Read::send`, `Reconciler::holds_reads`; the lease as in `VolumeSession::step` |
//! | `Flush`, `Take(Flush)`, `Finish(Flush)` | `Flusher::request`, `advance`, `ReplicaCore::start_flush_pass`, `continue_flush` |
//! | `Overdue` | `limits::MAX_UNFLUSHED_MS` |
//! | `Decide`, `Decided`, `AnswerLost` | `Command::ChangeSet` (`change_set`, `owned`), `decide_set`; `InSyncSet::shrink`, `propose`, `on_decision`, `ReplicaCore::store_set` |
//! | joins, at once | `Resync::start`, `advance`, `finish_listing`; `Replicas::required_joiners` |
//! | `Base`, `Take(CopyTo)`, `Take(Copy)` | `Equaliser::on_locked`, `planner::plan`, `Copier::send_copy`, `on_unanswered`; `ReplicaCore::advance_copy`, `check_copy` |
//! | `CleanDue`, `Take(Clean)`, `Finish(Clean)` | `DirtyRegions::start_clear`, `ReplicaCore::clean`, `settled`, `unchanged_since`; `settle` |
//! | `Close` | `Mirror::begin_close`, `advance_close` |
//! | `PowerCut`, `AllCut`, `Kill`, `RestoreImage` | a new process: `ReplicaCore::open`, on a disk that lost writes, is intact, or was rolled back; `Journal::recover`, `find_whole` |
//! | `Fault` | `ReplicaCore::fault`, `void_journal`, and the opening after it |
//! | `Open`, `Die`, `LeaseOver` | `Command::OpenSession`; the leader's lease table; a gateway's process |
//!
//! Everything that a gateway does without waiting (`Mirror::advance`) is one step. Timeouts and
//! idle periods are nondeterministic choices, so they may expire at any moment.
//!
//! # Bounds and omissions
//!
//! Each configuration in `CONFIGS` limits how often each event may happen. All its states are
//! explored, with no limit on time or depth. States count once if they differ only in the numbering
//! of replicas, or in the numbers of flushes that nothing waits for.
//!
//! The model omits:
//!
//! - checksums, torn blocks and pages, and failing disks (R10);
//! - multiple blocks or regions, and so read-modify-write, wide locks, multi-region clears and
//!   concurrent copies;
//! - copies through the gateway, and allocation;
//! - more than one concurrent request besides a flush;
//! - `min-in-sync`, `recover-volume`, replacement and `--write-cache off`;
//! - the wait for the old lease before a total cache loss is reported (R3), which the simulator
//!   checks;
//! - raft itself, and clock drift: the leader knows exactly when a lease ends.
//!
//! It also simplifies:
//!
//! - Listing regions, hashing, marking regions and clearing suspect marks take no time. Some
//!   configurations treat storing sets and flushing the same way (`store_at_once`,
//!   `flush_at_once`). Replies arrive at once unless `late` is set.
//! - The replay buffer holds one block, so one write is replayed at a time. The buffer is complete
//!   (`Replay::complete`) as soon as the one region is reconciled. Only the simulator has the states
//!   of `Inherited` before that.
//! - A replica reports at once that it has lost data, and that it is intact again.
//!
//! Removing the following rules breaks no property in the configurations meant for them, so they
//! have no planted fault:
//!
//! - After a take-over, a region is served only once it is flushed. Any loss would involve every
//!   cache, and is reported.
//! - Among restarted replicas, dirty ones are preferred as repair sources.
//! - The lease is checked after the last reply to a single read, rather than when the read starts.
//! - Replayed writes also go to joining replicas (which are equalised afterwards), and are skipped
//!   where an in-sync replica has them.
//! - In `A2`, replies to an abandoned attach are ignored. Their contents would not be wrong there.
//!
//! The property `HELD` (R8) excuses one case. A replica is killed before it stores that the session
//! retained it, while another replica stores that and then loses its cache. The killed replica is
//! then judged stale (R6).

pub mod check;
pub mod config;
mod expected;
mod gateway;
mod replica;
pub mod run;
pub mod state;

pub use config::{CONFIGS, Config, Mutant, config};
pub use expected::expected;
pub use run::{Outcome, Trace, each, run};
