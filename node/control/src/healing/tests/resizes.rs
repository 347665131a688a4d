//! Resizes that move replicas first.

use node_metadata::state::api_tokens::ApiTokenCommand;
use node_metadata::state::membership::MembershipCommand;
use node_metadata::state::resize::ResizeCommand;
use node_metadata::state::snapshots::{SnapshotCommand, Stamp};
use proto_cluster::network::{BrokenLink, LinkFault, Port};
use proto_placement::growth::{self, GrowthPlan, IfFull};

use super::*;
use crate::control::resize::may_purge;

impl Rig {
    /// Each node has only a pool `a` of 4 MiB.
    fn tight(nodes: u64) -> Self {
        let mut rig = Self::new(nodes);
        rig.ok(Command::RaiseFeatureLevel {
            level: FeatureLevel::RESIZE_MOVES,
        });
        rig.rebuild_after(30);
        for node in 1..=nodes {
            rig.set_pools(node, &[4]);
        }
        rig
    }

    /// Gives the node the pools `a`, `b` and `c`, as far as there are capacities.
    fn set_pools(&mut self, node: u64, capacities_mib: &[u64]) {
        let named = ["a", "b", "c"].into_iter().zip(capacities_mib);
        let pools = named
            .map(|(name, mib)| pool(node, name, mib * MIB))
            .collect();
        self.ok(Command::ReportPools {
            node: NodeId(node),
            pools,
        });
    }

    fn plan(&self, volume: VolumeId, mib: u64) -> Result<Command, Box<Explanation>> {
        let size = mib * MIB;
        let view = self.view();
        let plan = growth::plan(
            &self.cluster(&view),
            &self.volume(volume),
            size,
            IfFull::Move,
        );
        Ok(Command::Resize(
            match plan.map_err(|refused| Box::new(refused.explain()))? {
                GrowthPlan::InPlace => ResizeCommand::Request {
                    volume,
                    size,
                    absent: Vec::new(),
                },
                GrowthPlan::AfterMoves(moves) => ResizeCommand::Want {
                    volume,
                    size,
                    moves,
                    unix_ms: 0,
                },
            },
        ))
    }

    fn resize(&mut self, volume: VolumeId, mib: u64) {
        self.ok(self.plan(volume, mib).unwrap());
    }

    /// Like [`Self::run`], and the running nodes also extend their storage.
    fn run_resizes(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.run(1);
            for info in self.view().volumes {
                for (replica, bytes) in info.extensions() {
                    let placed = info.mirrors.iter().find_map(|it| it.replica(replica));
                    if !self.down.contains(&placed.unwrap().node) {
                        self.ok(Command::Resize(ResizeCommand::Extended {
                            volume: info.id,
                            replica,
                            bytes,
                            failure: None,
                        }));
                    }
                }
            }
        }
    }

    /// The size and the places of all replicas, as in `8 MiB in 1b 2a`.
    fn outcome(&self, volume: VolumeId) -> String {
        let volume = self.volume(volume);
        let replicas = volume.mirrors.iter().flat_map(MirrorInfo::kept);
        let mut places: Vec<_> = replicas
            .map(|it| format!("{}{}", it.node.0, it.pool))
            .collect();
        places.sort();
        format!("{} MiB in {}", volume.size / MIB, places.join(" "))
    }

    fn room_mib(&self, node: u64, pool: &str) -> u64 {
        self.machine.rooms()[&NodeId(node)][pool].bytes / MIB
    }

    fn failure(&self, volume: VolumeId) -> String {
        let resize = self.volume(volume).resize;
        assert_eq!(resize.requested(), None);
        resize.failure.unwrap()
    }

    /// Creates a volume with these mirrors of 1 MiB on node 1, and moves it to the trash.
    fn trashed(&mut self, stripes: u32) -> VolumeId {
        let volume = self.create("old", stripes, 1, 1);
        let epoch = self.volume(volume).session.epoch;
        self.ok(Command::ExportVolume {
            volume,
            gateway: None,
        });
        self.ok(Command::CloseSession {
            volume,
            epoch,
            clean: true,
        });
        for request in [
            TrashRequest::SetTime { keep_ms: 3_600_000 },
            TrashRequest::Delete {
                volume,
                with_snapshots: false,
            },
        ] {
            self.ok(Command::Snapshots(SnapshotCommand::Change {
                request: SnapshotRequest::Trash(request),
                id: Uuid::nil(),
                now: Stamp {
                    unix_ms: 1,
                    clock_ms: 1,
                },
            }));
        }
        volume
    }
}

