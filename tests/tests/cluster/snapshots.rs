//! Snapshots, clones and rollback as users meet them. `snapshots_faults` has lost nodes, moves and
//! upgrades.

use std::path::PathBuf;

use bytes::Bytes;
use client::initiator::Session;
use serde_json::{Value, json};
use tokio::task::JoinSet;

use crate::encryption::{login, login_at, shell};
use crate::support::*;

pub const BLOCK: usize = 4096;
pub const MIB: usize = 1 << 20;

/// Runs a command, given as words, that must succeed.
#[track_caller]
pub fn run(cluster: &TestCluster, line: &str) -> String {
    cluster.ok(&line.split(' ').collect::<Vec<_>>())
}

#[track_caller]
pub fn run_json(cluster: &TestCluster, line: &str) -> Value {
    serde_json::from_str(&run(cluster, &format!("{line} --json"))).unwrap()
}

/// Asserts that a command fails with this code, and that its error contains `words`.
#[track_caller]
pub fn refused(cluster: &TestCluster, line: &str, code: &str, words: &str) {
    let output = output(cluster.command(&line.split(' ').chain(["--json"]).collect::<Vec<_>>()));
    let document: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
    assert_eq!(
        document["error"]["code"],
        code,
        "{line}: {}{}",
        stdout(&output),
        stderr(&output)
    );
    says(&stderr(&output), &[words]);
}

pub fn snapshot_names(cluster: &TestCluster, volume: &str) -> Vec<String> {
    let list = run_json(cluster, &format!("list-snapshots {volume} --no-space"));
    let complete = list["snapshots"]
        .as_array()
        .unwrap()
        .iter()
        .filter(|it| it["pending"] == false);
    complete
        .map(|it| it["name"].as_str().unwrap().to_owned())
        .collect()
}

/// The contents of a snapshot, or of a volume without initiators.
#[track_caller]
pub fn exported(cluster: &TestCluster, source: &str) -> Vec<u8> {
    let output = output(cluster.command(&["export-image", source, "-"]));
    assert!(
        output.status.success(),
        "export-image {source}: {}",
        stderr(&output)
    );
    output.stdout
}

#[track_caller]
pub fn assert_same(what: &str, found: &[u8], expected: &[u8]) {
    assert_eq!(found.len(), expected.len(), "the size of {what}");
    let differing = found
        .chunks(BLOCK)
        .zip(expected.chunks(BLOCK))
        .position(|(a, b)| a != b);
    assert_eq!(differing, None, "the first wrong block of {what}");
}

/// An iSCSI session, and what its volume must contain.
pub struct Disk {
    name: String,
    session: Session,
    pub image: Vec<u8>,
}

impl Disk {
    pub async fn open(cluster: &TestCluster, name: &str, image: Vec<u8>) -> Self {
        Self::over(login(cluster, name).await, name, image).await
    }

    async fn over(session: Session, name: &str, image: Vec<u8>) -> Self {
        session.test_unit_ready().await.ok(); // Clears a pending unit attention.
        Self {
            name: name.to_owned(),
            session,
            image,
        }
    }

    /// Writes bytes that depend on `seed` and on their position.
    pub async fn write(&mut self, seed: u8, offset: usize, len: usize) {
        for (at, sector) in (offset..)
            .step_by(512)
            .zip(self.image[offset..offset + len].chunks_mut(512))
        {
            sector.fill(seed);
            sector[..8].copy_from_slice(&(at as u64).to_le_bytes());
        }
        for (at, piece) in (offset..)
            .step_by(MIB / 4)
            .zip(self.image[offset..offset + len].chunks(MIB / 4))
        {
            self.session
                .write(at as u64 / 512, Bytes::copy_from_slice(piece), false)
                .await
                .unwrap();
        }
    }

    pub async fn discard(&mut self, offset: usize, len: usize) {
        self.image[offset..offset + len].fill(0);
        self.session
            .unmap(offset as u64 / 512, len as u32 / 512)
            .await
            .unwrap();
    }

