//! A cluster under test, and helpers that run the command line.

use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::{Condvar, Mutex};
use std::time::{Duration, Instant};

use cli::load::{Load, LoadSpec};
use rustix::process::Signal;
use serde_json::Value;

/// Timeout for one command.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(120);
/// Timeout for one awaited condition.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The program under test.
pub const PROGRAM: &str = env!("CARGO_BIN_EXE_cluster-under-test");

/// Tests that run at once. They mostly wait, but more clusters than this would starve each other on two cores.
const MAX_RUNNING: usize = 2;

static RUNNING: Mutex<usize> = Mutex::new(0);
static ENDED: Condvar = Condvar::new();

/// One test's permission to run a cluster.
struct Turn;

impl Turn {
    fn wait() -> Self {
        *ENDED.wait_while(RUNNING.lock().unwrap(), |running| *running == MAX_RUNNING).unwrap() += 1;
        Self
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        *RUNNING.lock().unwrap() -= 1;
        ENDED.notify_one();
    }
}

/// A command that ignores this host's own configuration.
pub fn program(args: &[&str]) -> Command {
    let mut command = Command::new(PROGRAM);
    command.args(args).env_remove("MD99_CONFIG").env_remove("MD99_LOG").stdin(Stdio::null());
    command
}

/// Runs a command to completion.
///
/// # Panics
/// If it times out.
pub fn output(mut command: Command) -> Output {
    let described = format!("{command:?}");
    let child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("the command starts");
    let (pid, (done, ended)) = (child.id(), std::sync::mpsc::channel());
    std::thread::spawn(move || done.send(child.wait_with_output()));
    match ended.recv_timeout(COMMAND_TIMEOUT) {
        Ok(output) => output.expect("its output is read"),
        Err(_) => {
            let pid = rustix::process::Pid::from_raw(pid as i32).expect("a pid");
            let _ = rustix::process::kill_process(pid, Signal::KILL);
            panic!("{described} did not end in {COMMAND_TIMEOUT:?}");
        }
    }
}

pub fn stdout(output: &Output) -> String {
    String::from_utf8_lossy(&output.stdout).into_owned()
}

