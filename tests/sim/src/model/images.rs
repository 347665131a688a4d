//! The checker's image of each completed snapshot. The first bytes seen of a block fix it, whether
//! they come from a disk or from a reply. At the end of the run, the images enter the histories.

use std::collections::BTreeMap;

use bytes::Bytes;
use proto::catalogue::{BackupOrigin, Catalogue, Layer, Origin, Work};
use proto::cluster::{SnapshotRef, SnapshotRequest};
use proto::id::{Generation, VolumeId};
use proto::limits::BLOCK_SIZE;

use super::Model;
use super::committed::Committed;
use super::volume::Volume;
use crate::checker::Checker;
use crate::counters::Counters;
use crate::env::Env;
use crate::gateway::Gateway;
use crate::history::{BLOCK_SECTORS, History, Value, values_of};
use crate::node::Replicas;
use crate::pair::HOST_BLOCKS;

/// A block of a snapshot, as the replicas store it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Content {
    Unseen,
    /// All its copies were damaged at once before the snapshot was complete.
    Unchecked,
    Zero,
    Data(Bytes),
}

impl Content {
    pub fn of(bytes: &Bytes) -> Self {
        if bytes[..] == [0; BLOCK_SIZE as usize] {
            Self::Zero
        } else {
            Self::Data(bytes.clone())
        }
    }

    /// Whether both are known, and differ.
    pub fn contradicts(&self, other: &Self) -> bool {
        let is_known = |content: &Self| matches!(content, Self::Zero | Self::Data(_));
        let is_shared =
            matches!((self, other), (Self::Data(a), Self::Data(b)) if a.as_ptr() == b.as_ptr());
        is_known(self) && is_known(other) && !is_shared && self != other
    }
}

#[derive(Debug)]
pub(crate) struct Image {
    pub volume: VolumeId,
    pub layer: Generation,
    /// The members of a group have the same name.
    pub name: String,
    /// The snapshot's size in blocks. The volume may have grown before the snapshot was complete.
    pub blocks: u64,
    contents: Vec<Content>,
    /// A forced recovery has lost some of its blocks.
    pub is_damaged: bool,
    /// The number of rollbacks before it was frozen.
    history: usize,
    /// On the histories' clock.
    completed_at: u64,
}

impl Image {
    pub fn as_origin(&self) -> Origin {
        Origin {
            volume: self.volume,
            layer: self.layer,
            size: self.blocks * BLOCK_SIZE,
            flatten: false,
        }
    }

    pub fn content(&self, block: u64) -> &Content {
        self.contents.get(block as usize).unwrap_or(&Content::Zero)
    }
}

#[derive(Debug, Default)]
pub(crate) struct Images {
    pub all: Vec<Image>,
    /// By name: when a snapshot was requested, on the histories' clock.
    requested_at: BTreeMap<String, u64>,
    /// By the name of the snapshot that a rollback keeps: its target.
    targets: BTreeMap<String, SnapshotRef>,
    /// By volume and by the number of earlier rollbacks: the image that a history begins with, and
    /// how many of its blocks.
    starts: BTreeMap<(VolumeId, usize), (usize, u64)>,
}

impl Images {
    pub fn find(&self, volume: VolumeId, layer: Generation) -> Option<usize> {
        self.all
            .iter()
            .position(|image| (image.volume, image.layer) == (volume, layer))
    }

    pub fn named(&self, snapshot: &SnapshotRef) -> Option<usize> {
        self.all
            .iter()
            .position(|image| image.volume == snapshot.volume && image.name == snapshot.name)
    }

    /// The image that a volume was cloned from, even if it has been flattened since.
    pub fn origin_of(&self, volume: VolumeId) -> Option<&Image> {
        self.starts
            .get(&(volume, 0))
            .map(|(image, _)| &self.all[*image])
    }

    /// What a block reads as if it is absent in every layer of the volume.
    pub fn inherited(&self, volume: VolumeId, block: u64) -> &Content {
        let origin = self
            .origin_of(volume)
            .filter(|origin| block < origin.blocks);
        origin.map_or(&Content::Zero, |origin| origin.content(block))
    }
}

impl Model {
    /// Records what the checks need of an order that is being sent.
    pub(crate) fn note_order(&mut self, request: &SnapshotRequest) {
        let name = match request {
            SnapshotRequest::Create(spec) => &spec.name,
            SnapshotRequest::Rollback { target, keep_as } => {
                self.images.targets.insert(keep_as.clone(), target.clone());
                keep_as
            }
            _ => return,
        };
        let now = self.current_mut().history.moment();
        self.images.requested_at.insert(name.clone(), now);
    }

