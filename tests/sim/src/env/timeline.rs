//! Virtual time: the event queue, and the digest of everything that has happened.

use std::collections::BTreeMap;
use std::hash::{Hash, Hasher};

use crate::event::Event;

/// Times are in microseconds.
pub struct Timeline {
    now: u64,
    /// By time, and then in the order of scheduling.
    queue: BTreeMap<(u64, u64), Event>,
    scheduled: u64,
    moments: u64,
    digest: u64,
}

/// FNV-1a over words. Unlike a library's hasher, it is guaranteed to stay the same, so recorded
/// digests hold.
struct Fnv(u64);

impl Hasher for Fnv {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        for piece in bytes.chunks(8) {
            let mut word = [0; 8];
            word[..piece.len()].copy_from_slice(piece);
            // Rotate, so that the high bits affect the low ones.
            self.0 =
                (self.0.rotate_left(29) ^ u64::from_le_bytes(word)).wrapping_mul(0x100_0000_01b3);
        }
    }
}

impl Default for Timeline {
    fn default() -> Self {
        Self {
            now: 0,
            queue: BTreeMap::new(),
            scheduled: 0,
            moments: 0,
            digest: 0xcbf2_9ce4_8422_2325,
        }
    }
}

impl Timeline {
    pub fn now(&self) -> u64 {
        self.now
    }

    /// An event that is scheduled for the past happens now.
    pub fn schedule(&mut self, at: u64, event: Event) {
        self.scheduled += 1;
        self.queue.insert((at.max(self.now), self.scheduled), event);
    }

    /// Advances the time to the next event, and returns that event.
    pub fn advance(&mut self) -> Option<Event> {
        let ((at, _), event) = self.queue.pop_first()?;
        self.now = at;
        Some(event)
    }

    /// Advances the logical clock that orders the checkers' observations, and returns it.
    pub fn moment(&mut self) -> u64 {
        self.moments += 1;
        self.moments
    }

    /// Adds a value to the digest.
    pub fn fold(&mut self, what: &impl Hash) {
        let mut fnv = Fnv(self.digest);
        what.hash(&mut fnv);
        self.digest = fnv.0;
    }

    pub fn digest(&self) -> u64 {
        self.digest
    }
}
