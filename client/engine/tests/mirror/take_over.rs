//! Opening a mirror: which replicas a new owner waits for, which it retains, and when it may read
//! (R3, R8).

use client_engine::mirror::{FaultReason, Input, SetDecision, StopReason};
use proto_base::id::{CleanNo, Epoch, SetVersion};
use proto_frame::frame::{Code, Kind, Reply};

use super::outages::{LONE_WAIT_MS, SURVIVORS_WAIT_MS, orphan};
use super::replica::{Block, Replica};
use super::rig::{Rig, replica_id};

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
        let mut rig = Rig::with_stamps(3);
        rig.write(7, 7);
        rig.run(1_000);
        if restarted {
            rig.lose_silently(0);
            rig.lose_silently(1);
            for replica in &mut rig.replicas[..2] {
                replica.cut_power();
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

#[test]
fn unrestarted_replica_with_a_bad_map_page_is_not_retained_alone() {
    let mut rig = Rig::new(3);
    rig.write(7, 7);
    let flush = rig.flush();
    assert!(rig.is_done(flush));
    rig.replicas[0].put(7, Block::bad(66));
    rig.replicas[0].suspect.insert(0);
    for replica in &mut rig.replicas[1..3] {
        replica.kill();
    }
    rig.take_over();
    let read = rig.read(7);
    rig.run(5_000);
    assert_eq!(rig.got(read), Some(7));
    rig.must_heal();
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
fn replica_that_stored_the_set_before_reconciliation_is_not_retained_alone() {
    let mut rig = Rig::new(3);
    rig.write(7, 7);
    let flush = rig.flush();
    assert!(rig.is_done(flush));
    for replica in &mut rig.replicas[..3] {
        replica.cut_power();
    }
    for slot in 0..3 {
        rig.hold(slot, Kind::Hashes);
    }
    rig.take_over();
    for replica in &mut rig.replicas[1..3] {
        replica.kill();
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

// ---- the first reads and writes ----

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
fn value_read_before_the_set_was_stored_is_not_rolled_back() {
    let mut rig = Rig::with_stamps(3);
    rig.write(7, 1);
    rig.flush();
    rig.hold(0, Kind::Write);
    rig.write(7, 2);
    for slot in 1..3 {
        // Bad map pages make regions suspect although the replicas did not restart.
        rig.replicas[slot].put(1_280, Block::bad(5));
        rig.replicas[slot].suspect.insert(5);
        rig.hold(slot, Kind::StoreSet);
    }
    rig.lose_silently(0);
    rig.take_over();
    rig.run(10_000);
    let first = rig.read(7);
    let first = rig.got(first);
    for replica in &mut rig.replicas[1..3] {
        replica.kill();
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
    assert_eq!((first, rig.got(read)), (Some(2), Some(2)));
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
        rig.run(LONE_WAIT_MS + 1_000);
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
        assert_eq!((first, rig.got(read)), (Some(1), Some(1)), "again: {again}");
    }
}

#[test]
fn inherited_awaited_list_is_cleared_before_a_read() {
    // Block 7 lies in a dirty region, and block 3,000 in a clean one.
    for (block, contents) in [(7, 1), (3_000, 0)] {
        let mut rig = Rig::new(3);
        rig.down(2);
        rig.write(7, 1);
        rig.votes = false;
        rig.take_over_with(|config| config.awaited = vec![replica_id(2)]);
        let read = rig.read(block);
        rig.run(5_000);
        assert_eq!(
            rig.got(read),
            None,
            "an older gateway could take the awaited replica as its repair source"
        );
        rig.votes = true;
        rig.decide();
        assert_eq!((rig.got(read), rig.members()), (Some(contents), vec![0, 1]));
        assert!(rig.raft.awaited.is_empty());
        rig.must_heal();
    }
}

#[test]
fn awaited_list_is_cleared_even_if_the_session_learned_the_set_from_a_refusal() {
    let mut rig = orphan(Rig::with_stamps(3), 2);
    rig.votes = false;
    let read = rig.read(3_000);
    rig.run(SURVIVORS_WAIT_MS + 1_000);
    let proposal = rig.proposals.pop_front().expect("the removal");
    // Raft has this set already.
    rig.raft.version = rig.raft.version.next();
    rig.raft.members = proposal.members;
    rig.raft.awaited = vec![replica_id(2)];
    rig.step(Input::SetDecided(SetDecision::Refused {
        version: rig.raft.version,
        members: rig.raft.members.clone(),
        awaited: rig.raft.awaited.clone(),
    }));
    rig.run(1_000);
    assert_eq!(rig.got(read), None);
    rig.votes = true;
    rig.decide();
    assert_eq!((rig.got(read), rig.raft.awaited.len()), (Some(0), 0));
}

// ---- restored voters and gateways ----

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
