//! The web server of `cluster dashboard`. It serves the files in `web`, the cluster's snapshot and
//! the REST API.
//!
//! A request passes `listener` (TLS and limits) and `hosts`. The API then authenticates its own
//! requests. Any other request passes `login`, and `routes` answers it from `feed`.

mod certificate;
mod feed;
#[path = "web/files.rs"]
mod files;
mod hosts;
mod listener;
mod login;
mod routes;

pub use certificate::Certificate;
pub(crate) use feed::Feed;
pub(crate) use hosts::Hosts;
pub(crate) use listener::{Connections, Peer};
pub(crate) use login::Login;
pub(crate) use routes::{Readers, app};
