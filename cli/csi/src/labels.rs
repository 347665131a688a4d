//! The labels in which the driver keeps its state. Raft stores them, so every driver reads the same
//! values.

use cli_api::volumes::Volume;

/// The name that Kubernetes gave a volume, a snapshot or a group snapshot.
pub const NAME: &str = "csi/name";
/// A digest of the request that created the volume. It tells a repeated request from a conflicting
/// one.
pub const REQUEST: &str = "csi/request";
/// [`BLANK`] or [`FORMATTING`]. A volume without this label may hold data, and is never formatted.
pub const CONTENTS: &str = "csi/contents";
/// No pod has used the volume.
pub const BLANK: &str = "blank";
/// No pod has used the volume, and a worker has begun to format it.
pub const FORMATTING: &str = "formatting";
/// [`UNREPLAYED`] or [`REPLAYED`], on a copy of a file system that is only ever mounted read-only.
pub const JOURNAL: &str = "csi/journal";
/// No worker has mounted the copy yet.
pub const UNREPLAYED: &str = "unreplayed";
pub const REPLAYED: &str = "replayed";
/// A Kubernetes Secret holds the volume's key, so the driver unlocks it.
pub const ENCRYPTED: &str = "csi/encrypted";
/// Kubernetes has deleted the volume. It remains only for its snapshots.
pub const DELETED: &str = "csi/deleted";
/// A snapshot that belongs to the group snapshot with this id.
pub const GROUP: &str = "csi/group";
/// A snapshot that exists only until the clone with this name does.
pub const FOR_CLONE: &str = "csi/for-clone";
/// The start of a key that ends with a digest of an admitted initiator's name. The value is its
/// worker's name.
pub const WORKER_PREFIX: &str = "csi/worker.";
/// The start of a key that ends with a digest of the name of a share's worker. The value has that
/// worker's addresses.
pub const CLIENT_PREFIX: &str = "csi/nfs.";
pub const CLAIM: &str = "kubernetes.io/claim";
pub const NAMESPACE: &str = "kubernetes.io/namespace";

/// Whether the volume remains only for its snapshots.
pub fn is_deleted(volume: &Volume) -> bool {
    volume.labels.contains_key(DELETED)
}
