//! After a take-over, data is identical and durable on every replica before it is served. Regions
//! that only an absent replica may hold are blocked (R8).

use client_engine::mirror::{FaultReason, Input, MirrorOp, OpOutcome, SetDecision, StopReason};
use proto_base::id::{BlockIndex, CleanNo, Epoch, SetVersion};
use proto_frame::frame::{Code, Kind, Reply, Request};

use super::replica::{Block, Replica, filled};
use super::rig::{Rig, replica_id};

/// The gateway died with writes to two regions in flight, and one of three replicas missed them.
fn half_written() -> Rig {
    let mut rig = Rig::new(3);
    rig.hold(2, Kind::Write);
    rig.write(7, 7);
    rig.write(300, 8);
    for slot in 0..3 {
        rig.hold(slot, Kind::Hashes);
    }
    rig.take_over();
    rig.heal(2, Kind::Write);
    rig
}

#[test]
fn region_is_served_once_it_is_equalised_and_durable() {
    let mut rig = Rig::new(3);
    rig.hold(2, Kind::Write);
    rig.write(7, 7);
    for slot in 0..3 {
        rig.hold(slot, Kind::Hashes);
    }
    rig.take_over();
    rig.heal(2, Kind::Write);
    let dirty = rig.read(7);
    let write = rig.write(8, 8);
    let clean = rig.read(3_000);
    rig.run(1_000);
    assert_eq!(
        (rig.got(dirty), rig.is_done(write), rig.got(clean)),
        (None, false, Some(0))
    );
    for slot in 0..3 {
        rig.hold(slot, Kind::Flush);
    }
    for slot in 0..3 {
        rig.heal(slot, Kind::Hashes);
    }
    rig.run(1_000);
    assert_eq!(
        (rig.got(dirty), rig.is_done(write)),
        (None, false),
        "a power cut could bring the other value back"
    );
    for slot in 0..3 {
        rig.heal(slot, Kind::Flush);
    }
    assert_eq!(rig.got(dirty), Some(7));
    rig.must_heal();
}

#[test]
fn regions_equalised_during_a_flush_wait_for_the_next_flush() {
    let mut rig = half_written();
    let first = rig.read(7);
    let second = rig.read(300);
    rig.hold(1, Kind::Flush);
    // One region after the other.
    for slot in 0..2 {
        rig.heal(slot, Kind::Hashes);
    }
    rig.let_one_go(2, Kind::Hashes);
    rig.run(100);
    rig.heal(2, Kind::Hashes);
    rig.run(100);
    assert_eq!((rig.got(first), rig.got(second)), (None, None));
    rig.let_one_go(1, Kind::Flush);
    assert_eq!((rig.got(first), rig.got(second)), (Some(7), None));
    rig.must_heal();
    assert_eq!(rig.got(second), Some(8));
}

#[test]
fn region_that_is_equal_because_a_replica_was_lost_still_waits_for_a_flush() {
    let mut rig = Rig::new(3);
    rig.write(7, 7);
    rig.hold(2, Kind::Hashes);
    rig.take_over();
    let read = rig.read(7);
    for slot in 0..2 {
        rig.hold(slot, Kind::Flush);
    }
    rig.down(2);
    assert_eq!(rig.got(read), None);
    rig.must_heal();
    assert_eq!(rig.got(read), Some(7));
}

#[test]
fn reconciliation_does_not_wait_for_a_replica_that_refuses_copies() {
    let mut rig = Rig::new(3);
    rig.down(2);
    rig.write(7, 7);
    for slot in 0..2 {
        rig.refuse(slot, Kind::CopyTo, Code::PeerRefused);
    }
    rig.up(2);
    rig.take_over();
    let read = rig.read(7);
    rig.run(1_000);
    assert_eq!(rig.got(read), Some(7));
}

#[test]
fn replicas_that_refuse_copies_are_reattached_with_a_pause() {
    let mut rig = Rig::new(3);
    for slot in 0..3 {
        rig.write(slot as u64, 7);
        // Each needs a block from another one.
        rig.replicas[slot].put(slot as u64, Block::bad(9));
        rig.refuse(slot, Kind::CopyTo, Code::PeerRefused);
    }
    rig.take_over();
    let read = rig.read(0);
    let before = rig.count(0, Kind::Attach);
    rig.run(5_000);
    let attached = rig.count(0, Kind::Attach) - before;
    assert!(
        (5..=11).contains(&attached),
        "{attached} times in five seconds"
    );
    for slot in 0..3 {
        rig.heal(slot, Kind::CopyTo);
    }
    rig.must_heal();
    assert_eq!(rig.got(read), Some(7));
}

#[test]
fn verifying_a_region_does_not_reconcile_it() {
    let mut rig = half_written();
    for slot in 0..3 {
        rig.hold(slot, Kind::Attach);
    }
    rig.take_over();
    for slot in 0..3 {
        rig.heal(slot, Kind::Hashes);
    }
    // The second region is not reconciled in the background.
    rig.step(Input::LimitResync(Some(1)));
    for slot in 0..3 {
        rig.heal(slot, Kind::Attach);
    }
    let compared = rig.compare(1, false);
    rig.run(1_000);
    assert_eq!(rig.compared(compared).differ.len(), 1);
    let read = rig.read(300);
    rig.run(1_000);
    assert!(rig.got(read).is_some());
}

#[test]
fn clean_handover_keeps_all_replicas_and_copies_nothing() {
    let mut rig = Rig::new(3);
    rig.write(7, 7);
    for slot in 1..3 {
        rig.hold(slot, Kind::Attach);
    }
    rig.take_over();
    let flush = rig.flush();
    rig.run(1_000);
    for slot in 1..3 {
        rig.heal(slot, Kind::Attach);
    }
    rig.run(1_000);
    assert!(rig.is_done(flush));
    let status = rig.mirror.status();
    assert_eq!(
        (
            rig.members().len(),
            status.set.version,
            status.copied_bytes,
            rig.power_ons
        ),
        (3, SetVersion(1), 0, 0)
    );
    // Each replica has stored that this session retained it, which is how stale replicas are
    // detected (R6).
    assert!(
        rig.replicas
            .iter()
            .all(|r| r.kept_epoch == Epoch(2) && r.told)
    );
}

#[test]
fn missing_replica_is_awaited_only_until_the_old_lease_expires() {
    let mut rig = Rig::new(3);
    rig.write(7, 7);
    rig.down(0);
    rig.raft.members = (0..3).map(replica_id).collect();
    let until = rig.now + 6_000;
    rig.take_over_with(|cfg| (cfg.old_lease_until, cfg.version) = (until, SetVersion(2)));
    let read = rig.read(7);
    rig.run(5_900);
    assert_eq!(rig.got(read), None);
    rig.run(3_000);
    assert_eq!(rig.got(read), Some(7));
}

#[test]
fn power_on_is_reported_only_after_a_total_cache_loss() {
    for (cut, killed, told) in [(3, 0, 1), (2, 1, 0), (2, 0, 0), (0, 3, 0), (0, 0, 0)] {
        let mut rig = Rig::new(3);
        rig.write(7, 7);
        for slot in 0..cut {
            rig.replicas[slot].cut_power();
        }
        for slot in cut..cut + killed {
            rig.replicas[slot].kill();
        }
        for slot in 0..3 {
            rig.hold(slot, Kind::Attach);
        }
        rig.take_over();
        // More than the limit of active requests.
        let reads: Vec<u64> = (0..200).map(|block| rig.read(3_000 + block)).collect();
        let write = rig.write(8, 8);
        let flushes: Vec<u64> = (0..200).map(|_| rig.flush()).collect();
        for slot in 0..3 {
            rig.heal(slot, Kind::Attach);
        }
        rig.run(1_000);
        assert_eq!(rig.power_ons, told, "{cut} cut, {killed} killed");
        assert!(reads.iter().all(|read| rig.got(*read) == Some(0)) && rig.is_done(write));
        let kept = flushes
            .iter()
            .all(|flush| rig.is_done(*flush) == (told == 0));
        assert!(kept, "the writes that they cover may be lost");
        let more: Vec<u64> = (0..200).map(|block| rig.write(3_000 + block, 1)).collect();
        assert!(more.iter().all(|write| rig.is_done(*write)));
        let read = rig.read(7);
        rig.run(1_000);
        assert_eq!(rig.got(read), Some(if told == 0 { 7 } else { 0 }));
        rig.must_heal();
    }
}

#[test]
fn total_cache_loss_is_reported_only_after_the_old_lease_expires() {
    let mut rig = Rig::new(3);
    rig.write(7, 7);
    rig.replicas.iter_mut().for_each(Replica::cut_power);
    let until = rig.now + 6_000;
    rig.take_over_with(|cfg| cfg.old_lease_until = until);
    let read = rig.read(7);
    rig.run(5_900);
    assert_eq!(
        (rig.got(read), rig.power_ons),
        (None, 0),
        "the old owner may still acknowledge a lost write"
    );
    rig.run(1_000);
    assert_eq!((rig.got(read), rig.power_ons), (Some(0), 1));
    rig.must_heal();
}

#[test]
fn restarts_that_lose_no_write_do_not_wait_for_the_old_lease() {
    for (cut, killed) in [(2, 0), (2, 1), (0, 3)] {
        let mut rig = Rig::new(3);
        rig.write(7, 7);
        for slot in 0..cut {
            rig.replicas[slot].cut_power();
        }
        for slot in cut..cut + killed {
            rig.replicas[slot].kill();
        }
        let until = rig.now + 6_000;
        rig.take_over_with(|cfg| cfg.old_lease_until = until);
        let read = rig.read(7);
        rig.run(1_000);
        assert_eq!(
            (rig.got(read), rig.power_ons),
            (Some(7), 0),
            "{cut} cut, {killed} killed"
        );
        rig.must_heal();
    }
}

#[test]
fn second_power_cut_before_reconciliation_is_reported_too() {
    let mut rig = Rig::new(3);
    rig.write(7, 7);
    for slot in 0..3 {
        rig.hold(slot, Kind::Hashes);
    }
    rig.take_over();
    rig.cut_power(&[0, 1, 2]);
    rig.must_heal();
    assert_eq!(rig.power_ons, 1);
}

#[test]
fn loss_is_reported_once_despite_link_failures_and_take_overs() {
    // Throughout, the regions that only the third replica may hold stay blocked.
    let mut rig = orphan(2);
    rig.run(10_000);
    assert_eq!(rig.power_ons, 1);
    let write = rig.write(600, 7);
    for slot in 0..2 {
        rig.down(slot);
    }
    for slot in 0..2 {
        rig.up(slot);
    }
    rig.run(10_000);
    assert!(rig.is_done(write) && !rig.mirror.is_settled());
    rig.take_over();
    rig.run(10_000);
    assert_eq!(rig.power_ons, 1, "nothing was lost since");
    rig.cut_power(&[0, 1]);
    rig.run(10_000);
    assert_eq!(rig.power_ons, 2);
}

