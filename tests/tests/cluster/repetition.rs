//! `--if-exists` and `--if-not-exists`. `labels` has the creation of volumes, clones and snapshots,
//! and `shares` that of shares.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use crate::snapshots::{refused, run, run_json};
use crate::support::*;

/// Each removal, of an object that does not exist.
const REMOVALS: [&str; 14] = [
    "delete-volume none --yes",
    "delete-share none --yes",
    "delete-snapshot db@none",
    "delete-backup local/db@0123456789ab",
    "remove-repository none",
    "remove-gateway none",
    "remove-node none",
    "remove-pool node-1 none",
    "remove-notifier none",
    "remove-key db 7",
    "revoke-initiator db iqn.2026-01.example:none",
    "revoke-token 0123456789ab",
    "revoke-api-token none",
    "revoke-admin none",
];

/// A secure cluster with the encrypted volume `db`, and the repository `local` in `store`.
struct Scene {
    cluster: TestCluster,
    dir: String,
}

impl Scene {
    fn new() -> Self {
        let cluster = TestCluster::one_node(&["--tls"]);
        let dir = cluster.dir().parent().unwrap().display().to_string();
        for (name, byte) in [("key", 1), ("other", 2)] {
            std::fs::write(format!("{dir}/{name}"), [byte; 32]).unwrap();
        }
        for line in [
            &format!("create-volume db --size 4M --replicas 1 --stripes 1 --key-file {dir}/key"),
            &format!("add-repository local {dir}/store --key-file {dir}/key"),
            "allow-initiator db iqn.2026-01.example:host",
        ] {
            run(&cluster, line);
        }
        Self { cluster, dir }
    }

    /// Creates the object, and repeats that. Each of `others` replaces a part of the command, which
    /// must then be refused with these words. Returns the first result.
    #[track_caller]
    fn ensure(&self, line: &str, others: &[(&str, &str, &str)]) -> Value {
        let line = format!("{line} --if-not-exists");
        let first = run_json(&self.cluster, &line);
        assert_eq!(first["created"], true, "{line}");
        for (part, other, words) in others {
            refused(
                &self.cluster,
                &line.replace(part, other),
                "already-exists",
                words,
            );
        }
        let second = run_json(&self.cluster, &line);
        assert_eq!(second["created"], false, "{line}");
        for key in first.as_object().unwrap().keys() {
            assert!(second.get(key).is_some(), "{line} lacks {key}");
        }
        for key in ["name", "id", "slot"] {
            assert_eq!(second[key], first[key], "{line}");
        }
        first
    }

    /// Removes the object, and repeats that.
    #[track_caller]
    fn remove(&self, line: &str) {
        let line = format!("{line} --if-exists");
        assert_eq!(run_json(&self.cluster, &line).get("absent"), None, "{line}");
        assert_eq!(
            run_json(&self.cluster, &line),
            json!({"absent": true}),
            "{line}"
        );
    }
}

#[test]
fn every_removal_forgives_a_missing_object_but_not_a_missing_quorum() {
    let Scene { cluster, .. } = Scene::new();
    let all = run(&cluster, "help --all");
    let is_removal = |name: &&str| {
        ["delete-", "remove-", "revoke-"]
            .iter()
            .any(|it| name.starts_with(it))
    };
    let commands = all
        .lines()
        .filter_map(|line| line.strip_prefix("  ")?.split(' ').next());
    assert_eq!(
        BTreeSet::from_iter(commands.filter(is_removal)),
        BTreeSet::from(REMOVALS.map(|line| line.split(' ').next().unwrap()))
    );
    for line in REMOVALS {
        refused(&cluster, line, "not-found", "");
        let result = run_json(&cluster, &format!("{line} --if-exists"));
        assert_eq!(result, json!({"absent": true}), "{line}");
    }
    refused(
        &cluster,
        "delete-share db --yes --if-exists",
        "wrong-state",
        "not a share",
    );
    refused(
        &cluster,
        "delete-volume db --if-exists",
        "needs-confirmation",
        "--yes",
    );

    cluster.down();
    std::thread::scope(|scope| {
        for line in REMOVALS {
            let cluster = &cluster;
            let line = format!("{line} --if-exists");
            scope.spawn(move || refused(cluster, &line, "unavailable", "no member answered"));
        }
    });
}

