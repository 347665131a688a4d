//! Recovering a volume's exact contents after the cluster, or its metadata, is lost.

use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use bytes::Bytes;
use client::initiator::{Options, Session};
use client::iscsi::iqn;

use crate::support::*;
use crate::upgrade::finish_upgrade;

const VOLUME: &str = "tank";
const SIZE: usize = 24 << 20;

fn fill(data: &mut [u8], seed: u64) {
    let mut rng = cli::load::Rng::new(seed);
    for word in data.chunks_mut(8) {
        word.copy_from_slice(&rng.draw().to_le_bytes());
    }
}

async fn write_durably(cluster: &TestCluster, volume: &str, offset: usize, data: &[u8]) {
    let session = wait_login(cluster.portal("gateway-1"), &Options::new(iqn(volume))).await;
    session
        .write(offset as u64 / 512, Bytes::copy_from_slice(data), false)
        .await
        .unwrap();
    session.sync_cache().await.unwrap();
    session.logout().await.unwrap();
}

/// A volume, and what it must contain.
struct Filled {
    cluster: TestCluster,
    expected: Vec<u8>,
}

impl Filled {
    async fn new(cluster: TestCluster) -> Self {
        cluster.create(VOLUME, "24MiB");
        cluster.ok(&["allow-initiator", VOLUME, "*"]);
        let mut filled = Self {
            cluster,
            expected: vec![0; SIZE],
        };
        filled.write(512, 3 << 20, 1).await;
        filled.write(SIZE - 4096, 4096, 2).await;
        filled
    }

    async fn connect(&self) -> Session {
        wait_login(self.cluster.portal("gateway-1"), &Options::new(iqn(VOLUME))).await
    }

    async fn write(&mut self, offset: usize, len: usize, seed: u64) {
        let data = &mut self.expected[offset..][..len];
        fill(data, seed);
        write_durably(&self.cluster, VOLUME, offset, data).await;
    }

    /// Runs `read-replicas` on the pools of these nodes. Returns the image if it succeeds, and its
    /// standard error.
    fn read_replicas(&self, nodes: &[&str]) -> (Option<Vec<u8>>, String) {
        self.read_paths(
            nodes
                .iter()
                .map(|node| self.cluster.home(node).join("pools")),
            &[],
        )
    }

    fn read_paths(
        &self,
        paths: impl IntoIterator<Item = PathBuf>,
        args: &[&str],
    ) -> (Option<Vec<u8>>, String) {
        let image = self.cluster.dir().join("image");
        let mut command = program(&["read-replicas", "--output"]);
        command.arg(&image).args(args).args(paths);
        let result = output(command);
        let contents = if result.status.success() {
            std::fs::read(&image).ok()
        } else {
            None
        };
        let _ = std::fs::remove_file(image);
        (contents, stderr(&result))
    }

    /// The files with this extension in a node's pools.
    fn files(&self, node: &str, extension: &str) -> Vec<PathBuf> {
        let entries = |dir: PathBuf| {
            std::fs::read_dir(dir)
                .unwrap()
                .map(|entry| entry.unwrap().path())
        };
        let files = entries(self.cluster.home(node).join("pools")).flat_map(entries);
        files
            .filter(|path| path.extension().is_some_and(|it| it == extension))
            .collect()
    }

