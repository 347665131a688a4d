use uuid::Uuid;

use super::MembershipCommand::*;
use super::Reconfiguration::*;
use super::*;
use crate::parts::Members;
use crate::state::tests::{Bench, pool};
use crate::{Command, Proposal};

/// Three nodes that hold volume `tank` in their pools `p1`, and two witnesses.
fn cluster() -> Metadata {
    let mut bench = Bench::ready();
    bench.ok(Command::RaiseFeatureLevel {
        level: FeatureLevel::MEMBERSHIP,
    });
    bench.machine
}

/// Applies a command, and checks that the result survives a snapshot and that a refusal changes
/// nothing.
pub(super) fn apply(machine: &mut Metadata, command: Command) -> Result<(), String> {
    let index = machine.applied() + 1;
    let before = machine.view(false);
    let request = RequestId {
        id: Uuid::from_u128(index.into()),
        since: 0,
    };
    let answer = machine.apply(index, 1, Proposal { request, command });
    assert_eq!(Metadata::decode(&machine.encode()).unwrap(), *machine);
    let Answer::Refused(refusal) = answer else {
        return Ok(());
    };
    assert_eq!(machine.view(false), before);
    Err(refusal.to_string())
}

pub(super) fn run(machine: &mut Metadata, command: MembershipCommand) -> Result<(), String> {
    apply(machine, Command::Membership(command))
}

#[track_caller]
fn refuses(machine: &mut Metadata, command: MembershipCommand, says: &str) {
    let refusal = run(machine, command).unwrap_err();
    assert!(refusal.contains(says), "{refusal}");
}

fn node(key: &str, name: &str, host: &str) -> MembershipCommand {
    let control_addr = format!("{host}:7400");
    let data_addr = format!("{host}:7401");
    let member = NewMember {
        name: name.into(),
        role: Role::Node,
        control_addr,
        data_addr,
    };
    Add(Applicant {
        key: key.into(),
        host: None,
        members: vec![member],
    })
}

fn remove(node: u64) -> MembershipCommand {
    Remove {
        node: NodeId(node),
        force: false,
    }
}

fn ids(ids: &[u64]) -> Vec<NodeId> {
    ids.iter().copied().map(NodeId).collect()
}

#[test]
fn a_repeated_join_adds_one_learner() {
    let machine = &mut cluster();
    for _ in 0..2 {
        run(machine, node("k", "d", "d")).unwrap();
    }
    let roster = machine.roster().unwrap();
    assert_eq!(
        (machine.joined("k"), roster.members.len(), roster.voters),
        (ids(&[6]), 6, vec![1, 2, 3, 4, 5])
    );
}

#[test]
fn invalid_joins_are_refused() {
    refuses(
        &mut Bench::ready().machine,
        node("k", "d", "d"),
        "finish-upgrade",
    );
    let machine = &mut cluster();
    run(machine, node("k", "d", "d")).unwrap();
    refuses(machine, node("other", "d", "e"), "member d already exists");
    refuses(machine, node("other", "e", "d"), "d:7400: belongs to d");
    refuses(machine, node("other", "e", "0.0.0.0"), "can reach");
    refuses(machine, node("other", "../e", "e"), "member name");
    refuses(machine, node("", "e", "e"), "join key");
    for name in (4..MAX_NODES).map(|n| format!("n{n}")) {
        run(machine, node(&name, &name, &name)).unwrap();
    }
    refuses(machine, node("other", "e", "e"), "at most 64");
}

#[test]
fn a_voter_is_deleted_only_after_joint_consensus_and_its_id_is_retired() {
    let machine = &mut cluster();
    let delete = || Reconfigure(Delete { node: NodeId(5) });
    run(machine, remove(5)).unwrap();
    refuses(machine, delete(), "does not fit");
    run(
        machine,
        Reconfigure(EnterJoint {
            voters: ids(&[1, 2, 3]),
        }),
    )
    .unwrap();
    refuses(machine, delete(), "does not fit");
    refuses(
        machine,
        Reconfigure(EnterJoint { voters: ids(&[1]) }),
        "does not fit",
    );
    run(machine, Reconfigure(LeaveJoint)).unwrap();
    run(machine, delete()).unwrap();
    run(machine, node("k", "witness-5", "d")).unwrap();
    assert!(machine.is_removed(NodeId(5)) && !machine.is_removed(NodeId(7)));
    assert_eq!(machine.joined("k"), ids(&[6]));
}

#[test]
fn a_node_or_pool_with_replicas_is_not_removed() {
    let machine = &mut cluster();
    refuses(
        machine,
        remove(1),
        "cannot remove node-1: it holds replicas of tank",
    );
    refuses(
        machine,
        RemovePool {
            node: NodeId(1),
            name: "p1".into(),
        },
        "it holds replicas of tank",
    );
    for node in 1..=2 {
        run(
            machine,
            Remove {
                node: NodeId(node),
                force: true,
            },
        )
        .unwrap();
    }
    refuses(
        machine,
        Remove {
            node: NodeId(3),
            force: true,
        },
        "last storage node",
    );
    apply(
        machine,
        Command::ReportPools {
            node: NodeId(1),
            pools: vec![pool(1, "p1", 9)],
        },
    )
    .unwrap();
    assert_eq!(
        machine.pools_of(NodeId(1)).count(),
        0,
        "a leaving node takes no replicas"
    );
}

