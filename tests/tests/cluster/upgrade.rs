//! Upgrades: the data that earlier versions stored. `tests/rolling-upgrade` replaces a release's
//! daemons under load.

use std::collections::BTreeSet;
use std::process::Command;

use cli::dev::Dev;
use cli::dev::layout::Kind;
use client::initiator::{Options, Session};
use client::iscsi::iqn;
use node::control::NodeConfig;
use node::store::offline::{Label, replica_path};
use proto::level::FeatureLevel;
use serde_json::Value;

use crate::support::*;

const MEMBERS: [&str; 5] = ["node-1", "node-2", "node-3", "witness-1", "witness-2"];
const MIB: usize = 1 << 20;
const SECTOR: usize = 512;
/// The ports that the fixture was created on.
const FIXTURE_PORTS: std::ops::RangeInclusive<u16> = 26..=35;

fn status(cluster: &TestCluster) -> Value {
    cluster.json(&["status", "--json"])
}

/// Puts the cluster's definition into each member's configuration file, as the `[cluster]` table.
fn configure_members(cluster: &TestCluster) {
    let dev = Dev::open(cluster.dir()).unwrap();
    for part in dev.parts().iter().filter(|part| part.kind != Kind::Gateway) {
        let path = dev.config_file(part);
        let config = NodeConfig {
            cluster: Some(dev.definition()),
            ..NodeConfig::load(&path).unwrap()
        };
        std::fs::write(path, toml::to_string(&config).unwrap()).unwrap();
    }
}

/// Unpacks the fixture and moves it to its new directory and to free ports. Only the TOML files are
/// edited. Returns `None` without xz.
pub fn unpack_fixture(version: &str) -> Option<TestCluster> {
    if !have("xz") {
        return None;
    }
    let cluster = TestCluster::empty();
    let mut tar = Command::new("tar");
    tar.args(["--extract", "--xz", "--no-same-owner", "--file"]);
    tar.arg(format!(
        "{}/fixtures/cluster-{version}.tar.xz",
        env!("CARGO_MANIFEST_DIR")
    ));
    tar.arg("--directory").arg(cluster.dir().parent().unwrap());
    let unpacked = output(tar);
    assert!(unpacked.status.success(), "tar: {}", stderr(&unpacked));

    let state = NodeConfig::load(&cluster.home("node-1").join("node.toml"))
        .unwrap()
        .dir;
    let old_dir = state.ancestors().nth(2).unwrap().to_str().unwrap();
    let first_port = free_ports(FIXTURE_PORTS.len() as u16);
    let members = MEMBERS.map(|member| format!("{member}/node.toml"));
    for file in members.iter().map(String::as_str).chain([
        "dev.toml",
        "cluster.toml",
        "gateway-1/gateway.toml",
    ]) {
        let path = cluster.dir().join(file);
        let mut text = std::fs::read_to_string(&path)
            .unwrap()
            .replace(old_dir, cluster.dir().to_str().unwrap());
        for (old, new) in FIXTURE_PORTS.zip(first_port..) {
            text = text.replace(&format!(":{old}\""), &format!(":{new}\""));
        }
        // The metrics' ports were chosen at random, so another test may have them.
        let lines = text
            .split_inclusive('\n')
            .filter(|line| !line.starts_with("metrics"));
        std::fs::write(path, lines.collect::<String>()).unwrap();
    }
    configure_members(&cluster);
    Some(cluster)
}

/// The same as `write` in `tests/fixtures/make-cluster-0.1.0`.
fn label(image: &mut [u8], label: &str, offset: usize, len: usize) {
    for (sector, bytes) in (offset / SECTOR..).zip(image[offset..offset + len].chunks_mut(SECTOR)) {
        bytes.copy_from_slice(format!("{:511}\n", format!("{label} {sector}")).as_bytes());
    }
}

