//! The report on pairs of features and faults.

use std::collections::BTreeSet;

use sim::{Coverage, Fault, PairFault, Setup};

#[test]
fn a_pair_is_missing_until_both_occur_in_one_run() {
    let mut coverage = Coverage::default();
    let pair = ("power cut everywhere", "two gateways");
    coverage.add(&[pair.0, "moves"].into());
    coverage.add(&[pair.1, "moves"].into());
    assert!(coverage.missing().contains(&pair));
    coverage.add(&[pair.0, pair.1].into());
    assert!(!coverage.missing().contains(&pair));
    assert!(
        !coverage
            .missing()
            .contains(&("remote gateway", "two gateways")),
        "the product refuses this pair"
    );
}

#[test]
fn seeds_draw_every_possible_pair() {
    let mut coverage = Coverage::default();
    for seed in 1..=Coverage::LONG_RUN {
        let setup = Setup::drawn(seed, 0, &[]).with_drawn_guest();
        let relay = setup.relay.iter().flat_map(|relay| {
            let rates = [relay.lost, relay.corrupt, relay.late, relay.duplicated];
            [
                "relay lost",
                "relay corrupt",
                "relay late",
                "relay duplicated",
            ]
            .into_iter()
            .zip(rates.map(|rate| rate > 0))
        });
        let features = [
            ("two gateways", setup.pair),
            ("automatic swap", setup.guest_wait_ms.is_some()),
            ("remote gateway", setup.remote),
            ("moves", setup.moves),
            ("membership changes", setup.founders > 0),
            ("resizes", setup.resizes),
            ("tight pools", setup.tight_pools),
            ("reservations", setup.reservations),
            ("relay", setup.relay.is_some()),
            ("encryption", setup.encrypted),
            ("trash", setup.trash),
            ("limits", !setup.qos.limits.is_empty()),
            ("bursts", setup.bursts),
            ("lulls", setup.lulls),
            ("large volume", setup.blocks >= 1_600),
            ("stripes", setup.stripes > 1),
            ("write cache off", !setup.write_cache),
            ("min-in-sync 2", setup.min_in_sync > 1),
            ("snapshots", setup.snapshots.is_some()),
            ("layout 7", setup.tuning.layout_7_nodes != 0),
            ("shared links", setup.shared_links),
            ("NVMe", setup.nvme),
            ("pool classes", setup.classes),
            ("backups", setup.snapshots.is_some_and(|it| it.backups)),
            (
                "live restores",
                setup.snapshots.is_some_and(|it| it.restores),
            ),
        ];
        let mut drawn: BTreeSet<_> = relay
            .chain(features)
            .filter(|(_, is_drawn)| *is_drawn)
            .map(|it| it.0)
            .collect();
        drawn.extend(setup.faults.iter().copied().map(Fault::name));
        if setup.pair {
            drawn.extend(setup.pair_faults.iter().copied().map(PairFault::name));
        }
        coverage.add(&drawn);
    }
    assert_eq!(coverage.missing(), []);
}
