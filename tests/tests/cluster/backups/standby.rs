//! Two clusters that share only a repository.

use super::*;
use crate::resize::moves::add_spare_pool;

/// Checks the volume's contents, and changes them.
async fn check_and_write(cluster: &TestCluster, volume: &str, image: Vec<u8>, seed: u8) -> Vec<u8> {
    let mut disk = Disk::open(cluster, volume, image).await;
    disk.check().await;
    disk.write(seed, usize::from(seed) * MIB / 4 + 512, MIB / 8)
        .await;
    disk.discard(2 * MIB + usize::from(seed) * MIB / 4, MIB / 4)
        .await;
    disk.close().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn switch_and_switch_back_lose_no_write_and_a_forced_promotion_has_the_last_backup() {
    let east = TestCluster::one_node(&[]);
    let west = TestCluster::one_node(&[]);
    let files = Files::new();
    let mut db = image(1, 4 * MIB, BLOCK);
    let mut log = image(2, 4 * MIB, BLOCK);
    files.import(&east, &db, "db --replicas 1");
    files.import(&east, &log, "log --replicas 1");
    for cluster in [&east, &west] {
        run(
            cluster,
            &format!("add-repository shared {}", files.repository()),
        );
    }
    run(&east, "backup-volume db log --to shared");
    run(&west, "follow-volume shared/db db shared/log log");
    refused(&west, "export-volume db", "wrong-state", "standby");
    refused(
        &west,
        "promote-volume db",
        "needs-confirmation",
        "demote-volume",
    );
    // A refused command leaves both sides as they were.
    refused(
        &west,
        "promote-volume db --force --gateway typo",
        "not-found",
        "typo",
    );
    refused(
        &east,
        "follow-volume shared/db db shared/log new --force --replicas 3",
        "no-space",
        "",
    );
    assert_eq!(run_json(&east, "show-volume db")["export"], "gateway-1");
    run(&west, "set-standby log --max-lag 1h");
    assert_eq!(
        run_json(&west, "status")["standbys"][0]["max_lag_ms"],
        3_600_000
    );

    for (seed, primary, standby) in [(1, &east, &west), (2, &west, &east)] {
        db.resize(db.len() + MIB, 0);
        run(primary, &format!("resize-volume db --size {}", db.len()));
        db = check_and_write(primary, "db", db, seed).await;
        log = check_and_write(primary, "log", log, seed + 2).await;
        run(primary, "demote-volume db log");
        run(standby, "promote-volume db");
        refused(primary, "export-volume log", "wrong-state", "standby");
    }

    db = check_and_write(&east, "db", db, 5).await;
    run(&east, "backup-volume db log --to shared");
    check_and_write(&east, "db", db.clone(), 6).await;
    drop(east);
    refused(&west, "promote-volume db", "needs-confirmation", "--force");
    run(&west, "promote-volume db --force");
    Disk::open(&west, "db", db).await.close().await;
    Disk::open(&west, "log", log).await.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn superseded_primary_stops_publishing_and_fails_back_with_its_writes_in_a_snapshot() {
    let east = TestCluster::one_node(&[]);
    let west = TestCluster::one_node(&[]);
    let files = Files::new();
    let data = image(1, 4 * MIB, BLOCK);
    files.import(&east, &data, "db --replicas 1");
    for cluster in [&east, &west] {
        run(
            cluster,
            &format!("add-repository shared {}", files.repository()),
        );
    }
    run(&east, "backup-volume db --to shared");
    run(&west, "follow-volume shared/db db");
    run(&west, "promote-volume db --force");
    let stranded = check_and_write(&east, "db", data.clone(), 1).await;
    let current = check_and_write(&west, "db", data, 2).await;
    let said = output(east.command(&["backup-volume", "db", "--to", "shared"]));
    says(&stderr(&said), &["has been promoted"]);
    east.wait_status("the finding", |status| {
        status.to_string().contains("volume-superseded")
    });

    run(&west, "demote-volume db");
    run(&east, "follow-volume shared/db db");
    run(&east, "promote-volume db");
    Disk::open(&east, "db", current).await.close().await;
    let saved = snapshot_names(&east, "db")
        .into_iter()
        .find(|name| name.starts_with("before-follow"))
        .unwrap();
    assert_same(&saved, &exported(&east, &format!("db@{saved}")), &stranded);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forced_promotion_warns_of_a_primary_that_was_restored_under_its_name() {
    let cluster = TestCluster::one_node(&[]);
    let files = Files::new();
    files.import(&cluster, &image(1, 4 * MIB, BLOCK), "db --replicas 1");
    run(
        &cluster,
        &format!("add-repository shared {}", files.repository()),
    );
    run(&cluster, "backup-volume db --to shared");
    run(&cluster, "follow-volume shared/db copy");
    run(&cluster, "delete-volume db --with-snapshots --yes");
    run(&cluster, "restore-volume shared/db@latest db");
    run(&cluster, "backup-volume db --to shared");
    cluster.wait_status("the finding", |status| {
        status.to_string().contains("such as a restored copy")
    });
    let said = output(cluster.command(&["promote-volume", "copy", "--force"]));
    assert!(said.status.success(), "{}", stderr(&said));
    says(&stderr(&said), &["such as a restored copy"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn primary_takes_its_role_back_from_a_discarded_promotion() {
    let cluster = TestCluster::one_node(&[]);
    let files = Files::new();
    let data = image(1, 4 * MIB, BLOCK);
    files.import(&cluster, &data, "db --replicas 1");
    run(
        &cluster,
        &format!("add-repository shared {}", files.repository()),
    );
    run(&cluster, "backup-volume db --to shared");
    run(&cluster, "follow-volume shared/db trial");
    run(&cluster, "promote-volume trial --force");
    wait_backed_up(&cluster).await;
    run(&cluster, "delete-volume trial --with-snapshots --yes");
    let data = check_and_write(&cluster, "db", data, 1).await;
    refused(
        &cluster,
        "backup-volume db --to shared",
        "wrong-state",
        "force the promotion of db",
    );
    refused(
        &cluster,
        "promote-volume db",
        "needs-confirmation",
        "another copy has been promoted",
    );
    run(&cluster, "promote-volume db --force");
    run(&cluster, "backup-volume db --to shared");
    refused(
        &cluster,
        "follow-volume shared/db db",
        "needs-confirmation",
        "is the primary",
    );
    Disk::open(&cluster, "db", data).await.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn standby_that_moves_to_grow_is_not_failing_and_is_promoted_with_the_newest_backup() {
    let cluster = TestCluster::one_node(&["--pool-size", "256MiB"]);
    let files = Files::new();
    files.import(&cluster, &vec![7; 48 * MIB], "db --replicas 1");
    run(
        &cluster,
        &format!("add-repository shared {}", files.repository()),
    );
    run(&cluster, "backup-volume db --to shared");
    run(&cluster, "follow-volume shared/db copy");
    run(&cluster, "set-cluster --rebuild-limit 1MiB");
    run(&cluster, "resize-volume db --size 160MiB");
    run(&cluster, "backup-volume db --to shared");
    let wait_listed = |words: &str| {
        wait_for(words, || {
            run(&cluster, "list-jobs").contains(words).then_some(())
        });
    };
    wait_listed("the largest size that fits");

    add_spare_pool(&cluster, "node-1", "256MiB");
    wait_listed("job resize:copy is moving replicas");
    refused(
        &cluster,
        "cancel-job resize:copy",
        "wrong-state",
        "cannot be cancelled",
    );
    says(
        &run(&cluster, "resize-volume copy --size 48MiB --dry-run"),
        &["160 MiB would be withdrawn", "already has 48 MiB"],
    );
    run(&cluster, "set-cluster --rebuild-limit none");
    run(&cluster, "promote-volume copy --force");
    assert_same(
        "the copy",
        &exported(&cluster, "copy"),
        &exported(&cluster, "db"),
    );
}
