//! What md99's processes share: identifiers, limits, the replica protocol's frames and the gRPC services. Only
//! `file`, [`runtime`] and [`tls`] touch the operating system.

pub mod cluster;
pub mod convert;
#[doc(hidden)]
pub mod file;
pub mod flow;
pub mod frame;
pub mod id;
pub mod level;
pub mod limits;
pub mod mutant;
pub mod pb;
pub mod runtime;
pub mod size;
pub mod stats;
#[doc(hidden)]
pub mod text;
pub mod tls;

// The paths of md99 0.1.0.
pub use runtime::{buffer, busy_poll, socket};
