//! Encrypted volumes: what the servers hold, locking, key slots, and metadata that disagrees with
//! the gateway.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use bytes::Bytes;
use client::crypt::{Secret, VolumeKey};
use client::initiator::{Error, Options, Session};
use client::iscsi::iqn;
use client::iscsi::login::status::MOVED_TEMPORARILY;

use crate::support::*;

const MARKER: &[u8; 32] = b"plaintext-marker-0123456789abcde";
const PASSPHRASE: &str = "correct horse battery";

/// Runs a script in a scratch directory, and returns its standard output. `refused TEXT COMMAND...`
/// expects a failure.
pub fn shell(cluster: &TestCluster, script: &str) -> String {
    const PRELUDE: &str = r#"
        trap 'echo "failed: $BASH_COMMAND" >&2' ERR
        cluster() { "$PROGRAM" "$@"; }
        refused() { if "${@:2}" >refusal 2>&1; then echo "succeeded: ${*:2}" >&2; false; fi; grep -qF -- "$1" refusal || { cat refusal >&2; false; }; }
        cheap=--kdf-memory=64KiB
    "#;
    let mut command = Command::new("bash");
    command
        .args(["-Eeuo", "pipefail", "-c", &format!("{PRELUDE}\n{script}")])
        .stdin(std::process::Stdio::null());
    command
        .current_dir(cluster.dir().parent().unwrap())
        .env("PROGRAM", PROGRAM)
        .env("PASSPHRASE", PASSPHRASE);
    command
        .env("MD99_CONFIG", cluster.home("cluster.toml"))
        .env_remove("MD99_LOG");
    let output = output(command);
    assert!(
        output.status.success(),
        "{}{}",
        stdout(&output),
        stderr(&output)
    );
    stdout(&output)
}

pub async fn login(cluster: &TestCluster, volume: &str) -> Session {
    login_at(cluster, "gateway-1", volume).await
}

/// Logs in once the gateway serves the volume.
pub async fn login_at(cluster: &TestCluster, gateway: &str, volume: &str) -> Session {
    let portal = cluster.portal(gateway);
    let options = Options::new(iqn(volume));
    let retry = async {
        loop {
            match Session::connect(portal, &options).await {
                Ok(session) => return session,
                Err(_) => tokio::time::sleep(std::time::Duration::from_millis(100)).await,
            }
        }
    };
    tokio::time::timeout(WAIT_TIMEOUT, retry)
        .await
        .expect("the volume is served")
}

async fn assert_not_served(cluster: &TestCluster, volume: &str, why: &str) {
    wait_for("status to give the reason", || {
        let said = stdout(&output(cluster.command(&["status"])));
        (said.contains(&format!("volume {volume} is locked")) && said.contains(why)).then_some(())
    });
    assert!(
        Session::connect(cluster.portal("gateway-1"), &Options::new(iqn(volume)))
            .await
            .is_err()
    );
}

