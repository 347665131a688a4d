//! An NBD server for one disk, with the fixed newstyle handshake. `serve-nbd` and `browse` use it.
//!
//! - `handshake`: negotiates the options of one connection, without I/O;
//! - `request`, `reply`: check a request and encode its reply, without I/O;
//! - `repeats`: recognises the late writes of a connection that its client has replaced, without
//!   I/O;
//! - `connection`: drives them on a stream, and performs the requests on a [`Disk`];
//! - `listener`: accepts connections on a Unix socket or on TCP.

mod connection;
mod handshake;
mod listener;
mod repeats;
mod reply;
mod request;
mod unix;

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use client_block::allocation::Allocation;
use client_block::block::BlockRequest;
use futures::future::BoxFuture;

pub use self::connection::serve_connection;
pub use self::listener::Listener;

/// Open connections, including those in their handshake. A further connection is closed at once.
const MAX_CONNECTIONS: usize = 64;
/// A connection that has not finished its handshake, including TLS, in this time is closed.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(30);
/// A longer option closes its connection.
const MAX_OPTION_BYTES: u32 = 16 << 10;
/// A longer read is refused, and a longer write closes its connection.
pub const MAX_TRANSFER_BYTES: u32 = 32 << 20;
/// A connection's requests share these slots until their replies are sent. A request that finds too
/// few waits (R11).
const SLOTS: u32 = 128;
/// A read or write takes one slot per this many bytes; every request takes at least one.
const SLOT_BYTES: u32 = MAX_TRANSFER_BYTES / SLOTS;
/// Extents per context in one reply. The client asks again for the rest.
const MAX_EXTENTS: usize = 8192;

/// What clients learn about the disk in the handshake.
#[derive(Clone, Debug)]
pub struct Export {
    /// Clients ask for this name, or for the empty one.
    pub name: String,
    pub size_bytes: u64,
    pub is_read_only: bool,
    /// The `NAME` of the context `qemu:dirty-bitmap:NAME`, if the disk has one.
    pub dirty_bitmap: Option<String>,
}

/// A metadata context. Its value is its id on the wire.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Context {
    /// Mapped runs may hold data, and the others read as zeroes.
    Allocation = 1,
    /// Mapped runs may have changed.
    DirtyBitmap = 2,
}

/// The contents of an export. Every range is non-empty, aligned to sectors and inside the export.
pub trait Disk: Send + Sync {
    fn export(&self) -> &Export;

    /// A read returns its data in pieces. A flush covers the completed writes of all connections.
    /// The future is dropped if its connection is lost, and a dropped write must not take effect
    /// after a later request.
    fn perform(&self, request: BlockRequest) -> BoxFuture<'_, Result<Vec<Bytes>, RequestError>>;

    /// The runs from the start of `bytes`. They may end before or after the range does, or be
    /// unknown.
    fn map(
        &self,
        context: Context,
        bytes: Range<u64>,
    ) -> BoxFuture<'_, Result<Allocation, RequestError>>;
}

/// The protocol's error values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Errno {
    NotPermitted = 1,
    Io = 5,
    Invalid = 22,
    NoSpace = 28,
}

/// Why one request failed. Its connection stays open.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RequestError {
    pub errno: Errno,
    pub message: String,
}

/// Why a connection was closed.
#[derive(Debug, thiserror::Error)]
pub enum ConnectionError {
    #[error("{0}")]
    Io(#[from] std::io::Error),
    #[error("the TLS handshake failed: {0}")]
    Tls(std::io::Error),
    #[error("the handshake took longer than {} s", HANDSHAKE_TIMEOUT.as_secs())]
    HandshakeTimeout,
    #[error("the client does not use the fixed newstyle handshake (flags {0:#x})")]
    ClientFlags(u32),
    #[error("invalid {0} (bad magic)")]
    Magic(&'static str),
    #[error("{what} of {bytes} bytes exceeds the limit of {limit}")]
    Oversized {
        what: &'static str,
        bytes: u32,
        limit: u32,
    },
    #[error(
        "its write would undo newer data, and a newer connection has already repeated that write"
    )]
    LateWrite,
    /// `NBD_OPT_EXPORT_NAME` has no error reply.
    #[error("{0}")]
    ExportRefused(String),
}
