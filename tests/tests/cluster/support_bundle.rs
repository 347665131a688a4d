//! `cluster support-bundle`: what a bundle has, and what it must never have.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use base64::Engine;
use base64::engine::general_purpose::{STANDARD_NO_PAD, URL_SAFE_NO_PAD};
use cli::config::ClusterConfig;
use proto::cluster::ChapSecret;
use proto::tls::{ApiCredential, Token, sha256};
use serde_json::{Value, json};
use ureq::http::Request;

use crate::backups::server::{ACCESS_KEY, BUCKET, SECRET_KEY, Server};
use crate::encryption::shell;
use crate::live::browser::http;
use crate::live::dashboard::dashboard;
use crate::support::*;

/// Each secret that a user chooses has the form `planted-KIND`.
const PLANT: &str = r#"
    small='--replicas 1 --stripes 1'
    for _ in $(seq 4096); do printf planted-volume-data-0123456789ab; done >image; truncate -s 2M image
    cluster import-image image plain $small
    cluster set-volume plain --label note=https://user:planted-label@example.org/
    printf planted-chap-secret >chap; printf planted-mutual-secret >mutual
    cluster allow-initiator plain iqn.2026-01.example:host --chap-user host --chap-secret-file chap \
        --mutual-chap-user target --mutual-chap-secret-file mutual
    cluster create-volume fast --size 4MiB $small --protocol nvme
    cluster allow-initiator fast nqn.2026-01.example:host --dhchap-secret-file dhchap

    ask='echo planted-key-command >&2; printf planted-volume-key'
    cluster create-volume safe --size 4MiB $small $cheap --key-command "$ask"
    echo planted-passphrase | cluster add-key safe --key-command "$ask" $cheap
    printf '[[unlock]]\nvolume = "safe"\nkey_command = "%s"\n' "$ask" >>dev/gateway-1/gateway.toml

    printf planted-repository-key-0123456789abcdef >repository-key
    cluster add-repository local "$PWD/repository" --key-file repository-key

    cluster add-notifier chat --webhook "http://user:planted-url-password@127.0.0.1:$port/planted-url-path" --delay 1h
    refused '' cluster test-notifier chat
    printf '#!/bin/sh\nexit 1\n' >planted-notifier-command; chmod +x planted-notifier-command
    cluster add-notifier script --command "$PWD/planted-notifier-command" --member node-1 --delay 1h
    refused '' cluster test-notifier script
"#;
const CHOSEN: &str = "volume-data label chap-secret mutual-secret key-command volume-key passphrase repository-key \
    url-password url-path notifier-command environment";

/// Plants the secrets, and returns them with an admin's API token.
fn plant(cluster: &TestCluster) -> (Vec<Vec<u8>>, String) {
    let mut secrets: Vec<Vec<u8>> = CHOSEN
        .split(' ')
        .map(|kind| format!("planted-{kind}").into_bytes())
        .collect();
    let dhchap = ChapSecret::generate_dhchap();
    fs::write(cluster.dir().with_file_name("dhchap"), dhchap.expose()).unwrap();
    secrets.push(
        STANDARD_NO_PAD
            .decode(dhchap.expose().split(':').nth(2).unwrap())
            .unwrap()[..32]
            .to_vec(),
    );
    shell(cluster, &format!("port={}\n{PLANT}", free_ports(1)));
    if let Some(mut minio) = Server::new("minio", free_ports(1)) {
        minio.start();
        let access = format!(
            "--endpoint {} --credentials-file {}",
            minio.endpoint,
            minio.credentials().display()
        );
        shell(
            cluster,
            &format!(
                "cluster add-repository offsite s3://{BUCKET}/md99 --key-file repository-key {access}"
            ),
        );
        secrets.extend([ACCESS_KEY, SECRET_KEY].map(|key| key.as_bytes().to_vec()));
    }
    cluster.terminate("gateway-1");
    shell(
        cluster,
        r#"PASSWORD=planted-environment cluster dev start gateway-1 --dir "$PWD/dev""#,
    );
    cluster.wait_log("gateway-1", "planted-key-command");

    let slots = cluster.json(&["list-keys", "safe", "--json"]);
    for slot in [&slots["slots"][0], &slots["slots"][1]] {
        secrets.push(hex::decode(slot["wrapped_key"].as_str().unwrap()).unwrap());
    }
    let join = cluster.json(&["create-token", "--json"])["token"]
        .as_str()
        .unwrap()
        .to_owned();
    let token: Token = join.parse().unwrap();
    secrets.extend([
        join.into_bytes(),
        token.secret().to_vec(),
        sha256(token.secret()).to_vec(),
    ]);
    let api = cluster
        .ok(&["create-api-token", "root", "--role", "admin"])
        .trim()
        .to_owned();
    let hash = hex::decode(ApiCredential::of(&api).hash()).unwrap();
    secrets.extend([
        api.clone().into_bytes(),
        sha256(api.as_bytes()).to_vec(),
        hash,
    ]);
    for name in ["ca.key", "identity.key"] {
        secrets.push(private_key(
            &cluster.home("node-1").join("state/tls").join(name),
        ));
    }
    (secrets, api)
}

