//! A cluster whose clock was wrong recovers once the clock is corrected.

use std::process::Command;

use serde_json::Value;

use crate::support::*;

/// Forms a cluster with TLS, a scrubbed volume and a join token, while every process sees the wall
/// clock moved by `offset`. Then restarts it on the true clock, and returns it with the token.
fn corrected_after(offset: &str) -> (TestCluster, String) {
    let mut library = Command::new("faketime");
    library.args(["-m", "-f", "+0", "printenv", "LD_PRELOAD"]);
    let library = stdout(&output(library));
    let cluster = TestCluster::empty();
    let run = |args: &str, more: &[&str]| {
        let mut command = cluster.command(&args.split(' ').collect::<Vec<_>>());
        command
            .args(more)
            .env("LD_PRELOAD", library.trim())
            .env("MD99_NO_BUSY_POLL", "true");
        command
            .env("FAKETIME", offset)
            .env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
        let output = output(command);
        assert!(output.status.success(), "{args}: {}", stderr(&output));
        stdout(&output)
    };
    let dir = cluster.dir().to_str().unwrap();
    run(
        "dev up --tls --nodes 1 --pools 1 --witnesses 0 --base-port 0 --portal 127.0.0.1:0 --dir",
        &[dir],
    );
    run(
        "create-volume tank --size 8MiB --replicas 1 --stripes 1",
        &[],
    );
    run("scrub-volume tank", &[]);
    let token: Value = serde_json::from_str(&run("create-token --json", &[])).unwrap();
    cluster.down();
    cluster.dev_up(&[]);
    (cluster, token["id"].as_str().unwrap().to_owned())
}

fn wait_for_a_current_scrub(cluster: &TestCluster) {
    cluster.wait_status("a scrub on the true clock", |status| {
        let finished = status["healing"]["scrubs"][0]["last"]["finished_unix_ms"]
            .as_u64()
            .unwrap_or(0);
        finished.abs_diff(status["now_unix_ms"].as_u64().unwrap()) < 86_400_000
    });
}

fn token_state(cluster: &TestCluster, id: &str) -> Value {
    let listed = cluster.json(&["list-tokens", "--all", "--json"]);
    listed["tokens"]
        .as_array()
        .unwrap()
        .iter()
        .find(|token| token["id"] == id)
        .unwrap()["state"]
        .clone()
}

#[test]
fn scrubs_tokens_and_events_recover_from_a_clock_that_was_ahead() {
    if !have("faketime") {
        return;
    }
    let (cluster, token) = corrected_after("+200d");
    assert_ne!(token_state(&cluster, &token), "valid");
    wait_for_a_current_scrub(&cluster);
    wait_for("the token's revocation", || {
        (token_state(&cluster, &token) == "revoked").then_some(())
    });

    cluster.ok(&["unexport-volume", "tank"]);
    let commands = cluster.ok(&["events", "--kind", "command"]);
    assert!(
        commands.contains("created volume tank")
            && commands.lines().last().unwrap().contains("unexport"),
        "{commands}"
    );
    assert!(
        !cluster
            .ok(&["events", "--since", "1h"])
            .contains("created volume tank")
    );
}

#[test]
fn certificates_and_scrubs_recover_from_a_clock_that_was_years_behind() {
    if !have("faketime") {
        return;
    }
    let (cluster, token) = corrected_after("-3y");
    assert_eq!(token_state(&cluster, &token), "expired");
    wait_for_a_current_scrub(&cluster);
    cluster.wait_status("no findings", |status| {
        status["findings"] == serde_json::json!([])
    });
}
