//! The trash and the space that volumes use, on real pools.

use crate::encryption::shell;
use crate::snapshots::{Disk, MIB, assert_same, exported, refused, run, run_json};
use crate::support::{TestCluster, wait_until};

/// The former names of the volumes in the trash, oldest first.
fn trash(cluster: &TestCluster) -> Vec<String> {
    let list = run_json(cluster, "list-trash");
    list["volumes"]
        .as_array()
        .unwrap()
        .iter()
        .map(|entry| entry["name"].as_str().unwrap().to_owned())
        .collect()
}

/// Waits until the only volume reports at least `least` bytes under `key`, and returns the figure.
fn wait_space(cluster: &TestCluster, key: &str, least: usize) -> usize {
    wait_until(key, || {
        let found = run_json(cluster, "list-volumes")["volumes"][0][key].as_u64();
        found
            .map(|bytes| bytes as usize)
            .filter(|bytes| *bytes >= least)
            .ok_or(format!("{found:?}"))
    })
}

fn wait_event(cluster: &TestCluster, words: &str) {
    wait_until(words, || {
        let events = run(cluster, "events");
        if events.contains(words) {
            Ok(())
        } else {
            Err(events)
        }
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn trash_keeps_data_and_snapshots_until_their_room_is_needed() {
    let cluster = TestCluster::one_node(&["--pool-size", "256MiB"]);
    run(&cluster, "set-cluster --trash 1h");
    run(
        &cluster,
        "create-volume db --size 32MiB --replicas 1 --stripes 1",
    );
    let mut disk = Disk::open(&cluster, "db", vec![0; 32 * MIB]).await;
    disk.write(1, 0, 4 * MIB).await;
    let frozen = disk.image.clone();
    run(&cluster, "create-snapshot db --name first");
    disk.write(2, MIB, MIB).await;
    let current = disk.close().await;
    // The write log takes another 4 MiB.
    assert!(
        wait_space(&cluster, "used_bytes", 8 * MIB) < 32 * MIB,
        "unwritten blocks take no space"
    );
    wait_space(&cluster, "snapshot_bytes", 1);

    run(&cluster, "delete-volume db --with-snapshots --yes");
    run(
        &cluster,
        "create-volume db --size 8MiB --replicas 1 --stripes 1 --no-export",
    );
    refused(&cluster, "undelete-volume db", "already-exists", "new name");
    run(&cluster, "undelete-volume db --new-name old");
    assert_same("the volume", &exported(&cluster, "old"), &current);
    assert_same("its snapshot", &exported(&cluster, "old@first"), &frozen);

    run(&cluster, "delete-volume db --yes");
    run(&cluster, "delete-volume old --with-snapshots --yes");
    assert_eq!(trash(&cluster), ["db", "old"]);
    run(
        &cluster,
        "create-volume big --size 224MiB --replicas 1 --stripes 1",
    );
    assert_eq!(trash(&cluster), ["old"]);
    let resized = run_json(&cluster, "resize-volume big --size 256MiB");
    assert_eq!(resized["purged_from_trash"][0], "old");
    assert!(trash(&cluster).is_empty());
    wait_event(&cluster, "deleted volume old was purged from the trash");
    cluster.wait_health("HEALTHY");
}

#[test]
fn only_a_command_that_needs_the_room_destroys_a_recoverable_volume() {
    let cluster = TestCluster::one_node(&["--pool-size", "256MiB"]);
    let script = r#"
        create() { cluster create-volume "$1" --size "$2" --replicas 1 --stripes 1; }
        cluster set-cluster --trash 1h
        create db 32MiB
        cluster add-repository nas "$PWD/nas" --no-key
        cluster backup-volume db --to nas
        create small 8MiB
        create large 200MiB
        cluster delete-volume small --yes
        cluster delete-volume large --yes
        refused "never purges the trash" cluster drill restore db
        create new 64MiB 2>&1 | grep "purged from the trash.*: large$"

        cluster set-volume db --protect on
        url=$(cluster show-volume db | grep -o 'iscsi://[^ ]*' | tail -n 1)
        refused protected cluster bench --url "$url" --yes --shape seqwrite
        cluster bench --url "$url" --yes --shape seqread --total 1MiB --json | grep '"filled": false'
        refused protected cluster remove-node node-1 --force --yes"#;
    shell(&cluster, script);
    assert_eq!(trash(&cluster), ["small"]);
}

#[test]
fn drain_moves_the_trash_before_its_node_can_be_removed() {
    let cluster = TestCluster::three_nodes(&[]);
    let script = r#"
        cluster set-cluster --trash 1h
        head -c 1M /dev/urandom >data
        cluster import-image data db --replicas 1 --stripes 1
        node=$(cluster show-volume db | grep -o 'node-[0-9]' | tail -n 1)
        cluster delete-volume db --yes
        refused "in the trash" cluster remove-node "$node"
        cluster drain-node "$node" | grep "is empty"
        cluster remove-node "$node"
        cluster undelete-volume db
        cluster export-image db copy
        cmp data copy"#;
    shell(&cluster, script);
}
