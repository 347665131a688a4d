//! Raft has lost the last changes of the in-sync set, which a replica or the session still knows (R8).

use client_engine::mirror::{Input, SetDecision, StopReason};
use proto_base::id::SetVersion;

use super::rig::{Rig, replica_id};

/// Evicts these replicas one by one, each before a write to block 7. Raft then forgets all that.
fn forget_evictions(slots: &[usize]) -> Rig {
    let mut rig = Rig::with_stamps(3);
    let before = rig.raft.clone();
    for (&slot, byte) in slots.iter().zip(1..) {
        rig.down(slot);
        let write = rig.write_durably(7, byte);
        rig.run(1_000);
        assert!(rig.is_done(write));
    }
    rig.raft = before;
    rig
}

#[test]
fn a_new_owner_commits_lost_evictions_again() {
    for (stale, kept) in [(&[0][..], &[1, 2][..]), (&[0, 1], &[2])] {
        let mut rig = forget_evictions(stale);
        for &slot in stale {
            rig.find(slot);
        }
        rig.votes = false;
        rig.take_over();
        let read = rig.read(7);
        rig.run(10_000);
        assert_eq!(rig.got(read), None);
        for &slot in stale {
            rig.down(slot);
        }
        rig.votes = true;
        rig.decide();
        rig.run(1_000);
        assert_eq!(rig.members(), kept);
        assert_eq!(rig.got(read), Some(stale.len() as u8));
        rig.must_heal();
    }
}

#[test]
fn stale_replicas_do_not_go_on_once_a_lost_set_is_known() {
    let mut rig = forget_evictions(&[0, 1]);
    rig.find(0);
    rig.find(1);
    rig.votes = false;
    rig.take_over();
    rig.down(2);
    rig.votes = true;
    rig.decide();
    let read = rig.read(7);
    rig.run(200_000);
    assert_eq!((rig.got(read), rig.members()), (None, vec![2]));
    rig.must_heal();
    assert_eq!(rig.got(read), Some(2));
}

#[test]
fn a_session_that_outlives_the_loss_commits_its_set_again() {
    for loses_survivor in [false, true] {
        let mut rig = forget_evictions(&[0, 1]);
        rig.votes = false;
        rig.up(0);
        rig.run(5_000);
        let join = rig.proposals.pop_front().expect("replica 0 has joined");
        assert_eq!(join.version, SetVersion(3));
        rig.step(Input::SetDecided(SetDecision::Refused {
            version: rig.raft.version,
            members: rig.raft.members.clone(),
            awaited: Vec::new(),
        }));
        if loses_survivor {
            rig.down(2);
        }
        assert_eq!(rig.proposals[0].members, [replica_id(2)]);
        rig.must_heal();
        assert_eq!(rig.read_within(7, 1_000), Some(2));
        assert!(rig.stopped.is_none());
    }
}

#[test]
fn two_sets_without_a_common_replica_stop_the_volume() {
    let mut rig = forget_evictions(&[0, 1]);
    rig.find(0);
    rig.find(1);
    rig.take_over_with(|config| {
        config.version = SetVersion(2);
        config.members = vec![replica_id(0), replica_id(1)];
    });
    assert!(matches!(
        rig.stopped,
        Some(StopReason::MetadataIsOld { .. })
    ));
    assert_eq!(rig.replicas[2].holds(7), 2);
}

#[test]
fn a_session_stops_if_raft_has_only_replicas_that_it_knows_to_be_stale() {
    // The second set has a replica that has left the definition.
    for members in [vec![replica_id(0)], vec![replica_id(2), replica_id(9)]] {
        let mut rig = forget_evictions(&[0, 1]);
        rig.votes = false;
        rig.up(1);
        rig.run(5_000);
        rig.proposals.pop_front().expect("replica 1 has joined");
        rig.step(Input::SetDecided(SetDecision::Refused {
            version: SetVersion(1),
            members,
            awaited: Vec::new(),
        }));
        assert!(matches!(
            rig.stopped,
            Some(StopReason::MetadataIsOld { .. })
        ));
        assert!(rig.proposals.is_empty());
    }
}
