//! Clones, their flattening, and the deletion of volumes. An origin stays for as long as a clone
//! needs it (S9).

use proto_base::catalogue::{MAX_ORIGINS, Origin, Work};
use proto_base::limits::MAX_MIRRORS;
use proto_cluster::check::MAX_NAME;
use proto_cluster::cluster::{BadValue, Conflict, OverLimit, VolumeIs};

use super::pending::volume_is_unused;
use super::*;
use crate::placement::MAX_FILE_MIRROR_SIZE;

impl Metadata {
    /// The parameters of a clone, for the leader to place.
    #[doc(hidden)]
    pub fn clone_spec(
        &self,
        origin: &SnapshotRef,
        asked: CloneSpec,
    ) -> Result<VolumeSpec, Refused> {
        let size = self.origin(origin, asked.size)?.size;
        let size = asked.size.unwrap_or(size);
        let from = &self.volumes[&origin.volume];
        let CloneSpec {
            name,
            size: _,
            replicas,
            stripes,
            chunk_size,
            min_in_sync,
            write_cache,
            export,
            options: _,
        } = asked;
        let inherited = from.inherited_spec(size).with_replicas(replicas);
        let fewest_stripes = size.div_ceil(MAX_FILE_MIRROR_SIZE).min(MAX_MIRRORS as u64) as u32;
        Ok(VolumeSpec {
            name,
            size,
            replicas: inherited.replicas,
            stripes: stripes.unwrap_or(fewest_stripes),
            chunk_size: chunk_size.unwrap_or(inherited.chunk_size),
            min_in_sync: min_in_sync.unwrap_or(inherited.min_in_sync),
            write_cache: write_cache.unwrap_or(inherited.write_cache),
            export,
            options: inherited.options,
        })
    }

    /// The snapshot as the origin of a new clone, which has `size` bytes if that is given.
    fn origin(&self, wanted: &SnapshotRef, size: Option<u64>) -> Result<Origin, Refused> {
        let (layer, snapshot) = self.intact_snapshot(wanted)?;
        let name = self.full_name(wanted.volume, &wanted.name);
        if let Some(size) = size.filter(|size| *size < snapshot.size) {
            return Err(BadValue::SizeBelowOrigin {
                size,
                snapshot: name,
                least: snapshot.size,
            }
            .into());
        }
        let deeper = |volume: &VolumeId| Some(self.volumes.get(volume)?.snapshots.origin?.volume);
        if std::iter::successors(Some(wanted.volume), deeper)
            .nth(MAX_ORIGINS)
            .is_some()
        {
            let volume = &self.volumes[&wanted.volume].name;
            return Err(OverLimit::Origins {
                volume: volume.clone(),
                snapshot: wanted.name.clone(),
                most: MAX_ORIGINS,
            }
            .into());
        }
        Ok(Origin {
            volume: wanted.volume,
            layer: layer.id(),
            size: snapshot.size,
            flatten: false,
        })
    }

    pub(super) fn clone_volume(
        &mut self,
        wanted: &SnapshotRef,
        id: VolumeId,
        (mut spec, options): (VolumeSpec, OptionsChange),
        mirrors: Vec<PlannedMirror>,
        unix_ms: u64,
        change: &mut Change,
    ) -> Result<Answer, Refused> {
        let origin = self.origin(wanted, Some(spec.size))?;
        // A key may have been removed since the leader planned the clone.
        spec.options.encryption = self.volumes[&origin.volume].options.encryption.clone();
        let catalogue = Catalogue::of_clone(origin);
        let summary = self.summary(&VolumeSnapshots::default(), &catalogue);
        let mut tentative = Change::default();
        let answer = self.create_volume(id, spec, mirrors, summary, unix_ms, &mut tentative)?;
        if let Err(refusal) = self.change_options(id, options, &mut tentative) {
            self.volumes.withdraw(id);
            return Err(refusal);
        }
        change.mark();
        self.store(id, catalogue, change);
        self.edit(origin.volume, change, |catalogue| {
            catalogue.change(origin.layer, |layer| layer.clones += 1)
        });
        Ok(answer)
    }

    /// From now on, placement charges the clone's full size. The leader has checked that it fits.
    pub(super) fn flatten(&mut self, id: VolumeId, change: &mut Change) -> Result<(), Refused> {
        let volume = self.volumes.live(id)?;
        let Some(origin) = volume.snapshots.origin else {
            return Err(Refused::volume(&volume.name, VolumeIs::NotAClone));
        };
        if volume.snapshots.origin_damaged {
            return Err(Refused::volume(
                &volume.name,
                VolumeIs::CloneOfDamagedSnapshot,
            ));
        }
        if !origin.flatten {
            self.edit(id, change, |catalogue| {
                catalogue.origin = Some(Origin {
                    flatten: true,
                    ..origin
                });
                catalogue.version += 1;
            });
        }
        Ok(())
    }

    /// The owner has copied every block of the origin (S11).
    pub(super) fn begin_dropping_origin(
        &mut self,
        id: VolumeId,
        epoch: Epoch,
        change: &mut Change,
    ) -> Result<(), Refused> {
        let volume = &self.volumes[&id];
        match volume.snapshots.pending.map(|pending| pending.work) {
            _ if !volume.snapshots.is_flattening() => {}
            Some(Work::Flatten { .. }) => {}
            Some(_) => {
                return Err(Refused::volume(
                    &volume.name,
                    VolumeIs::SnapshottingOrRollingBack,
                ));
            }
            None => {
                self.volumes.summary_mut(id).failure = None;
                self.edit(id, change, |catalogue| {
                    catalogue.begin_dropping_origin(epoch)
                });
            }
        }
        Ok(())
    }

