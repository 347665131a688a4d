//! Choosing the repair source where replicas differ (R7, R10).

use std::collections::BTreeSet;

use client_engine::mirror::{FaultReason, Input, MirrorOp, OpOutcome, limits};
use proto_base::id::{BlockIndex, FlushNo, RegionIndex};
use proto_frame::frame::{Code, Kind, KnownSum, Reply, Request};

use super::replica::Block;
use super::rig::{Frame, Rig, replica_id};

/// What happened to a replica while no gateway ran.
#[derive(Clone, Copy, Debug)]
enum Past {
    Intact,
    /// Intact again: it lost its cache earlier, and its regions were reconciled since.
    Reconciled,
    Killed,
    PowerCut,
}
use Past::{Intact, Killed, PowerCut, Reconciled};

/// Takes over replicas in the given states, and returns what a read sees. `None` is a medium error.
fn reconcile(found: [(Past, Block); 3]) -> Option<u8> {
    let mut rig = Rig::new(3);
    rig.write(7, 7);
    for (replica, (past, block)) in rig.replicas.iter_mut().zip(found) {
        match past {
            Intact => {}
            Reconciled => replica.kept = false,
            Killed => replica.kill(),
            PowerCut => replica.cut_power(),
        }
        replica.put(7, block);
    }
    rig.forget_all();
    rig.take_over();
    let read = rig.read(7);
    rig.run(1_000);
    if rig.ended[&read]
        == (OpOutcome::Medium {
            block: BlockIndex(7),
        })
    {
        return None;
    }
    let got = rig.got(read);
    rig.must_heal();
    got
}

#[test]
fn repair_source_after_take_over_depends_on_what_each_replica_lost() {
    let good = Block::good;
    let bad = Block::bad;
    let marked_bad = || Block {
        marked_bad: true,
        ..bad(1)
    };
    for (found, right) in [
        // A power cut may have torn what was written on several disks in the same way.
        (
            [(PowerCut, good(1)), (PowerCut, bad(2)), (PowerCut, bad(2))],
            Some(1),
        ),
        (
            [(PowerCut, bad(2)), (PowerCut, bad(2)), (PowerCut, good(1))],
            Some(1),
        ),
        (
            [(PowerCut, bad(3)), (PowerCut, bad(2)), (PowerCut, bad(2))],
            Some(2),
        ),
        // Checksums lag after a kill, and a disk that dropped a write is outvoted.
        (
            [(Killed, good(1)), (Killed, bad(2)), (Killed, bad(2))],
            Some(2),
        ),
        (
            [(Killed, bad(2)), (Killed, bad(2)), (Killed, good(1))],
            Some(2),
        ),
        (
            [(Killed, bad(1)), (Killed, good(2)), (PowerCut, good(3))],
            Some(2),
        ),
        // A bad block on a replica that never restarted is corruption.
        ([(Intact, bad(1)), (Intact, bad(1)), (Intact, bad(1))], None),
        (
            [(Intact, bad(1)), (PowerCut, good(2)), (PowerCut, good(2))],
            None,
        ),
        (
            [(Intact, bad(1)), (Killed, good(2)), (PowerCut, good(3))],
            Some(2),
        ),
        (
            [(Killed, bad(1)), (Reconciled, good(2)), (Killed, bad(1))],
            Some(2),
        ),
        (
            [(Killed, good(1)), (Intact, good(2)), (Killed, good(1))],
            Some(2),
        ),
        // A block that was marked bad stays bad.
        (
            [
                (PowerCut, marked_bad()),
                (PowerCut, marked_bad()),
                (PowerCut, marked_bad()),
            ],
            None,
        ),
        (
            [
                (PowerCut, marked_bad()),
                (PowerCut, marked_bad()),
                (PowerCut, bad(2)),
            ],
            Some(2),
        ),
    ] {
        assert_eq!(
            reconcile(found.clone()),
            right,
            "{:?}",
            found.map(|(past, b)| (past, b.data[0], b.bad))
        );
    }
}

#[test]
fn late_member_is_trusted_only_if_it_lost_nothing() {
    // The others hold 2, and the late member holds 3.
    for (others, past, its, right) in [
        (PowerCut, Intact, Block::good(3), 3),
        (Killed, PowerCut, Block::good(3), 2),
    ] {
        for away in [0, 2] {
            let mut rig = Rig::new(3);
            rig.write(7, 7);
            rig.flush();
            for (slot, replica) in rig.replicas[..3].iter_mut().enumerate() {
                let (past, block) = if slot == away {
                    (past, its.clone())
                } else if matches!(others, Killed) {
                    (others, Block::bad(2))
                } else {
                    (others, Block::good(2))
                };
                match past {
                    Intact | Reconciled => {}
                    Killed => replica.kill(),
                    PowerCut => replica.cut_power(),
                }
                replica.put(7, block);
            }
            rig.forget_all();
            rig.lose_silently(away);
            rig.take_over();
            let read = rig.read(7);
            // Two members that have kept their caches wait for only 5 s.
            rig.run(if matches!(others, Killed) {
                4_000
            } else {
                10_000
            });
            assert_eq!(rig.ended.get(&read), None);
            rig.up(away);
            rig.run(2_000);
            assert_eq!(rig.got(read), Some(right), "{past:?} in {away}");
            rig.must_heal();
        }
    }
}

#[test]
fn corrupt_block_in_a_reconciled_region_stays_bad_while_other_regions_are_unreconciled() {
    let mut rig = Rig::new(1);
    rig.write(7, 7);
    rig.write(300, 7);
    rig.replicas[0].cut_power();
    rig.hold(0, Kind::Hashes);
    rig.take_over();
    let first = |request: &Request| {
        matches!(
            request,
            Request::Hashes {
                block: BlockIndex(0),
                ..
            }
        )
    };
    rig.let_go(0, first);
    let read = rig.read(7);
    assert!(rig.got(read).is_some());
    rig.replicas[0].blocks.insert(7, Block::bad(6));
    let read = rig.read(7);
    rig.run(100);
    // Read it again while the other region is still unreconciled.
    let again = rig.read(7);
    while rig.held.iter().any(|f| first(&f.request)) {
        rig.let_go(0, first);
    }
    assert!(
        [read, again]
            .iter()
            .all(|read| matches!(rig.ended[read], OpOutcome::Medium { .. }))
    );
}

