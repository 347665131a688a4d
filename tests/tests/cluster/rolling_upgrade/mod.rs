//! `cluster upgrade`, against the mock in `mock-host`.

use std::fs;

use crate::support::*;

#[test]
fn an_upgrade_that_fails_halfway_is_completed_by_the_next_run() {
    let cluster = TestCluster::one_node(&["--gateways", "2"]);
    let gateways = ["--gateway", "gateway-1", "--gateway", "gateway-2"];
    cluster.ok(&[
        &["create-volume", "tank", "--size", "8MiB", "--replicas", "1"][..],
        &gateways[..],
    ]
    .concat());
    let mock = cluster.dir().join("mock");
    fs::create_dir_all(mock.join("cache")).unwrap();
    let script = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/tests/cluster/rolling_upgrade/mock-host"
    );
    for tool in [
        "ssh",
        "apt-get",
        "dpkg",
        "dpkg-query",
        "dpkg-deb",
        "systemctl",
        "readlink",
    ] {
        std::os::unix::fs::symlink(script, mock.join(tool)).unwrap();
    }
    let package = mock.join("md99.deb");
    let version = stdout(&output(program(&["--version"])));
    let release = version.split(' ').nth(1).unwrap();
    fs::write(&package, format!("{release}-1")).unwrap();
    fs::write(mock.join("installed"), "0.4.0-1").unwrap();
    let upgrade = |args: &[&str]| {
        let mut command = cluster.command(&["upgrade", "--ssh", "root"]);
        if !args.contains(&"--apt") {
            command.arg(&package);
        }
        command.args(args).env(
            "PATH",
            format!("{}:{}", mock.display(), std::env::var("PATH").unwrap()),
        );
        command
            .env("MOCK", &mock)
            .env("MOCK_CLUSTER", PROGRAM)
            .env("MOCK_DEV", cluster.dir());
        command.env_remove("KUBERNETES_SERVICE_HOST");
        command
    };
    let hosts = [
        "--host=node-1=server",
        "--host=gateway-1=server",
        "--host=gateway-2=unreachable",
    ];
    let skipping =
        |flag: &str| upgrade(&[&hosts[..], &["--skip=gateway-2", "--settle=2", flag][..]].concat());
    let succeeds = |flag: &str| {
        let done = output(skipping(flag));
        assert!(done.status.success(), "{}{}", stdout(&done), stderr(&done));
        stdout(&done) + &stderr(&done)
    };

    says(
        &fails(upgrade(&[]), 1),
        &["development cluster", "cluster dev up"],
    );
    says(
        &fails(upgrade(&hosts), 1),
        &["No route to host", "--skip gateway-2"],
    );
    says(
        &succeeds("--dry-run"),
        &[
            "restart node node-1, restart gateway gateway-1",
            "I/O pauses while node-1",
        ],
    );
    says(&fails(skipping("--timeout=60"), 1), &["--yes"]);
    let other_run = fs::File::create(mock.join("md99-upgrade.md99-node.service")).unwrap();
    other_run.lock().unwrap();
    says(
        &fails(skipping("--yes"), 1),
        &["another upgrade is running", "wait until"],
    );
    drop(other_run);
    fs::write(mock.join("needs"), "Inst libnew1 (1.0)\n").unwrap();
    says(&fails(skipping("--yes"), 1), &["apt-get install libnew1"]);
    fs::remove_file(mock.join("needs")).unwrap();
    let config = cluster.dir().join("gateway-1/gateway.toml");
    let valid = fs::read_to_string(&config).unwrap();
    fs::write(&config, format!("metric_listen = 1\n{valid}")).unwrap();
    says(
        &fails(skipping("--yes"), 1),
        &[
            "nothing was changed",
            "gateway-1 on server",
            "metric_listen",
        ],
    );
    fs::write(&config, valid).unwrap();
    assert!(!mock.join("calls").exists());

    fs::write(mock.join("busy"), "").unwrap();
    let broken = mock.join("broken-md99-gateway.service");
    fs::write(&broken, "").unwrap();
    says(
        &fails(skipping("--yes"), 1),
        &["journalctl -u md99-gateway.service", "repeat this command"],
    );
    assert_eq!(cluster.volume("tank")["export"], "gateway-2");

    fs::remove_file(broken).unwrap();
    says(&succeeds("--yes"), &["finish-upgrade"]);
    assert_eq!(cluster.volume("tank")["export"], "gateway-1");
    says(&succeeds("--yes"), &["server: up to date"]);
    says(&succeeds("--apt"), &["server: up to date"]);
    fs::write(&package, format!("{release}-1\nrebuilt")).unwrap();
    says(&succeeds("--dry-run"), &["md99.deb, restart node node-1"]);
    says(
        &stdout(&output(skipping("--apt"))),
        &["from apt, restart node node-1"],
    );
    assert_eq!(
        fs::read_to_string(mock.join("calls")).unwrap(),
        "install\nmd99-node.service\nmd99-gateway.service\n"
    );
    assert_eq!(fs::read_dir(mock.join("cache")).unwrap().count(), 0);

    wait_until("status to show the build of --version", || {
        let shown = stdout(&output(cluster.command(&["status"])));
        let own = version.replace("cluster ", "md99 ");
        if shown.contains(&own) {
            Ok(())
        } else {
            Err(shown)
        }
    });
}
