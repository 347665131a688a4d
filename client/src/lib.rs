//! The client side of md99: the client library, replication, the iSCSI target and the gateway.
//!
//! To read and write a volume from a program, start with [`Client`]; [`api`] has an example.
//!
//! The other modules are the layers beneath it and the gateway. [`iscsi`] never talks to a replica,
//! and [`mirror`] never sees an initiator. [`block`] is the interface between them.

pub use api::{Client, Error, LocalVolume, SnapshotHandle, VolumeHandle};
#[doc(hidden)]
pub use client_admin::admin;
#[doc(hidden)]
pub use client_backup as backup;
pub use client_block::{allocation, block, clock};
pub use client_control::{control, stats};
#[doc(hidden)]
pub use client_engine::origin;
pub use client_engine::{crypt, link, mirror, volume};
pub use client_gateway::gateway;
pub use client_iscsi::{forward, initiator, iscsi, scsi};
#[doc(hidden)]
pub use client_nvme as nvme;
pub use client_session::api;
