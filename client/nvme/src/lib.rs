//! The NVMe/TCP front end.
