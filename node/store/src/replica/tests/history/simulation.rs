//! The replica's random simulation with snapshots. `docs/design/snapshots.md` says how to run more
//! seeds.

use std::collections::BTreeMap;

use proto_base::id::FlushNo;

use super::*;

/// A window of the sweep in a small area, and one step of the area's growth, in pages.
const EIGHT_CHUNKS: usize = 8 * CHUNK;
/// The area keeps a chunk that holds an index page. The test's small chunks make that far likelier
/// than it is on a node.
const KEPT_BY_INDEX: usize = 4 * CHUNK;

/// Random changes, snapshots, rollbacks and deletions, with crashes between any two disk
/// operations.
fn survive_crashes(seed: u64, has_layout_7: bool) {
    const USED: std::ops::Range<u64> = 200..330;
    let mut rng = Rng::with_seed(seed);
    let mut volume = Volume::new(Catalogue::default());
    if has_layout_7 {
        volume.rig.convert();
        assert_eq!(volume.rig.core.layout_version(), 7);
    }
    // For each block, what it may hold after a power cut. The last is what it holds now.
    let mut head: BTreeMap<u64, Vec<u64>> = USED.map(|block| (block, vec![0])).collect();
    let mut snapshots: Vec<(Generation, BTreeMap<u64, Vec<u64>>)> = Vec::new();
    let flushed = |head: &mut BTreeMap<u64, Vec<u64>>| {
        for seeds in head.values_mut() {
            seeds.drain(..seeds.len() - 1);
        }
    };
    // Most pools are too full for some folds.
    let share = |rng: &mut Rng| share_of([0, 0, 100, BLOCKS as usize][rng.usize(..4)]);
    volume.rig.set_share(Some(share(&mut rng)));
    for step in 1..150 {
        let first = rng.u64(USED);
        let count = rng.u64(1..=(USED.end - first).min(if step % 4 == 0 { 70 } else { 3 }));
        let (request, value) = if rng.u8(..5) == 0 {
            (discard(first, count as u32), 0)
        } else {
            (write(first, count, step), step)
        };
        match rng.u8(..22) {
            0 | 1 => {
                flushed(&mut head);
                snapshots.push((volume.snapshot(), head.clone()));
            }
            2 if !snapshots.is_empty() => {
                let (target, at_target) = snapshots[rng.usize(..snapshots.len())].clone();
                flushed(&mut head);
                volume.catalogue.roll_back(target, Snapshot::default());
                snapshots.push((volume.seal(), std::mem::replace(&mut head, at_target)));
            }
            3..=5 if !snapshots.is_empty() => {
                let (layer, _) = snapshots.remove(rng.usize(..snapshots.len()));
                volume.begin_delete(layer, &mut rng);
            }
            6 => {
                volume.rig.set_share(Some(PoolShare::UNLIMITED));
                volume.settle();
                volume.rig.set_share(Some(share(&mut rng)));
            }
            10 => {
                let before = volume.rig.core.history().versions;
                let unused = discard(USED.end, (BLOCKS - USED.end) as u32).in_layer(volume.head());
                assert!(
                    matches!(volume.ask_only(unused, &mut rng), Reply::Done(_)),
                    "seed {seed}"
                );
                assert!(
                    volume.rig.core.history().versions <= before,
                    "seed {seed}: empty space takes versions"
                );
            }
            11 if volume.rig.area.current.is_empty() => {
                volume.rig.fail =
                    Box::new(|io| matches!(io, DiskIo::Provide { .. }).then_some(DiskError::Io));
                volume
                    .catalogue
                    .begin_snapshot(Snapshot::default(), Epoch(1), None);
                assert_eq!(volume.store(None), Room::DiskError, "seed {seed}");
                volume.rig.fail = Box::new(|_| None);
                volume.catalogue.cancel();
                volume.store(None);
            }
            7..=9 => {
                let tag = volume.rig.send(request.in_layer(volume.head()));
                let is_kill = rng.bool();
                for _ in 0..rng.usize(..25) {
                    if !volume.rig.queue.is_empty() {
                        volume.rig.end_one(rng.usize(..volume.rig.queue.len()));
                    }
                }
                if is_kill {
                    flushed(&mut head);
                }
                for block in first..first + count {
                    head.get_mut(&block).unwrap().push(value);
                }
                if is_kill && volume.rig.reply(tag).is_some() {
                    flushed(&mut head);
                }
                if is_kill {
                    volume.rig.kill()
                } else {
                    volume.rig.power_cut(&mut rng)
                }
                assert!(!volume.attach().rebuilt, "seed {seed}");
                check_after_crash(&mut volume, &mut head, seed);
            }
            _ => {
                let reply = volume.ask_only(request.in_layer(volume.head()), &mut rng);
                assert!(matches!(reply, Reply::Done(_)), "seed {seed}: {reply:?}");
                for block in first..first + count {
                    head.get_mut(&block).unwrap().push(value);
                }
            }
        }
        if step % 10 == 0 {
            for (layer, expected) in &snapshots {
                let expected: Vec<_> = expected
                    .iter()
                    .map(|(block, seeds)| contents(*block, seeds[0]))
                    .collect();
                let found = volume.read_snapshot(*layer, USED.start, USED.count() as u32);
                // Only equalising restores the checksums of a map page that was torn during a fold.
                assert!(
                    found == Err(Code::Checksum) || found == Ok(expected.concat().into()),
                    "seed {seed}, step {step}"
                );
            }
        }
    }
    for (layer, _) in snapshots {
        volume.delete(layer);
    }
    volume.rig.set_share(Some(PoolShare::UNLIMITED));
    volume.settle();
    assert!(
        volume.rig.area.current.is_empty(),
        "seed {seed}: the area remains"
    );
    flushed(&mut head);
    check_after_crash(&mut volume, &mut head, seed);
}

