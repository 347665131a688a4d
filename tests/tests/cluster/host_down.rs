//! Every command that changes something, while a node, the leader or the owning gateway is down. A
//! command succeeds, or `docs/membership.md` says why it cannot.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use client::initiator::Options;
use client::iscsi::iqn;
use serde_json::Value;

use crate::support::*;

const REFERENCE: &str = include_str!("../../../docs/commands.md");
const MANUAL: &str = include_str!("../../../docs/membership.md");
const HOST: &str = "iqn.2026-01.example:host";
/// A command that takes longer counts as failed.
const COMMAND_TIMEOUT_SECS: &str = "60";

/// Commands that depend on each other. In a line, `{dir}` is a scratch directory, `{dev}` the
/// cluster's directory, `{node}` a running node, `{port}` begins a run of free ports, and `{host}`
/// is [`HOST`]. `{token}` and `{id}` come from the script's last `create-token`. `{finding}` is the
/// id of a finding about the fault.
struct Script {
    /// Each is exported on gateway-1 and admits [`HOST`], so it stays on that gateway when the
    /// gateway dies.
    volumes: &'static [&'static str],
    /// These run before the fault.
    before: &'static [&'static str],
    during: &'static [&'static str],
}

/// The scripts run side by side.
const SCRIPTS: &[Script] = &[
    Script {
        volumes: &[],
        before: &[
            "create-volume idle --size 4MiB --stripes 1 --gateway gateway-1",
            "create-volume busy --size 4MiB --stripes 1 --gateway gateway-2",
            "allow-initiator busy {host}",
        ],
        during: &[
            "disconnect-initiator busy {host}",
            "create-volume new --size 4MiB --stripes 1",
            "bench new --seconds 1 --shape randread1 --yes --fill",
        ],
    },
    Script {
        volumes: &["tuned"],
        before: &[],
        during: &[
            "resize-volume tuned --size 8MiB",
            "set-volume tuned --iops-limit 1000",
            "upgrade-volume tuned",
            "create-api-token ci --role provisioner",
            "set-api-token ci --quota 1GiB",
            "give-volume tuned --to ci",
            "give-volume tuned --no-owner",
            "revoke-api-token ci",
            "add-notifier ops --command /bin/true --member {node}",
            "test-notifier ops",
            "remove-notifier ops",
            "allow-initiator tuned {host}2",
            "revoke-initiator tuned {host}2",
        ],
    },
    Script {
        volumes: &["served", "closed", "doomed"],
        before: &[],
        during: &[
            "scrub-volume served",
            "recover-volume served --force",
            "export-volume served",
            "unexport-volume closed",
            "set-cluster --trash 1h",
            "delete-volume doomed --yes",
            "undelete-volume doomed",
            "set-volume doomed --protect on",
            "set-volume doomed --protect off",
            "delete-volume doomed --yes",
            "empty-trash doomed --yes",
        ],
    },
    Script {
        volumes: &["origin"],
        before: &[
            "create-snapshot origin --name old",
            "clone-volume origin@old thin --gateway gateway-1",
            "allow-initiator thin {host}",
        ],
        during: &[
            "flatten-volume thin",
            "create-snapshot origin --name new",
            "lock-snapshot origin@new --keep-until 1h",
            "set-schedule origin --every 1h --keep-last 2",
            "clone-volume origin@new copy",
            "delete-snapshot origin@old",
        ],
    },
    Script {
        volumes: &["undone"],
        before: &["create-snapshot undone --name old"],
        during: &["rollback-volume undone@old", "rename-volume undone renamed"],
    },
    Script {
        volumes: &["imaged"],
        before: &[],
        during: &[
            "support-bundle {dir}/bundle.tar.zst",
            "export-image imaged {dir}/image",
            "import-image {dir}/image imaged --yes",
            "import-image {dir}/image imported --stripes 1",
        ],
    },
    Script {
        volumes: &["pruned"],
        before: &[],
        during: &[
            "add-repository pruned {dir}/pruned --no-key",
            "backup-volume pruned --to pruned",
            "verify-backup pruned/pruned@latest",
            "verify-repository pruned",
            "set-verification pruned --every 2d",
            "delete-backup pruned/pruned@latest",
            "prune-repository pruned --yes",
            "add-repository unused {dir}/unused --no-key",
            "move-repository unused {dir}/alias/unused",
            "remove-repository unused",
        ],
    },
    Script {
        volumes: &["saved"],
        before: &[
            "add-repository saved {dir}/saved --no-key",
            "backup-volume saved --to saved",
        ],
        during: &[
            "restore-volume saved/saved@latest restored",
            "read-backup {dir}/saved saved@latest {dir}/backup",
            "drill restore saved --no-live",
            "lock-backup saved/saved@latest --keep-until 1h",
        ],
    },
    Script {
        volumes: &["primary"],
        before: &[
            "add-repository shared {dir}/shared --no-key",
            "backup-volume primary --to shared",
        ],
        during: &[
            "follow-volume shared/primary standby",
            "set-standby standby --max-lag 1h",
            "demote-volume primary",
            "promote-volume standby",
        ],
    },
    Script {
        volumes: &[],
        before: &[
            "create-volume vault --size 4MiB --stripes 1 --gateway gateway-1 --key-file {dir}/key",
        ],
        during: &[
            "add-key vault --key-file {dir}/key --new-key-file {dir}/other-key",
            "remove-key vault 1 --key-file {dir}/key",
            "lock-volume vault",
            "unlock-volume vault --key-file {dir}/key",
        ],
    },
    Script {
        volumes: &[],
        before: &[],
        during: &[
            "mute-finding {finding} --for 1h",
            "unmute-finding {finding}",
            "set-cluster --scrub-every 7d",
            "finish-upgrade",
            "enable-tls",
            "rebalance --no-wait",
            // The job could outlast the scripts, and fill the pool that `LAST` removes.
            "rebalance --cancel",
            "create-token",
            "join {token} --pool {dir}/spare-pool --name spare --dir {dir}/spare --address 127.0.0.1 --port {port}",
            "maintenance spare on",
            "maintenance spare off",
            "drain-node spare --no-wait",
            "cancel-job drain:spare",
            "replace-node spare {node} --no-wait",
            "remove-node spare",
            "create-token --role client --uses 3 --admin",
            "join {token} --gateway --no-vote --name client --dir {dir}/client --address 127.0.0.1 --port {port}",
            "join {token} --witness --name third --dir {dir}/third --address 127.0.0.1 --port {port}",
            "revoke-token {id}",
            "remove-node third",
            "remove-gateway client",
            "revoke-admin client",
        ],
    },
];

