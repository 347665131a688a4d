//! The library of administrative operations, and the `--json` form of the commands that are built
//! on it.

use std::sync::{Arc, Mutex};

use client::admin::{
    Admin, Change, CreateVolume, ErrorKind, Event, ExportVolume, GatewayRequest, NewSize,
};
use proto::cluster::VolumeSpec;
use serde_json::{Value, json};

use crate::support::*;

const VOLUME: &str = "tank";

/// Runs a command with `--json`. Returns its exit status, and its standard output, which must be
/// one document.
fn document(cluster: &TestCluster, line: &str) -> (Option<i32>, Value) {
    let args: Vec<&str> = line.split(' ').chain(["--json"]).collect();
    let output = output(cluster.command(&args));
    let document = serde_json::from_slice(&output.stdout);
    (
        output.status.code(),
        document.unwrap_or_else(|error| panic!("{line}: {error}: {output:?}")),
    )
}

fn result(cluster: &TestCluster, line: &str) -> Value {
    let (status, document) = document(cluster, line);
    assert!(
        status == Some(0) && document["error"].is_null(),
        "{line}: {document:#}"
    );
    document
}

#[test]
fn changing_commands_print_one_result_or_a_coded_error() {
    let cluster = TestCluster::one_node(&[]);
    assert_eq!(
        result(&cluster, "create-volume tank --size 8M --replicas 1")["name"],
        VOLUME
    );
    assert_eq!(
        result(&cluster, "resize-volume tank --size +8M")["size"],
        16 << 20
    );
    assert_eq!(
        result(&cluster, "set-volume tank --resync-limit 8M --read-only")["resync_limit"],
        8 << 20
    );
    let allowed = result(&cluster, "allow-initiator tank iqn.2026-01.example:a");
    assert_eq!(
        allowed["access"]["initiators"][0]["initiator"],
        "iqn.2026-01.example:a"
    );
    assert_eq!(
        result(&cluster, "revoke-initiator tank iqn.2026-01.example:a")["access"]["initiators"],
        json!([])
    );
    assert_eq!(result(&cluster, "rebalance")["state"], "complete");
    assert_eq!(
        result(&cluster, "drain-node node-1 --cancel")["state"],
        "not-running"
    );
    assert_eq!(result(&cluster, "scrub-volume tank")["equal"], true);

    for (line, status, code) in [
        (
            "create-volume tank --size 8M --replicas 1",
            1,
            "already-exists",
        ),
        ("create-volume other --size 8M --replicas 2", 1, "no-space"),
        (
            "create-volume other --size 8M --replicas 1 --gateway none",
            1,
            "not-found",
        ),
        ("create-volume other --size 0", 2, "usage"),
        ("create-volume ../other --size 8M", 2, "usage"),
        ("export-volume tank --ha", 1, "unavailable"),
        ("resize-volume tank --size 4M", 1, "invalid"),
        ("unexport-volume other", 1, "not-found"),
        ("remove-pool node-1 pool-1", 1, "in-use"),
        ("remove-gateway gateway-1", 1, "wrong-state"),
        ("remove-node node-1 --force", 1, "needs-confirmation"),
        ("delete-volume tank", 1, "needs-confirmation"),
    ] {
        let (found, document) = document(&cluster, line);
        assert_eq!(
            (found, document["error"]["code"].as_str()),
            (Some(status), Some(code)),
            "{line}: {document:#}"
        );
        assert!(
            document["error"]["message"].is_string(),
            "{line}: {document:#}"
        );
    }

    assert_eq!(
        result(&cluster, "unexport-volume tank")["export"],
        Value::Null
    );
    assert_eq!(
        result(&cluster, "delete-volume tank --yes")["deleted"],
        VOLUME
    );
    assert_eq!(
        result(
            &cluster,
            &format!("dev down --dir {}", cluster.dir().display())
        )["error"],
        Value::Null
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_program_manages_a_volume_from_a_task_of_its_own() {
    let cluster = TestCluster::one_node(&[]);
    let found = cli::config::Cluster::find(Some(&cluster.dir().join("cluster.toml"))).unwrap();
    let events = Arc::new(Mutex::new(Vec::new()));
    let listener = events.clone();
    let admin = Admin::new(found.control, found.config.id, &found.config.name)
        .with_listener(move |event| listener.lock().unwrap().push(event));
    let spec = VolumeSpec {
        name: VOLUME.into(),
        size: 32 << 20,
        replicas: 1,
        stripes: 1,
        chunk_size: 256 << 10,
        min_in_sync: 1,
        write_cache: true,
        export: None,
        options: Default::default(),
    };
    let task = tokio::spawn(async move {
        let request = CreateVolume {
            spec,
            gateways: None,
            encrypted: false,
        };
        let spec = admin.plan_volume(request).await.unwrap();
        admin
            .create_volume(spec.clone(), Box::pin(std::future::pending()))
            .await
            .unwrap();
        let repeated = admin
            .create_volume(spec, Box::pin(std::future::pending()))
            .await;
        assert_eq!(repeated.unwrap_err().kind, ErrorKind::AlreadyExists);

        let request = ExportVolume {
            volume: VOLUME.into(),
            gateways: GatewayRequest::default(),
            ..Default::default()
        };
        let status = admin.export_volume(request).await.unwrap();
        assert_eq!(status.view.volumes[0].session.owner(), Some("gateway-1"));
        assert_eq!(
            admin
                .resize_volume(VOLUME, NewSize::More(32 << 20))
                .await
                .unwrap()
                .previous_bytes,
            32 << 20
        );
        assert_eq!(
            admin.verify_volume(VOLUME).await.unwrap().compared,
            (64 << 20) / 4096
        );

        let volume = admin.volume(VOLUME).await.unwrap();
        admin.delete_volume(&volume).await.unwrap();
        assert!(
            admin
                .wait_applied(Change::Deleted(volume.id))
                .await
                .unwrap()
                .view
                .volumes
                .is_empty()
        );
        assert_eq!(
            admin.volume(VOLUME).await.unwrap_err().kind,
            ErrorKind::NotFound
        );
    });
    task.await.unwrap();
    let events = events.lock().unwrap();
    assert!(
        events
            .iter()
            .any(|event| matches!(event, Event::Progress { .. })),
        "{events:?}"
    );
    assert_eq!(events.last(), Some(&Event::ProgressEnded));
}

#[test]
fn verify_fails_for_a_node_that_is_down_and_passes_once_it_is_removed() {
    let cluster = TestCluster::three_nodes(&[]);
    cluster.create(VOLUME, "8MiB");
    cluster.wait_in_sync(VOLUME);
    cluster.kill("node-3");
    wait_for("the eviction", || {
        let conditions = cluster.conditions(VOLUME);
        (!conditions.is_empty()
            && conditions
                .iter()
                .all(|(node, it)| (*node == 3) == (it == "missing")))
        .then_some(())
    });
    assert!(
        cluster
            .fails(&["verify-volume", VOLUME], 1)
            .contains("could not be compared")
    );
    cluster.ok(&["remove-node", "node-3", "--force"]);
    cluster.verify(VOLUME);
}
