//! The files in `deploy/monitoring`, with a real Prometheus that scrapes a development cluster.

use std::collections::BTreeSet;
use std::fs;
use std::process::{Child, Command};

use serde_json::Value;

use super::{Scrape, events, get, log_in};
use crate::support::*;

const DEPLOY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/monitoring");

fn deployed(file: &str) -> String {
    fs::read_to_string(format!("{DEPLOY}/{file}")).unwrap()
}

fn promtool(args: &[&str], input: Option<fs::File>) {
    let mut command = Command::new("promtool");
    command
        .args(args)
        .stdin(input.map_or_else(std::process::Stdio::null, Into::into));
    let checked = output(command);
    assert!(
        checked.status.success(),
        "promtool {args:?}: {}{}",
        stdout(&checked),
        stderr(&checked)
    );
}

struct Prometheus {
    process: Child,
    addr: String,
}

impl Prometheus {
    /// Uses the cluster's scrape configuration and the shipped rules, without their waiting times.
    fn start(cluster: &TestCluster) -> Self {
        let rules = deployed("alerts.yml");
        let rules: Vec<&str> = rules
            .lines()
            .filter(|line| !line.trim_start().starts_with("for:"))
            .collect();
        fs::write(cluster.home("alerts.yml"), rules.join("\n")).unwrap();
        let scraping = fs::read_to_string(cluster.home("prometheus.yml"))
            .unwrap()
            .replace(": 5s", ": 2s");
        let config =
            format!("global: {{evaluation_interval: 1s}}\nrule_files: [alerts.yml]\n{scraping}");
        fs::write(cluster.home("prometheus.yml"), config).unwrap();
        // The log names the port that the system chose.
        let mut command = Command::new("prometheus");
        command
            .current_dir(cluster.dir())
            .stderr(fs::File::create(cluster.home("prometheus.log")).unwrap());
        command.args([
            "--config.file=prometheus.yml",
            "--storage.tsdb.path=tsdb",
            "--web.listen-address=127.0.0.1:0",
        ]);
        let mut started = Self {
            process: command.spawn().unwrap(),
            addr: String::new(),
        };
        started.addr = wait_for("Prometheus to listen", || {
            let log = fs::read_to_string(cluster.home("prometheus.log")).unwrap();
            let line = log
                .split_inclusive('\n')
                .find(|line| line.contains("Listening on") && line.ends_with('\n'))?;
            Some(
                line.split_once("address=")?
                    .1
                    .split_whitespace()
                    .next()?
                    .to_owned(),
            )
        });
        started
    }

    /// The series of an instant query; none while the server is starting.
    fn query(&self, query: &str) -> Vec<Value> {
        match get(
            &format!("http://{}/api/v1/query", self.addr),
            &[("query", query)],
        ) {
            Ok(text) => serde_json::from_str::<Value>(&text).unwrap()["data"]["result"]
                .as_array()
                .unwrap()
                .clone(),
            Err(ureq::Error::StatusCode(503)) => Vec::new(),
            Err(error) => panic!("{query}: {error}"),
        }
    }

    fn await_series(&self, query: &str) {
        wait_for(query, || {
            self.query(query)
                .into_iter()
                .find(|series| series["value"][1] != "NaN")
        });
    }

    fn await_alert(&self, name: &str, labels: &str) {
        self.await_series(&format!(
            r#"ALERTS{{alertname="{name}", alertstate="firing", {labels}}}"#
        ));
    }
}

