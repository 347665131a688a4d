//! A volume's catalogue: the tree of its layers, its snapshots and its origin. Raft, the session's
//! owner and every replica hold the same catalogue. `docs/design/snapshots.md` states the rules S1
//! to S12.
//!
//! Every write carries a *generation*. A *layer* holds the generations between two neighbouring
//! snapshots, and is named by the highest of them. The *head* takes writes, and all other layers
//! are frozen. The *root* holds generation 0.

mod edit;
#[cfg(test)]
mod tests;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::id::{ClusterId, Epoch, Generation, VolumeId};
use crate::{Labels, is_default};

/// The longest encoded catalogue, in bytes. A replica has this much room for each copy.
pub const MAX_CATALOGUE_BYTES: usize = 380 << 10;
/// Most frozen layers of a volume. Deleted snapshots that are still needed count too.
pub const MAX_SNAPSHOTS: usize = 1024;
/// The longest chain of clones of clones.
pub const MAX_ORIGINS: usize = 8;

/// The layers of a volume. The default is that of a volume that has never had a snapshot or an
/// origin.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Catalogue {
    /// Rises with every change. Version 0 is never sent to a replica.
    pub version: u64,
    /// In ascending order, so the root is first and the head is last.
    pub layers: Vec<Layer>,
    /// The snapshot that supplies the blocks that are absent in every layer.
    #[serde(default, skip_serializing_if = "is_default")]
    pub origin: Option<Origin>,
    /// Set while the origin is a backup (B8). The origin then names no volume.
    #[serde(default, skip_serializing_if = "is_default")]
    pub backup: Option<Box<BackupOrigin>>,
    /// The version at which the root received the last of the origin's blocks, or 0.
    #[serde(default, skip_serializing_if = "is_default")]
    pub flattened: u64,
    #[serde(default, skip_serializing_if = "is_default")]
    pub pending: Option<Pending>,
}

/// The writes between two neighbouring snapshots.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Layer {
    /// Ascending ranges of generations, each as its first and its last. A rollback leaves a gap.
    pub generations: Vec<(Generation, Generation)>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub parent: Option<Generation>,
    /// The catalogue version that froze the layer; `None` for the head.
    #[serde(default, skip_serializing_if = "is_default")]
    pub frozen: Option<u64>,
    /// A forced recovery has lost some of its blocks.
    #[serde(default, skip_serializing_if = "is_default")]
    pub damaged: bool,
    /// `None` for the head, and for a deleted snapshot that clones or several children still need
    /// (S9).
    #[serde(default, skip_serializing_if = "is_default")]
    pub snapshot: Option<Snapshot>,
    /// The number of volumes whose origin it is.
    #[serde(default, skip_serializing_if = "is_default")]
    pub clones: u32,
}

/// What users know about a frozen layer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Snapshot {
    pub name: String,
    /// The volume's size when the snapshot was taken, in bytes.
    pub size: u64,
    /// The leader's wall clock.
    pub unix_ms: u64,
    /// The snapshot cannot be deleted before this time.
    #[serde(default, skip_serializing_if = "is_default")]
    pub keep_until_unix_ms: Option<u64>,
    /// The volume's schedule took it, and may delete it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub scheduled: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    pub labels: Labels,
}

/// A snapshot of another volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    pub volume: VolumeId,
    pub layer: Generation,
    /// The snapshot's size in bytes. Blocks beyond it read as zeroes.
    pub size: u64,
    /// The owner is to copy the origin's blocks into the root (S11).
    #[serde(default, skip_serializing_if = "is_default")]
    pub flatten: bool,
}

/// One volume of a backup, as the origin of a live restore (B8).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupOrigin {
    /// The repository's name in this cluster.
    pub repository: String,
    /// The cluster that made the backup.
    pub cluster: ClusterId,
    pub id: Uuid,
    /// The volume's position in the backup.
    pub position: u32,
    /// The backup's name in its repository, for people.
    pub name: String,
    /// Limits the background copy. The hosts' reads are not limited.
    #[serde(default, skip_serializing_if = "is_default")]
    pub bytes_per_second: Option<u64>,
}

impl std::fmt::Display for BackupOrigin {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&crate::text::printable(&format!(
            "{}/{}",
            self.repository, self.name
        )))
    }
}

/// A change that waits for the owner to make it durable on every in-sync replica (S3).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pending {
    /// The catalogue version that began it.
    pub version: u64,
    pub work: Work,
}

