//! What the controller does by itself through Kubernetes' API: it unlocks encrypted claims, and
//! fences lost nodes.

use super::kubernetes::Kubernetes;
use super::*;

const KEY: &str = "aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa";
const SECRET: &str = "/api/v1/namespaces/md99/secrets/key";
const ATTACHMENT: &str = "/apis/storage.k8s.io/v1/volumeattachments/db";
/// The workers have the names of their gateways.
const LOST: &str = "gateway-2";
const SURVIVOR: &str = "gateway-1";

fn node_path(node: &str) -> String {
    format!("/api/v1/nodes/{node}")
}

fn pod_path(pod: &str) -> String {
    format!("/api/v1/namespaces/shop/pods/{pod}")
}

fn report(kubernetes: &Kubernetes, node: &str, ready: &str, boot_id: &str) {
    let status = json!({"conditions": [{"type": "Ready", "status": ready}], "nodeInfo": {"bootID": boot_id}});
    kubernetes.apply(
        &node_path(node),
        json!({"metadata": {"name": node}, "status": status}),
    );
}

fn attachment(node: &str, uid: &str) -> Value {
    json!({
        "metadata": {"name": "db", "uid": uid, "annotations": {"csi.alpha.kubernetes.io/node-id": node_id(node)}},
        "spec": {"attacher": "csi.md99.io", "nodeName": node, "source": {"persistentVolumeName": "db"}},
        "status": {"attached": true},
    })
}

fn start_controller(storage: &Storage, kubernetes: &Kubernetes, name: &str) -> Driver {
    let account = storage.cluster.home("account");
    std::fs::create_dir_all(&account).unwrap();
    for file in ["token", "namespace"] {
        std::fs::write(account.join(file), "md99").unwrap();
    }
    let socket = storage.cluster.home(&format!("{name}.sock"));
    let process = program(&[])
        .args(storage.driver_args(&socket))
        .args([
            "--controller",
            "--unlock-volumes",
            "--fence-lost-nodes",
            "--fence-after",
            "0",
        ])
        .env(
            "MD99_KUBERNETES_API",
            format!("http://{}", kubernetes.address),
        )
        .env("MD99_KUBERNETES_CREDENTIALS", account)
        .stderr(std::fs::File::create(storage.cluster.home(&format!("{name}.log"))).unwrap())
        .spawn();
    Driver::connect(storage.runtime.handle(), socket, Some(process.unwrap()))
}

fn encrypted(name: &str, key: &str) -> pb::CreateVolumeRequest {
    let request = request(
        name,
        block(Mode::SingleNodeWriter),
        &[("encrypted", "true"), ("ha", "true")],
    );
    pb::CreateVolumeRequest {
        secrets: map(&[("encryptionKey", key)]),
        ..request
    }
}

/// Creates the claim `db` with its PersistentVolume and its Secret, and attaches it to the node
/// that will be lost.
fn encrypted_claim_needs_its_secret(kubernetes: &Kubernetes, driver: &Driver) -> Claim {
    let without_secret = pb::CreateVolumeRequest {
        secrets: Map::new(),
        ..encrypted("db", KEY)
    };
    refused(
        driver.create(without_secret),
        Code::InvalidArgument,
        "needs a Secret with encryptionKey",
    );
    let claim = driver.create(encrypted("db", KEY)).unwrap();
    let annotations = json!({
        "volume.kubernetes.io/provisioner-deletion-secret-name": "key",
        "volume.kubernetes.io/provisioner-deletion-secret-namespace": "md99",
    });
    let spec = json!({
        "csi": {"driver": "csi.md99.io", "volumeHandle": "db"},
        "claimRef": {"namespace": "shop", "name": "data"},
    });
    kubernetes.apply(
        "/api/v1/persistentvolumes/db",
        json!({"metadata": {"annotations": annotations}, "spec": spec}),
    );
    refused(
        driver.attach(&claim, &node_id(LOST)),
        Code::FailedPrecondition,
        "md99/key does not exist",
    );
    // In base64, `YmJi` is `bbb`, and `YWFh` is `aaa`.
    kubernetes.apply(
        SECRET,
        json!({"data": {"encryptionKey": "YmJi".repeat(12)}}),
    );
    refused(
        driver.attach(&claim, &node_id(LOST)),
        Code::InvalidArgument,
        "does not open volume db",
    );
    kubernetes.apply(
        SECRET,
        json!({"data": {"encryptionKey": "YWFh".repeat(12)}}),
    );
    driver.attach(&claim, &node_id(LOST)).unwrap()
}

