//! Derives volumes and in-sync sets from the labels of replicas.
//!
//! The survivors of an eviction store the new set before any write is acknowledged without the
//! evicted replica (R2). The newest stored set is therefore current, unless a replica that is
//! missing stored a newer one.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use node_metadata::placement::check_spec;
use node_store::replica::superblock::Superblock;
use node_store::store::offline::Label;
use proto_base::catalogue::Catalogue;
use proto_base::id::{MirrorId, ReplicaId, SetVersion, VolumeId};
use proto_cluster::cluster::{
    EncryptionOptions, InSyncSet, ScsiOptions, VolumeOptions, VolumeSpec,
};

/// Something that carries a replica's label.
pub trait Labelled {
    fn label(&self) -> &Label;

    fn superblock(&self) -> &Superblock {
        &self.label().superblock
    }

    fn id(&self) -> ReplicaId {
        self.superblock().ids.replica
    }

    /// False for a replica that has lost its snapshot area or its catalogue, and for a recreated
    /// replica or a replacement that is still being filled. These lack data that they do not know
    /// of.
    fn has_data(&self) -> bool {
        !self.superblock().rebuilt
    }
}

/// The replicas that were found of one volume.
#[derive(Debug)]
pub struct FoundVolume<'a, T> {
    /// By mirror, newest first. Of two copies of one replica, only the newer is listed.
    mirrors: BTreeMap<MirrorId, Vec<&'a T>>,
}

impl<T> Default for FoundVolume<'_, T> {
    fn default() -> Self {
        Self {
            mirrors: BTreeMap::new(),
        }
    }
}

/// Groups replicas by volume.
pub fn volumes<T: Labelled>(replicas: &[T]) -> BTreeMap<VolumeId, FoundVolume<'_, T>> {
    let mut sorted: Vec<&T> = replicas.iter().collect();
    sorted.sort_by_key(|replica| {
        let copy = replica.superblock();
        Reverse((
            copy.set.version,
            copy.kept_epoch,
            copy.set.clean,
            copy.generation,
        ))
    });
    let mut volumes = BTreeMap::new();
    for replica in sorted {
        let ids = replica.superblock().ids;
        let volume = volumes.entry(ids.volume).or_insert_with(|| FoundVolume {
            mirrors: BTreeMap::new(),
        });
        let mirror: &mut Vec<&T> = volume.mirrors.entry(ids.mirror).or_default();
        if mirror.iter().all(|known| known.id() != ids.replica) {
            mirror.push(replica);
        }
    }
    volumes
}

impl<'a, T: Labelled> FoundVolume<'a, T> {
    /// All of its replicas.
    pub fn replicas(&self) -> impl Iterator<Item = &'a T> {
        self.mirrors.values().flatten().copied()
    }

    /// The replicas of one mirror, newest first.
    pub fn mirror(&self, id: MirrorId) -> &[&'a T] {
        self.mirrors.get(&id).map_or(&[], Vec::as_slice)
    }

    /// The volume's shape and logical block size, with the largest size and the newest keys that a
    /// descriptor has. The descriptors do not record the other settings, so those have their
    /// defaults. `None` without a valid descriptor.
    pub fn spec(&self) -> Option<VolumeSpec> {
        let encryption = self.keys();
        let specs = self
            .replicas()
            .filter_map(|replica| replica.label().volume.as_ref())
            .map(|volume| VolumeSpec {
                name: volume.name.clone(),
                size: volume.size_bytes,
                replicas: volume.replicas,
                stripes: volume.stripe_width,
                chunk_size: volume.chunk_bytes,
                min_in_sync: VolumeSpec::DEFAULT_MIN_IN_SYNC,
                write_cache: VolumeSpec::DEFAULT_WRITE_CACHE,
                export: None,
                options: VolumeOptions {
                    encryption: encryption.clone(),
                    scsi: ScsiOptions {
                        logical_block_bytes: Some(volume.logical_block_bytes)
                            .filter(|bytes| *bytes != 0),
                        ..Default::default()
                    },
                    ..Default::default()
                },
            });
        specs
            .filter(|spec| check_spec(spec).is_ok())
            .min_by_key(|spec| Reverse(spec.size))
    }

    /// The newest keys in any descriptor. The volume is plain only if no descriptor has keys.
    pub fn keys(&self) -> EncryptionOptions {
        let keys = self
            .replicas()
            .filter_map(|replica| Some(&replica.label().volume.as_ref()?.encryption));
        keys.max_by_key(|keys| (keys.is_encrypted(), keys.generation))
            .cloned()
            .unwrap_or_default()
    }

    /// The newest catalogue of any replica. Raft has committed it (S1).
    #[doc(hidden)]
    pub fn catalogue(&self) -> Option<&'a Catalogue> {
        self.replicas()
            .filter_map(|replica| replica.label().catalogue.as_ref())
            .max_by_key(|it| it.version)
    }

    /// The mirror at a position of the stripe, if a descriptor names it.
    pub fn mirror_at(&self, position: u32) -> Option<MirrorId> {
        let is_there = |replica: &&T| {
            replica
                .label()
                .volume
                .as_ref()
                .is_some_and(|it| it.stripe_position == position)
        };
        self.replicas()
            .find(is_there)
            .map(|replica| replica.superblock().ids.mirror)
    }
}

/// Which replicas of a mirror have its newest data.
#[derive(Debug)]
pub struct Standing<'a, T> {
    /// The version of the newest known in-sync set.
    pub version: SetVersion,
    /// Its members that were found, newest first.
    pub in_sync: Vec<&'a T>,
    /// Its members that were not found, or that have lost their data.
    pub missing: Vec<ReplicaId>,
    /// The other replicas that hold data, newest first. They have missed writes.
    pub stale: Vec<&'a T>,
}

/// Judges a mirror's replicas, which are given newest first. `committed` is the set in the
/// metadata, if there is any.
pub fn standing<'a, T: Labelled>(
    found: &[&'a T],
    committed: Option<&InSyncSet>,
) -> Standing<'a, T> {
    let stored = found
        .first()
        .map(|replica| &replica.superblock().set)
        .map(|set| (set.version, &set.members));
    let sets = stored
        .into_iter()
        .chain(committed.map(|set| (set.version, &set.members)));
    let (version, members) = sets
        .max_by_key(|(version, _)| *version)
        .map_or((SetVersion(0), &[][..]), |(v, m)| (v, m));
    let usable = found.iter().copied().filter(|replica| replica.has_data());
    // No set is stored until the volume is first opened, and until then all replicas are empty.
    let (in_sync, stale): (Vec<&T>, _) =
        usable.partition(|replica| members.is_empty() || members.contains(&replica.id()));
    let missing = members
        .iter()
        .copied()
        .filter(|id| in_sync.iter().all(|replica| replica.id() != *id))
        .collect();
    Standing {
        version,
        in_sync,
        missing,
        stale,
    }
}
