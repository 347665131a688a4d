//! The verbs of `cluster`: arguments, output and exit status. Verbs do not import each other; what they share is in
//! the modules beside this one.

pub mod access;
pub(crate) mod backups;
pub mod bench;
#[doc(hidden)]
pub mod changes;
pub mod check_config;
pub mod connect;
pub(crate) mod csi;
pub mod demo;
pub mod dev;
pub mod drill;
pub mod encryption;
pub mod events;
pub mod finish_upgrade;
pub mod gateway;
pub mod generate;
pub mod healing;
pub mod image;
pub mod init;
pub mod join;
mod labels;
pub mod membership;
pub mod monitoring;
pub(crate) mod nbd;
pub mod node;
#[doc(hidden)]
pub mod portal;
pub mod recovery;
pub mod security;
#[doc(hidden)]
pub mod snapshots;
pub mod status;
pub mod verify;
pub mod volume;
