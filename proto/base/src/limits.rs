//! The limits that both ends of a connection share (R11).

/// Bytes in a block: the unit of checksums, allocation and comparison.
pub const BLOCK_SIZE: u64 = 4096;
/// Bytes in a region: the unit of the dirty-region log and of resync.
pub const REGION_SIZE: u64 = 1 << 20;
/// Blocks in a region.
pub const REGION_BLOCKS: u64 = REGION_SIZE / BLOCK_SIZE;
/// Maximum blocks per request. A longer request closes the connection.
pub const MAX_REQUEST_BLOCKS: u32 = 256;
/// Maximum blocks per discard or write-zeroes request, which has no payload.
pub const MAX_DISCARD_BLOCKS: u32 = 1 << 20;
/// Maximum blocks per allocation query.
pub const MAX_QUERY_BLOCKS: u32 = 1 << 20;
/// Maximum runs in the reply to an allocation query. The reply then covers only the start of the
/// range.
pub const MAX_ALLOCATION_RUNS: usize = 64;
/// Maximum size of a frame's body in bytes, excluding block data.
pub const MAX_BODY: u32 = 1 << 20;
/// Maximum requests in flight per attach. The sender waits at this limit, and a replica closes a
/// connection that exceeds it.
pub const MAX_ATTACH_IN_FLIGHT: usize = 256;
/// Maximum connections from an open volume to one node.
pub const MAX_LANES: usize = 4;
/// Maximum replicas per mirror.
pub const MAX_REPLICAS: usize = 5;
/// Maximum mirrors per volume.
pub const MAX_MIRRORS: usize = 32;
/// Maximum size of a mirror in bytes. It keeps region indices well within 32 bits, and a region
/// bitmap at 2 MiB.
pub const MAX_MIRROR_SIZE: u64 = 16 << 40;
/// How long a session's lease lasts, in milliseconds, from the moment the gateway *sent* its
/// request (R3).
pub const LEASE_MS: u64 = 6_000;
/// How often a gateway renews its lease.
pub const LEASE_RENEW_MS: u64 = 1_000;
/// Clock rates are assumed to be within this many parts per thousand of each other (R3).
pub const CLOCK_DRIFT_PERMILLE: u64 = 10;

const _: () = assert!(REGION_SIZE.is_multiple_of(BLOCK_SIZE));
const _: () = assert!(MAX_REQUEST_BLOCKS as u64 == REGION_BLOCKS);
const _: () = assert!(LEASE_RENEW_MS * 4 < LEASE_MS);
const _: () = assert!(MAX_MIRROR_SIZE / REGION_SIZE <= u32::MAX as u64);
