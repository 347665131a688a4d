//! The drills of network faults, with real nftables behind a mocked ssh and systemd.

use std::os::unix::fs::symlink;

use super::*;

#[test]
#[ignore = "part of the long test `network`"]
fn each_drill_takes_effect_and_removes_its_rules() {
    let Some(servers) = Servers::up() else { return };
    let config = servers.client_config();
    let mocks = tempfile::tempdir().unwrap();
    let mock = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cluster/drill/mock-host");
    for tool in ["ssh", "systemctl", "systemd-run", "nft"] {
        symlink(mock, mocks.path().join(tool)).unwrap();
    }
    for n in SERVERS {
        let network = servers.hosts.network_of(&format!("server{n}"));
        symlink(network, mocks.path().join(format!("net-10.0.0.{n}"))).unwrap();
    }
    let path = format!(
        "{}:{}",
        mocks.path().display(),
        std::env::var("PATH").unwrap()
    );
    for scenario in ["drop-large-packets", "cut-link", "deaf-node", "mute-node"] {
        servers.wait_healthy();
        let mut drill = program(&[
            "drill",
            scenario,
            "--ssh=root",
            "--yes",
            "--seconds=1",
            "--size=8MiB",
        ]);
        drill
            .env("MD99_CONFIG", &config)
            .env("MOCK", mocks.path())
            .env("PATH", &path);
        let ran = output(drill);
        eprintln!("{}", stderr(&ran));
        assert!(ran.status.success(), "{scenario}");
        for server in SERVERS {
            assert_eq!(servers.ok(server, "nft list ruleset"), "");
        }
    }
}
