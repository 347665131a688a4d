//! The trash, and the protection of volumes.
//!
//! A volume in the trash is a hidden volume that keeps its snapshots. Whatever only the trash holds
//! is *reclaimable*: it counts against no pool and no quota. The command that gives its space to
//! another volume also purges it.

use std::collections::BTreeSet;

use proto_base::catalogue::MAX_ORIGINS;
use proto_base::id::NodeId;
use proto_cluster::level::FeatureLevel;
use proto_placement::rooms::{is_thick, new_area_bytes};
use proto_placement::shortage::Shortage;

use super::pending::volume_is_unused;
use super::*;

/// Entries that one step purges while one of the cluster's counts is near its limit.
const CROWDED_BATCH: usize = 8;

#[doc(hidden)]
impl Metadata {
    /// How long the trash keeps a volume that is deleted now. 0 is off.
    pub fn trash_ms(&self) -> u64 {
        self.settings.trash_ms()
    }

    pub(super) fn apply_trash(
        &mut self,
        request: TrashRequest,
        now: Stamp,
        change: &mut Change,
    ) -> Result<(), Refused> {
        match request {
            TrashRequest::Delete {
                volume,
                with_snapshots,
            } => self.move_to_trash(volume, with_snapshots, now, change),
            TrashRequest::Undelete { volume, name } => self.undelete(volume, name, change),
            TrashRequest::Purge {
                mut volumes,
                through,
                needs_room,
            } => {
                let sequence =
                    |id: &VolumeId| Some(self.volumes.get(id)?.lifecycle.trash.as_ref()?.sequence);
                volumes.retain(|id| sequence(id).is_some_and(|sequence| sequence <= through));
                for volume in volumes {
                    self.purge(volume, needs_room, change);
                }
                Ok(())
            }
            TrashRequest::SetTime { keep_ms } if keep_ms > MAX_TRASH_MS => {
                Err(BadValue::TrashTime.into())
            }
            TrashRequest::SetTime { keep_ms } => self.settings.set(
                TRASH_SETTING.into(),
                (keep_ms > 0).then(|| keep_ms.to_string()),
                change,
            ),
            TrashRequest::Protect { volume, on } => self.protect(volume, on, change),
        }
    }

    fn move_to_trash(
        &mut self,
        id: VolumeId,
        with_snapshots: bool,
        now: Stamp,
        change: &mut Change,
    ) -> Result<(), Refused> {
        self.check_deletion(id, with_snapshots.then_some(now))?;
        let volume = &self.volumes[&id];
        let keep_ms = self.view_without_volumes().trash_ms_of(volume);
        if keep_ms == 0 {
            return self.remove_volume(id, change);
        }
        volume_is_unused(volume)?;
        let entry = TrashEntry {
            name: volume.name.clone(),
            sequence: self.applied,
            deleted_unix_ms: now.unix_ms,
            keep_ms,
            until_clock_ms: now.clock_ms.saturating_add(keep_ms),
        };
        self.cancel(id, Failure::SessionEnded, change);
        self.hide(id, change);
        self.volumes.lifecycle_mut(id).trash = Some(Box::new(entry));
        Ok(())
    }

    fn undelete(&mut self, id: VolumeId, name: String, change: &mut Change) -> Result<(), Refused> {
        check_name("volume name", &name)?;
        let volume = self.volumes.kept(id)?;
        if volume.is_kept_by_csi() {
            self.volumes
                .get_mut(id)?
                .options
                .labels
                .remove(CSI_DELETED_LABEL);
            change.mark();
            return Ok(());
        }
        if volume.lifecycle.trash.is_none() {
            return Err(Refused::volume(&volume.name, VolumeIs::NotInTrash));
        }
        // Target names are case-insensitive.
        if let Some(other) = self
            .volumes
            .iter()
            .find(|it| !it.is_deleted() && it.name.eq_ignore_ascii_case(&name))
        {
            return Err(Refusal::AlreadyExists {
                kind: ObjectKind::Volume,
                name: other.name.clone(),
            }
            .into());
        }
        let labels = self.undeleted_labels(volume);
        check_labels(&labels)?;
        // A maintenance session would serve hosts under the hidden name once the volume is
        // exported.
        self.volumes.end_session(id);
        self.cancel_if_orphaned(id, change);
        let volume = self.volumes.get_mut(id)?;
        volume.name = name;
        volume.options.labels = labels;
        volume.lifecycle.trash = None;
        volume.lifecycle.hidden = false;
        change.mark();
        Ok(())
    }

