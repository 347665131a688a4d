//! `cluster bootstrap` on hosts made of namespaces, with the ssh and the package tools of
//! `mock-host`. `tests/vm/bootstrap` uses the real ones.

use std::fs::{self, File};
use std::io::Read;
use std::net::TcpListener;
use std::os::fd::AsFd;
use std::process::Command;

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use serde_json::Value;

use crate::hosts::Hosts;
use crate::support::*;

const TESTS: &str = env!("CARGO_MANIFEST_DIR");
const MOCKED: &str =
    "ssh apt-get dpkg dpkg-deb dpkg-query firewall-cmd lvm systemctl systemd-sysusers ufw";
/// Keeps what is installed on a host away from this machine.
const ISOLATE: &str = "
    mkdir /run/upper/usr /run/work/usr
    mount -t overlay overlay -o lowerdir=/usr,upperdir=/run/upper/usr,workdir=/run/work/usr /usr
    mount -t tmpfs tmpfs /var/cache
    rm -f /usr/bin/md99 /usr/bin/cluster";

struct Site {
    hosts: Hosts,
    mock: TestCluster,
}

impl Site {
    fn boot(servers: u8) -> Option<Self> {
        let hosts = Hosts::boot(servers)?;
        let mock = TestCluster::empty();
        fs::create_dir(mock.dir()).unwrap();
        let script = format!("{TESTS}/tests/cluster/bootstrap/mock-host");
        for tool in MOCKED.split(' ') {
            std::os::unix::fs::symlink(&script, mock.dir().join(tool)).unwrap();
        }
        for name in (1..=servers)
            .map(|n| format!("server{n}"))
            .chain(["client".into()])
        {
            hosts.ok(&name, ISOLATE);
            let network = hosts.network_of(&name);
            let pid = network.split('/').nth(2).unwrap();
            fs::write(mock.dir().join(format!("{name}.pid")), pid).unwrap();
        }
        let version = stdout(&output(program(&["--version"])));
        fs::write(
            mock.dir().join("md99.deb"),
            version.split_whitespace().nth(1).unwrap(),
        )
        .unwrap();
        Some(Self { hosts, mock })
    }

    fn bootstrap(&self, args: &str) -> Command {
        let dir = self.mock.dir();
        let mut command = program(&["bootstrap", "--ssh=root"]);
        command
            .args(args.split(' '))
            .env("PATH", format!("{}:/run/bin:/usr/bin:/bin", dir.display()))
            .env("UNITS", format!("{TESTS}/../deploy/systemd"))
            .env("MD99_NO_BUSY_POLL", "true")
            .env("LOGS", dir.as_os_str())
            .env("MOCK", dir.as_os_str())
            .current_dir(dir);
        command
    }

    fn ok(&self, args: &str) -> String {
        let done = output(self.bootstrap(args));
        let said = stdout(&done) + &stderr(&done);
        assert!(done.status.success(), "{said}");
        said
    }

    fn fails(&self, args: &str) -> String {
        fails(self.bootstrap(args), 1)
    }

    /// A loop device of zeros, which lasts as long as the returned file.
    fn disk(&self) -> (String, File) {
        let attach = "file=$(mktemp -p /run); truncate -s 128M $file; losetup --find --show $file";
        let device = self.hosts.ok("server1", attach).trim().to_owned();
        let file = File::open(&device).unwrap();
        self.hosts
            .ok("server1", &format!("losetup --detach {device}"));
        (device, file)
    }
}

