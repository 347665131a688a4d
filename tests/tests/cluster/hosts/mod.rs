//! Hosts made of namespaces. Each has its own name, address, processes, `/etc`, `/var/lib` and
//! `/run`, and a stand-in for systemd, so commands run on it exactly as a user types them.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};
use std::os::fd::AsFd;
use std::process::{Child, Command, Output, Stdio};

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use crate::support::*;

const TESTS: &str = env!("CARGO_MANIFEST_DIR");

/// The first process of a host, with its name, the program and the stand-in as arguments. It ends
/// when its input closes.
const BOOT: &str = r#"
    echo "$1" >/proc/sys/kernel/hostname
    mount -t tmpfs tmpfs /run
    mkdir -p /run/systemd/system /run/bin
    touch /run/bin/cluster
    mount --bind "$2" /run/bin/cluster
    cp "$3" /run/bin/systemctl
    for dir in /etc /var/lib; do
        mkdir -p /run/upper$dir /run/work$dir
        mount -t overlay overlay -o lowerdir=$dir,upperdir=/run/upper$dir,workdir=/run/work$dir $dir
        mkdir -p $dir/md99
        mount -t tmpfs -o mode=755 tmpfs $dir/md99
    done
    mkdir -p /etc/systemd/system
    ip link set lo up
    echo booted
    read -r _
"#;

/// A client and its servers, on one bridge.
pub struct Hosts {
    hosts: BTreeMap<String, Child>,
    logs: TestCluster,
}

impl Hosts {
    /// Boots `client` at 10.0.0.100 and `serverN` at 10.0.0.N, and moves the calling thread to the
    /// client's network. Returns `None` without root.
    pub fn boot(servers: u8) -> Option<Self> {
        let mut probe = Command::new("unshare");
        probe.args([
            "--net", "--mount", "--uts", "--pid", "--fork", "ip", "link", "set", "lo", "up",
        ]);
        if !have_root()
            || !can(
                probe.output().is_ok_and(|output| output.status.success()),
                "namespaces and iproute2",
            )
        {
            return None;
        }
        let mut hosts = Self {
            hosts: BTreeMap::new(),
            logs: TestCluster::empty(),
        };
        std::fs::create_dir(hosts.logs.dir()).unwrap();
        let network = std::fs::File::open(format!("/proc/{}/ns/net", hosts.add("client"))).unwrap();
        move_into_link_name_space(network.as_fd(), Some(LinkNameSpaceType::Network)).unwrap();
        hosts.ok(
            "client",
            "ip link add br0 up type bridge; ip address add 10.0.0.100/24 dev br0",
        );
        for n in 1..=servers {
            let name = format!("server{n}");
            let link = format!(
                "link add v{n} up master br0 type veth peer name eth0 netns {}",
                hosts.add(&name)
            );
            assert!(
                Command::new("ip")
                    .args(link.split(' '))
                    .status()
                    .unwrap()
                    .success()
            );
            hosts.ok(
                &name,
                &format!("ip address add 10.0.0.{n}/24 dev eth0; ip link set eth0 up"),
            );
        }
        Some(hosts)
    }

    fn add(&mut self, name: &str) -> u32 {
        let mut command = Command::new("unshare");
        command.args([
            "--net",
            "--mount",
            "--uts",
            "--pid",
            "--fork",
            "--kill-child",
            "--mount-proc",
        ]);
        command.args([
            "sh",
            "-ec",
            BOOT,
            "boot",
            name,
            &std::env::var("MD99_TESTS_PROGRAM").unwrap_or_else(|_| PROGRAM.to_owned()),
            &format!("{TESTS}/tests/cluster/hosts/mock-systemctl"),
        ]);
        let mut host = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let booted = BufReader::new(host.stdout.take().unwrap()).lines().next();
        let pid = self.hosts.entry(name.into()).or_insert(host).id();
        assert!(booted.is_some(), "{name} did not boot");
        pid
    }

    /// The path of a host's network namespace.
    pub fn network_of(&self, host: &str) -> String {
        format!("/proc/{}/ns/net", self.hosts[host].id())
    }

    /// Runs a shell script on a host.
    pub fn run(&self, host: &str, script: &str) -> Output {
        let pid = self.hosts[host].id().to_string();
        let mut command = Command::new("nsenter");
        command.args([
            "--target",
            &pid,
            "--net",
            "--mount",
            "--uts",
            &format!("--pid=/proc/{pid}/ns/pid_for_children"),
        ]);
        command
            .args(["bash", "-ec", script])
            .stdin(Stdio::null())
            .env_clear();
        command
            .env("PATH", "/run/bin:/usr/bin:/usr/sbin:/bin:/sbin")
            .env("MD99_NO_BUSY_POLL", "true");
        command
            .env("UNITS", format!("{TESTS}/../deploy/systemd"))
            .env("LOGS", self.logs.dir());
        output(command)
    }

    /// Runs a script that must succeed, and returns its standard output.
    pub fn ok(&self, host: &str, script: &str) -> String {
        let output = self.run(host, script);
        assert!(
            output.status.success(),
            "{host}: {script}: {}{}",
            stdout(&output),
            stderr(&output)
        );
        stdout(&output)
    }
}

impl Drop for Hosts {
    fn drop(&mut self) {
        for host in self.hosts.values_mut() {
            // Waiting closes its input. The kernel then ends the host's other processes.
            let _ = host.wait();
        }
    }
}

/// The join tokens in a command's output.
pub fn tokens(printed: &str) -> Vec<String> {
    printed
        .split_whitespace()
        .filter(|word| word.parse::<proto::tls::Token>().is_ok())
        .map(str::to_owned)
        .collect()
}