// ---- awaited replicas ----

/// The gateway and two nodes lose power. Only the unreachable replica `away` has the last write.
fn orphan(away: usize) -> Rig {
    let mut rig = Rig::new(3);
    rig.write(7, 1);
    rig.write(300, 1);
    rig.flush();
    rig.write(7, 2);
    rig.write(300, 2);
    let others: Vec<usize> = (0..3).filter(|slot| *slot != away).collect();
    for slot in others.iter() {
        rig.replicas[*slot].cut_power();
    }
    rig.lose_silently(away);
    rig.take_over();
    rig
}

#[test]
fn recreated_awaited_replica_is_not_a_repair_source() {
    let mut rig = orphan(0);
    rig.run(10_000);
    rig.replicas[0].lose_files();
    rig.up(0);
    let read = rig.read(7);
    rig.run(5_000);
    assert_eq!(rig.got(read), Some(1));
    rig.must_heal();
}

/// Only replica 0 is reachable, and it has lost the last write with its cache.
fn first_back() -> Rig {
    let mut rig = Rig::new(3);
    rig.write(7, 1);
    rig.flush();
    rig.write(7, 2);
    rig.replicas[0].cut_power();
    for slot in 1..3 {
        rig.lose_silently(slot);
    }
    rig.take_over();
    rig
}

fn is_suspect(rig: &Rig, slot: usize) -> bool {
    rig.replicas[slot].suspect.contains(&0)
}

#[test]
fn region_that_only_a_missing_replica_holds_is_blocked() {
    for away in 0..3 {
        let mut rig = orphan(away);
        let read = rig.read(7);
        let other = rig.read(3_000);
        rig.run(20_000);
        assert_eq!(
            (rig.got(read), rig.got(other)),
            (None, Some(0)),
            "away: {away}"
        );
        assert_eq!(rig.raft.awaited, [replica_id(away)]);
        // Verifying or scrubbing the reachable replicas does not unblock it.
        rig.replicas[1 - away % 2].blocks.insert(9, Block::bad(9));
        rig.compare(0, true);
        rig.run(1_000);
        assert!(
            (0..3)
                .filter(|slot| *slot != away)
                .all(|slot| is_suspect(&rig, slot))
        );
        // Its region list may show that it has lost data too.
        rig.hold(away, Kind::ListRegions);
        rig.up(away);
        rig.run(1_000);
        assert_eq!(rig.got(read), None);
        // It stays awaited until every region is reconciled.
        for slot in 0..3 {
            rig.hold(slot, Kind::Hashes);
        }
        rig.heal(away, Kind::ListRegions);
        rig.run(1_000);
        assert_eq!((rig.got(read), rig.raft.awaited.len()), (None, 1));
        for slot in 0..3 {
            rig.heal(slot, Kind::Hashes);
        }
        rig.run(1_000);
        assert_eq!(rig.got(read), Some(2));
        rig.must_heal();
        assert_eq!((rig.replicas[0].holds(300), rig.raft.awaited.len()), (2, 0));
        rig.down(away);
        assert!(
            rig.raft.awaited.is_empty(),
            "it leaves like any other from now on"
        );
    }
}

#[test]
fn unreadable_block_on_awaited_replica_keeps_its_post_crash_contents() {
    let mut rig = orphan(2);
    rig.run(10_000);
    // On the replicas that lost power, the last written block has a mix of old and new sectors.
    for slot in 0..2 {
        rig.replicas[slot].blocks.insert(7, Block::bad(3));
    }
    for block in [7, 300] {
        rig.replicas[2].blocks.insert(
            block,
            Block {
                marked_bad: true,
                ..Block::bad(2)
            },
        );
    }
    rig.up(2);
    let torn = rig.read(7);
    let flushed = rig.read(300);
    rig.run(5_000);
    assert_eq!((rig.got(torn), rig.got(flushed)), (Some(3), Some(1)));
    rig.must_heal();
}

#[test]
fn unreadable_block_is_not_repaired_from_an_awaited_replica_that_lost_it() {
    let mut rig = Rig::new(3);
    rig.write(7, 1);
    rig.flush();
    rig.write(7, 2);
    rig.lose_silently(2);
    rig.replicas[2].cut_power();
    for slot in 0..2 {
        rig.replicas[slot].kill();
    }
    rig.take_over();
    rig.run(10_000);
    for slot in 0..2 {
        rig.replicas[slot].blocks.insert(
            7,
            Block {
                marked_bad: true,
                ..Block::bad(2)
            },
        );
    }
    rig.up(2);
    let read = rig.read(7);
    rig.run(5_000);
    assert_eq!(
        (&rig.ended[&read], rig.power_ons),
        (
            &OpOutcome::Medium {
                block: BlockIndex(7)
            },
            0
        )
    );
}

#[test]
fn next_session_keeps_the_regions_blocked() {
    // This time the replica is reachable from the start.
    let mut rig = orphan(2);
    rig.run(10_000);
    rig.find(2);
    rig.take_over();
    let read = rig.read(7);
    rig.run(10_000);
    assert_eq!(rig.got(read), Some(2));
    rig.must_heal();

    for restarted in [false, true] {
        let mut rig = orphan(2);
        rig.run(10_000);
        if restarted {
            for slot in 0..2 {
                rig.replicas[slot].cut_power();
            }
        }
        rig.take_over();
        let read = rig.read(7);
        rig.run(10_000);
        assert_eq!(rig.got(read), None, "restarted: {restarted}");
        rig.up(2);
        rig.run(5_000);
        if restarted {
            // By now it may have missed writes to the suspect regions.
            assert_eq!(rig.got(read), None);
            rig.recover();
            rig.run(1_000);
            assert!(rig.got(read).is_some());
        } else {
            assert_eq!(rig.got(read), Some(2));
        }
        rig.must_heal();
        assert!(
            rig.raft.awaited.is_empty() && rig.replicas.iter().all(|replica| replica.accounted)
        );
    }
}

/// Everything loses power, and only replica 0 of two returns. Region 0 waits for replica 1.
fn one_of_two_back() -> Rig {
    let mut rig = Rig::new(2);
    rig.write(7, 1);
    rig.flush();
    rig.write(7, 2);
    for replica in &mut rig.replicas {
        replica.cut_power();
    }
    rig.lose_silently(1);
    rig.take_over();
    rig.run(10_000);
    assert_eq!(rig.raft.awaited, [replica_id(1)]);
    rig
}

#[test]
fn status_offers_the_awaited_replica_while_its_return_suffices() {
    let mut rig = one_of_two_back();
    let waits = rig.mirror.status().waits.unwrap();
    assert!(waits.ends_with(" or recover-volume --force"), "{waits}");
    rig.must_heal();
}

#[test]
fn session_that_outlives_a_second_power_cut_takes_the_awaited_data() {
    let mut rig = orphan(2);
    rig.run(10_000);
    for _ in 0..2 {
        rig.cut_power(&[0, 1]);
        rig.run(10_000);
    }
    let read = rig.read(7);
    rig.run(1_000);
    assert_eq!(rig.got(read), None);
    rig.up(2);
    rig.run(5_000);
    assert_eq!(rig.got(read), Some(2));
    rig.must_heal();
}

#[test]
fn awaited_replica_does_not_undo_a_write_from_before_a_second_power_cut() {
    let mut rig = orphan(2);
    rig.run(10_000);
    let write = rig.write_durably(600, 3);
    assert!(rig.is_done(write));
    rig.cut_power(&[0, 1]);
    rig.run(10_000);
    rig.up(2);
    let read = rig.read(600);
    rig.run(10_000);
    assert_eq!(rig.got(read), None);
    rig.recover();
    rig.run(1_000);
    assert_eq!(rig.got(read), Some(3));
    rig.must_heal();
}

#[test]
fn status_demands_a_forced_recovery_after_a_second_power_cut() {
    let mut rig = one_of_two_back();
    rig.replicas[0].cut_power();
    rig.take_over();
    rig.run(10_000);
    let while_away = rig.mirror.status().waits.unwrap();

    rig.up(1);
    let read = rig.read(7);
    rig.run(120_000);
    assert_eq!((rig.got(read), rig.members()), (None, vec![0]));
    let once_back = rig.mirror.status().waits.unwrap();

    rig.recover();
    rig.run(1_000);
    assert_eq!(rig.got(read), Some(1));
    rig.must_heal();
    for waits in [while_away, once_back] {
        assert!(waits.contains("need recover-volume --force"), "{waits}");
    }
}

#[test]
fn first_replicas_back_do_not_reconcile_what_the_others_may_hold() {
    let mut rig = first_back();
    let read = rig.read(7);
    rig.run(10_000);
    rig.up(1);
    rig.compare(0, true);
    rig.run(10_000);
    assert_eq!((rig.got(read), rig.replicas[1].holds(7)), (None, 2));
    rig.up(2);
    rig.run(10_000);
    assert_eq!(rig.got(read), Some(2));
    rig.must_heal();
}

/// Replica 0, which two regions were waiting for, is back, and the first region has been
/// reconciled.
fn half_reconciled() -> Rig {
    let mut rig = orphan(0);
    rig.run(10_000);
    for slot in 0..3 {
        rig.hold(slot, Kind::Hashes);
    }
    rig.up(0);
    rig.run(100);
    // Only the first of the two regions.
    for slot in 0..3 {
        rig.let_one_go(slot, Kind::Hashes);
    }
    rig
}

#[test]
fn reconciled_and_rewritten_region_is_not_taken_from_the_awaited_replica() {
    let mut rig = half_reconciled();
    let read = rig.read(7);
    rig.run(100);
    assert_eq!(rig.got(read), Some(2));
    assert!(
        !is_suspect(&rig, 1) && rig.replicas[1].suspect.contains(&1),
        "suspect marks are cleared region by region"
    );
    rig.down(0);
    let write = rig.write(7, 3);
    let waits = rig.read(300);
    for slot in 1..3 {
        rig.heal(slot, Kind::Hashes);
    }
    rig.run(5_000);
    assert_eq!(
        (rig.is_done(write), rig.got(waits)),
        (true, None),
        "the other region waits again"
    );
    for slot in 0..3 {
        rig.hold(slot, Kind::Hashes);
    }
    // It is back, and the first region is compared while the other is still unreconciled.
    rig.up(0);
    let fix = rig.compare(0, true);
    let first = |request: &Request| {
        matches!(
            request,
            Request::Hashes {
                block: BlockIndex(0),
                ..
            }
        )
    };
    for slot in 1..3 {
        rig.let_go(slot, first);
    }
    assert_eq!((rig.compared(fix).differ.len(), rig.got(waits)), (0, None));
    rig.must_heal();
    let read = rig.read(7);
    assert_eq!((rig.got(read), rig.got(waits)), (Some(3), Some(2)));
}