/// `tank` has 1 MiB on nodes 1 to 3. Node 1 has 4 MiB, and every other node 16 MiB.
fn with_small_first_node(nodes: u64) -> (Rig, VolumeId) {
    let mut rig = Rig::tight(nodes);
    let tank = rig.create("tank", 1, 3, 3);
    for node in 2..=nodes {
        rig.set_pools(node, &[16]);
    }
    rig.run(2);
    (rig, tank)
}

/// The same, while a copy to node 4 makes room for 16 MiB.
fn copying(nodes: u64) -> (Rig, VolumeId) {
    let (mut rig, tank) = with_small_first_node(nodes);
    rig.copies_finish = false;
    rig.resize(tank, 16);
    rig.run_resizes(5);
    assert_eq!(rig.outcome(tank), "1 MiB in 1a 2a 3a 4a");
    rig.copies_finish = true;
    (rig, tank)
}

#[test]
fn replica_stays_on_its_node_and_only_full_pools_lose_one() {
    let (mut rig, tank) = with_small_first_node(4);
    rig.set_pools(1, &[4, 7, 8]);
    rig.resize(tank, 8);
    assert!(rig.volume(tank).extensions().is_empty());
    rig.run_resizes(10);
    assert_eq!(rig.outcome(tank), "8 MiB in 1c 2a 3a");
    let resize = rig.volume(tank).resize;
    assert_eq!((resize.wanted, resize.attempts), (None, None));
}

#[test]
fn new_leader_continues_from_the_metadata() {
    let (mut rig, tank) = copying(4);
    for _ in 0..10 {
        rig.scheduler = Scheduler::default();
        rig.run_resizes(1);
    }
    assert_eq!(rig.outcome(tank), "16 MiB in 2a 3a 4a");
}

#[test]
fn refusal_names_the_largest_size_that_has_a_complete_placement() {
    let (mut rig, tank) = with_small_first_node(4);
    rig.set_pools(2, &[11]);
    let refusal = rig.plan(tank, 16).unwrap_err();
    assert_eq!(refusal.code, RefusalCode::NoSpace);
    assert!(
        refusal.cause().ends_with("that fits is 11 MiB"),
        "{refusal:?}"
    );
    assert!(rig.plan(tank, 12).is_err());
    rig.resize(tank, 11);
    rig.run_resizes(10);
    assert_eq!(rig.outcome(tank), "11 MiB in 2a 3a 4a");
    assert!(
        rig.plan(tank, 12)
            .unwrap_err()
            .cause()
            .ends_with("no larger size fits")
    );
}

#[test]
fn refusal_names_an_obstacle_other_than_space() {
    let (mut rig, tank) = with_small_first_node(4);
    let mut old = rig.view();
    old.feature_level = FeatureLevel(5);
    let refused = growth::plan(&rig.cluster(&old), &rig.volume(tank), 8 * MIB, IfFull::Move);
    assert_eq!(
        refused.unwrap_err().explain().step,
        Some(NextStep::FinishUpgrade)
    );
    rig.down.insert(NodeId(4));
    assert!(
        rig.plan(tank, 8)
            .unwrap_err()
            .cause()
            .ends_with("node-4, which is down")
    );

    let mut rig = Rig::tight(5);
    let five = rig.create("five", 1, 5, 5);
    for node in 1..=5 {
        rig.set_pools(node, &[4, 16]);
    }
    assert!(
        rig.plan(five, 8)
            .unwrap_err()
            .cause()
            .ends_with("5 replicas cannot move")
    );
}

#[test]
fn mirror_grows_into_the_room_of_another_only_after_that_is_deleted() {
    let mut rig = Rig::tight(1);
    let tank = rig.create("tank", 2, 1, 1);
    rig.set_pools(1, &[4, 4]);
    rig.resize(tank, 8);
    let mut has_seen_tombstone = false;
    for _ in 0..15 {
        let had_tombstone = rig
            .mirrors()
            .iter()
            .any(|it| !it.healing.retired.is_empty());
        rig.run_resizes(1);
        assert!(!had_tombstone || rig.volume(tank).size == 2 * MIB);
        assert_eq!([rig.room_mib(1, "a"), rig.room_mib(1, "b")], [0, 0]);
        has_seen_tombstone |= had_tombstone;
    }
    assert!(has_seen_tombstone);
    assert_eq!(rig.outcome(tank), "8 MiB in 1a 1b");
}

#[test]
fn stripe_spreads_over_a_new_node() {
    let mut rig = Rig::tight(4);
    let tank = rig.create("tank", 4, 3, 3);
    for node in 1..=4 {
        rig.set_pools(node, &[6]);
    }
    rig.resize(tank, 8);
    rig.run_resizes(30);
    assert_eq!((rig.volume(tank).size, rig.counts()), (8 * MIB, vec![3; 4]));
}

