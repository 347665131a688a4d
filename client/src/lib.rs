//! The client side of md99: the client library, replication, the iSCSI target and the gateway.
//!
//! To read and write a volume from a program, start with [`Client`]; [`api`] has an example.
//!
//! The other modules are the layers beneath it and the gateway. [`iscsi`] never talks to a replica, and [`mirror`]
//! never sees an initiator. [`block`] is the interface between them.

pub mod allocation;
pub mod api;
pub mod block;
pub mod clock;
pub mod control;
pub mod crypt;
pub mod forward;
pub mod gateway;
pub mod initiator;
pub mod iscsi;
pub mod link;
pub mod mirror;
pub mod scsi;
pub mod stats;
pub mod volume;

pub use api::{Client, Error, LocalVolume, VolumeHandle};