#[test]
fn only_holder_of_a_write_is_not_overwritten_when_another_replica_is_lost_again() {
    let mut rig = first_back();
    rig.run(10_000);
    for slot in 0..3 {
        rig.hold(slot, Kind::Hashes);
    }
    for slot in 1..3 {
        rig.up(slot);
    }
    rig.run(100);
    assert!(rig.has_held(2, Kind::Hashes));
    rig.down(1);
    rig.replicas[1].cut_power();
    for slot in [0, 2] {
        rig.heal(slot, Kind::Hashes);
    }
    rig.run(5_000);
    rig.up(1);
    rig.must_heal();
    let read = rig.read(7);
    assert_eq!(rig.got(read), Some(2));
}

#[test]
fn unblocked_region_is_not_taken_from_the_awaited_replica() {
    let mut rig = orphan(0);
    rig.run(10_000);
    for region in 2..6 {
        rig.write(region * 256, 5);
    }
    for slot in 0..3 {
        rig.hold(slot, Kind::Attach);
    }
    rig.take_over();
    // One region is reconciled at once. The others, which it also missed, are reconciled on demand.
    rig.step(Input::LimitResync(Some(1)));
    for slot in 0..3 {
        rig.heal(slot, Kind::Attach);
    }
    rig.run(10_000);
    rig.up(0);
    let read = rig.read(5 * 256);
    rig.run(1_000);
    assert_eq!(rig.got(read), Some(5));
}

#[test]
fn forced_recovery_abandons_a_dead_replica() {
    for at_once in [false, true] {
        let mut rig = orphan(2);
        let read = rig.read(7);
        rig.run(if at_once { 100 } else { 10_000 });
        rig.recover();
        rig.run(3_000);
        assert_eq!(rig.got(read), Some(1), "at once: {at_once}");
        rig.down(1);
        assert!(
            rig.raft.awaited.is_empty(),
            "the next session awaits no replica"
        );
        rig.must_heal();
    }
}

#[test]
fn replica_lost_during_reconciliation_is_not_awaited() {
    let mut rig = Rig::new(3);
    rig.write(7, 7);
    for slot in 0..3 {
        rig.replicas[slot].cut_power();
    }
    for slot in 0..3 {
        rig.hold(slot, Kind::Hashes);
    }
    rig.take_over();
    rig.down(2);
    assert_eq!((rig.members(), rig.raft.awaited.len()), (vec![0, 1], 0));
}

#[test]
fn one_intact_replica_is_enough() {
    // 1 has lost its cache, 2 is dead for good.
    let mut rig = Rig::new(3);
    rig.write(7, 7);
    rig.replicas[1].cut_power();
    rig.lose_silently(2);
    rig.take_over();
    let read = rig.read(7);
    rig.run(3_000);
    assert_eq!(rig.got(read), Some(7));
}

// ---- no in-sync replica ----

/// The last in-sync replica is dead, replica 1 left some time ago, and replica 2 was recreated.
fn without_members() -> Rig {
    let mut rig = Rig::new(3);
    rig.write(7, 7);
    rig.down(1);
    rig.down(2);
    rig.write(7, 8);
    rig.lose_silently(0);
    rig.replicas[2].lose_files();
    rig.take_over();
    rig.up(1);
    rig.up(2);
    rig
}

#[test]
fn forced_recovery_adopts_another_replica_after_the_grace_period() {
    let mut rig = without_members();
    let read = rig.read(7);
    rig.run(20_000);
    assert_eq!((rig.got(read), rig.members()), (None, vec![0]));
    rig.take_over();
    rig.run(100);
    let flush = rig.flush();
    rig.recover();
    rig.run(8_000);
    assert_eq!((rig.members(), rig.power_ons), (vec![0], 0));
    rig.votes = false;
    rig.run(20_000);
    assert_eq!(
        (rig.ended.get(&flush), rig.power_ons),
        (Some(&OpOutcome::WriteFailed), 1),
        "flushed data may be gone"
    );
    assert_eq!(rig.proposals.len(), 1, "raft is asked once");
    rig.votes = true;
    rig.decide();
    let read = rig.read(7);
    rig.run(5_000);
    assert_eq!(
        rig.got(read),
        Some(7),
        "the data must not come from the empty replica"
    );
    rig.must_heal();
}

#[test]
fn recreated_last_replica_is_not_served_as_zeroes() {
    for same_session in [false, true] {
        let mut rig = Rig::new(1);
        rig.write(7, 7);
        rig.flush();
        rig.replicas[0].lose_files();
        if same_session {
            rig.down(0);
            rig.up(0);
        } else {
            rig.take_over();
        }
        let read = rig.read(7);
        rig.run(20_000);
        assert_eq!(rig.got(read), None, "same session: {same_session}");
        // A forced recovery does not accept it either.
        rig.recover();
        rig.run(20_000);
        assert_eq!(rig.got(read), None, "same session: {same_session}");
    }
}

// ---- stale replicas ----

/// Writes a block of every region, and waits until nothing is dirty.
fn write_and_clean(rig: &mut Rig, byte: u8) {
    for region in 0..4 {
        rig.write(region * 256, byte);
        rig.run(5_000);
    }
    rig.must_heal();
}

fn put_back(rig: &mut Rig, slot: usize, image: &Replica) {
    rig.replicas[slot] = image.clone();
    rig.replicas[slot].cut_power();
}

#[test]
fn stale_replica_is_never_trusted() {
    #[derive(Clone, Copy, Debug, PartialEq)]
    enum Back {
        /// It is the only in-sync replica, and returns to the same session.
        Alone,
        /// All replicas lose power, and a new session finds it.
        AtOnce,
        /// A new session opens without it, and it joins.
        Later,
    }
    for back in [Back::Alone, Back::AtOnce, Back::Later] {
        for older_session in [false, true] {
            let mut rig = Rig::new(if back == Back::Alone { 1 } else { 3 });
            write_and_clean(&mut rig, 1);
            let image = rig.replicas[0].clone();
            if older_session {
                rig.take_over();
                rig.write(0, 2);
                rig.flush();
            } else {
                write_and_clean(&mut rig, 2);
            }
            match back {
                Back::Alone => {
                    rig.down(0);
                    put_back(&mut rig, 0, &image);
                    rig.up(0);
                }
                Back::AtOnce => {
                    put_back(&mut rig, 0, &image);
                    for slot in 1..3 {
                        rig.replicas[slot].cut_power();
                    }
                    rig.take_over();
                }
                Back::Later => {
                    rig.lose_silently(0);
                    put_back(&mut rig, 0, &image);
                    rig.take_over();
                    rig.must_heal();
                }
            }
            let read = rig.read(0);
            rig.run(10_000);
            let right = if back == Back::Alone { None } else { Some(2) };
            assert_eq!(
                rig.got(read),
                right,
                "{back:?}, older session: {older_session}"
            );
        }
    }
}

#[test]
fn replicas_that_the_last_owner_did_not_reach_are_not_stale() {
    let mut rig = Rig::new(3);
    rig.write(7, 1);
    rig.flush();
    rig.write(7, 2);
    for slot in 1..3 {
        rig.hold(slot, Kind::StoreSet);
    }
    for slot in 0..3 {
        rig.hold(slot, Kind::Hashes);
    }
    rig.take_over();
    rig.replicas[0].cut_power();
    rig.take_over();
    for slot in 1..3 {
        rig.heal(slot, Kind::StoreSet);
    }
    for slot in 0..3 {
        rig.heal(slot, Kind::Hashes);
    }
    rig.run(5_000);
    let read = rig.read(7);
    assert_eq!(rig.got(read), Some(2));
}

#[test]
fn set_that_the_last_owner_never_stored_is_stored_before_any_acknowledgement() {
    let mut rig = Rig::new(3);
    for slot in 0..2 {
        rig.hold(slot, Kind::StoreSet);
    }
    rig.down(2);
    assert_eq!(rig.members(), [0, 1]);
    rig.take_over();
    let write = rig.write(7, 7);
    assert!(!rig.is_done(write));
    for slot in 0..2 {
        rig.heal(slot, Kind::StoreSet);
    }
    assert!(rig.is_done(write));
    rig.must_heal();
}

#[test]
fn metadata_that_is_older_than_a_replica_stops_the_volume() {
    let newer: [fn(&mut Replica); 2] = [
        |r| r.set.version = SetVersion(9),
        |r| r.stored_epoch = Epoch(9),
    ];
    for newer in newer {
        let mut rig = Rig::before(3, 4096);
        newer(&mut rig.replicas[2]);
        rig.open();
        assert!(matches!(
            rig.stopped,
            Some(StopReason::MetadataIsOld { .. })
        ));
    }
    // A replica of a different size does not belong to this mirror.
    let mut rig = Rig::before(3, 4096);
    rig.replicas[2].size = 8192;
    rig.open();
    assert!(rig.was_lost(2, FaultReason::Nonsense));
    // A replica that knows a newer epoch refuses the attach.
    let mut rig = Rig::before(3, 4096);
    rig.refuse(2, Kind::Attach, Code::Superseded);
    rig.open();
    assert!(matches!(rig.stopped, Some(StopReason::Fenced { .. })));
}

#[test]
fn a_mirror_of_more_than_a_tebibyte_opens() {
    let mut rig = Rig::before(2, (1 << 28) + 512);
    rig.replicas[1].put((1 << 28) + 300, Block::good(7));
    rig.replicas[1].set.clean = CleanNo(0);
    rig.open();
    let read = rig.read((1 << 28) + 300);
    rig.run(100);
    assert!(rig.got(read).is_some());
}

#[test]
fn opening_waits_for_a_hung_disk_only_for_the_request_timeout_unless_all_others_restarted() {
    for (restarted, waits) in [(false, 8_000), (true, 30_000)] {
        let mut rig = Rig::new(3);
        rig.write(7, 7);
        rig.run(1_000);
        if restarted {
            rig.lose_silently(0);
            rig.lose_silently(1);
            for slot in 0..2 {
                rig.replicas[slot].cut_power();
            }
            for slot in 0..2 {
                rig.find(slot);
            }
        }
        rig.hold(2, Kind::Attach);
        rig.take_over();
        let read = rig.read(3_000);
        rig.run(waits);
        assert_eq!(rig.got(read), None, "{restarted}");
        rig.run(200);
        assert_eq!(rig.got(read), Some(0), "{restarted}");
        rig.must_heal();
    }
}

#[test]
fn an_opening_waits_for_each_hung_disk_once() {
    let mut rig = Rig::new(3);
    rig.write(7, 7);
    for slot in 1..3 {
        rig.hold(slot, Kind::Attach);
    }
    rig.lose_silently(2);
    rig.take_over();
    let read = rig.read(7);
    // From here on, an attach to one of the two is always pending.
    rig.run(4_500);
    rig.up(2);
    rig.run(9_000);
    assert_eq!(rig.got(read), Some(7));
    rig.must_heal();
}

