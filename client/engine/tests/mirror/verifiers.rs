//! A member without a list of torn blocks cannot tell them from damage. A block that no member can
//! verify then waits until every replica has been asked (R10).

use proto_cluster::cluster::Outlook;
use proto_frame::frame::{Code, Kind};

use super::outages::{SURVIVORS_WAIT_MS, blackout};
use super::replica::Block;
use super::rig::{Rig, replica_id};

/// The replica outside the in-sync set.
const WITNESS: usize = 2;

/// The verifier leaves with 1 in block 7. The members then flush `flushed` there, and lose power. That
/// block now holds 66 on both, under the flushed checksum.
fn unverifiable(mut rig: Rig, flushed: u8) -> Rig {
    rig.write(7, 1);
    rig.flush();
    rig.down(WITNESS);
    rig.write(7, flushed);
    rig.write(300, 3);
    rig.flush();
    for replica in &mut rig.replicas[..2] {
        replica.put(7, Block::torn(66, flushed));
    }
    blackout(&mut rig, &[0, 1]);
    // A region whose comparison has failed is not retried for 2 s.
    rig.run(3_000);
    rig
}

fn blocked() -> Rig {
    let rig = unverifiable(Rig::new(3), 1);
    let wait = rig.mirror.status().replica_wait;
    assert_eq!(wait.map(|wait| wait.outlook), Some(Outlook::Blocked));
    rig
}

#[test]
fn only_the_region_of_an_unverifiable_block_waits_for_the_verifier() {
    let mut rig = blocked();
    assert_eq!(rig.read_within(7, 200_000), None);
    assert_eq!(rig.read_within(300, 100), Some(3));
    let waits = rig.mirror.status().waits.expect("a region waits");
    let remedy = format!("{} or recover-volume --force", replica_id(WITNESS));
    assert!(waits.ends_with(&remedy), "{waits}");
}

#[test]
fn verifier_supplies_only_a_copy_that_matches_the_members_checksum() {
    for (flushed, right) in [(1, 1), (2, 66)] {
        let mut rig = unverifiable(Rig::new(3), flushed);
        let read = rig.read(7);
        rig.up(WITNESS);
        rig.run(1_000);
        assert_eq!(rig.got(read), Some(right));
        rig.must_heal();
    }
}

#[test]
fn listed_torn_block_is_accepted_without_a_verifier() {
    let mut rig = unverifiable(Rig::with_stamps(3), 2);
    assert_eq!(rig.read_within(7, 100), Some(66));
    rig.must_heal();
}

#[test]
fn torn_block_on_one_survivor_is_repaired_from_the_other() {
    let mut rig = Rig::with_stamps(3);
    rig.write(7, 1);
    rig.flush();
    rig.replicas[0].put(7, Block::torn(66, 1));
    blackout(&mut rig, &[0, 1]);
    assert_eq!(rig.read_within(7, SURVIVORS_WAIT_MS + 100), Some(1));
}

#[test]
fn scrub_does_not_end_the_wait_and_the_next_session_waits_too() {
    let mut rig = blocked();
    rig.replicas[1].blocks.insert(9, Block::bad(9));
    rig.compare(0, true);
    rig.run(1_000);
    assert!((0..2).all(|slot| rig.replicas[slot].suspect.contains(&0)));
    blackout(&mut rig, &[0, 1]);
    assert_eq!(rig.read_within(7, 10_000), None);
    rig.up(WITNESS);
    assert_eq!(rig.read_within(7, 1_000), Some(1));
}

#[test]
fn region_waits_again_if_the_verifier_leaves_during_the_comparison() {
    let mut rig = blocked();
    let read = rig.read(7);
    rig.hold(WITNESS, Kind::Hashes);
    rig.up(WITNESS);
    rig.run(100);
    assert!(rig.has_held(WITNESS, Kind::Hashes));
    rig.down(WITNESS);
    rig.run(10_000);
    assert_eq!((rig.got(read), rig.count(0, Kind::Restamp)), (None, 0));
    rig.must_heal();
    assert_eq!(rig.got(read), Some(1));
}

#[test]
fn forced_recovery_abandons_an_absent_verifier() {
    let mut rig = blocked();
    rig.recover();
    assert_eq!(rig.read_within(7, 100), Some(66));
    rig.must_heal();
}

#[test]
fn forced_recovery_lapses_when_the_members_are_lost() {
    let mut rig = blocked();
    // The verifier is just returning, so it is not abandoned yet.
    rig.hold(WITNESS, Kind::Attach);
    rig.up(WITNESS);
    rig.recover();
    rig.hold(1, Kind::Flush);
    for slot in 0..3 {
        rig.down(slot);
    }
    rig.heal(1, Kind::Flush);
    for slot in 0..2 {
        rig.up(slot);
    }
    let read = rig.read(7);
    rig.run(20_000);
    assert_eq!(rig.got(read), None);
    rig.must_heal();
    assert_eq!(rig.got(read), Some(1));
}

#[test]
fn backoff_ends_when_a_region_waits_for_the_verifier() {
    let mut rig = blocked();
    rig.refuse(WITNESS, Kind::Attach, Code::NoSpace);
    rig.up(WITNESS);
    rig.run(100_000);
    rig.heal(WITNESS, Kind::Attach);
    assert_eq!(rig.read_within(7, 6_000), Some(1));
    rig.must_heal();
}

#[test]
fn blocked_region_elsewhere_does_not_excuse_corruption() {
    let mut rig = blocked();
    rig.down(1);
    rig.write(300, 3);
    rig.write(301, 4);
    rig.must_report_corruption(0, 301, 300);
}

#[test]
fn bad_map_page_in_a_blocked_region_is_repaired_only_after_the_verifier_returns() {
    let mut rig = blocked();
    rig.hold(0, Kind::Hashes);
    rig.replicas[0].find_bad(0);
    let flush = rig.flush();
    rig.run(1_000);
    assert!(rig.is_done(flush) && !rig.has_held(0, Kind::Hashes));
    rig.heal(0, Kind::Hashes);
    rig.up(WITNESS);
    assert_eq!(rig.read_within(7, 5_000), Some(1));
    rig.must_heal();
}
