//! One damaged page of metadata, or one dropped flush, loses no flushed write (W13).

use sim::{
    Boot, Change, Counters, Feature, Harm, PageDamage, Setup, World, run_scenario, run_seed,
};

const CHANGES: [Change; 8] = [
    Change::SmallOverwrite,
    Change::LoneOverwrite,
    Change::StoredRewrite,
    Change::BuriedRewrite,
    Change::LargeOverwrite,
    Change::LargeFirstWrite,
    Change::Discard,
    Change::Version,
];

fn plain(seed: u64) -> Setup {
    Setup::quiet(seed).with_only_layout_7()
}

fn with_snapshots(seed: u64) -> Setup {
    Setup {
        stripes: 1,
        ..Setup::for_snapshots(seed)
    }
    .with_only_layout_7()
}

fn setup_for(change: Change, seed: u64) -> Setup {
    if change == Change::Version {
        with_snapshots(seed)
    } else {
        plain(seed)
    }
}

/// A cluster in which every node has a replica.
fn with_replicas(setup: Setup, replicas: usize) -> Setup {
    Setup {
        nodes: replicas,
        witnesses: 5 - replicas,
        replicas,
        ..setup
    }
}

fn run(setup: Setup, case: impl std::fmt::Debug, story: impl FnOnce(&mut World)) -> Counters {
    let outcome = run_scenario(setup, story);
    outcome
        .unwrap_or_else(|failure| panic!("{case:?}: {failure}"))
        .counters
}

/// Runs a scenario in which every block stays checked and readable, without an operator.
fn check(setup: Setup, case: impl std::fmt::Debug, story: impl FnOnce(&mut World)) {
    let counters = run(setup, &case, story);
    let costs = (counters.unchecked, counters.medium, counters.recovers);
    assert_eq!(costs, (0, 0, 0), "{case:?}");
}

/// Damages each page that a change has made durable, in each way.
fn damage_each_page(setup: &Setup, change: Change, boot: Boot) {
    for damage in PageDamage::ALL {
        let mut pages = 1;
        let mut index = 0;
        while index < pages {
            let harm = Harm::Page(index, damage);
            check(setup.clone(), (change, harm, boot), |w| {
                pages = w.harm_a_flushed_change(change, harm, boot);
            });
            index += 1;
        }
    }
}

/// Runs a scenario on the only in-sync replica of three, and on a mirror that has no other.
fn damage_alone(setup: &Setup, story: fn(&mut World, PageDamage)) {
    for replicas in [3, 1] {
        for damage in PageDamage::ALL {
            let setup = with_replicas(setup.clone(), replicas);
            check(setup, (replicas, damage), |w| story(w, damage));
        }
    }
}

#[test]
fn a_damaged_last_record_loses_against_the_other_replicas() {
    for (replicas, write_cache) in [(3, true), (3, false), (2, true), (2, false)] {
        let setup = Setup {
            write_cache,
            ..with_replicas(plain(1), replicas)
        };
        damage_each_page(&setup, Change::SmallOverwrite, Boot::DamagedFirst);
    }
}

#[test]
fn the_older_of_two_survivors_loses() {
    for change in CHANGES {
        for seed in 1..=2 {
            check(setup_for(change, seed), (change, seed), |w| {
                w.harm_a_flushed_change(change, Harm::DropFlush, Boot::TwoSurvivors);
            });
        }
    }
}

#[test]
fn a_dropped_flush_is_restored_in_any_order_of_boots() {
    for change in CHANGES {
        for boot in [
            Boot::DamagedFirst,
            Boot::DamagedTwice,
            Boot::SecondFails,
            Boot::DamagedLast,
        ] {
            check(setup_for(change, 1), (change, boot), |w| {
                w.harm_a_flushed_change(change, Harm::DropFlush, boot);
            });
        }
    }
}

#[test]
fn one_of_two_survivors_may_have_any_page_of_its_last_flush_damaged() {
    for change in CHANGES {
        damage_each_page(&setup_for(change, 1), change, Boot::TwoSurvivors);
    }
}

#[test]
fn an_earlier_intent_does_not_make_the_block_of_a_damaged_record_torn() {
    check(plain(1), (), World::damage_a_record_after_an_intent);
}

#[test]
fn a_damaged_checksum_gives_no_damaged_block_a_new_one() {
    check(plain(1), (), World::damage_a_checksum_and_its_neighbour);
}

#[test]
fn a_damaged_list_of_recent_blocks_hides_no_write() {
    for damage in PageDamage::ALL {
        check(plain(1).with_scattered_writes(), damage, |w| {
            w.damage_the_list_of_the_only_member(damage)
        });
    }
    check(
        plain(1).with_scattered_writes(),
        (),
        World::damage_the_only_list_of_a_write,
    );
}

#[test]
fn a_write_under_a_damaged_map_page_costs_no_other_block() {
    for damage in PageDamage::ALL {
        check(plain(1), damage, |w| {
            w.write_under_a_damaged_map_page(damage)
        });
    }
}

#[test]
fn the_only_member_restores_the_header_of_an_old_record() {
    damage_alone(&plain(1), World::damage_an_old_header);
}

#[test]
fn a_damaged_logged_block_is_not_replayed_over_its_good_copy() {
    damage_alone(&plain(1), World::damage_old_logged_data);
}

#[test]
fn the_only_member_restores_a_page_of_its_checksum_journal() {
    damage_alone(
        &plain(1).with_scattered_writes(),
        World::damage_the_checksum_journal,
    );
}

#[test]
fn the_only_member_restores_a_page_of_the_journal_of_its_snapshot_area() {
    damage_alone(&with_snapshots(1), World::damage_the_journal_of_the_area);
}

#[test]
fn the_only_member_restores_each_page_of_the_last_flush_of_its_snapshot_area() {
    damage_alone(&with_snapshots(1), |w, damage| {
        w.damage_the_last_flush_of_the_area(0, damage)
    });
    damage_alone(&with_snapshots(1), |w, damage| {
        w.damage_the_last_flush_of_the_area(1, damage)
    });
}

#[test]
fn a_member_that_has_lost_a_snapshot_delays_no_take_over() {
    for replicas in [2, 3] {
        let setup = with_replicas(with_snapshots(1), replicas);
        check(setup, replicas, World::drop_the_flushes_of_a_snapshot);
    }
}

#[test]
fn the_only_member_notices_a_lost_dirty_bit() {
    check(plain(1), (), World::lose_a_dirty_bit_of_the_only_member);
}

#[test]
fn a_forced_recovery_takes_the_member_that_has_lost_a_record() {
    for replicas in [3, 1] {
        let setup = with_replicas(plain(1), replicas);
        let counters = run(setup, replicas, World::damage_two_headers_and_force);
        let costs = (counters.unchecked, counters.medium, counters.recovers);
        assert_eq!(costs, (1, 0, 1), "{replicas} replicas");
    }
}

#[test]
fn a_write_that_vanishes_without_a_trace_is_reported() {
    let setup = plain(1).with_scattered_writes();
    let counters = run(setup, (), World::lose_a_deferred_write_everywhere);
    assert_eq!(counters.power_ons, 1);
}

#[test]
fn seeds_survive_damaged_metadata() {
    let injected = (1..=8).filter(|seed| {
        let outcome = run_seed(Setup::drawn(*seed, 1_000, &[Feature::DamagedMetadata]));
        let outcome = outcome.unwrap_or_else(|failure| panic!("{failure}"));
        outcome.occurred.contains("damaged metadata")
    });
    assert!(injected.count() >= 2);
}
