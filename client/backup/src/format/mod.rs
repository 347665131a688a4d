//! The stored format, version 1. Nothing here does I/O.

pub(crate) mod config;
pub(crate) mod keys;
pub(crate) mod marker;
pub(crate) mod names;
pub(crate) mod pack;
pub(crate) mod page;