/// The fixture's volumes and their contents.
pub fn fixture_images() -> [(&'static str, Vec<u8>); 2] {
    let mut archive = vec![0; 2 * MIB];
    label(&mut archive, "archive", 0, MIB / 2);
    let mut tank = vec![0; 16 * MIB];
    label(&mut tank, "first", 0, 6 * MIB);
    label(&mut tank, "first", 16 * MIB - 4096, 4096);
    label(&mut tank, "second", 2 * MIB + SECTOR, 2 * MIB);
    tank[5 * MIB..][..MIB / 2].fill(0);
    [("archive", archive), ("tank", tank)]
}

/// Checks the fixture's volumes, each of which has grown by `grown` bytes.
async fn check_every_byte(cluster: &TestCluster, grown: usize) {
    for (volume, mut image) in fixture_images() {
        image.resize(image.len() + grown, 0);
        cluster.wait_in_sync(volume);
        let session = Session::connect(cluster.portal("gateway-1"), &Options::new(iqn(volume)))
            .await
            .unwrap();
        session.test_unit_ready().await.ok(); // Clears a pending unit attention.
        assert_eq!(
            session.read_capacity16().await.unwrap().blocks,
            (image.len() / SECTOR) as u64
        );
        for (index, expected) in image.chunks(MIB / 4).enumerate() {
            let sectors = expected.len() / SECTOR;
            let found = session
                .read((index * sectors) as u64, sectors as u32)
                .await
                .unwrap();
            assert!(
                found == expected,
                "{volume} differs in the 256 KiB at sector {}",
                index * sectors
            );
        }
        session.logout().await.unwrap();
        cluster.verify(volume);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_crashed_cluster_of_0_1_0_keeps_every_byte_through_the_upgrade() {
    let Some(cluster) = unpack_fixture("0.1.0") else {
        return;
    };
    cluster.dev_up(&[]);
    cluster.ok(&["export-volume", "archive"]);
    check_every_byte(&cluster, 0).await;
    assert!(
        cluster
            .fails(&["resize-volume", "archive", "--size", "+4MiB"], 1)
            .contains("finish-upgrade")
    );
    let before = status(&cluster);
    assert_eq!(before["feature_level"], 1);
    assert!(
        before["upgrade_next"]
            .as_str()
            .unwrap()
            .contains("cluster finish-upgrade"),
        "{before:#}"
    );

    cluster.kill("witness-2");
    wait_for("witness-2 to be down", || {
        (status(&cluster)["members"][4]["up"] == false).then_some(())
    });
    assert!(
        cluster
            .fails(&["finish-upgrade"], 1)
            .contains("witness-2 cannot be confirmed")
    );
    cluster.start("witness-2");
    finish_upgrade(&cluster);
    assert!(cluster.ok(&["finish-upgrade"]).contains("already"));
    // These replicas have layout 3.
    for (volume, _) in fixture_images() {
        cluster.ok(&["resize-volume", volume, "--size", "+4MiB"]);
    }

    cluster.down();
    cluster.dev_up(&[]);
    assert_eq!(status(&cluster)["feature_level"], FeatureLevel::SUPPORTED.0);
    check_every_byte(&cluster, 4 * MIB).await;

    for (volume, _) in fixture_images() {
        cluster.wait_status_says(&format!("`cluster upgrade-volume {volume}`"));
        cluster.ok(&["upgrade-volume", volume]);
    }
    wait_for_layout_7(&cluster);
    check_every_byte(&cluster, 4 * MIB).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_crashed_cluster_of_0_3_0_keeps_every_byte_and_its_settings() {
    let Some(cluster) = unpack_fixture("0.3.0") else {
        return;
    };
    cluster.dev_up(&[]);
    cluster.ok(&["export-volume", "archive"]);
    check_every_byte(&cluster, 0).await;
    assert_eq!(status(&cluster)["feature_level"], 3);
    assert!(cluster.ok(&["set-cluster"]).contains("never"));
    assert!(
        cluster
            .ok(&["show-volume", "private", "--json"])
            .contains("iqn.2026-11.io.md99:reader")
    );
    convert_and_compare(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_crashed_cluster_of_0_4_0_keeps_every_byte_and_its_unfinished_import() {
    let Some(cluster) = unpack_fixture("0.4.0") else {
        return;
    };
    cluster.dev_up(&[]);
    cluster.ok(&["export-volume", "archive"]);
    check_every_byte(&cluster, 0).await;
    assert_eq!(status(&cluster)["feature_level"], 4);
    cluster.wait_status_says("unfinished import");
    convert_and_compare(&cluster).await;
    assert_eq!(status(&cluster)["feature_level"], FeatureLevel::SUPPORTED.0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_crashed_cluster_of_0_5_0_keeps_every_byte_and_its_backup_settings() {
    let Some(cluster) = unpack_fixture("0.5.0") else {
        return;
    };
    cluster.dev_up(&[]);
    cluster.ok(&["export-volume", "archive"]);
    check_every_byte(&cluster, 0).await;
    assert_eq!(status(&cluster)["feature_level"], 5);

    let day_ms = 24 * 3600 * 1000_u64;
    let verification =
        &cluster.json(&["list-repositories", "--json"])["repositories"][0]["verification"];
    assert_eq!(verification["read_all_every_ms"], 60 * day_ms);
    assert_eq!(verification["limit"], MIB);
    let backup = &cluster.json(&["show-volume", "private", "--json"])["backups"][0];
    assert!(backup["proven_unix_ms"].is_u64(), "{backup:#}");
    let standby = &cluster.json(&["show-volume", "spare", "--json"])["standby"];
    assert_eq!(standby["source"], "private");
    assert_eq!(standby["max_lag_ms"], 366 * day_ms);
    convert_and_compare(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_crashed_cluster_of_0_6_0_keeps_every_byte_and_its_background_share() {
    let Some(cluster) = unpack_fixture("0.6.0") else {
        return;
    };
    cluster.dev_up(&[]);
    cluster.ok(&["export-volume", "archive"]);
    check_every_byte(&cluster, 0).await;
    assert_eq!(status(&cluster)["feature_level"], 6);
    let settings = cluster.json(&["set-cluster", "--rebuild-limit", "none", "--json"]);
    assert_eq!(settings["background_share"], 60);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_crashed_cluster_of_0_7_0_keeps_every_byte_and_its_shutdown_wait() {
    let Some(cluster) = unpack_fixture("0.7.0") else {
        return;
    };
    cluster.dev_up(&[]);
    cluster.ok(&["export-volume", "archive"]);
    check_every_byte(&cluster, 0).await;
    assert_eq!(status(&cluster)["feature_level"], 7);
    let settings = cluster.json(&["set-cluster", "--rebuild-limit", "none", "--json"]);
    assert_eq!(settings["shutdown_wait_ms"], 7 * 60 * 1000);
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_that_are_only_in_the_logs_of_layout_5_are_read_offline_and_replayed() {
    let Some(cluster) = unpack_fixture("layout-5") else {
        return;
    };
    let mut expected = vec![1; MIB];
    for (byte, block, count) in [(2, 1, 3), (3, 2, 1), (4, 255, 1)] {
        expected[block * 4096..][..count * 4096].fill(byte);
    }
    let pool = cluster.home("node-1").join("pools/pool-1");
    let mut files = pool.read_dir().unwrap().map(|entry| entry.unwrap().path());
    let replica = files
        .find(|path| path.extension().is_some_and(|it| it == "replica"))
        .unwrap();
    let in_place = || std::fs::read(&replica).unwrap()[8 * MIB..9 * MIB].to_vec();
    assert!(in_place() == vec![1; MIB], "the writes are only in the log");

    assert!(
        read_offline(&cluster, &[]) == expected,
        "read-replicas applies the log"
    );

    cluster.dev_up(&[]);
    cluster.wait_in_sync("logged");
    cluster.verify("logged");
    assert!(
        in_place() == expected,
        "opening the replica applies the log"
    );
}

/// The same writes as in `tests/fixtures/make-cluster-layout-7`.
#[test]
fn a_crashed_cluster_of_layout_7_is_read_offline_and_replayed() {
    let image = |len: usize, writes: &[(u8, usize, usize)]| {
        let mut image = vec![0; len];
        for (byte, offset_kib, len_kib) in writes {
            image[offset_kib << 10..][..len_kib << 10].fill(*byte);
        }
        image
    };
    let one = vec![1; MIB];
    let db = image(MIB, &[(1, 0, 1024), (2, 4, 8)]);
    let writes = [
        (1, 0, 3584),
        (2, 3072, 4),
        (3, 4, 12),
        (4, 4092, 4),
        (5, 1024, 128),
    ];
    let logged = image(4 * MIB, &writes);
    let journaled = (0..130).map(|page| (6, page * 3072, 4));
    let deferred = (0..16).map(|page| (7, page * 3072 + 1024, 4));
    let scattered = image(390 * MIB, &journaled.chain(deferred).collect::<Vec<_>>());
    let Some(cluster) = unpack_fixture("layout-7") else {
        return;
    };
    assert_eq!(layouts(&cluster), [7].into());
    let compare = || {
        assert!(read_offline(&cluster, &["--volume=logged"]) == logged);
        assert!(read_offline(&cluster, &["--volume=scattered"]) == scattered);
        assert!(read_offline(&cluster, &["--volume=db"]) == db);
        assert!(read_offline(&cluster, &["--volume=db", "--snapshot=one"]) == one);
    };
    compare();
    cluster.dev_up(&[]);
    for volume in ["db", "logged", "scattered"] {
        cluster.wait_in_sync(volume);
        cluster.verify(volume);
    }
    cluster.down();
    compare();
}

/// The layouts of all replicas, as their superblocks have them. An unreadable one counts as 0.
fn layouts(cluster: &TestCluster) -> BTreeSet<u32> {
    let entries = |dir: std::path::PathBuf| dir.read_dir().unwrap().map(|it| it.unwrap().path());
    MEMBERS[..3]
        .iter()
        .flat_map(|node| entries(cluster.home(node).join("pools")))
        .flat_map(entries)
        .filter_map(|file| replica_path(&file))
        .map(|path| Label::read(&path).map_or(0, |label| label.superblock.version()))
        .collect()
}

/// Waits until every replica is converted, and `status` lists none as left.
pub fn wait_for_layout_7(cluster: &TestCluster) {
    wait_until("layout 7", || match layouts(cluster) {
        found if found == [7].into() => Ok(()),
        found => Err(format!("{found:?}")),
    });
    cluster.wait_status("no old layout", |status| {
        let mut findings = status["findings"].as_array().into_iter().flatten();
        findings.all(|finding| finding["code"] != "replica-old-layout")
    });
}

/// Finishes the upgrade while `tank` is open and `archive` is idle. Compares both after a restart,
/// and without the cluster.
async fn convert_and_compare(cluster: &TestCluster) {
    assert!(!layouts(cluster).contains(&7), "a rollback is possible");
    cluster.ok(&["unexport-volume", "archive"]);
    finish_upgrade(cluster);
    wait_for_layout_7(cluster);
    cluster.down();
    for (volume, image) in fixture_images() {
        assert!(
            read_offline(cluster, &["--volume", volume]) == image,
            "{volume}"
        );
    }
    cluster.dev_up(&[]);
    cluster.ok(&["export-volume", "archive"]);
    check_every_byte(cluster, 0).await;
}

/// The image that `read-replicas` makes of node-1's pools.
fn read_offline(cluster: &TestCluster, args: &[&str]) -> Vec<u8> {
    let image = cluster.dir().join("image");
    let pools = cluster.home("node-1").join("pools");
    let command = [
        "read-replicas",
        "--output",
        image.to_str().unwrap(),
        pools.to_str().unwrap(),
    ];
    cluster.ok(&[&command, args].concat());
    let contents = std::fs::read(&image).unwrap();
    std::fs::remove_file(image).unwrap();
    contents
}

/// Repeats the command until the leader has heard from every member.
pub fn finish_upgrade(cluster: &TestCluster) {
    wait_for("finish-upgrade", || {
        output(cluster.command(&["finish-upgrade"]))
            .status
            .success()
            .then_some(())
    });
}

#[test]
fn a_new_cluster_starts_at_the_highest_level() {
    let cluster = TestCluster::up(&["--nodes", "2", "--pools", "1", "--gateways", "0"]);
    assert_eq!(status(&cluster)["feature_level"], FeatureLevel::SUPPORTED.0);

    // Form it again, from the configuration files alone and with one member late.
    cluster.down();
    configure_members(&cluster);
    for member in ["node-1", "node-2", "witness-1"] {
        std::fs::remove_dir_all(cluster.home(member).join("state")).unwrap();
    }
    let level = || {
        serde_json::from_slice::<Value>(&output(cluster.command(&["status", "--json"])).stdout).ok()
    };
    cluster.start("node-1");
    cluster.start("node-2");
    assert_eq!(wait_for("a status", level)["feature_level"], 1);
    cluster.start("witness-1");
    wait_for("the level to rise", || {
        level().filter(|status| status["feature_level"] == FeatureLevel::SUPPORTED.0)
    });
}