#[test]
fn a_backup_is_absent_only_if_its_repository_says_so() {
    let scene = Scene::new();
    let Scene { cluster, dir } = &scene;
    let backup = run_json(cluster, "backup-volume db --to local")["backup"].clone();
    let backup = backup.as_str().unwrap();
    let (_, id) = backup.split_once('@').unwrap();
    let fails = |name: &str, code, words| {
        refused(
            cluster,
            &format!("delete-backup {name} --if-exists"),
            code,
            words,
        );
    };
    fails(&format!("forgotten/{backup}"), "not-found", "no repository");
    fails(&format!("local/typo@{id}"), "not-found", "no backup");
    fails(&format!("local/db@{}", &id[..6]), "not-found", "no backup");

    // This is how an empty mount point looks.
    std::fs::rename(format!("{dir}/store"), format!("{dir}/away")).unwrap();
    std::fs::create_dir(format!("{dir}/store")).unwrap();
    for name in [backup, "db@latest", "db@0123456789ab"] {
        fails(
            &format!("local/{name}"),
            "not-found",
            "no longer holds repository",
        );
    }
    std::fs::rename(format!("{dir}/away"), format!("{dir}/store")).unwrap();

    scene.remove(&format!("delete-backup local/{backup}"));
    let latest = run_json(cluster, "delete-backup local/db@latest --if-exists");
    assert_eq!(latest["absent"], true);
    cluster.kill("gateway-1");
    fails(&format!("local/{backup}"), "unavailable", "");
}

#[test]
fn every_creation_accepts_an_equal_object_and_refuses_another() {
    let scene = Scene::new();
    let Scene { cluster, dir } = &scene;

    std::fs::create_dir(format!("{dir}/disk")).unwrap();
    scene.ensure(
        &format!("add-pool node-1 {dir}/disk --name extra --capacity 64M --class ssd"),
        &[
            ("64M", "32M", "--capacity is 64 MiB, not 32 MiB"),
            ("ssd", "hdd", "the class is ssd, not hdd"),
            ("extra", "second", "the name is extra, not second"),
            ("/disk", "/elsewhere", "it is at"),
        ],
    );
    scene.remove("remove-pool node-1 extra");
    let configured = run_json(cluster, "list-pools")["pools"][0]["path"].clone();
    let line = format!(
        "add-pool node-1 {} --if-not-exists",
        configured.as_str().unwrap()
    );
    assert_eq!(run_json(cluster, &line)["name"], "pool-1");
    refused(
        cluster,
        &format!("{line} --require-mount"),
        "already-exists",
        "cannot be compared",
    );

    scene.ensure(
        "add-notifier hook --webhook http://127.0.0.1:1/secret --delay 1h",
        &[
            ("1h", "30m", "the delay is"),
            ("/secret", "/other", "its URL"),
            (":1/", ":2/", "the target is"),
        ],
    );
    scene.remove("remove-notifier hook");
    scene.ensure(
        "add-notifier run --command /bin/true",
        &[("true", "false", "does not run this program")],
    );

    scene.ensure(
        &format!("add-repository second {dir}/second --key-file {dir}/key"),
        &[
            ("/key", "/other", "differs in its key"),
            ("/second", "/third", "already exists"),
        ],
    );
    scene.remove("remove-repository second");

    scene.ensure(
        &format!("add-key db --key-file {dir}/key --new-key-file {dir}/other --kdf-passes 1"),
        &[("passes 1", "passes 2", "--kdf-passes is 1, not 2")],
    );
    scene.remove(&format!("remove-key db 1 --key-file {dir}/key"));

    let line = "create-api-token ci --role provisioner --quota 1G --ttl 1d --max-lock 1h";
    let others = [
        ("1G", "2G", "--quota is"),
        ("1d", "2d", "--ttl is"),
        ("1h", "0", "--max-lock is"),
    ];
    assert!(scene.ensure(line, &others)["token"].is_string());
    assert_eq!(run(cluster, &format!("{line} --if-not-exists")), "");
    scene.remove("revoke-api-token ci");

    let token = scene.ensure("create-token --uses 7 --ttl 2h", &[]);
    run(
        cluster,
        &format!("revoke-token {}", token["id"].as_str().unwrap()),
    );
    for line in [
        "--uses 7 --ttl 2h",
        "--uses 7 --ttl 3h",
        "--uses 7 --ttl 2h --admin",
    ] {
        scene.ensure(&format!("create-token {line}"), &[]);
    }

    let node = cluster
        .home("node-1")
        .join("state/tls")
        .display()
        .to_string();
    let identity = format!("{dir}/identity");
    scene.ensure(
        &format!("create-admin {identity} --node-tls {node}"),
        &[(&identity, &node, "it is that of")],
    );

    run(cluster, "create-snapshot db@monday");
    scene.remove("delete-snapshot db@monday");
    scene.remove("revoke-initiator db iqn.2026-01.example:host");
    scene.remove("delete-volume db --yes");
}
