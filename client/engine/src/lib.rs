//! Replication: a [`volume`] is a stripe of [`mirror`]s, which reach their replicas over [`link`]s. The engine never sees
//! an initiator. Programs use these modules through `client`.

pub mod crypt;
pub mod link;
pub mod mirror;
#[doc(hidden)]
pub mod origin;
#[doc(hidden)]
pub mod owner;
pub mod volume;

use client_block::{allocation, block, clock};
