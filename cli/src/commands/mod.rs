//! Administration commands, one module each.

pub mod drill;
pub mod finish_upgrade;
