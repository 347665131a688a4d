//! The identity, controller and group controller services.

use cli_csi::pb::group_controller_client::GroupControllerClient;
use cli_csi::pb::identity_client::IdentityClient;
use proto::cluster::{ChapIdentity, ChapSecret};

use super::*;
use crate::encryption::shell;
use crate::live::browser::http;
use crate::snapshots::snapshot_names;

fn raw(name: &str, parameters: &[(&str, &str)]) -> pb::CreateVolumeRequest {
    request(name, block(Mode::SingleNodeWriter), parameters)
}

fn condition(driver: &Driver, claim: &Claim) -> Reply<pb::VolumeCondition> {
    let request = pb::ControllerGetVolumeRequest {
        volume_id: claim.id.clone(),
    };
    Ok(
        call!(driver, ControllerClient.controller_get_volume(request))?
            .status
            .unwrap()
            .volume_condition
            .unwrap(),
    )
}

fn snapshot_ids(driver: &Driver, request: pb::ListSnapshotsRequest) -> Vec<String> {
    let entries = call!(driver, ControllerClient.list_snapshots(request))
        .unwrap()
        .entries;
    entries
        .into_iter()
        .map(|entry| entry.snapshot.unwrap().snapshot_id)
        .collect()
}

#[test]
fn driver_identifies_itself() {
    let storage = Storage::unreachable();
    let driver = storage.controller();
    let info = call!(
        driver,
        IdentityClient.get_plugin_info(pb::GetPluginInfoRequest {})
    )
    .unwrap();
    assert_eq!(
        (&*info.name, &*info.vendor_version),
        ("csi.md99.io", env!("CARGO_PKG_VERSION"))
    );
    let endpoint = format!("unix://{}", driver.socket.display());
    storage.cluster.ok(&["csi-probe", "--endpoint", &endpoint]);
    storage.cluster.fails(
        &["csi-probe", "--endpoint", &format!("{endpoint}.missing")],
        1,
    );
}

#[test]
fn driver_stays_alive_while_the_api_is_unavailable() {
    let storage = Storage::unreachable();
    let driver = storage.controller();
    refused(driver.create(raw("late", &[])), Code::Unavailable, "");
    assert!(
        call!(driver, IdentityClient.probe(pb::ProbeRequest {})).is_ok(),
        "a restart would not help"
    );
}

#[test]
fn invalid_claims_are_refused_before_the_api_is_called() {
    let storage = Storage::unreachable();
    let driver = storage.controller();
    for parameter in [
        ("replica", "1"),
        ("stripes", "many"),
        ("protocol", "fc"),
        ("ha", "maybe"),
        ("class", "tape"),
        ("iops", "-1"),
    ] {
        refused(
            driver.create(raw("bad", &[parameter])),
            Code::InvalidArgument,
            parameter.0,
        );
    }
    refused(
        driver.create(raw("bad", &[("snapshotEvery", "1h")])),
        Code::InvalidArgument,
        "keep",
    );
    refused(
        driver.create(request("bad", file_system("vfat"), &[])),
        Code::InvalidArgument,
        "vfat",
    );
    let access_mode = Some(AccessMode {
        mode: Mode::MultiNodeMultiWriter.into(),
    });
    let shared = VolumeCapability {
        access_mode,
        ..file_system("xfs")
    };
    refused(
        driver.create(request("bad", shared, &[])),
        Code::InvalidArgument,
        "holds ext4",
    );
}

#[test]
fn claims_that_the_cluster_refuses_leave_nothing() {
    let storage = Storage::one_node();
    let driver = storage.controller();
    let restore = pb::CreateVolumeRequest {
        volume_content_source: from_snapshot("no@such"),
        ..raw("bad", &[])
    };
    refused(driver.create(restore), Code::NotFound, "");
    let huge = pb::CreateVolumeRequest {
        capacity_range: at_least(1 << 22),
        ..raw("bad", &[])
    };
    refused(driver.create(huge), Code::ResourceExhausted, "");
    assert_eq!(storage.volumes(), [""; 0]);
}

