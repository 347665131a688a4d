//! The changes of a catalogue. Each raises its version. The caller checks names, locks and limits
//! first.

use super::{BackupOrigin, Catalogue, Group, Layer, Origin, Pending, Snapshot, Work};
use crate::id::{Epoch, Generation, VolumeId};
use crate::mutant::{self, Mutant};

impl Catalogue {
    /// The first catalogue of a clone.
    pub fn of_clone(origin: Origin) -> Self {
        Self {
            version: 1,
            origin: Some(origin),
            ..Self::default()
        }
    }

    /// The first catalogue of a live restore of `size` bytes. It is flattened from the start (B8).
    pub fn of_restore(backup: BackupOrigin, size: u64) -> Self {
        let origin = Origin {
            volume: VolumeId::default(),
            layer: Generation(0),
            size,
            flatten: true,
        };
        Self {
            backup: Some(Box::new(backup)),
            ..Self::of_clone(origin)
        }
    }

    /// Freezes the head as a pending snapshot, which the session `epoch` takes (S2).
    ///
    /// # Panics
    /// If a change is pending.
    pub fn begin_snapshot(&mut self, snapshot: Snapshot, epoch: Epoch, group: Option<Group>) {
        let layer = self.head().id();
        self.branch(
            snapshot,
            layer,
            Work::Snapshot {
                layer,
                epoch,
                group,
            },
        );
    }

    /// Freezes the head of a closed volume as the snapshot `kept`, and starts a new head on
    /// `target` (S10).
    ///
    /// # Panics
    /// If a change is pending.
    pub fn roll_back(&mut self, target: Generation, kept: Snapshot) {
        let layer = self.head().id();
        let parent = if mutant::is(Mutant::RollbackKeepsParent) {
            layer
        } else {
            target
        };
        self.branch(kept, parent, Work::Rollback { layer });
    }

    /// The session `epoch` has reported [`Filled`](super::Report::Filled) (S11).
    ///
    /// # Panics
    /// If a change is pending.
    pub fn begin_dropping_origin(&mut self, epoch: Epoch) {
        self.begin(Work::Flatten { epoch });
    }

    fn begin(&mut self, work: Work) {
        assert!(
            self.pending.is_none(),
            "S3: a volume has one pending change at most"
        );
        self.version += 1;
        self.pending = Some(Pending {
            version: self.version,
            work,
        });
    }

    fn branch(&mut self, snapshot: Snapshot, parent: Generation, work: Work) {
        self.begin(work);
        let old = self.layers.last_mut().expect("a catalogue has a head");
        old.frozen = Some(self.version);
        old.snapshot = Some(snapshot);
        let head = Layer::head(old.id().next(), Some(parent));
        self.layers.push(head);
    }

    /// Completes the pending change, which its owner has sealed. Returns the origin if it was
    /// dropped.
    pub fn complete(&mut self) -> Option<Origin> {
        let pending = self.pending.take()?;
        self.version += 1;
        if pending.layer().is_some() {
            return None;
        }
        self.flattened = pending.version;
        self.backup = None;
        self.origin.take()
    }

    /// Cancels the pending change, unless it is a rollback.
    pub fn cancel(&mut self) {
        let Some(pending) = self.pending.take_if(|pending| pending.epoch().is_some()) else {
            return;
        };
        match pending.layer() {
            Some(layer) => self.delete(layer),
            None => self.version += 1,
        }
    }

    /// Deletes a snapshot that is not pending. Its layer stays for as long as clones or several
    /// children need it (S9).
    pub fn delete(&mut self, id: Generation) {
        self.change(id, |layer| layer.snapshot = None);
    }

    /// Changes a layer's snapshot or its number of clones, and then removes the layers that are no
    /// longer needed.
    pub fn change(&mut self, id: Generation, change: impl FnOnce(&mut Layer)) {
        let Some(at) = self.position(id) else { return };
        change(&mut self.layers[at]);
        self.version += 1;
        // Children come first, because dropping a layer may leave its parent unneeded.
        for at in (0..self.layers.len() - 1).rev() {
            let layer = &self.layers[at];
            let is_needed =
                layer.snapshot.is_some() || layer.clones > 0 && !mutant::is(Mutant::OriginMerged);
            if !is_needed && self.children(layer.id()).nth(1).is_none() {
                self.merge_into_child(at);
            }
        }
    }

    /// The generations of a childless layer belong to no layer afterwards, and are never used
    /// again.
    fn merge_into_child(&mut self, at: usize) {
        let mut layer = self.layers.remove(at);
        let id = layer.id();
        let Some(child) = self
            .layers
            .iter_mut()
            .find(|child| child.parent == Some(id))
        else {
            return;
        };
        if child.generations[0].0 == id.next() {
            child.generations[0].0 = layer.generations.pop().expect("a layer has a generation").0;
        }
        child.generations.splice(..0, layer.generations);
        child.parent = layer.parent;
    }

    /// Marks the complete layers that a watermark does not cover as damaged. Returns whether that
    /// changed anything.
    pub fn damage_above(&mut self, watermark: u64) -> bool {
        if self.sealed() <= watermark {
            return false;
        }
        self.cancel();
        for at in 0..self.layers.len() - 1 {
            let layer = &self.layers[at];
            self.layers[at].damaged |=
                !self.is_covered(layer, watermark) && !self.is_pending(layer.id());
        }
        if self.flattened > watermark {
            self.flattened = 0;
        }
        self.version += 1;
        true
    }
}