pub fn stderr(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// Asserts the exit status, and returns standard error.
pub fn fails(command: Command, status: i32) -> String {
    let described = format!("{command:?}");
    let output = output(command);
    let said = stderr(&output);
    assert_eq!(output.status.code(), Some(status), "{described}: {}{said}", stdout(&output));
    said
}

/// Polls until `done` returns a value.
///
/// # Panics
/// After [`WAIT_TIMEOUT`].
pub fn wait_for<T>(what: &str, mut done: impl FnMut() -> Option<T>) -> T {
    let until = Instant::now() + WAIT_TIMEOUT;
    loop {
        if let Some(value) = done() {
            return value;
        }
        assert!(Instant::now() < until, "timed out after {WAIT_TIMEOUT:?} waiting for {what}");
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Waits for a child.
///
/// # Panics
/// If it does not exit within `timeout`.
pub fn wait_child(child: &mut Child, timeout: Duration) -> std::process::ExitStatus {
    let until = Instant::now() + timeout;
    loop {
        if let Some(status) = child.try_wait().expect("a child of ours") {
            return status;
        }
        if Instant::now() >= until {
            let _ = child.kill();
            panic!("process {} did not end in {timeout:?}", child.id());
        }
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// A loopback port that is in use.
///
/// The listener is bound once and kept. A released port could stay busy for a moment, because a process that another
/// test forks holds every socket until it calls exec.
pub fn taken_port() -> (TcpListener, u16) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let port = listener.local_addr().expect("it listens").port();
    (listener, port)
}

/// A dev cluster in a temporary directory.
pub struct TestCluster {
    home: PathBuf,
    temporary: Option<tempfile::TempDir>,
    _turn: Option<Turn>,
}

impl TestCluster {
    /// Starts three nodes with five pools each, two witnesses and a gateway. `args` go to `dev up`.
    pub fn up(args: &[&str]) -> Self {
        let cluster = Self::empty();
        cluster.dev_up(args);
        cluster
    }

    /// A cluster whose directory does not exist yet.
    pub fn empty() -> Self {
        let turn = Turn::wait();
        let temporary = tempfile::Builder::new().prefix("md99-test-").tempdir().expect("a temporary directory");
        let home = temporary.path().join("dev");
        Self { home, temporary: Some(temporary), _turn: Some(turn) }
    }

    /// Runs `dev up`.
    pub fn dev_up(&self, args: &[&str]) {
        let dir = self.home.to_str().expect("a plain path");
        let mut all = vec!["dev", "up", "--dir", dir];
        if !self.home.exists() {
            all.extend(["--base-port", "0", "--portal", "127.0.0.1:0"]);
        }
        all.extend(args);
        let output = output(program(&all));
        assert!(output.status.success(), "dev up: {}", stderr(&output));
        assert_eq!(stdout(&output).trim(), format!("export MD99_CONFIG={dir}/cluster.toml"));
    }

    /// The dev directory.
    pub fn dir(&self) -> &Path {
        &self.home
    }

    /// A process's own directory.
    pub fn home(&self, part: &str) -> PathBuf {
        self.home.join(part)
    }

    /// A command on this cluster.
    pub fn command(&self, args: &[&str]) -> Command {
        let mut command = program(args);
        command.env("MD99_CONFIG", self.home.join("cluster.toml"));
        command
    }

    /// Runs a command that must succeed; returns its output.
    pub fn ok(&self, args: &[&str]) -> String {
        let output = output(self.command(args));
        assert!(output.status.success(), "cluster {}: {}{}", args.join(" "), stdout(&output), stderr(&output));
        stdout(&output)
    }

    /// Asserts that a command exits with `status`, and returns standard error.
    pub fn fails(&self, args: &[&str], status: i32) -> String {
        fails(self.command(args), status)
    }

    /// Runs a command and parses its JSON output.
    pub fn json(&self, args: &[&str]) -> Value {
        let text = self.ok(args);
        serde_json::from_str(&text).unwrap_or_else(|error| panic!("cluster {}: {error}: {text}", args.join(" ")))
    }

    fn dev(&self, args: &[&str]) {
        let mut all = vec!["dev"];
        all.extend(args);
        all.extend(["--dir", self.home.to_str().expect("a plain path")]);
        self.ok(&all);
    }

    /// Sends a signal.
    pub fn signal(&self, part: &str, signal: &str) {
        self.dev(&["kill", part, "--signal", signal]);
    }

    /// Sends SIGKILL.
    pub fn kill(&self, part: &str) {
        self.signal(part, "KILL");
    }

    /// Starts a part that is down.
    pub fn start(&self, part: &str) {
        self.dev(&["start", part]);
    }

    /// Shuts the cluster down cleanly.
    pub fn down(&self) {
        self.dev(&["down"]);
    }

    /// Sends SIGTERM and waits for the process to exit.
    pub fn terminate(&self, part: &str) {
        self.signal(part, "TERM");
        self.wait_down(part);
    }

    /// Waits for a process to exit.
    pub fn wait_down(&self, part: &str) {
        wait_for(&format!("{part} to end"), || (self.part(part)["state"] == "down").then_some(()));
    }

    /// A process's entry in `dev ps`.
    pub fn part(&self, name: &str) -> Value {
        let dir = self.home.to_str().expect("a plain path");
        let parts = self.json(&["dev", "ps", "--json", "--dir", dir]);
        let parts = parts.as_array().expect("a list");
        parts.iter().find(|part| part["name"] == name).unwrap_or_else(|| panic!("no part {name}")).clone()
    }

    /// Where a gateway listens for initiators.
    pub fn portal(&self, gateway: &str) -> SocketAddr {
        self.part(gateway)["portal"].as_str().expect("a portal").parse().expect("an address")
    }

    /// Creates a volume of five mirrors and returns its URL.
    pub fn create(&self, name: &str, size: &str) -> String {
        let said = self.ok(&["create-volume", name, "--size", size, "--gateway", "gateway-1"]);
        let url = said.lines().find_map(|line| line.strip_prefix("URL")).expect("a URL is printed");
        url.trim().to_owned()
    }

    /// The JSON of `show-volume`.
    pub fn volume(&self, name: &str) -> Value {
        self.json(&["show-volume", name, "--json"])
    }

    /// The (node, condition) of each replica, mirror by mirror, as the owner reports them.
    pub fn conditions(&self, name: &str) -> Vec<(u64, String)> {
        let volume = self.volume(name);
        let mut nodes = std::collections::BTreeMap::new();
        for replica in
            volume["mirrors"].as_array().into_iter().flatten().flat_map(|m| m["replicas"].as_array()).flatten()
        {
            nodes.insert(replica["id"].to_string(), replica["node"].as_u64().expect("a node"));
        }
        let reports = volume["report"]["mirrors"].as_array().cloned().unwrap_or_default();
        let replicas = reports.iter().flat_map(|m| m["replicas"].as_array()).flatten();
        replicas
            .map(|r| (nodes[&r["replica"].to_string()], r["condition"].as_str().unwrap_or_default().to_owned()))
            .collect()
    }

    /// Waits until both the metadata and a current report show every replica in sync.
    pub fn wait_in_sync(&self, name: &str) {
        let mut last = Value::Null;
        let until = Instant::now() + WAIT_TIMEOUT;
        loop {
            let output = output(self.command(&["show-volume", name, "--json"]));
            if let Ok(volume) = serde_json::from_slice::<Value>(&output.stdout) {
                if in_sync(&volume) {
                    return;
                }
                last = volume;
            }
            assert!(Instant::now() < until, "volume {name} is not in sync after {WAIT_TIMEOUT:?}: {last:#}");
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Compares all replicas; they must be equal.
    pub fn verify(&self, name: &str) {
        let found = self.json(&["verify-volume", name, "--json"]);
        assert_eq!(found["differences"], 0, "{found:#}");
        assert_eq!(found["equal"], true, "{found:#}");
    }

    /// A process's log.
    pub fn log(&self, part: &str) -> String {
        String::from_utf8_lossy(&std::fs::read(self.home(part).join("log")).unwrap_or_default()).into_owned()
    }

    /// A load on a volume of gateway-1.
    pub fn load_spec(&self, volume: &str, seed: u64) -> LoadSpec {
        LoadSpec::new(self.portal("gateway-1"), client::iscsi::iqn(volume), seed)
    }

    /// The bytes that gateway-1's session has copied between replicas. Waits for the figure to stop rising, because the
    /// gateway publishes it only twice a second.
    pub async fn copied(&self, volume: &str) -> u64 {
        let until = Instant::now() + WAIT_TIMEOUT;
        let mut last = self.copied_now(volume).await;
        loop {
            tokio::time::sleep(Duration::from_millis(1_200)).await;
            let now = self.copied_now(volume).await;
            if now == last {
                return now;
            }
            assert!(Instant::now() < until, "still copying after {WAIT_TIMEOUT:?}");
            last = now;
        }
    }

    async fn copied_now(&self, volume: &str) -> u64 {
        let id = self.volume(volume)["id"].as_str().expect("an id").to_owned();
        let id: proto::id::VolumeId = id.parse().expect("a UUID");
        let addr = self.part("gateway-1")["control"].as_str().expect("an address").to_owned();
        let mut gateway =
            proto::pb::gateway_client::GatewayClient::connect(format!("http://{addr}")).await.expect("it runs");
        let stats = gateway.stats(proto::pb::StatsRequest {}).await.expect("it answers").into_inner();
        let id: Vec<u8> = id.into();
        let found = stats.volumes.iter().find(|stats| stats.volume == id).expect("it has the volume open");
        found.resync_bytes + found.reconcile_bytes
    }
}

fn in_sync(volume: &Value) -> bool {
    let all = |list: &Value, test: &dyn Fn(&Value) -> bool| {
        list.as_array().is_some_and(|list| !list.is_empty() && list.iter().all(test))
    };
    let committed = all(&volume["mirrors"], &|mirror| {
        mirror["in_sync"]["members"].as_array().map(Vec::len) == mirror["replicas"].as_array().map(Vec::len)
    });
    let reported = all(&volume["report"]["mirrors"], &|mirror| {
        mirror["waiting"].is_null() && all(&mirror["replicas"], &|replica| replica["condition"] == "in-sync")
    });
    volume["owner_heard"] == true && committed && reported
}

impl Drop for TestCluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            if let Some(temporary) = self.temporary.take() {
                eprintln!("kept: {}", temporary.keep().display());
            }
            let status = output(self.command(&["status"]));
            eprintln!("{}{}", stdout(&status), stderr(&status));
        }
        if let Ok(dev) = cli::dev::Dev::open(&self.home) {
            for part in dev.parts() {
                if let Some(process) = dev.process(part) {
                    let _ = process.signal(Signal::KILL);
                    process.wait_down(Duration::from_secs(10));
                }
                if std::thread::panicking() {
                    let log = self.log(&part.name);
                    let lines: Vec<&str> = log.lines().collect();
                    eprintln!("--- {}\n{}", part.name, lines[lines.len().saturating_sub(25)..].join("\n"));
                }
            }
        }
    }
}

/// Waits until the load has completed `more` further commands.
pub async fn answered(load: &Load, more: u64) {
    let (until, goal) = (Instant::now() + WAIT_TIMEOUT, load.commands() + more);
    while load.commands() < goal {
        load.check().unwrap_or_else(|error| panic!("{error}"));
        assert!(
            Instant::now() < until,
            "only {} of {goal} commands were answered in {WAIT_TIMEOUT:?}",
            load.commands()
        );
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Ends the load, reads everything back, and checks every byte.
pub async fn finish(mut load: Load) {
    load.stop().await.unwrap_or_else(|error| panic!("{error}"));
    load.read_back(None).await.unwrap_or_else(|error| panic!("{error}"));
    load.log_out().await;
}

/// Whether a system tool is installed. In CI, a missing tool fails the test.
pub fn have(tool: &str) -> bool {
    let found = Command::new(tool).arg("--help").stdout(Stdio::null()).stderr(Stdio::null()).status().is_ok();
    if !found {
        assert!(std::env::var_os("MD99_TESTS_NEED_TOOLS").is_none(), "{tool} is not installed");
        eprintln!("skipped: {tool} is not installed; tests/run installs it");
    }
    found
}