impl Drop for Prometheus {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// The dashboard's queries, with its variables filled in as Grafana would.
fn dashboard_queries() -> Vec<String> {
    let dashboard: Value = serde_json::from_str(&deployed("grafana.json")).unwrap();
    let targets = dashboard["panels"]
        .as_array()
        .unwrap()
        .iter()
        .filter_map(|panel| panel["targets"].as_array());
    let variables = dashboard["templating"]["list"]
        .as_array()
        .unwrap()
        .iter()
        .filter_map(|variable| {
            let (series, label) = variable["query"]
                .as_str()?
                .strip_prefix("label_values(")?
                .rsplit_once(", ")?;
            Some(format!(
                r#"count by ({label} ({series}) unless on ({label} vector(0)"#
            ))
        });
    let queries = targets
        .flatten()
        .map(|target| target["expr"].as_str().unwrap().to_owned())
        .chain(variables);
    let values = [
        ("$cluster", "dev"),
        ("$volume", ".+"),
        ("$node", ".+"),
        ("$__rate_interval", "5m"),
    ];
    queries
        .map(|query| {
            values
                .iter()
                .fold(query, |query, (name, value)| query.replace(name, value))
        })
        .collect()
}

/// The names of the metrics in a text.
fn metric_names(text: &str) -> BTreeSet<&str> {
    text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_')
        .filter(|word| word.starts_with("md99_"))
        .collect()
}

#[test]
fn the_alert_rules_pass_their_unit_tests() {
    if have("promtool") {
        promtool(
            &["test", "rules", &format!("{DEPLOY}/alerts.test.yml")],
            None,
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn alerts_fire_and_the_dashboard_has_data_when_a_node_dies_and_a_pool_fills() {
    if !have("prometheus") || !have("promtool") {
        return;
    }
    let cluster = TestCluster::up(&["--tls", "--pools", "1", "--pool-size", "64MiB"]);
    let prometheus = Prometheus::start(&cluster);
    cluster.create("tank", "62MiB");
    cluster.ok(&["allow-initiator", "tank", "iqn.2026-11.io.md99:initiator"]);
    cluster.ok(&[
        "set-volume",
        "tank",
        "--iops-limit",
        "5000",
        "--bandwidth-limit",
        "1GiB",
        "--burst",
        "10s",
    ]);
    cluster.ok(&["scrub-volume", "tank"]);
    let created = events::listed(&cluster, &["--kind", "command"], "created volume tank");
    assert!(
        created["caller"].as_str().unwrap().starts_with("admin "),
        "{created}"
    );
    let session = log_in(&cluster).await;
    // A busy machine may well have a slow disk.
    let alerts = r#"count(ALERTS{alertname!="Md99DiskSlow"})"#;
    prometheus.await_series(&format!(
        "min(md99_cluster_health) == 0 and count(up == 1) == 6 unless {alerts}"
    ));

    cluster.kill("node-3");
    for megabyte in 0..62 {
        session
            .write(megabyte * 2048, vec![5; 1 << 20].into(), false)
            .await
            .unwrap();
    }
    session.sync_cache().await.unwrap();
    prometheus.await_alert("Md99MemberDown", r#"node="node-3""#);
    prometheus.await_alert("Md99VolumeDegraded", r#"volume="tank""#);
    prometheus.await_alert("Md99Degraded", r#"cluster="dev""#);
    prometheus.await_alert("Md99PoolFull", r#"node="node-1", pool="pool-1""#);

    // A slow resync gives every panel something to show.
    cluster.ok(&["set-volume", "tank", "--resync-limit", "1MiB"]);
    cluster.start("node-3");
    prometheus.await_series("md99_replica_resync_remaining_seconds");
    let queries = dashboard_queries();
    assert!(queries.len() > 30);
    // A rate needs a request between two scrapes of the volume.
    session.read(0, 8).await.unwrap();
    for query in queries.iter() {
        prometheus.await_series(query);
    }
    // No host has a fault here. A unit test of the metrics covers that series, and those of
    // backups and shares.
    let is_absent = |name: &str| {
        [
            "host_problem",
            "disk_finding",
            "backup",
            "superseded",
            "restor",
            "standby",
            "repository",
            "md99_share_",
        ]
        .iter()
        .any(|it| name.contains(it))
    };
    for name in metric_names(&deployed("alerts.yml"))
        .into_iter()
        .filter(|name| !is_absent(name))
    {
        prometheus.await_series(name);
    }
    prometheus.await_series(r#"absent(ALERTS{alertname="Md99MemberDown"})"#);

    let manual = fs::read_to_string(format!("{DEPLOY}/../../docs/monitoring.md")).unwrap();
    for part in [
        "node-1",
        "node-2",
        "node-3",
        "witness-1",
        "witness-2",
        "gateway-1",
    ] {
        let Scrape(text) = Scrape::of(&cluster, part);
        let path = cluster.home("scrape.txt");
        fs::write(&path, &text).unwrap();
        promtool(&["check", "metrics"], Some(fs::File::open(path).unwrap()));
        for name in text
            .lines()
            .filter_map(|line| line.strip_prefix("# TYPE md99_")?.split(' ').next())
        {
            assert!(
                manual.contains(&format!("`{name}`")),
                "docs/monitoring.md lacks {name}"
            );
        }
    }
}