#[test]
fn replica_that_is_still_opening_is_attached_soon_afterwards() {
    for code in [Code::Busy, Code::Faulted, Code::UnknownReplica] {
        let mut rig = Rig::before(1, 4096);
        rig.refuse(0, Kind::Attach, code);
        rig.open();
        let read = rig.read(7);
        rig.run(60_000);
        assert_eq!(
            (rig.got(read), rig.events.len()),
            (None, 1),
            "it is reported once"
        );
        rig.heal(0, Kind::Attach);
        rig.run(2_000);
        assert_eq!(rig.got(read), Some(0));
    }
}

#[test]
fn replicas_that_are_all_slow_to_attach_are_all_retained() {
    let mut rig = Rig::new(3);
    rig.write(7, 7);
    for slot in 0..3 {
        rig.hold(slot, Kind::Attach);
    }
    rig.take_over();
    rig.run(9_000);
    rig.heal(0, Kind::Attach);
    rig.run(500);
    for slot in 1..3 {
        rig.heal(slot, Kind::Attach);
    }
    rig.run(500);
    assert_eq!(rig.members(), [0, 1, 2]);
    assert!((0..3).all(|slot| !rig.was_lost(slot, FaultReason::TimedOut)));
}

#[test]
fn forced_recovery_adopts_the_replica_that_left_last() {
    let mut rig = Rig::new(3);
    rig.write(7, 7);
    rig.down(2);
    rig.write(7, 8);
    rig.down(1);
    rig.write(7, 9);
    rig.lose_silently(0);
    rig.take_over();
    rig.up(1);
    rig.up(2);
    rig.recover();
    rig.run(15_000);
    let read = rig.read(7);
    rig.run(1_000);
    assert_eq!(rig.got(read), Some(8));
}

#[test]
fn replica_that_missed_writes_is_not_a_source_when_a_refused_write_is_reconciled() {
    let mut rig = half_reconciled();
    rig.run(100);
    rig.down(0);
    let write = rig.write(7, 3);
    assert!(rig.is_done(write));
    for slot in 1..3 {
        rig.refuse(slot, Kind::Write, Code::NoSpace);
    }
    rig.write(9, 9);
    for slot in 1..3 {
        rig.heal(slot, Kind::Write);
    }
    rig.up(0);
    rig.must_heal();
    let read = rig.read(7);
    assert_eq!(rig.got(read), Some(3));
}

#[test]
fn awaited_replica_that_reconnects_briefly_is_not_skipped() {
    let mut rig = orphan(0);
    rig.run(10_000);
    rig.hold(1, Kind::Hashes);
    rig.up(0);
    rig.run(100);
    assert!(rig.has_held(1, Kind::Hashes));
    rig.down(0);
    rig.up(0);
    rig.heal(1, Kind::Hashes);
    let read = rig.read(7);
    rig.run(5_000);
    assert_eq!(rig.got(read), Some(2));
    rig.must_heal();
}

#[test]
fn awaited_replica_that_lost_data_is_not_trusted() {
    let mut rig = orphan(2);
    rig.run(10_000);
    rig.lose_silently(1);
    rig.take_over();
    let read = rig.read(7);
    rig.run(10_000);
    assert_eq!((rig.got(read), rig.raft.awaited.len()), (None, 2));
    rig.up(1);
    rig.up(2);
    rig.run(2_000);
    assert_eq!(rig.got(read), Some(2));
    rig.must_heal();
}

#[test]
fn forced_recovery_covers_only_the_regions_blocked_at_that_time() {
    let mut rig = orphan(2);
    rig.run(10_000);
    for slot in 0..3 {
        rig.hold(slot, Kind::Hashes);
    }
    rig.up(2);
    rig.run(100);
    rig.recover();
    rig.down(2);
    for slot in 0..2 {
        rig.heal(slot, Kind::Hashes);
    }
    let read = rig.read(7);
    rig.run(10_000);
    assert_eq!(rig.got(read), None);
    rig.must_heal();
    assert_eq!(rig.got(read), Some(2));
}

#[test]
fn region_that_is_blocked_again_is_not_equalised_meanwhile() {
    let mut rig = orphan(0);
    let read = rig.read(7);
    rig.run(10_000);
    rig.hold(1, Kind::Hashes);
    rig.up(0);
    rig.run(100);
    rig.down(0);
    while rig.has_held(1, Kind::Hashes) {
        rig.let_one_go(1, Kind::Hashes);
    }
    rig.run(5_000);
    assert_eq!(
        (rig.has_held(1, Kind::Hashes), rig.got(read)),
        (false, None)
    );
    rig.must_heal();
    assert_eq!(rig.got(read), Some(2));
}

#[test]
fn grace_period_starts_at_the_forced_recovery() {
    let mut rig = without_members();
    rig.run(20_000);
    rig.recover();
    rig.run(5_000);
    assert_eq!(rig.members(), [0]);
    rig.up(0);
    let read = rig.read(7);
    rig.run(1_000);
    assert_eq!(rig.got(read), Some(8));
}

#[test]
fn forced_recovery_with_no_replica_reachable_does_not_adopt_the_first_to_return() {
    let mut rig = Rig::new(2);
    rig.write(7, 7);
    rig.down(1);
    rig.write(7, 8);
    rig.down(0);
    rig.recover();
    rig.run(60_000);
    rig.up(1);
    rig.run(5_000);
    // It was there for a moment only.
    rig.down(1);
    rig.run(60_000);
    rig.up(1);
    rig.run(5_000);
    rig.up(0);
    rig.run(5_000);
    let read = rig.read(7);
    rig.run(1_000);
    assert_eq!(rig.got(read), Some(8));
}

#[test]
fn forced_recovery_does_not_abandon_a_reachable_replica() {
    for opening in [false, true] {
        let mut rig = first_back();
        rig.run(10_000);
        if opening {
            rig.find(1);
            rig.take_over();
        } else {
            rig.up(1);
            rig.run(100);
        }
        rig.recover();
        rig.run(10_000);
        let read = rig.read(7);
        rig.run(1_000);
        assert_eq!(rig.got(read), Some(2), "opening: {opening}");
    }
}

#[test]
fn replay_buffer_is_not_replayed_onto_an_adopted_replica() {
    let mut rig = Rig::new(3);
    rig.write(7, 1);
    rig.write(8, 1);
    rig.flush();
    rig.down(2);
    rig.replicas[2].cut_power();
    rig.write(8, 2);
    rig.flush();
    rig.write(7, 2);
    // Both at once: the set does not change.
    for slot in 0..2 {
        rig.hold(slot, Kind::Flush);
    }
    for slot in 0..2 {
        rig.down(slot);
    }
    rig.up(2);
    rig.recover();
    rig.run(15_000);
    assert_eq!(rig.members(), [2]);
    let newer = rig.read(7);
    let older = rig.read(8);
    rig.run(1_000);
    assert_eq!((rig.got(newer), rig.got(older)), (Some(1), Some(1)));
}

#[test]
fn blocked_region_elsewhere_does_not_excuse_corruption() {
    let mut rig = first_back();
    rig.run(10_000);
    rig.write(300, 3);
    rig.write(301, 4);
    rig.must_report_corruption(0, 301, 300);
}

#[test]
fn forced_recovery_does_not_abandon_a_replica_that_is_returning() {
    for opens in [false, true] {
        let mut rig = orphan(0);
        rig.run(10_000);
        if opens {
            rig.refuse(0, Kind::Attach, Code::Busy)
        } else {
            rig.hold(0, Kind::Attach)
        }
        rig.up(0);
        rig.recover();
        rig.run(1_000);
        rig.heal(0, Kind::Attach);
        let read = rig.read(7);
        rig.run(5_000);
        assert_eq!(rig.got(read), Some(2), "its node opens it: {opens}");
        rig.must_heal();
    }
}

#[test]
fn awaited_replica_is_not_a_source_where_only_a_departing_replica_is_suspect() {
    let mut rig = Rig::new(3);
    rig.write(7, 7);
    // The gateway and two node processes are killed, and the third node is unreachable.
    for slot in 1..3 {
        rig.replicas[slot].kill();
    }
    rig.lose_silently(0);
    rig.take_over();
    rig.run(10_000);
    assert_eq!((rig.members(), rig.raft.awaited.len()), (vec![1, 2], 1));
    let write = rig.write(1_280, 5);
    let flush = rig.flush();
    assert!(rig.is_done(write) && rig.is_done(flush));
    // One of the two reboots, and the gateway dies again.
    rig.replicas[2].cut_power();
    rig.take_over();
    rig.run(10_000);
    rig.up(0);
    let read = rig.read(1_280);
    rig.run(5_000);
    assert_eq!(rig.got(read), Some(5));
    rig.must_heal();
}

#[test]
fn returning_replica_is_trusted_although_another_was_awaited_earlier() {
    let mut rig = orphan(2);
    rig.run(10_000);
    let write = rig.write(1_280, 5);
    assert!(rig.is_done(write));
    rig.replicas[0].cut_power();
    rig.lose_silently(1);
    rig.take_over();
    rig.run(10_000);
    rig.up(1);
    rig.run(100);
    rig.recover();
    rig.run(5_000);
    let read = rig.read(1_280);
    rig.run(1_000);
    assert_eq!(rig.got(read), Some(5));
}

#[test]
fn unrestarted_replica_with_a_bad_map_page_is_not_retained_alone() {
    let mut rig = Rig::new(3);
    rig.write(7, 7);
    let flush = rig.flush();
    assert!(rig.is_done(flush));
    rig.replicas[0].put(7, Block::bad(66));
    rig.replicas[0].suspect.insert(0);
    rig.replicas[0].accounted = false;
    for slot in 1..3 {
        rig.replicas[slot].kill();
    }
    rig.take_over();
    let read = rig.read(7);
    rig.run(5_000);
    assert_eq!(rig.got(read), Some(7));
    rig.must_heal();
}

#[test]
fn stale_awaited_replica_is_not_a_repair_source() {
    let mut rig = Rig::new(3);
    rig.write(7, 1);
    rig.flush();
    let image = rig.replicas[0].clone();
    rig.take_over();
    rig.run(1_000);
    rig.write(7, 2);
    let flush = rig.flush();
    assert!(rig.is_done(flush));
    rig.lose_silently(0);
    put_back(&mut rig, 0, &image);
    for slot in 1..3 {
        rig.replicas[slot].cut_power();
    }
    rig.take_over();
    rig.run(10_000);
    rig.up(0);
    let read = rig.read(7);
    rig.run(5_000);
    assert_eq!(rig.got(read), Some(2));
    rig.must_heal();
}

#[test]
fn replica_whose_eviction_was_never_stored_has_missed_nothing() {
    let mut rig = Rig::new(3);
    rig.write(7, 1);
    rig.flush();
    rig.write(7, 2);
    for slot in 0..2 {
        rig.replicas[slot].cut_power();
    }
    rig.lose_silently(2);
    for slot in 0..2 {
        rig.hold(slot, Kind::StoreSet);
    }
    rig.take_over();
    rig.run(10_000);
    assert_eq!(rig.raft.awaited, [replica_id(2)]);
    rig.find(2);
    rig.take_over();
    for slot in 0..2 {
        rig.heal(slot, Kind::StoreSet);
    }
    let read = rig.read(7);
    rig.run(10_000);
    assert_eq!(rig.got(read), Some(2));
    rig.must_heal();
}