    /// Begins the history of a new clone.
    pub(super) fn note_clone(
        &mut self,
        env: &mut Env,
        counters: &mut Counters,
        clone: VolumeId,
        origin: Origin,
    ) {
        let Some(image) = self.images.find(origin.volume, origin.layer) else {
            return env.fail(
                Checker::Catalogues,
                format!("S11: {origin:?} is no completed snapshot"),
            );
        };
        counters.clones += 1;
        let parent = self.volume(origin.volume);
        let history = parent.history.branch();
        let key_of = parent.key_of;
        let volume = self.volume_mut(clone);
        volume.history = history;
        volume.key_of = key_of;
        self.start_history(clone, image, origin.size / BLOCK_SIZE);
    }

    fn start_history(&mut self, id: VolumeId, image: usize, blocks: u64) {
        let volume = self
            .volumes
            .iter_mut()
            .find(|volume| volume.id == id)
            .expect("a volume that was made is known");
        self.images
            .starts
            .insert((id, volume.past.len()), (image, blocks));
        let image = &self.images.all[image];
        let unchecked = (0..blocks).filter(|block| *image.content(*block) == Content::Unchecked);
        for block in unchecked {
            volume.history.give_up_block(block);
        }
    }

    /// Follows the catalogues that have changed since `before`. Returns the volumes that were
    /// rolled back.
    pub(super) fn follow_catalogues(
        &mut self,
        env: &mut Env,
        counters: &mut Counters,
        replicas: &Replicas,
        gateways: &[Gateway],
        before: &Committed,
    ) -> Vec<VolumeId> {
        let mut rolled_back = Vec::new();
        for (volume, new) in self.committed.catalogues.clone() {
            let old = before.catalogues.get(&volume).cloned().unwrap_or_default();
            if old.version != new.version {
                env.log(|| format!("volume {volume} has {new:?}"));
                let rollbacks = self.volume(volume).past.len();
                self.follow_catalogue(env, counters, replicas, gateways, volume, &old, &new);
                if self.volume(volume).past.len() > rollbacks {
                    rolled_back.push(volume);
                }
            }
            self.check_catalogue(env, volume, &new);
        }
        rolled_back
    }

    fn follow_catalogue(
        &mut self,
        env: &mut Env,
        counters: &mut Counters,
        replicas: &Replicas,
        gateways: &[Gateway],
        volume: VolumeId,
        old: &Catalogue,
        new: &Catalogue,
    ) {
        if let Some(Work::Rollback { layer }) = new.pending.map(|it| it.work)
            && old.pending != new.pending
        {
            self.note_rollback(
                env,
                counters,
                gateways,
                volume,
                new.layer(layer).expect("the catalogue was checked"),
            );
        }
        counters.flattenings += u64::from(old.origin.is_some() && new.origin.is_none());
        for layer in new
            .layers
            .iter()
            .filter(|layer| !new.is_pending(layer.id()))
        {
            if layer.damaged && counters.recovers == 0 {
                return env.fail(
                    Checker::Catalogues,
                    format!("S7: {layer:?} is damaged without a forced recovery"),
                );
            }
            match self.images.find(volume, layer.id()) {
                Some(image) => self.images.all[image].is_damaged |= layer.damaged,
                None => self.note_completed(
                    env,
                    counters,
                    replicas,
                    volume,
                    layer,
                    old.pending.map(|pending| pending.work),
                ),
            }
        }
    }

    fn note_rollback(
        &mut self,
        env: &mut Env,
        counters: &mut Counters,
        gateways: &[Gateway],
        volume: VolumeId,
        kept: &Layer,
    ) {
        let images = &self.images;
        let target = kept
            .snapshot
            .as_ref()
            .and_then(|kept| images.named(images.targets.get(&kept.name)?));
        let Some(target) = target else {
            return env.fail(
                Checker::Catalogues,
                format!("S10: no rollback was ordered that keeps {kept:?}"),
            );
        };
        let serves = |gateway: &usize| {
            let session = gateways[*gateway].session(volume);
            session.is_some_and(|it| it.is_offered() && self.has_lease(env, volume, it.epoch))
        };
        if let Some(gateway) = (0..gateways.len()).find(serves)
            && !self.are_voters_restored
        {
            return env.fail(
                Checker::Leases,
                format!("S10: gateway {gateway} still serves {volume} at its rollback"),
            );
        }
        counters.rollbacks += 1;
        self.volume_mut(volume).roll_back();
        self.start_history(
            volume,
            target,
            self.images.all[target].contents.len() as u64,
        );
        self.acknowledged.forget(true);
    }