/// The files below `dir` that contain any of the patterns.
fn files_with(dir: &Path, patterns: &[Vec<u8>]) -> String {
    let escaped = |bytes: &Vec<u8>| {
        bytes
            .iter()
            .map(|byte| format!("\\x{byte:02x}"))
            .collect::<String>()
    };
    let mut grep = Command::new("grep");
    grep.env("LC_ALL", "C")
        .arg("-rlaP")
        .arg(patterns.iter().map(escaped).collect::<Vec<_>>().join("|"))
        .arg(dir);
    let found = output(grep);
    assert!(
        found.status.code().is_some_and(|code| code < 2),
        "{}",
        stderr(&found)
    );
    stdout(&found)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn servers_hold_only_ciphertext_and_heal_it_without_the_key() {
    let cluster = TestCluster::three_nodes(&[]);
    shell(
        &cluster,
        r#"echo "$PASSPHRASE" | cluster create-volume safe --size 4M --stripes 2 --chunk-size 256KiB --encrypt $cheap"#,
    );
    let mut expected = vec![0; 1 << 20];
    let session = login(&cluster, "safe").await;
    // The replicas of node-1 miss these writes, and are resynchronised while the volume is locked.
    cluster.kill("node-1");
    session
        .write(1, MARKER.repeat(20_000).into(), true)
        .await
        .unwrap();
    expected[512..][..640_000].copy_from_slice(&MARKER.repeat(20_000));
    session.unmap(3, 30).await.unwrap();
    expected[3 * 512..33 * 512].fill(0);
    let write_same = client::initiator::Command::new(&[0x41, 0, 0, 0, 6, 0, 0, 0, 20, 0]);
    session
        .checked(write_same.output(vec![5; 512].into()))
        .await
        .unwrap();
    expected[1536 * 512..1556 * 512].fill(5);
    assert!(session.read(0, 2048).await.unwrap() == expected);

    shell(
        &cluster,
        "refused 'is logged in' cluster lock-volume safe; cluster lock-volume safe --force",
    );
    assert!(session.read(0, 8).await.is_err());
    assert_not_served(&cluster, "safe", "cluster unlock-volume safe").await;
    cluster.start("node-1");
    cluster.wait_in_sync("safe");
    cluster.verify("safe");
    cluster.ok(&["scrub-volume", "safe"]);

    let keys = cluster.volume("safe")["options"]["encryption"].clone();
    shell(
        &cluster,
        "echo wrong | refused 'wrong passphrase' cluster unlock-volume safe",
    );
    shell(
        &cluster,
        "printf 'wrong\\nnew\\n' | refused 'wrong passphrase' cluster add-key safe",
    );
    assert_eq!(cluster.volume("safe")["options"]["encryption"], keys);
    assert_not_served(&cluster, "safe", "lacks its key").await;
    shell(
        &cluster,
        r#"echo "$PASSPHRASE" | cluster unlock-volume safe"#,
    );
    let session = Session::connect(cluster.portal("gateway-1"), &Options::new(iqn("safe")))
        .await
        .unwrap();
    assert!(session.read(0, 2048).await.unwrap() == expected);
    session.logout().await.unwrap();
    let socket = cluster.home("gateway-1/gateway.state/gateway.sock");
    assert_eq!(
        socket.metadata().unwrap().permissions().mode() & 0o777,
        0o600
    );

    cluster.ok(&["unexport-volume", "safe"]);
    let client = client::Client::from_config_file(cluster.home("cluster.toml"))
        .await
        .unwrap();
    let passphrase = |text: &str| Secret::passphrase(text.into()).unwrap();
    assert!(matches!(
        client.open("safe").await,
        Err(client::Error::Locked { .. })
    ));
    assert!(matches!(
        client.open_encrypted("safe", &passphrase("wrong")).await,
        Err(client::Error::Key { .. })
    ));
    let volume = client
        .open_encrypted("safe", &passphrase(PASSPHRASE))
        .await
        .unwrap();
    assert!(volume.read(0, 1 << 20).await.unwrap() == expected);
    volume.write(2 << 20, MARKER.repeat(128)).await.unwrap();
    volume.close().await.unwrap();

    let key = VolumeKey::recover(
        &serde_json::from_value(keys).unwrap(),
        &passphrase(PASSPHRASE),
    )
    .unwrap();
    // grep searches line by line.
    let raw_key = key
        .bytes()
        .split(|byte| *byte == b'\n')
        .max_by_key(|part| part.len())
        .unwrap()
        .to_vec();
    let hex_key = key
        .bytes()
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect::<String>()
        .into_bytes();
    let secrets = [MARKER.to_vec(), PASSPHRASE.into(), raw_key, hex_key];
    assert_eq!(files_with(cluster.dir(), &secrets), "");

    // Another host replaces the volume by a plain one, as the servers could.
    shell(
        &cluster,
        r#"mkdir elsewhere; cp "$MD99_CONFIG" elsewhere; export MD99_CONFIG=elsewhere/cluster.toml
        echo "$PASSPHRASE" | refused 'no gateway of this cluster answers on this host' cluster unlock-volume safe
        cluster delete-volume safe --yes; cluster create-volume SAFE --size 4M --stripes 1"#,
    );
    let epoch = || cluster.volume("SAFE")["session"]["epoch"].clone();
    let before = epoch();
    cluster.kill("gateway-1");
    cluster.start("gateway-1");
    wait_for("the restarted gateway to open the volume", || {
        (epoch() != before).then_some(())
    });
    assert_not_served(&cluster, "SAFE", "disagrees").await;
    shell(
        &cluster,
        "echo secret >image; refused disagrees cluster import-image image SAFE --yes",
    );
    cluster.ok(&["lock-volume", "SAFE", "--forget"]);
    login(&cluster, "SAFE")
        .await
        .write(0, MARKER.repeat(128).into(), true)
        .await
        .unwrap();
    assert!(
        files_with(cluster.dir(), &secrets).contains(".replica"),
        "the search finds plaintext where there is some"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn key_slots_change_and_survive_the_loss_of_every_raft_log() {
    let cluster = TestCluster::three_nodes(&[]);
    shell(
        &cluster,
        r#"head -c 32 /dev/urandom >first.key; head -c 32 /dev/urandom >safe.key; : >empty
        refused 'is empty' cluster create-volume safe --size 4M --key-file empty
        refused 'exit status: 7' cluster create-volume safe --size 4M --key-command 'exit 7'
        cluster create-volume safe --size 4M --stripes 2 --chunk-size 256KiB --key-file first.key
        cluster create-volume large-blocks --size 4M --stripes 1 --block-size 4096 --no-export
        refused 'last key slot' cluster remove-key safe 0 --key-file first.key
        cluster add-key safe --key-file first.key --new-key-command 'cat "$MD99_VOLUME.key"'
        echo "$PASSPHRASE" | cluster add-key safe --key-command 'cat safe.key' $cheap
        refused 'a slot that remains' cluster remove-key safe 0 --key-file first.key
        echo "$PASSPHRASE" | cluster remove-key safe 0
        refused 'wrong key file' cluster unlock-volume safe --key-file first.key
        printf '[[unlock]]\nvolume = "safe"\nkey_file = "%s"\n' "$PWD/safe.key" >>dev/gateway-1/gateway.toml
        cluster check-config dev/gateway-1/gateway.toml"#,
    );
    let slots = cluster.json(&["list-keys", "safe", "--json"])["slots"].clone();
    assert_eq!(
        [&slots[0]["kind"], &slots[1]["kind"], &slots[2]],
        [
            &"command".into(),
            &"passphrase".into(),
            &serde_json::Value::Null
        ]
    );
    let data = Bytes::from(MARKER.repeat(20_000));
    login(&cluster, "safe")
        .await
        .write(0, data.clone(), true)
        .await
        .unwrap();
    let wrapped = slots[1]["wrapped_key"].as_str().unwrap();
    wait_for("every replica to have only the remaining slots", || {
        let count = |text: &str| {
            files_with(cluster.dir(), &[text.into()])
                .matches(".replica")
                .count()
        };
        (count(wrapped) == 6 && count("\"kind\":\"key-file\"") == 0).then_some(())
    });

    let members = ["node-1", "node-2", "node-3"];
    cluster.down();
    for part in members {
        std::fs::remove_file(cluster.home(part).join("state/raft.redb")).unwrap();
    }
    for part in members.into_iter().chain(["gateway-1"]) {
        cluster.start(part);
    }
    cluster.ok(&["recover-cluster", "--force"]);
    assert_eq!(
        cluster.json(&["list-keys", "safe", "--json"])["slots"],
        slots
    );
    assert_eq!(
        cluster.volume("large-blocks")["options"]["scsi"]["logical_block_bytes"],
        4096
    );
    wait_for("the gateway to register", || {
        output(cluster.command(&["export-volume", "safe"]))
            .status
            .success()
            .then_some(())
    });
    // The restarted gateway has unlocked the volume from its configuration.
    let session = login(&cluster, "safe").await;
    assert!(session.read(0, 1250).await.unwrap() == data);
    session.logout().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_partner_serves_and_takes_over_only_with_the_key() {
    let cluster = TestCluster::three_nodes(&["--gateways", "2"]);
    shell(
        &cluster,
        "head -c 32 /dev/urandom >key
        cluster create-volume safe --size 4M --stripes 1 --key-file key --gateway gateway-1 --gateway gateway-2
        cluster lock-volume safe --gateway gateway-2",
    );
    let partner = cluster.portal("gateway-2");
    let options = Options::new(iqn("safe"));
    wait_for("status to name the partner", || {
        stdout(&output(cluster.command(&["status"])))
            .contains("has the key")
            .then_some(())
    });
    assert!(Session::connect(partner, &options).await.is_err());
    shell(
        &cluster,
        "cluster unlock-volume safe --key-file key --gateway gateway-2",
    );
    let session = login_at(&cluster, "gateway-2", "safe").await;
    let data = Bytes::from(MARKER.repeat(128));
    session.write(0, data.clone(), true).await.unwrap();
    session.logout().await.unwrap();
    cluster.kill("gateway-1");
    wait_for("the partner to take over", || {
        (cluster.volume("safe")["export"] == "gateway-2").then_some(())
    });
    assert!(
        login_at(&cluster, "gateway-2", "safe")
            .await
            .read(0, 8)
            .await
            .unwrap()
            == data
    );

    // A gateway redirects logins to a plain volume's owner, but not those to a volume in its
    // record.
    cluster.ok(&["export-volume", "safe", "--no-ha"]);
    cluster.ok(&[
        "create-volume",
        "plain",
        "--size",
        "4M",
        "--stripes",
        "1",
        "--gateway",
        "gateway-2",
    ]);
    cluster.start("gateway-1");
    let is_redirected = async |volume| {
        let login = Session::connect(cluster.portal("gateway-1"), &Options::new(iqn(volume))).await;
        matches!(
            login,
            Err(Error::Login {
                status: MOVED_TEMPORARILY
            })
        )
    };
    let redirected = async {
        while !is_redirected("plain").await {
            tokio::time::sleep(std::time::Duration::from_millis(100)).await;
        }
    };
    tokio::time::timeout(WAIT_TIMEOUT, redirected)
        .await
        .expect("the plain volume is redirected");
    assert!(!is_redirected("safe").await);
}

#[test]
fn passphrase_works_however_it_was_saved_and_a_binary_key_is_no_passphrase() {
    let cluster = TestCluster::one_node(&[]);
    let script = r#"
        create() { cluster create-volume safe --size 4M --replicas 1 --stripes 1 --no-export $cheap "$@"; }
        printf 'A\n\0\377key' >binary
        refused '--key-file' create --passphrase-file binary
        printf '\357\273\277cafe\314\201\r\n' >decomposed
        create --passphrase-file decomposed
        printf '\377\376c\0a\0f\0\351\0\r\0\n\0' >utf-16
        cluster unlock-volume safe --passphrase-file utf-16
        printf 'caf\303\251\n' | cluster unlock-volume safe
        echo cafe | refused 'wrong passphrase' cluster unlock-volume safe"#;
    shell(&cluster, script);
}

#[test]
fn key_command_reads_from_the_terminal() {
    if !have("script") {
        return;
    }
    let cluster = TestCluster::one_node(&[]);
    let script = r#"
        printf typed >key
        cluster create-volume safe --size 4M --replicas 1 --stripes 1 --no-export $cheap --key-file key
        export ASK='[ -t 0 ] && read -r answer && printf %s "$answer"'
        echo typed | SHELL=/bin/sh script -qec '"$PROGRAM" unlock-volume safe --key-command "$ASK"' /dev/null"#;
    shell(&cluster, script);
}
