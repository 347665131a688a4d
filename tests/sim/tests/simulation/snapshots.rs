//! Snapshots, clones and rollback. Each run ends with the checks that `src/snapshots` lists.

use sim::{Counters, Setup, World, run_scenario};

fn scenario(setup: Setup, story: fn(&mut World)) -> Counters {
    run_scenario(setup, story)
        .unwrap_or_else(|failure| panic!("{failure}"))
        .counters
}

#[test]
fn a_snapshot_delays_no_write_and_keeps_their_order_across_mirrors() {
    let setup = Setup {
        stripes: 2,
        ..Setup::for_snapshots(1)
    };
    assert_eq!(
        scenario(setup, World::take_snapshots_under_writes).snapshots,
        3
    );
}

#[test]
fn a_snapshot_waits_for_the_writes_of_its_layer() {
    assert_eq!(
        scenario(
            Setup::for_snapshots(1),
            World::take_snapshots_over_a_slow_disk
        )
        .snapshots,
        4
    );
}

#[test]
fn a_close_answers_the_requests_that_a_group_holds() {
    let counters = scenario(Setup::for_snapshots(1), World::close_while_a_group_switches);
    assert_eq!(counters.unanswered, 0);
}

#[test]
fn a_group_keeps_the_order_of_writes_across_gateways() {
    assert_eq!(
        scenario(Setup::for_snapshots(1), World::take_group_snapshots).grouped_snapshots,
        4
    );
}

#[test]
fn an_incremental_backup_has_the_writes_beyond_the_size_of_its_base() {
    let setup = Setup::for_snapshots(1).with_backups().with_resizes();
    assert_eq!(
        scenario(setup, World::grow_during_a_snapshot).incremental_backups,
        1
    );
}

#[test]
fn a_rollback_can_be_undone() {
    assert_eq!(
        scenario(Setup::for_snapshots(1), World::roll_back_and_forth).rollbacks,
        2
    );
}

#[test]
fn a_clones_discard_stores_only_the_blocks_that_held_data() {
    assert_eq!(
        scenario(Setup::for_snapshots(1), World::discard_in_a_clone).clones,
        1
    );
}

#[test]
fn clones_of_clones_outlive_their_origins_snapshots() {
    for encrypted in [false, true] {
        let counters = scenario(
            Setup {
                encrypted,
                ..Setup::for_snapshots(1)
            },
            World::write_to_clones,
        );
        assert_eq!((counters.clones, counters.flattenings), (2, 2));
    }
}

#[test]
fn a_layout_3_replica_that_missed_a_snapshot_is_replaced() {
    let mut setup = Setup {
        layout_4_nodes: 0b011,
        moves: true,
        ..Setup::for_snapshots(1)
    };
    for snapshots in setup.snapshots.iter_mut() {
        snapshots.layout_3 = true;
    }
    let counters = scenario(setup, World::take_a_snapshot_without_an_old_replica);
    assert_eq!(
        (
            counters.snapshots,
            counters.replicas_added,
            counters.replicas_removed
        ),
        (1, 1, 1)
    );
}

#[test]
fn a_volume_and_a_clone_start_without_a_node_and_get_their_third_replicas_later() {
    let counters = scenario(
        Setup::for_snapshots(1),
        World::create_and_clone_without_a_node,
    );
    assert_eq!((counters.clones, counters.replicas_added), (1, 2));
}

#[test]
fn a_returning_node_gets_the_snapshots_that_it_missed() {
    let counters = scenario(
        Setup::for_snapshots(1),
        World::take_snapshots_without_a_node,
    );
    assert_eq!((counters.snapshots, counters.joins), (3, 1));
}

#[test]
fn a_replica_keeps_its_watermark_until_raft_has_removed_it() {
    assert_eq!(
        scenario(Setup::for_snapshots(1), World::take_over_with_a_stale_node).joins,
        1
    );
}

#[test]
fn a_replica_without_its_history_is_rebuilt() {
    assert_eq!(
        scenario(Setup::for_snapshots(1), World::lose_an_area_and_a_catalogue).damaged_histories,
        2
    );
}

#[test]
fn a_snapshot_waits_for_the_reconciliation() {
    assert_eq!(
        scenario(
            Setup::for_snapshots(1),
            World::take_a_snapshot_during_reconciliation
        )
        .snapshots,
        1
    );
}

#[test]
fn a_replay_restores_both_layers_of_a_pending_snapshot() {
    for seed in 1..=3 {
        let counters = scenario(
            Setup::for_snapshots(seed),
            World::lose_every_cache_during_a_snapshot,
        );
        assert_eq!(
            (counters.snapshots, counters.power_ons),
            (2, 0),
            "seed {seed}"
        );
    }
}

#[test]
fn a_clones_zeroes_survive_the_adoption_of_their_checksum() {
    let counters = scenario(
        Setup::for_snapshots(1),
        World::kill_a_clone_after_zeroing_sectors,
    );
    assert_eq!((counters.recomputed_checksums, counters.medium), (0, 0));
}

#[test]
fn no_power_cut_during_a_checkpoint_or_a_fold_changes_a_snapshot() {
    assert_eq!(
        scenario(Setup::for_snapshots(1), World::preview_power_cuts).snapshots,
        2
    );
}

#[test]
fn a_power_cut_leaves_no_version_without_its_data() {
    assert_eq!(
        scenario(
            Setup::for_snapshots(1),
            World::preview_power_cuts_before_a_flush
        )
        .snapshots,
        1
    );
}

#[test]
fn a_rollback_waits_for_the_lease_of_a_superseded_gateway() {
    assert_eq!(
        scenario(Setup::for_snapshots(1), World::roll_back_after_a_take_over).rollbacks,
        1
    );
}

#[test]
fn a_sweep_follows_only_a_durable_catalogue() {
    assert_eq!(
        scenario(
            Setup::for_snapshots(1),
            World::kill_a_node_while_it_stores_a_deletion
        )
        .snapshots,
        2
    );
}

#[test]
fn torn_map_pages_during_a_flattening_lose_no_block() {
    let counters = scenario(
        Setup::for_snapshots(1),
        World::tear_map_pages_during_a_flattening,
    );
    assert!(
        counters.flattenings == 1 && counters.medium == 0,
        "{counters:?}"
    );
}

#[test]
fn torn_map_pages_under_a_sealed_layer_lose_no_block() {
    let counters = scenario(
        Setup::for_snapshots(1).with_only_layout_7(),
        World::tear_map_pages_under_a_sealed_layer,
    );
    assert!(
        counters.snapshots == 1 && counters.medium == 0,
        "{counters:?}"
    );
}

#[test]
fn a_live_restore_keeps_the_writes_of_hosts_and_survives_its_owner() {
    for encrypted in [false, true] {
        let counters = scenario(
            Setup {
                encrypted,
                ..Setup::for_snapshots(1)
            },
            World::write_during_a_live_restore,
        );
        assert_eq!((counters.restores, counters.flattenings), (1, 1));
    }
}

#[test]
fn a_live_restore_ends_only_when_its_backup_is_repaired() {
    let counters = scenario(Setup::for_snapshots(1), World::restore_a_damaged_backup);
    assert_eq!((counters.restores, counters.flattenings), (1, 1));
}