#[test]
fn stale_awaited_replica_is_not_a_source_where_checksums_lag() {
    let mut rig = Rig::new(3);
    rig.write(7, 1);
    rig.flush();
    let image = rig.replicas[0].clone();
    rig.take_over();
    rig.run(1_000);
    rig.write(7, 2);
    rig.flush();
    rig.write(7, 3);
    rig.lose_silently(0);
    put_back(&mut rig, 0, &image);
    for slot in 1..3 {
        rig.replicas[slot].cut_power();
        // The data reached the disk, but its checksum did not.
        rig.replicas[slot].put(7, Block::bad(3));
    }
    rig.take_over();
    rig.run(10_000);
    rig.up(0);
    let read = rig.read(7);
    rig.run(5_000);
    assert_eq!(rig.got(read), Some(3));
}

#[test]
fn replica_that_stored_the_set_before_reconciliation_is_not_retained_alone() {
    let mut rig = Rig::new(3);
    rig.write(7, 7);
    let flush = rig.flush();
    assert!(rig.is_done(flush));
    for slot in 0..3 {
        rig.replicas[slot].cut_power();
    }
    for slot in 0..3 {
        rig.hold(slot, Kind::Hashes);
    }
    rig.take_over();
    for slot in 1..3 {
        rig.replicas[slot].kill();
    }
    rig.replicas[0].put(7, Block::bad(66));
    rig.take_over();
    for slot in 0..3 {
        rig.heal(slot, Kind::Hashes);
    }
    let read = rig.read(7);
    rig.run(5_000);
    assert_eq!(rig.got(read), Some(7));
    rig.must_heal();
}

#[test]
fn a_map_page_found_bad_between_attach_and_list_is_not_accounted_for() {
    let mut rig = orphan(2);
    rig.run(10_000);
    rig.down(1);
    let write = rig.write(1_280, 5);
    assert!(rig.is_done(write));
    rig.hold(0, Kind::ListRegions);
    rig.take_over();
    rig.replicas[0].put(1_280, Block::bad(5));
    rig.replicas[0].suspect.insert(5);
    rig.replicas[0].accounted = false;
    rig.heal(0, Kind::ListRegions);
    rig.run(10_000);
    rig.up(2);
    rig.run(1_000);
    rig.recover();
    let read = rig.read(1_280);
    rig.run(5_000);
    assert_eq!(rig.got(read), Some(5));
}

#[test]
fn forced_recovery_does_not_abandon_a_replica_beside_an_unrestarted_one() {
    let mut rig = orphan(2);
    rig.run(10_000);
    rig.replicas[1].kill();
    rig.replicas[0].put(7, Block::bad(66));
    rig.take_over();
    rig.run(10_000);
    rig.recover();
    let read = rig.read(7);
    rig.run(5_000);
    assert_eq!(rig.got(read), Some(1));
}

#[test]
fn stale_replica_stays_untrusted_across_a_reconnect() {
    let mut rig = Rig::new(3);
    write_and_clean(&mut rig, 1);
    let image = rig.replicas[0].clone();
    rig.take_over();
    rig.write(0, 2);
    let flush = rig.flush();
    assert!(rig.is_done(flush));
    // All replicas are lost before an eviction can be proposed.
    for slot in 0..3 {
        rig.hold(slot, Kind::Flush);
    }
    for slot in [1, 2, 0] {
        rig.down(slot);
    }
    for slot in 0..3 {
        rig.heal(slot, Kind::Flush);
    }
    put_back(&mut rig, 0, &image);
    rig.up(0);
    rig.down(0);
    rig.up(0);
    let read = rig.read(0);
    rig.run(5_000);
    assert_eq!(rig.got(read), None);
    for slot in 1..3 {
        rig.up(slot);
    }
    rig.run(5_000);
    assert_eq!(rig.got(read), Some(2));
    rig.must_heal();
}

#[test]
fn killed_replicas_that_the_last_owner_did_not_reach_are_not_stale() {
    let mut rig = Rig::new(3);
    rig.write(7, 1);
    rig.flush();
    rig.write(7, 2);
    for slot in 1..3 {
        rig.hold(slot, Kind::StoreSet);
    }
    for slot in 0..3 {
        rig.hold(slot, Kind::Hashes);
    }
    rig.take_over();
    rig.replicas[0].cut_power();
    for slot in 1..3 {
        rig.replicas[slot].kill();
    }
    rig.take_over();
    for slot in 1..3 {
        rig.heal(slot, Kind::StoreSet);
    }
    for slot in 0..3 {
        rig.heal(slot, Kind::Hashes);
    }
    rig.run(5_000);
    let read = rig.read(7);
    assert_eq!(rig.got(read), Some(2));
}

#[test]
fn forced_recovery_survives_a_reconnect_of_the_returned_replica() {
    let mut rig = orphan(2);
    rig.run(10_000);
    let write = rig.write(1_280, 5);
    assert!(rig.is_done(write));
    rig.replicas[0].cut_power();
    rig.lose_silently(1);
    rig.take_over();
    rig.run(10_000);
    rig.up(1);
    rig.run(100);
    rig.hold(0, Kind::Hashes);
    rig.recover();
    rig.run(100);
    assert!(rig.has_held(0, Kind::Hashes));
    rig.down(1);
    rig.up(1);
    rig.heal(0, Kind::Hashes);
    let read = rig.read(1_280);
    rig.run(5_000);
    assert_eq!(rig.got(read), Some(5));
}

#[test]
fn value_read_before_the_set_was_stored_is_not_rolled_back() {
    let mut rig = Rig::new(3);
    rig.write(7, 1);
    rig.flush();
    rig.hold(0, Kind::Write);
    rig.write(7, 2);
    for slot in 1..3 {
        // Bad map pages make regions suspect although the replicas did not restart.
        rig.replicas[slot].put(1_280, Block::bad(5));
        rig.replicas[slot].suspect.insert(5);
        rig.replicas[slot].accounted = false;
        rig.hold(slot, Kind::StoreSet);
    }
    rig.lose_silently(0);
    rig.take_over();
    rig.run(10_000);
    let first = rig.read(7);
    let first = rig.got(first);
    for slot in 1..3 {
        rig.replicas[slot].kill();
    }
    rig.take_over();
    // This session dies while it opens.
    rig.run(1_000);
    rig.take_over();
    for slot in 1..3 {
        rig.heal(slot, Kind::StoreSet);
    }
    rig.run(10_000);
    rig.up(0);
    let read = rig.read(7);
    rig.run(5_000);
    assert!(first.is_none() || rig.got(read) == first);
}

#[test]
fn replica_that_left_before_an_unstored_set_has_missed_writes() {
    let mut rig = orphan(2);
    rig.run(10_000);
    let write = rig.write(1_280, 5);
    let flush = rig.flush();
    assert!(rig.is_done(write) && rig.is_done(flush));
    for slot in 0..2 {
        rig.replicas[slot].cut_power();
    }
    rig.take_over();
    rig.run(10_000);
    // Another replica leaves, and the owner dies before the survivors store that set.
    rig.hold(0, Kind::StoreSet);
    rig.down(1);
    assert_eq!(rig.members(), [0]);
    rig.take_over();
    rig.heal(0, Kind::StoreSet);
    rig.run(10_000);
    rig.up(2);
    let read = rig.read(1_280);
    rig.run(5_000);
    assert_eq!(rig.got(read), None, "2 has missed this write");
    rig.recover();
    rig.run(5_000);
    assert_eq!(rig.got(read), Some(5));
}

#[test]
fn all_stale_replicas_cannot_claim_that_the_set_was_never_stored() {
    let mut rig = Rig::new(3);
    rig.write(7, 1);
    rig.flush();
    let images = rig.replicas.clone();
    rig.write(7, 2);
    for slot in 0..2 {
        rig.replicas[slot].cut_power();
    }
    rig.lose_silently(2);
    rig.take_over();
    rig.run(10_000);
    assert_eq!(rig.raft.awaited, [replica_id(2)]);
    for (slot, image) in images.iter().enumerate().take(2) {
        put_back(&mut rig, slot, image);
    }
    rig.take_over();
    rig.run(10_000);
    rig.up(2);
    let read = rig.read(7);
    rig.run(5_000);
    assert_eq!(rig.got(read), None, "only a forced recovery may unblock it");
}

#[test]
fn in_sync_replica_is_preferred_to_an_equally_ranked_awaited_one() {
    for bad in [false, true] {
        let mut rig = Rig::new(2);
        rig.write(7, 1);
        rig.flush();
        // The copy is from the same session, so it is not recognisably stale.
        let image = rig.replicas[0].clone();
        rig.write(7, 2);
        rig.flush();
        rig.lose_silently(0);
        put_back(&mut rig, 0, &image);
        rig.replicas[1].cut_power();
        if bad {
            rig.replicas[0].put(7, Block::bad(1));
            rig.replicas[1].put(7, Block::bad(2));
        }
        rig.take_over();
        rig.run(10_000);
        rig.up(0);
        let read = rig.read(7);
        rig.run(5_000);
        assert_eq!(rig.got(read), Some(2), "bad: {bad}");
    }
}

#[test]
fn stale_replica_is_not_trusted_by_a_session_that_has_not_stored_its_set_yet() {
    let mut rig = Rig::new(1);
    rig.write(7, 1);
    rig.flush();
    let image = rig.replicas[0].clone();
    rig.write(7, 2);
    rig.flush();
    rig.hold(0, Kind::StoreSet);
    rig.take_over();
    rig.down(0);
    put_back(&mut rig, 0, &image);
    rig.heal(0, Kind::StoreSet);
    rig.up(0);
    let read = rig.read(7);
    rig.run(10_000);
    assert_eq!(rig.got(read), None);
}

#[test]
fn replicas_that_boot_late_after_a_power_cut_repair_corruption_on_the_first() {
    let mut rig = Rig::new(3);
    rig.write(7, 7);
    rig.flush();
    for slot in 0..3 {
        rig.replicas[slot].cut_power();
    }
    rig.replicas[0].put(7, Block::bad(66));
    for slot in 1..3 {
        rig.lose_silently(slot);
    }
    rig.take_over();
    rig.run(10_000);
    for slot in 1..3 {
        rig.up(slot);
    }
    let read = rig.read(7);
    rig.run(5_000);
    assert_eq!(rig.got(read), Some(7));
}

