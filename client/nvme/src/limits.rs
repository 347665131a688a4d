//! The target's limits. `client_export` has those on connections before authentication, and on
//! controllers.

use std::time::Duration;

/// Most I/O queues of a controller. They share one thread, so more queues would only make the
/// batches smaller.
pub const MAX_IO_QUEUES: u16 = 8;
/// Most entries of a queue. A Connect that asks for more is refused, and a host that overruns its
/// queue loses it.
pub const MAX_QUEUE_ENTRIES: u16 = 256;
/// Most bytes that one I/O command transfers (MDTS). A longer command fails.
pub const MAX_TRANSFER: usize = 1 << 20;
/// Most bytes of data in the capsule of an I/O command. A longer capsule closes the connection.
pub const MAX_IN_CAPSULE: usize = 256 << 10;
/// Most bytes of each command of a fused operation (ACWU). A longer command fails.
pub const MAX_FUSED: usize = 4 << 10;
/// Most bytes that a host sends with one command on an admin queue, or on any queue before
/// authentication.
pub const MAX_ADMIN_DATA: usize = 8 << 10;
/// Most bytes that such a command returns (the MDTS of a discovery controller).
pub const MAX_ADMIN_TRANSFER: usize = 128 << 10;
/// Most commands in flight on a connection before authentication, and at a discovery controller. A
/// further one closes the connection.
pub const MAX_EARLY_COMMANDS: u16 = 8;
/// A queue solicits at most this many of its longest transfers at once. Further commands wait for
/// their R2T.
pub const MAX_SOLICITED_TRANSFERS: usize = 4;
/// Bytes of a controller's commands in flight and unsent responses at which it stops reading its
/// I/O queues.
pub const MAX_CONTROLLER_BYTES: u64 = 32 << 20;
/// Most Asynchronous Event Requests that a controller holds. A further one fails.
pub const MAX_EVENT_REQUESTS: usize = 4;
/// Most reservation notifications that a controller keeps. Further ones are only counted.
pub const MAX_NOTIFICATIONS: usize = 64;
/// Successive failures to authenticate again that end a controller. A host that replaces both of
/// its keys fails once in between.
pub const MAX_AUTHENTICATION_FAILURES: u8 = 3;
/// Deadline for a connection's initialisation, Connect and authentication.
pub const CONNECT_TIME: Duration = Duration::from_secs(15);
/// How long a closing controller waits for the commands that have started.
pub const CLOSE_TIME_MS: u64 = 5_000;
/// A discovery controller rebuilds its log at most this often, because that checks every volume's
/// access list.
pub const DISCOVERY_INTERVAL: Duration = Duration::from_secs(2);
/// The keep-alive timeout of a discovery controller whose host sets none, and the longest that a
/// host can set.
pub const DISCOVERY_KEEP_ALIVE_MS: u32 = 120_000;
