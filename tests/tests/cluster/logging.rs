//! A daemon's log among ordinary system tools: a stalled reader, SIGHUP, health checks and JSON.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::{Child, Stdio};

use client::initiator::{Options, Session};
use client::iscsi::iqn;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::support::*;

/// A gateway without a cluster. Its standard error is a pipe that only the test reads.
struct Gateway {
    process: Child,
    port: u16,
    _dir: tempfile::TempDir,
}

impl Gateway {
    fn start(args: &[&str]) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let port = free_ports(2);
        let absent = port + 1;
        let config = format!(
            "name = 'g'\nmembers = ['localhost:{absent}']\nlisten = 'localhost:0'\nportal = 'localhost:{port}'"
        );
        std::fs::write(dir.path().join("gateway.toml"), config).unwrap();
        let mut command = program(&["gateway", "--config", "gateway.toml"]);
        let process = command
            .args(args)
            .current_dir(&dir)
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let gateway = Self {
            process,
            port,
            _dir: dir,
        };
        wait_for("the portal", || {
            TcpStream::connect(("127.0.0.1", port)).ok()
        });
        gateway
    }

    /// Sends something that is not a login, and waits until the gateway has hung up. The gateway
    /// logs each attempt.
    fn probe(&self, times: usize) {
        for _ in 0..times {
            let mut stream = TcpStream::connect(("127.0.0.1", self.port)).unwrap();
            stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
            stream.write_all(&[0; 48]).unwrap();
            stream
                .read_to_end(&mut Vec::new())
                .expect("the gateway closes the connection");
        }
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.process), signal).unwrap();
    }

    fn stop(&mut self) {
        self.signal(Signal::TERM);
        assert!(wait_child(&mut self.process, WAIT_TIMEOUT).success());
    }
}

impl Drop for Gateway {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Debug logging suppresses no repeats, and JSON lines are long, so these probes overflow the pipe
/// and the queue.
const FLOOD: ([&str; 4], usize) = (["--log", "client=debug", "--log-format", "json"], 8000);

#[test]
fn a_daemon_serves_and_stops_while_its_log_is_not_read() {
    let mut gateway = Gateway::start(&FLOOD.0);
    gateway.probe(1000);
    gateway.stop();
}

#[test]
fn dropped_lines_are_counted_once_the_reader_returns() {
    let mut gateway = Gateway::start(&FLOOD.0);
    gateway.probe(FLOOD.1);
    let (sender, lines) = std::sync::mpsc::channel();
    let log = BufReader::new(gateway.process.stderr.take().unwrap());
    std::thread::spawn(move || {
        log.lines()
            .map_while(Result::ok)
            .try_for_each(|line| sender.send(line))
    });
    let dropped = wait_for("the count of dropped lines", || {
        lines.try_iter().find_map(|line| {
            serde_json::from_str::<Value>(&line).unwrap()["fields"]["dropped"].as_u64()
        })
    });
    assert!((1..FLOOD.1 as u64).contains(&dropped), "{dropped}");
}

#[tokio::test]
async fn sighup_and_refused_logins_cost_a_few_lines_of_json() {
    let mut gateway = Gateway::start(&["--log-format", "json"]);
    gateway.signal(Signal::HUP);
    let options = Options::new(iqn("absent"));
    for _ in 0..200 {
        let login = Session::connect(([127, 0, 0, 1], gateway.port).into(), &options).await;
        assert!(login.is_err());
    }
    // The gateway logs a refusal after sending it, but before it serves the next connection.
    gateway.probe(1);
    gateway.stop();
    let log = std::io::read_to_string(gateway.process.stderr.take().unwrap()).unwrap();
    let lines: Vec<Value> = log
        .lines()
        .map(|line| serde_json::from_str(line).expect(line))
        .collect();
    assert!(lines.len() < 20 && log.contains("SIGHUP"), "{log}");
    let passed = lines
        .iter()
        .filter(|line| line["fields"]["message"] == "login failed")
        .count() as u64;
    let suppressed: u64 = lines
        .iter()
        .filter_map(|line| line["fields"]["suppressed"].as_u64())
        .sum();
    assert_eq!(passed + suppressed, 200, "{log}");
}