/// This script would disturb the others, so it runs after them.
const LAST: Script = Script {
    volumes: &["moved"],
    before: &[],
    during: &[
        "add-pool {node} {dir}/pool-a --name extra --capacity 64MiB",
        "move-replica moved --from {node}/pool-1 --to {node}/extra --no-wait",
        "add-pool {node} {dir}/pool-b --name empty --capacity 64MiB",
        "set-pool {node} empty --class hdd",
        "drain-pool {node} empty --no-wait",
        "remove-pool {node} empty",
        "create-admin {dir}/admin --node-tls {dev}/{node}/state/tls",
        "rotate-ca",
        "renew-identity {dir}/admin --node-tls {dev}/{node}/state/tls",
    ],
};

/// The commands that these tests cannot run, each with the reason.
const NOT_RUN: &[(&str, &str)] = &[
    ("init", "it makes a new cluster"),
    ("dev up", "it acts on processes"),
    ("dev down", "it acts on processes"),
    ("dev kill", "it makes the faults of these tests"),
    ("dev start", "it acts on processes"),
    ("drill", "it makes faults of its own"),
    (
        "upgrade",
        "it needs ssh; its own test skips a host that is down",
    ),
    (
        "bootstrap",
        "it needs ssh; its own test names a host that is down",
    ),
    ("recover-cluster", "it needs a cluster without a quorum"),
    ("read-replicas", "it contacts no cluster"),
    ("connect-volume", "it needs the kernel's initiators"),
    ("create-share", "it needs the kernel's NFS server"),
    ("set-share", "it needs a share"),
    (
        "delete-share",
        "it needs a share, and then runs delete-volume",
    ),
    ("unshare-volume", "it needs a share"),
    (
        "replace-disk",
        "it needs LVM; tests/vm/disks runs it with a node down",
    ),
    ("disconnect-volume", "it contacts no cluster"),
    (
        "set-portal",
        "it restarts this host's own gateway through systemd",
    ),
];

fn scripts() -> impl Iterator<Item = &'static Script> {
    SCRIPTS.iter().chain([&LAST])
}

/// The commands whose `--json` prints a result. Only commands that change something have it.
fn changing_commands() -> Vec<&'static str> {
    let sections = REFERENCE
        .split("\n##")
        .filter(|section| section.contains("Print the result or the error as JSON"));
    sections
        .filter_map(|section| section.lines().next()?.split_once(" cluster "))
        .map(|(_, name)| name)
        .collect()
}