#[test]
fn block_torn_by_a_write_that_failed_everywhere_becomes_readable() {
    let mut rig = Rig::new(3);
    rig.write(7, 7);
    for slot in 0..3 {
        rig.refuse(slot, Kind::Write, Code::WriteFailed);
        rig.hold(slot, Kind::Hashes);
    }
    rig.write(7, 8);
    for (slot, replica) in rig.replicas[..3].iter_mut().enumerate() {
        replica.blocks.insert(7, Block::bad(slot as u8));
    }
    rig.must_heal();
    let read = rig.read(7);
    assert!(rig.got(read).is_some());
}

#[test]
fn bad_block_is_repaired_and_its_region_cleared_in_the_same_session() {
    // A damaged page of a replica's map makes its regions suspect.
    let mut rig = Rig::new(3);
    for block in [7, 300, 600] {
        rig.write(block, 1);
    }
    rig.must_heal();
    rig.hold(1, Kind::Flush);
    for (region, block) in [(0, 7), (1, 300), (2, 600)] {
        for (slot, replica) in rig.replicas[..3].iter_mut().enumerate() {
            // Whichever replica serves the read.
            if slot == region {
                replica.put(block, Block::bad(1));
                replica.suspect.insert(region as u32);
            }
        }
        let fix = rig.compare(region as u32, true);
        rig.run(200);
        assert_eq!(rig.compared(fix).bad.len(), 1);
    }
    assert!(
        rig.replicas.iter().all(|r| !r.suspect.is_empty()),
        "the repair is not durable yet"
    );
    rig.must_heal();
}

#[test]
fn regions_under_a_bad_map_page_are_repaired_without_being_read() {
    let mut rig = Rig::new(3);
    for region in 0..4 {
        rig.write(region * 256, 1);
    }
    rig.must_heal();
    // Region 3 is written and the others are never read. Region 2 has been fully rewritten since.
    for region in 1..3 {
        rig.replicas[1].find_bad(region);
    }
    rig.replicas[1].blocks.insert(512, Block::good(1));
    rig.write(3 * 256, 2);
    rig.must_heal();
    assert!(rig.replicas[1].suspect.is_empty() && !rig.replicas[1].blocks[&256].bad);
    // The same holds for a joining replica.
    rig.down(2);
    rig.write(0, 3);
    rig.hold(2, Kind::Hashes);
    rig.up(2);
    rig.run(500);
    rig.replicas[2].find_bad(2);
    rig.write(3 * 256, 4);
    rig.must_heal();
    // A report of regions that do not exist is refused.
    rig.hold(1, Kind::Flush);
    rig.write(0, 5);
    rig.run(1_000);
    rig.answer(1, Kind::Flush, |_| Reply::FlushedFoundBad {
        first: RegionIndex(1),
        count: u32::MAX,
    });
    assert!(rig.was_lost(1, FaultReason::Nonsense));
    rig.heal(1, Kind::Flush);
    rig.must_heal();
}

#[test]
fn a_region_stays_suspect_while_a_block_of_it_is_bad_everywhere() {
    let mut rig = Rig::new(1);
    rig.write(7, 1);
    rig.must_heal();
    rig.replicas[0].put(7, Block::bad(1));
    rig.replicas[0].suspect.insert(0);
    rig.compare(0, true);
    rig.run(1_000);
    assert!(
        rig.replicas[0].suspect.contains(&0),
        "another replica may have a good copy"
    );
}

#[test]
fn verify_reports_differences_and_bad_blocks_of_in_sync_replicas_only() {
    let mut rig = Rig::new(3);
    rig.write(7, 7);
    rig.write(8, 7);
    rig.must_heal();
    let fine = rig.compare(0, false);
    assert!(rig.compared(fine).differ.is_empty() && rig.compared(fine).bad.is_empty());
    rig.replicas[1].blocks.insert(7, Block::good(6));
    rig.replicas[2].blocks.insert(8, Block::bad(7));
    let found = rig.compare(0, false);
    let found = rig.compared(found);
    assert_eq!(
        (found.differ.len(), found.bad.len(), found.replicas.len()),
        (1, 1, 3)
    );
    assert_eq!(rig.replicas[1].holds(7), 6, "verify changes nothing");
    rig.replicas[1].blocks.insert(7, Block::good(7));

    rig.down(2);
    rig.write(7, 9);
    for slot in 0..2 {
        rig.hold(slot, Kind::ListRegions);
    }
    rig.up(2);
    let found = rig.compare(0, false);
    let found = rig.compared(found);
    assert_eq!(
        (found.replicas.len(), &found.absent[..], found.differ.len()),
        (2, &[replica_id(2)][..], 0)
    );
    rig.must_heal();
}

#[test]
fn scrub_counts_only_its_own_repairs() {
    let mut rig = Rig::new(3);
    for block in 1..4 {
        rig.write(block, 7);
    }
    rig.must_heal();
    rig.replicas[1].blocks.insert(1, Block::good(6));
    rig.replicas[2].blocks.insert(2, Block::bad(7));
    for replica in &mut rig.replicas[..3] {
        replica.blocks.insert(3, Block::bad(7));
    }
    let comparison = rig.compare(0, false);
    assert_eq!(
        (
            rig.compared(comparison).differ.len(),
            rig.compared(comparison).repaired
        ),
        (1, 0)
    );
    let scrubbed = rig.compare(0, true);
    assert_eq!(
        (
            rig.compared(scrubbed).bad.len(),
            rig.compared(scrubbed).repaired
        ),
        (4, 2)
    );
}

