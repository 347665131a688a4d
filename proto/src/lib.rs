//! What md99's processes share: identifiers, limits, the replica protocol's frames and the gRPC services. Only
//! `file`, `host_check`, [`runtime`] and [`tls`] touch the operating system.

#[doc(hidden)]
pub mod catalogue;
pub mod cluster;
pub mod convert;
#[doc(hidden)]
pub mod file;
pub mod flow;
pub mod frame;
#[doc(hidden)]
pub mod host_check;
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
#[doc(hidden)]
pub mod wall_clock;

// The paths of md99 0.1.0.
pub use runtime::{buffer, busy_poll, socket};
