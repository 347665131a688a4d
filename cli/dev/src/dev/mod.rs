//! A whole cluster as separate processes on this machine. [`layout`] describes its directory,
//! [`process`] starts and finds processes, [`ports`] chooses their ports, and [`lifecycle`] brings
//! the cluster up and down. [`cut`] takes a running node off the network for `cluster drill`.

pub mod cut;
pub mod layout;
pub mod lifecycle;
mod lvm;
pub mod ports;
pub mod process;
pub mod tls;

pub use layout::{Dev, Part};
pub use lifecycle::{Up, down, start, up};