#[test]
fn verify_never_recomputes_a_checksum() {
    let mut rig = Rig::new(3);
    rig.write(7, 7);
    rig.write(300, 7);
    for replica in &mut rig.replicas[..3] {
        replica.cut_power();
        replica.put(7, Block::good(7));
        replica.put(300, Block::bad(8));
    }
    rig.forget_all();
    for slot in 0..3 {
        rig.hold(slot, Kind::Attach);
    }
    rig.take_over();
    // The second region is not reconciled in the background.
    rig.step(Input::LimitResync(Some(1)));
    for slot in 0..3 {
        rig.heal(slot, Kind::Attach);
    }
    let compared = rig.compare(1, false);
    rig.run(1_000);
    assert_eq!(rig.compared(compared).bad.len(), 3);
    assert!((0..3).all(|slot| rig.count(slot, Kind::Restamp) == 0));
}

#[test]
fn replica_lost_during_a_checksum_recompute_neither_sends_nor_receives_a_copy() {
    for lost in [1, 2] {
        let mut rig = Rig::new(3);
        rig.write(7, 7);
        rig.write(8, 7);
        rig.flush();
        rig.write(7, 8);
        for replica in &mut rig.replicas[..3] {
            replica.cut_power();
        }
        // Replica 0's checksum is recomputed for one block, and replica 1 is the source of the
        // other.
        for replica in &mut rig.replicas[..3] {
            replica.put(7, Block::bad(1));
        }
        for (slot, replica) in rig.replicas[..3].iter_mut().enumerate() {
            replica.put(
                8,
                if slot == 1 {
                    Block::good(7)
                } else {
                    Block::bad(6)
                },
            );
        }
        rig.forget_all();
        rig.hold(0, Kind::Restamp);
        rig.take_over();
        assert!(rig.has_held(0, Kind::Restamp));
        rig.down(lost);
        rig.heal(0, Kind::Restamp);
        rig.run(1_000);
        rig.must_heal();
    }
}

#[test]
fn comparisons_of_one_region_are_serialised_and_finish_despite_failures() {
    let mut rig = Rig::new(3);
    rig.write(7, 7);
    rig.hold(0, Kind::Hashes);
    let both = [rig.compare(0, false), rig.compare(0, true)];
    rig.refuse(1, Kind::Hashes, Code::Invalid);
    rig.down(0);
    rig.run(5_000);
    assert!(both.iter().all(|id| rig.ended.contains_key(id)));
    assert!(rig.was_lost(1, FaultReason::Refused(Code::Invalid)));
    rig.must_heal();
}

#[test]
fn hashes_use_a_fresh_key_each_time() {
    let mut rig = Rig::new(3);
    rig.write(7, 7);
    for _ in 0..3 {
        rig.compare(0, false);
    }
    let keys = rig.log.iter().filter_map(|f| match &f.request {
        Request::Hashes { key, .. } if f.slot == 0 => Some(*key),
        _ => None,
    });
    assert_eq!(keys.collect::<BTreeSet<_>>().len(), 3);
}

#[test]
fn hashes_for_the_wrong_blocks_evict_the_replica() {
    for wrong in [Reply::Hashes(Vec::new()), Reply::Done(Kind::Hashes)] {
        let mut rig = Rig::new(3);
        rig.write(7, 7);
        rig.hold(1, Kind::Hashes);
        let compared = rig.compare(0, false);
        rig.answer(1, Kind::Hashes, |_| wrong);
        assert!(rig.was_lost(1, FaultReason::Nonsense));
        rig.run(5_000);
        assert_eq!(rig.compared(compared).replicas.len(), 2);
        rig.must_heal();
    }
}

#[test]
fn bad_block_found_by_a_read_is_repaired() {
    // Also when another replica answered the read first.
    for late in [false, true] {
        let mut rig = Rig::new(3);
        rig.write(7, 7);
        rig.replicas[0].blocks.insert(7, Block::bad(6));
        if late {
            rig.hold(0, Kind::Read);
        }
        let read = rig.read(7);
        rig.run(100);
        rig.heal(0, Kind::Read);
        rig.run(100);
        assert_eq!(
            (rig.got(read), &rig.replicas[0].blocks[&7]),
            (Some(7), &Block::good(7)),
            "late: {late}"
        );
    }
}

#[test]
fn bad_block_read_during_a_comparison_is_repaired_afterwards() {
    let mut rig = Rig::new(3);
    rig.write(7, 7);
    for slot in 0..3 {
        rig.hold(slot, Kind::Hashes);
    }
    let compared = rig.compare(0, false);
    rig.replicas[0].blocks.insert(7, Block::bad(6));
    let read = rig.read(7);
    assert_eq!(rig.got(read), Some(7));
    for slot in 0..3 {
        rig.heal(slot, Kind::Hashes);
    }
    rig.run(5_000);
    assert_eq!(rig.compared(compared).bad.len(), 1);
    assert_eq!(rig.replicas[0].blocks[&7], Block::good(7));
}

#[test]
fn scrub_without_an_in_sync_replica_retries_later() {
    // Replica 0 is in sync and replica 1 is being added. Then 0 is lost.
    let mut rig = Rig::new(2);
    rig.down(1);
    rig.votes = false;
    rig.up(1);
    rig.run(1_000);
    rig.down(0);
    let scrubbed = rig.compare(1, true);
    rig.run(10_000);
    assert!(!rig.ended.contains_key(&scrubbed) && rig.count(1, Kind::Hashes) < 10);
    rig.must_heal();
}