#[test]
fn parameters_reach_the_volume_and_its_claim_is_shown() {
    let storage = Storage::one_node();
    let driver = storage.controller();
    let parameters = [
        ("stripes", "2"),
        ("writeCache", "false"),
        ("iops", "5000"),
        ("writeBandwidth", "100Mi"),
        ("snapshotEvery", "1d"),
        ("keepDaily", "7"),
        ("csi.storage.k8s.io/pvc/name", "db"),
        ("csi.storage.k8s.io/pvc/namespace", "shop"),
        ("csi.storage.k8s.io/pv/name", "pvc-1"),
    ];
    let claim = driver.create(raw("pvc-1", &parameters)).unwrap();
    assert_eq!((&*claim.id, claim.capacity_bytes), ("pvc-1", 16 * MIB));
    let volume = storage.cluster.volume("pvc-1");
    assert_eq!(
        (
            volume["mirrors"].as_array().unwrap().len(),
            &volume["write_cache"]
        ),
        (2, &json!(false))
    );
    assert_eq!(
        volume["snapshots"]["schedule"]["plan"]["every_ms"],
        86_400_000
    );
    assert_eq!(volume["access"]["restricted"], true);
    assert_eq!(limits(&storage, &claim), [5000, 100 * MIB]);

    says(
        &storage
            .cluster
            .ok(&["list-volumes", "--label", "kubernetes.io/claim=db"]),
        &["CLAIM", "pvc-1", "shop/db"],
    );
    let url = format!(
        "http://{}/metrics",
        storage.cluster.part("node-1")["metrics"].as_str().unwrap()
    );
    wait_until("the claim's series", || {
        let text = http()
            .get(&url)
            .call()
            .unwrap()
            .body_mut()
            .read_to_string()
            .unwrap();
        let series = r#"md99_volume_claim_info{volume="pvc-1",claim_namespace="shop",claim="db""#;
        if text.contains(series) {
            Ok(())
        } else {
            Err(text)
        }
    });
}

/// The limits on IOPS and on the write bandwidth, from the API.
fn limits(storage: &Storage, claim: &Claim) -> [i64; 2] {
    let token = std::fs::read_to_string(storage.cluster.home("token")).unwrap();
    let request = http().get(format!("{}/api/v1/volumes/{}", storage.api_url, claim.id));
    let mut response = request
        .header("authorization", format!("Bearer {}", token.trim()))
        .call()
        .unwrap();
    let volume: Value =
        serde_json::from_str(&response.body_mut().read_to_string().unwrap()).unwrap();
    ["iops", "write_bandwidth"].map(|key| volume["limits"][key].as_i64().unwrap())
}

#[test]
fn attributes_class_changes_only_its_limits() {
    let storage = Storage::one_node();
    let driver = storage.controller();
    let claim = driver
        .create(raw(
            "limited",
            &[("iops", "5000"), ("writeBandwidth", "100Mi")],
        ))
        .unwrap();
    let modify = |parameter| {
        let request = pb::ControllerModifyVolumeRequest {
            volume_id: claim.id.clone(),
            mutable_parameters: map(&[parameter]),
        };
        call!(driver, ControllerClient.controller_modify_volume(request))
    };
    modify(("iops", "700")).unwrap();
    refused(modify(("stripes", "3")), Code::InvalidArgument, "stripes");
    assert_eq!(limits(&storage, &claim), [700, 100 * MIB]);
    modify(("writeBandwidth", "0")).unwrap();
    assert_eq!(limits(&storage, &claim), [700, 0]);
}

#[test]
fn volume_grows_while_attached_and_is_deleted_after_detaching() {
    let storage = Storage::one_node();
    let driver = storage.controller();
    let claim = &driver
        .create(raw(
            "growing",
            &[
                ("stripes", "2"),
                ("snapshotEvery", "1d"),
                ("keepDaily", "7"),
            ],
        ))
        .unwrap();
    // A scheduled snapshot must not prevent the deletion.
    wait_for("the first scheduled snapshot", || {
        snapshot_names(&storage.cluster, &claim.id).pop()
    });
    driver.attach(claim, &node_id("w1")).unwrap();
    let disk = storage.disk(claim, "w1");
    disk.write(1).unwrap();
    for mib in [24, 24, 20] {
        let grown = driver.expand(claim, mib).unwrap();
        assert_eq!(
            (grown.capacity_bytes, grown.node_expansion_required),
            (24 * MIB, true)
        );
    }
    assert_eq!(storage.cluster.volume(&claim.id)["size"], 24 * MIB);
    refused(driver.delete(claim), Code::FailedPrecondition, "");
    assert_eq!(storage.disk(claim, "w1").read(), 1);
    driver.detach(claim, &node_id("w1")).unwrap();
    for _ in 0..2 {
        driver.delete(claim).unwrap();
    }
    driver.detach(claim, &node_id("w1")).unwrap();
    refused(condition(&driver, claim), Code::NotFound, "");
    refused(driver.attach(claim, &node_id("w1")), Code::NotFound, "");
}

