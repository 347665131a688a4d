//! The tools that put load on a volume. The crate `cli` re-exports the released parts.
//!
//! - [`mod@bench`]: benchmarks, and [`commands`] their verb;
//! - [`load`]: the verifying load of the demo, the drills and the tests;
//! - [`html`]: the templates and plots of reports.
//!
//! An `async fn` is compiled in the crate that polls it. [`run_bench`] boxes its future, so that
//! the load generators are compiled in this crate and at its optimisation level.

pub mod bench;
pub mod commands;
pub mod html;
pub mod load;

use std::path::Path;

use cli_base::{config, daemon, failure, remote, render, size, volume};
use futures::future::LocalBoxFuture;

use failure::Outcome;

/// Runs `cluster bench`.
#[inline(never)]
pub fn run_bench(
    config: Option<&Path>,
    args: commands::bench::BenchArgs,
) -> LocalBoxFuture<'_, Outcome> {
    Box::pin(commands::bench::run(config, args))
}
