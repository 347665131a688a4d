//! The controller's part of ReadWriteMany file system claims. No NFS server runs here.

use super::*;

fn shared(name: &str) -> pb::CreateVolumeRequest {
    let files = AccessType::Mount(MountVolume::default());
    request(name, capability(files, Mode::MultiNodeMultiWriter), &[])
}

fn share(storage: &Storage, name: &str) -> Value {
    let list = storage.cluster.json(&["list-shares", "--json"]);
    let mut shares = list["shares"].as_array().unwrap().iter();
    shares.find(|it| it["name"] == name).unwrap().clone()
}

/// Does what the node service of the worker that was attached last does before it mounts.
fn admit(storage: &Storage, claim: &Claim, address: &str) {
    let cluster = &storage.cluster;
    let volume = cluster.volume(&claim.id);
    let mut labels = volume["labels"].as_object().unwrap().iter();
    let (key, _) = labels
        .find(|(_, value)| **value == "not-yet-mounted")
        .unwrap();
    cluster.ok(&[
        "set-volume",
        &claim.id,
        "--label",
        &format!("{key}={address}"),
    ]);
    cluster.ok(&["set-share", &claim.id, "--allow", address]);
}

#[test]
fn share_keeps_its_owner_and_a_detachment_revokes_only_that_worker() {
    let storage = Storage::two_gateways();
    let driver = storage.controller();
    let claim = driver.attached(shared("media"), "w1");
    assert_eq!(claim.capacity_bytes, 64 * MIB);
    assert_eq!(claim.publish_context["addresses"].split(' ').count(), 2);
    let first = share(&storage, "media");
    assert_eq!(first["allow"], json!([]));
    assert_eq!(first["trust_root"], true);
    admit(&storage, &claim, "127.0.0.11");
    let partner = first["partner"].as_str().unwrap();
    driver.attach(&claim, &node_id(partner)).unwrap();
    assert_eq!(share(&storage, "media")["owner"], first["owner"]);
    admit(&storage, &claim, "127.0.0.12");
    // This worker has taken the address of another.
    driver.attach(&claim, &node_id("w3")).unwrap();
    admit(&storage, &claim, "127.0.0.12");

    driver.create(shared("media")).unwrap();
    assert!(!driver.expand(&claim, 96).unwrap().node_expansion_required);
    for node in ["w1", partner] {
        driver.attach(&claim, &node_id(node)).unwrap();
        driver.detach(&claim, &node_id(node)).unwrap();
        assert_eq!(share(&storage, "media")["allow"], json!(["127.0.0.12/32"]));
    }
    refused(driver.delete(&claim), Code::FailedPrecondition, "attached");
    driver.detach(&claim, "").unwrap();
    assert_eq!(share(&storage, "media")["allow"], json!([]));
    driver.delete(&claim).unwrap();
}

#[test]
fn shares_and_block_volumes_never_stand_in_for_each_other() {
    let storage = Storage::one_node();
    let driver = storage.controller();
    let single = |name: &str| request(name, file_system("ext4"), &[]);
    let copy = |source: &str, request: pb::CreateVolumeRequest| {
        driver.create(pb::CreateVolumeRequest {
            volume_content_source: from_volume(source),
            ..request
        })
    };
    let media = driver.create(shared("media")).unwrap();
    let mut db = driver.create(single("db")).unwrap();
    db.capability.clone_from(&media.capability);
    refused(
        driver.attach(&db, &node_id("w1")),
        Code::FailedPrecondition,
        "would corrupt",
    );
    refused(
        driver.create(single("media")),
        Code::AlreadyExists,
        "access mode",
    );
    for (source, request, cause) in [
        ("db", shared("a"), "is not a share"),
        ("media", single("b"), "is a share"),
        ("media", shared("c"), "no pod had used it"),
    ] {
        refused(copy(source, request), Code::InvalidArgument, cause);
    }
    driver.attach(&media, &node_id("w1")).unwrap();
    admit(&storage, &media, "127.0.0.11");
    copy("media", shared("copy")).unwrap();
    assert_eq!(share(&storage, "copy")["allow"], json!([]));
    assert_eq!(share(&storage, "copy")["read_only"], false);

    let files = AccessType::Mount(MountVolume::default());
    let readers = request("readers", capability(files, Mode::MultiNodeReaderOnly), &[]);
    copy("media", readers.clone()).unwrap();
    let repeated = copy("media", readers).unwrap();
    assert_eq!(share(&storage, "readers")["read_only"], true);
    driver.attach(&repeated, &node_id("w1")).unwrap();
}
