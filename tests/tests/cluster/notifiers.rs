//! Notifications reach a receiver on loopback, once for each fault and once for each recovery.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::sync::{Arc, Mutex};

use serde_json::Value;

use crate::live::dashboard::dashboard;
use crate::support::*;

const SECRET: &str = "s3cret-of-the-hook";
const MAX_REQUESTS: usize = 1000;

/// Accepts messages at any path but `/broken`. At `/small`, it refuses a list of faults.
struct Receiver {
    origin: String,
    messages: Arc<Mutex<Vec<Value>>>,
}

impl Receiver {
    fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let origin = format!("http://{}", listener.local_addr().unwrap());
        let messages = Arc::<Mutex<Vec<Value>>>::default();
        let received = messages.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming().take(MAX_REQUESTS).flatten() {
                Self::serve(&stream, &received);
            }
        });
        Self { origin, messages }
    }

    fn serve(mut stream: &TcpStream, received: &Mutex<Vec<Value>>) -> Option<()> {
        stream.set_read_timeout(Some(WAIT_TIMEOUT)).ok()?;
        let mut reader = BufReader::new(stream);
        let lines = reader.by_ref().lines().map_while(Result::ok);
        let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
        let length: usize = head
            .iter()
            .find_map(|line| line.strip_prefix("content-length: "))?
            .parse()
            .ok()?;
        let mut body = vec![0; length];
        reader.read_exact(&mut body).ok()?;
        let mut status = "500 Internal Server Error";
        if head[0].contains("/small") && String::from_utf8_lossy(&body).contains(r#""key""#) {
            status = "413 Content Too Large";
        } else if !head[0].contains("/broken") {
            received
                .lock()
                .unwrap()
                .push(serde_json::from_slice(&body).unwrap());
            status = "200 OK";
        }
        write!(
            stream,
            "HTTP/1.1 {status}\r\ncontent-length: 0\r\nconnection: close\r\n\r\n"
        )
        .ok()
    }

    /// What the messages say about the quorum and the fault with this key. A loaded host may add
    /// findings of its own.
    fn story(&self, key: &str) -> Vec<String> {
        let mut story = Vec::new();
        for message in self.messages.lock().unwrap().iter() {
            for change in ["raised", "resolved"] {
                for alert in message[change].as_array().unwrap() {
                    let code = alert["code"].as_str().unwrap();
                    if code == "no-quorum" || alert["key"] == key {
                        assert!(alert["next"].is_string(), "{message}");
                        story.push(format!("{change} {code}"));
                    }
                }
            }
        }
        story
    }
}

fn await_check(cluster: &TestCluster, code: i32, start: &str) {
    wait_for(start, || {
        let checked = output(cluster.command(&["status", "--check"]));
        let line = stdout(&checked);
        assert_eq!(line.lines().count(), 1, "{line}");
        (checked.status.code() == Some(code) && line.starts_with(start)).then_some(())
    });
}