#[test]
fn capacity_follows_the_quota() {
    let storage = Storage::one_node();
    let driver = storage.controller();
    let capacity = || {
        let request = pb::GetCapacityRequest {
            parameters: map(&[("replicas", "1")]),
            ..Default::default()
        };
        call!(driver, ControllerClient.get_capacity(request))
            .unwrap()
            .available_capacity
    };
    assert!(capacity() > 200 * MIB);
    storage
        .cluster
        .ok(&["set-api-token", "kubernetes", "--quota", "200MiB"]);
    let claim = driver.create(raw("counted", &[])).unwrap();
    assert_eq!(capacity(), 184 * MIB);
    refused(driver.expand(&claim, 201), Code::ResourceExhausted, "quota");

    // The leader flattens the restored claim, which frees its deleted origin.
    let snapshot_id = driver.snapshot(&claim, "monday").unwrap().snapshot_id;
    let restore = pb::CreateVolumeRequest {
        volume_content_source: from_snapshot(&snapshot_id),
        ..raw("restored", &[])
    };
    let restored = driver.create(restore).unwrap();
    driver.delete_snapshot(&snapshot_id).unwrap();
    driver.delete(&claim).unwrap();
    wait_for("the origin to be freed", || {
        (capacity() == 184 * MIB).then_some(())
    });
    driver.delete(&restored).unwrap();
    assert_eq!(capacity(), 200 * MIB);
}

#[test]
fn concurrent_claims_are_listed_in_pages_and_leave_nothing() {
    let storage = Storage::one_node();
    let driver = storage.controller();
    let names: Vec<String> = (10..22).map(|number| format!("pvc-{number}")).collect();
    let claims = at_once(&names, |name| driver.create(raw(name, &[])).unwrap());
    assert_eq!(
        storage.cluster.volume("pvc-10")["mirrors"]
            .as_array()
            .unwrap()
            .len(),
        1,
        "a small claim has one mirror"
    );
    let mut listed = Vec::new();
    let mut starting_token = String::new();
    for _ in 0..3 {
        let request = pb::ListVolumesRequest {
            max_entries: 5,
            starting_token,
        };
        let page = call!(driver, ControllerClient.list_volumes(request)).unwrap();
        listed.extend(
            page.entries
                .into_iter()
                .map(|entry| entry.volume.unwrap().volume_id),
        );
        starting_token = page.next_token;
    }
    assert_eq!((listed, &*starting_token), (names, ""));
    at_once(&claims, |claim| driver.delete(claim).unwrap());
    assert_eq!(storage.volumes(), [""; 0]);
}

#[test]
fn snapshots_and_clones_keep_their_data_and_outlive_their_source() {
    let storage = Storage::one_node();
    let driver = storage.controller();
    let source = driver.attached(raw("source", &[]), "w1");
    // The node service does this when it stages the volume.
    storage
        .cluster
        .ok(&["set-volume", "source", "--remove-label", "csi/contents"]);
    let disk = storage.disk(&source, "w1");
    let copy = |name: &str, volume_content_source, mib| {
        driver.create(pb::CreateVolumeRequest {
            volume_content_source,
            capacity_range: at_least(mib),
            ..raw(name, &[])
        })
    };
    let first_byte = |claim: &Claim| {
        driver.attach(claim, &node_id("w2")).unwrap();
        let byte = storage.disk(claim, "w2").read();
        driver.detach(claim, &node_id("w2")).unwrap();
        byte
    };

    disk.write(1).unwrap();
    let snapshot = driver.snapshot(&source, "monday").unwrap();
    let id = &snapshot.snapshot_id;
    assert_eq!(
        (&**id, snapshot.ready_to_use, snapshot.size_bytes),
        ("source@monday", true, 16 * MIB)
    );
    disk.write(2).unwrap();
    assert_eq!(driver.snapshot(&source, "monday").unwrap(), snapshot);
    let clone = copy("clone", from_volume(&source.id), 16).unwrap();
    disk.write(3).unwrap();
    assert_eq!(
        copy("clone", from_volume(&source.id), 16).unwrap().id,
        clone.id
    );
    refused(driver.snapshot(&clone, "monday"), Code::AlreadyExists, "");
    assert_eq!(
        (first_byte(&clone), storage.label(&clone, "csi/contents")),
        (2, Value::Null)
    );
    assert_eq!(
        snapshot_ids(&driver, Default::default()),
        [&**id],
        "the clone's snapshot is not listed"
    );

    driver.detach(&source, &node_id("w1")).unwrap();
    driver.delete(&source).unwrap();
    refused(condition(&driver, &source), Code::NotFound, "");
    let restored = copy("restored", from_snapshot(id), 32).unwrap();
    assert_eq!(restored.capacity_bytes, 32 * MIB);
    for _ in 0..2 {
        driver.delete_snapshot(id).unwrap();
    }
    assert_eq!(storage.volumes(), ["clone", "restored"]);
    assert_eq!([&restored, &clone].map(first_byte), [1, 2]);

    let ids = group_snapshot_has_one_snapshot_of_each_volume(&driver, [&clone, &restored]);
    let member = copy("member", from_snapshot(&ids[1]), 32).unwrap();
    assert_eq!(first_byte(&member), 1);
    for _ in 0..2 {
        let request = pb::DeleteVolumeGroupSnapshotRequest {
            group_snapshot_id: "group".into(),
            snapshot_ids: ids.clone(),
        };
        call!(
            driver,
            GroupControllerClient.delete_volume_group_snapshot(request)
        )
        .unwrap();
    }
    assert_eq!(snapshot_ids(&driver, Default::default()), [""; 0]);
    for claim in [&restored, &clone, &member] {
        driver.delete(claim).unwrap();
    }
    storage
        .cluster
        .wait_status("no volume to be left", |status| {
            status["volumes"] == json!([])
        });
}

