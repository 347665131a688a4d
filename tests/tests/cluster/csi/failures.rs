//! Twelve ways in which other CSI drivers have failed. Each test names one, and cites a report of
//! it.

use std::time::Duration;

use super::worker::{NODE, Worker, can_run_workers};
use super::*;

fn ext4(name: &str) -> pb::CreateVolumeRequest {
    request(name, file_system("ext4"), &[])
}

/// Runs a test that needs a worker, or skips it.
fn with_worker(storage: fn() -> Storage, test: impl FnOnce(&mut Storage, &Driver, &mut Worker)) {
    if can_run_workers() {
        let mut storage = storage();
        let driver = storage.controller();
        let mut worker = Worker::boot(&storage);
        test(&mut storage, &driver, &mut worker);
    }
}

/// longhorn#14042
#[test]
fn existing_volume_is_never_formatted() {
    with_worker(Storage::one_node, |storage, driver, worker| {
        let formats = || worker.sh("grep -c ^mkfs $IMAGE/calls || true");
        let claim = driver.attached(ext4("db"), NODE);
        let disk = storage.disk(&claim, NODE);

        // Raft calls the volume blank, but it has data.
        disk.write(1).unwrap();
        refused(
            worker.stage(&claim),
            Code::FailedPrecondition,
            "not formatted",
        );
        assert_eq!((&*formats(), disk.read()), ("0", 1));
        disk.write(0).unwrap();

        // It is blank, but its reads fail.
        worker.sh("touch $STATE/unreadable");
        refused(worker.stage(&claim), Code::Internal, "cannot read");
        assert_eq!(formats(), "0");
        worker.sh("rm $STATE/unreadable");

        // Raft learns of the file system before any mount.
        worker.sh("touch $IMAGE/mount.fails");
        refused(worker.stage(&claim), Code::Internal, "mount fails");
        assert_eq!(
            (&*formats(), storage.label(&claim, "csi/contents")),
            ("1", Value::Null)
        );
        worker.sh("rm $IMAGE/mount.fails");
        worker.start_pod(&claim);
        worker.stop_pod(&claim);

        // It reads as zeroes, but raft knows that it was formatted.
        storage
            .runtime
            .block_on(disk.session.write_zeroes(0, 2048, false))
            .unwrap();
        refused(
            worker.stage(&claim),
            Code::FailedPrecondition,
            "not formatted",
        );
        assert_eq!(formats(), "1");
    });
}

/// rook#1507
#[test]
fn lost_worker_cannot_keep_writing() {
    let storage = Storage::two_gateways();
    let driver = storage.controller();
    let claim = driver.attached(
        request("db", block(Mode::SingleNodeWriter), &[("ha", "true")]),
        "lost",
    );
    let gateways = ["gateway-1", "gateway-2"];
    let paths = gateways.map(|gateway| storage.log_in(gateway, &claim, "lost", None).unwrap());
    for path in &paths {
        path.write(1).unwrap();
    }
    // No node service runs, so the fence cannot depend on the worker.
    driver.detach(&claim, &node_id("lost")).unwrap();
    for (path, gateway) in paths.iter().zip(gateways) {
        assert!(path.write(2).is_err());
        assert!(storage.log_in(gateway, &claim, "lost", None).is_err());
    }
    driver.attach(&claim, &node_id("next")).unwrap();
    let next = storage.disk(&claim, "next");
    assert_eq!(next.read(), 1);

    // A frozen owner cannot enforce the change. The call succeeds only once its partner has fenced
    // it.
    let owner = storage.cluster.volume("db")["export"]
        .as_str()
        .unwrap()
        .to_owned();
    storage.cluster.signal(&owner, "STOP");
    wait_until("the detachment", || {
        driver
            .detach(&claim, &node_id("next"))
            .map_err(|status| status.to_string())
    });
    assert_ne!(storage.cluster.volume("db")["export"], owner);
    storage.cluster.signal(&owner, "CONT");
    assert!(next.write(3).is_err());
    driver.attach(&claim, &node_id("last")).unwrap();
    assert_eq!(storage.disk(&claim, "last").read(), 1);
}

/// ceph-csi#740
#[test]
fn multi_attach_after_node_loss_is_refused_atomically() {
    let storage = Storage::one_node();
    // Separate processes share no lock, as after a change of the sidecars' leader.
    let rivals = ["w1", "w2", "w3"].map(|node| (storage.controller(), node));
    let claim = rivals[0].0.create(ext4("db")).unwrap();
    for _ in 0..3 {
        let replies = at_once(&rivals, |(driver, node)| {
            driver.attach(&claim, &node_id(node))
        });
        let (driver, winner) = &rivals[replies
            .iter()
            .position(Result::is_ok)
            .expect("one is attached")];
        for (reply, (_, node)) in replies
            .into_iter()
            .zip(&rivals)
            .filter(|(_, (_, node))| node != winner)
        {
            refused(reply, Code::FailedPrecondition, "");
            assert!(storage.log_in("gateway-1", &claim, node, None).is_err());
        }
        driver.attach(&claim, &node_id(winner)).unwrap();
        storage.disk(&claim, winner).write(1).unwrap();
        driver.detach(&claim, &node_id(winner)).unwrap();
    }
}

