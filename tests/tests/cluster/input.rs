//! Input as people give it: sizes, host names, an IQN prefix, names with invisible characters, and
//! the wrong file.

use cli::dev::Dev;
use client::initiator::{Options, Session};

use crate::support::*;

const PREFIX: &str = "iqn.2026-01.com.example:lab";

#[tokio::test]
async fn sizes_host_names_and_an_iqn_prefix_work_in_one_cluster() {
    let cluster = TestCluster::one_node(&["--pool-size", "1g"]);
    let portal = cluster.portal("gateway-1");
    let member = Dev::open(cluster.dir())
        .unwrap()
        .definition()
        .members
        .remove(0);
    let name = cli::config::ClusterConfig::load(&cluster.home("cluster.toml"))
        .unwrap()
        .name;
    let node = format!("node-1={},{}", member.control_addr, member.data_addr);
    let init = |prefix| {
        [
            "init",
            "--name",
            &name,
            "--node",
            &node,
            "--iqn-prefix",
            prefix,
        ]
    };
    cluster.ok(&init(PREFIX));

    cluster.down();
    let edit = |file: &str, change: &dyn Fn(String) -> String| {
        let text = std::fs::read_to_string(cluster.home(file)).unwrap();
        std::fs::write(
            cluster.home(file),
            change(text.replace("127.0.0.1", "localhost")),
        )
        .unwrap();
    };
    edit("node-1/node.toml", &|text| {
        text.replace("1073741824", "'0.5G'")
    });
    edit("gateway-1/gateway.toml", &|text| {
        text + "advertise = 'localhost'\n"
    });
    cluster.start("node-1");
    cluster.start("gateway-1");
    wait_for("the new settings", || {
        let status = cluster.json(&["status", "--json"]);
        let is_advertised =
            status["gateways"][0]["portal"] == format!("localhost:{}", portal.port());
        (is_advertised && status["pools"][0]["capacity"] == 1 << 29).then_some(())
    });

    for (name, size, shown) in [
        ("a", "16777216", "16 MiB,"),
        ("b", "10MB", "9.5 MiB (10002432 bytes)"),
    ] {
        let said = cluster.ok(&[
            "create-volume",
            name,
            "--size",
            size,
            "--replicas",
            "1",
            "--chunk-size",
            "64k",
        ]);
        let url = format!("iscsi://localhost:{}/{PREFIX}:{name}/0", portal.port());
        assert!(said.contains(shown) && said.contains(&url), "{said}");
    }
    let session = Session::connect(portal, &Options::new(format!("{PREFIX}:b")))
        .await
        .unwrap();
    assert_eq!(
        session.read_capacity16().await.unwrap().blocks * 512,
        10_002_432
    );
    assert!(
        Session::connect(portal, &Options::new(client::iscsi::iqn("b")))
            .await
            .is_err()
    );
    assert!(
        cluster
            .fails(&init("iqn.2026-01.com.example:other"), 1)
            .contains("cannot change")
    );
    let too_large = [
        "create-volume",
        "c",
        "--size",
        "16T",
        "--stripes",
        "1",
        "--replicas",
        "1",
    ];
    assert!(cluster.fails(&too_large, 1).contains("at most 16352 GiB"));
}

#[tokio::test(flavor = "multi_thread")]
async fn invisible_characters_in_a_name_are_stored_but_never_displayed() {
    const NAME: &str = "iqn.2026-01.example:\u{202e}ho\u{200b}st";
    let assert_clean = |text: &str| assert!(!text.contains(['\u{202e}', '\u{200b}']), "{text:?}");
    let cluster = TestCluster::one_node(&[]);
    cluster.create("tank", "8MiB");
    assert_clean(&cluster.ok(&["allow-initiator", "tank", NAME]));
    cluster.down();
    cluster.dev_up(&[]);
    let options = Options {
        initiator: NAME.into(),
        ..Options::new(client::iscsi::iqn("tank"))
    };
    let session = wait_login(cluster.portal("gateway-1"), &options).await;
    session.test_unit_ready().await.unwrap();

    let escaped = r"example:\u202eho\u200bst";
    for args in [
        &["list-sessions"][..],
        &["list-sessions", "--json"],
        &["show-volume", "tank"],
        &["events"],
    ] {
        let said = cluster.ok(args);
        assert_clean(&said);
        says(&said, &[escaped]);
    }
    assert_eq!(
        cluster.json(&["list-sessions", "--json"])["sessions"][0]["initiator"],
        NAME
    );
    assert_clean(&cluster.wait_log("gateway-1", "202e"));
    assert_clean(&cluster.fails(
        &[
            "add-pool",
            "node-1",
            "/dev/null/\u{202e}pool",
            "--name",
            "new",
        ],
        2,
    ));
    assert_clean(&cluster.fails(&["show-volume", "\u{202e}tank"], 1));

    let (_server, address) = crate::live::dashboard::dashboard(&cluster, &[]);
    let snapshot = wait_for("the dashboard to show the initiator", || {
        let mut answer = crate::live::browser::http()
            .get(format!("http://{address}api/snapshot"))
            .call()
            .ok()?;
        answer
            .body_mut()
            .read_to_string()
            .ok()
            .filter(|snapshot| snapshot.contains("example:?ho?st"))
    });
    assert_clean(&snapshot);
}

#[test]
fn a_huge_or_endless_file_is_refused_wherever_a_small_one_is_expected() {
    let cluster = TestCluster::one_node(&[]);
    cluster.create("tank", "8MiB");
    let image = cluster.home("disk.img");
    let host = cluster.home("host");
    std::fs::File::create(&image)
        .unwrap()
        .set_len(64 << 30)
        .unwrap();
    for file in [image.to_str().unwrap(), "/dev/zero"] {
        for words in [
            "--config FILE status",
            "--config FILE node",
            "--config FILE gateway",
            "check-config FILE",
            "create-volume safe --size 4M --replicas 1 --key-file FILE",
            "create-volume safe --size 4M --replicas 1 --passphrase-file FILE",
            "allow-initiator tank iqn.2026-01.example:host --chap-user u --chap-secret-file FILE",
            "join --token-file FILE --gateway --no-service --dir HOST",
            "dashboard --listen 127.0.0.1:0 --token-file FILE",
            "dashboard --listen 127.0.0.1:0 --tls-cert FILE --tls-key FILE",
        ] {
            // Without a limit of its own, the command fails to allocate and does not exhaust the
            // machine.
            let mut command = std::process::Command::new("sh");
            command.args([
                "-c",
                r#"ulimit -c 0; ulimit -d 2000000; exec "$0" "$@""#,
                PROGRAM,
            ]);
            command.args(words.split(' ').map(|word| match word {
                "FILE" => file,
                "HOST" => host.to_str().unwrap(),
                word => word,
            }));
            command
                .env("MD99_CONFIG", cluster.home("cluster.toml"))
                .stdin(std::process::Stdio::null());
            let refused = output(command);
            let said = stderr(&refused);
            let is_refused =
                matches!(refused.status.code(), Some(1 | 2)) && said.contains("error: ");
            assert!(
                is_refused && !said.contains("memory") && said.len() < 1000,
                "{words} with {file}: {said:.1000}"
            );
        }
    }
}
