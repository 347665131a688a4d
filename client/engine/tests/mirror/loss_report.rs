//! A loss is reported exactly when acknowledged writes may be gone (R8, R9).

use client_engine::mirror::Input;
use proto_base::id::SetVersion;
use proto_frame::frame::Kind;

use super::outages::{SURVIVORS_WAIT_MS, blackout, orphan, take_over_slowly};
use super::replica::Replica;
use super::rig::Rig;

#[test]
fn power_on_is_reported_only_after_a_total_cache_loss() {
    for (cut, killed, told) in [(3, 0, 1), (2, 1, 0), (2, 0, 0), (0, 3, 0), (0, 0, 0)] {
        let mut rig = Rig::new(3);
        rig.write(7, 7);
        for replica in &mut rig.replicas[..cut] {
            replica.cut_power();
        }
        for replica in &mut rig.replicas[cut..cut + killed] {
            replica.kill();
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
        for replica in &mut rig.replicas[..cut] {
            replica.cut_power();
        }
        for replica in &mut rig.replicas[cut..cut + killed] {
            replica.kill();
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
    // Throughout, the second region stays unreconciled.
    let mut rig = orphan(Rig::with_stamps(3), 2);
    rig.step(Input::LimitResync(Some(1)));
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
    take_over_slowly(&mut rig);
    rig.run(10_000);
    assert_eq!(rig.power_ons, 1, "nothing was lost since");
    rig.cut_power(&[0, 1]);
    rig.run(10_000);
    assert_eq!(rig.power_ons, 2);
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
fn without_a_write_cache_two_survivors_report_no_loss() {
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
fn power_cut_of_an_idle_mirror_reports_no_loss() {
    let mut rig = Rig::with_stamps(3);
    rig.write(7, 1);
    rig.must_heal();
    blackout(&mut rig, &[0, 1]);
    assert_eq!(rig.read_within(7, SURVIVORS_WAIT_MS + 100), Some(1));
    assert_eq!(rig.power_ons, 0);
}

#[test]
fn clean_stop_spares_the_loss_report_unless_another_member_lost_power() {
    for stopped in 1..=3 {
        let mut rig = Rig::with_stamps(3);
        rig.write(7, 7);
        for (slot, replica) in rig.replicas.iter_mut().enumerate() {
            if slot < stopped {
                replica.stop_cleanly();
            } else {
                replica.cut_power();
            }
        }
        rig.take_over();
        assert_eq!(rig.read_within(7, 100), Some(7), "{stopped} stopped");
        assert_eq!(rig.power_ons, usize::from(stopped < 3));
        assert_eq!(rig.raft.version, SetVersion(1), "no member is evicted");
        rig.must_heal();
    }
}

#[test]
fn clean_stop_does_not_hide_an_earlier_power_cut() {
    let mut rig = Rig::with_stamps(3);
    rig.write(7, 7);
    for replica in &mut rig.replicas {
        replica.cut_power();
        replica.stop_cleanly();
    }
    rig.take_over();
    assert_eq!((rig.read_within(7, 100), rig.power_ons), (Some(0), 1));
}
