//! Virtual time and the processes that run on it.

pub(crate) mod processes;
pub(crate) mod timeline;
