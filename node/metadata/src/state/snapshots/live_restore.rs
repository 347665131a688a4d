//! Live restores: volumes whose origin is a backup (B8). They end like any flattening.

use proto_base::text::printable;

use super::*;
use crate::state::MAX_REASON;

/// The longest name of a backup, in bytes.
const MAX_BACKUP_NAME: usize = 256;
/// The lowest limit for the background copy, in bytes per second.
const MIN_RATE: u64 = 64 << 10;

impl Metadata {
    pub(super) fn restore_live(
        &mut self,
        backup: BackupOrigin,
        id: VolumeId,
        spec: VolumeSpec,
        mirrors: Vec<PlannedMirror>,
        unix_ms: u64,
        change: &mut Change,
    ) -> Result<Answer, Refused> {
        check_name("repository name", &backup.repository)?;
        if backup.name.len() > MAX_BACKUP_NAME {
            return Err(BadValue::BackupName {
                most_bytes: MAX_BACKUP_NAME,
            }
            .into());
        }
        if backup.bytes_per_second.is_some_and(|rate| rate < MIN_RATE) {
            return Err(BadValue::RestoreLimit { least: MIN_RATE }.into());
        }
        let catalogue = Catalogue::of_restore(backup, spec.size);
        let summary = self.summary(&VolumeSnapshots::default(), &catalogue);
        let answer = self.create_volume(id, spec, mirrors, summary, unix_ms, change)?;
        self.store(id, catalogue, change);
        Ok(answer)
    }
}

/// The restore that `catalogue` describes, with the progress that is `known`.
pub(super) fn summary(known: &VolumeSnapshots, catalogue: &Catalogue) -> Option<Box<LiveRestore>> {
    let backup = *catalogue.backup.clone()?;
    let (done_bytes, failure) = known
        .restore
        .as_ref()
        .map(|it| (it.done_bytes, it.failure.clone()))
        .unwrap_or_default();
    Some(Box::new(LiveRestore {
        backup,
        done_bytes,
        failure,
    }))
}

pub(super) fn record_progress(
    summary: &mut VolumeSnapshots,
    done_bytes: u64,
    failure: Option<String>,
    change: &mut Change,
) {
    let (Some(restore), Some(origin)) = (&mut summary.restore, summary.origin) else {
        return;
    };
    let failure = failure.map(|text| printable(&text[..text.floor_char_boundary(MAX_REASON)]));
    change.set(&mut restore.done_bytes, done_bytes.min(origin.size));
    change.set(&mut restore.failure, failure);
}

/// Refuses while the volume depends on its backup. Only a gateway has the repository's key, so
/// neither a library client nor a snapshot's reader could read the missing blocks (B7).
pub(in crate::state) fn check_restored(volume: &VolumeInfo) -> Result<(), Refused> {
    let Some(restore) = &volume.snapshots.restore else {
        return Ok(());
    };
    let backup = restore.backup.to_string();
    Err(Refused::volume(
        &volume.name,
        VolumeIs::RestoredLive { backup },
    ))
}
