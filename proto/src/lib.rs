//! What md99's processes share: identifiers, limits, the replica protocol's frames and the gRPC
//! services. Only `file`, `host_check`, [`runtime`] and [`tls`] touch the operating system.
//!
//! The code is in the crates `proto_*`, so that only the part on the data path needs full
//! optimisation.

#[doc(hidden)]
pub use proto_base::{catalogue, file, text};
pub use proto_base::{id, limits, mutant, size};
#[doc(hidden)]
pub use proto_cluster::wall_clock;
pub use proto_cluster::{cluster, level, stats};
pub use proto_frame::{flow, frame};
#[doc(hidden)]
pub use proto_grpc::support;
pub use proto_grpc::{convert, pb};
#[doc(hidden)]
pub use proto_tls::host_check;
// The paths of md99 0.1.0.
pub use runtime::{buffer, busy_poll, socket};

/// Mutual TLS between md99's processes. `docs/security.md` describes the model.
pub mod tls {
    pub use proto_grpc::enrol::Enrol;
    pub use proto_tls::tls::*;
}

/// Operating-system support that the node and the client share on the data path.
pub mod runtime {
    pub use proto_base::address;
    #[doc(hidden)]
    pub use proto_frame::runtime::workers;
    pub use proto_frame::runtime::{allocator, buffer, busy_poll, dial, redirect, socket};

    /// Moves frames over a data connection, in plaintext or in TLS records.
    pub mod wire {
        pub use proto_frame::runtime::wire::*;
        pub use proto_tls::handshake::*;
    }
}
