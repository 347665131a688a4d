//! The `show-` commands, the short names, and the advice when no member runs.

use serde_json::json;

use crate::snapshots::{run, run_json};
use crate::support::*;

#[test]
fn each_show_command_describes_its_object_and_refuses_an_unknown_one() {
    let cluster = TestCluster::one_node(&["--gateways", "2"]);
    let store = cluster.home("store").display().to_string();
    for line in [
        "create-volume db --size 4M --replicas 1 --stripes 1 --gateway gateway-1 --gateway gateway-2",
        "create-snapshot db@other",
        "create-snapshot db@monday --label why=test",
        "clone-volume db@monday copy --no-export",
        &format!("add-repository local {store} --no-key"),
        "backup-volume db --to local --snapshot monday --keep-until 1h",
        "add-notifier hook --webhook http://127.0.0.1:1/secret --delay 1h",
    ] {
        run(&cluster, line);
    }
    let listed = run_json(&cluster, "list-backups local")["backups"][0].clone();
    let backup = format!("local/{}", listed["name"].as_str().unwrap());
    says(&run(&cluster, "list-backups local"), &[&backup]);
    assert_eq!(run_json(&cluster, &format!("show-backup {backup}")), listed);

    for (line, words, pointer, value) in [
        (
            "show-pool node-1 pool-1",
            "copy",
            "/pools/0/name",
            json!("pool-1"),
        ),
        (
            "show-gateway gateway-2",
            "partner",
            "/volumes",
            json!([{"name": "db", "role": "partner"}]),
        ),
        (
            "show-snapshot db@monday",
            "why=test",
            "/clones",
            json!(["copy"]),
        ),
        (
            "show-repository local",
            &backup,
            "/backups/0/volume",
            json!("db"),
        ),
        (
            "show-backup local/db@latest",
            "locked until",
            "/snapshot",
            json!("monday"),
        ),
        (
            "show-notifier hook",
            "http://127.0.0.1:1\n",
            "/delay_ms",
            json!(3_600_000),
        ),
    ] {
        says(&run(&cluster, line), &[words]);
        assert_eq!(
            run_json(&cluster, line).pointer(pointer),
            Some(&value),
            "{line}"
        );
        let unknown = format!("{line}x");
        says(
            &cluster.fails(&Vec::from_iter(unknown.split(' ')), 1),
            &[" no "],
        );
    }
    assert!(!run(&cluster, "show-gateway gateway-2").contains("\ngateway-1"));
    says(&cluster.fails(&["show-share", "db"], 1), &["not a share"]);
    says(&run(&cluster, "ls"), &["VOLUME", "copy"]);
    says(&run(&cluster, "df"), &["CAPACITY", "pool-1"]);
    assert_eq!(run(&cluster, "version"), run(&cluster, "--version"));
}

#[test]
fn status_without_a_member_names_another_step_and_no_effect() {
    let cluster = TestCluster::one_node(&[]);
    cluster.down();
    for name in ["status", "health"] {
        let said = cluster.fails(&[name], 1);
        says(&said, &["no member answered", "next: start the nodes"]);
        assert!(
            !said.contains("cluster status") && !said.contains("taken effect"),
            "{said}"
        );
    }
}
