//! The replica's side: how `node/store/src/replica` handles a request, its disk, and the effects of
//! a crash.

use crate::config::{Config, Mutant};
use crate::state::*;

/// The outcome of taking a request.
pub enum Taken {
    /// The request must wait.
    Waits,
    /// The request was refused, or needs no reply.
    Gone,
    /// The request was submitted to the disk.
    Begun,
    /// The request was answered, with this value for a read.
    Answered(u8),
    /// A copy was sent to the destination.
    Sent(Msg),
    /// The attach succeeded. Carries the previously stored epoch.
    Attached(u8),
    Listed {
        dirty: bool,
        suspect: bool,
    },
}

/// The values of the writes submitted to this replica's disk.
pub fn disk_writes(wire: &Wire, slot: usize) -> impl Iterator<Item = u8> {
    wire.all()
        .iter()
        .filter(move |m| m.slot as usize == slot && m.stage == Stage::Begun)
        .filter_map(|m| match m.what {
            What::Write { value, .. } | What::Copy { value, .. } => Some(value),
            _ => None,
        })
}

fn at_disk(wire: &Wire, slot: usize, pred: impl Fn(&What) -> bool) -> bool {
    wire.all()
        .iter()
        .any(|m| m.slot as usize == slot && m.stage == Stage::Begun && pred(&m.what))
}

impl Replica {
    /// A value lands in the drive's cache.
    fn land(&mut self, value: u8, durable: bool) {
        self.value = value;
        if durable {
            self.maybe = 1 << value;
            if self.flushing.is_some() {
                self.flushing = Some(value);
            }
        } else {
            self.maybe |= 1 << value;
        }
        if self.flushing.is_some() {
            self.since |= 1 << value;
        }
    }

    /// `ReplicaCore::check_attach`, `check_copy`
    fn accepts(&self, cfg: &Config, attach: AttachId) -> bool {
        self.current == attach || cfg.mutant == Some(Mutant::NoAttachCheck) && attach <= self.newest
    }

    /// The replica reads a request.
    pub fn take(&mut self, cfg: &Config, wire: &Wire, msg: &Msg) -> Taken {
        let slot = msg.slot as usize;
        if msg.what == What::Attach {
            return self.attach(cfg, wire, slot, msg.attach);
        }
        // The source checks `CopyTo`. The destination checks a copy's attach when the copy arrives.
        if !self.accepts(cfg, msg.attach) {
            return Taken::Gone;
        }
        match msg.what {
            What::Attach => unreachable!("taken above"),
            What::List => Taken::Listed {
                dirty: self.dirty,
                suspect: self.suspect,
            },
            What::Hash | What::Read => Taken::Answered(self.value),
            What::Write { .. } | What::Copy { .. } => {
                if at_disk(wire, slot, |w| matches!(w, What::Clean { .. })) {
                    // A pass that clears the bit is running. The next pass sets it again (R5).
                    return Taken::Waits;
                }
                if cfg.mutant != Some(Mutant::DirtyAfterData) {
                    self.dirty = true;
                    self.dirty_disk = true;
                }
                Taken::Begun
            }
            What::Flush(no) => {
                if self.flushing.is_some() {
                    return Taken::Waits;
                }
                self.begun = if cfg.cleans() { self.begun.max(no) } else { 0 };
                self.flushing = Some(self.value);
                self.since = 0;
                Taken::Begun
            }
            What::CopyTo {
                target,
                target_attach,
            } => {
                let what = What::Copy {
                    value: self.value,
                    source: msg.slot,
                    source_attach: msg.attach.0,
                };
                let attach = AttachId(target_attach);
                Taken::Sent(Msg {
                    slot: target,
                    attach,
                    what,
                    stage: Stage::Sent,
                })
            }
            What::Clean { no, flush } => {
                if no < self.clean {
                    return Taken::Gone;
                }
                let changing = disk_writes(wire, slot).next().is_some();
                let covered = flush > 0 && flush <= self.completed;
                let unchanged = !changing && self.change.is_none_or(|change| change < flush);
                self.clean = no;
                if (covered && unchanged) || cfg.mutant == Some(Mutant::CleanAsBoolean) {
                    // The bit on disk changes when the pass ends.
                    self.dirty = false;
                    self.suspect = false;
                    self.cache_intact = true;
                }
                Taken::Begun
            }
            What::Settle { flush } => {
                if flush <= self.completed || !cfg.cleans() {
                    self.suspect = false;
                    self.cache_intact = true;
                }
                Taken::Gone
            }
            What::StoreSet { version, clean } => {
                if version < self.version {
                    return Taken::Gone;
                }
                self.version = version;
                self.clean = self.clean.max(clean);
                self.clean_disk = self.clean;
                self.kept_epoch = self.epoch;
                self.set_stored = true;
                Taken::Answered(0)
            }
            What::MarkDirty => {
                self.dirty = true;
                self.dirty_disk = true;
                Taken::Answered(0)
            }
        }
    }

