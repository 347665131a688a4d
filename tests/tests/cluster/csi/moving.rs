//! Claims whose gateways change.

use super::worker::{NODE, Worker, can_run_workers};
use super::*;

#[test]
fn attaching_moves_a_volume_off_its_dead_gateway() {
    let storage = Storage::two_gateways();
    let driver = storage.controller();
    // The first worker stays admitted, so the leader leaves the volume where it is.
    let claim = driver.attached(
        request("db", block(Mode::MultiNodeMultiWriter), &[]),
        "first",
    );
    storage.disk(&claim, "first").write(1).unwrap();
    let [dead, alive] = if storage.cluster.volume("db")["export"] == "gateway-1" {
        ["gateway-1", "gateway-2"]
    } else {
        ["gateway-2", "gateway-1"]
    };
    let portals = [dead, alive].map(|gateway| storage.cluster.portal(gateway).to_string());
    storage.cluster.kill(dead);

    let claim = driver.attach(&claim, &node_id("second")).unwrap();
    let given = &claim.publish_context["portals"];
    assert_eq!(
        portals.map(|portal| given.contains(&portal)),
        [false, true],
        "{given}"
    );
    assert_eq!(
        storage
            .log_in(alive, &claim, "second", None)
            .unwrap()
            .read(),
        1
    );
}

#[test]
fn restarted_driver_moves_a_path_to_the_new_partner_with_its_secret() {
    if !can_run_workers() {
        return;
    }
    let storage = Storage::new(TestCluster::one_node(&["--gateways", "3"]));
    let driver = storage.controller();
    let mut worker = Worker::boot(&storage);
    let export = |partner: &str| {
        let gateways = ["--gateway", "gateway-1", "--gateway", partner];
        storage
            .cluster
            .ok(&[&["export-volume", "db"], &gateways[..]].concat());
    };
    let created = driver.create(request("db", block(Mode::SingleNodeWriter), &[]));
    let claim = Claim {
        secrets: map(&[("chapUser", "k"), ("chapSecret", "0123456789abcdef")]),
        ..created.unwrap()
    };
    export("gateway-2");
    let claim = driver.attach(&claim, &node_id(NODE)).unwrap();
    worker.start_pod(&claim);
    let device = worker.mounts("pods/db");
    worker.kill_driver();
    export("gateway-3");
    // The stand-in does not notice that a gateway has ended its session.
    let former = storage.cluster.portal("gateway-2");
    worker.sh(&format!(
        "session=$(basename $(dirname $(grep -l ' {former}$' $STATE/session*/path)))
         echo FAILED >/sys/class/iscsi_session/$session/state"
    ));
    worker.start_driver(&storage);

    let mut wanted = ["gateway-1", "gateway-3"].map(|it| storage.cluster.portal(it).to_string());
    wanted.sort();
    wait_until("paths to the current gateways", || {
        let portals = worker.sh("cut -d' ' -f2 $STATE/session*/path | sort || true");
        if portals == wanted.join("\n") {
            Ok(())
        } else {
            Err(portals)
        }
    });
    let joined = worker.sh("ls /sys/class/iscsi_session/*/device/*/*/block/*/holders/*/dev");
    assert_eq!(joined.lines().count(), 2);
    assert_eq!(worker.mounts("pods/db"), device);
    worker.stop_pod(&claim);
}
