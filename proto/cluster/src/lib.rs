//! The validated types of the cluster's metadata, refusals and reports. Programs use them through
//! `proto`.
//!
//! - [`cluster`]: the types, the rules about a volume's settings, and the codes of causes, refusals
//!   and next steps;
//! - [`level`]: feature levels;
//! - [`flapping`]: how long a node that keeps going silent is distrusted;
//! - [`check`], [`json`]: validate names and identifiers, and decode JSON;
//! - [`stats`], [`disk_health`]: the daemons' samples;
//! - [`network`]: which daemon reaches which;
//! - [`wall_clock`]: stored times that lie in the future.

pub mod check;
pub mod cluster;
pub mod disk_health;
pub mod flapping;
pub mod json;
pub mod level;
pub mod network;
mod released;
pub mod stats;
pub mod wall_clock;
