//! The client of the control plane, for gateways, the client library and the command line.
//! [`ControlClient`] finds the leader, retries under one request id and returns validated types.
//! [`ControlClient::watch`] follows the metadata, and `memory` keeps the members for the next process.

mod client;
mod join;
mod memory;
pub mod route;
mod watch;

#[doc(hidden)]
pub use client::MemberError;
pub use client::{ControlClient, ControlConfig, ControlError};
pub use join::{JoinError, JoinPlan, Joined, MemberPlan, readmit};
#[doc(hidden)]
pub use join::{JoinFailure, join_cluster};
#[doc(hidden)]
pub use memory::MemberMemory;
pub use watch::ViewReceiver;

pub use crate::released::join;
