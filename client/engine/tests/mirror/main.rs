//! Tests of the mirror state machine alone. Each test withholds, delays, refuses or alters replies
//! from scripted replicas. [`rig`] lists the invariants that every test checks.

mod outages;
mod replica;
mod rig;

mod clean;
mod close;
mod counts;
mod equalise;
mod forced;
mod join;
mod loss_report;
mod lost_sets;
mod missed_blocks;
mod reads;
mod reconcile;
mod relay;
mod rolled_back;
mod stamps;
mod survivors;
mod take_over;
mod verifiers;
mod volume;
mod writes;
mod zeroing;
