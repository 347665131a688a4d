//! Lets scattered writes go ahead of their dirty bits (W9).
//!
//! A power cut can take such a write without a trace, so the superblock first says that bits are
//! deferred. A replica that finds that flag without its cache has an *unlisted loss*: any region may
//! lack a write. The replicas that still have the write list its region (W8).

use proto_base::mutant::{self, Mutant};

use super::dirty_log::{DirtyLog, Waiter};
use super::superblock::Superblock;

/// Bits are deferred for [`WINDOW_MS`] whenever this many scattered writes have missed one within
/// that time. An unlisted loss can hold up the whole mirror, which a lighter load is not worth.
const MIN_MISSES: u32 = 8;
const WINDOW_MS: u64 = 3_000;
/// Scattered writes soon make all of a replica of up to this size dirty, so it never defers.
const SMALL_REGIONS: u64 = 64;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Stage {
    #[default]
    Off,
    /// The superblocks are getting the flag.
    Starting,
    On,
    /// The deferred bits are being stored. The flag goes after them.
    Ending,
}

#[derive(Debug, Default)]
pub(super) struct Deferral {
    stage: Stage,
    has_unlisted_loss: bool,
    misses: u32,
    window_ends_ms: u64,
    needed_until_ms: u64,
    /// The first miss starts it, in a replica of any size.
    is_eager: bool,
}

impl Deferral {
    pub(super) fn set_eager(&mut self) {
        self.is_eager = true;
    }

    /// Opening has found the flag.
    pub(super) fn inherit(&mut self, is_cache_intact: bool) {
        self.stage = Stage::On;
        self.has_unlisted_loss = !is_cache_intact && !mutant::is(Mutant::DeferralForgotten);
    }

    pub(super) fn is_on(&self) -> bool {
        self.stage == Stage::On
    }

    pub(super) fn has_unlisted_loss(&self) -> bool {
        self.has_unlisted_loss
    }

    /// The replica has been made equal to the others, or every region has become suspect.
    pub(super) fn end_unlisted_loss(&mut self) {
        self.has_unlisted_loss = false;
    }

    /// A scattered write has met a region without a durable bit, in a replica of `regions`.
    pub(super) fn on_miss(&mut self, now: u64, regions: u64) {
        if regions <= SMALL_REGIONS && !self.is_eager {
            return;
        }
        if now >= self.window_ends_ms {
            self.misses = 0;
            self.window_ends_ms = now + WINDOW_MS;
        }
        self.misses += 1;
        if self.misses == MIN_MISSES || self.is_eager {
            self.window_ends_ms = 0;
            self.needed_until_ms = now + WINDOW_MS;
        }
    }

    /// Starts or ends the deferral if that is due. The flag outlasts an unlisted loss, so that the
    /// next process reports that loss too.
    pub(super) fn advance(
        &mut self,
        now: u64,
        is_stopping: bool,
        superblock: &mut Superblock,
        dirty: &mut DirtyLog,
    ) {
        match self.stage {
            Stage::Off
                if now < self.needed_until_ms && !is_stopping && dirty.dirty().ones() > 0 =>
            {
                self.stage = Stage::Starting;
                superblock.defers_marks = true;
                dirty.store_superblock(Waiter::DeferralStart);
            }
            Stage::On if self.has_unlisted_loss => {}
            Stage::On if dirty.dirty().ones() == 0 => self.end(superblock, dirty),
            Stage::On if is_stopping || now >= self.needed_until_ms => {
                self.stage = Stage::Ending;
                if dirty.marks_stored_or_wait(Waiter::DeferralEnd) {
                    self.end(superblock, dirty);
                }
            }
            _ => {}
        }
    }

    /// Both superblocks have the flag.
    pub(super) fn started(&mut self) {
        self.stage = Stage::On;
    }

    /// Every deferred bit is durable.
    pub(super) fn end(&mut self, superblock: &mut Superblock, dirty: &mut DirtyLog) {
        self.stage = Stage::Off;
        superblock.defers_marks = false;
        dirty.store_superblock(Waiter::Background);
    }
}
