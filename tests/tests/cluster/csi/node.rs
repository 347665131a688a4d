//! The node service. The steps share a cluster and a worker, to save time.

use cli_csi::pb::node_client::NodeClient;

use super::worker::{NODE, Worker, can_run_workers};
use super::*;

#[test]
fn volumes_are_staged_published_measured_and_removed() {
    if !can_run_workers() {
        return;
    }
    let storage = Storage::two_gateways();
    let driver = storage.controller();
    let worker = Worker::boot(&storage);
    let info = call!(
        worker.driver,
        NodeClient.node_get_info(pb::NodeGetInfoRequest {})
    )
    .unwrap();
    assert_eq!(info.node_id, node_id(NODE));
    file_system_has_its_flags_and_reports_its_usage(&driver, &worker);
    raw_block_uses_its_secret_and_grows(&storage, &driver, &worker);
    read_only_raw_block_refuses_writes(&driver, &worker);
    snapshot_of_a_mounted_claim_mounts_read_only(&driver, &worker);
    ext4_errors_are_reported_and_repaired(&driver, &worker);
    mount_that_the_host_cannot_see_is_refused(&driver, &worker);
    super::specification::node_calls_have_the_specified_codes(&driver, &worker);
    read_only_etc_needs_the_hosts_multipath_settings(&driver, &worker);
    two_gateways_give_one_device(&driver, &worker);
    assert_eq!(worker.sessions(), 0);
    assert_eq!(
        worker.sh("find pods staging /etc/iscsi/nodes ! -type d; ls pods"),
        ""
    );
}

fn file_system_has_its_flags_and_reports_its_usage(driver: &Driver, worker: &Worker) {
    let mount = MountVolume {
        fs_type: String::new(),
        mount_flags: vec!["noatime".into()],
    };
    let claim = driver.attached(
        request(
            "files",
            capability(AccessType::Mount(mount), Mode::SingleNodeWriter),
            &[],
        ),
        NODE,
    );
    worker.start_pod(&claim);
    says(
        &worker.sh("findmnt -n -o FSTYPE,OPTIONS pods/files"),
        &["ext4", "noatime"],
    );
    let before = worker.bytes(&claim);
    worker.sh("head -c 1M /dev/zero >pods/files/file; sync pods/files/file");
    let after = worker.bytes(&claim);
    assert!(
        (MIB..2 * MIB).contains(&(after.used - before.used)),
        "{before:?}, {after:?}"
    );
    assert!(
        after.available < before.available && after.total <= 16 * MIB,
        "{before:?}, {after:?}"
    );
    let usage = worker.stats(&claim).unwrap().usage;
    assert!(
        usage
            .iter()
            .any(|it| it.unit() == pb::volume_usage::Unit::Inodes && it.used > 0),
        "{usage:?}"
    );

    assert!(!worker.is_abnormal(&claim));
    worker.sh("echo FAILED | tee /sys/class/iscsi_session/*/state");
    assert!(worker.is_abnormal(&claim));
    worker.sh("echo LOGGED_IN | tee /sys/class/iscsi_session/*/state");

    worker.unpublish(&claim).unwrap();
    refused(worker.stats(&claim), Code::NotFound, "");
    worker
        .publish(&Claim {
            is_read_only: true,
            ..claim.clone()
        })
        .unwrap();
    says(
        &worker.sh("test -s pods/files/file; touch pods/files/other 2>&1 || true"),
        &["Read-only"],
    );
    for _ in 0..2 {
        worker.stop_pod(&claim);
    }
}

fn read_only_raw_block_refuses_writes(driver: &Driver, worker: &Worker) {
    let writer = driver.attached(request("shown", block(Mode::SingleNodeWriter), &[]), NODE);
    let reader = Claim {
        is_read_only: true,
        ..writer.clone()
    };
    let write_and_read = |word: &str| {
        worker.sh(&format!(
            r"echo {word} | dd of=pods/shown bs=4k conv=sync,nocreat oflag=direct || true
              dd if=pods/shown bs=4k count=1 iflag=direct | tr -d '\0'"
        ))
    };
    let second_pod = |claim: &Claim| {
        let publishing = pb::NodePublishVolumeRequest {
            target_path: worker.path("pods", claim) + "-2",
            ..worker.publishing(claim)
        };
        call!(worker.driver, NodeClient.node_publish_volume(publishing))
    };
    worker.start_pod(&writer);
    refused(second_pod(&reader), Code::FailedPrecondition, "writable");
    assert_eq!(write_and_read("first"), "first");

    worker.unpublish(&writer).unwrap();
    worker.publish(&reader).unwrap();
    refused(second_pod(&writer), Code::FailedPrecondition, "read-only");
    assert_eq!(write_and_read("second"), "first");

    worker.unpublish(&reader).unwrap();
    worker.publish(&writer).unwrap();
    assert_eq!(write_and_read("third"), "third");
    worker.stop_pod(&writer);
}

fn raw_block_uses_its_secret_and_grows(storage: &Storage, driver: &Driver, worker: &Worker) {
    let secrets = map(&[
        ("chapUser", "kubernetes"),
        ("chapSecret", "0123456789abcdef"),
    ]);
    let claim = Claim {
        secrets,
        ..driver
            .create(request("raw", block(Mode::SingleNodeWriter), &[]))
            .unwrap()
    };
    let claim = driver.attach(&claim, &node_id(NODE)).unwrap();
    worker.start_pod(&claim);
    assert_eq!(
        storage.label(&claim, "csi/contents"),
        Value::Null,
        "a pod may write anything to it"
    );
    assert!(
        !worker.sh("cat $STATE/calls").contains("0123456789abcdef"),
        "every user can read arguments"
    );
    driver.expand(&claim, 24).unwrap();
    assert_eq!(worker.expand(&claim, 24).unwrap(), 24 * MIB);
    assert_eq!(worker.bytes(&claim).total, 24 * MIB);
    worker.sh("test -b pods/raw; dd if=/dev/zero of=pods/raw bs=1M seek=23 count=1 oflag=direct");
    worker.stop_pod(&claim);
}

