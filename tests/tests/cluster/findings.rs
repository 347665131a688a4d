//! A failing disk from `smartctl` to a mute, and what the lists say about owners and space.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use crate::live::browser::Browser;
use crate::live::dashboard::dashboard;
use crate::support::*;

const SMARTCTL: &str = r#"#!/bin/sh
echo '{"smartctl": {"exit_status": 8}, "serial_number": "Z1", "smart_status": {"passed": false}}'
"#;

#[test]
fn a_failing_disk_outlasts_a_restart_and_can_be_muted() {
    let cluster = TestCluster::one_node(&[]);
    let device = rustix::fs::stat(cluster.dir()).unwrap().st_dev;
    let sysfs = format!(
        "/sys/dev/block/{}:{}",
        rustix::fs::major(device),
        rustix::fs::minor(device)
    );
    if !["device", "../device"]
        .iter()
        .any(|link| fs::exists(format!("{sysfs}/{link}")).unwrap())
    {
        eprintln!("skipped: the temporary directory is not directly on a disk");
        return;
    }
    let dir = cluster.dir().to_str().unwrap();
    let restart_with = |script: &str| {
        cluster.kill("node-1");
        let smartctl = cluster.dir().join("smartctl");
        fs::write(&smartctl, script).unwrap();
        fs::set_permissions(&smartctl, fs::Permissions::from_mode(0o755)).unwrap();
        let mut start = program(&["dev", "start", "node-1", "--dir", dir]);
        start.env("PATH", format!("{dir}:{}", std::env::var("PATH").unwrap()));
        assert!(output(start).status.success());
    };
    restart_with(SMARTCTL);
    cluster.wait_status_says("Z1) is failing");
    let created =
        output(cluster.command(&["create-volume", "db", "--size", "4M", "--replicas", "1"]));
    says(&stderr(&created), &["whose disk is failing"]);
    if have("chromedriver") {
        let (_server, address) = dashboard(&cluster, &[]);
        let browser = Browser::start();
        browser.open(&format!("http://{address}"));
        browser.wait("all('.tile.warn[data-state=degraded]').length === 1");
        browser.open(&format!("http://{address}#/disks"));
        browser.wait("text('[aria-label=Disks] .badge.bad') === 'Failing'");
    }

    says(
        &cluster.fails(&["mute-finding", "disk-hot", "--for", "1h"], 1),
        &["no finding disk-hot"],
    );
    cluster.ok(&["mute-finding", "disk-failing", "--for", "1h"]);
    says(&cluster.ok(&["status"]), &["DEGRADED", "muted until"]);
    wait_until("a quiet check", || {
        let line = stdout(&output(cluster.command(&["status", "--check"])));
        if line.starts_with("MD99 OK - DEGRADED (1 muted) | problems=0") {
            Ok(())
        } else {
            Err(line)
        }
    });
    let listed = cluster.json(&["list-findings", "--json"]);
    let mut findings = listed["findings"].as_array().unwrap().iter();
    let muted = findings
        .find(|it| it["muted_until_unix_ms"].is_u64())
        .unwrap();
    cluster.ok(&["unmute-finding", muted["id"].as_str().unwrap()]);

    restart_with("#!/bin/sh\n");
    cluster.wait_status_says("is not monitored");
    let status = cluster.ok(&["status"]);
    assert!(
        status.contains("Z1) is failing") && !status.contains("muted"),
        "{status}"
    );
    assert!(!cluster.ok(&["events"]).contains("works again"));
}

#[test]
fn a_check_with_a_wrong_option_is_unknown() {
    for wrong in ["--bogus", "--json", "--log-format=x"] {
        let checked = output(program(&["status", "--check", wrong]));
        assert_eq!(checked.status.code(), Some(3), "{wrong}");
        assert!(stdout(&checked).starts_with("MD99 UNKNOWN - "), "{wrong}");
    }
}

#[test]
fn lists_show_a_volumes_owner_and_what_was_written_after_its_snapshot() {
    let cluster = TestCluster::one_node(&[]);
    cluster.ok(&["set-cluster", "--trash", "1d"]);
    let url = cluster.create("db", "8MiB");
    cluster.ok(&["create-snapshot", "db@empty"]);
    cluster.ok(&["create-api-token", "team-a", "--role", "provisioner"]);
    cluster.ok(&["give-volume", "db", "--to", "team-a"]);
    says(&cluster.ok(&["show-volume", "db"]), &["API token team-a"]);
    says(&cluster.ok(&["list-volumes"]), &["OWNED BY", "team-a"]);
    if !have("qemu-io") {
        return;
    }
    let mut write = std::process::Command::new("qemu-io");
    write.args(["-f", "raw", "-c", "write -P 7 0 4M", "-c", "flush", &url]);
    assert!(output(write).status.success());
    cluster.ok(&["delete-volume", "db", "--yes", "--with-snapshots"]);
    wait_until("4 MiB in the column USED", || {
        let table = cluster.ok(&["list-trash"]);
        let row = Vec::from_iter(table.lines().nth(1).unwrap().split_whitespace());
        let is_counted = row[4] == "MiB" && row[3].parse::<f64>().unwrap() >= 4.0;
        if is_counted { Ok(()) } else { Err(table) }
    });
}