    /// The labels with which its provisioner can use the volume again. CSI would delete a marked
    /// volume once more, and Proxmox refuses both of two disks that share a name.
    fn undeleted_labels(&self, volume: &VolumeInfo) -> Labels {
        let mut labels = volume.labels().clone();
        labels.remove(CSI_DELETED_LABEL);
        let keys = [PROXMOX_STORAGE_LABEL, PROXMOX_DISK_LABEL];
        let is_twin = |other: &VolumeInfo| {
            keys.iter()
                .all(|key| other.labels().get(*key) == volume.labels().get(*key))
        };
        if let Some(disk) = labels.get_mut(PROXMOX_DISK_LABEL)
            && self
                .volumes
                .iter()
                .any(|other| !other.is_deleted() && is_twin(other))
        {
            *disk = format!("{disk}-{:.8}", volume.id.to_string());
        }
        labels
    }

    fn protect(&mut self, id: VolumeId, on: bool, change: &mut Change) -> Result<(), Refused> {
        let volume = self.volumes.live(id)?;
        if on && self.backups.standby_of(id).is_some() {
            return Err(Refused::volume(
                &volume.name,
                VolumeIs::UnprotectableStandby,
            ));
        }
        if on && (volume.is_incomplete() || self.backups.restore_of(id).is_some()) {
            return Err(Refused::volume(&volume.name, VolumeIs::Incomplete));
        }
        change.set(&mut self.volumes.lifecycle_mut(id).protected, on);
        Ok(())
    }

    /// Deletes an entry for good. A volume that is not in the trash stays as it is.
    fn purge(&mut self, id: VolumeId, needs_room: bool, change: &mut Change) {
        if self
            .volumes
            .get(&id)
            .is_none_or(|volume| volume.lifecycle.trash.is_none())
        {
            return;
        }
        self.volumes.lifecycle_mut(id).trash = None;
        self.destroy(id, change);
        self.volumes.lifecycle_mut(id).evicted = needs_room;
        change.mark();
    }

    /// The entries, oldest first.
    fn trash(&self) -> Vec<VolumeId> {
        trash_among(self.volumes.iter())
            .into_iter()
            .map(|(volume, _)| volume.id)
            .collect()
    }

    /// The volume and its origins, nearest first.
    fn with_origins(&self, id: VolumeId) -> impl Iterator<Item = &VolumeInfo> {
        let chain = std::iter::successors(self.volumes.get(&id), |volume| {
            if volume.snapshots.restore.is_some() {
                return None;
            }
            let origin = volume.snapshots.origin?;
            self.volumes.get(&origin.volume)
        });
        chain.take(MAX_ORIGINS + 1)
    }

    /// The reclaimable volumes that cannot go while this entry stays.
    fn held_by(&self, entry: VolumeId) -> impl Iterator<Item = &VolumeInfo> {
        self.with_origins(entry)
            .take_while(|volume| volume.lifecycle.reclaimable)
    }