fn snapshot_of_a_mounted_claim_mounts_read_only(driver: &Driver, worker: &Worker) {
    let claim = driver.attached(request("live", file_system("ext4"), &[]), NODE);
    worker.start_pod(&claim);
    // After `fsync`, only the journal has the file's metadata.
    worker.sh("echo data >pods/live/file; sync pods/live/file pods/live");
    let volume_content_source =
        from_snapshot(&driver.snapshot(&claim, "monday").unwrap().snapshot_id);
    worker.stop_pod(&claim);
    let access_mode = Some(AccessMode {
        mode: Mode::MultiNodeReaderOnly.into(),
    });
    let reader = request(
        "copy",
        VolumeCapability {
            access_mode,
            ..file_system("ext4")
        },
        &[],
    );
    let copy = driver.attached(
        pb::CreateVolumeRequest {
            volume_content_source,
            ..reader
        },
        NODE,
    );
    refused(
        driver.attach(&copy, &node_id("w2")),
        Code::Unavailable,
        "replays its journal",
    );
    let read = |copy: &Claim| {
        worker.start_pod(copy);
        says(
            &worker.sh("cat pods/copy/file; touch pods/copy/other 2>&1 || true"),
            &["data", "Read-only"],
        );
    };
    let is_read_only = |node| {
        driver
            .attach(&copy, &node_id(node))
            .unwrap()
            .publish_context["readOnly"]
            == "true"
    };
    read(&copy);
    assert_eq!([NODE, "w2"].map(is_read_only), [false, true]);
    worker.stop_pod(&copy);

    // A later reader cannot write, and finds a clean journal.
    driver.detach(&copy, &node_id(NODE)).unwrap();
    assert!(is_read_only(NODE));
    let copy = driver.attach(&copy, &node_id(NODE)).unwrap();
    read(&copy);
    worker.stop_pod(&copy);
}

fn ext4_errors_are_reported_and_repaired(driver: &Driver, worker: &Worker) {
    let mount = MountVolume {
        fs_type: "ext4".into(),
        mount_flags: vec!["errors=continue".into()],
    };
    let claim = driver.attached(
        request(
            "hurt",
            capability(AccessType::Mount(mount), Mode::SingleNodeWriter),
            &[],
        ),
        NODE,
    );
    worker.start_pod(&claim);
    worker
        .sh("echo test >/sys/fs/ext4/$(basename $(findmnt -no SOURCE pods/hurt))/trigger_fs_error");
    wait_for("an abnormal condition", || {
        worker.is_abnormal(&claim).then_some(())
    });
    worker.stop_pod(&claim);
    worker.start_pod(&claim);
    assert!(!worker.is_abnormal(&claim));
    worker.stop_pod(&claim);
}

fn mount_that_the_host_cannot_see_is_refused(driver: &Driver, worker: &Worker) {
    // Only the container has mounts under its own /etc/iscsi.
    let claim = driver.attached(request("hidden", file_system("ext4"), &[]), NODE);
    let staging = pb::NodeStageVolumeRequest {
        staging_target_path: "/etc/iscsi/staging".into(),
        ..worker.staging(&claim)
    };
    refused(
        call!(worker.driver, NodeClient.node_stage_volume(staging)),
        Code::FailedPrecondition,
        "node.kubeletDir",
    );
    assert_eq!(worker.sessions(), 0);
    worker.stage(&claim).unwrap();
    let publishing = pb::NodePublishVolumeRequest {
        target_path: "/etc/iscsi/pod".into(),
        ..worker.publishing(&claim)
    };
    refused(
        call!(worker.driver, NodeClient.node_publish_volume(publishing)),
        Code::FailedPrecondition,
        "cannot see",
    );
    worker.unstage(&claim).unwrap();
}

fn read_only_etc_needs_the_hosts_multipath_settings(driver: &Driver, worker: &Worker) {
    let claim = driver.attached(
        request("sealed", file_system("ext4"), &[("ha", "true")]),
        NODE,
    );
    worker.sh("mkdir -p /etc/multipath; mount -t tmpfs -o ro sealed /etc/multipath");
    refused(
        worker.stage(&claim),
        Code::Unavailable,
        "no settings for md99",
    );
    worker.sh(r#"echo '  vendor "md99"' >$STATE/multipath.conf"#);
    worker.stage(&claim).unwrap();
    worker.unstage(&claim).unwrap();
    worker.sh("umount /etc/multipath");
}

fn two_gateways_give_one_device(driver: &Driver, worker: &Worker) {
    let claim = driver.attached(
        request("pair", file_system("ext4"), &[("ha", "true")]),
        NODE,
    );
    worker.start_pod(&claim);
    assert_eq!(
        worker.sh("ls /sys/class/iscsi_session/*/device/*/*/block/*/holders/*/dev | wc -l"),
        "2"
    );
    assert_eq!(
        worker.mounts("pods/pair"),
        [worker.sh("echo /dev/$(ls $STATE/maps)")]
    );
    worker.stop_pod(&claim);
    assert_eq!(worker.sh("ls $STATE/maps"), "");
}