#[test]
fn moves_keep_the_class_and_the_spread_over_zones() {
    let (mut rig, tank) = with_small_first_node(5);
    rig.set_pools(1, &[4, 64]);
    rig.set_pools(4, &[64]);
    let slow = AssignedClass {
        node: NodeId(1),
        pool: "b".into(),
        class: PoolClass::Hdd,
    };
    rig.ok(Command::Membership(MembershipCommand::SetPoolClass(slow)));
    for node in [2, 4] {
        rig.heal(HealingCommand::SetZone {
            node: NodeId(node),
            zone: Some("east".into()),
        });
    }
    rig.set_pools(5, &[4]);
    assert!(rig.plan(tank, 8).is_err());
    rig.set_pools(5, &[8]);
    rig.resize(tank, 8);
    rig.run_resizes(10);
    assert_eq!(rig.outcome(tank), "8 MiB in 2a 3a 5a");
}

#[test]
fn thick_target_needs_room_for_the_snapshot_area() {
    let (rig, tank) = with_small_first_node(4);
    let fits = |layers, capacity_mib: u64| {
        let mut view = rig.view();
        view.volumes[0].snapshots.layers = layers;
        view.volumes[0].snapshots.catalogue = layers.into();
        view.pools[3] = Pool {
            detail: Some(PoolDetail {
                extent_bytes: 4 * MIB,
                ..Default::default()
            }),
            ..pool(4, "a", capacity_mib * MIB)
        };
        growth::plan(
            &rig.cluster(&view),
            view.volume(tank).unwrap(),
            16 * MIB,
            IfFull::Move,
        )
        .is_ok()
    };
    let least_mib = (1..64).find(|mib| fits(0, *mib)).unwrap();
    assert!(least_mib > 16, "a logical volume also holds metadata");
    assert!(!fits(1, least_mib + 255) && fits(1, least_mib + 256));
}

#[test]
fn earlier_of_two_requests_gets_the_only_pool() {
    let mut rig = Rig::tight(1);
    let [first, second] = ["first", "second"].map(|name| rig.create(name, 1, 1, 1));
    rig.set_pools(1, &[4, 10]);
    let simultaneous = rig.plan(second, 8).unwrap();
    rig.resize(first, 8);
    assert_eq!(rig.room_mib(1, "b"), 2);
    assert!(rig.plan(second, 8).is_err());
    rig.ok(simultaneous);
    rig.run_resizes(20);
    assert_eq!(rig.outcome(first), "8 MiB in 1b");
    assert_eq!(rig.outcome(second), "1 MiB in 1a");
    assert!(rig.failure(second).ends_with("that fits is 4 MiB"));
    assert_eq!(
        rig.volume(second).resize.attempts,
        None,
        "nothing was copied"
    );
}

#[test]
fn repeated_request_changes_nothing_and_the_present_size_withdraws_it() {
    let (mut rig, tank) = copying(4);
    let before = rig.volume(tank);
    rig.resize(tank, 16);
    assert_eq!(rig.volume(tank), before);
    rig.copies_finish = false;
    rig.resize(tank, 1);
    rig.run_resizes(5);
    assert_eq!(rig.outcome(tank), "1 MiB in 1a 2a 3a");
    assert_eq!([rig.room_mib(2, "a"), rig.room_mib(4, "a")], [15, 16]);
}

#[test]
fn lost_target_is_replaced_by_another() {
    let (mut rig, tank) = copying(5);
    rig.down.insert(NodeId(4));
    rig.run_resizes(60);
    assert_eq!(rig.outcome(tank), "16 MiB in 2a 3a 5a");
}

#[test]
fn loss_of_the_only_target_ends_the_request() {
    let (mut rig, tank) = copying(4);
    rig.down.insert(NodeId(4));
    rig.run_resizes(60);
    assert_eq!(rig.outcome(tank), "1 MiB in 1a 2a 3a");
    assert!(
        rig.failure(tank)
            .starts_with("pool a of node-1 has 3 MiB left")
    );
}

#[test]
fn request_outlasts_the_reboot_of_its_target() {
    let (mut rig, tank) = with_small_first_node(4);
    rig.resize(tank, 16);
    rig.down.insert(NodeId(4));
    rig.run_resizes(25);
    rig.down.clear();
    rig.run_resizes(10);
    assert_eq!(rig.outcome(tank), "16 MiB in 2a 3a 4a");
}

