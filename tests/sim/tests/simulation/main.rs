//! The simulator's tests. Every seed is fixed, so a failure repeats.

mod limits;
mod relay;
mod remote;
mod scenarios;
mod seeds;
mod slow_links;
