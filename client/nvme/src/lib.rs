//! The NVMe/TCP front end.

pub mod initiator;