    /// Overwrites the first data block of each of a node's replicas.
    fn corrupt(&self, node: &str) {
        for path in self.files(node, "replica") {
            let file = std::fs::File::options().write(true).open(path).unwrap();
            file.write_all_at(b"damage", node::store::container::DATA_OFFSET + 1024)
                .unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn read_replicas_takes_the_newest_good_copy_of_every_block() {
    let mut volume = Filled::new(TestCluster::three_nodes(&[])).await;
    let all = ["node-1", "node-2", "node-3"];
    assert!(volume.read_replicas(&all).1.contains("stop its node"));
    let old = volume.expected.clone();
    volume.cluster.kill("node-1");
    volume.write(1 << 20, 4 << 20, 3).await;
    volume.cluster.down();

    let (image, said) = volume.read_replicas(&all);
    assert!(
        image == Some(volume.expected.clone()) && !said.contains("warning"),
        "{said}"
    );
    let (image, warning) = volume.read_replicas(&["node-1"]);
    assert!(
        image == Some(old) && warning.contains("may be stale"),
        "{warning}"
    );
    volume.corrupt("node-2");
    assert!(volume.read_replicas(&all).0 == Some(volume.expected.clone()));
    let (image, error) = volume.read_replicas(&["node-2"]);
    assert!(image.is_none() && error.contains("5 blocks"), "{error}");
}

/// Copies of two nodes' files stand for disks that have dropped the last flush.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn read_replicas_prefers_a_later_write_to_the_majority() {
    for has_snapshot in [false, true] {
        let mut volume = Filled::new(TestCluster::three_nodes(&[])).await;
        if has_snapshot {
            volume
                .cluster
                .ok(&["create-snapshot", VOLUME, "--name", "before"]);
        }
        volume.write(8192, 4096, 3).await;
        let mut paths = vec![volume.cluster.home("node-3").join("pools")];
        for node in ["node-1", "node-2"] {
            let copy = volume.cluster.dir().join(format!("copy-of-{node}"));
            std::fs::create_dir(&copy).unwrap();
            for file in [volume.files(node, "replica"), volume.files(node, "area")].concat() {
                std::fs::copy(&file, copy.join(file.file_name().unwrap())).unwrap();
            }
            paths.insert(0, copy);
        }
        volume.write(8192, 4096, 4).await;
        for name in ["node-3", "gateway-1"] {
            volume.cluster.kill(name);
        }
        let (image, said) = volume.read_paths(paths, &[]);
        assert!(image == Some(volume.expected), "{has_snapshot}: {said}");
    }
}

impl Filled {
    async fn check(&self) {
        let session = self.connect().await;
        for (index, expected) in (0..).zip(self.expected.chunks(1 << 20)) {
            assert!(
                session.read(index << 11, 1 << 11).await.unwrap() == expected,
                "MiB {index}"
            );
        }
    }

    /// Shows the plan, which must change nothing, and then applies it. Returns the plan.
    fn recover(&self) -> String {
        let shown = output(self.cluster.command(&["recover-cluster"]));
        assert!(
            !shown.status.success() && stderr(&shown).contains("nothing was done"),
            "{}",
            stderr(&shown)
        );
        self.cluster.ok(&["recover-cluster", "--force"]);
        stdout(&shown)
    }

    /// Waits until the gateway has replaced its session from before the recovery. Until then it
    /// accepts logins to that session, and closes their connections when it learns that the session
    /// has ended.
    fn wait_reopened(&self) {
        let opened = || {
            self.cluster
                .log("gateway-1")
                .matches("session opened")
                .count()
        };
        wait_for("the gateway to open a new session", || {
            (opened() > 1).then_some(())
        });
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_recovers_from_the_loss_of_three_of_five_voters() {
    let mut volume = Filled::new(TestCluster::up(&["--pools", "1"])).await;
    assert!(
        volume
            .cluster
            .ok(&["recover-cluster", "--force"])
            .contains("nothing to recover")
    );
    for part in ["node-1", "witness-1", "witness-2"] {
        volume.cluster.kill(part);
    }
    let plan = volume.recover();
    assert!(
        plan.contains("remove node-1, witness-1, witness-2 for good"),
        "{plan}"
    );
    volume.wait_reopened();
    volume.check().await;
    volume.write(1 << 20, 4 << 20, 3).await;

    // A lost member that returns learns of its removal, and stops.
    let dir = volume.cluster.dir().to_str().unwrap();
    output(program(&["dev", "start", "node-1", "--dir", dir]));
    volume.cluster.wait_log("node-1", "cannot return");
    volume.check().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_with_tls_recovers_from_the_loss_of_every_raft_log() {
    let mut volume = Filled::new(TestCluster::up(&["--pools", "1", "--tls"])).await;
    volume
        .cluster
        .ok(&["resize-volume", VOLUME, "--size", "30MiB"]);
    volume.expected.resize(30 << 20, 0);
    let [former, unknown] =
        ["former", "unknown"].map(|dir| OtherAdmin::create(&volume.cluster, dir));
    wait_for("the admin to be listed", || {
        volume
            .cluster
            .ok(&["list-admins"])
            .contains(&former.name)
            .then_some(())
    });
    volume.cluster.kill("node-1");
    volume.write(23 << 20, 4 << 20, 3).await;
    let members = ["node-1", "node-2", "node-3", "witness-1", "witness-2"];
    for part in members[1..].iter() {
        volume.cluster.kill(part);
    }
    for part in members {
        std::fs::remove_file(volume.cluster.home(part).join("state/raft.redb")).unwrap();
    }
    for part in members {
        volume.cluster.start(part);
    }
    let plan = volume.recover();
    assert!(
        plan.contains("volume tank (30 MiB): recover it from its replicas"),
        "{plan}"
    );
    assert!(volume.cluster.volume(VOLUME)["export"].is_null());
    wait_for("the gateway to register", || {
        output(volume.cluster.command(&["export-volume", VOLUME]))
            .status
            .success()
            .then_some(())
    });
    volume.wait_reopened();
    let portal = volume.cluster.portal("gateway-1");
    let options = Options::new(iqn(VOLUME));
    assert!(
        Session::connect(portal, &options).await.is_err(),
        "its access list is empty"
    );
    volume.cluster.ok(&["allow-initiator", VOLUME, "*"]);
    volume.check().await;
    volume.cluster.wait_in_sync(VOLUME);
    volume.cluster.verify(VOLUME);

    assert!(former.is_admitted() && unknown.is_admitted());
    volume
        .cluster
        .wait_status_says("revoked admins and removed gateways may work again");
    volume.cluster.ok(&["revoke-admin", &former.name]);
    wait_for("the revocation to reach every member", || {
        (!former.is_admitted()).then_some(())
    });
    finish_upgrade(&volume.cluster);
    volume.cluster.ok(&["rotate-ca"]);
    volume.cluster.wait_status("the warning to end", |status| {
        !status.to_string().contains("revocations-lost")
    });
    wait_for("every member to drop the old CA", || {
        (!unknown.is_admitted()).then_some(())
    });
    volume.cluster.ok(&["list-admins"]);
}

/// A further admin identity, and a cluster file that uses it.
struct OtherAdmin {
    name: String,
    config: PathBuf,
}

impl OtherAdmin {
    fn create(cluster: &TestCluster, dir: &str) -> Self {
        let dir = cluster.dir().join(dir);
        let node_tls = cluster.home("node-2").join("state/tls");
        let said = cluster.ok(&[
            "create-admin",
            dir.to_str().unwrap(),
            "--node-tls",
            node_tls.to_str().unwrap(),
        ]);
        let name = said.split(' ').nth(1).unwrap().to_owned();
        let own = std::fs::read_to_string(cluster.dir().join("cluster.toml")).unwrap();
        let tls_line = own.lines().find(|line| line.starts_with("tls = ")).unwrap();
        let config = dir.with_extension("toml");
        std::fs::write(&config, own.replace(tls_line, &format!("tls = {dir:?}"))).unwrap();
        Self { name, config }
    }

    fn is_admitted(&self) -> bool {
        output(program(&[
            "--config",
            self.config.to_str().unwrap(),
            "list-admins",
        ]))
        .status
        .success()
    }
}

/// Volume `tank` with two snapshots and later writes, and `copy`, a larger clone of the first with
/// writes of its own. Returns the contents of each by name.
async fn with_history(volume: &mut Filled) -> Vec<(&'static str, Vec<u8>)> {
    let mut images = Vec::new();
    for (seed, name) in [(3, "tank@monday"), (4, "tank@tuesday")] {
        volume.cluster.ok(&[
            "create-snapshot",
            VOLUME,
            "--name",
            &name[VOLUME.len() + 1..],
        ]);
        images.push((name, volume.expected.clone()));
        volume.write((seed << 19) + 512, 2 << 20, seed as u64).await;
    }
    volume.cluster.ok(&[
        "clone-volume",
        "tank@monday",
        "copy",
        "--size",
        "30MiB",
        "--gateway",
        "gateway-1",
    ]);
    volume.cluster.ok(&["allow-initiator", "copy", "*"]);
    let mut copy = images[0].1.clone();
    copy.resize(30 << 20, 0);
    for offset in [(1 << 20) + 512, SIZE - 1024] {
        fill(&mut copy[offset..][..8192], 5);
        write_durably(&volume.cluster, "copy", offset, &copy[offset..][..8192]).await;
    }
    // A discarded block must not uncover older data.
    for (name, contents) in [(VOLUME, &mut volume.expected), ("copy", &mut copy)] {
        let session =
            wait_login(volume.cluster.portal("gateway-1"), &Options::new(iqn(name))).await;
        session.unmap(128, 128).await.unwrap();
        session.sync_cache().await.unwrap();
        session.logout().await.unwrap();
        contents[64 << 10..128 << 10].fill(0);
    }
    images.extend([(VOLUME, volume.expected.clone()), ("copy", copy)]);
    images
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn read_replicas_reads_snapshots_and_clones() {
    let mut volume = Filled::new(TestCluster::three_nodes(&[])).await;
    let mut images = with_history(&mut volume).await;
    volume.cluster.kill("node-1");
    volume.write(0, 1 << 20, 6).await;
    volume
        .cluster
        .ok(&["create-snapshot", VOLUME, "--name", "late"]);
    images[2].1.clone_from(&volume.expected);
    images.push(("tank@late", volume.expected.clone()));
    volume.cluster.down();

    let pools = |nodes: &[&str]| {
        nodes
            .iter()
            .map(|node| volume.cluster.home(node).join("pools"))
            .collect::<Vec<_>>()
    };
    let read = |paths: Vec<PathBuf>, name: &str| match name.split_once('@') {
        Some((name, snapshot)) => {
            volume.read_paths(paths, &["--volume", name, "--snapshot", snapshot])
        }
        None => volume.read_paths(paths, &["--volume", name]),
    };
    let all = pools(&["node-1", "node-2", "node-3"]);
    for (name, expected) in &images {
        let (image, said) = read(all.clone(), name);
        assert!(
            image.as_ref() == Some(expected) && !said.contains("warning"),
            "{name}: {said}"
        );
    }
    let mut list = program(&["read-replicas", "--list"]);
    list.args(&all);
    says(
        &stdout(&output(list)),
        &["tank@monday", "tank@late", "copy"],
    );

    // A stale replica serves the snapshots that it has.
    assert!(read(pools(&["node-1"]), "tank@tuesday").0.as_ref() == Some(&images[1].1));
    says(
        &read(pools(&["node-1"]), "tank@late").1,
        &["no snapshot late", "monday, tuesday"],
    );

    let (of_tank, of_copy): (Vec<_>, _) = volume
        .files("node-2", "replica")
        .into_iter()
        .partition(|path| path.with_extension("area").exists());
    let (image, error) = read(of_copy, "copy");
    assert!(
        image.is_none() && error.contains("no replica of its origin"),
        "{error}"
    );

    let area = of_tank[0].with_extension("area");
    let moved = volume.cluster.dir().join("renamed");
    std::fs::rename(area, &moved).unwrap();
    let (image, error) = read(pools(&["node-2"]), VOLUME);
    assert!(image.is_none(), "a replica without its area was read");
    says(
        &error,
        &[
            "snapshot area or catalogue is unusable",
            "no replica holds mirror",
        ],
    );
    assert!(read(all, VOLUME).0.as_ref() == Some(&volume.expected));
    assert!(
        read([pools(&["node-2"]), vec![moved]].concat(), VOLUME)
            .0
            .as_ref()
            == Some(&volume.expected)
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshots_and_clones_survive_the_loss_of_every_raft_log() {
    let mut volume = Filled::new(TestCluster::three_nodes(&[])).await;
    let mut images = with_history(&mut volume).await;
    let status = volume.cluster.json(&["status", "--json"]);
    let shown = &status["snapshots"][0];
    assert!(
        shown["count"] == 2 && shown["bytes"].as_u64() >= Some(4 << 20),
        "{shown}"
    );

    let members: Vec<_> = status["members"]
        .as_array()
        .unwrap()
        .iter()
        .map(|it| it["name"].as_str().unwrap())
        .collect();
    for part in members.iter() {
        volume.cluster.kill(part);
    }
    for part in members.iter() {
        std::fs::remove_file(volume.cluster.home(part).join("state/raft.redb")).unwrap();
    }
    for part in members.iter() {
        volume.cluster.start(part);
    }
    let plan = volume.recover();
    assert!(
        plan.contains("unexported, with its 2 snapshots") && !plan.contains("lack a part"),
        "{plan}"
    );
    wait_for("the gateway to register", || {
        output(volume.cluster.command(&["export-volume", VOLUME]))
            .status
            .success()
            .then_some(())
    });
    volume.cluster.wait_in_sync(VOLUME);

    // The clone keeps its origin, although that snapshot is deleted.
    volume
        .cluster
        .ok(&["create-snapshot", VOLUME, "--name", "after"]);
    images.push(("tank@after", volume.expected.clone()));
    for (name, expected) in images.iter().filter(|(name, _)| *name != VOLUME) {
        let image = volume.cluster.dir().join(name);
        volume
            .cluster
            .ok(&["export-image", name, image.to_str().unwrap()]);
        assert!(std::fs::read(image).unwrap() == *expected, "{name}");
        if *name == "tank@monday" {
            volume.cluster.ok(&["delete-snapshot", name]);
        }
    }
    volume.check().await;
}
