//! Tests of the mirror state machine alone. Each test withholds, delays, refuses or alters replies
//! from scripted replicas. [`rig`] lists the invariants that every test checks.

mod replica;
mod rig;

mod clean;
mod close;
mod counts;
mod equalise;
mod join;
mod missed_blocks;
mod reads;
mod take_over;
mod volume;
mod writes;
mod zeroing;
