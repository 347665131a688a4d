//! `rotate-ca` and `renew-identity`.

use std::path::Path;

use cli::load::Load;
use proto::tls::Keyring;
use serde_json::json;

use super::*;

fn copy_files(from: &Path, to: &Path) {
    std::fs::create_dir(to).unwrap();
    for file in std::fs::read_dir(from)
        .unwrap()
        .flatten()
        .filter(|file| file.path().is_file())
    {
        std::fs::copy(file.path(), to.join(file.file_name())).unwrap();
    }
}

/// Runs a command as the identity in `dir`.
fn status_as(cluster: &TestCluster, dir: &Path) -> std::process::Output {
    let file = std::fs::read_to_string(cluster.dir().join("cluster.toml")).unwrap();
    let plain: String = file
        .lines()
        .filter(|line| !line.starts_with("tls"))
        .map(|line| format!("{line}\n"))
        .collect();
    let path = cluster.dir().join("other.toml");
    std::fs::write(&path, format!("{plain}tls = {dir:?}")).unwrap();
    output(program(&[
        "--config",
        path.to_str().unwrap(),
        "list-admins",
    ]))
}

fn create_admin(cluster: &TestCluster, name: &str, node_tls: &Path) -> PathBuf {
    let dir = cluster.dir().join(name);
    cluster.ok(&[
        "create-admin",
        dir.to_str().unwrap(),
        "--node-tls",
        node_tls.to_str().unwrap(),
    ]);
    dir
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn ca_is_replaced_under_load_with_a_node_down_and_old_identities_are_refused() {
    let cluster = TestCluster::up(&["--pools", "1", "--tls", "--gateways", "2"]);
    cluster.create("tank", "16MiB");
    cluster.ok(&["allow-initiator", "tank", "*"]);
    let node_1 = tls_dir(&cluster, "node-1");
    let node_3 = tls_dir(&cluster, "node-3");
    let late = create_admin(&cluster, "late", &node_1);
    let idle = create_admin(&cluster, "idle", &node_1);
    let admins = || {
        cluster.json(&["list-admins", "--json"])["admins"]
            .as_array()
            .unwrap()
            .len()
    };
    wait_for("the admins to be listed", || (admins() == 3).then_some(()));
    let stolen_node = cluster.dir().join("stolen-node");
    let stolen_admin = cluster.dir().join("stolen-admin");
    copy_files(&node_3, &stolen_node);
    copy_files(&tls_dir(&cluster, "admin"), &stolen_admin);
    let keyring = |dir: &Path| Keyring::open(&CredentialDir::new(dir)).unwrap();
    let sealed = keyring(&node_1).seal(b"", b"secret").unwrap();
    cluster.ok(&["create-token"]);

    let load = Load::start(light(cluster.load_spec("tank", 1)))
        .await
        .unwrap();
    answered(&load, 100).await;
    cluster.kill("node-3");
    answered(&load, 100).await;
    assert_eq!(
        cluster.json(&["rotate-ca", "--no-finish", "--json"])["finished"],
        false
    );
    cluster.wait_status_says("the old CA is still accepted");
    assert!(
        status_as(&cluster, &late).status.success(),
        "an admin switches with its next command"
    );
    let pending = [
        json!("node/3"),
        json!(identity_in(&idle).unwrap().unwrap().principal.path()),
    ];
    assert_eq!(
        cluster.json(&["rotate-ca", "--json"]),
        json!({"generation": 1, "finished": true, "pending": pending})
    );
    answered(&load, 100).await;

    for part in [
        "node-1",
        "node-2",
        "witness-1",
        "witness-2",
        "gateway-1",
        "gateway-2",
    ] {
        let file = tls_dir(&cluster, part).join("ca.crt");
        let trusted = || {
            std::fs::read_to_string(&file)
                .unwrap()
                .matches("BEGIN")
                .count()
        };
        wait_for(&format!("{part} to drop the old CA"), || {
            (trusted() == 1).then_some(())
        });
    }
    assert!(status_as(&cluster, &late).status.success());
    for old in [
        &idle,
        &stolen_admin,
        &create_admin(&cluster, "forged", &stolen_node),
    ] {
        assert_says(stderr(&status_as(&cluster, old)), "renew-identity");
    }
    cluster.wait_status_says("the CA was replaced without node-3");

    // The node that was down returns with a token, and an admin on a storage node's host needs
    // none.
    let renew = |dir: &Path, flag: &str, value: &str| {
        program(&["renew-identity", dir.to_str().unwrap(), flag, value])
    };
    let new_token = |role| {
        cluster.json(&["create-token", "--role", role, "--json"])["token"]
            .as_str()
            .unwrap()
            .to_owned()
    };
    assert_says(cluster.ok(&["list-tokens", "--all"]), "revoked");
    assert_says(
        fails(renew(&node_3, "--token", &new_token("client")), 1),
        "does not admit node 3",
    );
    assert_says(
        stdout(&output(renew(&node_3, "--token", &new_token("node")))),
        "node 3 has a certificate",
    );
    assert!(
        output(renew(&idle, "--node-tls", node_1.to_str().unwrap()))
            .status
            .success()
    );
    assert!(status_as(&cluster, &idle).status.success());
    cluster.start("node-3");
    cluster.wait_status("every identity to confirm", |status| {
        status["ca"]["pending"] == json!([])
    });
    assert_says(
        fails(renew(&stolen_node, "--token", &new_token("node")), 1),
        "from the newest CA",
    );
    for node in [&node_1, &node_3] {
        assert_eq!(
            **keyring(node)
                .unseal(b"", &sealed)
                .expect("CHAP secrets still open"),
            *b"secret"
        );
    }
    cluster.wait_in_sync("tank");

    assert_eq!(cluster.json(&["rotate-ca", "--json"])["generation"], 2);
    answered(&load, 100).await;
    finish(load).await;
    cluster.wait_in_sync("tank");
    cluster.verify("tank");
}
