//! The end of a run with snapshots. Each volume in turn, the newest first, is verified, flattened
//! and loses its snapshots.

use proto::cluster::SnapshotRequest;
use proto::id::VolumeId;

use super::Snapshots;
use super::orders::Order;
use crate::checker::Checker;
use crate::model::Model;
use crate::node::{Replica, Replicas};
use crate::world::{MS, SECOND, World};

/// Limit for each step in a healthy cluster.
const WITHIN: u64 = 60 * SECOND;
/// The conditions here are too expensive to test after every event.
const POLL: u64 = 100 * MS;

impl Snapshots {
    /// Whether the owner has done everything that the volume's catalogue asks for.
    pub(crate) fn has_settled_catalogue(&self, model: &Model, volume: VolumeId) -> bool {
        let Some(snapshots) = model
            .committed()
            .volumes
            .get(&volume)
            .map(|info| &info.snapshots)
        else {
            return true;
        };
        let is_stuck = self.is_unflattenable(volume);
        !snapshots.needs_owner()
            || is_stuck && snapshots.pending.is_none() && snapshots.stored == snapshots.catalogue
    }

    pub(crate) fn is_unflattenable(&self, volume: VolumeId) -> bool {
        self.unflattenable == Some(volume)
    }

    /// Finds out whether disk faults prevent the flattening of the current volume.
    pub(crate) fn note_unflattenable(&mut self, replicas: &Replicas, model: &Model) {
        self.unflattenable =
            Some(model.current().id).filter(|volume| model.lacks_origin_block(replicas, *volume));
    }
}

impl World {
    /// Requires a healed cluster whose current volume is served and clean, and leaves one.
    pub(crate) fn tear_down_snapshots(&mut self) {
        let mut volumes: Vec<VolumeId> = self
            .model
            .volumes()
            .iter()
            .map(|volume| volume.id)
            .collect();
        volumes.retain(|volume| self.model.visible_volumes().any(|info| info.id == *volume));
        for volume in volumes.into_iter().rev() {
            if volume != self.current().id {
                self.close_cleanly();
                self.model.make_current(volume);
                self.want_on(0, false);
                self.settle();
            }
            let steps = [
                Self::verify_snapshots,
                Self::flatten,
                Self::delete_all_snapshots,
                Self::settle_equal,
            ];
            for step in steps {
                if self.failure().is_some() {
                    return;
                }
                step(self);
            }
        }

        self.await_that(
            Checker::Areas,
            "a deleted volume stays without a clone",
            |w| {
                let volumes = &w.model.committed().volumes;
                volumes.values().any(|it| it.snapshots.origin.is_some())
                    || !volumes.values().any(|it| it.lifecycle.hidden)
            },
        );
    }

    pub(super) fn await_that(
        &mut self,
        checker: Checker,
        otherwise: &str,
        holds: impl Fn(&Self) -> bool,
    ) {
        for _ in 0..WITHIN / POLL {
            if holds(self) || self.failure().is_some() {
                return;
            }
            self.run_for(POLL);
        }
        self.env.fail(checker, otherwise.to_owned());
    }

    /// Reads every snapshot of the current volume from every replica, and checks the areas.
    fn verify_snapshots(&mut self) {
        let mut images = self.model.kept_images();
        images.retain(|image| self.model.images().all[*image].volume == self.current().id);
        for replica in self.model.layered_mirrors(&self.replicas).concat() {
            self.model
                .check_watermark(&mut self.env, &self.replicas, replica);
            for (i, image) in images.iter().enumerate() {
                self.probe_all(
                    replica,
                    *image,
                    i.checked_sub(1).map(|earlier| images[earlier]),
                    true,
                );
            }
        }
        if let Some(image) = images.last() {
            self.export_all(*image);
        }
        self.check_areas();
    }