#[test]
fn failed_repair_is_retried_without_another_read() {
    let mut rig = Rig::new(2);
    rig.write(7, 7);
    rig.run(100);
    for slot in 0..2 {
        rig.refuse(slot, Kind::CopyTo, Code::ReadFailed);
    }
    rig.replicas[1].blocks.insert(7, Block::bad(7));
    // The other replica is slow, so the read goes to this one.
    rig.hold(0, Kind::Read);
    let read = rig.read(7);
    rig.run(1_000);
    rig.heal(0, Kind::Read);
    assert_eq!(rig.got(read), Some(7));
    rig.run(10_000);
    assert!(rig.replicas[1].blocks[&7].bad);
    for slot in 0..2 {
        rig.heal(slot, Kind::CopyTo);
    }
    rig.run(5_000);
    assert!(!rig.replicas[1].blocks[&7].bad);
}

#[test]
fn repair_survives_the_loss_of_every_in_sync_replica() {
    let mut rig = Rig::new(2);
    rig.write(7, 7);
    rig.flush();
    // Long enough for the region to be clean.
    rig.run(60_000);
    for slot in 0..2 {
        rig.hold(slot, Kind::Hashes);
    }
    rig.replicas[1].blocks.insert(7, Block::bad(7));
    rig.hold(0, Kind::Read);
    rig.read(7);
    rig.run(1_000);
    rig.heal(0, Kind::Read);
    // All at once, so that nothing is committed in between.
    rig.votes = false;
    for slot in 0..2 {
        rig.down(slot);
    }
    rig.votes = true;
    for slot in 0..2 {
        rig.heal(slot, Kind::Hashes);
    }
    rig.open();
    rig.run(10_000);
    assert!(!rig.replicas[1].blocks[&7].bad);
}

#[test]
fn one_request_reconciles_a_bounded_number_of_regions_at_once() {
    let mut rig = Rig::before(3, 300 * 256);
    for replica in &mut rig.replicas {
        for region in 0..300 {
            replica.put(region * 256, Block::good(7));
        }
    }
    for slot in 0..3 {
        rig.hold(slot, Kind::Hashes);
    }
    rig.open();
    rig.submit(MirrorOp::Zero {
        block: BlockIndex(0),
        count: 300 * 256,
        fua: false,
        discard: true,
    });
    // The rig would notice too many requests in flight.
    rig.run(100);
    rig.must_heal();
}

#[test]
fn regions_are_reconciled_in_request_order() {
    let mut rig = Rig::before(1, 40 * 256);
    for region in 0..40 {
        rig.replicas[0].put(region * 256, Block::good(7));
    }
    rig.hold(0, Kind::Hashes);
    rig.open();
    let last = 39;
    for region in (0..20).chain([last]).chain(20..30) {
        rig.read(region * 256);
    }
    rig.must_heal();
    let begun = |region: u64| {
        let hashes = |f: &Frame| matches!(f.request, Request::Hashes { block, .. } if block.0 == region * 256);
        rig.log.iter().position(hashes).expect("it was reconciled")
    };
    assert!(begun(19) < begun(last) && begun(last) < begun(20));
}

#[test]
fn old_restart_does_not_excuse_a_corrupt_block() {
    let mut rig = Rig::new(1);
    rig.write(7, 7);
    rig.write(9, 9);
    rig.must_report_corruption(0, 9, 7);
}

#[test]
fn restart_before_joining_does_not_excuse_a_corrupt_block() {
    let mut rig = Rig::new(2);
    rig.write(7, 7);
    rig.write(9, 9);
    rig.cut_power(&[1]);
    rig.must_heal();
    rig.down(0);
    assert_eq!(rig.members(), [1]);
    rig.must_report_corruption(1, 9, 7);
}

#[test]
fn postponed_region_is_reconciled_at_once_on_demand() {
    let mut rig = Rig::new(2);
    rig.write(7, 1);
    rig.write(8, 1);
    rig.down(1);
    rig.write(7, 2);
    rig.write(8, 2);
    rig.replicas[0].blocks.insert(7, Block::bad(2));
    rig.up(1);
    rig.run(40_000);
    assert_eq!(rig.members(), [0, 1]);
    for slot in 0..2 {
        rig.refuse(slot, Kind::Write, Code::NoSpace);
    }
    rig.write(9, 9);
    for slot in 0..2 {
        rig.heal(slot, Kind::Write);
    }
    let read = rig.read(8);
    rig.run(5_000);
    assert_eq!(rig.got(read), Some(2));
}

#[test]
fn joining_replica_keeps_a_good_block_in_a_region_where_it_missed_nothing() {
    let mut rig = Rig::new(2);
    rig.write(7, 7);
    rig.must_heal();
    rig.down(1);
    rig.write(300, 1);
    rig.write(600, 1);
    // The resync does not reach the second region.
    rig.step(Input::LimitResync(Some(1)));
    rig.up(1);
    rig.run(1_000);
    rig.replicas[0].blocks.insert(7, Block::bad(7));
    for _ in 0..15 {
        rig.read(7);
        rig.run(3_000);
    }
    assert!(rig.replicas[1].blocks[&7] == Block::good(7));
    rig.step(Input::LimitResync(None));
    rig.run(5_000);
    let read = rig.read(7);
    rig.run(1_000);
    assert_eq!(rig.got(read), Some(7));
}

#[test]
fn joining_replica_supplies_the_last_good_copy_of_a_block() {
    let last = [Block::unreadable(7), Block::bad(7)];
    let other = [
        Block::unreadable(8),
        Block::bad(8),
        Block {
            marked_bad: true,
            ..Block::bad(7)
        },
    ];
    let cases = last
        .map(|block| (block, true))
        .into_iter()
        .chain(other.map(|block| (block, false)));
    for (damaged, is_last) in cases {
        let mut rig = Rig::new(2);
        rig.write(7, 7);
        rig.must_heal();
        rig.replicas[1].cut_power();
        // It missed a write elsewhere in the region.
        rig.down_during_write(1, 8, 1);
        rig.replicas[0].put(7, damaged.clone());
        rig.up(1);
        rig.run(60_000);
        let held: Vec<_> = rig
            .replicas
            .iter()
            .map(|replica| replica.blocks[&7].clone())
            .collect();
        if is_last {
            assert_eq!(held, [Block::good(7), Block::good(7)], "{damaged:?}");
        } else {
            assert!(
                held[1].marked_bad && held[0] == damaged,
                "{damaged:?}: {held:?}"
            );
        }
        assert_eq!(rig.members(), [0, 1]);
    }
}