fn lost_node_is_fenced_and_its_pod_released(
    storage: &Storage,
    kubernetes: &Kubernetes,
    claim: &Claim,
) {
    // The restarted gateways may still be changing roles.
    let old_session = wait_until("a session that writes", || {
        let owner = storage.cluster.volume(&claim.id)["export"]
            .as_str()
            .unwrap()
            .to_owned();
        let disk = storage
            .log_in(&owner, claim, LOST, None)
            .map_err(|error| error.to_string())?;
        disk.write(7).map_err(|error| error.to_string())?;
        Ok(disk)
    });
    for (pod, claim) in [("db", "data"), ("other", "foreign")] {
        let spec =
            json!({"nodeName": LOST, "volumes": [{"persistentVolumeClaim": {"claimName": claim}}]});
        kubernetes.apply(
            &pod_path(pod),
            json!({"metadata": {"namespace": "shop", "name": pod}, "spec": spec}),
        );
    }
    kubernetes.apply(ATTACHMENT, attachment(LOST, "1"));
    let in_use = [
        "kubernetes.io/csi/csi.md99.io^db",
        "kubernetes.io/csi/other^db",
    ];
    kubernetes.apply(
        &node_path(LOST),
        json!({"status": {"volumesInUse": in_use}}),
    );
    report(kubernetes, LOST, "Unknown", "first");

    wait_for("the pod to be deleted", || {
        kubernetes.get(&pod_path("db")).is_null().then_some(())
    });
    assert!(
        old_session.write(9).is_err(),
        "the gateways fence the node before its pod is released"
    );
    wait_for("the attachment to be deleted", || {
        kubernetes.get(ATTACHMENT).is_null().then_some(())
    });
    let node = kubernetes.get(&node_path(LOST));
    assert_eq!(node["status"]["volumesInUse"], json!([in_use[1]]));
    assert_eq!(
        node["spec"]["taints"],
        json!([{"key": "csi.md99.io/fenced", "effect": "NoSchedule"}])
    );
    assert!(!kubernetes.get(&pod_path("other")).is_null());
    assert!(kubernetes.has_event("FencingNode") && kubernetes.has_event("NodeFenced"));
}

fn deleted_node_is_fenced_and_its_pod_with_a_finalizer_fails(kubernetes: &Kubernetes) {
    let metadata =
        json!({"namespace": "shop", "name": "job", "uid": "3", "finalizers": ["example.com/keep"]});
    let spec = json!({"nodeName": SURVIVOR, "volumes": [{"persistentVolumeClaim": {"claimName": "data"}}]});
    kubernetes.apply(
        &pod_path("job"),
        json!({"metadata": metadata, "spec": spec}),
    );
    kubernetes.apply(ATTACHMENT, attachment(SURVIVOR, "2"));
    kubernetes.remove(&node_path(SURVIVOR));
    wait_for("the attachment to be deleted", || {
        kubernetes.get(ATTACHMENT).is_null().then_some(())
    });
    assert_eq!(
        kubernetes.get(&pod_path("job"))["status"]["phase"],
        "Failed"
    );
}

#[test]
fn encrypted_claim_survives_restarted_gateways_and_a_lost_node() {
    let storage = Storage::two_gateways();
    let kubernetes = Kubernetes::start();
    for node in [LOST, SURVIVOR] {
        report(&kubernetes, node, "True", "first");
    }
    let driver = start_controller(&storage, &kubernetes, "first");
    let claim = encrypted_claim_needs_its_secret(&kubernetes, &driver);
    assert_eq!(storage.cluster.volume("db")["export"], LOST);
    storage.disk(&claim, LOST).write(7).unwrap();

    drop(driver);
    for gateway in [LOST, SURVIVOR] {
        storage.cluster.terminate(gateway);
    }
    for gateway in [LOST, SURVIVOR] {
        storage.cluster.start(gateway);
    }
    let driver = start_controller(&storage, &kubernetes, "second");
    for gateway in [LOST, SURVIVOR] {
        wait_until("the gateway to get the key", || {
            storage
                .log_in(gateway, &claim, LOST, None)
                .map(drop)
                .map_err(|error| error.to_string())
        });
    }

    lost_node_is_fenced_and_its_pod_released(&storage, &kubernetes, &claim);
    refused(
        driver.attach(&claim, &node_id(LOST)),
        Code::FailedPrecondition,
        "was fenced",
    );
    driver.attach(&claim, &node_id(SURVIVOR)).unwrap();
    assert_eq!(storage.cluster.volume("db")["export"], SURVIVOR);
    assert_eq!(storage.disk(&claim, SURVIVOR).read(), 7);
    report(&kubernetes, LOST, "True", "second");
    wait_for("the node to be reinstated", || {
        kubernetes.has_event("NodeReinstated").then_some(())
    });
    assert_eq!(
        kubernetes.get(&node_path(LOST))["spec"]["taints"],
        json!([])
    );

    let snapshot = driver.snapshot(&claim, "daily").unwrap().snapshot_id;
    let restore = |request: pb::CreateVolumeRequest| {
        driver.create(pb::CreateVolumeRequest {
            volume_content_source: from_snapshot(&snapshot),
            ..request
        })
    };
    refused(
        restore(request("copy", block(Mode::SingleNodeWriter), &[])),
        Code::InvalidArgument,
        "is encrypted",
    );
    refused(
        restore(encrypted("copy", &"b".repeat(32))),
        Code::InvalidArgument,
        "encryptionKey",
    );
    let copy = Claim {
        secrets: map(&[("encryptionKey", KEY)]),
        ..restore(encrypted("copy", KEY)).unwrap()
    };
    driver.attach(&copy, &node_id(LOST)).unwrap();
    driver.expand(&copy, 24).unwrap();
    assert_eq!(storage.disk(&copy, LOST).read(), 7);
    driver.detach(&copy, &node_id(LOST)).unwrap();
    driver.delete(&copy).unwrap();

    deleted_node_is_fenced_and_its_pod_with_a_finalizer_fails(&kubernetes);

    for log in ["first.log", "second.log"] {
        assert!(
            !std::fs::read_to_string(storage.cluster.home(log))
                .unwrap()
                .contains(KEY)
        );
    }
    assert!(!format!("{claim:?} {}", storage.cluster.volume("db")).contains(KEY));
}
