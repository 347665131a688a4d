//! Administration commands, one module each.

pub mod finish_upgrade;