fn group_snapshot_has_one_snapshot_of_each_volume(
    driver: &Driver,
    claims: [&Claim; 2],
) -> Vec<String> {
    let create = |claims: &[&Claim]| {
        let source_volume_ids = claims.iter().map(|claim| claim.id.clone()).collect();
        let request = pb::CreateVolumeGroupSnapshotRequest {
            name: "group".into(),
            source_volume_ids,
            parameters: Map::new(),
        };
        call!(
            driver,
            GroupControllerClient.create_volume_group_snapshot(request)
        )
        .map(|it| it.group_snapshot.unwrap())
    };
    let group = create(&claims).unwrap();
    assert!(group.ready_to_use);
    assert_eq!(create(&claims).unwrap(), group);
    refused(create(&claims[..1]), Code::AlreadyExists, "");
    let ids: Vec<String> = group
        .snapshots
        .iter()
        .map(|snapshot| snapshot.snapshot_id.clone())
        .collect();
    assert_eq!(ids, claims.map(|claim| format!("{}@group", claim.id)));
    let request = pb::GetVolumeGroupSnapshotRequest {
        group_snapshot_id: "group".into(),
        snapshot_ids: ids.clone(),
    };
    let found = call!(
        driver,
        GroupControllerClient.get_volume_group_snapshot(request)
    )
    .unwrap();
    assert_eq!(found.group_snapshot, Some(group));
    let of_first = pb::ListSnapshotsRequest {
        source_volume_id: claims[0].id.clone(),
        ..Default::default()
    };
    assert_eq!(snapshot_ids(driver, of_first), ids[..1]);
    ids
}

#[test]
fn attachments_set_the_terms_of_access() {
    let storage = Storage::one_node();
    let driver = storage.controller();
    only_raw_block_has_several_writers(&storage, &driver);
    renamed_initiator_loses_its_former_entry(&storage, &driver);
    secret_is_required_at_login_and_stays_out_of_the_context(&storage, &driver);
    encrypted_volume_is_attached_cloned_and_reported_when_locked(&storage, &driver);
}

fn only_raw_block_has_several_writers(storage: &Storage, driver: &Driver) {
    let claim = driver.attached(
        request("shared", block(Mode::MultiNodeMultiWriter), &[]),
        "w1",
    );
    driver.attach(&claim, &node_id("w2")).unwrap();
    driver
        .attach(
            &Claim {
                is_read_only: true,
                ..claim.clone()
            },
            &node_id("w3"),
        )
        .unwrap();
    let [first, second, reader] = ["w1", "w2", "w3"].map(|node| storage.disk(&claim, node));
    first.write(1).unwrap();
    driver.detach(&claim, &node_id("w1")).unwrap();
    assert_eq!(second.read(), 1);
    second.write(2).unwrap();
    assert!(reader.write(3).is_err());
    assert_eq!(reader.read(), 2);
    refused(driver.attach(&claim, "not a node"), Code::NotFound, "");
}