    fn note_completed(
        &mut self,
        env: &mut Env,
        counters: &mut Counters,
        replicas: &Replicas,
        id: VolumeId,
        layer: &Layer,
        work: Option<Work>,
    ) {
        let Some(snapshot) = &layer.snapshot else {
            return;
        };
        let volume = self.volume_mut(id);
        let history = volume.past.len() - usize::from(matches!(work, Some(Work::Rollback { .. })));
        let content = |block| {
            let is_given_up = volume
                .histories()
                .skip(history)
                .any(|history| history.is_given_up(block));
            if is_given_up {
                Content::Unchecked
            } else {
                Content::Unseen
            }
        };
        let image = Image {
            volume: id,
            layer: layer.id(),
            name: snapshot.name.clone(),
            blocks: snapshot.size / BLOCK_SIZE,
            contents: (0..volume.blocks).map(content).collect(),
            is_damaged: layer.damaged,
            history,
            completed_at: volume.history.moment(),
        };
        counters.snapshots += 1;
        counters.grouped_snapshots +=
            u64::from(matches!(work, Some(Work::Snapshot { group: Some(_), .. })));
        self.images.all.push(image);
        self.check_sealed(env, replicas, self.images.all.len() - 1);
    }

    /// S3, S4 and S9, as far as the metadata alone shows them.
    fn check_catalogue(&self, env: &mut Env, volume: VolumeId, catalogue: &Catalogue) {
        let Some(info) = self.committed.volumes.get(&volume) else {
            return;
        };
        if self.volume(volume).deleted {
            return;
        }
        let is_present = |origin: &Origin| {
            self.committed
                .catalogues
                .get(&origin.volume)
                .is_some_and(|parent| parent.layer(origin.layer).is_some())
        };
        let pending_name = catalogue
            .pending
            .and_then(|it| catalogue.layer(it.layer()?)?.snapshot.as_ref());
        let wrong = if let Err(error) = catalogue.check() {
            error.to_string()
        } else if catalogue
            .pending
            .and_then(|it| it.epoch())
            .is_some_and(|epoch| epoch < info.session.epoch)
        {
            format!(
                "S3: a change is still pending in epoch {}",
                info.session.epoch
            )
        } else if pending_name
            .is_some_and(|it| self.images.all.iter().any(|image| image.name == it.name))
        {
            "S4: only a part of a group is complete".to_owned()
        } else if catalogue.backup.is_none()
            && catalogue.origin.is_some_and(|origin| !is_present(&origin))
        {
            "S9: the origin's layer is gone".to_owned()
        } else {
            return;
        };
        env.fail(
            Checker::Catalogues,
            format!("{wrong}: volume {volume} has {catalogue:?}"),
        );
    }

    /// Whether the snapshot's layer is in the committed catalogue of a volume that still exists.
    pub(crate) fn is_kept(&self, image: &Image) -> bool {
        let Some(catalogue) = self.committed.catalogues.get(&image.volume) else {
            return false;
        };
        !self.volume(image.volume).deleted && catalogue.layer(image.layer).is_some()
    }

    /// Compares a block of a snapshot with what was seen before. `None` is a block that is absent
    /// in every layer.
    pub(crate) fn observe_block(
        &mut self,
        env: &mut Env,
        image: usize,
        block: u64,
        content: Option<Content>,
        place: &str,
    ) {
        let images = &mut self.images;
        let content =
            content.unwrap_or_else(|| images.inherited(images.all[image].volume, block).clone());
        let Image {
            contents,
            name,
            volume,
            is_damaged: false,
            ..
        } = &mut images.all[image]
        else {
            return;
        };
        let Some(known) = contents.get_mut(block as usize) else {
            return;
        };
        if *known == Content::Unseen {
            *known = content;
        } else if known.contradicts(&content) {
            let known = known.clone();
            let volume = *volume;
            let name = name.clone();
            let [was, is] = [known, content].map(|content| self.values_in(volume, block, &content));
            let what = format!(
                "block {block} of snapshot {name} of {volume} was {was:?}, and is {is:?} {place}"
            );
            env.fail(Checker::SnapshotChanged, what);
        }
    }

    /// Whether a clone's origin may be unable to supply a block.
    pub(crate) fn may_inherit_damage(
        &self,
        replicas: &Replicas,
        volume: VolumeId,
        block: u64,
    ) -> bool {
        let origin = self
            .images
            .origin_of(volume)
            .filter(|origin| block < origin.blocks);
        origin.is_some_and(|origin| {
            origin.is_damaged || self.may_lack_block(replicas, origin.volume, block)
        })
    }