#[test]
fn block_marked_bad_on_a_joining_replica_stays_bad_after_a_reconnect() {
    let mut rig = Rig::new(2);
    rig.write(7, 1);
    rig.must_heal();
    rig.down(1);
    rig.write(7, 2);
    rig.replicas[0].put(7, Block::bad(66));
    rig.hold(1, Kind::Flush);
    rig.up(1);
    rig.run(30_000);
    assert!(rig.replicas[1].blocks[&7].marked_bad);
    // Its connection is lost, and then its process restarts.
    rig.down(1);
    rig.up(1);
    rig.run(1_000);
    rig.replicas[1].kill();
    rig.down(1);
    rig.heal(1, Kind::Flush);
    rig.up(1);
    rig.run(60_000);
    let read = rig.read(7);
    rig.run(1_000);
    assert!(
        matches!(rig.ended[&read], OpOutcome::Medium { .. }),
        "{:?}",
        rig.ended[&read]
    );
}

#[test]
fn only_in_sync_replica_is_not_risked_for_a_block_on_a_joining_replica() {
    let mut rig = Rig::new(2);
    rig.write(7, 7);
    rig.must_heal();
    rig.down_during_write(1, 8, 1);
    rig.replicas[0].put(7, Block::unreadable(7));
    rig.refuse(1, Kind::CopyTo, Code::PeerRefused);
    rig.up(1);
    rig.hold(1, Kind::Flush);
    rig.run(2_000);
    assert_eq!((rig.members(), rig.count(1, Kind::CopyTo)), (vec![0], 0));
    rig.heal(1, Kind::Flush);
    rig.heal(1, Kind::CopyTo);
    rig.run(2_000);
    assert_eq!(
        (rig.members(), &rig.replicas[0].blocks[&7]),
        (vec![0, 1], &Block::good(7))
    );
}

#[test]
fn killed_replica_keeps_a_good_block_in_a_region_where_it_missed_nothing() {
    let mut rig = Rig::new(2);
    rig.write(7, 7);
    rig.must_heal();
    rig.replicas[1].kill();
    rig.down(1);
    rig.write(300, 1);
    rig.replicas[0].put(7, Block::bad(3));
    for again in [false, true] {
        // It is killed again before its dirty regions are known.
        rig.hold(0, Kind::ListRegions);
        rig.up(1);
        rig.run(1_000);
        if !again {
            rig.replicas[1].kill();
            rig.down(1);
        }
    }
    rig.heal(0, Kind::ListRegions);
    rig.run(60_000);
    assert_eq!(rig.replicas[1].blocks[&7], Block::good(7));
    rig.must_heal();
    assert_eq!(rig.replicas[0].blocks[&7], Block::good(7));
}

#[test]
fn replica_keeps_a_good_block_that_went_bad_elsewhere_before_it_was_compared() {
    for listing in [false, true] {
        let mut rig = Rig::new(2);
        rig.write(7, 7);
        rig.must_heal();
        rig.down(1);
        rig.write(300, 1);
        // Its region is dirty.
        rig.write(8, 1);
        rig.up(1);
        rig.run(1_000);
        rig.down(1);
        rig.replicas[0].blocks.insert(7, Block::bad(7));
        if listing {
            rig.hold(0, Kind::ListRegions);
            rig.up(1);
        }
        let read = rig.read(7);
        rig.run(100);
        assert!(matches!(rig.ended[&read], OpOutcome::Medium { .. }));
        rig.heal(0, Kind::ListRegions);
        rig.up(1);
        rig.run(60_000);
        assert!(
            rig.replicas[1].blocks[&7] == Block::good(7),
            "listing: {listing}"
        );
        rig.must_heal();
        let read = rig.read(7);
        assert_eq!(rig.got(read), Some(7));
    }
}

#[test]
fn replica_lost_while_serving_as_a_repair_source_keeps_its_block() {
    let mut rig = Rig::new(2);
    rig.write(7, 7);
    rig.must_heal();
    rig.replicas[0].blocks.insert(7, Block::bad(7));
    rig.replicas[0].dirty.insert(0, FlushNo(0));
    rig.hold(1, Kind::Hashes);
    rig.compare(0, true);
    assert!(rig.has_held(1, Kind::Hashes));
    rig.down(1);
    rig.heal(1, Kind::Hashes);
    rig.up(1);
    rig.run(60_000);
    assert!(rig.replicas[1].blocks[&7] == Block::good(7));
    rig.must_heal();
}

#[test]
fn replica_keeps_a_resynchronised_block_that_goes_bad_elsewhere() {
    let mut rig = Rig::new(2);
    rig.down(1);
    for region in 0..8 {
        rig.write(region * 256 + 7, 7);
    }
    rig.hold(0, Kind::Hashes);
    rig.up(1);
    rig.run(100);
    // The resync does not reach the last regions.
    rig.step(Input::LimitResync(Some(1)));
    rig.heal(0, Kind::Hashes);
    assert_eq!((rig.replicas[1].holds(7), rig.members()), (7, vec![0]));
    rig.replicas[0].blocks.insert(7, Block::bad(7));
    for _ in 0..20 {
        rig.read(7);
        rig.run(3_000);
    }
    assert!(rig.replicas[1].blocks[&7] == Block::good(7));
    rig.step(Input::LimitResync(None));
    rig.must_heal();
}