#[test]
fn a_dead_node_and_a_lost_quorum_give_one_message_each_and_so_do_their_recoveries() {
    let cluster = TestCluster::three_nodes(&["--tls"]);
    let receiver = Receiver::start();
    for name in ["first", "second"] {
        cluster.ok(&["create-volume", name, "--size", "4MiB", "--stripes", "1"]);
    }
    let mut shown = cluster.fails(&["add-notifier", "ops", "--webhook", SECRET], 2);
    says(&shown, &["must begin with https://"]);
    let good = format!("{}/{SECRET}", receiver.origin);
    let broken = format!("{}/broken?{SECRET}", receiver.origin);
    shown += &cluster.ok(&["add-notifier", "ops", "--webhook", &good, "--delay", "3s"]);

    // This receiver stays broken throughout, and must not hold up the other.
    cluster.ok(&[
        "add-notifier",
        "pager",
        "--webhook",
        &broken,
        "--delay",
        "3s",
    ]);
    shown += &cluster.fails(&["test-notifier", "pager"], 1);
    says(&shown, &["HTTP status 500"]);
    cluster.wait_status_says("notifier pager cannot deliver");

    let script = cluster.dir().join("record");
    fs::write(&script, "#!/bin/sh\ncat >\"$0.$MD99_KIND\"\n").unwrap();
    fs::set_permissions(&script, fs::Permissions::from_mode(0o755)).unwrap();
    cluster.ok(&[
        "add-notifier",
        "script",
        "--command",
        script.to_str().unwrap(),
        "--heartbeat",
        "1h",
    ]);
    cluster.ok(&["test-notifier", "script"]);
    says(
        &fs::read_to_string(script.with_extension("test")).unwrap(),
        &[r#""sender":"node-1""#],
    );
    wait_for("a heartbeat", || {
        script.with_extension("heartbeat").exists().then_some(())
    });

    // The leader survives, because a slow election would be a further loss of the quorum.
    let status = cluster.wait_status("a leader", |status| status["leader"].is_string());
    let followers = Vec::from_iter(
        [1, 2, 3]
            .into_iter()
            .filter(|id| status["leader"] != format!("node-{id}")),
    );
    let [first, second] = [0, 1].map(|at| format!("node-{}", followers[at]));
    let key = format!("member/{}", followers[0]);
    let await_story = |expected: &[&str]| {
        wait_for(&format!("{expected:?}"), || {
            (receiver.story(&key).len() >= expected.len()).then_some(())
        });
        assert_eq!(receiver.story(&key), expected);
    };
    let story = [
        "raised member-down",
        "raised no-quorum",
        "resolved no-quorum",
        "resolved member-down",
    ];
    cluster.kill(&first);
    await_story(&story[..1]);
    // A sender that dies before raft has recorded its message would cause a repeat.
    wait_for("the record of the message", || {
        let listed = cluster.json(&["list-notifiers", "--json"]);
        listed["notifiers"][0]["open"]
            .as_array()?
            .iter()
            .any(|open| *open == key)
            .then_some(())
    });
    await_check(&cluster, 1, "MD99 WARNING - DEGRADED: ");

    cluster.kill(&second);
    await_check(&cluster, 2, "MD99 CRITICAL - NO QUORUM: ");
    await_story(&story[..2]);
    cluster.start(&second);
    await_story(&story[..3]);
    cluster.start(&first);
    await_story(&story);

    for args in [&["list-notifiers"][..], &["status", "--json"], &["events"]] {
        shown += &cluster.ok(args);
    }
    shown.extend(["node-1", "node-2", "node-3", "gateway-1"].map(|part| cluster.log(part)));
    assert!(!shown.contains(SECRET), "{shown}");
}

#[test]
fn a_receiver_with_a_low_limit_gets_a_summary() {
    let cluster = TestCluster::one_node(&[]);
    let receiver = Receiver::start();
    let url = format!("{}/small", receiver.origin);
    cluster.ok(&["add-notifier", "ops", "--webhook", &url, "--delay", "3s"]);
    cluster.kill("gateway-1");
    let message = wait_for("a message", || receiver.messages.lock().unwrap().pop());
    assert_eq!(message["truncated"], true);
    says(message["text"].as_str().unwrap(), &["gateway-1 is silent"]);
}

#[test]
fn a_get_heartbeat_reaches_a_private_server_only_with_its_ca_file() {
    let cluster = TestCluster::one_node(&["--tls"]);
    let [ca, key] = ["state/tls/ca.crt", "state/tls/identity.key"]
        .map(|name| cluster.home("node-1").join(name).display().to_string());
    // The dashboard serves its files only to GET requests.
    let (_server, address) = dashboard(&cluster, &["--tls"]);
    let url = format!("https://{address}icon.svg");
    let add = [
        "add-notifier",
        "--webhook",
        &url,
        "--heartbeat",
        "1h",
        "--get",
    ];
    cluster.ok(&[&add[..], &["public"]].concat());
    cluster.fails(&["test-notifier", "public"], 1);
    says(
        &cluster.fails(&[&add[..], &["key", "--ca-file", &key]].concat(), 2),
        &["certificate"],
    );
    cluster.ok(&[&add[..], &["private", "--ca-file", &ca]].concat());
    wait_for("the first heartbeat", || {
        (cluster.json(&["list-notifiers", "--json"])["notifiers"][0]["state"] == "ok").then_some(())
    });
}