    /// `take_attach`, `continue_attach`, `attach_stored`. Requests from older attaches are refused
    /// at once, and those already submitted to the disk are drained.
    fn attach(&mut self, cfg: &Config, wire: &Wire, slot: usize, id: AttachId) -> Taken {
        if id < self.newest || id <= self.current {
            return Taken::Gone;
        }
        self.newest = id;
        self.current = AttachId::NONE;
        if at_disk(wire, slot, |_| true) && cfg.mutant != Some(Mutant::AttachWithoutDrain) {
            return Taken::Waits;
        }
        let stored = self.epoch;
        self.epoch = self.epoch.max(id.epoch());
        self.current = id;
        self.change = None;
        self.begun = 0;
        self.completed = 0;
        Taken::Attached(stored)
    }

    /// The disk completes a request.
    pub fn finish(&mut self, cfg: &Config, msg: &Msg) {
        // Changes are counted under the attach that they began under.
        let own = msg.attach == self.current;
        match msg.what {
            What::Write { value, fua } => self.changed(cfg, value, fua, own),
            What::Copy { value, .. } => self.changed(cfg, value, false, own),
            What::Flush(no) => {
                let flushed = self.flushing.take().expect("it runs");
                self.maybe = 1 << flushed | self.since;
                self.since = 0;
                if own && cfg.cleans() {
                    self.completed = self.completed.max(no);
                }
            }
            What::Clean { .. } => {
                self.dirty_disk = self.dirty;
                self.clean_disk = self.clean;
            }
            other => unreachable!("{other:?} is not a disk request"),
        }
    }

    fn changed(&mut self, cfg: &Config, value: u8, fua: bool, own: bool) {
        self.land(value, fua);
        if own && cfg.cleans() {
            self.change = Some(self.begun);
        }
        if cfg.mutant == Some(Mutant::DirtyAfterData) {
            self.dirty = true;
            self.dirty_disk = true;
        }
    }

    /// What its disk may hold after a power cut.
    pub fn after_cut(&self, wire: &Wire, slot: usize) -> u16 {
        disk_writes(wire, slot).fold(self.maybe | 1 << self.value, |all, value| all | 1 << value)
    }

    /// Starts a new process on the current disk.
    fn restart(&mut self) {
        self.since = 0;
        self.flushing = None;
        self.newest = AttachId::new(self.epoch, 0);
        self.current = AttachId::NONE;
        self.set_stored = false;
        self.suspect = self.dirty;
        self.change = None;
        self.begun = 0;
        self.completed = 0;
    }

    /// Cuts the power. The disk keeps this value, dirty bit and clear number.
    pub fn cut(&mut self, cfg: &Config, value: u8, dirty: bool, clean: u8) {
        let cache_intact = self.cache_intact;
        self.lose(value, dirty, clean);
        match cfg.mutant {
            Some(Mutant::KeptAfterCut) => self.opened_intact = cache_intact,
            Some(Mutant::WholeAfterCut) => self.cache_intact = cache_intact,
            _ => {}
        }
    }

    /// Fails a sync. Writes that were not durable may vanish from the cache, although the host does
    /// not restart.
    pub fn fault(&mut self, cfg: &Config, value: u8) {
        let cache_intact = self.cache_intact;
        self.lose(value, self.dirty_disk, self.clean_disk);
        if cfg.mutant == Some(Mutant::KeptAfterFault) {
            self.opened_intact = cache_intact;
            self.cache_intact = cache_intact;
        }
    }

    fn lose(&mut self, value: u8, dirty: bool, clean: u8) {
        self.cut |= value != self.value;
        self.value = value;
        self.maybe = 1 << value;
        self.dirty = dirty;
        self.dirty_disk = dirty;
        self.clean = clean;
        self.clean_disk = clean;
        self.cache_intact = !dirty;
        self.opened_intact = false;
        self.restart();
    }

    /// Kills the process. The cache survives, and the successor waits for submitted writes (R1).
    pub fn kill(&mut self, landed: &[u8]) {
        for value in landed {
            self.land(*value, false);
        }
        self.dirty = self.dirty_disk;
        self.clean = self.clean_disk;
        self.opened_intact = self.cache_intact;
        self.restart();
    }

    /// Rolls the disk back, as an operator restoring a backup would.
    pub fn restore(&mut self, image: &Image) {
        self.lose(image.value, image.dirty, image.clean);
        self.epoch = image.epoch;
        self.kept_epoch = image.kept_epoch;
        self.version = image.version;
        self.imaged = true;
        self.cache_intact = false;
        self.restart();
    }
}