    /// Counts one clone less. A hidden volume outside the trash goes with its last clone, and then
    /// releases its own origin.
    pub(super) fn release(&mut self, mut origin: Option<Origin>, change: &mut Change) {
        while let Some(Origin { volume, layer, .. }) = origin
            .take()
            .filter(|it| self.catalogue(it.volume).is_some())
        {
            self.edit(volume, change, |it| {
                it.change(layer, |layer| layer.clones = layer.clones.saturating_sub(1))
            });
            let summary = &self.volumes[&volume].snapshots;
            if self.volumes[&volume].lifecycle.is_only_for_clones() && summary.clones == 0 {
                self.cancel(volume, Failure::SessionEnded, change);
                origin = self.make_tombstone(volume, change);
            }
        }
    }

    /// Deletes a volume that has no snapshots.
    pub(in crate::state) fn delete_volume(
        &mut self,
        id: VolumeId,
        change: &mut Change,
    ) -> Result<Answer, Refused> {
        self.check_deletion(id, None)?;
        self.remove_volume(id, change).map(|()| Answer::Done)
    }

    pub(super) fn delete_volume_and_snapshots(
        &mut self,
        id: VolumeId,
        now: Stamp,
        change: &mut Change,
    ) -> Result<(), Refused> {
        self.check_deletion(id, Some(now))?;
        self.remove_volume(id, change)
    }

    /// Checks that the volume exists and is not protected. It may have unlocked snapshots if
    /// `with_snapshots_at` is given.
    pub(super) fn check_deletion(
        &self,
        id: VolumeId,
        with_snapshots_at: Option<Stamp>,
    ) -> Result<(), Refused> {
        let volume = self
            .volumes
            .get(&id)
            .ok_or(Refused::not_found(ObjectKind::Volume, id))?;
        volume.check_unprotected()?;
        if let Some(now) = with_snapshots_at {
            let mut layers = self
                .catalogue(id)
                .into_iter()
                .flat_map(|catalogue| &catalogue.layers);
            return layers.try_for_each(|layer| self.check_unlocked(id, layer, now));
        }
        let count = self
            .catalogue(id)
            .map_or(0, |catalogue| catalogue.snapshots().count());
        if count > 0 && !volume.lifecycle.hidden {
            return Err(Conflict::HasSnapshots {
                volume: volume.name.clone(),
                count,
            }
            .into());
        }
        Ok(())
    }

    pub(super) fn remove_volume(
        &mut self,
        id: VolumeId,
        change: &mut Change,
    ) -> Result<(), Refused> {
        let volume = self.volumes.get_mut(id)?;
        if !volume.lifecycle.hidden {
            volume_is_unused(volume)?;
            self.destroy(id, change);
        }
        Ok(())
    }

    /// Deletes the volume's snapshots, and the volume too unless it has clones.
    pub(super) fn destroy(&mut self, id: VolumeId, change: &mut Change) {
        self.cancel(id, Failure::SessionEnded, change);
        if self.volumes[&id].snapshots.clones == 0 {
            let origin = self.make_tombstone(id, change);
            return self.release(origin, change);
        }
        self.edit(id, change, |catalogue| {
            let complete = catalogue
                .snapshots()
                .map(|(layer, _)| layer.id())
                .filter(|id| !catalogue.is_pending(*id));
            for layer in complete.collect::<Vec<_>>() {
                catalogue.delete(layer);
            }
        });
        if !self.volumes[&id].lifecycle.hidden {
            self.hide(id, change);
        }
    }

    /// Frees the volume's name, and takes it out of service. The scheduler goes on repairing and
    /// moving it.
    pub(super) fn hide(&mut self, id: VolumeId, change: &mut Change) {
        let volume = self
            .volumes
            .get_mut(id)
            .expect("the command has checked the volume");
        let suffix = format!(".deleted-{:.8}", id.to_string());
        volume.name.truncate(MAX_NAME - suffix.len());
        volume.name += &suffix;
        volume.lifecycle.hidden = true;
        volume.snapshots.schedule = None;
        volume.export = None;
        volume.options.failover = FailoverOptions::default();
        volume.resize.withdraw();
        volume.lifecycle.claim = None;
        change.mark();
    }

    /// Returns the origin that the volume no longer needs.
    fn make_tombstone(&mut self, id: VolumeId, change: &mut Change) -> Option<Origin> {
        self.catalogues.remove(id);
        let volume = self.volumes.get_mut(id).ok()?;
        if let Some(gateway) = volume.session.owner() {
            volume.session.state = SessionState::Closed {
                gateway: gateway.to_owned(),
                clean: false,
            };
        }
        change.set(&mut volume.state, VolumeState::Deleting);
        change.set(&mut volume.export, None);
        volume.resize.wanted = None;
        for mirror in volume.mirrors.iter_mut() {
            mirror.healing.end_change();
        }
        volume.lifecycle.hidden = false;
        volume.lifecycle.trash = None;
        volume.lifecycle.evicted = false;
        volume.lifecycle.protected = false;
        std::mem::take(&mut volume.snapshots).origin
    }
}
