//! The part of a host's set-up that the dashboard shares with `cluster init` and `cluster join`.

pub mod network;
