//! Decides which replicas to rebuild or move, and which volumes to scrub. See `docs/design/healing.md`.
//!
//! Nothing here touches data. The scheduler plans changes in the metadata, and each volume's owner carries them out.
//!
//! | Part | Job |
//! |---|---|
//! | `observed` | what the leader knows about nodes, gateways and sessions |
//! | `layout` | how full the pools are, and where a replica fits best |
//! | [`rebalance`] | the moves that even out the cluster |
//! | [`jobs`] | whether an operator's request can be met |
//! | [`progress`] | how far a job has come, and what it waits for |
//! | `needs` | the change that each mirror needs next |
//! | `upkeep` | maintenance sessions and scheduled scrubs |
//! | `gateways` | which lost gateways to replace |
//! | `flattening` | which clones of provisioners to flatten; the control core proposes it |
//! | `schedule` | when to take scheduled snapshots, and which to delete; the control core runs them |
//! | `scheduler` | [`Scheduler`], the state machine that starts and ends changes |
//! | `driver` | [`run`], the only part with a clock |

mod driver;
pub(crate) mod flattening;
mod gateways;
pub mod jobs;
mod layout;
mod needs;
mod observed;
pub mod progress;
pub mod rebalance;
pub(crate) mod schedule;
mod scheduler;
mod upkeep;

pub use driver::run;
pub use observed::{ObservedCluster, Presence};
pub use scheduler::Scheduler;

/// The released name of [`ObservedCluster`].
#[doc(hidden)]
pub type Facts<'a> = ObservedCluster<'a>;

#[cfg(test)]
mod tests;
