//! Administration commands, one module each.

pub mod check_config;
pub mod connect;
pub mod drill;
pub mod finish_upgrade;
pub mod generate;