    /// Follows every change: marks what only the trash holds, and purges the oldest entries of
    /// overcommitted pools.
    pub(in crate::state) fn tidy_trash(&mut self, change: &mut Change) {
        if !self
            .volumes
            .iter()
            .any(|volume| volume.lifecycle.trash.is_some() || volume.lifecycle.reclaimable)
        {
            return;
        }
        self.mark_reclaimable();
        let pools: Vec<Pool> = self.pools.iter().cloned().collect();
        let is_purged = |volume: &VolumeInfo| {
            volume.state == VolumeState::Deleting && volume.lifecycle.reclaimable
        };
        let mut shortage = Shortage::of_capacity(
            &pools,
            self.volumes.iter().filter(|volume| !is_purged(volume)),
        );
        let mut entries = self.trash();
        if self.feature_level >= FeatureLevel::REPOSITORY_EVIDENCE {
            let volumes = entries.iter().map(|entry| &self.volumes[entry]);
            let reclaimable: Vec<&VolumeInfo> =
                volumes.filter(|it| it.lifecycle.reclaimable).collect();
            // They go last, because an entry with clones frees less than its size.
            let needless = shortage.needless(&reclaimable);
            entries.sort_by_key(|entry| needless.contains(entry));
        }
        for entry in entries {
            if self
                .held_by(entry)
                .any(|volume| shortage.is_eased_by(volume))
            {
                // A tombstone no longer shows whether it was a clone, which decides its charge.
                let held: Vec<VolumeInfo> = self.held_by(entry).cloned().collect();
                self.purge(entry, true, change);
                for it in held.iter().filter(|it| is_purged(&self.volumes[&it.id])) {
                    shortage.credit(it);
                }
            }
        }
    }

    fn mark_reclaimable(&mut self) {
        let live = self.volumes.iter().filter(|volume| !volume.is_deleted());
        let needed: BTreeSet<VolumeId> = live
            .flat_map(|it| self.with_origins(it.id))
            .map(|it| it.id)
            .collect();
        let kept = self
            .volumes
            .iter()
            .filter(|volume| volume.state != VolumeState::Deleting);
        let wrong =
            kept.filter(|volume| volume.lifecycle.reclaimable == needed.contains(&volume.id));
        for id in wrong.map(|volume| volume.id).collect::<Vec<_>>() {
            self.volumes.lifecycle_mut(id).reclaimable = !needed.contains(&id);
        }
    }

    /// Purges the entries that hold replicas on a node or in a pool that is being removed.
    pub(in crate::state) fn purge_from(
        &mut self,
        is_here: &dyn Fn(&ReplicaInfo) -> bool,
        change: &mut Change,
    ) {
        for entry in self.trash() {
            if self
                .held_by(entry)
                .flat_map(|volume| &volume.mirrors)
                .flat_map(|mirror| mirror.kept())
                .any(is_here)
            {
                self.purge(entry, true, change);
            }
        }
    }

    /// The entries whose time has passed. Only the cluster clock counts, so no wall clock can
    /// shorten or extend it.
    pub fn expired_trash(&self, now: Stamp) -> Vec<VolumeId> {
        let expired = trash_among(self.volumes.iter())
            .into_iter()
            .filter(|(_, it)| it.until_clock_ms <= now.clock_ms);
        expired.map(|(volume, _)| volume.id).collect()
    }

    /// The oldest entries that must go because one of the cluster's counts is near its limit. Their
    /// tombstones count until the nodes have deleted them, so this cannot wait for the limit
    /// itself.
    pub fn crowding_trash(&self) -> Vec<VolumeId> {
        let mut entries = self.trash();
        if !entries.is_empty() {
            self.retain_crowding(&mut entries);
        }
        entries.truncate(CROWDED_BATCH);
        entries
    }

    /// The oldest entries that must go because a pool is filling, or has no room for a scheduled
    /// snapshot.
    pub fn trash_in_full_pools(&self, is_up: &dyn Fn(NodeId) -> bool) -> Vec<VolumeId> {
        if self
            .volumes
            .iter()
            .all(|volume| volume.lifecycle.trash.is_none())
        {
            return Vec::new();
        }
        let pools = self.reported_pools(is_up);
        let live = self.volumes.iter().filter(|volume| !volume.is_deleted());
        let mut entries = self.oldest_for(Shortage::of_free_space(&pools, live.clone()));
        for volume in live.filter(|volume| volume.snapshots.schedule.is_some()) {
            if entries.is_empty() && self.check_areas(&[volume.id], is_up).is_err() {
                entries = self.trash_in_way_of_snapshot(&[volume.id], is_up);
            }
        }
        entries
    }