#[test]
fn contents_from_before_a_reconciliation_that_a_replica_missed_are_never_read() {
    for lost_during_its_run in [false, true] {
        let mut rig = Rig::new(2);
        for block in [7, 300] {
            rig.write(block, 1);
        }
        rig.must_heal();
        for block in [7, 300] {
            rig.write(block, 2);
            // As if the write had been lost on that replica.
            rig.replicas[1].put(block, Block::good(1));
        }
        rig.forget_all();
        rig.hold(0, Kind::Attach);
        rig.take_over();
        // The second region is not reconciled in the background.
        rig.step(Input::LimitResync(Some(1)));
        rig.hold(0, Kind::CopyTo);
        rig.heal(0, Kind::Attach);
        rig.run(100);
        assert!(rig.has_held(0, Kind::CopyTo));
        rig.down(1);
        rig.heal(0, Kind::CopyTo);
        rig.step(Input::LimitResync(None));
        rig.run(1_000);
        let block = if lost_during_its_run { 7 } else { 300 };
        let read = rig.read(block);
        assert_eq!(rig.got(read), Some(2));
        rig.replicas[0].blocks.insert(block, Block::bad(66));
        rig.up(1);
        rig.run(60_000);
        let read = rig.read(block);
        rig.run(100);
        assert!(
            matches!(rig.ended[&read], OpOutcome::Medium { .. }),
            "{lost_during_its_run}"
        );
    }
}

#[test]
fn no_region_is_equalised_without_an_in_sync_replica() {
    let mut rig = Rig::before(3, 300 * 256);
    for replica in &mut rig.replicas {
        for region in 0..300 {
            replica.put(region * 256, Block::good(7));
        }
    }
    for slot in 0..3 {
        rig.hold(slot, Kind::Hashes);
    }
    rig.open();
    // The eviction is still undecided when the others are lost too.
    rig.votes = false;
    rig.down(2);
    assert_eq!(rig.proposals.len(), 1);
    let before = rig.mirror.status().compared_bytes;
    for slot in 0..2 {
        rig.down(slot);
    }
    let begun = (rig.mirror.status().compared_bytes - before) >> 20;
    assert!(
        begun < 20,
        "{begun} regions were started without an in-sync replica"
    );
    rig.must_heal();
}

#[test]
fn scrub_does_not_spread_a_block_that_one_disk_rolled_back() {
    for stale in 0..3 {
        let mut rig = Rig::new(3);
        rig.write(7, 1);
        rig.flush();
        rig.write(7, 2);
        let flush = rig.flush();
        assert!(rig.is_done(flush));
        rig.must_heal();
        // Its disk has lost the last write together with its checksum.
        rig.replicas[stale].blocks.insert(7, Block::good(1));
        let scrub = rig.compare(0, true);
        rig.run(1_000);
        assert_eq!(rig.compared(scrub).differ.len(), 1);
        let read = rig.read(7);
        rig.run(100);
        assert_eq!(rig.got(read), Some(2), "stale: {stale}");
    }
}

#[test]
fn contents_from_before_a_cache_loss_are_not_the_last_good_copy() {
    let mut rig = Rig::new(2);
    rig.write(7, 1);
    rig.flush();
    rig.write(7, 2);
    rig.replicas[1].cut_power();
    rig.down(1);
    rig.must_not_go_back();
}

#[test]
fn map_page_found_bad_during_a_comparison_is_repaired_afterwards() {
    let mut rig = Rig::new(3);
    rig.write(7, 7);
    rig.must_heal();
    rig.hold(0, Kind::Hashes);
    rig.compare(0, true);
    // Replica 1 has already returned its hashes.
    rig.replicas[1].find_bad(0);
    let flush = rig.flush();
    assert!(rig.is_done(flush) && rig.has_held(0, Kind::Hashes));
    rig.heal(0, Kind::Hashes);
    rig.run(10_000);
    assert_eq!(rig.replicas[1].blocks[&7], Block::good(7));
    rig.must_heal();
}

#[test]
fn suspect_region_at_the_start_of_a_join_does_not_excuse_corruption() {
    let mut rig = Rig::new(2);
    rig.write(7, 7);
    rig.write(9, 9);
    rig.down(1);
    rig.write(8, 8);
    // A page of its map is bad.
    rig.replicas[0].suspect.insert(0);
    rig.hold(1, Kind::Hashes);
    rig.up(1);
    rig.run(100);
    assert!(rig.has_held(1, Kind::Hashes));
    rig.down(1);
    rig.must_report_corruption(0, 9, 7);
}

#[test]
fn contents_of_a_replica_restored_from_a_memory_snapshot_are_not_the_last_good_copy() {
    let mut rig = Rig::new(2);
    rig.write(7, 1);
    let image = rig.replicas[1].clone();
    rig.write(7, 2);
    rig.replicas[1] = image;
    rig.down(1);
    rig.must_not_go_back();
}

#[test]
fn stale_replica_with_an_intact_cache_does_not_hold_the_last_good_copy() {
    let mut rig = Rig::new(2);
    rig.write(7, 1);
    rig.must_heal();
    let image = rig.replicas[1].clone();
    rig.write(7, 2);
    // After another clear, the rolled-back replica is recognisably stale.
    rig.must_heal();
    rig.replicas[1] = image;
    rig.replicas[1].kill();
    rig.down(1);
    rig.must_not_go_back();
}

#[test]
fn region_changed_only_by_a_scrub_is_cleared_without_further_writes() {
    let mut rig = Rig::new(3);
    rig.write(7, 7);
    rig.must_heal();
    rig.replicas[1].blocks.insert(7, Block::good(6));
    let scrub = rig.compare(0, true);
    assert_eq!(rig.compared(scrub).repaired, 1);
    rig.must_heal();
}