/// Checks that each block holds something allowed, and writes again those that equalising would
/// have to repair.
fn check_after_crash(volume: &mut Volume, head: &mut BTreeMap<u64, Vec<u64>>, seed: u64) {
    let (dirty, ..) = volume.rig.regions();
    for (block, seeds) in head {
        let value = match volume.read(*block, 1) {
            Ok(found) => seeds
                .iter()
                .find(|value| contents(*block, **value) == found)
                .copied(),
            Err(code) => {
                assert!(
                    code == Code::Checksum && dirty >> (block / 256) & 1 == 1,
                    "seed {seed}: {code:?} at {block}"
                );
                volume.done(write(*block, 1, 999));
                Some(999)
            }
        };
        *seeds = vec![
            value.unwrap_or_else(|| panic!("seed {seed}: block {block} is none of {seeds:?}")),
        ];
    }
    volume.flush();
}

/// The most space that a deletion may take (S9), counted from its start or from a restart.
struct Bound {
    pool: Rc<RefCell<Pool>>,
    pages: usize,
    /// The area grows for the hosts' writes, so its new chunks do not count.
    allows_growth: bool,
}

impl Bound {
    /// `windows` is the number of windows that folds may hold in a pool with room.
    fn starting_now(volume: &Volume, pool: &Rc<RefCell<Pool>>, windows: usize) -> Self {
        let window = (volume.rig.core.history().used_bytes as usize / B / 16).max(EIGHT_CHUNKS);
        let mut state = pool.borrow_mut();
        state.peak = state.pages.len();
        state.provided = 0;
        let extra = (windows * window + EIGHT_CHUNKS + KEPT_BY_INDEX)
            .min(state.free().map_or(usize::MAX, |free| free / 2));
        Self {
            pool: pool.clone(),
            pages: state.peak + extra,
            allows_growth: false,
        }
    }

    fn check(&self, seed: u64) {
        let pool = self.pool.borrow();
        let most = self.pages + if self.allows_growth { pool.provided } else { 0 };
        assert!(
            pool.peak <= most,
            "seed {seed}: the replica took {} pages, and may take {most}",
            pool.peak
        );
    }
}

