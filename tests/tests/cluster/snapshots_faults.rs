//! Snapshots while processes are down and replicas move, and on the data of earlier versions.

use serde_json::{Value, json};

use crate::snapshots::*;
use crate::support::*;
use crate::upgrade::{finish_upgrade, fixture_images, unpack_fixture, wait_for_layout_7};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_that_missed_snapshots_catches_up_and_serves_them_alone() {
    let cluster = TestCluster::up(&["--nodes", "2", "--witnesses", "1", "--pools", "2"]);
    run(
        &cluster,
        "create-volume db --size 4M --replicas 2 --stripes 1",
    );
    let mut db = Disk::open(&cluster, "db", vec![0; 4 * MIB]).await;
    db.write(1, 0, 3 * MIB).await;
    run(&cluster, "create-snapshot db --name deleted");
    db.write(2, 0, 2 * BLOCK).await;

    cluster.kill("node-2");
    let mut snapshots = Vec::new();
    for (seed, name) in [(3, "one"), (4, "two")] {
        db.write(seed, usize::from(seed) * BLOCK, MIB / 2).await;
        db.discard(2 * MIB + usize::from(seed) * BLOCK, BLOCK).await;
        run(&cluster, &format!("create-snapshot db --name {name}"));
        snapshots.push((format!("db@{name}"), db.image.clone()));
    }
    run(&cluster, "delete-snapshot db@deleted");
    db.write(5, 0, MIB / 4).await;
    cluster.start("node-2");
    cluster.wait_in_sync("db");
    cluster.verify("db");

    let check_snapshots = || {
        for (name, image) in snapshots.iter() {
            assert_same(name, &exported(&cluster, name), image);
        }
    };
    cluster.kill("node-1");
    check_snapshots();
    db.check().await;

    // The move copies from the replica that has caught up, and keeps its blocks shared.
    let frees = || {
        run_json(&cluster, "list-snapshots db")["snapshots"][0]["frees_bytes"]
            .as_u64()
            .unwrap()
    };
    let before = frees();
    cluster.start("node-1");
    cluster.wait_in_sync("db");
    let replicas = cluster.volume("db")["mirrors"][0]["replicas"].clone();
    let replica = replicas
        .as_array()
        .unwrap()
        .iter()
        .find(|replica| replica["node"] == 1)
        .unwrap();
    let other = if replica["pool"] == "pool-1" {
        "pool-2"
    } else {
        "pool-1"
    };
    run(
        &cluster,
        &format!("move-replica db --from node-1 --to node-1/{other}"),
    );
    cluster.kill("node-2");
    check_snapshots();
    assert_eq!(frees(), before);
    db.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn discard_of_a_whole_clone_stores_only_the_blocks_that_held_data() {
    let cluster = TestCluster::one_node(&[]);
    run(
        &cluster,
        "create-volume template --size 12M --replicas 1 --stripes 2",
    );
    let mut template = Disk::open(&cluster, "template", vec![0; 12 * MIB]).await;
    template.write(1, MIB, 2 * BLOCK).await;
    run(&cluster, "create-snapshot template --name v1");
    run(&cluster, "clone-volume template@v1 guest --size 16M");
    let mut guest = Disk::open(
        &cluster,
        "guest",
        [template.close().await, vec![0; 4 * MIB]].concat(),
    )
    .await;
    guest.write(2, 5 * MIB, BLOCK).await;
    guest.write(3, 14 * MIB, BLOCK).await;
    run(&cluster, "create-snapshot guest --name before");
    guest.check().await;
    let before = guest.image.clone();

    guest.discard(0, 16 * MIB).await;
    run(&cluster, "create-snapshot guest --name after");
    let changes = run_json(&cluster, "list-changes guest@before guest@after");
    let ranges = changes["ranges"]
        .as_array()
        .unwrap()
        .iter()
        .map(|it| json!([it["offset"], it["length"]]));
    assert_eq!(
        ranges.collect::<Value>(),
        json!([[MIB, 2 * BLOCK], [5 * MIB, BLOCK], [14 * MIB, BLOCK]])
    );
    run(&cluster, "flatten-volume guest");
    guest.close().await;
    assert_same("guest@before", &exported(&cluster, "guest@before"), &before);
}

#[test]
fn commands_need_no_gateway() {
    let cluster = TestCluster::one_node(&["--gateways", "0"]);
    let script = r#"
        head -c 1M /dev/urandom >one; head -c 1M /dev/urandom >two
        cluster import-image one db --replicas 1 --stripes 1 --no-export
        cluster create-snapshot db --name one
        cluster import-image two db --yes
        cluster rollback-volume db@one --save-as two
        cluster export-image db - | cmp - one
        cluster clone-volume db@two copy --no-export
        cluster flatten-volume copy
        cluster delete-snapshot db@one
        cluster delete-volume db --with-snapshots --yes
        cluster export-image copy - | cmp - two"#;
    crate::encryption::shell(&cluster, script);
}

async fn snapshot_after_upgrade(version: &str, has_layout_3: bool) {
    let Some(cluster) = unpack_fixture(version) else {
        return;
    };
    cluster.dev_up(&[]);
    refused(
        &cluster,
        "create-snapshot tank",
        "needs-upgrade",
        "finish-upgrade",
    );
    finish_upgrade(&cluster);
    cluster.wait_in_sync("tank");
    let [_, (name, image)] = fixture_images();
    let mut tank = Disk::open(&cluster, name, image.clone()).await;
    if has_layout_3 {
        refused(
            &cluster,
            "create-snapshot tank",
            "needs-upgrade",
            "cluster upgrade-volume tank",
        );
        assert_eq!(run_json(&cluster, "upgrade-volume tank")["replicas"], 6);
    }
    assert_eq!(run_json(&cluster, "upgrade-volume tank")["replicas"], 0);
    run(&cluster, "create-snapshot tank --name upgraded");
    tank.write(1, MIB, MIB).await;
    tank.close().await;
    assert_same(
        "tank@upgraded",
        &exported(&cluster, "tank@upgraded"),
        &image,
    );
    cluster.verify(name);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn volume_of_0_1_0_is_snapshotted_after_one_online_command() {
    snapshot_after_upgrade("0.1.0", true).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn volume_of_0_3_0_is_snapshotted_in_place() {
    snapshot_after_upgrade("0.3.0", false).await;
}

/// The same writes as in `tests/fixtures/make-cluster-layout-6`.
#[test]
fn crashed_cluster_of_layout_6_keeps_its_snapshots_and_its_clone() {
    let written = |base: &[u8], writes: &[(u8, usize, usize)]| {
        let mut image = base.to_vec();
        for (byte, offset_kib, len_kib) in writes {
            image[offset_kib << 10..][..len_kib << 10].fill(*byte);
        }
        image
    };
    let one = written(&vec![0; 2 * MIB], &[(1, 0, 1536)]);
    let two = written(&one, &[(2, 4, 8), (0, 64, 64)]);
    let three = written(&two, &[(3, 8, 8)]);
    let copy = written(&two, &[(4, 0, 8), (0, 128, 64)]);
    let db = written(&one, &[(5, 1532, 8)]);

    let Some(cluster) = unpack_fixture("layout-6") else {
        return;
    };
    cluster.dev_up(&[]);
    let compare = || {
        for volume in ["db", "copy"] {
            cluster.wait_in_sync(volume);
            cluster.verify(volume);
        }
        for (source, image) in [
            ("db@one", &one),
            ("db@two", &two),
            ("db@three", &three),
            ("copy", &copy),
            ("db", &db),
        ] {
            assert_same(source, &exported(&cluster, source), image);
        }
    };
    compare();
    finish_upgrade(&cluster);
    wait_for_layout_7(&cluster);
    cluster.down();
    cluster.dev_up(&[]);
    compare();
    refused(
        &cluster,
        "delete-snapshot db@one",
        "wrong-state",
        "is locked",
    );
}
