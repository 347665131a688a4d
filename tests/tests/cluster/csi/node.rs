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
    let (driver, worker) = (storage.controller(), Worker::boot(&storage));
    let info = call!(worker.driver, NodeClient.node_get_info(pb::NodeGetInfoRequest {})).unwrap();
    assert_eq!(info.node_id, node_id(NODE));
    file_system_has_its_flags_and_reports_its_usage(&driver, &worker);
    raw_block_uses_its_secret_and_grows(&storage, &driver, &worker);
    two_gateways_give_one_device(&driver, &worker);
    assert_eq!(worker.sessions(), 0);
    assert_eq!(worker.sh("find pods staging /etc/iscsi/nodes ! -type d; ls pods"), "");
}

fn file_system_has_its_flags_and_reports_its_usage(driver: &Driver, worker: &Worker) {
    let mount = MountVolume { fs_type: String::new(), mount_flags: vec!["noatime".into()] };
    let claim =
        driver.attached(request("files", capability(AccessType::Mount(mount), Mode::SingleNodeWriter), &[]), NODE);
    worker.start_pod(&claim);
    says(&worker.sh("findmnt -n -o FSTYPE,OPTIONS pods/files"), &["ext4", "noatime"]);
    let before = worker.bytes(&claim);
    worker.sh("head -c 1M /dev/zero >pods/files/file; sync pods/files/file");
    let after = worker.bytes(&claim);
    assert!((MIB..2 * MIB).contains(&(after.used - before.used)), "{before:?}, {after:?}");
    assert!(after.available < before.available && after.total <= 16 * MIB, "{before:?}, {after:?}");
    let usage = worker.stats(&claim).unwrap().usage;
    assert!(usage.iter().any(|it| it.unit() == pb::volume_usage::Unit::Inodes && it.used > 0), "{usage:?}");

    assert!(!worker.is_abnormal(&claim));
    worker.sh("echo FAILED | tee /sys/class/iscsi_session/*/state");
    assert!(worker.is_abnormal(&claim));
    worker.sh("echo LOGGED_IN | tee /sys/class/iscsi_session/*/state");

    worker.unpublish(&claim).unwrap();
    refused(worker.stats(&claim), Code::NotFound, "");
    worker.publish(&Claim { is_read_only: true, ..claim.clone() }).unwrap();
    says(&worker.sh("test -s pods/files/file; touch pods/files/other 2>&1 || true"), &["Read-only"]);
    for _ in 0..2 {
        worker.stop_pod(&claim);
    }
}

fn raw_block_uses_its_secret_and_grows(storage: &Storage, driver: &Driver, worker: &Worker) {
    let secrets = map(&[("chapUser", "kubernetes"), ("chapSecret", "0123456789abcdef")]);
    let claim = Claim { secrets, ..driver.create(request("raw", block(Mode::SingleNodeWriter), &[])).unwrap() };
    let claim = driver.attach(&claim, &node_id(NODE)).unwrap();
    worker.start_pod(&claim);
    assert_eq!(storage.label(&claim, "csi/contents"), Value::Null, "a pod may write anything to it");
    assert!(!worker.sh("cat $STATE/calls").contains("0123456789abcdef"), "every user can read arguments");
    driver.expand(&claim, 24).unwrap();
    assert_eq!(worker.expand(&claim, 24).unwrap(), 24 * MIB);
    assert_eq!(worker.bytes(&claim).total, 24 * MIB);
    worker.sh("test -b pods/raw; dd if=/dev/zero of=pods/raw bs=1M seek=23 count=1 oflag=direct");
    worker.stop_pod(&claim);
}

fn two_gateways_give_one_device(driver: &Driver, worker: &Worker) {
    let claim = driver.attached(request("pair", file_system("ext4"), &[("ha", "true")]), NODE);
    worker.start_pod(&claim);
    assert_eq!(worker.sh("ls /sys/class/iscsi_session/*/device/*/*/block/*/holders/*/dev | wc -l"), "2");
    assert_eq!(worker.mounts("pods/pair"), [worker.sh("echo /dev/$(ls $STATE/maps)")]);
    worker.stop_pod(&claim);
    assert_eq!(worker.sh("ls $STATE/maps"), "");
}
