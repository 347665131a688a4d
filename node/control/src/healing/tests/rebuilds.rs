use super::*;
use crate::healing::scheduler::{MAX_PER_NODE, MAX_PER_POOL};
use crate::metadata::state::membership::MembershipCommand;

/// Four nodes, of which the first three hold a volume of three mirrors. Rebuilds start after 10 s.
fn rig() -> Rig {
    let mut rig = Rig::new(4);
    rig.create("tank", 3, 3, 3);
    rig.rebuild_after(10);
    rig
}

#[test]
fn a_dead_node_is_rebuilt_after_the_set_time_and_its_space_is_freed_when_it_returns() {
    let mut rig = rig();
    rig.down.insert(NodeId(1));
    rig.run(10);
    assert_eq!(rig.changes(), 0);
    rig.run(15);
    assert_eq!(rig.counts(), [0, 3, 3, 3]);
    assert!(rig.mirrors().iter().all(|mirror| mirror.healing.retired.len() == 1));
    rig.down.clear();
    rig.run(1);
    assert!(rig.mirrors().iter().all(|mirror| mirror.healing == MirrorHealing::default()));
}

#[test]
fn a_node_that_returns_before_its_replacement_is_in_sync_keeps_its_replicas() {
    let mut rig = rig();
    (rig.down, rig.copies_finish) = ([NodeId(1)].into(), false);
    rig.run(13);
    assert!(rig.changes() > 0);
    (rig.down, rig.copies_finish) = ([NodeId(4)].into(), true);
    rig.run(6);
    assert_eq!((rig.counts(), rig.changes()), (vec![3, 3, 3, 0], 0));
}

#[test]
fn maintenance_and_never_hold_rebuilds() {
    let mut rig = rig();
    rig.heal(HealingCommand::SetMaintenance { node: NodeId(1), on: true });
    rig.down.insert(NodeId(1));
    rig.run(30);
    rig.heal(HealingCommand::SetMaintenance { node: NodeId(1), on: false });
    rig.run(5);
    assert_eq!(rig.changes(), 0, "the time counts from the end of the maintenance");
    rig.rebuild_after(0);
    rig.run(30);
    assert_eq!((rig.counts(), rig.changes()), (vec![3, 3, 3, 0], 0));
}

#[test]
fn no_rebuild_starts_while_many_nodes_are_down_unless_one_is_drained() {
    let mut rig = rig();
    rig.down = [NodeId(1), NodeId(2)].into();
    rig.run(60);
    assert_eq!(rig.counts(), [3, 3, 3, 0]);
    rig.start(drain(1)).unwrap();
    rig.run(20);
    assert_eq!(rig.counts(), [0, 3, 3, 3]);
}

#[test]
fn mirrors_with_the_fewest_copies_go_first_within_the_limits() {
    let mut rig = Rig::new(4);
    let (safer, weaker) = (rig.create("safer", 8, 3, 3), rig.create("weaker", 1, 2, 2));
    rig.rebuild_after(1);
    (rig.down, rig.copies_finish) = ([NodeId(1)].into(), false);
    rig.run(10);
    assert!(rig.volume(weaker).mirrors[0].healing.change.is_some());
    assert!((2..=MAX_PER_NODE).contains(&rig.changes()), "{} changes", rig.changes());
    let added: Vec<_> = rig.volume(safer).mirrors.iter().filter_map(|m| Some(m.added()?.pool.clone())).collect();
    assert!(added.iter().filter(|pool| *pool == "a").count() <= MAX_PER_POOL, "{added:?}");
}

#[test]
fn a_replacement_whose_node_dies_is_made_again_elsewhere() {
    let mut rig = Rig::new(7);
    let volume = rig.create("tank", 1, 3, 3);
    rig.rebuild_after(1);
    (rig.down, rig.copies_finish) = ([NodeId(1)].into(), false);
    rig.run(5);
    let first = rig.volume(volume).mirrors[0].added().unwrap().node;
    rig.down.insert(first);
    rig.copies_finish = true;
    rig.run(30);
    let mirror = &rig.volume(volume).mirrors[0];
    assert_eq!((mirror.replicas.len(), mirror.in_sync.members.len()), (3, 3));
}

#[test]
fn a_mirror_of_five_drops_its_lost_replica_to_make_room() {
    let mut rig = Rig::new(6);
    rig.create("tank", 1, 5, 5);
    rig.rebuild_after(1);
    rig.down.insert(NodeId(2));
    rig.run(12);
    assert_eq!(rig.counts(), [1, 0, 1, 1, 1, 1]);
}

#[test]
fn r8_the_last_in_sync_replica_is_never_replaced() {
    let mut rig = Rig::new(3);
    rig.create("tank", 1, 1, 1);
    rig.rebuild_after(1);
    rig.down.insert(NodeId(1));
    rig.start(drain(1)).unwrap();
    rig.run(30);
    assert_eq!((rig.counts(), rig.changes()), (vec![1, 0, 0], 0));
}

#[test]
fn replicas_of_a_removed_node_leave_even_without_a_replacement() {
    let mut rig = Rig::new(3);
    rig.create("tank", 2, 3, 3);
    rig.down.insert(NodeId(3));
    rig.ok(Command::Membership(MembershipCommand::Remove { node: NodeId(3), force: true }));
    rig.machine.force_voters(&[NodeId(1), NodeId(2)]).unwrap();
    rig.run(6);
    assert!(rig.mirrors().iter().all(|mirror| mirror.placed().count() == 2), "{:?}", rig.mirrors());
}