#[test]
fn older_block_is_not_the_last_good_copy_when_the_newer_checksum_is_lost() {
    // Nor when the in-sync replica does not report its checksum.
    for said in [KnownSum::Lost, KnownSum::Unsaid] {
        let mut rig = Rig::new(2);
        rig.write(7, 1);
        rig.must_heal();
        rig.down_during_write(1, 7, 2);
        rig.replicas[0].put(7, Block::bad(2));
        let mut member = rig.replicas[0].clone();
        rig.hold(0, Kind::Hashes);
        rig.up(1);
        rig.run(100);
        rig.answer(0, Kind::Hashes, |request| {
            let Reply::Hashes(mut hashes) = member.answer(member.attach, request) else {
                panic!("it hashes")
            };
            hashes[7].sum = said;
            Reply::Hashes(hashes)
        });
        rig.heal(0, Kind::Hashes);
        rig.run(60_000);
        let read = rig.read(7);
        rig.run(1_000);
        assert_eq!(
            rig.ended[&read],
            OpOutcome::Medium {
                block: BlockIndex(7)
            },
            "{said:?}"
        );
    }
}

#[test]
fn a_joining_replica_breaks_a_tie_between_members() {
    for outdated in 0..2 {
        let mut rig = Rig::new(3);
        rig.write(7, 2);
        rig.must_heal();
        rig.replicas[outdated].put(7, Block::good(1));
        rig.down_during_write(2, 8, 3);
        rig.up(2);
        rig.must_heal();
        assert!(
            rig.replicas
                .iter()
                .all(|replica| replica.blocks[&7] == Block::good(2)),
            "{outdated}"
        );
    }
}

#[test]
fn bad_map_page_report_past_the_end_evicts_the_replica() {
    let mut rig = Rig::new(3);
    rig.hold(1, Kind::Flush);
    rig.write(0, 5);
    rig.flush();
    // There are 16 regions.
    rig.answer(1, Kind::Flush, |_| Reply::FlushedFoundBad {
        first: RegionIndex(1),
        count: 16,
    });
    assert!(rig.was_lost(1, FaultReason::Nonsense));
    rig.heal(1, Kind::Flush);
    rig.must_heal();
}

#[test]
fn restarted_replica_repairs_a_reconciled_region_while_another_is_unreconciled() {
    let mut rig = Rig::new(3);
    for block in [7, 300].iter() {
        rig.write(*block, 1);
    }
    rig.must_heal();
    rig.hold(1, Kind::Write);
    for block in [7, 300].iter() {
        rig.write(*block, 2);
    }
    // Nothing was dirty there.
    rig.replicas[1].cut_power();
    for slot in 0..3 {
        rig.hold(slot, Kind::Attach);
    }
    rig.take_over();
    rig.heal(1, Kind::Write);
    // The second region is not reconciled in the background.
    rig.step(Input::LimitResync(Some(1)));
    for slot in 0..3 {
        rig.heal(slot, Kind::Attach);
    }
    rig.run(100);
    for slot in [0, 2] {
        rig.replicas[slot].blocks.insert(7, Block::bad(66));
    }
    let read = rig.read(7);
    rig.run(100);
    assert_eq!(rig.got(read), Some(2));
    assert!(!rig.mirror.is_settled());
    assert!(
        [0, 2]
            .iter()
            .all(|slot| rig.replicas[*slot].blocks[&7] == Block::good(2))
    );
    rig.step(Input::LimitResync(None));
    rig.must_heal();
}

#[test]
fn comparison_that_finds_no_replica_when_it_gets_its_lock_is_retried() {
    let mut rig = Rig::new(3);
    rig.down(2);
    rig.hold(0, Kind::ListRegions);
    rig.up(2);
    // The write keeps its lock until replica 2 answers or is lost.
    rig.hold(2, Kind::Write);
    rig.write(7, 7);
    let compared = rig.compare(0, false);
    // A set change is pending, so the mirror does not reopen.
    rig.votes = false;
    for slot in [1, 0, 2] {
        rig.down(slot);
    }
    rig.run(1_000);
    assert!(!rig.ended.contains_key(&compared));
    rig.must_heal();
    assert!(!rig.compared(compared).replicas.is_empty());
}

#[test]
fn block_marked_bad_cannot_confirm_another_copy() {
    let marked_bad = Block {
        marked_bad: true,
        ..Block::bad(1)
    };
    assert_eq!(
        reconcile([
            (Killed, Block::bad(2)),
            (Killed, Block::bad(1)),
            (Killed, marked_bad)
        ]),
        Some(2)
    );
}

#[test]
fn concurrent_comparisons_stay_within_the_replica_request_limit() {
    let mut rig = Rig::before(3, 40 * 256);
    rig.open();
    for slot in 0..3 {
        rig.hold(slot, Kind::Hashes);
    }
    let all: Vec<u64> = (0..40).map(|region| rig.compare(region, false)).collect();
    assert_eq!(rig.count(0, Kind::Hashes), limits::MAX_DEMANDED_REGIONS);
    for slot in 0..3 {
        rig.heal(slot, Kind::Hashes);
    }
    rig.run(100);
    assert!(all.iter().all(|id| rig.ended.contains_key(id)));
}

/// A scrub is about to repair a block on replica 2, whose disk lost the last write together with
/// its checksum.
fn scrubbing() -> (Rig, u64) {
    let mut rig = Rig::new(3);
    rig.write(300, 7);
    rig.must_heal();
    // The region is clean on every replica.
    rig.replicas[2].blocks.insert(300, Block::good(6));
    rig.replicas[2].disk.insert(300, Block::good(6));
    rig.hold(0, Kind::CopyTo);
    let compared = rig.compare(1, true);
    assert!(rig.has_held(0, Kind::CopyTo));
    (rig, compared)
}

#[test]
fn damage_found_by_a_scrub_does_not_return_with_a_replica_that_was_lost_meanwhile() {
    let (mut rig, compared) = scrubbing();
    rig.down(2);
    rig.run(3_000);
    assert_eq!(
        rig.compared(compared).repaired,
        0,
        "the repair must not be reported"
    );
    // Its new attach refuses the late copy.
    rig.up(2);
    rig.heal(0, Kind::CopyTo);
    rig.run(5_000);
    assert_eq!(
        (rig.members(), rig.replicas[2].holds(300)),
        (vec![0, 1, 2], 7)
    );
    rig.must_heal();
}