    /// The oldest entries that must go before a snapshot of the volumes has room.
    pub fn trash_in_way_of_snapshot(
        &self,
        volumes: &[VolumeId],
        is_up: &dyn Fn(NodeId) -> bool,
    ) -> Vec<VolumeId> {
        let volumes = volumes.iter().filter_map(|volume| self.volumes.get(volume));
        self.oldest_for(Shortage::of_areas(&self.reported_pools(is_up), volumes))
    }

    /// The entries with snapshot areas in a thick pool, oldest first, if such areas can account for
    /// `lacking_bytes`. They reduce the capacity that the node reports, so placement cannot leave
    /// them out.
    pub fn trash_with_thick_areas(&self, lacking_bytes: u64) -> Vec<VolumeId> {
        let most_bytes = |volume: &VolumeInfo| {
            let replicas = volume.mirrors.iter().flat_map(|mirror| &mirror.replicas);
            let pool = replicas
                .filter_map(|it| self.pool(it.node, &it.pool))
                .find(|pool| is_thick(pool))?;
            let layer_bytes = volume
                .size
                .saturating_add(new_area_bytes(pool) * volume.stripes() as u64);
            (volume.snapshots.layers > 0)
                .then_some(layer_bytes.saturating_mul(volume.snapshots.layers.into()))
        };
        let holders: Vec<(VolumeId, u64)> = self
            .trash()
            .into_iter()
            .filter_map(|id| Some((id, most_bytes(&self.volumes[&id])?)))
            .collect();
        let total = holders
            .iter()
            .map(|(_, bytes)| *bytes)
            .fold(0, u64::saturating_add);
        if total < lacking_bytes {
            Vec::new()
        } else {
            holders.into_iter().map(|(id, _)| id).collect()
        }
    }

    /// The last report of a node that is down may no longer hold, and the node would free nothing.
    fn reported_pools(&self, is_up: &dyn Fn(NodeId) -> bool) -> Vec<Pool> {
        self.pools
            .iter()
            .filter(|pool| is_up(pool.node))
            .cloned()
            .collect()
    }

    /// The oldest entries that could cover a lack of free space. They may hold less, and the next
    /// step then takes more.
    fn oldest_for(&self, mut shortage: Shortage) -> Vec<VolumeId> {
        let mut entries = self.trash();
        entries.retain(|entry| {
            let volume = &self.volumes[entry];
            // The origin of a live clone stays, but its snapshots go.
            let holds_space = volume.lifecycle.reclaimable || volume.snapshots.count > 0;
            let helps = holds_space && shortage.is_eased_by(volume)
                || self
                    .held_by(*entry)
                    .any(|origin| shortage.is_eased_by(origin));
            if helps {
                shortage.credit(volume);
            }
            helps
        });
        entries
    }

    /// Takes every volume out of the trash of a recovered cluster, under its hidden name. A lost
    /// entry may have undeleted it, so the operator decides whether to delete it.
    pub(super) fn recover_trash(&mut self) {
        for entry in self.trash() {
            let lifecycle = self.volumes.lifecycle_mut(entry);
            lifecycle.trash = None;
            lifecycle.hidden = false;
        }
        let marked = self
            .volumes
            .iter()
            .filter(|it| it.lifecycle.reclaimable && it.state != VolumeState::Deleting);
        for id in marked.map(|volume| volume.id).collect::<Vec<_>>() {
            self.volumes.lifecycle_mut(id).reclaimable = false;
        }
    }
}
