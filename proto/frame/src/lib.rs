//! The replica protocol's frames, and the runtime that moves them. `proto` re-exports them.

pub mod flow;
pub mod frame;
pub mod runtime;
pub mod tls;