#[test]
fn bad_map_page_is_fully_repaired_without_writes_although_one_block_is_lost() {
    let mut rig = Rig::new(3);
    for block in [300, 301, 600].iter() {
        rig.write(*block, 1);
    }
    rig.must_heal();
    rig.down(2);
    // No replica has this block any more.
    for (slot, replica) in rig.replicas[..2].iter_mut().enumerate() {
        replica.blocks.insert(301, Block::bad(66 + slot as u8));
    }
    // Each flush reports one region.
    for region in 1..3 {
        rig.replicas[1].find_bad(region);
    }
    let flush = rig.flush();
    rig.run(1_000);
    assert!(rig.is_done(flush));
    assert_eq!(rig.replicas[1].blocks[&600], Block::good(1));
}

#[test]
fn replica_that_refused_a_repair_rejoins_only_after_the_repair() {
    let mut rig = Rig::new(3);
    rig.write(300, 7);
    rig.flush();
    // Its disk has lost that write together with its checksum.
    rig.replicas[2].put(300, Block::good(6));
    rig.refuse(0, Kind::CopyTo, Code::PeerRefused);
    rig.compare(1, true);
    assert!(rig.was_lost(2, FaultReason::CopyRefused));
    rig.heal(0, Kind::CopyTo);
    // It is attached again before the region is retried.
    rig.run(1_000);
    assert!(
        rig.members()
            .iter()
            .all(|slot| rig.replicas[*slot].holds(300) == 7)
    );
    rig.must_heal();
}

#[test]
fn raised_resync_limit_applies_at_once() {
    let mut rig = Rig::new(2);
    rig.down(1);
    for region in 0..4 {
        rig.write(region * 256, 7);
    }
    // At this rate, the second region would start in days.
    rig.step(Input::LimitResync(Some(1)));
    rig.up(1);
    rig.run(1_000);
    assert_eq!(rig.members(), [0]);
    rig.step(Input::LimitResync(Some(1 << 30)));
    rig.run(5_000);
    assert_eq!(rig.members(), [0, 1]);
    rig.must_heal();
}

#[test]
fn verify_ignores_blocks_that_a_joining_replica_has_not_received_yet() {
    let mut rig = Rig::new(3);
    rig.down(2);
    for block in [7, 300].iter() {
        rig.write(*block, 7);
    }
    // The resync does not reach the second region.
    rig.step(Input::LimitResync(Some(1)));
    rig.up(2);
    rig.run(1_000);
    let compared = rig.compare(1, false);
    let found = rig.compared(compared);
    assert_eq!(
        (found.replicas.len(), &found.absent[..], found.differ.len()),
        (2, &[replica_id(2)][..], 0)
    );
    rig.step(Input::LimitResync(None));
    rig.must_heal();
}

#[test]
fn refused_write_does_not_revive_a_block_that_a_reconnected_replica_rolled_back() {
    let mut rig = Rig::new(3);
    rig.write(7, 1);
    rig.down(2);
    rig.up(2);
    rig.run(5_000);
    assert_eq!(rig.members(), [0, 1, 2]);
    let write = rig.write(7, 2);
    let flush = rig.flush();
    assert!(rig.is_done(write) && rig.is_done(flush));
    rig.replicas[2].put(7, Block::good(1));
    for slot in 0..3 {
        rig.refuse(slot, Kind::Write, Code::NoSpace);
    }
    rig.write(9, 9);
    for slot in 0..3 {
        rig.heal(slot, Kind::Write);
    }
    rig.run(1_000);
    let read = rig.read(7);
    rig.run(1_000);
    assert_eq!(rig.got(read), Some(2));
}

#[test]
fn damage_found_by_a_scrub_does_not_return_with_a_replica_that_lost_power_meanwhile() {
    let (mut rig, _) = scrubbing();
    rig.down(2);
    rig.replicas[2].cut_power();
    rig.run(3_000);
    rig.up(2);
    rig.heal(0, Kind::CopyTo);
    rig.run(5_000);
    assert_eq!(
        (rig.members(), rig.replicas[2].holds(300)),
        (vec![0, 1, 2], 7)
    );
}

#[test]
fn comparison_finishes_although_a_replica_is_lost_at_every_copy() {
    let (mut rig, compared) = scrubbing();
    for _ in 0..600 {
        if rig.has_held(0, Kind::CopyTo) {
            rig.down(2);
            rig.held.clear();
            rig.up(2);
        }
        rig.run(100);
    }
    assert!(rig.ended.contains_key(&compared));
}

#[test]
fn replica_that_joins_while_a_region_is_hashed_is_equalised_there() {
    let mut rig = Rig::new(3);
    rig.write(300, 7);
    rig.must_heal();
    rig.down(2);
    // Its disk has lost the last write together with its checksum.
    rig.replicas[0].blocks.insert(300, Block::good(6));
    rig.hold(0, Kind::Hashes);
    rig.compare(1, true);
    rig.up(2);
    rig.run(3_000);
    rig.heal(0, Kind::Hashes);
    rig.must_heal();
}

#[test]
fn replica_that_joins_while_a_region_is_hashed_supplies_the_last_good_copy() {
    let mut rig = Rig::new(2);
    rig.write(7, 7);
    rig.must_heal();
    rig.down(1);
    rig.replicas[0].blocks.insert(7, Block::bad(66));
    rig.hold(0, Kind::Hashes);
    rig.compare(0, true);
    rig.up(1);
    rig.run(3_000);
    rig.heal(0, Kind::Hashes);
    rig.run(10_000);
    rig.down(1);
    let read = rig.read(7);
    rig.run(1_000);
    assert_eq!(rig.got(read), Some(7));
}
