//! Commands that change the state which all nexuses share.

pub use client_export::change::Change;
