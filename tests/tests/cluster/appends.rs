//! A growing log, ahead of which a node allocates file space.

use client::initiator::Options;
use client::iscsi::iqn;

use crate::support::*;

const BLOCK: usize = 4096;
const BLOCKS: usize = 256;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn space_that_is_allocated_ahead_of_a_log_overwrites_no_data() {
    let cluster = TestCluster::one_node(&[]);
    cluster.ok(&[
        "create-volume",
        "log",
        "--size=1MiB",
        "--stripes=1",
        "--replicas=1",
    ]);
    let session = wait_login(cluster.portal("gateway-1"), &Options::new(iqn("log"))).await;
    let contents = |block: usize| vec![block as u8 | 1; BLOCK];
    let write = async |block: usize| {
        let sector = (block * BLOCK / 512) as u64;
        session
            .write(sector, contents(block).into(), true)
            .await
            .unwrap();
    };
    // Each log stops short of a block that is written before it, or together with its last writes.
    write(50).await;
    for block in 0..40 {
        write(block).await;
    }
    for block in 100..130 {
        write(block).await;
    }
    for step in 0..8 {
        tokio::join!(write(130 + step), write(160 - step));
    }

    let mut expected = vec![0; BLOCKS * BLOCK];
    for block in [0..40, 50..51, 100..138, 153..161].into_iter().flatten() {
        expected[block * BLOCK..][..BLOCK].copy_from_slice(&contents(block));
    }
    let found = session.read(0, (BLOCKS * BLOCK / 512) as u32).await;
    assert!(found.unwrap() == expected);
}
