//! The data plane of a storage node: the replica protocol's server, and the replicas behind it.
//!
//! ```text
//! accept ─► Hello handshake ─► the data thread that owns the volume
//!                               │ connection: frames in, replies out
//!                               ▼
//!                             shard: replica cores ─► disks (store::Engine), peers (copies to other nodes)
//! ```
//!
//! - [`plane`]: starts and stops the data plane, and creates, opens and deletes replicas;
//! - [`pool`]: where replicas are kept: directories, LVM, memory;
//! - [`shard`]: one data thread: its replicas, their connections, their disks;
//! - [`channel`]: one connection: frames in, replies out;
//! - [`server`]: accepts connections and reads their handshake; `trust`: who may connect;
//! - `budget`: when background work may use a disk; `shared_budget`: its driver for all threads;
//! - [`presence`]: when each gateway was last heard, and which replicas are intact;
//! - [`peer`]: copies to other nodes; [`copy_window`]: their timeouts;
//! - [`matcher`]: joins the headers and payloads of relayed writes; `forward`: sends payloads on to
//!   other nodes.
//!
//! A volume's replicas and connections live on one thread. A small request that the page cache can
//! serve is answered in the wake-up that received it. While that thread is saturated, mirror threads
//! run its replicas, and worker threads move the bytes of large requests.

#[doc(hidden)]
pub mod budget;
pub mod channel;
pub mod copy_window;
mod forward;
pub mod matcher;
pub mod peer;
pub mod plane;
pub mod pool;
pub mod presence;
pub mod server;
pub mod shard;
mod shared_budget;
mod trust;

pub use plane::{
    DataConfig, DataPlane, PoolPlace, PoolSpec, PoolStat, ReplicaProblem, ReplicaSpec,
    ReplicaState, ReplicaStatus, StartError,
};
pub use trust::Trust;

use proto_base::id::VolumeId;
use proto_frame::frame::sharing;

/// The data thread that owns a volume, or that a shared link names.
pub(crate) fn thread_of(volume: VolumeId, threads: usize) -> usize {
    if let Some(thread) = sharing::named_thread(volume) {
        return thread as usize % threads;
    }
    let (high, low) = volume.0.as_u64_pair();
    ((high ^ low).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 33) as usize % threads
}

/// Milliseconds on a monotonic clock that keeps running during suspend (R3).
pub(crate) fn now_ms() -> u64 {
    let t = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
    t.tv_sec as u64 * 1000 + t.tv_nsec as u64 / 1_000_000
}
