//! The verbs of `cluster`: arguments, output and exit status. Verbs do not import each other; what
//! they share is in the modules beside this one.

pub mod access;
pub(crate) mod backups;
pub(crate) mod browse;
#[doc(hidden)]
pub mod changes;
pub mod check_config;
pub(crate) mod check_network;
pub mod connect;
pub(crate) mod csi;
pub mod drill;
pub mod encryption;
pub mod events;
pub(crate) mod findings;
pub mod finish_upgrade;
pub mod gateway;
pub mod generate;
pub mod healing;
pub mod image;
pub mod init;
mod job_limit;
pub(crate) mod jobs;
pub mod join;
mod labels;
pub mod membership;
pub mod node;
pub(crate) mod notifiers;
pub(crate) mod pools;
#[doc(hidden)]
pub mod portal;
pub mod recovery;
mod repeat;
pub mod security;
pub(crate) mod serve_nbd;
pub(crate) mod share_agent;
#[doc(hidden)]
pub mod snapshots;
pub mod status;
pub(crate) mod support;
pub mod verify;
pub mod volume;

pub use cli_dev::commands::{demo, dev};
pub use cli_tools::commands::bench;
pub use cli_web::commands::monitoring;
