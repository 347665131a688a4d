//! A claim that outgrows its pool.

use super::*;
use crate::resize::moves::add_spare_pool;

#[test]
fn claim_grows_while_its_pool_is_full() {
    let storage = Storage::new(TestCluster::one_node(&["--pool-size", "32MiB"]));
    let cluster = &storage.cluster;
    let driver = storage.controller();
    let raw = |name| request(name, block(Mode::SingleNodeWriter), &[]);
    let claim = driver.attached(raw("db"), "worker");
    driver.create(raw("other")).unwrap();
    storage.disk(&claim, "worker").write(7).unwrap();
    refused(
        driver.expand(&claim, 48),
        Code::ResourceExhausted,
        "no larger size fits",
    );

    add_spare_pool(cluster, "node-1", "64MiB");
    // Without its gateway, the move outlasts the call.
    cluster.terminate("gateway-1");
    refused(
        driver.expand(&claim, 48),
        Code::Unavailable,
        "replicas are moving",
    );
    cluster.start("gateway-1");
    let grown = wait_until("the expansion", || {
        driver.expand(&claim, 48).map_err(|status| {
            assert_eq!(status.code(), Code::Unavailable, "{status:?}");
            status.to_string()
        })
    });
    assert_eq!(grown.capacity_bytes, 48 * MIB);
    let disk = storage.disk(&claim, "worker");
    let capacity = disk.runtime.block_on(disk.session.read_capacity16());
    assert_eq!(capacity.unwrap().blocks * 512, 48 << 20);
    assert_eq!(disk.read(), 7);
}
