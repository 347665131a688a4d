//! Local clusters, and the tools that break them. The crate `cli` re-exports the released parts.
//!
//! - [`dev`]: a whole cluster as processes on this machine;
//! - [`drill`]: failover drills, on such a cluster or on real hosts;
//! - [`commands`]: the verbs `dev` and `demo`.
//!
//! A local cluster writes its members' configurations and reads their directories, so this crate
//! depends on the node's.

pub mod commands;
pub mod dev;
pub mod drill;

use cli_base::{config, daemon, failure, gateway, render, size, status, verify, volume};
use futures::future::LocalBoxFuture;

use failure::Outcome;

/// Runs `cluster demo`.
#[inline(never)]
pub fn run_demo(args: commands::demo::DemoArgs) -> LocalBoxFuture<'static, Outcome> {
    Box::pin(commands::demo::run(args))
}

/// Runs `cluster dev`.
#[inline(never)]
pub fn run_dev(args: commands::dev::DevArgs) -> LocalBoxFuture<'static, Outcome> {
    Box::pin(commands::dev::run(args))
}