    /// Whether a clone's block was no longer checked when its origin's snapshot was complete.
    pub(super) fn inherits_unchecked(&self, clone: VolumeId, block: u64) -> bool {
        *self.images.inherited(clone, block) == Content::Unchecked
    }

    /// The values of a block's sectors. They are missing if the block is unknown, or if the history
    /// does not cover it.
    pub(super) fn values_in(
        &self,
        volume: VolumeId,
        block: u64,
        content: &Content,
    ) -> Result<Option<Vec<Value>>, String> {
        match content {
            Content::Unseen | Content::Unchecked => Ok(None),
            Content::Zero => Ok(Some(vec![0; BLOCK_SECTORS as usize])),
            Content::Data(stored) => {
                let plain = self.as_plain(volume, block, stored);
                match values_of(
                    block * BLOCK_SECTORS,
                    &plain,
                    self.volume(volume).history.salt(),
                ) {
                    Ok(values) => Ok(Some(values)),
                    Err(_) if self.has_multipath_hosts && block < HOST_BLOCKS => Ok(None),
                    Err((_, why)) => Err(why),
                }
            }
        }
    }

    /// The values of each image, by block.
    fn decode_images(&self) -> Result<Vec<Vec<Option<Vec<Value>>>>, String> {
        let mut decoded = BTreeMap::new();
        let decode = |image: &Image| {
            let blocks = (0..).zip(&image.contents).map(|(block, content)| {
                let values = || self.values_in(image.volume, block, content);
                match content {
                    Content::Data(bytes) => {
                        decoded.entry(bytes.as_ptr()).or_insert_with(values).clone()
                    }
                    _ => values(),
                }
            });
            let values = blocks.collect::<Result<Vec<_>, _>>();
            values.map_err(|why| {
                format!(
                    "R10: snapshot {} holds data that was never written: {why}",
                    image.name
                )
            })
        };
        self.images.all.iter().map(decode).collect()
    }

    /// Gives the histories of clones and rollbacks their initial values. Returns every history that
    /// has snapshots, with each snapshot as one read.
    pub(crate) fn histories_with_snapshots(
        &mut self,
    ) -> Result<BTreeMap<(VolumeId, usize), History>, String> {
        let values = self.decode_images()?;
        let images = &self.images;
        for (&(id, number), &(image, blocks)) in &images.starts {
            let volume: &mut Volume = self
                .volumes
                .iter_mut()
                .find(|volume| volume.id == id)
                .expect("it was made");
            let history = volume.past.get_mut(number).unwrap_or(&mut volume.history);
            let mut initial = Vec::new();
            for (block, values) in (0..blocks).zip(&values[image]) {
                initial.extend(values.as_deref().unwrap_or(&[0; BLOCK_SECTORS as usize]));
                if values.is_none() {
                    history.give_up_block(block);
                }
            }
            history.set_initial(initial);
        }
        let history_of = |image: &Image| {
            self.volume(image.volume)
                .histories()
                .nth(image.history)
                .expect("it is kept")
        };
        // S2, S4: a snapshot that has a write was taken after that write began, in every mirror and
        // in the whole group.
        let mut taken_after = images.requested_at.clone();
        for (image, values) in images.all.iter().zip(&values) {
            let history = history_of(image);
            let newest = values
                .iter()
                .flatten()
                .flatten()
                .map(|value| history.written_at(*value))
                .max();
            taken_after
                .entry(image.name.clone())
                .and_modify(|at| *at = newest.unwrap_or(0).max(*at));
        }
        let mut histories = BTreeMap::new();
        for (image, values) in images.all.iter().zip(values) {
            let history = histories
                .entry((image.volume, image.history))
                .or_insert_with(|| history_of(image).clone());
            let at = taken_after[&image.name].min(image.completed_at - 1);
            let mut first = 0;
            for run in values.split(Option::is_none) {
                let run_values = run.iter().flatten().flatten().copied().collect();
                history.add_read(first * BLOCK_SECTORS, run_values, at, image.completed_at);
                first += run.len() as u64 + 1;
            }
        }
        Ok(histories)
    }

    /// Begins the history of a new live restore.
    pub(super) fn note_restore(
        &mut self,
        env: &mut Env,
        counters: &mut Counters,
        volume: VolumeId,
        backup: &BackupOrigin,
    ) {
        counters.restores += 1;
        self.note_clone(
            env,
            counters,
            volume,
            self.images.all[backup.position as usize].as_origin(),
        );
    }

    pub(crate) fn kept_images(&self) -> Vec<usize> {
        let images = &self.images.all;
        (0..images.len())
            .filter(|image| self.is_kept(&images[*image]) && !images[*image].is_damaged)
            .collect()
    }
}
