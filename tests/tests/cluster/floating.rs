//! qemu on a floating address, while the gateways' hosts fail.

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::Instant;

use serde_json::Value;

use crate::hosts::{Hosts, tokens};
use crate::support::*;

const ADDRESS: &str = "10.0.0.50";
const GATEWAYS: [&str; 2] = ["server2", "server3"];
const BLOCKS: u32 = 16;

/// One qemu-io process, which has to survive every failure.
struct Qemu {
    process: Child,
    replies: BufReader<ChildStdout>,
    round: u32,
}

impl Qemu {
    fn start() -> Self {
        let mut command = Command::new("timeout");
        command.args(["600", "qemu-io", "-f", "raw", &format!("iscsi://{ADDRESS}/{}/0", client::iscsi::iqn("tank"))]);
        let mut process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        Self { replies: BufReader::new(process.stdout.take().unwrap()), process, round: 0 }
    }

    fn run(&mut self, command: &str) {
        writeln!(self.process.stdin.as_mut().unwrap(), "{command}").unwrap();
        // A success prints the amount and the rate. Anything else in the first line is an error.
        let mut lines = (&mut self.replies).lines().map(Result::unwrap);
        let first = lines.next().expect("qemu-io runs");
        assert!(first.contains("65536/65536 bytes"), "{command}: {first}");
        lines.next();
    }

    /// Checks what the last round wrote, and overwrites it. `fault` strikes in the middle.
    fn round(&mut self, fault: impl FnOnce()) {
        let mut fault = Some(fault);
        for block in 0..BLOCKS {
            let pattern = |round: u32| if round == 0 { 0 } else { 1 + (round * BLOCKS + block) % 255 };
            self.run(&format!("read -P {} {block}M 64k", pattern(self.round)));
            fault.take_if(|_| block == BLOCKS / 2).into_iter().for_each(|fault| fault());
            self.run(&format!("write -P {} {block}M 64k", pattern(self.round + 1)));
        }
        self.round += 1;
    }
}

impl Drop for Qemu {
    fn drop(&mut self) {
        // `timeout` passes the signal on.
        let _ = rustix::process::kill_process(
            rustix::process::Pid::from_child(&self.process),
            rustix::process::Signal::TERM,
        );
        let _ = self.process.wait();
    }
}

#[test]
fn qemu_follows_the_floating_address_through_every_failure_of_a_gateway() {
    let Some(hosts) = have("qemu-io").then(|| Hosts::boot(3)).flatten() else { return };
    hosts.ok("server1", "cluster init --pool /run/pool");
    let admin = |words: &str| hosts.ok("server1", &format!("cluster {words}"));
    let start = |host: &str| {
        // The unit's drop-in grants these capabilities.
        let user = "--reuid=65534 --regid=65534 --clear-groups";
        let caps = "--inh-caps=+net_admin,+net_raw --ambient-caps=+net_admin,+net_raw";
        let run = "cluster gateway --config /etc/md99/gateway.toml >>$LOGS/$(uname -n).log 2>&1";
        hosts.ok(host, &format!("chown -R 65534 /var/lib/md99; setpriv {user} {caps} {run} & echo $! >/run/pid"));
    };
    for (host, number) in GATEWAYS.into_iter().zip(2..) {
        let token = &tokens(&admin("create-token --role client"))[0];
        hosts.ok(host, &format!("cluster join {token} --gateway --no-vote --no-service --portal 10.0.0.{number}:3260"));
        hosts.ok(
            host,
            "printf '#!/bin/sh\\necho \"$@\" >/var/lib/md99/moved\\n' >/run/bin/move; chmod +x /run/bin/move",
        );
        hosts.ok(host, "echo 'floating_ip_command = \"/run/bin/move\"' >>/etc/md99/gateway.toml");
        start(host);
    }
    let status = || serde_json::from_str::<Value>(&stdout(&hosts.run("server1", "cluster status --json"))).unwrap();
    let await_health = || wait_for("health", || (status()["health"] == "HEALTHY").then_some(()));
    wait_for("the gateways", || status()["gateways"].as_array().filter(|all| all.len() == 2).map(drop));
    await_health();
    admin("create-volume tank --size 32M --replicas 1 --stripes 1 --gateway server2 --gateway server3");
    admin("allow-initiator tank '*'");
    admin(&format!("export-volume tank --floating-ip {ADDRESS}/24"));
    let holds = |host: &str| hosts.ok(host, "ip -oneline address").contains(ADDRESS);
    wait_for("the address", || holds("server2").then_some(()));
    wait_for("the command", || hosts.run("server2", "test -s /var/lib/md99/moved").status.success().then_some(()));
    assert_eq!(hosts.ok("server2", "cat /var/lib/md99/moved"), format!("{ADDRESS} tank eth0\n"));
    wait_for("the listener", || std::net::TcpStream::connect((ADDRESS, 3260)).ok());

    let mut qemu = Qemu::start();
    qemu.round(|| {});
    let faults = [
        ("killed owner", "kill -KILL $(cat /run/pid)", ""),
        ("cut-off owner", "ip link set eth0 down", "ip link set eth0 up"),
        ("frozen owner", "kill -STOP $(cat /run/pid)", "kill -CONT $(cat /run/pid)"),
        ("frozen partner", "kill -STOP $(cat /run/pid)", "kill -CONT $(cat /run/pid)"),
    ];
    for (what, fault, repair) in faults {
        let is_owner = |host: &&str| status()["volumes"][0]["export"] == **host;
        let victim = GATEWAYS.into_iter().find(|host| is_owner(host) == what.ends_with("owner")).unwrap();
        let began = Instant::now();
        qemu.round(|| drop(hosts.ok(victim, fault)));
        println!("{what}: the round took {:.1} s", began.elapsed().as_secs_f64());
        wait_for("the victim to drop the address", || (!holds(victim)).then_some(()));
        if repair.is_empty() {
            start(victim)
        } else {
            drop(hosts.ok(victim, repair))
        }
        qemu.round(|| {});
        await_health();
    }
    qemu.round(|| {});
    drop(qemu);

    admin("export-volume tank --floating-ip none");
    wait_for("the address to go", || (!GATEWAYS.into_iter().any(holds)).then_some(()));
}
