//! Which volume a name stands for. Clusters choose their names independently, and reuse them.

use std::collections::BTreeMap;
use std::sync::Arc;

use proto::cluster::short_id;
use proto::id::VolumeId;
use proto::text::printable;
use proto::wall_clock::utc;

use crate::{Backup, Error, VolumeRecord};

/// A refusal lists no more volumes than this, the most recent first.
const MAX_LISTED_VOLUMES: usize = 8;

/// One volume of a backup, with its position in the backup.
pub(crate) type Entry<'a> = (&'a Arc<Backup>, usize, &'a VolumeRecord);

/// The lineage that `name` stands for. `entries` has the backups that fit the name, in the order of upload.
///
/// # Errors
/// [`Error::Invalid`] if the name fits several volumes, unless the last of them has replaced all others.
pub(crate) fn lineage_of(name: &str, entries: &[Entry<'_>]) -> Result<Option<VolumeId>, Error> {
    let Some(&(_, _, last)) = entries.last() else { return Ok(None) };
    let start = entries.iter().rposition(|entry| entry.2.lineage != last.lineage).map_or(0, |at| at + 1);
    let (earlier, current) = entries.split_at(start);
    let mut volumes: BTreeMap<VolumeId, Vec<Entry<'_>>> = BTreeMap::new();
    for entry in earlier {
        volumes.entry(entry.2.lineage).or_default().push(*entry);
    }
    if !volumes.contains_key(&last.lineage) && volumes.values().all(|older| replaces(current[0], older)) {
        return Ok(Some(last.lineage));
    }
    volumes.entry(last.lineage).or_default().extend_from_slice(current);
    let mut newest: Vec<Entry<'_>> = Vec::new();
    for backups in volumes.values() {
        newest.extend(backups.iter().copied().max_by_key(|entry| entry.2.snapshot.unix_ms));
    }
    newest.sort_by_key(|entry| std::cmp::Reverse(entry.2.snapshot.unix_ms));
    let listed: Vec<String> = newest.iter().copied().take(MAX_LISTED_VOLUMES).map(describe).collect();
    Err(Error::Invalid(format!(
        "the name {} fits {} volumes: {}; write a volume's id in place of its name",
        printable(name),
        newest.len(),
        listed.join(", ")
    )))
}

/// Whether the volume of this first backup has taken over the name of an older volume. A marker does not say where a volume
/// came from, so the volume must be in the same cluster, and have the key, the block size and the room of a restored copy.
fn replaces(first: Entry<'_>, older: &[Entry<'_>]) -> bool {
    let new = &first.2.spec;
    let may_be_source = |entry: &Entry<'_>| {
        let old = &entry.2.spec;
        old.size <= new.size
            && old.options.encryption.key_id == new.options.encryption.key_id
            && old.options.scsi.block_bytes() == new.options.scsi.block_bytes()
    };
    older.last().is_some_and(|entry| entry.0.cluster == first.0.cluster) && older.iter().any(may_be_source)
}

fn describe((backup, position, record): Entry<'_>) -> String {
    let (volume, taken) = (short_id(record.id.0), utc(record.snapshot.unix_ms));
    format!("{volume} in cluster {} (newest backup {} of {taken})", backup.cluster, backup.name(position))
}
