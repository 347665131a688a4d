//! Volume sessions, and the code that runs for every request in one. Programs use it through the
//! `client` crate.
//!
//! [`session`] drives a session, for the client library in [`api`] and for the gateway alike.
//! [`gateway`] has the gateway's part of the data path.

pub mod api;
pub mod gateway;
pub mod session;

pub use api::opening::client_name;
pub use api::{Client, Error};