#[test]
fn extension_stops_waiting_for_a_node_that_goes_down() {
    let (mut rig, tank) = copying(4);
    rig.run(6);
    assert_eq!(rig.volume(tank).resize.target, Some(16 * MIB));
    rig.down.insert(NodeId(2));
    rig.run_resizes(8);
    assert_eq!(rig.volume(tank).size, 16 * MIB);
}

#[test]
fn only_a_rebuild_takes_reserved_room() {
    let mut rig = Rig::tight(3);
    let tank = rig.create("tank", 1, 1, 1);
    let other = rig.create("other", 1, 2, 2);
    rig.set_pools(3, &[8]);
    rig.rebuild_after(1);
    rig.run(2);
    rig.copies_finish = false;
    rig.resize(tank, 8);
    assert!(rig.start(drain(2)).is_err());
    rig.down.insert(NodeId(2));
    rig.run_resizes(30);
    rig.copies_finish = true;
    rig.run_resizes(10);
    assert_eq!(rig.outcome(other), "1 MiB in 1a 3a");
    assert_eq!(rig.outcome(tank), "1 MiB in 1a");
    assert!(rig.failure(tank).ends_with("that fits is 7 MiB"));
}

#[test]
fn request_ends_if_each_target_fills_during_its_copy() {
    let mut rig = Rig::tight(1);
    let tank = rig.create("tank", 1, 1, 1);
    rig.set_pools(1, &[4, 8, 4]);
    rig.run(2);
    rig.copies_finish = false;
    rig.resize(tank, 8);
    for _ in 0..90 {
        rig.run_resizes(1);
        match rig.mirrors()[0].added().map(|it| it.pool.as_str()) {
            Some("b") => rig.set_pools(1, &[4, 4, 8]),
            Some(_) => rig.set_pools(1, &[4, 8, 4]),
            None => {}
        }
    }
    rig.copies_finish = true;
    rig.run_resizes(10);
    assert_eq!(
        rig.failure(tank),
        "3 copies of replicas have not made enough room"
    );
}

#[test]
fn trash_is_purged_instead_of_a_move_but_never_for_a_replica_that_leaves() {
    for (mib, outcome, is_purged) in [(4, "4 MiB in 1a", true), (8, "8 MiB in 1b", false)] {
        let mut rig = Rig::tight(1);
        let tank = rig.create("tank", 1, 1, 1);
        let old = rig.trashed(2);
        rig.set_pools(1, &[4, 8]);
        rig.resize(tank, mib);
        rig.run_resizes(15);
        assert_eq!(rig.outcome(tank), outcome);
        assert_eq!(rig.volume(old).lifecycle.trash.is_none(), is_purged);
    }
}

#[test]
fn provisioner_purges_only_for_its_own_volume_and_within_its_quota() {
    let (mut rig, tank) = with_small_first_node(3);
    let other = rig.create("other", 1, 1, 1);
    let spec = ApiTokenSpec {
        name: "ci".into(),
        role: ApiRole::Provisioner,
        quota_bytes: Some(8 * MIB),
        ttl_ms: None,
        replace: false,
    };
    for request in [
        ApiTokenRequest::Create {
            spec,
            hash: "a".repeat(64),
            limits: Vec::new(),
        },
        ApiTokenRequest::Give {
            volume: tank,
            name: Some("ci".into()),
        },
    ] {
        rig.ok(Command::ApiTokens(ApiTokenCommand::Change {
            request,
            unix_ms: 1,
        }));
    }
    let view = rig.view();
    let may = |volume, size| {
        may_purge(
            &view,
            &view.security.api_tokens[0],
            &rig.volume(volume),
            size,
        )
    };
    assert!(may(tank, 8 * MIB));
    assert!(!may(tank, 9 * MIB) && !may(other, 2 * MIB));
}

#[test]
fn a_move_for_a_resize_avoids_a_node_with_slow_links() {
    for (slow, other) in [(2, 3), (3, 2)] {
        let mut rig = Rig::tight(4);
        let volume = rig.create("tank", 1, 1, 1);
        for node in [2, 3] {
            rig.set_pools(node, &[16]);
        }
        let to_slow_node = |from| BrokenLink {
            from: Principal::Node(NodeId(from)),
            to: Principal::Node(NodeId(slow)),
            port: Port::Data,
            fault: LinkFault::Slow,
        };
        rig.network.slow = [1, 4].map(to_slow_node).into();
        rig.resize(volume, 8);
        rig.run_resizes(30);
        assert_eq!(rig.outcome(volume), format!("8 MiB in {other}a"));
    }
}