#[test]
fn a_removed_volume_group_stays_removed_while_its_node_still_reports_it() {
    let machine = &mut cluster();
    let disk = |n| Pool {
        kind: "lvm".into(),
        path: format!("vg:/dev/d{n}"),
        ..pool(1, &format!("disks.{n}"), 9)
    };
    let report = || Command::ReportPools {
        node: NodeId(1),
        pools: vec![pool(1, "p1", 4 << 20), disk(1), disk(2)],
    };
    apply(machine, report()).unwrap();
    refuses(
        machine,
        RemovePool {
            node: NodeId(1),
            name: "disks.2".into(),
        },
        "one disk of pool disks",
    );
    run(
        machine,
        RemovePool {
            node: NodeId(1),
            name: "disks".into(),
        },
    )
    .unwrap();
    apply(machine, report()).unwrap();
    assert_eq!(machine.pools_of(NodeId(1)).count(), 1);
}

#[test]
fn invalid_pools_are_refused() {
    let machine = &mut cluster();
    for (node, name, location, lvm, says) in [
        (1, "p1", "/q", false, "a pool of that name"),
        (1, "q", "/p/", false, "already uses /p"),
        (1, "q", "relative", false, "absolute"),
        (1, "q", "/q/../p", false, "absolute"),
        (1, "q.1", "/q", false, "may not end"),
        (1, "q", "--force", true, "VG/THINPOOL"),
        (4, "q", "/q", false, "witness"),
    ] {
        let settings = PoolSettings {
            location: location.into(),
            lvm,
            direct_io: false,
            require_mount: false,
            capacity: None,
        };
        refuses(
            machine,
            AddPool {
                node: NodeId(node),
                name: name.into(),
                settings,
            },
            says,
        );
    }
}

#[test]
fn each_member_replaces_only_its_own_report_of_duplicates() {
    let report = |observer, nodes: &[u64]| {
        let observer = NodeId(observer);
        let found = nodes.iter().map(|node| DuplicateMember {
            node: NodeId(*node),
            observer,
            addrs: Default::default(),
        });
        ReportDuplicates {
            observer,
            found: found.collect(),
        }
    };
    let machine = &mut cluster();
    refuses(machine, report(1, &[2]), "finish-upgrade");
    apply(
        machine,
        Command::RaiseFeatureLevel {
            level: FeatureLevel::DUPLICATE_MEMBERS,
        },
    )
    .unwrap();
    refuses(machine, report(1, &[2, 2]), "distinct members");
    refuses(machine, report(1, &[9]), "distinct members");
    for command in [report(1, &[2]), report(3, &[2, 4]), report(1, &[])] {
        run(machine, command).unwrap();
    }
    assert_eq!(
        machine
            .membership()
            .duplicates
            .iter()
            .map(|it| it.observer.0)
            .collect::<Vec<_>>(),
        [3, 3]
    );
    machine.force_voters(&ids(&[1, 2, 4])).unwrap();
    assert_eq!(
        machine.membership().duplicates,
        [],
        "the observer was removed"
    );
}

#[test]
fn forced_voters_remove_the_other_voters() {
    let machine = &mut cluster();
    machine.force_voters(&ids(&[2, 4])).unwrap();
    assert_eq!(
        Metadata::decode(&machine.encode())
            .unwrap()
            .roster()
            .unwrap()
            .members,
        [2, 4]
    );
    assert!(machine.is_removed(NodeId(5)));
}

#[test]
fn a_snapshot_with_impossible_voters_is_refused() {
    let spoiled: [fn(&mut MembershipView); 4] = [
        |state| state.voters.push(NodeId(9)),
        |state| state.voters.reverse(),
        |state| state.outgoing = ids(&[1, 1]),
        |state| state.last_id = NodeId(2),
    ];
    for spoil in spoiled {
        let mut machine = cluster();
        run(&mut machine, node("k", "d", "d")).unwrap();
        let mut state = machine.membership().clone();
        spoil(&mut state);
        machine.members = Members::restore(machine.members.iter().cloned().collect(), state);
        assert!(Metadata::decode(&machine.encode()).is_err());
    }
}

#[test]
fn stored_commands_and_state_are_read() {
    let machine = &mut cluster();
    for command in [
        r#"{"Found":{"node":1,"host":"rack-1"}}"#,
        r#"{"Add":{"key":"k","host":null,"members":[{"name":"d","role":"node","control_addr":"d:1","data_addr":"d:2"}]}}"#,
        r#"{"AddPool":{"node":6,"name":"q","settings":
            {"location":"vg","lvm":true,"direct_io":false,"require_mount":false,"capacity":null}}}"#,
        r#"{"RemovePool":{"node":6,"name":"q"}}"#,
        r#"{"PoolClosed":{"node":6,"name":"other"}}"#,
        r#"{"Remove":{"node":5,"force":false}}"#,
        r#"{"Reconfigure":{"EnterJoint":{"voters":[1,2,3,4,6]}}}"#,
        r#"{"Reconfigure":"LeaveJoint"}"#,
        r#"{"Reconfigure":{"Delete":{"node":5}}}"#,
    ] {
        run(machine, serde_json::from_str(command).unwrap()).unwrap();
    }
    let stored = r#"{"voters":[1,2,3,4,6],"outgoing":[],"leaving":[],"last_id":6,
        "enrolments":[{"id":1,"key":"","host":"rack-1"},{"id":6,"key":"k","host":null}],
        "removed":[{"id":5,"name":"witness-5"}],"pool_changes":[{"node":6,"name":"q","added":null}]}"#;
    assert_eq!(*machine.membership(), serde_json::from_str(stored).unwrap());
}
