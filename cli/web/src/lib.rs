//! The REST API, the dashboard, and the terminal's live views, which show the same snapshot as the
//! dashboard.

mod api;
pub mod commands;
mod dashboard;
mod live;
mod share;
mod top;

pub use api::openapi;
pub use dashboard::Certificate;

use std::path::Path;

use cli_base::{
    admin, config, daemon, failure, gateway, output, render, setup, size, status, volume,
};
use futures::future::LocalBoxFuture;

use commands::monitoring::{self, Verb};
use failure::Outcome;

/// Runs `cluster dashboard`, `top` or `iostat`. The future is boxed so that the server is compiled
/// in this crate.
#[inline(never)]
pub fn run(config: Option<&Path>, verb: Verb) -> LocalBoxFuture<'_, Outcome> {
    Box::pin(monitoring::run(config, verb))
}