/// ceph-csi#1929
#[test]
fn plugin_restart_does_not_break_io() {
    with_worker(Storage::one_node, |storage, driver, worker| {
        let claim = driver.attached(ext4("db"), NODE);
        worker.start_pod(&claim);
        worker.kill_driver();
        worker.sh("head -c 1M /dev/urandom >data; dd if=data of=pods/db/file bs=1M oflag=direct conv=fsync");
        worker.start_driver(storage);
        worker.start_pod(&claim);
        assert_eq!(worker.sh("grep -c -e --login $STATE/calls"), "1");
        assert!(!worker.is_abnormal(&claim));
        worker.stop_pod(&claim);
        assert_eq!(worker.sessions(), 0);
        worker.start_pod(&claim);
        worker.sh("cmp data pods/db/file");
    });
}

/// democratic-csi#559
#[test]
fn stale_mounts_are_not_trusted_or_stacked() {
    with_worker(Storage::one_node, |_, driver, worker| {
        let mount = MountVolume {
            fs_type: "ext4".into(),
            mount_flags: vec!["errors=remount-ro".into()],
        };
        let capability = capability(AccessType::Mount(mount), Mode::SingleNodeWriter);
        let claim = driver.attached(request("db", capability, &[]), NODE);
        worker
            .sh("for path in staging/db pods/db; do mkdir $path; mount -t tmpfs stale $path; done");
        for _ in 0..2 {
            worker.start_pod(&claim);
            let device = worker.sh("cat $STATE/session1/loop");
            assert_eq!(
                [worker.mounts("staging/db"), worker.mounts("pods/db")].concat(),
                [&*device; 2]
            );
        }

        worker.sh("echo test >/sys/fs/ext4/$(basename $(<$STATE/session1/loop))/trigger_fs_error");
        assert!(worker.is_abnormal(&claim));
        refused(worker.stage(&claim), Code::FailedPrecondition, "read-only");
        worker.unpublish(&claim).unwrap();
        refused(
            worker.publish(&claim),
            Code::FailedPrecondition,
            "read-only",
        );
        worker.start_pod(&claim);
        worker.sh("touch pods/db/file");
        assert_eq!(worker.mounts("staging/db").len(), 1);
    });
}

/// ceph-csi#4762
#[test]
fn pod_never_writes_to_the_root_disk() {
    with_worker(Storage::one_node, |_, driver, worker| {
        let [claim, other] = ["db", "other"].map(|name| driver.attached(ext4(name), NODE));
        for claim in [&claim, &other] {
            worker.stage(claim).unwrap();
        }
        for change in ["umount staging/db", "mount --bind staging/other staging/db"] {
            worker.sh(change);
            refused(worker.publish(&claim), Code::FailedPrecondition, "");
            assert_eq!(worker.mounts("pods/db"), [""; 0]);
        }
    });
}

/// longhorn#1210
#[test]
fn disk_that_multipathd_claims_is_used_through_its_map() {
    with_worker(Storage::one_node, |_, driver, worker| {
        worker.sh("touch $STATE/greedy");
        let claim = driver.attached(ext4("db"), NODE);
        worker.start_pod(&claim);
        assert_eq!(
            worker.mounts("pods/db"),
            [worker.sh("echo /dev/$(ls $STATE/maps)")]
        );
        worker.stop_pod(&claim);
        assert_eq!((worker.sessions(), &*worker.sh("ls $STATE/maps")), (0, ""));
    });
}

/// kubernetes#59946
#[test]
fn wrong_device_is_never_used() {
    with_worker(Storage::one_node, |storage, driver, worker| {
        // The worker keeps its disk while the target's name passes to a new volume.
        let raw = || request("db", block(Mode::SingleNodeWriter), &[]);
        let old = driver.attached(raw(), NODE);
        worker.start_pod(&old);
        driver.detach(&old, &node_id(NODE)).unwrap();
        driver.delete(&old).unwrap();
        let new = driver.attached(raw(), NODE);
        refused(worker.publish(&new), Code::FailedPrecondition, "not staged");
        refused(
            worker.stage(&new),
            Code::FailedPrecondition,
            "another volume",
        );
        worker.unpublish(&old).unwrap();
        worker.start_pod(&new);
        worker.sh("printf '\\7' | dd of=pods/db bs=512 conv=sync,fsync oflag=direct");
        assert_eq!(storage.disk(&new, NODE).identified().read(), 7);
        worker.stop_pod(&new);

        // Without the API, only the disk's serial number shows that the old attachment leads to the
        // new volume.
        storage.stop_api();
        refused(
            worker.stage(&old),
            Code::Unavailable,
            "does not have the volume's id",
        );
        assert_eq!(
            (worker.sessions(), worker.mounts("staging/db/device").len()),
            (0, 0)
        );
    });
}