#[test]
fn late_replica_with_an_intact_cache_is_not_stale_for_an_unstored_set() {
    for killed in [false, true] {
        let mut rig = Rig::new(3);
        rig.write(7, 1);
        rig.flush();
        rig.write(7, 2);
        // The next owner dies before it stores the set on replica 2 or reconciles anything.
        rig.hold(2, Kind::StoreSet);
        for slot in 0..3 {
            rig.hold(slot, Kind::Hashes);
        }
        rig.take_over();
        for slot in 0..2 {
            rig.replicas[slot].cut_power();
        }
        if killed {
            rig.replicas[2].kill();
        } else {
            // It lost its cache long ago, and has not restarted since.
            rig.replicas[2].kept = false;
        }
        rig.lose_silently(2);
        rig.take_over();
        rig.run(10_000);
        rig.heal(2, Kind::StoreSet);
        for slot in 0..3 {
            rig.heal(slot, Kind::Hashes);
        }
        rig.up(2);
        let read = rig.read(7);
        rig.run(5_000);
        assert_eq!(rig.got(read), Some(2), "killed: {killed}");
    }
}

#[test]
fn long_awaited_replica_is_not_stale_for_missing_later_sessions() {
    let mut rig = orphan(2);
    rig.run(10_000);
    rig.take_over();
    rig.run(10_000);
    // The write that only it has is durable when it loses power. The others' copies become corrupt.
    rig.replicas[2].disk = rig.replicas[2].blocks.clone();
    rig.replicas[2].cut_power();
    for slot in 0..2 {
        rig.replicas[slot].put(7, Block::bad(66));
    }
    rig.up(2);
    let read = rig.read(7);
    rig.run(5_000);
    assert_eq!(rig.got(read), Some(2));
}

#[test]
fn value_read_without_a_replica_is_never_rolled_back_by_later_take_overs() {
    // The replicas that have a dead owner's write, and the replicas that each later owner reaches.
    for (wrote, reached) in [
        (&[0][..], &[&[1, 2][..], &[0, 1, 2]][..]),
        (&[0], &[&[1, 2], &[0], &[0, 1, 2]]),
        (&[1, 2], &[&[0], &[0, 1, 2]]),
        (&[1, 2], &[&[0], &[1, 2], &[0, 1, 2]]),
    ] {
        let mut rig = Rig::new(3);
        rig.write(7, 1);
        rig.must_heal();
        for slot in (0..3).filter(|slot| !wrote.contains(slot)) {
            rig.hold(slot, Kind::Write);
        }
        rig.write(7, 9);
        for slot in 0..3 {
            rig.hold(slot, Kind::Hashes);
        }
        // No owner lives long enough to commit a smaller set.
        rig.votes = false;
        for found in reached {
            for slot in 0..3 {
                if found.contains(&slot) {
                    rig.find(slot)
                } else {
                    rig.lose_silently(slot)
                }
            }
            rig.take_over();
            let read = rig.read(7);
            rig.run(1_000);
            assert_eq!(rig.got(read), None, "{wrote:?} {found:?}");
        }
        for slot in 0..3 {
            rig.heal(slot, Kind::Hashes);
        }
        let read = rig.read(7);
        rig.run(1_000);
        assert!(rig.got(read).is_some());
        rig.must_heal();
    }
}

#[test]
fn reads_resume_once_the_smaller_set_is_committed() {
    let mut rig = Rig::new(3);
    rig.write(7, 1);
    rig.must_heal();
    rig.lose_silently(0);
    rig.votes = false;
    rig.take_over();
    let read = rig.read(7);
    rig.run(1_000);
    assert_eq!(rig.got(read), None);
    rig.votes = true;
    rig.decide();
    rig.run(100);
    assert_eq!((rig.got(read), rig.members()), (Some(1), vec![1, 2]));
}

#[test]
fn without_a_write_cache_a_power_cut_blocks_no_region() {
    let mut rig = Rig::before(3, 4096);
    rig.take_over_with(|config| config.write_cache = false);
    rig.open();
    let write = rig.write(7, 1);
    assert!(rig.is_done(write));
    rig.cut_power(&[0, 1, 2]);
    rig.lose_silently(2);
    rig.take_over();
    rig.run(10_000);
    let read = rig.read(7);
    rig.run(1_000);
    assert_eq!((rig.got(read), rig.power_ons), (Some(1), 0));
    rig.must_heal();
}

#[test]
fn after_total_cache_loss_a_replica_that_was_clean_in_the_region_is_not_a_source() {
    let mut rig = Rig::new(3);
    rig.write(7, 1);
    rig.must_heal();
    rig.write(300, 1);
    let image = rig.replicas[0].clone();
    rig.write(7, 2);
    rig.flush();
    put_back(&mut rig, 0, &image);
    for slot in 1..3 {
        rig.replicas[slot].cut_power();
    }
    rig.take_over();
    rig.run(5_000);
    let read = rig.read(7);
    rig.run(1_000);
    assert_eq!(rig.got(read), Some(2));
}

#[test]
fn forced_recovery_lapses_when_its_replicas_are_lost() {
    let mut rig = orphan(2);
    rig.run(10_000);
    // It is just returning, so no replica is abandoned yet.
    rig.hold(2, Kind::Attach);
    rig.up(2);
    rig.recover();
    for slot in 0..2 {
        rig.down(slot);
    }
    rig.down(2);
    for slot in 0..2 {
        rig.up(slot);
    }
    let read = rig.read(7);
    rig.run(20_000);
    assert_eq!(rig.got(read), None);
    rig.must_heal();
    assert_eq!(rig.got(read), Some(2));
}

#[test]
fn grace_period_restarts_with_each_forced_recovery() {
    let mut rig = orphan(0);
    rig.run(10_000);
    rig.refuse(0, Kind::Attach, Code::Busy);
    rig.up(0);
    for _ in 0..2 {
        rig.recover();
        rig.run(7_000);
    }
    rig.heal(0, Kind::Attach);
    let read = rig.read(7);
    rig.run(5_000);
    assert_eq!(rig.got(read), Some(2));

    // Also when the first request came with no in-sync replica reachable.
    let mut rig = Rig::new(3);
    rig.write(7, 1);
    rig.flush();
    rig.down(2);
    rig.write(7, 2);
    rig.replicas[0].cut_power();
    for slot in 0..2 {
        rig.lose_silently(slot);
    }
    rig.take_over();
    rig.up(2);
    rig.recover();
    rig.run(9_000);
    rig.refuse(1, Kind::Attach, Code::Busy);
    rig.up(1);
    rig.up(0);
    rig.run(5_000);
    rig.heal(1, Kind::Attach);
    let read = rig.read(7);
    rig.run(5_000);
    assert_eq!(rig.got(read), Some(2));
}

#[test]
fn of_two_replicas_that_left_together_the_intact_one_is_adopted() {
    for lost in [1, 2] {
        let mut rig = Rig::new(3);
        rig.write(7, 7);
        rig.flush();
        rig.write(7, 8);
        rig.replicas[lost].cut_power();
        for slot in 0..3 {
            rig.lose_silently(slot);
        }
        rig.take_over_with(|raft| {
            (raft.version, raft.members) = (SetVersion(2), vec![replica_id(0)])
        });
        for slot in 1..3 {
            rig.up(slot);
        }
        rig.recover();
        rig.run(15_000);
        let read = rig.read(7);
        rig.run(1_000);
        assert_eq!(rig.got(read), Some(8), "{lost} has lost its cache");
    }
}

#[test]
fn replica_that_missed_the_last_clear_receives_it_when_all_are_back() {
    let mut rig = Rig::new(3);
    rig.write(7, 7);
    rig.hold(2, Kind::Clean);
    while rig.replicas[0].set.clean == CleanNo(0) {
        rig.run(1_000);
    }
    for slot in 0..3 {
        rig.down(slot);
    }
    for slot in 0..3 {
        rig.up(slot);
    }
    rig.run(600);
    assert_eq!(rig.replicas[2].set.clean, rig.replicas[0].set.clean);
    rig.must_heal();
}

#[test]
fn old_cache_loss_does_not_make_an_unreached_replica_stale() {
    let mut rig = Rig::new(3);
    rig.write(7, 1);
    rig.flush();
    rig.write(7, 2);
    // They have not restarted since.
    for slot in 1..3 {
        rig.replicas[slot].kept = false;
    }
    for slot in 1..3 {
        rig.hold(slot, Kind::StoreSet);
    }
    for slot in 0..3 {
        rig.hold(slot, Kind::Hashes);
    }
    rig.take_over();
    rig.replicas[0].cut_power();
    rig.take_over();
    for slot in 1..3 {
        rig.heal(slot, Kind::StoreSet);
    }
    for slot in 0..3 {
        rig.heal(slot, Kind::Hashes);
    }
    rig.run(5_000);
    let read = rig.read(7);
    assert_eq!(rig.got(read), Some(2));
}

#[test]
fn awaited_replica_that_lost_only_checksums_still_has_the_last_write() {
    let mut rig = orphan(2);
    rig.run(10_000);
    // It has not restarted, and finds a bad map page.
    rig.replicas[2].put(7, Block::bad(2));
    rig.replicas[2].suspect.insert(0);
    rig.up(2);
    let read = rig.read(7);
    rig.run(5_000);
    assert_eq!(rig.got(read), Some(2));
}

#[test]
fn write_refused_before_every_replica_was_lost_does_not_excuse_corruption() {
    let mut rig = Rig::new(1);
    rig.refuse(0, Kind::Write, Code::NoSpace);
    rig.hold(0, Kind::Hashes);
    rig.write(9, 9);
    rig.down(0);
    rig.up(0);
    rig.heal(0, Kind::Write);
    rig.heal(0, Kind::Hashes);
    rig.run(1_000);
    let write = rig.write(9, 9);
    assert!(rig.is_done(write));
    rig.must_report_corruption(0, 9, 7);
}

#[test]
fn of_two_replicas_that_left_together_a_stale_one_is_not_adopted() {
    let mut rig = Rig::new(3);
    write_and_clean(&mut rig, 1);
    let image = rig.replicas[2].clone();
    write_and_clean(&mut rig, 2);
    put_back(&mut rig, 2, &image);
    for slot in 0..3 {
        rig.lose_silently(slot);
    }
    rig.take_over_with(|raft| (raft.version, raft.members) = (SetVersion(2), vec![replica_id(0)]));
    for slot in 1..3 {
        rig.up(slot);
    }
    rig.recover();
    rig.run(15_000);
    let read = rig.read(0);
    rig.run(1_000);
    assert_eq!(rig.got(read), Some(2));
}

#[test]
fn forced_recovery_serves_a_stale_replica_if_nothing_else_is_left() {
    let mut rig = Rig::new(1);
    write_and_clean(&mut rig, 1);
    let image = rig.replicas[0].clone();
    write_and_clean(&mut rig, 2);
    rig.down(0);
    put_back(&mut rig, 0, &image);
    rig.up(0);
    rig.recover();
    rig.run(15_000);
    let read = rig.read(0);
    rig.run(1_000);
    assert_eq!(rig.got(read), Some(1));
}

