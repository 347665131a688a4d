//! Finds the snapshot or the clone that a repeated request describes. See `admin::repeat`.

use proto_base::catalogue::Snapshot;
use proto_cluster::cluster::VolumeInfo;
use proto_cluster::wall_clock::utc;

use super::caretakers::Caretakers;
use super::{CloneVolume, CreateSnapshot, NewName, group};
use crate::admin::repeat::Differences;
use crate::admin::{Admin, Operation};

/// Two locks count as equally long if they differ by at most this much.
const LOCK_TOLERANCE_MS: u64 = 60_000;

impl Admin {
    /// The clone that `request` describes, once it is ready and served, or `None` if its name is
    /// free.
    pub fn existing_clone<'a>(
        &'a self,
        request: &'a CloneVolume,
    ) -> Operation<'a, Option<VolumeInfo>> {
        Box::pin(async move {
            let found = self.locate(&request.origin).await?;
            let Some(clone) = found.status.view.volume_named(&request.spec.name) else {
                return Ok(None);
            };
            let mut differences = Differences::of_clone(clone, request, found.snapshot.size);
            let origin = clone
                .snapshots
                .origin
                .map(|origin| (origin.volume, origin.layer));
            let otherwise = format!("it is not a clone of {}", request.origin);
            differences.require(
                origin == Some((found.volume.id, found.layer.id())),
                &otherwise,
            );
            differences.refuse(&format!("volume {}", clone.name))?;
            self.wait_usable(clone).await.map(Some)
        })
    }

    /// The complete snapshot that `request` describes, or `None` if no volume has its name, or the
    /// name is only suggested.
    pub fn existing_snapshot<'a>(
        &'a self,
        request: &'a CreateSnapshot,
    ) -> Operation<'a, Option<Snapshot>> {
        Box::pin(async move {
            let NewName::Exact(name) = &request.name else {
                return Ok(None);
            };
            let mut status = self.snapshot_status().await?;
            let volumes = group(&status, &request.volumes)?;
            // An earlier request may still complete, or be cancelled.
            if volumes
                .iter()
                .any(|volume| volume.snapshots.pending.is_some())
            {
                let mut caretakers =
                    Caretakers::new(self, volumes.iter().map(|volume| volume.id).collect());
                let idle = caretakers.wait_idle().await;
                caretakers.close().await;
                status = idle?;
            }
            let mut found = Vec::new();
            for volume in group(&status, &request.volumes)? {
                let catalogue = self.catalogue(volume).await?;
                // A concurrent request has only just begun it.
                let complete = catalogue
                    .named(name)
                    .filter(|(layer, _)| !catalogue.is_pending(layer.id()));
                found.push((
                    &volume.name,
                    complete.map(|(layer, snapshot)| (layer.damaged, snapshot.clone())),
                ));
            }
            let Some((holder, first)) = found
                .iter()
                .find_map(|(volume, it)| Some((volume, &it.as_ref()?.1)))
            else {
                return Ok(None);
            };
            let mut differences = Differences::default();
            for (volume, it) in &found {
                let is_simultaneous = it
                    .as_ref()
                    .is_some_and(|(_, snapshot)| snapshot.unix_ms == first.unix_ms);
                differences.require(
                    is_simultaneous,
                    &format!("it was not taken together with volume {volume}"),
                );
                let is_damaged = it.as_ref().is_some_and(|(is_damaged, _)| *is_damaged);
                differences.require(!is_damaged, &format!("{volume}@{name} is damaged"));
            }
            differences.labels(&first.labels, &request.labels);
            let lock = first.keep_until_unix_ms.map_or("not locked".into(), |end| {
                format!("locked until {}", utc(end))
            });
            let has_lock = has_lock(first, request.keep_until_unix_ms, status.now_unix_ms);
            differences.require(has_lock, &format!("it is {lock}"));
            differences.refuse(&format!("snapshot {holder}@{name}"))?;
            Ok(Some(first.clone()))
        })
    }
}

/// A lock matches by its end or by its length, because a repeated `--keep-until 30d` ends later.
fn has_lock(snapshot: &Snapshot, wanted_unix_ms: Option<u64>, now_unix_ms: u64) -> bool {
    let Some((found, wanted)) = snapshot.keep_until_unix_ms.zip(wanted_unix_ms) else {
        return snapshot.keep_until_unix_ms == wanted_unix_ms;
    };
    let found_ms = found.saturating_sub(snapshot.unix_ms);
    let wanted_ms = wanted.saturating_sub(now_unix_ms);
    found == wanted || found_ms.abs_diff(wanted_ms) <= LOCK_TOLERANCE_MS
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lock_matches_by_its_end_or_its_length() {
        const HOUR: u64 = 3_600_000;
        let locked = Snapshot {
            unix_ms: HOUR,
            keep_until_unix_ms: Some(9 * HOUR),
            ..Snapshot::default()
        };
        assert!(
            has_lock(&locked, Some(9 * HOUR), 3 * HOUR)
                && has_lock(&locked, Some(11 * HOUR), 3 * HOUR)
        );
        assert!(
            !has_lock(&locked, Some(10 * HOUR), 3 * HOUR) && !has_lock(&locked, None, 3 * HOUR)
        );
        assert!(
            has_lock(&Snapshot::default(), None, HOUR)
                && !has_lock(&Snapshot::default(), Some(2 * HOUR), HOUR)
        );
    }
}