    /// Once the replicas have nothing left to do, no slot is leaked, and all of them share the same
    /// versions.
    fn check_areas(&mut self) {
        let is_settled = |r: &Replica| {
            r.core
                .as_ref()
                .is_some_and(|core| core.history().is_settled)
        };
        self.await_that(
            Checker::Areas,
            "a replica never finishes the work in its area",
            |w| w.model.all_replicas(&w.replicas, is_settled),
        );
        let catalogue = self
            .model
            .committed()
            .catalogues
            .get(&self.current().id)
            .cloned()
            .unwrap_or_default();
        let mut wrong = None;
        for replicas in self.model.layered_mirrors(&self.replicas) {
            for &replica in &replicas {
                let r = &self.replicas[replica];
                let Some(core) = &r.core else { continue };
                let held = core.history().versions;
                let needed = r.needed_versions();
                if let Err(why) = core.check_area() {
                    wrong = Some(format!("S12: replica {replica}: {why}"));
                } else if needed != Some(held) {
                    wrong = Some(format!(
                        "S9: replica {replica} holds {held} versions, and needs {needed:?}"
                    ));
                }
            }
            for (pair, layer) in replicas
                .windows(2)
                .flat_map(|pair| catalogue.layers.iter().map(move |it| (pair, it)))
            {
                let [a, b] = [pair[0], pair[1]].map(|replica| &self.replicas[replica]);
                let [of_a, of_b] = [a, b].map(|r| r.versions(0..r.blocks, Some(layer.id()), true));
                let is_intact = |at: &u64| {
                    pair.iter().all(|replica| {
                        !self
                            .model
                            .may_have_bad_version(&self.replicas, *replica, *at)
                    })
                };
                let differing = (0..)
                    .zip(of_a.into_iter().zip(of_b))
                    .filter(|(_, (x, y))| x.has_data() != y.has_data());
                if let Some(at) = differing.map(|(at, _)| at).find(is_intact)
                    && !layer.damaged
                {
                    wrong = Some(format!(
                        "S6: only one of replicas {pair:?} has block {at} in layer {}",
                        layer.id()
                    ));
                }
            }
        }
        if let Some(what) = wrong {
            self.env.fail(Checker::Areas, what);
        }
    }

    /// Flattens the current volume if it is a clone, and verifies its snapshots again.
    pub(crate) fn flatten(&mut self) {
        let volume = self.current().id;
        let snapshots = &self.model.committed().volumes[&volume].snapshots;
        if snapshots.origin.is_none()
            || snapshots.origin_damaged
            || self.model.lacks_origin_block(&self.replicas, volume)
        {
            return;
        }
        self.give_order(Order::Request(SnapshotRequest::Flatten { volume }));
        let is_flat = |w: &Self| {
            w.model.committed().volumes[&volume]
                .snapshots
                .origin
                .is_none()
        };
        self.await_that(Checker::Waits, "a flattening does not end", is_flat);
        self.settle_equal();
        for replica in self.model.layered_mirrors(&self.replicas).concat() {
            self.model
                .check_snapshots_on(&mut self.env, &self.replicas, replica);
        }
    }

    /// S9: deletion frees the versions even in a full pool, and the last one removes the areas.
    fn delete_all_snapshots(&mut self) {
        let volume = self.current().id;
        let is_full = self
            .setup
            .snapshots
            .is_some_and(|snapshots| snapshots.ends_full);
        let mut listed = self.model.listed_snapshots();
        listed.retain(|snapshot| snapshot.volume == volume);
        if !listed.is_empty() {
            for node in self.nodes.iter_mut() {
                node.faults.full = is_full;
            }
            self.give_order(Order::Request(SnapshotRequest::Delete(listed)));
            let version = self.model.committed().catalogues[&volume].version;
            let has_freed = |r: &Replica| {
                let history = r.core.as_ref().map(|core| core.history());
                history.is_some_and(|it| {
                    it.catalogue >= version && r.needed_versions() >= Some(it.versions)
                })
            };
            self.await_that(
                Checker::Areas,
                "S9: a deletion does not free its versions",
                |w| w.model.all_replicas(&w.replicas, has_freed),
            );
            for node in self.nodes.iter_mut() {
                node.faults.full = false;
            }
        }
        if self.model.committed().volumes[&volume].snapshots.layers == 0 {
            let otherwise = "S9: an area stays after the last snapshot";
            self.await_that(Checker::Areas, otherwise, |w| {
                w.model
                    .all_replicas(&w.replicas, |r| r.disk.area.bytes() == 0)
            });
        }
    }
}
