//! Access lists and CHAP, with libiscsi and qemu as the initiators.

use std::process::Command;

use client::initiator::{Options, Session};
use client::iscsi::iqn;
use serde_json::json;

use crate::support::*;

const HOST: &str = "iqn.2026-01.example:host";
const READER: &str = "iqn.2026-01.example:reader";
const STRANGER: &str = "iqn.2026-01.example:stranger";
const SECRET: &str = "initiator-secret";
const TARGET_SECRET: &str = "target-secret-16";

/// libiscsi's variables for CHAP and for mutual CHAP.
type Credentials<'a> = &'a [(&'a str, &'a str)];
const CHAP: [(&str, &str); 2] = [
    ("LIBISCSI_CHAP_USERNAME", "host"),
    ("LIBISCSI_CHAP_PASSWORD", SECRET),
];

fn mutual(secret: &str) -> [(&str, &str); 4] {
    [
        CHAP[0],
        CHAP[1],
        ("LIBISCSI_CHAP_TARGET_USERNAME", "gateway"),
        ("LIBISCSI_CHAP_TARGET_PASSWORD", secret),
    ]
}

/// A tool's output, as the error if it fails.
fn tool(name: &str, args: &[&str], credentials: Credentials) -> Result<String, String> {
    let mut command = Command::new(name);
    command.args(args).envs(credentials.iter().copied());
    let output = output(command);
    let text = stdout(&output) + &stderr(&output);
    if output.status.success() {
        Ok(text)
    } else {
        Err(text)
    }
}

fn file(cluster: &TestCluster, name: &str, text: &str) -> String {
    let path = cluster.dir().with_file_name(name);
    std::fs::write(&path, format!("{text}\n")).expect("a file");
    path.to_str().expect("a plain path").to_owned()
}

/// Asserts that no file of the cluster, such as a log or a raft log, and no JSON output contains a
/// secret.
fn assert_secrets_are_hidden(cluster: &TestCluster) {
    let dir = cluster.dir().to_str().expect("a plain path");
    assert_eq!(
        tool(
            "grep",
            &["-rlF", "-e", SECRET, "-e", TARGET_SECRET, dir],
            &[]
        ),
        Err(String::new())
    );
    for args in [
        &["status", "--json"][..],
        &["show-volume", "tank", "--json"],
        &["list-sessions", "--json"],
    ] {
        let text = cluster.ok(args);
        assert!(
            !text.contains(SECRET) && !text.contains(TARGET_SECRET) && !text.contains("sealed"),
            "{text}"
        );
    }
}