#[test]
fn bad_map_page_in_a_blocked_region_is_repaired_only_after_the_awaited_replicas_return() {
    let mut rig = orphan(2);
    rig.run(10_000);
    rig.hold(0, Kind::Hashes);
    rig.replicas[0].find_bad(0);
    let flush = rig.flush();
    rig.run(1_000);
    assert!(rig.is_done(flush) && !rig.has_held(0, Kind::Hashes));
    rig.heal(0, Kind::Hashes);
    rig.up(2);
    let read = rig.read(7);
    rig.run(5_000);
    assert_eq!(rig.got(read), Some(2));
    rig.must_heal();
}

#[test]
fn replica_back_before_its_eviction_is_committed_is_awaited_by_the_next_session() {
    let mut rig = orphan(2);
    for slot in 0..2 {
        rig.hold(slot, Kind::Flush);
    }
    rig.run(6_000);
    assert_eq!(rig.members(), [0, 1, 2], "the others have yet to flush");
    for slot in 0..3 {
        rig.hold(slot, Kind::Hashes);
    }
    rig.up(2);
    rig.run(100);
    assert!(rig.has_held(2, Kind::Hashes));
    for slot in 0..2 {
        rig.heal(slot, Kind::Flush);
    }
    assert_eq!(
        (rig.members(), &rig.raft.awaited[..]),
        (vec![0, 1], &[replica_id(2)][..])
    );
    rig.take_over();
    for slot in 0..3 {
        rig.heal(slot, Kind::Hashes);
    }
    let read = rig.read(7);
    rig.run(10_000);
    assert_eq!(rig.got(read), Some(2));
    rig.must_heal();
}

#[test]
fn replay_does_not_wait_for_a_replica_that_refuses_it() {
    let mut rig = Rig::new(3);
    rig.write(7, 7);
    rig.refuse(2, Kind::Write, Code::NoSpace);
    rig.cut_power(&[0, 1, 2]);
    let read = rig.read(7);
    rig.run(1_000);
    assert_eq!(rig.got(read), Some(7));
    assert!(rig.was_lost(2, FaultReason::Refused(Code::NoSpace)));
    rig.must_heal();
}

#[test]
fn forced_recovery_abandons_a_replica_that_returned_only_briefly() {
    let mut rig = orphan(2);
    rig.run(10_000);
    for slot in 0..3 {
        rig.hold(slot, Kind::Hashes);
    }
    rig.up(2);
    rig.run(100);
    assert!(rig.has_held(2, Kind::Hashes), "it is a repair source");
    rig.down(2);
    for slot in 0..2 {
        rig.heal(slot, Kind::Hashes);
    }
    rig.run(100);
    rig.recover();
    let read = rig.read(7);
    rig.run(5_000);
    assert_eq!(rig.got(read), Some(1));
    rig.must_heal();
}

/// Only replica 2 completes the second clear, which is the first to remove any bit.
fn one_clean_ahead() -> Rig {
    let mut rig = Rig::new(3);
    rig.write(7, 1);
    for slot in 0..2 {
        rig.hold(slot, Kind::Clean);
    }
    while !rig.has_held(0, Kind::Clean) {
        rig.run(1_000);
    }
    for slot in 0..2 {
        rig.let_one_go(slot, Kind::Clean);
    }
    assert_eq!(
        [0, 1, 2].map(|slot| rig.replicas[slot].set.clean),
        [CleanNo(1), CleanNo(1), CleanNo(2)]
    );
    rig
}

/// Replica 2 is back. Checks that a later rollback to its current state is detected.
fn must_detect_rollback(mut rig: Rig) {
    assert_eq!(rig.members(), [0, 1, 2]);
    let image = rig.replicas[2].clone();
    assert!(image.dirty.is_empty());
    rig.write(7, 2);
    rig.must_heal();
    put_back(&mut rig, 2, &image);
    rig.take_over();
    let read = rig.read(7);
    rig.run(1_000);
    assert_eq!(rig.got(read), Some(2));
    rig.must_heal();
}

#[test]
fn clear_number_used_only_by_an_absent_replica_is_not_reused() {
    let mut rig = one_clean_ahead();
    // The set does not change before all replicas are lost.
    for slot in 0..2 {
        rig.hold(slot, Kind::Flush);
    }
    for slot in [2, 0, 1] {
        rig.down(slot);
    }
    for slot in 0..2 {
        rig.heal(slot, Kind::Flush);
        rig.heal(slot, Kind::Clean);
        rig.up(slot);
    }
    rig.run(3_000);
    rig.up(2);
    rig.run(1_000);
    must_detect_rollback(rig);
}

#[test]
fn clear_number_used_by_an_older_session_is_not_reused() {
    let mut rig = one_clean_ahead();
    rig.lose_silently(2);
    rig.take_over();
    for slot in 0..2 {
        rig.heal(slot, Kind::Clean);
    }
    rig.run(1_500);
    rig.up(2);
    rig.run(200);
    must_detect_rollback(rig);
}

#[test]
fn refused_write_torn_across_a_region_boundary_becomes_readable() {
    let mut rig = Rig::new(3);
    for slot in 0..3 {
        rig.refuse(slot, Kind::Write, Code::WriteFailed);
        rig.hold(slot, Kind::Hashes);
    }
    let data = filled(8).repeat(4).into();
    let write = rig.submit(MirrorOp::Write {
        block: BlockIndex(254),
        data,
        fua: false,
    });
    assert_eq!(rig.ended.get(&write), Some(&OpOutcome::WriteFailed));
    for block in 254..258 {
        for slot in 0..3 {
            rig.replicas[slot].put(block, Block::bad(slot as u8 + 1));
        }
    }
    rig.must_heal();
    for block in 254..258 {
        let read = rig.read(block);
        assert!(rig.got(read).is_some(), "{block}");
    }
}

#[test]
fn replica_that_finds_a_bad_map_page_while_being_added_has_its_suspect_mark_cleared() {
    let mut rig = Rig::new(3);
    rig.write(7, 7);
    rig.down(2);
    rig.votes = false;
    rig.up(2);
    rig.run(1_000);
    assert_eq!(rig.proposals.len(), 1);
    rig.replicas[2].find_bad(0);
    rig.write(300, 1);
    rig.flush();
    rig.run(1_000);
    assert!(!rig.replicas[2].blocks[&7].bad && rig.replicas[2].suspect.is_empty());
    rig.must_heal();
}

#[test]
fn replicas_that_were_all_briefly_lost_are_all_retained() {
    let mut rig = Rig::new(3);
    // The set does not change before all replicas are lost.
    for slot in 0..3 {
        rig.hold(slot, Kind::Flush);
    }
    for slot in 0..3 {
        rig.down(slot);
    }
    for slot in 0..3 {
        rig.heal(slot, Kind::Flush);
    }
    for slot in 0..3 {
        rig.up(slot);
    }
    rig.run(100);
    assert_eq!(
        (rig.members(), rig.raft.version),
        (vec![0, 1, 2], SetVersion(1))
    );
    rig.must_heal();
}

#[test]
fn backoff_ends_when_regions_wait_for_the_replica() {
    let mut rig = orphan(2);
    rig.run(10_000);
    rig.refuse(2, Kind::Attach, Code::NoSpace);
    rig.up(2);
    rig.run(100_000);
    rig.heal(2, Kind::Attach);
    let read = rig.read(7);
    rig.run(6_000);
    assert_eq!(rig.got(read), Some(2));
    rig.must_heal();
}

#[test]
fn loss_is_reported_when_the_gateway_dies_during_a_replay() {
    let mut rig = Rig::new(3);
    rig.write(7, 7);
    for slot in 0..3 {
        rig.hold(slot, Kind::Write);
    }
    rig.cut_power(&[0, 1, 2]);
    rig.take_over();
    for slot in 0..3 {
        rig.heal(slot, Kind::Write);
    }
    rig.run(1_000);
    assert_eq!(rig.power_ons, 1);
}

#[test]
fn unreconciled_region_stays_dirty_indefinitely() {
    let mut rig = half_written();
    for slot in 0..3 {
        rig.hold(slot, Kind::Attach);
    }
    rig.take_over();
    for slot in 0..3 {
        rig.heal(slot, Kind::Hashes);
    }
    // The second region is not reconciled in the background.
    rig.step(Input::LimitResync(Some(1)));
    for slot in 0..3 {
        rig.heal(slot, Kind::Attach);
    }
    rig.run(10_000);
    rig.take_over();
    let read = rig.read(300);
    rig.run(1_000);
    assert_eq!(rig.got(read), Some(8));
    rig.must_heal();
}

#[test]
fn region_reconciled_without_a_replica_is_not_read_before_its_eviction_even_if_it_returns() {
    let mut rig = Rig::new(3);
    rig.write(7, 7);
    rig.hold(2, Kind::Hashes);
    rig.take_over();
    let read = rig.read(7);
    rig.votes = false;
    rig.down(2);
    assert_eq!(rig.proposals.len(), 1);
    rig.up(2);
    // It answers this flush under a new attach.
    rig.flush();
    rig.run(1_000);
    assert_eq!(
        rig.got(read),
        None,
        "it may be a later session's repair source"
    );
    rig.must_heal();
    assert_eq!(rig.got(read), Some(7));
}

#[test]
fn awaited_list_is_cleared_even_if_the_session_learned_the_set_from_a_refusal() {
    let mut rig = orphan(2);
    rig.votes = false;
    rig.run(10_000);
    let proposal = rig.proposals.pop_front().expect("the removal");
    assert_eq!(proposal.awaited, [replica_id(2)]);
    // Raft has this set already.
    rig.raft.version = rig.raft.version.next();
    rig.raft.members = proposal.members.clone();
    rig.raft.awaited = proposal.awaited.clone();
    let version = rig.raft.version;
    let members = proposal.members;
    let awaited = proposal.awaited;
    rig.votes = true;
    rig.step(Input::SetDecided(SetDecision::Refused {
        version,
        members,
        awaited,
    }));
    rig.recover();
    rig.run(3_000);
    assert!(rig.raft.awaited.is_empty());
}

#[test]
fn a_replica_that_another_session_of_the_same_epoch_has_used_stops_the_volume() {
    // R8: the voters were restored to a state that lacks only the newest session.
    let mut rig = Rig::before(3, 4096);
    rig.replicas[2].stored_epoch = Epoch(1);
    rig.open();
    assert!(
        matches!(rig.stopped, Some(StopReason::MetadataIsOld { .. })),
        "its process has restarted"
    );
    let mut rig = Rig::before(3, 4096);
    rig.hold(2, Kind::Attach);
    rig.open();
    rig.answer(2, Kind::Attach, |_| Reply::Failed {
        kind: Kind::Attach,
        code: Code::Superseded,
        block: 1,
    });
    assert!(
        matches!(rig.stopped, Some(StopReason::MetadataIsOld { .. })),
        "its process has not"
    );
}