fn renamed_initiator_loses_its_former_entry(storage: &Storage, driver: &Driver) {
    let [before, between, after] =
        ["before", "between", "after"].map(|name| format!("w9,{}", initiator_name(name)));
    let claim = driver.create(raw("renamed", &[])).unwrap();
    driver.attach(&claim, &before).unwrap();
    driver.attach(&claim, &between).unwrap();
    assert!(storage.log_in("gateway-1", &claim, "before", None).is_err());
    driver.detach(&claim, &node_id("other")).unwrap();
    storage.disk(&claim, "between").write(1).unwrap();
    driver.detach(&claim, &after).unwrap();
    driver.delete(&claim).unwrap();
}

fn secret_is_required_at_login_and_stays_out_of_the_context(storage: &Storage, driver: &Driver) {
    let secret = "0123456789abcdef";
    let secrets = map(&[("chapUser", "kubernetes"), ("chapSecret", secret)]);
    let claim = Claim {
        secrets,
        ..driver.create(raw("guarded", &[])).unwrap()
    };
    let claim = driver.attach(&claim, &node_id("w1")).unwrap();
    assert!(
        claim
            .publish_context
            .values()
            .all(|value| !value.contains(secret))
    );
    assert!(storage.log_in("gateway-1", &claim, "w1", None).is_err());
    let initiator = ChapIdentity {
        user: "kubernetes".into(),
        secret: ChapSecret::new(secret).unwrap(),
    };
    storage
        .log_in(
            "gateway-1",
            &claim,
            "w1",
            Some(Chap {
                initiator,
                target: None,
            }),
        )
        .unwrap()
        .write(1)
        .unwrap();
}

/// An admin provides this volume for a static PersistentVolume, and gives Kubernetes no key.
fn encrypted_volume_is_attached_cloned_and_reported_when_locked(
    storage: &Storage,
    driver: &Driver,
) {
    let script = r#"
        printf %s "$PASSPHRASE" >passphrase
        cluster create-volume safe --size 16MiB --replicas 1 --stripes 1 $cheap --passphrase-file passphrase
        cluster give-volume safe --to kubernetes"#;
    shell(&storage.cluster, script);
    let claim = Claim {
        id: "safe".into(),
        capability: Some(block(Mode::SingleNodeWriter)),
        ..Claim::default()
    };
    driver.attach(&claim, &node_id("w1")).unwrap();
    storage.disk(&claim, "w1").write(7).unwrap();
    assert!(
        storage.log_in("gateway-1", &claim, "w2", None).is_err(),
        "the first attachment restricts the volume"
    );
    driver.expand(&claim, 24).unwrap();

    let clone = pb::CreateVolumeRequest {
        volume_content_source: from_volume("safe"),
        capacity_range: at_least(24),
        ..raw("safe-clone", &[])
    };
    let clone = driver.create(clone).unwrap();
    // A worker's login fails until an admin unlocks the clone.
    _ = driver.attach(&clone, &node_id("w1"));
    wait_for("the clone to be reported as locked", || {
        Some(condition(driver, &clone).unwrap())
            .filter(|found| found.abnormal && found.message.contains("locked"))
    });
    shell(
        &storage.cluster,
        "cluster unlock-volume safe-clone --passphrase-file passphrase",
    );
    driver.attach(&clone, &node_id("w1")).unwrap();
    assert_eq!(storage.disk(&clone, "w1").read(), 7);
}

#[test]
fn claims_work_and_report_their_health_while_a_node_is_down() {
    let storage = Storage::new(TestCluster::three_nodes(&[]));
    let driver = storage.controller();
    let claim = driver
        .create(pb::CreateVolumeRequest {
            parameters: Map::new(),
            ..raw("db", &[])
        })
        .unwrap();
    assert_eq!(storage.cluster.volume("db")["replicas"], 3);
    driver.attach(&claim, &node_id("w1")).unwrap();
    storage.disk(&claim, "w1").write(1).unwrap();
    assert!(!condition(&driver, &claim).unwrap().abnormal);

    storage.cluster.kill("node-3");
    wait_for("the condition to name the node", || {
        condition(&driver, &claim)
            .ok()
            .filter(|found| found.abnormal && found.message.contains("node-3"))
    });
    driver.detach(&claim, &node_id("w1")).unwrap();
    driver.attach(&claim, &node_id("w2")).unwrap();
    assert_eq!(storage.disk(&claim, "w2").read(), 1);
    driver.snapshot(&claim, "degraded").unwrap();
    driver.expand(&claim, 24).unwrap();
    let second = driver.attached(raw("second", &[("replicas", "2")]), "w1");
    storage.disk(&second, "w1").write(2).unwrap();

    storage.cluster.start("node-3");
    wait_for("a normal condition", || {
        condition(&driver, &claim)
            .ok()
            .filter(|found| !found.abnormal)
    });
}
