//! Which volume a name stands for, and which cluster an id. Clusters choose their names
//! independently, and reuse them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use proto_base::id::{ClusterId, VolumeId};
use proto_base::text::printable;
use proto_cluster::cluster::{Namesakes, short_id};
use proto_cluster::wall_clock::utc;

use crate::format::names::{BACKUPS, COMPACTED, HOLDS, Name, PACKS};
use crate::{Backup, Error, Listing, Repository, VolumeRecord};

/// A refusal lists no more volumes than this, the most recent first.
const MAX_LISTED_VOLUMES: usize = 8;

/// One volume of a backup, with its position in the backup.
pub(crate) type Entry<'a> = (&'a Arc<Backup>, usize, &'a VolumeRecord);

/// The lineage that `name` stands for. `entries` has the backups that fit the name, in the order of
/// upload.
///
/// # Errors
/// [`Error::Invalid`] if the name fits several volumes, unless the last of them has replaced all
/// others.
pub(crate) fn lineage_of(name: &str, entries: &[Entry<'_>]) -> Result<Option<VolumeId>, Error> {
    let Some(&(_, _, last)) = entries.last() else {
        return Ok(None);
    };
    let start = entries
        .iter()
        .rposition(|entry| entry.2.lineage != last.lineage)
        .map_or(0, |at| at + 1);
    let (earlier, current) = entries.split_at(start);
    let mut volumes: BTreeMap<VolumeId, Vec<Entry<'_>>> = BTreeMap::new();
    for entry in earlier {
        volumes.entry(entry.2.lineage).or_default().push(*entry);
    }
    if !volumes.contains_key(&last.lineage)
        && volumes.values().all(|older| replaces(current[0], older))
    {
        return Ok(Some(last.lineage));
    }
    volumes
        .entry(last.lineage)
        .or_default()
        .extend_from_slice(current);
    let mut newest: Vec<Entry<'_>> = Vec::new();
    for backups in volumes.values() {
        newest.extend(
            backups
                .iter()
                .copied()
                .max_by_key(|entry| entry.2.snapshot.unix_ms),
        );
    }
    newest.sort_by_key(|entry| std::cmp::Reverse(entry.2.snapshot.unix_ms));
    let listed: Vec<String> = newest
        .iter()
        .copied()
        .take(MAX_LISTED_VOLUMES)
        .map(describe)
        .collect();
    Err(Error::Invalid(format!(
        "the name {} fits {} volumes: {}; write a volume's id in place of its name",
        printable(name),
        newest.len(),
        listed.join(", ")
    )))
}

/// Whether the volume of this first backup has taken over the name of an older volume. A marker
/// does not say where a volume came from, so the volume must be in the same cluster, and have the
/// key, the block size and the room of a restored copy. A provisioner replaces only its own volumes.
fn replaces(first: Entry<'_>, older: &[Entry<'_>]) -> bool {
    let new = &first.2.spec;
    let may_be_source = |entry: &Entry<'_>| {
        let old = &entry.2.spec;
        old.size <= new.size
            && old.options.encryption.key_id == new.options.encryption.key_id
            && old.options.scsi.block_bytes() == new.options.scsi.block_bytes()
    };
    older.last().is_some_and(|entry| {
        entry.0.cluster == first.0.cluster && !has_other_owner(first.2, entry.2)
    }) && older.iter().any(may_be_source)
}

/// Whether `volume` is a provisioner's, and `other` is not that provisioner's.
fn has_other_owner(volume: &VolumeRecord, other: &VolumeRecord) -> bool {
    volume.owner.is_some() && volume.owner != other.owner
}

impl Listing {
    /// Whether other volumes have the name of the volume at this position of a backup.
    pub fn namesakes(&self, backup: &Backup, position: usize) -> Namesakes {
        let volume = &backup.volumes[position];
        let mut namesakes = Namesakes::Unique;
        let mut seen = BTreeSet::from([volume.lineage]);
        for (other, _, record) in self.volumes().rev() {
            if record.spec.name != volume.spec.name || !seen.insert(record.lineage) {
                continue;
            }
            if other.cluster == backup.cluster && has_other_owner(volume, record) {
                return Namesakes::OtherOwner;
            }
            namesakes = Namesakes::Shared;
        }
        namesakes
    }
}

fn describe((backup, position, record): Entry<'_>) -> String {
    let mut volume = short_id(record.id.0);
    if let Some(owner) = &record.owner {
        volume = format!("{volume} of provisioner {}", printable(owner));
    }
    let taken = utc(record.snapshot.unix_ms);
    format!(
        "{volume} in cluster {} (newest backup {} of {taken})",
        backup.cluster,
        backup.name(position)
    )
}

impl Repository {
    /// The cluster with objects here whose id is `text`, or begins with it.
    ///
    /// # Errors
    /// [`Error::Invalid`] unless there is exactly one, and those of the store.
    pub async fn find_cluster(&self, text: &str) -> Result<ClusterId, Error> {
        let objects = self.store.list(BACKUPS).await?;
        let clusters: BTreeSet<ClusterId> = objects
            .iter()
            .filter_map(|it| Some(Name::parse(&it.path)?.0))
            .collect();
        let digits = text.replace('-', "").to_ascii_lowercase();
        let found: Vec<ClusterId> = clusters
            .iter()
            .copied()
            .filter(|it| it.0.simple().to_string().starts_with(&digits))
            .collect();
        if let [cluster] = found[..] {
            return Ok(cluster);
        }
        // A cluster that has never finished a backup has no marker.
        if let Ok(cluster) = text.parse::<ClusterId>() {
            for kind in [HOLDS, PACKS, COMPACTED] {
                if !self.objects(kind, cluster).await?.is_empty() {
                    return Ok(cluster);
                }
            }
        }
        let known: Vec<String> = clusters.iter().map(ClusterId::to_string).collect();
        let known = if known.is_empty() {
            "none".to_owned()
        } else {
            known.join(", ")
        };
        let cause = if found.is_empty() {
            "no cluster"
        } else {
            "more than one cluster"
        };
        Err(Error::Invalid(format!(
            "{cause} in the repository has the id {}; it has {known}",
            printable(text)
        )))
    }
}
