//! The tools that exercise a cluster: benchmarks, the verifying load, failover drills and the local cluster. The crate
//! `cli` re-exports the released parts.
//!
//! An `async fn` is compiled in the crate that polls it. The functions here box each verb's future, so that the load
//! generators are compiled in this crate and at its optimisation level.

pub mod bench;
pub mod commands;
pub mod dev;
pub mod drill;
pub mod html;
pub mod load;

use std::path::Path;

use cli_base::{config, daemon, failure, gateway, remote, render, size, status, verify, volume};
use futures::future::LocalBoxFuture;

use failure::Outcome;

/// Runs `cluster bench`.
#[inline(never)]
pub fn run_bench(config: Option<&Path>, args: commands::bench::BenchArgs) -> LocalBoxFuture<'_, Outcome> {
    Box::pin(commands::bench::run(config, args))
}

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
