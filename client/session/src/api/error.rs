//! The errors of the client library.

use std::time::Duration;

use client_block::block::SECTOR;
use client_control::control::ControlError;
use proto_cluster::cluster::{ObjectKind, Refusal};

use super::MAX_TRANSFER_BYTES;

/// Why a call failed. The variants are grouped by what the caller can do next.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    // The cluster or the volume is not available. Remove the cause and try again.
    /// The configuration file or the member addresses are unusable.
    #[error("{0}")]
    Config(String),
    /// No leader responded in time: the members are unreachable, or most of them are down.
    #[error("the cluster is unreachable or has no quorum ({detail}); check `cluster status`")]
    NoQuorum { detail: String },
    /// No volume has this name.
    #[error("there is no volume {volume}; `cluster list-volumes` shows what exists")]
    UnknownVolume { volume: String },
    /// The volume has no snapshot of this name.
    #[error(
        "volume {volume} has no snapshot {snapshot}; `cluster list-snapshots {volume}` shows what exists"
    )]
    UnknownSnapshot { volume: String, snapshot: String },
    /// The snapshot is still being taken. Here and below, `snapshot` is `VOLUME@NAME`.
    #[error(
        "snapshot {snapshot} is not complete yet; try again, and check `cluster status` if it stays pending"
    )]
    SnapshotPending { snapshot: String },
    /// No replica of a mirror that the request needs has served anything for this long. The
    /// snapshot stays open.
    #[error("no replica that holds {snapshot} has responded for {} s; `cluster status` shows which nodes are down", waited.as_secs())]
    SnapshotUnreachable { snapshot: String, waited: Duration },
    /// The volume has another owner: `gateway` if it is `exported`, or else the gateway that runs a
    /// verify or a scrub, or another client.
    #[error("volume {volume} is open on {gateway} and can have only one owner; {}", in_use_hint(volume, *exported))]
    InUse {
        volume: String,
        gateway: String,
        exported: bool,
    },
    /// The volume is encrypted, and [`open`](super::Client::open) has no key.
    #[error("volume {volume} is encrypted, so it can be opened only with a key")]
    Locked { volume: String },
    /// A key was given, but the metadata says that the volume is plain or has another key. Nothing
    /// was written.
    #[error(
        "the cluster says that volume {volume} is not encrypted with this key; check `cluster show-volume {volume}`"
    )]
    KeyMismatch { volume: String },
    /// The secret opens none of the volume's key slots.
    #[error("cannot unlock volume {volume}: {cause}")]
    Key {
        volume: String,
        cause: client_engine::crypt::KeyError,
    },
    /// Below feature level 4 a session is opened in the name of a running gateway, and none is
    /// running.
    #[error(
        "no gateway is up, and below feature level 4 a session needs one; start a gateway, or run `cluster finish-upgrade`"
    )]
    NoGateway,
    /// The session opened, but the volume did not start serving. The session was closed again.
    #[error("volume {volume} is not serving after {} s; `cluster status` shows which replicas are down", waited.as_secs())]
    NotServing { volume: String, waited: Duration },
    /// The cluster refused for another reason, or sent an invalid response.
    #[error("{0}")]
    Cluster(String),
    /// The volume's thread could not start, or it panicked.
    #[error("the volume's thread failed: {0}")]
    Thread(String),

    // The request was invalid and had no effect.
    /// The range extends past the end of the volume.
    #[error("{len} bytes at offset {offset} extend past the end of the volume ({size} bytes)")]
    OutOfRange { offset: u64, len: u64, size: u64 },
    /// The offset or the length is not a multiple of [`SECTOR`].
    #[error("offset {offset} and length {len} must both be multiples of {SECTOR} bytes")]
    Misaligned { offset: u64, len: u64 },
    /// A read or write is longer than [`MAX_TRANSFER_BYTES`].
    #[error("a transfer of {len} bytes exceeds the limit of {MAX_TRANSFER_BYTES}; split it")]
    TooLarge { len: u64 },

    // The request failed. The volume stays open.
    /// The 4 KiB block at this byte offset is bad on every in-sync replica (R10).
    #[error(
        "the block at offset {offset} is unreadable on every in-sync replica; overwrite it to repair it"
    )]
    Medium { offset: u64 },
    /// The replicas could not perform the write or flush. The contents of a written range are
    /// undefined.
    #[error(
        "the replicas could not complete the write; check `cluster status` and the nodes' logs"
    )]
    WriteFailed,
    /// The last in-sync replica has run out of space.
    #[error("no space is left for the last in-sync replica; free space in its pool")]
    NoSpace,
    /// Completed but unflushed writes were lost with the caches of all replicas (R9). Every later
    /// flush through this session fails in the same way.
    #[error(
        "unflushed writes were lost with the caches of all replicas; reopen the volume and write them again"
    )]
    WritesLost,

    // The snapshot, or a part of it, is lost.
    /// The 4 KiB block at this byte offset is bad on every in-sync replica (R10), or lies in a
    /// damaged origin.
    #[error(
        "the block at offset {offset} of {snapshot} is unreadable on every in-sync replica; use another snapshot"
    )]
    SnapshotMedium { snapshot: String, offset: u64 },
    /// A forced recovery has lost some of the snapshot's blocks.
    #[error(
        "snapshot {snapshot} has lost blocks in a forced recovery, and cannot be read; use another snapshot"
    )]
    SnapshotDamaged { snapshot: String },
    /// The snapshot or its volume was deleted after it was opened.
    #[error(
        "snapshot {snapshot} has been deleted; `cluster lock-snapshot` protects a snapshot while it is read"
    )]
    SnapshotDeleted { snapshot: String },

    // The session has ended. Writes that were in flight may or may not have taken effect.
    /// Another owner has opened the volume and fenced this session (R1), or a borrowed volume has
    /// returned to its gateway because the lease lapsed.
    #[error("volume {volume} was taken over by another owner; open it again when it is free")]
    Superseded { volume: String },
    /// The volume stopped for a reason that needs an operator (R8).
    #[error("volume {volume} has stopped: {reason}")]
    Stopped { volume: String, reason: String },
    /// The final flush did not finish in time.
    #[error("volume {volume} did not close within {} s, so unflushed writes may not be durable; check `cluster status`", waited.as_secs())]
    CloseTimedOut { volume: String, waited: Duration },
    /// [`close`](super::VolumeHandle::close) was called on this handle or on a clone of it.
    #[error("the volume is closed")]
    Closed,
}

fn in_use_hint(volume: &str, exported: bool) -> String {
    if exported {
        format!("`cluster unexport-volume {volume}` closes it there")
    } else {
        "wait until the client, verify or scrub that uses it has finished".to_owned()
    }
}

impl From<ControlError> for Error {
    fn from(error: ControlError) -> Self {
        match error {
            ControlError::NoAnswer { .. } => Self::NoQuorum {
                detail: error.to_string(),
            },
            ControlError::Refused(Refusal::NotFound {
                kind: ObjectKind::Volume,
                name,
            }) => Self::UnknownVolume { volume: name },
            ControlError::Refused(Refusal::InUse {
                volume, gateway, ..
            }) => Self::InUse {
                volume,
                gateway,
                exported: false,
            },
            other => Self::Cluster(other.to_string()),
        }
    }
}