/// Deletes the oldest snapshot of a fully rewritten volume, in a pool that may be full, among
/// writes and crashes.
fn stay_within_space(seed: u64) {
    let mut rng = Rng::with_seed(seed);
    let mut volume = Volume::new(Catalogue::default());
    let pool = Pool::under(&mut volume);
    let run = [4, 16, 64][rng.usize(..3)];
    let mut firsts: Vec<u64> = (0..BLOCKS).step_by(run as usize).collect();
    if rng.bool() {
        rng.shuffle(&mut firsts);
    }
    let old_percent = [0, 0, 50, 90][rng.usize(..4)];
    for first in firsts.iter().filter(|_| rng.u8(..100) < old_percent) {
        volume.done(write(*first, run, 2));
    }
    let mut new_blocks = BLOCKS - pool.borrow().pages.len() as u64;
    let oldest = volume.snapshot();
    for first in firsts.iter() {
        volume.done(write(*first, run, 1));
    }
    volume.flush();
    let keeps_a_snapshot = rng.bool();
    if keeps_a_snapshot {
        volume.snapshot();
    }
    volume.settle();
    let free = [None, None, Some(0), Some(40), Some(200)][rng.usize(..5)];
    pool.borrow_mut().limit_to(free);

    let is_written = rng.bool();
    let has_crashes = rng.u8(..3) == 0;
    // A pass that has to skip a region leaves its window to the next one.
    let windows = 1 + usize::from(is_written);
    let mut bound = Bound::starting_now(&volume, &pool, windows);
    let mut head: BTreeMap<u64, Vec<u64>> = (0..BLOCKS).map(|block| (block, vec![1])).collect();
    volume.measure(&pool);
    volume.begin_delete(oldest, &mut rng);
    for step in 3..33 {
        volume.measure(&pool);
        volume.run_some(rng.usize(..120), &mut rng, |_| false);
        match rng.u8(..20) {
            0 | 1 if has_crashes => {
                bound.check(seed);
                volume.rig.set_share(None);
                if rng.bool() {
                    volume.rig.kill();
                } else {
                    volume.rig.power_cut(&mut rng);
                }
                assert!(!volume.attach().rebuilt, "seed {seed}");
                // The area has no spare chunks left to make up for those that its index keeps.
                bound = Bound::starting_now(&volume, &pool, windows + 2);
                bound.allows_growth = keeps_a_snapshot;
            }
            2..=6 if is_written => {
                // The pool has room for this write. Without a limit, its version or its skipped
                // region may keep a chunk.
                if let Some(capacity) = &mut pool.borrow_mut().capacity {
                    *capacity += 1;
                }
                bound.pages += if free.is_some() { 2 } else { CHUNK };
                bound.allows_growth = keeps_a_snapshot;
                let block = rng.u64(..BLOCKS);
                let reply =
                    volume.ask_only(write(block, 1, step).in_layer(volume.head()), &mut rng);
                assert!(matches!(reply, Reply::Done(_)), "seed {seed}: {reply:?}");
                volume.flushes += 1;
                volume.ask_only(
                    Request::Flush {
                        flush: FlushNo(volume.flushes),
                    },
                    &mut rng,
                );
                head.insert(block, vec![step]);
                new_blocks += 1;
            }
            _ => {}
        }
    }
    volume.sweep_in(&pool);
    bound.check(seed);
    assert!(
        volume.rig.core.history().versions <= new_blocks,
        "seed {seed}: an overwritten block still takes space"
    );

    pool.borrow_mut().limit_to(None);
    volume.measure(&pool);
    volume.settle();
    assert_eq!(
        volume.rig.area.current.is_empty(),
        !keeps_a_snapshot,
        "seed {seed}"
    );
    check_after_crash(&mut volume, &mut head, seed);
}

#[test]
fn s9_a_deletion_stays_within_its_bound_and_leaves_the_hosts_their_space() {
    seeds(12).for_each(stay_within_space);
}

#[test]
fn s12_no_crash_changes_a_snapshot_or_loses_a_flushed_write() {
    for seed in seeds(12) {
        survive_crashes(seed, false);
    }
}

#[test]
fn s12_holds_in_layout_7() {
    for seed in seeds(12) {
        survive_crashes(seed, true);
    }
}