/// democratic-csi#536
#[test]
fn unstaging_neither_hangs_nor_leaks_sessions() {
    with_worker(Storage::two_gateways, |storage, driver, worker| {
        let claim = driver.attached(request("db", file_system("ext4"), &[("ha", "true")]), NODE);
        let neighbour = driver.attached(ext4("db2"), NODE);
        for claim in [&claim, &neighbour] {
            worker.stage(claim).unwrap();
        }
        // Neither a mount nor the API leads to the sessions, and all paths are dead.
        worker.sh("umount staging/db");
        storage.stop_api();
        worker.sh("echo FAILED | tee /sys/class/iscsi_session/session[12]/state");
        worker.unstage(&claim).unwrap();
        assert_eq!(
            worker.sh("cat /sys/class/iscsi_session/*/targetname"),
            client::iscsi::iqn("db2")
        );
        assert_eq!(worker.sh("ls /etc/iscsi/nodes"), client::iscsi::iqn("db2"));
        let steps = worker
            .sh("grep -oE 'disablequeueing|multipath -f|--logout' $STATE/calls | uniq | xargs");
        assert_eq!(steps, "disablequeueing multipath -f --logout");
    });
}

/// trident#273
#[test]
fn long_names_and_retries_make_one_volume_each() {
    let storage = Storage::one_node();
    let drivers = [storage.controller(), storage.controller()];
    let [name, similar] = ["a", "b"].map(|end| "x".repeat(127) + end);
    // The provisioner gives up on its first attempt, and repeats it at any controller.
    let mut client = ControllerClient::new(drivers[0].channel.clone());
    let abandoned = async {
        tokio::time::timeout(Duration::from_millis(20), client.create_volume(ext4(&name))).await
    };
    _ = storage.runtime.block_on(abandoned);
    let claims = at_once(&drivers, |driver| driver.create(ext4(&name)).unwrap());
    assert_eq!(storage.volumes(), [&*claims[0].id]);
    assert_eq!(
        (&claims[1].id, storage.label(&claims[0], "csi/name")),
        (&claims[0].id, json!(name))
    );

    let driver = &drivers[0];
    assert_ne!(driver.create(ext4(&similar)).unwrap().id, claims[0].id);
    refused(
        driver.create(pb::CreateVolumeRequest {
            capacity_range: at_least(32),
            ..ext4(&name)
        }),
        Code::AlreadyExists,
        "",
    );
    let [first, again, other] =
        [&name, &name, &similar].map(|name| driver.snapshot(&claims[0], name).unwrap());
    assert!(first == again && first.snapshot_id != other.snapshot_id);
}

/// open-iscsi#48
#[test]
fn host_tools_are_used_and_duplicate_initiator_names_refused() {
    with_worker(Storage::one_node, |_, driver, worker| {
        // The container has an iscsiadm of its own, which fails, and no initiator name.
        let claim = driver.attached(ext4("db"), NODE);
        worker.start_pod(&claim);
        worker.stop_pod(&claim);
        assert!(!worker.sh("cat $IMAGE/calls").contains("iscsiadm"));
        says(&worker.sh("cat $STATE/calls"), &["--login", "--logout"]);

        // A worker that was cloned from the same image could use this one's volumes, and end its
        // sessions.
        let twin = format!("twin,{}", initiator_name(NODE));
        for claim in [claim, driver.create(ext4("other")).unwrap()] {
            refused(
                driver.attach(&claim, &twin),
                Code::FailedPrecondition,
                &initiator_name(NODE),
            );
        }
    });
}

/// dell/csm#2002 and democratic-csi#191
#[test]
fn growth_awaits_every_path_and_xfs_clones_mount() {
    with_worker(Storage::two_gateways, |_, driver, worker| {
        let xfs = |name, mib| pb::CreateVolumeRequest {
            capacity_range: at_least(mib),
            ..request(name, file_system("xfs"), &[("ha", "true")])
        };
        let claim = driver.attached(xfs("db", 300), NODE);
        worker.start_pod(&claim);
        let before = worker.bytes(&claim).total;
        driver.expand(&claim, 340).unwrap();
        worker.sh("touch $STATE/session2/keeps-size");
        refused(
            worker.expand(&claim, 340),
            Code::Unavailable,
            "each must have",
        );
        assert_eq!(worker.bytes(&claim).total, before);
        assert!(!worker.sh("cat $STATE/calls").contains("resize"));
        worker.sh("rm $STATE/session2/keeps-size");
        assert_eq!(worker.expand(&claim, 340).unwrap(), 340 * MIB);
        assert_eq!(worker.bytes(&claim).total, before + 40 * MIB);

        // The clone has the UUID of a mounted file system, and is larger than its contents.
        worker.sh("echo data >pods/db/file; sync -f pods/db");
        let mut clone = pb::CreateVolumeRequest {
            volume_content_source: from_volume("db"),
            ..xfs("clone", 380)
        };
        clone.parameters.remove("ha");
        let clone = driver.attached(clone, NODE);
        worker.start_pod(&clone);
        assert_eq!(worker.sh("cat pods/clone/file"), "data");
        assert_eq!(worker.bytes(&clone).total, before + 80 * MIB);
    });
}
