//! The set-up and both recovery plans of docs/remote-backup.md, with the guide's own commands, and
//! the laptop's refusal of metadata that would expose its data.

use client::initiator::{Error, Options, Session};
use client::iscsi::login::status::MOVED_TEMPORARILY;

use crate::hosts::{Hosts, tokens};
use crate::manual::marked_blocks;
use crate::support::*;

/// A directory of files, and their comparison with those in an ext4 image.
const FILES: &str = r#"
    mkdir -p /run/home/files; cd /run/home
    seq 100000 >files/numbers; echo plaintext-marker >files/marker
    has_the_files() { rm -rf found; mkdir found; debugfs -R 'rdump / found' "$1"; diff -r -x lost+found files found; }
"#;

/// The kernel's initiator does not work in a network namespace, so images stand in for the disk.
const GUIDE_EDITS: [(&str, &str); 7] = [
    ("/srv/md99", "/run/pool"),
    ("--size 80G", "--size 16M --kdf-memory 64KiB"),
    ("--luks", "--luks --luks-iterations 1000"),
    (" laptop", " server2"),
    (
        r#"mkfs.ext4 -L backup "$(cluster connect-volume backup)""#,
        "mkfs.ext4 -q -d files disk 16M; cluster import-image disk backup --yes",
    ),
    (
        "cluster disconnect-volume backup",
        "cluster unexport-volume backup",
    ),
    (
        r#"mount "$(cluster connect-volume backup)" /mnt/backup"#,
        "cluster export-volume backup; cluster unlock-volume backup; cluster export-image backup disk; has_the_files disk",
    ),
];

#[test]
fn the_files_survive_a_lost_laptop_and_then_a_lost_cluster() {
    if !["debugfs", "cryptsetup", "qemu-img"].into_iter().all(have) {
        return;
    }
    let Some(hosts) = Hosts::boot(2) else { return };
    let server = "server1";
    let laptop = "server2";
    let new_laptop = "client";
    let [init, set_up, shut_out, replace, read, read_luks] =
        &marked_blocks("docs/remote-backup.md")[..]
    else {
        panic!("the guide has six tested blocks")
    };
    let run = |host: &str, (_, block): &(String, String), token: &str, then: &str| {
        let block = GUIDE_EDITS
            .iter()
            .fold(block.replace("TOKEN", token), |block, (from, to)| {
                block.replace(from, to)
            });
        // Each command that asks for the passphrase reads one line.
        hosts.ok(
            host,
            &format!("{FILES}\n{{\n{block}\n}} < <(printf 'correct horse\\n%.0s' 1 2 3)\n{then}"),
        )
    };
    let last_token = |printed: String| tokens(&printed).pop().expect("a token is printed");

    let token = last_token(run(server, init, "", ""));
    run(laptop, set_up, &token, "ip link set eth0 down");
    let token = last_token(run(server, shut_out, "", ""));
    run(new_laptop, replace, &token, "");

    // The server's disk is copied while its node runs, as if the power had failed.
    hosts.ok(
        server,
        "ip link set eth0 down; cp -a --sparse=always /run/pool $LOGS/pool",
    );
    assert_eq!(
        hosts.ok(
            server,
            "grep -rl plaintext-marker $LOGS /var/lib/md99 || [ $? = 1 ]"
        ),
        ""
    );
    hosts.ok(
        new_laptop,
        "rm /etc/md99/cluster.toml; mv $LOGS/pool /run/home",
    );
    run(new_laptop, read, "", "has_the_files backup.img");
    let open = "printf 'correct horse' >passphrase
        cryptsetup open --test-passphrase --key-file passphrase backup.luks
        qemu-img convert --object secret,id=key,file=passphrase -O raw \
            --image-opts driver=luks,key-secret=key,file.filename=backup.luks opened.img
        has_the_files opened.img";
    run(new_laptop, read_luks, "", open);
}

#[test]
fn the_servers_cannot_lead_the_laptop_to_a_plain_volume() {
    let Some(hosts) = Hosts::boot(2) else { return };
    hosts.ok("server1", "cluster init --pool /run/pool");
    let token = &tokens(&hosts.ok(
        "server1",
        "cluster create-token --role client --admin --no-vote --uses 2",
    ))[0];
    hosts.ok(
        "server2",
        &format!("cluster join {token} --gateway --no-vote --portal 10.0.0.2:3260"),
    );
    hosts.ok(
        "client",
        &format!("cluster join {token} --gateway --remote"),
    );
    // The stand-in knows no node record, and the kernel has no session.
    hosts.ok(
        "client",
        "printf '#!/bin/sh\nexit 21\n' >/run/bin/iscsiadm; chmod +x /run/bin/iscsiadm",
    );
    let create = "cluster create-volume backup --size 4M --replicas 1 --stripes 1";
    hosts.ok(
        "client",
        &format!("echo secret | {create} --kdf-memory 64KiB"),
    );
    let connect = || stderr(&hosts.run("client", "echo secret | cluster connect-volume backup"));
    // The runtime's threads inherit the laptop's network, so it cannot start earlier.
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let assert_not_redirected = || {
        let options = Options::new(client::iscsi::iqn("backup"));
        let login = runtime
            .block_on(Session::connect(
                "127.0.0.1:3260".parse().unwrap(),
                &options,
            ))
            .err();
        assert!(
            matches!(login, Some(Error::Login { status }) if status != MOVED_TEMPORARILY),
            "{login:?}"
        );
    };

    hosts.ok("server1", "cluster export-volume backup --gateway server2");
    let said = connect();
    assert!(said.contains("server2"), "{said}");
    assert_not_redirected();
    hosts.ok(
        "server1",
        &format!("cluster delete-volume backup --yes; {create} --gateway server2"),
    );
    assert_not_redirected();
    hosts.ok("server1", "cluster export-volume backup --gateway client");
    let said = connect();
    assert!(said.contains("is not encrypted, which disagrees"), "{said}");
    assert!(
        hosts
            .ok("server1", "cluster status")
            .contains("volume backup is locked")
    );
}
