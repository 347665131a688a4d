//! Limits on IOPS and bandwidth, as an operator and an initiator see them. The simulator checks the
//! rates.

use bytes::Bytes;
use client::initiator::{Command, Options, Session};
use client::iscsi::pdu::request::Function;
use serde_json::json;

use crate::support::*;

#[tokio::test(flavor = "multi_thread")]
async fn a_throttled_volume_stays_responsive_and_follows_changes() {
    let cluster = TestCluster::one_node(&[]);
    cluster.ok(&[
        "create-volume",
        "slow",
        "--size",
        "16MiB",
        "--replicas",
        "1",
        "--bandwidth-limit",
        "4KiB",
    ]);
    cluster.create("other", "16MiB");
    for bad in [
        ["--iops-limit", "0"],
        ["--write-iops-limit", "-5"],
        ["--bandwidth-limit", "9XB"],
        ["--burst", "-1s"],
    ] {
        for verb in [
            &["set-volume", "slow"][..],
            &["create-volume", "new", "--size", "1GiB"],
        ] {
            let advice = cluster.fails(&[verb, &bad].concat(), 2);
            assert!(
                advice.contains("such as") && advice.contains("`none`"),
                "{advice}"
            );
        }
    }
    assert_eq!(
        cluster.volume("slow")["options"]["qos"]["limits"],
        json!({"bandwidth": 4096})
    );

    let connect = async |name| {
        let options = Options::new(client::iscsi::iqn(name));
        Session::connect(cluster.portal("gateway-1"), &options)
            .await
            .expect("it is served")
    };
    let slow = connect("slow").await;
    let other = connect("other").await;
    // This write overdraws the limit by more than four minutes.
    slow.write(0, Bytes::from(vec![7; 1 << 20]), false)
        .await
        .unwrap();
    let read = || Command::new(&[0x28, 0, 0, 0, 0, 0, 0, 0, 1, 0]).input(512);
    let aborted = slow.issue(read()).await.unwrap();
    let waiting = slow.issue(read()).await.unwrap();
    slow.ping(Bytes::new()).await.unwrap();
    slow.sync_cache().await.unwrap();
    other.read(0, 8).await.unwrap();
    // A command that had already completed would get the response "task does not exist".
    assert_eq!(
        slow.manage(Function::AbortTask, aborted.itt())
            .await
            .unwrap(),
        0
    );

    let said = cluster.ok(&[
        "set-volume",
        "slow",
        "--bandwidth-limit",
        "none",
        "--iops-limit",
        "900",
        "--burst",
        "5s",
    ]);
    assert!(
        said.contains("iops-limit is 900") && said.contains("burst is 5 s"),
        "{said}"
    );
    let answer = tokio::time::timeout(WAIT_TIMEOUT, waiting.response())
        .await
        .expect("the old limit is gone");
    assert_eq!(answer.unwrap().data, vec![7; 512]);
    assert!(
        cluster
            .ok(&["set-volume", "slow", "--iops-limit", "none"])
            .contains("no limit")
    );

    let page = cluster.home("sweep.html");
    let sweep = [
        "bench",
        "other",
        "--sweep",
        "--yes",
        "--no-fill",
        "--total",
        "40KiB",
        "--report",
    ];
    let charts = cluster.ok(&[&sweep[..], &[page.to_str().unwrap()]].concat());
    assert_eq!(
        charts.lines().filter(|line| line.ends_with('#')).count(),
        18,
        "{charts}"
    );
    assert!(
        std::fs::read_to_string(page)
            .unwrap()
            .contains("<title>Synchronous writes per second on other</title>")
    );
}
