//! Limits the space that folds take (S9). A fold needs space in the home before the area can return any, and the area returns
//! only whole chunks. One pass of the sweep therefore folds one *window* of neighbouring slots.
//!
//! ```text
//! fold the window's versions ─► checkpoint ─► release the empty chunks ─► next window
//! ```

use std::ops::Range;

use super::area::Area;
use super::pages::Version;
use super::space::Space;

/// How often a pass is repeated for the regions that it skipped. A region that is always being written must not stop the sweep.
const MAX_REPEATS: u32 = 3;

#[derive(Debug)]
pub(super) struct Window {
    /// The slots to fold. They include those of earlier passes, back to the last pass in which a fold failed.
    slots: Range<u32>,
    /// The most slots in use that one pass adds.
    step: u64,
    /// The first region and the lowest slot of the versions beyond the window.
    postponed: Option<(u64, u32)>,
    repeats: u32,
    /// A fold has ended since the area last returned space.
    has_folded: bool,
    has_failed: bool,
}

impl Window {
    /// The first window. The caller ends the last with [`Space::end_folds`].
    pub fn new(space: &mut Space) -> Self {
        let step = space.begin_folds();
        let slots = 0..space.window_end(0, step);
        Self { slots, step, postponed: None, repeats: 0, has_folded: false, has_failed: false }
    }

    /// The sweep begins again. Its first pass folds no data, because the area has not returned this window's space yet.
    pub fn restart(&mut self) {
        (self.slots, self.postponed, self.repeats) = (0..0, None, 0);
    }

    /// Keeps only those of a region's versions that this pass folds. Returns true if a version lies behind the window, where no
    /// later pass finds it.
    pub fn select(&mut self, region: u64, versions: &mut Vec<Version>) -> bool {
        let mut is_behind = false;
        for version in versions.extract_if(.., |version| version.has_data() && !self.slots.contains(&version.slot)) {
            if version.slot < self.slots.start {
                is_behind = true;
            } else {
                let (first, lowest) = self.postponed.unwrap_or((region, version.slot));
                self.postponed = Some((first.min(region), lowest.min(version.slot)));
            }
        }
        is_behind
    }

    pub fn folded(&mut self, has_failed: bool) {
        self.has_folded = true;
        self.has_failed |= has_failed;
    }

    /// The pass and its folds have ended. Has the area return their space, and returns true once it has.
    pub fn return_space(&mut self, area: &mut Area) -> bool {
        if std::mem::take(&mut self.has_folded) {
            area.return_space();
        }
        !area.is_returning_space()
    }

    /// Begins the next pass, and returns its first region. `skipped` is the first region that needs another visit.
    pub fn next_pass(&mut self, skipped: &mut Option<u64>, space: &Space) -> Option<u64> {
        let (region, slot) = self.postponed?;
        // A few skipped versions can keep most of the window's chunks in use.
        if skipped.is_some() && space.unreturned() > self.step / 8 && !self.has_failed && self.repeats < MAX_REPEATS {
            self.repeats += 1;
            return skipped.take();
        }
        // In a full pool, each pass would otherwise repeat the failures of all earlier passes.
        let start = if std::mem::take(&mut self.has_failed) { self.slots.end } else { self.slots.start };
        (self.slots, self.postponed, self.repeats) = (start..space.window_end(slot, self.step), None, 0);
        Some(region)
    }
}