/// The kinds of [`Pending`] changes. A session with a higher epoch than `epoch` cancels one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Work {
    /// The session `epoch` writes to `layer` until it switches to the head (S2).
    Snapshot {
        layer: Generation,
        epoch: Epoch,
        group: Option<Group>,
    },
    /// A rollback has frozen `layer` while the volume was closed. Any session may complete it
    /// (S10).
    Rollback { layer: Generation },
    /// The session `epoch` has copied all of the origin's blocks (S11).
    Flatten { epoch: Epoch },
}

/// Snapshots of several volumes that are taken at one moment (S4).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Group {
    pub id: Uuid,
    /// How long an owner holds replies while it waits for the others to switch.
    pub hold_ms: u32,
}

/// What a session's owner tells the cluster. `version` is that of the [`Pending`] change, except in
/// `Stored`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Report {
    /// Every live replica has stored this catalogue version.
    Stored { version: u64 },
    /// The owner can switch. It waits until all owners of the group can (S4).
    Ready { version: u64 },
    /// The owner has switched. It holds replies until all owners of the group have (S4).
    Switched { version: u64 },
    /// The change is durable on every in-sync replica, and their watermarks cover it (S3).
    Sealed { version: u64 },
    /// The change must be cancelled.
    Failed {
        version: u64,
        cause: Failure,
        /// A disk error is the true cause, and `cause` is for older programs. Raft stores it from
        /// feature level 5.
        #[serde(default, skip_serializing_if = "is_default")]
        is_disk_error: bool,
    },
    /// No in-sync replica of some mirror has a higher watermark, although the catalogue needs one.
    Damaged { watermark: u64 },
    /// Every block of the origin is in the root (S11).
    Filled,
    /// How far a live restore has come, and why it cannot go on. No decision depends on it.
    Restoring {
        done_bytes: u64,
        failure: Option<String>,
    },
}

/// Why a pending change was cancelled.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Failure {
    #[error("a replica's pool has no room for a snapshot area")]
    NoSpace,
    #[error("a replica has layout 3, which cannot hold snapshots")]
    OldLayout,
    #[error("the volume lost unflushed writes meanwhile")]
    CacheLost,
    #[error("the other volumes of the group did not switch in time")]
    GroupTimedOut,
    #[error("the volume's session ended meanwhile")]
    SessionEnded,
    #[error("the volume's owner did not complete it in time")]
    TimedOut,
}

/// Why bytes are no catalogue.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid catalogue: {0}")]
pub struct BadCatalogue(String);

impl Default for Catalogue {
    fn default() -> Self {
        Self {
            version: 0,
            layers: vec![Layer::head(Generation(0), None)],
            origin: None,
            backup: None,
            flattened: 0,
            pending: None,
        }
    }
}

impl Layer {
    fn head(generation: Generation, parent: Option<Generation>) -> Self {
        let generations = vec![(generation, generation)];
        Self {
            generations,
            parent,
            frozen: None,
            damaged: false,
            snapshot: None,
            clones: 0,
        }
    }

    /// The layer's name: its highest generation.
    pub fn id(&self) -> Generation {
        self.generations.last().expect("a layer has a generation").1
    }

    pub fn contains(&self, generation: Generation) -> bool {
        self.generations
            .iter()
            .any(|(first, last)| (*first..=*last).contains(&generation))
    }
}

impl Pending {
    /// The layer that it freezes.
    pub fn layer(&self) -> Option<Generation> {
        match self.work {
            Work::Snapshot { layer, .. } | Work::Rollback { layer } => Some(layer),
            Work::Flatten { .. } => None,
        }
    }

    /// The only session that may complete it, if there is such a limit.
    pub fn epoch(&self) -> Option<Epoch> {
        match self.work {
            Work::Snapshot { epoch, .. } | Work::Flatten { epoch } => Some(epoch),
            Work::Rollback { .. } => None,
        }
    }

    pub fn group(&self) -> Option<Group> {
        if let Work::Snapshot { group, .. } = self.work {
            group
        } else {
            None
        }
    }
}

impl Catalogue {
    pub fn root(&self) -> &Layer {
        &self.layers[0]
    }

    pub fn head(&self) -> &Layer {
        self.layers.last().expect("a catalogue has a head")
    }

    /// The position in [`Self::layers`] of the layer with this name.
    pub fn position(&self, id: Generation) -> Option<usize> {
        self.layers.binary_search_by_key(&id, Layer::id).ok()
    }

    pub fn layer(&self, id: Generation) -> Option<&Layer> {
        self.position(id).map(|at| &self.layers[at])
    }

    /// The layer that a generation belongs to. That of a deleted branch belongs to none.
    pub fn layer_of(&self, generation: Generation) -> Option<&Layer> {
        self.layers
            .iter()
            .rev()
            .find(|layer| layer.contains(generation))
    }

