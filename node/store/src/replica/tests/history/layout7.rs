//! Lost writes of metadata (W7) and the recent blocks (W12) in a replica with a history.

use super::*;
use crate::replica::layout::Layout;
use crate::replica::tests::stamps::{number_next, store_set};

const ALL_REGIONS: u8 = 0b111_1111;

impl Volume {
    pub(super) fn in_layout_7() -> Self {
        let mut volume = Self::new(Catalogue::default());
        volume.rig.convert();
        volume
    }

    /// The gateway stores an in-sync set, as it does when another replica has left.
    fn store_set(&mut self) {
        self.rig.done(Request::StoreSet {
            set: Default::default(),
            accounted: true,
        });
    }

    pub(super) fn pass_seconds(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.tick(1_000);
            self.rig.run();
        }
    }

    fn lose_power(&mut self) {
        self.rig.power_cut(&mut Rng::with_seed(0));
        self.attach();
    }

    fn durable_bitmap(&mut self) -> &mut [u8] {
        &mut self.rig.meta.durable[Layout::new(BLOCKS).dirty(0) as usize..][..B]
    }
}

/// Returns the dirty regions after the disk has gone back to its old bitmap, so long after a write.
fn dirty_after_losing_the_bitmap(mut volume: Volume, after_seconds: u64) -> u8 {
    volume.store_set();
    let old = volume.durable_bitmap().to_vec();
    volume.done(write(5, 1, 1));
    volume.pass_seconds(after_seconds);
    volume.durable_bitmap().copy_from_slice(&old);
    volume.pass_seconds(5);
    volume.lose_power();
    volume.rig.regions().0
}

#[test]
fn a_lost_write_of_the_dirty_bitmap_is_repeated_or_noticed() {
    for (after_seconds, dirty) in [(0, 0b1), (5, ALL_REGIONS)] {
        let mut volume = Volume::in_layout_7();
        volume.snapshot();
        assert_eq!(dirty_after_losing_the_bitmap(volume, after_seconds), dirty);
        let mut clone = Volume::clone_of_origin();
        clone.rig.convert();
        assert_eq!(dirty_after_losing_the_bitmap(clone, after_seconds), dirty);
    }
}

#[test]
fn the_bit_of_a_slow_fold_does_not_count_as_lost() {
    let mut volume = Volume::in_layout_7();
    let snapshot = volume.snapshot();
    volume.done(write(300, 1, 1));
    volume.flush();
    volume.rig.clean(1, &[(1, volume.flushes)]);
    volume.store_set();
    volume.catalogue.delete(snapshot);
    volume.rig.send(Request::StoreCatalogue {
        catalogue: volume.catalogue.clone().into(),
        watermark: None,
    });
    for _ in 0..8 {
        volume.tick(1_000);
        volume.rig.run_only(|io| {
            !matches!(
                io,
                DiskIo::Write {
                    file: FileKind::Data,
                    ..
                }
            )
        });
    }
    assert!(volume.rig.core.is_dirty(1));
    volume.settle();
    volume.lose_power();
    assert_eq!(volume.rig.regions().0, 0);
}

/// The block layer may merge the writes of both roots, so they are also lost together.
#[test]
fn no_lost_write_of_the_area_or_the_catalogue_uncovers_an_older_version() {
    let rewritten = |file| {
        let mut volume = Volume::in_layout_7();
        volume.snapshot();
        volume.done(write(5, 1, 1));
        volume.settle();
        let mut old = volume.rig.file(file).durable.clone();
        volume.snapshot();
        volume.done(write(5, 1, 2));
        volume.flush();
        volume.settle();
        old.resize(volume.rig.file(file).durable.len(), 0);
        (volume, old)
    };
    for file in [FileKind::Area, FileKind::Catalogue] {
        let (mut volume, old) = rewritten(file);
        let new = &volume.rig.file(file).durable;
        let pages = (0..old.len()).step_by(B).map(|at| at..at + B);
        let changed: Vec<_> = pages
            .filter(|page| old[page.clone()] != new[page.clone()])
            .collect();
        assert!(changed.len() >= 2);
        let both_roots = 0..2 * B;
        for lost in changed.into_iter().chain([both_roots]) {
            let (mut volume, old) = rewritten(file);
            let bytes = &mut volume.rig.file(file).durable[lost.clone()];
            let expected = if *bytes == pattern(5, 1, 2) {
                Err(Code::Checksum)
            } else {
                Ok(pattern(5, 1, 2))
            };
            bytes.copy_from_slice(&old[lost.clone()]);
            volume.lose_power();
            assert!(volume.read(5, 1) == expected, "{file:?} {lost:?}");
        }
    }
}

/// Each page that the two flushes wrote is damaged in turn.
#[test]
fn a_damaged_page_of_the_area_never_leaves_older_data_with_the_newer_stamp() {
    let written = || {
        let mut volume = Volume::in_layout_7();
        store_set(&mut volume.rig, 2);
        volume.snapshot();
        volume.done(write(9, 1, 1));
        volume.settle();
        let old = volume.rig.area.durable.clone();
        let stamps = [5, 6].map(|block| {
            let stamp = number_next(&mut volume.rig, 1_000 * block);
            volume.done(write(block, 1, 2));
            volume.flush();
            stamp
        });
        (volume, old, stamps)
    };
    let (volume, old, stamps) = written();
    let pages = volume.rig.area.durable.chunks(B).enumerate();
    let changed = pages.filter(|(at, page)| old.chunks(B).nth(*at) != Some(page));
    let mut losses = 0;
    for (page, _) in changed {
        let (mut volume, ..) = written();
        volume.rig.area.durable[page * B + 100] ^= 1;
        volume.lose_power();
        let hashes = volume.hashes(7);
        let stamp_of = |block: usize| hashes[block].stamp.unwrap().stamp;
        assert_ne!(volume.read(5, 1), Ok(contents(5, 0)), "page {page}");
        if volume.read(6, 1) == Ok(pattern(6, 1, 2)) {
            assert_eq!(stamp_of(6), stamps[1], "page {page}");
        } else {
            assert!(stamp_of(6) < stamps[1], "page {page}");
            losses += 1;
        }
    }
    assert_eq!(losses, 1, "the last version looks torn");
}