#[test]
fn libiscsi_and_qemu_get_only_the_access_that_they_were_given() {
    if !have("iscsi-inq") || !have("qemu-io") {
        return;
    }
    let cluster = TestCluster::three_nodes(&["--tls"]);
    let url = cluster.create("tank", "8MiB");
    let portal = cluster.portal("gateway-1");
    let inquire = |initiator, credentials: Credentials| {
        tool("iscsi-inq", &["-i", initiator, &url], credentials)
    };
    let refusal = |initiator, credentials: Credentials| {
        inquire(initiator, credentials).expect_err("it is refused")
    };
    assert!(
        refusal(HOST, &[]).contains("Authorization failure"),
        "a new volume on a secure cluster admits none"
    );

    let (secret, target_secret) = (
        file(&cluster, "secret", SECRET),
        file(&cluster, "target-secret", TARGET_SECRET),
    );
    let chap = [
        "allow-initiator",
        "tank",
        HOST,
        "--chap-user",
        "host",
        "--chap-secret-file",
        &secret,
    ];
    let both = [
        "--mutual-chap-user",
        "gateway",
        "--mutual-chap-secret-file",
        &target_secret,
    ];
    cluster.ok(&[&chap[..], &both].concat());
    cluster.ok(&[
        "allow-initiator",
        "tank",
        READER,
        "--read-only",
        "--network",
        "127.0.0.0/8",
    ]);
    cluster.ok(&["allow-initiator", "tank", "*", "--network", "192.0.2.0/24"]);
    inquire(HOST, &CHAP).unwrap();
    inquire(HOST, &mutual(TARGET_SECRET)).unwrap();
    assert!(refusal(HOST, &[]).contains("Authentication failure"));
    assert!(
        refusal(HOST, &[CHAP[0], (CHAP[1].0, TARGET_SECRET)]).contains("Authentication failure")
    );
    assert!(refusal(HOST, &mutual("not-the-secret")).contains("CHAP"));
    assert!(refusal(STRANGER, &CHAP).contains("Authorization failure"));
    for (initiator, credentials, is_listed) in [
        (HOST, &CHAP[..], true),
        (READER, &[], true),
        (STRANGER, &[], false),
    ] {
        let listed = tool(
            "iscsi-ls",
            &["-i", initiator, &format!("iscsi://{portal}")],
            credentials,
        )
        .unwrap();
        assert_eq!(listed.contains(":tank"), is_listed, "{initiator}: {listed}");
    }

    let qemu = |initiator: &str, more: &str, args: &[&str]| {
        let target = iqn("tank");
        let disk = format!(
            "driver=iscsi,transport=tcp,portal={portal},target={target},initiator-name={initiator}{more}"
        );
        let secret = format!("secret,id=chap,data={SECRET}");
        tool(
            "qemu-io",
            &[args, &["--object", &secret, "--image-opts", &disk]].concat(),
            &[],
        )
    };
    qemu(
        HOST,
        ",user=host,password-secret=chap",
        &["-c", "write -P 7 0 1M"],
    )
    .unwrap();
    assert!(
        qemu(READER, "", &["-c", "write -P 8 0 1M"])
            .unwrap_err()
            .contains("write protected")
    );
    qemu(READER, "", &["-r", "-c", "read -P 7 0 1M"]).unwrap();

    // The gateway keeps no secret, and any one node can provide it.
    cluster.kill("node-1");
    cluster.kill("gateway-1");
    cluster.ok(&["revoke-initiator", "tank", READER]);
    cluster.start("gateway-1");
    wait_for("a login after the restart", || {
        inquire(HOST, &mutual(TARGET_SECRET)).ok()
    });
    assert!(
        refusal(READER, &[]).contains("Authorization failure"),
        "it was revoked while the gateway was stopped"
    );
    assert!(refusal(HOST, &[]).contains("Authentication failure"));
    assert_secrets_are_hidden(&cluster);
    cluster.wait_log("gateway-1", "wrong CHAP user name or secret");

    let before = cluster.volume("tank")["access"].clone();
    cluster.ok(&["bench", "tank", "--seconds", "1", "--shape", "randread1"]);
    assert_eq!(
        cluster.volume("tank")["access"],
        before,
        "bench removes its entry"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn sessions_are_listed_disconnected_and_revoked_on_a_plaintext_cluster() {
    let cluster = TestCluster::one_node(&[]);
    cluster.create("tank", "8MiB");
    let portal = cluster.portal("gateway-1");
    let log_in = async |initiator: &str| {
        Session::connect(
            portal,
            &Options {
                initiator: initiator.into(),
                ..Options::new(iqn("tank"))
            },
        )
        .await
    };
    let initiators = || {
        let listed = cluster.json(&["list-sessions", "--json"]);
        listed["sessions"]
            .as_array()
            .expect("a list")
            .iter()
            .map(|it| it["initiator"].clone())
            .collect::<Vec<_>>()
    };
    let host = log_in(HOST).await.unwrap();
    let stranger = log_in(STRANGER).await.unwrap();

    let short = file(&cluster, "short", "hunter2");
    let secret = file(&cluster, "secret", SECRET);
    let with = |file| {
        [
            "allow-initiator",
            "tank",
            HOST,
            "--chap-user",
            "u",
            "--chap-secret-file",
            file,
        ]
    };
    let reused = [
        &with(&secret)[..],
        &[
            "--mutual-chap-user",
            "t",
            "--mutual-chap-secret-file",
            &secret,
        ],
    ]
    .concat();
    for (args, status, advice) in [
        (
            &["allow-initiator", HOST, "tank"][..],
            2,
            "begins with iqn.",
        ),
        (
            &["allow-initiator", "tank", HOST, "--network", "10.0.0.0/33"],
            2,
            "such as",
        ),
        (
            &["allow-initiator", "tank", HOST, "--chap-user", "u"],
            2,
            "--chap-secret-file",
        ),
        (&["allow-initiator", "pool", HOST], 1, "list-volumes"),
        (&with(&short), 2, "12 to 255"),
        (&with("/dev/zero"), 2, "12 to 255"),
        (&with("/nonexistent"), 1, "cannot read"),
        (&reused, 2, "must differ"),
        (&["revoke-initiator", "tank", HOST], 1, "no access list"),
        (
            &["disconnect-initiator", "tank", READER],
            1,
            "not logged in",
        ),
    ] {
        let said = cluster.fails(args, status);
        assert!(
            said.contains(advice) && !said.contains("hunter2"),
            "{args:?}: {said}"
        );
    }
    assert_eq!(
        cluster.volume("tank")["access"],
        json!({"restricted": false, "initiators": []})
    );

    let warned = cluster.fails(&["allow-initiator", "tank", HOST], 0);
    assert!(warned.contains(STRANGER), "{warned}");
    assert_eq!(
        initiators(),
        [HOST, STRANGER],
        "introducing a list interrupts no host"
    );
    cluster.ok(&["disconnect-initiator", "tank", STRANGER]);
    assert!(stranger.test_unit_ready().await.is_err() && log_in(STRANGER).await.is_err());
    host.test_unit_ready().await.unwrap();
    cluster.ok(&["revoke-initiator", "tank", HOST]);
    assert!(
        initiators().is_empty()
            && host.test_unit_ready().await.is_err()
            && log_in(HOST).await.is_err()
    );

    cluster.ok(&with(&secret));
    assert!(log_in(HOST).await.is_err());
    let admin = cli::config::Cluster::find(Some(&cluster.dir().join("cluster.toml"))).unwrap();
    let chap = cli::volume::access::admit(&admin, "tank", READER)
        .await
        .unwrap();
    Session::connect(
        portal,
        &Options {
            initiator: READER.into(),
            chap,
            ..Options::new(iqn("tank"))
        },
    )
    .await
    .unwrap();
    assert_secrets_are_hidden(&cluster);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn revocation_succeeds_once_a_frozen_gateway_has_lost_its_lease() {
    let cluster = TestCluster::one_node(&[]);
    cluster.create("tank", "8MiB");
    cluster.ok(&["allow-initiator", "tank", HOST]);
    let options = Options {
        initiator: HOST.into(),
        ..Options::new(iqn("tank"))
    };
    let session = wait_login(cluster.portal("gateway-1"), &options).await;
    cluster.signal("gateway-1", "STOP");
    cluster.ok(&["revoke-initiator", "tank", HOST]);

    // The gateway finds this write in its socket when it wakes, before it learns of the revocation.
    let mut late = Box::pin(session.write(0, vec![7; 512].into(), true));
    let early = futures::FutureExt::now_or_never(&mut late);
    cluster.signal("gateway-1", "CONT");
    let outcome = match early {
        Some(outcome) => outcome,
        None => late.await,
    };
    assert!(outcome.is_err());
    cluster.ok(&["allow-initiator", "tank", HOST]);
    let session = wait_login(cluster.portal("gateway-1"), &options).await;
    assert_eq!(session.read(0, 1).await.unwrap(), vec![0; 512]);
}
