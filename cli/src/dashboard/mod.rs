//! The web server of `cluster dashboard`. It serves the files in `web` and the cluster's snapshot, and changes nothing.
//!
//! A request passes `listener` (TLS and limits), `hosts` and `login`, and then `routes` answers it from `feed`.

mod feed;
mod hosts;
mod listener;
mod login;
mod routes;

pub(crate) use hosts::{Hosts, check_exposure};
pub(crate) use listener::{Certificate, Connections};
pub(crate) use login::Login;
pub(crate) use routes::app;