/// Writes follow two flushes, and the power cut keeps only some of their pages. The superblock or one
/// of those pages then vouches for the flushes.
#[test]
fn no_damaged_page_of_the_area_journal_costs_a_flushed_write() {
    let written = |later_writes: u64| {
        let mut volume = Volume::in_layout_7();
        volume.snapshot();
        volume.done(write(9, 1, 1));
        volume.settle();
        let old = volume.rig.area.durable.clone();
        for block in [5, 6] {
            volume.done(write(block, 1, 2));
            volume.flush();
        }
        if later_writes == 0 {
            volume.store_set();
        }
        for block in 0..later_writes {
            volume.done(write(10 + block, 1, 2));
        }
        (volume, old)
    };
    let (volume, old) = written(0);
    let pages = volume.rig.area.durable.chunks(B).enumerate();
    let flushed: Vec<usize> = pages
        .filter(|(at, page)| page.starts_with(b"m9jr") && old.chunks(B).nth(*at) != Some(page))
        .map(|(at, _)| at)
        .collect();
    assert_eq!(flushed.len(), 4);
    for page in flushed {
        for seed in 0..16 {
            let (mut volume, _) = written(if seed == 0 { 0 } else { 2 });
            volume.rig.area.durable[page * B + 100] ^= 1;
            volume.rig.power_cut(&mut Rng::with_seed(seed));
            volume.attach();
            for block in [5, 6] {
                let read = volume.read(block, 1);
                assert!(read == Ok(pattern(block, 1, 2)), "page {page}, seed {seed}");
            }
        }
    }
}

/// A write with FUA sends its page of the journal and the empty one to the disk together.
#[test]
fn a_later_flush_restores_both_pages_of_an_earlier_one() {
    let mut volume = Volume::in_layout_7();
    volume.snapshot();
    volume.done(write(9, 1, 1));
    volume.settle();
    let old = volume.rig.area.durable.clone();
    volume.done(write(5, 1, 2));
    volume.flush();
    let pages = volume.rig.area.durable.chunks(B).enumerate();
    let flushed: Vec<usize> = pages
        .filter(|(at, page)| page.starts_with(b"m9jr") && old.chunks(B).nth(*at) != Some(page))
        .map(|(at, _)| at)
        .collect();
    assert_eq!(flushed.len(), 2);
    volume.done(write(6, 1, 2));
    volume.flush();
    for page in flushed {
        volume.rig.area.durable[page * B..][..B].copy_from_slice(&old[page * B..][..B]);
    }
    volume.lose_power();
    for block in [5, 6] {
        assert!(volume.read(block, 1) == Ok(pattern(block, 1, 2)));
    }
}

#[test]
fn recent_blocks_are_listed_again_once_the_last_snapshot_is_folded() {
    let mut volume = Volume::in_layout_7();
    volume.rig.consistency_point(1);
    let snapshot = volume.snapshot();
    volume.done(write(5, 1, 1));
    volume.rig.consistency_point(2);
    assert_eq!(volume.rig.recent().1, None);
    volume.delete(snapshot);
    volume.settle();
    volume.lose_power();
    assert_eq!(volume.rig.recent().1, None, "the first list lacks block 5");

    volume.rig.consistency_point(3);
    volume.done(write(7, 1, 1));
    volume.flush();
    volume.lose_power();
    assert_eq!(volume.rig.recent().1, Some([7].into()));
}

#[test]
fn a_clone_lists_its_writes_zeroes_and_fills() {
    let data = pattern(7, 1, 1);
    let fill = Request::Fill {
        block: BlockIndex(7),
        sums: block_sums(&data),
        data,
    };
    for change in [write(7, 1, 1), discard(7, 1), fill] {
        let mut volume = Volume::clone_of_origin();
        volume.rig.convert();
        volume.rig.start_list();
        volume.done(change);
        volume.flush();
        volume.lose_power();
        assert_eq!(volume.rig.recent().1, Some([7].into()));
    }
}

/// The sweep needs no gateway, so it may delete the area before the replicas are compared (W13).
#[test]
fn a_folded_version_keeps_its_stamp() {
    for change in [write(5, 1, 2), discard(5, 1)] {
        for is_folded_after_a_crash in [false, true] {
            let mut volume = Volume::in_layout_7();
            store_set(&mut volume.rig, 2);
            volume.done(write(5, 1, 1));
            let snapshot = volume.snapshot();
            let stamp = number_next(&mut volume.rig, 1_000);
            volume.done(change.clone());
            volume.flush();
            if is_folded_after_a_crash {
                volume.lose_power();
            } else {
                // A later write to another region must not make this one look newer.
                number_next(&mut volume.rig, 2_000);
                volume.done(write(300, 1, 2));
                volume.flush();
            }
            volume.delete(snapshot);
            volume.settle();
            assert_eq!(volume.rig.core.history().area_bytes, 0);
            volume.lose_power();
            let reported = volume.hashes(6)[5].stamp.unwrap();
            assert_eq!(reported.stamp, stamp, "{is_folded_after_a_crash}");
        }
    }
}