    /// The layers that have a snapshot, oldest first. The newest may be pending.
    pub fn snapshots(&self) -> impl DoubleEndedIterator<Item = (&Layer, &Snapshot)> {
        self.layers
            .iter()
            .filter_map(|layer| Some((layer, layer.snapshot.as_ref()?)))
    }

    pub fn named(&self, name: &str) -> Option<(&Layer, &Snapshot)> {
        self.snapshots().find(|(_, snapshot)| snapshot.name == name)
    }

    pub fn children(&self, id: Generation) -> impl Iterator<Item = &Layer> {
        self.layers
            .iter()
            .filter(move |layer| layer.parent == Some(id))
    }

    pub fn is_pending(&self, id: Generation) -> bool {
        self.pending
            .is_some_and(|pending| pending.layer() == Some(id))
    }

    /// The generation that a session writes first. A pending snapshot of another session was
    /// cancelled when this one opened.
    pub fn first_generation(&self) -> Generation {
        match self.pending.map(|pending| pending.work) {
            Some(Work::Snapshot { layer, .. }) => layer,
            _ => self.head().id(),
        }
    }

    /// Whether a replica with this watermark holds all of a layer. The root changes until a
    /// flattening has ended.
    pub fn is_covered(&self, layer: &Layer, watermark: u64) -> bool {
        layer.frozen.is_some_and(|frozen| frozen <= watermark) && self.flattened <= watermark
    }

    /// The watermark that every in-sync replica has, unless a recovery was forced (S7).
    pub fn sealed(&self) -> u64 {
        let complete = self
            .layers
            .iter()
            .filter(|layer| !layer.damaged && !self.is_pending(layer.id()));
        complete
            .filter_map(|layer| layer.frozen)
            .fold(self.flattened, u64::max)
    }

    /// The catalogue as JSON.
    pub fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("plain values")
    }

    /// # Errors
    /// The bytes are too long, are not such JSON, or fail [`Self::check`].
    pub fn decode(bytes: &[u8]) -> Result<Self, BadCatalogue> {
        if bytes.len() > MAX_CATALOGUE_BYTES {
            return Err(BadCatalogue(format!(
                "{} bytes, at most {MAX_CATALOGUE_BYTES}",
                bytes.len()
            )));
        }
        let catalogue: Self =
            serde_json::from_slice(bytes).map_err(|error| BadCatalogue(error.to_string()))?;
        catalogue.check()?;
        Ok(catalogue)
    }

    /// Checks what the other methods rely on.
    ///
    /// # Errors
    /// The first rule that is broken.
    pub fn check(&self) -> Result<(), BadCatalogue> {
        let require = |holds: bool, rule: &str| {
            if holds {
                Ok(())
            } else {
                Err(BadCatalogue(rule.to_owned()))
            }
        };
        require(
            (1..=MAX_SNAPSHOTS + 1).contains(&self.layers.len()),
            "it has too many layers, or none",
        )?;
        let is_ordered =
            |layer: &Layer| !layer.generations.is_empty() && layer.generations.is_sorted();
        require(
            self.layers.iter().all(is_ordered),
            "a layer's generations are missing or unsorted",
        )?;
        let mut ranges: Vec<_> = self
            .layers
            .iter()
            .flat_map(|layer| layer.generations.iter().copied())
            .collect();
        ranges.sort_unstable();
        let are_disjoint = ranges.iter().all(|(first, last)| first <= last)
            && ranges.is_sorted_by(|a, b| a.1 < b.0);
        require(are_disjoint, "ranges of generations overlap")?;
        require(
            self.layers.is_sorted_by_key(Layer::id),
            "the layers are unsorted",
        )?;
        require(
            self.root().parent.is_none() && self.root().contains(Generation(0)),
            "the root is missing",
        )?;
        let follows_parent = |layer: &Layer| {
            layer.parent.is_some_and(|parent| {
                parent < layer.generations[0].0 && self.layer(parent).is_some()
            })
        };
        require(
            self.layers[1..].iter().all(follows_parent),
            "a layer has no older parent",
        )?;
        let head = self.head().id();
        let is_frozen = |layer: &Layer| layer.frozen.is_some_and(|frozen| frozen <= self.version);
        require(
            self.layers
                .iter()
                .all(|layer| is_frozen(layer) != (layer.id() == head)),
            "a layer is wrongly frozen",
        )?;
        let pending = self.pending.and_then(|pending| pending.layer());
        require(
            pending.is_none_or(|id| id != head && self.layer(id).is_some()),
            "the pending layer is missing",
        )?;
        require(
            self.backup.is_none() || self.origin.is_some(),
            "it has a backup but no origin",
        )?;
        require(
            head.0 < u32::MAX && self.version < u64::MAX / 2,
            "a number is out of range",
        )
    }
}