#[test]
fn failed_runs_are_completed_and_a_further_host_joins() {
    let Some(site) = Site::boot(2) else { return };
    let hosts = &site.hosts;
    let first = "--yes --pool=/run/pool --package=md99.deb server1 --client=client";
    hosts.ok("server1", "touch /run/broken-md99-node.service");
    hosts.ok("client", "touch /run/broken-md99-gateway.service");
    let refusal = site.fails(first);
    says(
        &refusal,
        &[
            "md99-node.service failed",
            "next: on server1, see `journalctl -u md99-node.service`; then repeat this command",
        ],
    );
    assert_eq!(refusal.matches("next:").count(), 1, "{refusal}");
    says(&site.fails(first), &["md99-gateway.service failed"]);
    let mut said = site.ok(first);
    said +=
        &site.ok("--yes --pool=/run/it's;$HOME --package=md99.deb server2 server1 --client=client");
    hosts.ok("server2", r#"test -d "/run/it's;\$HOME""#);
    hosts.ok("client", "md99 create-volume tank --size 8M --replicas 2");
    let again = site.ok("server1 server2 --client=client");
    assert_eq!(again.matches("nothing to do").count(), 3, "{again}");

    said += &fs::read_to_string(site.mock.dir().join("command-lines")).unwrap();
    assert!(crate::hosts::tokens(&said.replace(['\'', '"', '='], " ")).is_empty());
}

#[test]
fn three_servers_and_a_client_show_each_step_with_its_time() {
    let Some(site) = Site::boot(3) else { return };
    let args = "--yes --json --pool=/run/pool server1 server2 server3 --client=client";
    let done = output(site.bootstrap(args));
    let said = stderr(&done);
    println!("{said}");
    let result: Value = serde_json::from_str(&stdout(&done)).unwrap();
    assert_eq!(result["health"], "HEALTHY", "{result}");
    for host in result["hosts"].as_array().unwrap() {
        let finished = format!("\n{}: finished ", host["host"].as_str().unwrap());
        let steps = host["steps"].as_array().unwrap();
        assert_eq!(said.matches(&finished).count(), steps.len());
    }
    says(
        &said,
        &[
            "server1: finished creating the cluster in ",
            "client: finished joining in ",
        ],
    );
}

#[test]
fn a_failed_join_has_one_cause_and_one_step() {
    let Some(site) = Site::boot(2) else { return };
    let hosts = &site.hosts;
    let args = "--yes --pool=/run/pool --package=md99.deb server1 server2";
    // After the checks, server2 finds a listener that hangs up in place of server1's node.
    let divert = "ip address add 10.0.0.1/32 dev lo";
    hosts.ok("server2", &format!("echo '{divert}' >/run/hook"));
    let network = File::open(hosts.network_of("server2")).unwrap();
    let (sender, bound) = std::sync::mpsc::channel();
    let impostor = std::thread::spawn(move || {
        move_into_link_name_space(network.as_fd(), Some(LinkNameSpaceType::Network)).unwrap();
        let listener = wait_for("the diversion", || TcpListener::bind("10.0.0.1:7400").ok());
        sender.send(listener.try_clone().unwrap()).unwrap();
        for mut connection in listener.incoming().take(1000).map_while(Result::ok) {
            _ = connection.read(&mut [0; 1 << 14]);
        }
    });

    let said = site.fails(args);
    rustix::net::shutdown(bound.recv().unwrap(), rustix::net::Shutdown::Both).unwrap();
    impostor.join().unwrap();
    says(&said, &["server2: still joining after "]);
    for once in ["error:", "10.0.0.1:7400", "next:", "repeat"] {
        assert_eq!(said.matches(once).count(), 1, "{once}: {said}");
    }
    says(&said, &["next: on server2, check that the node runs"]);

    hosts.ok(
        "server2",
        "rm /run/hook; ip address delete 10.0.0.1/32 dev lo",
    );
    site.ok(args);
}

#[test]
fn the_running_program_makes_a_hyperconverged_host_beside_graphviz() {
    let Some(site) = Site::boot(1) else { return };
    let on_host = |script: &str| site.hosts.ok("server1", script);
    on_host(
        "echo graphviz >/usr/bin/cluster; touch /run/firewalld /run/broken-md99-gateway.service",
    );
    let args = "--yes --pool=/run/pool --gateway server1";
    says(&site.fails(args), &["md99-gateway.service failed"]);
    site.ok(args);
    says(
        &on_host("/usr/bin/md99 list-gateways"),
        &["server1-gw", "10.0.0.1:3260"],
    );
    assert_eq!(on_host("cat /usr/bin/cluster"), "graphviz\n");
    on_host(
        "grep ^ExecStart=@/usr/bin/md99 /usr/lib/systemd/system/md99-node.service; test -x /usr/share/md99/shutdown-guard",
    );
    says(
        &on_host("cat /run/calls"),
        &[
            "--zone=storage --permanent --add-port=7400/tcp",
            "--zone=storage --add-port=7400/tcp",
            "address=10.0.0.0/24 port port=3260",
        ],
    );
}

#[test]
fn nothing_changes_without_known_keys_working_links_and_confirmation() {
    let Some(site) = Site::boot(2) else { return };
    says(
        &site.fails("--yes --pool=/run/pool server1 new1 new2"),
        &[
            "host key of new1 is unknown",
            "host key of new2 is unknown",
            "fingerprint",
        ],
    );
    says(
        &site.fails("--yes --pool=/run/pool server1 down"),
        &["No route to host", "must work for every host"],
    );
    for flag in ["--yes", "--dry-run"] {
        says(
            &site.fails(&format!("{flag} --pool=/run/pool cloud")),
            &["did not run the command", "Log in as debian"],
        );
    }
    says(
        &site.ok("--dry-run --yes --pool=/run/pool server1"),
        &["create a new cluster"],
    );
    says(&site.fails("--pool=/run/pool server1"), &["--yes"]);
    site.hosts.ok(
        "server2",
        "ip address flush dev eth0; ip address add 10.9.0.2/24 dev eth0",
    );
    says(
        &site.fails("--yes --pool=/run/pool server1 server2"),
        &["server1 cannot reach", "10.9.0.2"],
    );
    assert_eq!(
        site.hosts
            .ok("server1", "test ! -e /usr/bin/md99; ls /etc/md99"),
        ""
    );
}

#[test]
fn a_disk_with_contents_is_left_alone_even_if_they_arrive_after_the_plan() {
    let Some(site) = Site::boot(1) else { return };
    if !can(
        site.hosts
            .run("server1", "free=$(losetup --find); test -b $free")
            .status
            .success(),
        "loop devices",
    ) {
        return;
    }
    let on_host = |script: &str| site.hosts.ok("server1", script);
    let write =
        |disk: &str, offset: u64| format!("printf x | dd of={disk} bs=1 seek={offset} conv=fsync");
    let (swap, _swap) = site.disk();
    let (raw, _raw) = site.disk();
    on_host(&format!("mkswap {swap}"));
    let args = format!("--yes --package=md99.deb --disks={swap} --disks={raw} server1");

    // Like qemu, the guest does not open its disk exclusively.
    let guest = on_host(&format!("sleep 600 <>{raw} >/dev/null 2>&1 & echo $!"));
    let guest = guest.trim();
    says(
        &site.fails(&args),
        &[&format!("{raw} alone: it is open in process {guest} ")],
    );
    on_host(&format!("kill {guest}"));

    let between_samples = 65 << 20;
    on_host(&write(&raw, between_samples));
    says(
        &site.fails(&format!("--full-scan {args}")),
        &[
            "no blank disk",
            &format!("{swap} alone: it holds swap"),
            &format!("{raw} alone: it holds data"),
        ],
    );

    let [start, middle, end] = [5000, 64 << 20, (128 << 20) - 1];
    for offset in [start, middle, end] {
        on_host(&format!(
            "blkdiscard {raw}; echo '{}' >/run/hook",
            write(&raw, offset)
        ));
        says(
            &site.fails(&args),
            &[&format!("{raw} has changed since the plan")],
        );
    }
    on_host("test ! -e /run/calls");
}