fn is_call_of(line: &str, command: &str) -> bool {
    line.strip_prefix(command)
        .is_some_and(|rest| rest.is_empty() || rest.starts_with(' '))
}

/// The commands that the manual lets fail while a `node` or a `gateway` is down.
fn excused(down: &str) -> Vec<&'static str> {
    let (_, section) = MANUAL
        .split_once("## While a host is down")
        .expect("the manual has the section");
    let mut commands = Vec::new();
    for row in section
        .lines()
        .take_while(|line| !line.starts_with("## "))
        .filter(|line| line.starts_with("| `"))
    {
        let cells: Vec<&str> = row.split('|').map(str::trim).collect();
        assert!(
            cells.len() == 5 && !cells[3].is_empty(),
            "a row has commands, what they need, and a reason: {row}"
        );
        if cells[2].contains(down) {
            commands.extend(cells[1].split(", ").map(|name| name.trim_matches('`')));
        }
    }
    commands
}

#[test]
fn every_changing_command_has_an_entry() {
    let commands = changing_commands();
    assert!(
        commands.contains(&"create-volume") && !commands.contains(&"status"),
        "{commands:?}"
    );
    let has_entry = |command: &str| {
        NOT_RUN.iter().any(|(name, _)| *name == command)
            || scripts()
                .flat_map(|script| script.during)
                .any(|line| is_call_of(line, command))
    };
    let missing: Vec<_> = commands
        .iter()
        .filter(|command| !has_entry(command))
        .collect();
    assert!(missing.is_empty(), "add these to a script: {missing:?}");
    let named = NOT_RUN
        .iter()
        .map(|(name, _)| *name)
        .chain(excused("node"))
        .chain(excused("gateway"));
    let unknown: Vec<_> = named.filter(|name| !commands.contains(name)).collect();
    assert!(
        unknown.is_empty(),
        "these are no commands that change something: {unknown:?}"
    );
}

/// Runs lines on one cluster.
struct Runner {
    dev: PathBuf,
    dir: PathBuf,
    node: String,
    finding: String,
    port: u16,
}

impl Runner {
    fn new(cluster: &TestCluster) -> Self {
        let dir = cluster.dir().with_file_name("files");
        for pool in ["pool-a", "pool-b"] {
            std::fs::create_dir_all(dir.join(pool)).unwrap();
        }
        std::os::unix::fs::symlink(&dir, dir.join("alias")).unwrap();
        std::fs::write(dir.join("key"), [1; 32]).unwrap();
        std::fs::write(dir.join("other-key"), [2; 32]).unwrap();
        Self {
            dev: cluster.dir().to_owned(),
            dir,
            node: String::new(),
            finding: String::new(),
            port: free_ports(11),
        }
    }

    /// Runs every line, and returns each line that failed with its output.
    fn run(&self, lines: &[String]) -> Vec<(String, String)> {
        let text = |path: &Path| path.to_str().unwrap().to_owned();
        let mut token = Value::Null;
        let mut failures = Vec::new();
        for line in lines {
            let of_token = |key: &str| token[key].as_str().unwrap_or("missing").to_owned();
            let values = [
                ("{dir}", text(&self.dir)),
                ("{dev}", text(&self.dev)),
                ("{node}", self.node.clone()),
                ("{finding}", self.finding.clone()),
                ("{port}", self.port.to_string()),
                ("{host}", HOST.to_owned()),
                ("{token}", of_token("token")),
                ("{id}", of_token("id")),
            ];
            let fill = |word: &str| {
                values.iter().fold(word.to_owned(), |word, (key, value)| {
                    word.replace(key, value)
                })
            };
            let mut command = Command::new("timeout");
            command
                .args(["-s", "KILL", COMMAND_TIMEOUT_SECS, PROGRAM])
                .args(line.split(' ').map(fill))
                .arg("--json");
            command
                .env("MD99_CONFIG", self.dev.join("cluster.toml"))
                .env_remove("MD99_LOG")
                .stdin(Stdio::null());
            let result = output(command);
            if !result.status.success() {
                failures.push((
                    line.clone(),
                    format!("{}: {}{}", result.status, stdout(&result), stderr(&result)),
                ));
            } else if is_call_of(line, "create-token") {
                token = serde_json::from_slice(&result.stdout).unwrap();
            }
        }
        failures
    }

