//! A cluster behind a slow network. The simulator covers more cases (`sim_slow_links`); this test
//! runs the kernel's TCP.

use std::process::{Command, Stdio};

use crate::support::{PROGRAM, TestCluster, can, have, have_root, output, stderr, stdout};

/// All traffic shares one queue of 400 ms: data, lease renewals and raft. A request of 1 MiB needs
/// 8 s there, and the transfers outlast every timeout for a request.
const SCRIPT: &str = r#"
    "$0" dev up --dir "$1" --pools 1 --base-port 0 --portal 127.0.0.1:0 > /dev/null
    export MD99_CONFIG="$1/cluster.toml"
    "$0" create-volume tank --size 64MiB --stripes 1 --chunk-size 1MiB --no-export > /dev/null
    tc qdisc add dev lo root tbf rate 4mbit burst 8kb latency 400ms
    load="bench tank --direct --yes --no-fill --sequential --block-size 1MiB --queue-depth 4 --region 4MiB"
    "$0" $load --read-percent 0 --total 2MiB >&2
    "$0" $load --read-percent 100 --total 4MiB >&2
    tc qdisc del dev lo root
    "$0" show-volume tank --json
"#;

#[test]
fn a_full_slow_link_loses_no_connection_and_evicts_no_replica() {
    if !have_root() || !have("unshare") || !have("tc") {
        return;
    }
    let cluster = TestCluster::empty();
    // The script's child processes exit with it.
    let alone = |script: &str| {
        let mut command = Command::new("unshare");
        command.args([
            "--net",
            "--mount",
            "--pid",
            "--fork",
            "--kill-child",
            "--mount-proc",
            "sh",
            "-ec",
        ]);
        command
            .arg(format!("ip link set lo up mtu 1500\n{script}"))
            .arg(PROGRAM)
            .arg(cluster.home("alone"));
        command
            .env_remove("MD99_CONFIG")
            .env_remove("MD99_LOG")
            .stdin(Stdio::null());
        output(command)
    };
    let shaped = alone("tc qdisc add dev lo root tbf rate 1mbit burst 8kb latency 1s");
    if !can(
        shaped.status.success(),
        "a network namespace with traffic shaping",
    ) {
        return;
    }
    let done = alone(SCRIPT);
    let log = stderr(&done);
    assert!(
        done.status.success() && !log.contains("link lost") && !log.contains("faulted"),
        "{log}"
    );
    let volume: serde_json::Value = serde_json::from_str(&stdout(&done)).expect("JSON");
    assert_eq!(
        volume["mirrors"][0]["in_sync"]["members"]
            .as_array()
            .map(Vec::len),
        Some(3),
        "{volume:#}"
    );
}