#[test]
fn stale_replica_that_reconnects_while_being_marked_dirty_gets_everything() {
    let mut rig = Rig::new(3);
    write_and_clean(&mut rig, 1);
    let image = rig.replicas[2].clone();
    write_and_clean(&mut rig, 2);
    rig.down(2);
    put_back(&mut rig, 2, &image);
    rig.hold(2, Kind::MarkAllDirty);
    rig.up(2);
    rig.run(100);
    assert!(rig.has_held(2, Kind::MarkAllDirty));
    rig.down(2);
    rig.heal(2, Kind::MarkAllDirty);
    rig.up(2);
    rig.run(5_000);
    assert_eq!(
        (rig.members(), rig.replicas[2].holds(0)),
        (vec![0, 1, 2], 2)
    );
    rig.must_heal();
}

#[test]
fn stale_replica_with_nothing_dirty_is_not_served_while_the_other_disks_are_slow() {
    let mut rig = Rig::new(3);
    write_and_clean(&mut rig, 1);
    let image = rig.replicas[0].clone();
    write_and_clean(&mut rig, 2);
    put_back(&mut rig, 0, &image);
    for slot in 1..3 {
        rig.replicas[slot].cut_power();
        rig.hold(slot, Kind::Attach);
    }
    rig.take_over();
    rig.run(15_000);
    for slot in 1..3 {
        rig.heal(slot, Kind::Attach);
    }
    let read = rig.read(0);
    rig.run(5_000);
    assert_eq!(rig.got(read), Some(2));
    rig.must_heal();
}

#[test]
fn block_torn_by_a_refused_write_becomes_readable_after_its_region_was_blocked() {
    // Another region is never reconciled, so the replay buffer is incomplete.
    let mut rig = Rig::new(3);
    rig.write(7, 7);
    for slot in 0..3 {
        rig.hold(slot, Kind::Hashes);
    }
    rig.take_over();
    for slot in 0..3 {
        rig.refuse(slot, Kind::Write, Code::NoSpace);
    }
    let write = rig.write(300, 8);
    assert_eq!(rig.ended.get(&write), Some(&OpOutcome::NoSpace));
    for slot in 0..3 {
        rig.replicas[slot].put(300, Block::bad(slot as u8 + 1));
        rig.heal(slot, Kind::Write);
        // The set does not change before all replicas are lost.
        rig.hold(slot, Kind::Flush);
    }
    rig.down(2);
    for slot in 0..2 {
        rig.replicas[slot].cut_power();
    }
    for slot in 0..2 {
        rig.down(slot);
    }
    for slot in 0..3 {
        rig.heal(slot, Kind::Flush);
        rig.heal(slot, Kind::Hashes);
    }
    for slot in 0..2 {
        rig.up(slot);
    }
    rig.run(10_000);
    assert_eq!(rig.raft.awaited, [replica_id(2)]);
    rig.up(2);
    let read = rig.read(300);
    rig.run(5_000);
    assert!(rig.got(read).is_some());
    rig.must_heal();
}

#[test]
fn a_read_over_two_regions_waits_for_the_first_though_the_second_is_clean() {
    let mut rig = Rig::new(3);
    rig.hold(2, Kind::Write);
    rig.write(255, 7);
    for slot in 0..3 {
        rig.hold(slot, Kind::Hashes);
    }
    rig.take_over();
    rig.heal(2, Kind::Write);
    let read = rig.submit(MirrorOp::Read {
        block: BlockIndex(255),
        count: 2,
    });
    rig.run(1_000);
    assert_eq!(rig.got(read), None);
    rig.must_heal();
    assert_eq!(rig.got(read), Some(7));
}

#[test]
fn gateway_restored_from_a_memory_snapshot_reopens_the_volume() {
    let mut rig = Rig::new(3);
    rig.hold(2, Kind::Attach);
    rig.down(2);
    rig.up(2);
    rig.answer(2, Kind::Attach, |_| Reply::Failed {
        kind: Kind::Attach,
        code: Code::Superseded,
        block: 1,
    });
    assert!(matches!(rig.stopped, Some(StopReason::Fenced { .. })));
}

#[test]
fn reused_epoch_is_detected_although_replicas_were_still_opening() {
    let mut rig = Rig::before(3, 4096);
    for r in rig.replicas.iter_mut() {
        r.stored_epoch = Epoch(1);
    }
    for slot in 0..3 {
        rig.refuse(slot, Kind::Attach, Code::Busy);
    }
    rig.open();
    for slot in 0..3 {
        rig.heal(slot, Kind::Attach);
    }
    rig.run(5_000);
    assert!(matches!(
        rig.stopped,
        Some(StopReason::MetadataIsOld { .. })
    ));
}

#[test]
fn value_read_in_a_clean_region_before_the_set_was_stored_is_not_rolled_back() {
    for again in [false, true] {
        let mut rig = Rig::new(2);
        rig.write(7, 1);
        rig.must_heal();
        rig.write(1_280, 5);
        rig.hold(1, Kind::Write);
        rig.write(7, 2);
        rig.replicas[1].kill();
        rig.hold(1, Kind::StoreSet);
        rig.lose_silently(0);
        rig.take_over();
        rig.heal(1, Kind::Write);
        rig.run(10_000);
        if again {
            rig.take_over();
            rig.run(10_000);
        }
        rig.write(9, 9);
        let first = rig.read(7);
        let first = rig.got(first);
        rig.replicas[1].kill();
        rig.take_over();
        rig.run(1_000); // dies while it opens
        rig.take_over();
        rig.heal(1, Kind::StoreSet);
        rig.run(10_000);
        rig.up(0);
        let read = rig.read(7);
        rig.run(5_000);
        assert!(first.is_none() || rig.got(read) == first, "again: {again}");
    }
}

#[test]
fn power_cut_of_the_only_replica_loses_nothing_and_reports_no_loss() {
    let mut rig = Rig::new(1);
    let write = rig.write(7, 7);
    assert!(rig.is_done(write));
    rig.replicas[0].cut_power();
    rig.take_over();
    let read = rig.read(7);
    rig.run(10_000);
    assert_eq!((rig.got(read), rig.power_ons), (Some(7), 0));
}

#[test]
fn corrupt_block_on_an_unrestarted_replica_is_not_repaired_from_a_restarted_one() {
    let mut rig = Rig::new(3);
    rig.write(7, 1);
    // Long ago.
    rig.cut_power(&[0]);
    rig.must_heal();
    rig.write(300, 1);
    rig.flush();
    let write = rig.write(300, 2);
    assert!(rig.is_done(write));
    // One of its map pages is bad, and a block elsewhere is corrupt.
    rig.replicas[0].put(7, Block::bad(66));
    rig.replicas[0].suspect.insert(0);
    rig.replicas[0].accounted = false;
    rig.replicas[0].put(300, Block::bad(66));
    rig.replicas[1].cut_power();
    rig.lose_silently(2);
    rig.take_over();
    let read = rig.read(300);
    rig.run(20_000);
    assert_eq!(rig.got(read), None);
    rig.up(2);
    rig.run(5_000);
    assert_eq!(rig.got(read), Some(2));
}

#[test]
fn forced_recovery_eventually_abandons_a_dead_disk_on_a_live_node() {
    let mut rig = orphan(2);
    rig.run(10_000);
    rig.refuse(2, Kind::Attach, Code::Faulted);
    rig.up(2);
    rig.recover();
    let read = rig.read(7);
    rig.run(9_000);
    assert_eq!(rig.got(read), None, "it may still open");
    rig.run(2_000);
    assert_eq!(rig.got(read), Some(1));
    rig.must_heal();
}

#[test]
fn opening_with_every_in_sync_replica_does_not_wait_for_the_old_lease() {
    // Nor does it wait for a replica that the old owner could not read.
    for away in [false, true] {
        let mut rig = Rig::new(3);
        rig.write(7, 7);
        if away {
            rig.down(2);
        }
        let until = rig.now + 6_000;
        rig.take_over_with(|config| {
            config.old_lease_until = until;
            config.awaited = if away {
                vec![replica_id(2)]
            } else {
                Vec::new()
            };
        });
        let read = rig.read(7);
        rig.run(1_000);
        assert_eq!(rig.got(read), Some(7), "away: {away}");
        rig.must_heal();
    }
}

#[test]
fn a_replica_that_was_reopened_under_a_flush_does_not_stop_the_volume() {
    for code in [Code::Busy, Code::UnknownReplica] {
        let mut rig = Rig::new(3);
        rig.hold(2, Kind::Flush);
        rig.flush();
        rig.answer(2, Kind::Flush, |_| Reply::Failed {
            kind: Kind::Flush,
            code,
            block: 0,
        });
        rig.heal(2, Kind::Flush);
        rig.run(5_000);
        assert_eq!(
            (&rig.stopped, rig.members()),
            (&None, vec![0, 1, 2]),
            "{code:?}"
        );
    }
}

#[test]
fn reused_epoch_is_detected_although_nodes_did_not_know_their_replicas_yet() {
    let mut rig = Rig::before(3, 4096);
    for r in rig.replicas.iter_mut() {
        r.stored_epoch = Epoch(1);
    }
    for slot in 0..3 {
        rig.refuse(slot, Kind::Attach, Code::UnknownReplica);
    }
    rig.open();
    for slot in 0..3 {
        rig.heal(slot, Kind::Attach);
    }
    rig.run(5_000);
    assert!(matches!(
        rig.stopped,
        Some(StopReason::MetadataIsOld { .. })
    ));
}

/// Replica 2 has missed the last clear.
fn one_clean_behind() -> Rig {
    let mut rig = Rig::new(3);
    rig.write(300, 1);
    rig.hold(2, Kind::Clean);
    while rig.replicas[0].set.clean == CleanNo(0) {
        rig.run(1_000);
    }
    rig
}

#[test]
fn killed_replica_that_missed_only_the_last_clear_is_not_stale() {
    let mut rig = one_clean_behind();
    rig.write(7, 2);
    for slot in 0..2 {
        rig.replicas[slot].cut_power();
    }
    rig.replicas[2].kill();
    rig.take_over();
    let read = rig.read(7);
    rig.run(5_000);
    assert_eq!((rig.got(read), rig.power_ons), (Some(2), 0));
    rig.must_heal();
}

#[test]
fn replica_that_missed_only_the_last_clear_is_not_treated_as_new() {
    let mut rig = one_clean_behind();
    rig.down(2);
    rig.heal(2, Kind::Clean);
    rig.up(2);
    rig.run(2_000);
    assert_eq!(
        (rig.members(), rig.count(2, Kind::MarkAllDirty)),
        (vec![0, 1, 2], 0)
    );
}

#[test]
fn replica_whose_node_connected_late_is_awaited_while_it_attaches() {
    let mut rig = Rig::new(3);
    rig.write(7, 7);
    rig.lose_silently(2);
    for slot in 0..3 {
        rig.hold(slot, Kind::Attach);
    }
    rig.take_over();
    rig.up(2);
    for slot in 0..2 {
        rig.heal(slot, Kind::Attach);
    }
    rig.run(3_000);
    rig.heal(2, Kind::Attach);
    rig.run(100);
    assert_eq!(
        (rig.members(), rig.raft.version),
        (vec![0, 1, 2], SetVersion(1))
    );
    rig.must_heal();
}