    /// Runs the lists side by side.
    fn run_all(&self, lists: &[Vec<String>]) -> Vec<(String, String)> {
        std::thread::scope(|scope| {
            let threads: Vec<_> = lists
                .iter()
                .map(|lines| scope.spawn(move || self.run(lines)))
                .collect();
            threads
                .into_iter()
                .flat_map(|thread| thread.join().unwrap())
                .collect()
        })
    }
}

fn owned(lines: &[&str]) -> Vec<String> {
    lines.iter().map(|line| (*line).to_owned()).collect()
}

fn set_up(script: &Script) -> Vec<String> {
    let mut lines = Vec::new();
    for volume in script.volumes {
        lines.push(format!(
            "create-volume {volume} --size 4MiB --stripes 1 --gateway gateway-1"
        ));
        lines.push(format!("allow-initiator {volume} {HOST}"));
    }
    lines.extend(owned(script.before));
    lines
}

/// Kills the process that `choose` finds in the status, and runs the scripts. Returns the cluster.
async fn run_without(choose: fn(&Value) -> &str) -> TestCluster {
    let cluster = TestCluster::three_nodes(&["--tls", "--gateways", "2", "--pool-size", "1GiB"]);
    let mut runner = Runner::new(&cluster);
    let failures = runner.run_all(&scripts().map(set_up).collect::<Vec<_>>());
    assert!(failures.is_empty(), "the set-up failed: {failures:#?}");
    // A node that stalled during the set-up may lack a replica, or have a stale one. The kill must
    // be the only fault.
    for volume in scripts().flat_map(|script| script.volumes) {
        let count = || {
            cluster.volume(volume)["mirrors"][0]["replicas"]
                .as_array()
                .map(Vec::len)
        };
        wait_for("the third replica", || (count() == Some(3)).then_some(()));
        cluster.wait_in_sync(volume);
    }

    let victim =
        choose(&cluster.wait_status("a leader", |status| status["leader"].is_string())).to_owned();
    let (kind, list) = if victim.starts_with("node") {
        ("node", "members")
    } else {
        ("gateway", "gateways")
    };
    runner.node = if victim == "node-1" {
        "node-2"
    } else {
        "node-1"
    }
    .to_owned();
    cluster.kill(&victim);
    cluster.wait_status("the loss to be noticed", |status| {
        let is_known = |daemon: &Value| daemon["up"] == (daemon["name"] != victim.as_str());
        status["stale"] == false
            && status[list]
                .as_array()
                .is_some_and(|daemons| daemons.iter().all(is_known))
    });
    let options = Options {
        initiator: HOST.into(),
        ..Options::new(iqn("busy"))
    };
    let _session = wait_login(cluster.portal("gateway-2"), &options).await;
    runner.finding = wait_for("a finding about the fault", || {
        let listed: Value = serde_json::from_str(&cluster.ok(&["list-findings", "--json"])).ok()?;
        let mut findings = listed["findings"].as_array()?.iter();
        let finding = findings.find(|it| it.to_string().contains(&victim))?;
        finding["id"].as_str().map(str::to_owned)
    });

    let mut failures = runner.run_all(
        &SCRIPTS
            .iter()
            .map(|script| owned(script.during))
            .collect::<Vec<_>>(),
    );
    failures.extend(runner.run(&owned(LAST.during)));
    let mut excused = excused(kind);
    // `drill` does not stand for `drill restore`.
    excused.retain(|command| NOT_RUN.iter().all(|(name, _)| name != command));
    failures.retain(|(line, _)| !excused.iter().any(|command| is_call_of(line, command)));
    let report: Vec<String> = failures
        .iter()
        .map(|(line, said)| format!("cluster {line}\n{said}"))
        .collect();
    assert!(
        report.is_empty(),
        "{} commands failed without {victim}:\n\n{}",
        report.len(),
        report.join("\n")
    );
    cluster
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn commands_work_without_a_follower() {
    run_without(|status| {
        if status["leader"] == "node-3" {
            "node-2"
        } else {
            "node-3"
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn commands_work_without_the_leader() {
    run_without(|status| status["leader"].as_str().unwrap()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn commands_work_without_the_owning_gateway_and_an_idle_volume_leaves_it() {
    let cluster = run_without(|_| "gateway-1").await;
    wait_for("the idle volume to move", || {
        (cluster.volume("idle")["export"] == "gateway-2").then_some(())
    });
    assert_eq!(
        cluster.volume("tuned")["export"],
        "gateway-1",
        "a host may be waiting there"
    );
    assert_eq!(
        cluster.volume("vault")["export"],
        "gateway-1",
        "the key does not move"
    );
}