/// Part of the secret scalar in a PEM file. It fills bytes 36 to 67 of a P-256 key, and the second
/// line begins at byte 48.
fn private_key(path: &Path) -> Vec<u8> {
    let text = fs::read_to_string(path).unwrap();
    STANDARD_NO_PAD
        .decode(&text.lines().nth(2).unwrap()[..24])
        .unwrap()
}

/// A secret as it is, in hexadecimal, and in both alphabets of base64 at each of the three
/// alignments.
fn spellings(secret: &[u8]) -> Vec<String> {
    let mut all = vec![
        String::from_utf8_lossy(secret).into_owned(),
        hex::encode(secret),
        hex::encode_upper(secret),
    ];
    for start in 0..3 {
        let whole_groups = &secret[start..][..(secret.len() - start) / 3 * 3];
        all.extend([
            STANDARD_NO_PAD.encode(whole_groups),
            URL_SAFE_NO_PAD.encode(whole_groups),
        ]);
    }
    all
}

/// Asserts that the bundle has no secret, unpacks it with the system's `tar`, and returns its
/// directory.
fn unpack(cluster: &TestCluster, name: &str, bundle: &[u8], secrets: &[Vec<u8>]) -> PathBuf {
    let archive = zstd::decode_all(bundle).unwrap();
    let text = String::from_utf8_lossy(&archive);
    for spelling in secrets.iter().flat_map(|secret| spellings(secret)) {
        assert_eq!(
            text.lines().find(|line| line.contains(&spelling)),
            None,
            "the bundle has {spelling}"
        );
    }
    let dir = cluster.dir().with_file_name(name);
    fs::create_dir(&dir).unwrap();
    fs::write(dir.join("bundle.tar"), &archive).unwrap();
    assert!(
        Command::new("tar")
            .args(["-xf", "bundle.tar"])
            .current_dir(&dir)
            .status()
            .unwrap()
            .success()
    );
    dir.join("md99-support")
}

fn read(dir: &Path, file: &str) -> String {
    fs::read_to_string(dir.join(file)).unwrap_or_else(|error| panic!("{file}: {error}"))
}

#[test]
fn a_bundle_has_every_daemon_that_answers_and_no_secret_even_without_a_quorum() {
    let cluster = TestCluster::up(&["--tls", "--nodes", "2", "--witnesses", "1", "--pools", "1"]);
    let (secrets, api_token) = plant(&cluster);

    let (_server, address) = dashboard(&cluster, &[]);
    let request = Request::post(format!("http://{address}api/v1/support-bundle"));
    let request = request
        .header("authorization", format!("Bearer {api_token}"))
        .body("")
        .unwrap();
    let mut response = http().run(request).unwrap();
    assert_eq!(response.status(), 200);
    let dir = unpack(
        &cluster,
        "whole",
        &response.body_mut().read_to_vec().unwrap(),
        &secrets,
    );
    for daemon in [
        "nodes/node-1",
        "nodes/node-2",
        "witnesses/witness-1",
        "gateways/gateway-1",
    ] {
        says(
            &read(&dir, &format!("{daemon}/version.txt")),
            &[env!("CARGO_PKG_VERSION")],
        );
        says(&read(&dir, &format!("{daemon}/system.txt")), &["MemTotal"]);
        says(&read(&dir, &format!("{daemon}/log.txt")), &["INFO"]);
    }
    let configuration: Value =
        serde_json::from_str(&read(&dir, "gateways/gateway-1/configuration.json")).unwrap();
    assert_eq!(configuration["unlock"], json!([{"volume": "safe"}]));
    says(
        &read(&dir, "status.json"),
        &["\"safe\"", "iqn.2026-01.example:host"],
    );
    says(&read(&dir, "events.json"), &["added notifier chat"]);

    let file = cluster.dir().with_file_name("out.tar.zst");
    let out = file.to_str().unwrap();
    let mut config = ClusterConfig::load(&cluster.home("cluster.toml")).unwrap();
    config.tls = Some(cluster.home("node-1").join("state/tls"));
    let as_node = cluster.dir().with_file_name("as-node.toml");
    config.save(&as_node).unwrap();
    says(
        &cluster.fails(
            &["support-bundle", out, "--config", as_node.to_str().unwrap()],
            1,
        ),
        &["admin identity"],
    );

    cluster.kill("node-2");
    cluster.kill("witness-1");
    let result = cluster.json(&["support-bundle", out, "--json"]);
    assert_eq!(
        (&result["stale"], &result["answered"]),
        (&json!(true), &json!(["node-1", "gateway-1"]))
    );
    assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o077, 0);
    says(
        &cluster.fails(&["support-bundle", out], 1),
        &["the file exists"],
    );
    let dir = unpack(&cluster, "partial", &fs::read(&file).unwrap(), &secrets);
    says(
        &read(&dir, "summary.txt"),
        &[
            "NO QUORUM",
            "no report from node-2",
            "no report from witness-1",
        ],
    );
    says(
        &read(&dir, "nodes/node-1/configuration.json"),
        &["control_listen"],
    );
    says(&read(&dir, "events.json"), &["added notifier chat"]);
}