    pub async fn check(&self) {
        let mut found = Vec::new();
        for piece in self.image.chunks(MIB / 4) {
            // Copying byte by byte would keep a hundred sessions from answering their pings.
            let read = self
                .session
                .read(found.len() as u64 / 512, piece.len() as u32 / 512)
                .await
                .unwrap();
            found.extend_from_slice(&read[..]);
        }
        assert_same(&self.name, &found, &self.image);
    }

    /// Checks every byte, logs out, and returns the contents.
    pub async fn close(self) -> Vec<u8> {
        self.check().await;
        self.session.logout().await.unwrap();
        self.image
    }
}

/// The files with this extension in the pools of all nodes.
pub fn pool_files(cluster: &TestCluster, extension: &str) -> Vec<PathBuf> {
    let entries = |dir: PathBuf| {
        dir.read_dir()
            .into_iter()
            .flatten()
            .flatten()
            .map(|entry| entry.path())
    };
    let pools = entries(cluster.dir().to_owned()).flat_map(|part| entries(part.join("pools")));
    pools
        .flat_map(entries)
        .filter(|path| path.extension().is_some_and(|it| it == extension))
        .collect()
}

#[track_caller]
fn wait_no_files(cluster: &TestCluster, extension: &str) {
    wait_until(&format!("every {extension} file to be removed"), || {
        let left = pool_files(cluster, extension);
        if left.is_empty() {
            Ok(())
        } else {
            Err(format!("{left:?}"))
        }
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshots_keep_their_data_through_rollback_clone_flatten_and_deletion() {
    let cluster = TestCluster::three_nodes(&["--tls"]);
    run(&cluster, "create-volume db --size 8M --stripes 2");
    run(&cluster, "allow-initiator db iqn.2026-11.io.md99:initiator");
    let mut db = Disk::open(&cluster, "db", vec![0; 8 * MIB]).await;
    db.write(1, 0, 3 * MIB).await;
    run(&cluster, "create-snapshot db --name monday");
    let monday = db.image.clone();
    db.write(2, BLOCK + 512, 1024).await;
    db.discard(MIB, 2 * BLOCK).await;
    db.write(3, 6 * MIB, BLOCK).await;
    run(&cluster, "create-snapshot db --name tuesday");
    let tuesday = db.image.clone();
    db.write(4, 2 * MIB, 2 * MIB).await;
    assert_same("db@monday", &exported(&cluster, "db@monday"), &monday);
    assert_same("db@tuesday", &exported(&cluster, "db@tuesday"), &tuesday);

    let changes = run_json(&cluster, "list-changes db@monday db@tuesday");
    let extents = changes["ranges"]
        .as_array()
        .unwrap()
        .iter()
        .map(|it| json!([it["offset"], it["length"]]));
    assert_eq!(
        extents.collect::<Value>(),
        json!([[BLOCK, BLOCK], [MIB, 2 * BLOCK], [6 * MIB, BLOCK]])
    );
    // Three blocks belong to Monday alone, and each is on three replicas.
    let list = run_json(&cluster, "list-snapshots db");
    assert_eq!(
        list["snapshots"][0]["frees_bytes"],
        3 * 3 * BLOCK,
        "{list:#}"
    );

    refused(
        &cluster,
        "rollback-volume db@monday",
        "in-use",
        "is logged in",
    );
    let latest = db.close().await;
    let saved = run_json(&cluster, "rollback-volume db@monday")["saved_as"]
        .as_str()
        .unwrap()
        .to_owned();
    let mut db = Disk::open(&cluster, "db", monday.clone()).await;
    db.write(5, 0, BLOCK).await;
    db.close().await;
    assert_same("db@tuesday", &exported(&cluster, "db@tuesday"), &tuesday);
    run(
        &cluster,
        &format!("rollback-volume db@{saved} --save-as undone"),
    );
    let db = Disk::open(&cluster, "db", latest).await;
    db.check().await;

    run(&cluster, "clone-volume db@tuesday vm --size 10M");
    run(&cluster, "allow-initiator vm iqn.2026-11.io.md99:initiator");
    let mut vm = Disk::open(&cluster, "vm", [tuesday, vec![0; 2 * MIB]].concat()).await;
    vm.write(6, 512, 512).await;
    vm.discard(2 * MIB, BLOCK).await;
    vm.write(7, 9 * MIB, BLOCK).await;
    vm.check().await;
    assert_eq!(
        run_json(&cluster, "list-snapshots db --no-space")["snapshots"][1]["clones"],
        json!(["vm"])
    );
    says(&run(&cluster, "show-volume vm"), &["db@tuesday"]);
    run(&cluster, "flatten-volume vm");

    for name in snapshot_names(&cluster, "db") {
        run(&cluster, &format!("delete-snapshot db@{name}"));
    }
    wait_no_files(&cluster, "area");
    db.close().await;
    cluster.verify("db");
    run(&cluster, "delete-volume db --yes");
    vm.close().await;
    cluster.verify("vm");
}

#[test]
fn qemu_sees_the_origin_through_a_clone_and_its_holes() {
    if !have("qemu-img") {
        return;
    }
    let cluster = TestCluster::one_node(&[]);
    let script = r#"
        head -c 1M /dev/urandom >image; truncate -s 8M image
        cluster import-image image template --replicas 1 --stripes 2 --no-export
        cluster create-snapshot template --name v1
        url=$(cluster clone-volume template@v1 vm | sed -n 's/^URL *//p')
        qemu-img compare -f raw -F raw image "$url"
        for disk in image "$url"; do qemu-io -f raw -c 'write -P 7 4M 4k' -c 'write -z 64k 64k' "$disk"; done
        cluster create-snapshot vm --name v2
        url=$(cluster clone-volume vm@v2 nested | sed -n 's/^URL *//p')
        qemu-img convert -f raw -O raw "$url" copy; cmp image copy"#;
    shell(&cluster, script);
}

#[test]
fn bad_input_is_refused_and_changes_nothing() {
    let cluster = TestCluster::one_node(&[]);
    for name in ["db", "logs"] {
        run(
            &cluster,
            &format!("create-volume {name} --size 2M --replicas 1 --stripes 1"),
        );
    }
    run(&cluster, "create-snapshot db --name one --keep-until 1h");
    run(&cluster, "create-snapshot logs --name two");
    let state = || {
        let volumes = run_json(&cluster, "list-volumes");
        let exports = volumes["volumes"]
            .as_array()
            .unwrap()
            .iter()
            .map(|it| json!([it["name"], it["session"]]));
        (
            exports.collect::<Value>(),
            run_json(&cluster, "list-snapshots --no-space"),
        )
    };
    let before = state();
    for (line, code, words) in [
        (
            "create-snapshot db missing",
            "not-found",
            "no volume missing",
        ),
        (
            "create-snapshot logs db --name one",
            "already-exists",
            "db@one",
        ),
        ("create-snapshot db db", "usage", "twice"),
        ("create-snapshot db --name a/b", "usage", "letters"),
        (
            "create-snapshot db --keep-until 2001-01-01",
            "usage",
            "past",
        ),
        (
            "create-snapshot db --freeze",
            "wrong-state",
            "no file system",
        ),
        ("delete-snapshot db", "usage", "VOLUME@NAME"),
        ("delete-snapshot db@two", "not-found", "list-snapshots db"),
        ("delete-snapshot db@one", "wrong-state", "is locked"),
        (
            "lock-snapshot db@one --keep-until 1m",
            "wrong-state",
            "extended",
        ),
        ("rollback-volume db@two", "not-found", "db@two"),
        (
            "rollback-volume db@one --save-as one",
            "already-exists",
            "db@one",
        ),
        ("clone-volume db@one small --size 1M", "invalid", "smaller"),
        ("clone-volume db@one logs", "already-exists", "logs"),
        ("clone-volume db@two vm", "not-found", "db@two"),
        ("flatten-volume db", "wrong-state", "not a clone"),
        ("set-schedule db --every 1h", "usage", "--keep"),
        (
            "set-schedule db missing --every 1h --keep-last 1",
            "not-found",
            "missing",
        ),
        (
            "delete-volume logs --yes",
            "needs-confirmation",
            "--with-snapshots",
        ),
        (
            "delete-volume db --yes --with-snapshots",
            "wrong-state",
            "is locked",
        ),
    ] {
        refused(&cluster, line, code, words);
    }
    assert_eq!(state(), before);
    run(&cluster, "lock-snapshot db@one --keep-until 2h");

    let mut origin = "logs".to_owned();
    for depth in 1..=proto::catalogue::MAX_ORIGINS {
        run(
            &cluster,
            &format!("clone-volume {origin}@two clone-{depth} --no-export"),
        );
        origin = format!("clone-{depth}");
        run(&cluster, &format!("create-snapshot {origin} --name two"));
    }
    refused(
        &cluster,
        &format!("clone-volume {origin}@two deep"),
        "invalid",
        "flatten",
    );
}

/// The writer numbers its writes, and alternates between the volumes. At any moment, `db` is level
/// with `logs` or one behind.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn group_snapshot_under_load_is_one_moment() {
    const SNAPSHOTS: usize = 4;
    let cluster = TestCluster::one_node(&["--gateways", "2"]);
    let mut sessions = Vec::new();
    for (name, gateway) in [("logs", "gateway-1"), ("db", "gateway-2")] {
        run(
            &cluster,
            &format!("create-volume {name} --size 1M --replicas 1 --stripes 2 --gateway {gateway}"),
        );
        sessions.push(
            Disk::over(login_at(&cluster, gateway, name).await, name, Vec::new())
                .await
                .session,
        );
    }
    let writer = tokio::spawn(async move {
        for number in 1..=u32::MAX {
            let block = Bytes::from(number.to_le_bytes().repeat(BLOCK / 4));
            for session in &sessions {
                session
                    .write(u64::from(number % 4) * 512, block.clone(), false)
                    .await
                    .unwrap();
            }
        }
    });
    for index in 0..SNAPSHOTS {
        run(
            &cluster,
            &format!("create-snapshot db logs --name s{index}"),
        );
    }
    writer.abort();
    assert!(writer.await.unwrap_err().is_cancelled());
    let newest = |snapshot: String| {
        let image = exported(&cluster, &snapshot);
        image
            .chunks(BLOCK)
            .map(|block| u32::from_le_bytes(block[..4].try_into().unwrap()))
            .max()
            .unwrap()
    };
    let moments: Vec<_> = (0..SNAPSHOTS)
        .map(|at| ["logs", "db"].map(|it| newest(format!("{it}@s{at}"))))
        .collect();
    assert!(
        moments
            .iter()
            .all(|[logs, db]| logs == db || *logs == db + 1),
        "{moments:?}"
    );
    assert!(
        moments[0] < moments[SNAPSHOTS - 1],
        "the load ran: {moments:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn encrypted_volume_with_two_gateways_rolls_back_across_a_resize() {
    let cluster = TestCluster::one_node(&["--gateways", "2"]);
    let script = "head -c 32 /dev/urandom >key; chmod 600 key
        cluster create-volume db --size 2M --replicas 1 --stripes 2 --chunk-size 256KiB --gateway gateway-1 --gateway gateway-2 --key-file key";
    shell(&cluster, script);
    let mut db = Disk::over(
        login_at(&cluster, "gateway-2", "db").await,
        "db",
        vec![0; 2 * MIB],
    )
    .await;
    db.write(1, 0, 2 * MIB).await;
    run(&cluster, "create-snapshot db --name small");
    let small = db.image.clone();
    refused(
        &cluster,
        "rollback-volume db@small",
        "in-use",
        "is logged in",
    );
    db.close().await;

    run(&cluster, "resize-volume db --size 4M");
    let grown = [small.clone(), vec![0; 2 * MIB]].concat();
    let mut db = Disk::open(&cluster, "db", grown.clone()).await;
    db.write(2, MIB, 2 * MIB).await;
    db.close().await;
    run(&cluster, "rollback-volume db@small");
    Disk::over(login_at(&cluster, "gateway-2", "db").await, "db", grown)
        .await
        .close()
        .await;

    shell(
        &cluster,
        "cluster lock-volume db; cluster create-snapshot db --name locked",
    );
    shell(
        &cluster,
        "cluster clone-volume db@small copy --gateway gateway-1 --key-file key",
    );
    let mut copy = Disk::open(&cluster, "copy", small).await;
    copy.write(3, 512, 512).await;
    copy.close().await;
}

#[test]
fn schedule_keeps_its_newest_snapshot_and_spares_the_others() {
    let cluster = TestCluster::one_node(&[]);
    run(
        &cluster,
        "create-volume db --size 1M --replicas 1 --stripes 1",
    );
    run(&cluster, "create-snapshot db --name manual");
    run(&cluster, "set-schedule db --every 10s --keep-last 1");
    says(&run(&cluster, "show-volume db"), &["every 10 s"]);
    let first = wait_for("a scheduled snapshot", || {
        snapshot_names(&cluster, "db").get(1).cloned()
    });
    let kept = wait_for("it to expire", || {
        Some(snapshot_names(&cluster, "db"))
            .filter(|names| !names.contains(&first) && names.len() == 2)
    });
    assert_eq!(kept[0], "manual");
    let listed = &cluster.json(&["list-schedules", "--json"])["schedules"][0];
    assert!(
        listed["volume"] == "db" && listed["schedule"]["every_ms"] == 10_000,
        "{listed}"
    );
    run(&cluster, "set-schedule db --off");
    assert_eq!(cluster.ok(&["list-schedules"]).lines().count(), 1);
    assert!(!run(&cluster, "show-volume db").contains("every"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hundred_clones_read_correctly_at_once_and_deleting_them_returns_all_space() {
    let cluster = TestCluster::one_node(&[]);
    run(
        &cluster,
        "create-volume template --size 1M --replicas 1 --stripes 2",
    );
    let mut template = Disk::open(&cluster, "template", vec![0; MIB]).await;
    template.write(255, 0, MIB * 3 / 4).await;
    let image = template.close().await;
    run(&cluster, "create-snapshot template --name v1");
    let names: Vec<String> = (0..100).map(|index| format!("vm-{index}")).collect();
    let for_all = |line: &(dyn Fn(&str) -> String + Sync)| {
        std::thread::scope(|scope| {
            for names in names.chunks(20) {
                scope.spawn(|| {
                    for name in names.iter() {
                        drop(run(&cluster, &line(name)));
                    }
                });
            }
        });
    };
    for_all(&|name| format!("clone-volume template@v1 {name}"));
    run(&cluster, "delete-volume template --with-snapshots --yes");
    assert!(
        !run(&cluster, "list-volumes")
            .lines()
            .any(|line| line.starts_with("template"))
    );

    let portal = cluster.portal("gateway-1");
    let mut clones = Vec::new();
    for (index, name) in names.iter().enumerate() {
        let session = wait_login(
            portal,
            &client::initiator::Options::new(client::iscsi::iqn(name)),
        )
        .await;
        let mut clone = Disk::over(session, name, image.clone()).await;
        clone.write(index as u8, index * BLOCK + 512, 512).await;
        clones.push(clone);
    }
    clones
        .into_iter()
        .map(Disk::close)
        .collect::<JoinSet<_>>()
        .join_all()
        .await;

    for_all(&|name| format!("delete-volume {name} --yes"));
    wait_no_files(&cluster, "replica");
    wait_no_files(&cluster, "area");
    cluster.wait_status("the template to go", |status| {
        status["volumes"] == json!([])
    });
}
