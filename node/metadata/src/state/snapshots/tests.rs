//! The catalogues' commands, applied to the real metadata. Every step also checks that the state
//! can be restored.

mod clones;
mod live_restore;
mod pending;
mod trash;

use proto_base::id::NodeId;
use proto_cluster::level::FeatureLevel;

pub(crate) use super::fixtures::*;
use super::*;
use crate::Command;
use crate::command::LeaseVerdict;
pub(crate) use crate::state::tests::VOLUME;
use crate::state::tests::{Bench, pool, rid};

fn delete(volume: VolumeId, names: &[&str]) -> SnapshotRequest {
    SnapshotRequest::Delete(names.iter().map(|name| at(volume, name)).collect())
}

fn lock(name: &str, keep_until_unix_ms: u64) -> SnapshotRequest {
    SnapshotRequest::Lock {
        snapshot: at(VOLUME, name),
        keep_until_unix_ms,
    }
}

/// `tank@a`, locked for an hour.
fn locked() -> Fixture {
    let mut fixture = Fixture::new();
    fixture.take(VOLUME, "a");
    fixture.ask(lock("a", fixture.now.unix_ms + HOUR_MS));
    fixture
}

#[test]
fn snapshots_need_level_4() {
    let command = Fixture::new().change(create(&[VOLUME], "a"));
    assert!(
        Bench::ready()
            .refused(command)
            .to_string()
            .contains("finish-upgrade")
    );
    let mut bytes = locked().bench.machine.encode();
    bytes[0] = 3;
    assert!(Metadata::decode(&bytes).is_err());
}

#[test]
fn deletion_takes_all_of_its_snapshots_or_none() {
    let mut fixture = Fixture::new();
    for name in ["a", "b", "c"] {
        fixture.take(VOLUME, name);
    }
    fixture.refuses(delete(VOLUME, &["a", "x"]), "there is no snapshot tank@x");
    fixture.refuses(delete(VOLUME, &[]), "0 is not from 1");
    fixture.ask(delete(VOLUME, &["a", "c", "a"]));
    assert_eq!(
        (fixture.names(VOLUME), fixture.info(VOLUME).snapshots.layers),
        (vec!["b".to_owned()], 1)
    );
}

#[test]
fn lock_protects_the_snapshot_and_its_volume_and_only_grows() {
    let mut fixture = locked();
    let now_ms = fixture.now.unix_ms;
    fixture.refuses(
        delete(VOLUME, &["a"]),
        "tank@a is locked until 2027-01-15 09:00:00 UTC",
    );
    fixture.refuses(
        SnapshotRequest::DeleteVolume { volume: VOLUME },
        "locked until",
    );
    fixture.refuses(lock("a", now_ms + 1), "can only be extended");
    fixture.refuses(lock("a", now_ms), "within the next 100 years");
    fixture.refuses(lock("a", u64::MAX), "within the next 100 years");
    fixture.ask(lock("a", now_ms + 2 * HOUR_MS));
    fixture.pass(2 * HOUR_MS - 1);
    fixture.refuses(delete(VOLUME, &["a"]), "locked until");
    fixture.pass(1);
    fixture.ask(delete(VOLUME, &["a"]));
}

#[test]
fn wall_clock_that_jumps_ahead_unlocks_nothing() {
    let mut fixture = locked();
    fixture.now.unix_ms += 1_000 * HOUR_MS;
    fixture.refuses(delete(VOLUME, &["a"]), "locked for another 3600 s");
    // Nor does a short extension on that clock replace the time that is left.
    fixture.ask(lock("a", fixture.now.unix_ms + 1));
    fixture.pass(HOUR_MS - 1);
    fixture.refuses(delete(VOLUME, &["a"]), "locked for another 1 s");
    fixture.pass(1);
    fixture.ask(delete(VOLUME, &["a"]));
}

#[test]
fn cluster_clock_is_stored_only_while_a_lock_runs() {
    let mut fixture = locked();
    assert!(fixture.bench.machine.needs_clock());
    fixture.pass(HOUR_MS);
    fixture.ok(Command::Snapshots(SnapshotCommand::Tick {
        now: fixture.now,
    }));
    assert!(!fixture.bench.machine.needs_clock());
}

#[test]
fn state_whose_summary_or_clone_count_is_wrong_is_refused() {
    let spoilers: [fn(&mut Metadata); 4] = [
        |machine| machine.volumes.summary_mut(VOLUME).count += 1,
        |machine| machine.catalogues.remove(VOLUME),
        |machine| {
            machine.edit(VOLUME, &mut Change::default(), |catalogue| {
                catalogue.layers[0].clones = 1
            })
        },
        |machine| {
            machine.edit(VOLUME, &mut Change::default(), |catalogue| {
                catalogue.layers[0].frozen = None
            })
        },
    ];
    for spoil in spoilers {
        let mut machine = locked().bench.machine;
        spoil(&mut machine);
        assert!(Metadata::decode(&machine.encode()).is_err());
    }
}

#[test]
fn recovery_takes_the_newer_catalogue_and_skips_the_numbers_that_may_be_lost() {
    let mut fixture = locked();
    let clone = fixture.clone_of(at(VOLUME, "a"), "vat");
    let mut survivor = fixture.bench.machine.clone();
    fixture.clone_of(at(VOLUME, "a"), "lost");
    fixture.take(VOLUME, "b");
    fixture.ask(create(&[VOLUME], "pending"));
    let found = fixture.bench.machine.draft(VOLUME);
    let watermark = found.named("a").unwrap().0.frozen.unwrap();
    survivor
        .recover_catalogues(
            [(VOLUME, found.clone())].into(),
            &[(VOLUME, watermark)].into(),
        )
        .unwrap();
    assert_eq!(Metadata::decode(&survivor.encode()).unwrap(), survivor);
    let catalogue = survivor.draft(VOLUME);
    let summary = &survivor.volumes[&VOLUME].snapshots;
    assert_eq!(
        (
            summary.count,
            summary.damaged,
            summary.clones,
            summary.pending
        ),
        (2, 1, 1, None)
    );
    assert!(catalogue.version > found.version + 1_000_000 && catalogue.head().id().0 > 1_000_000);
    assert!(catalogue.head().contains(found.head().id()) && survivor.needs_clock());
    assert!(
        survivor
            .check_unlocked(VOLUME, catalogue.root(), fixture.now)
            .is_err()
    );

    survivor.volumes.withdraw(VOLUME);
    survivor
        .recover_catalogues(BTreeMap::new(), &BTreeMap::new())
        .unwrap();
    assert!(
        Metadata::decode(&survivor.encode()).unwrap().volumes[&clone]
            .snapshots
            .origin_damaged
    );
}
