//! The wiring between a gateway's target and its volumes. `in_memory` tests the commands
//! themselves.

use client::nvme::limits::MAX_TRANSFER;

use super::reservations::{ACQUIRE, REGISTER, WRITE_EXCLUSIVE, reserve};
use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gateway_offers_only_its_nvme_volumes_and_passes_commands_to_them() {
    let (cluster, portal) = one_node().await;
    says(
        &create(&cluster, "tank", ""),
        &[&nqn("tank"), &portal.to_string()],
    );
    cluster.create("legacy", "8MiB");
    assert_eq!(
        discovered(portal, &options("tank")).await,
        [(nqn("tank"), portal)]
    );
    for volume in ["legacy", "absent"] {
        assert_eq!(
            code(Controller::connect(portal, &options(volume)).await),
            status::INVALID_CONNECT,
            "{volume}"
        );
    }
    let iscsi = client::initiator::Options::new(client::iscsi::iqn("tank"));
    assert!(
        client::initiator::Session::connect(cluster.portal(GATEWAYS[0]), &iscsi)
            .await
            .is_err()
    );

    let controller = attach(
        portal,
        &Options {
            header_digest: true,
            data_digest: true,
            ..options("tank")
        },
    )
    .await;
    let namespace = controller.namespace();
    let nguid = view(&cluster).await.volume_named("tank").unwrap().nguid();
    assert_eq!(
        (namespace.blocks, namespace.block_len, namespace.nguid),
        (32_768, 512, nguid)
    );

    // These ranges begin inside a block of the volume, and span both mirrors.
    let mut expected: Vec<u8> = (0..MAX_TRANSFER).map(|at| (at / 509 + 1) as u8).collect();
    controller
        .write(1, expected.clone().into(), true)
        .await
        .unwrap();
    controller.deallocate(4, 640).await.unwrap();
    controller.write_zeroes(1282, 257, true).await.unwrap();
    for (lba, blocks) in [(4, 640), (1282, 257)] {
        expected[(lba - 1) * 512..][..blocks * 512].fill(0);
    }
    let swapped = controller
        .compare_and_write(8, block(0), block(1))
        .await
        .unwrap();
    assert_eq!(swapped.map(|completion| completion.status.code()), [0, 0]);
    expected[7 * 512..][..4096].fill(1);
    controller.flush().await.unwrap();
    assert!(controller.read(1, MAX_TRANSFER as u32 / 512).await.unwrap() == expected);

    assert_eq!(reserve(&controller, REGISTER, 0, &[0, 0xa]).await, 0);
    assert_eq!(
        reserve(&controller, ACQUIRE, WRITE_EXCLUSIVE, &[0xa, 0]).await,
        0
    );
    says(
        &run(&cluster, "show-volume tank"),
        &[&format!("key 0xa: holder {HOST}")],
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn host_is_notified_of_growth_and_write_protection() {
    let (cluster, portal) = one_node().await;
    create(&cluster, "wide", " --block-size 4096");
    let controller = attach(portal, &options("wide")).await;
    assert_eq!(
        (
            controller.namespace().blocks,
            controller.namespace().block_len
        ),
        (4096, 4096)
    );
    controller.write(4095, block(7), false).await.unwrap();

    // The second notice shows that reading the log page has unmasked the event.
    for blocks in [20 * 256, 24 * 256] {
        assert_eq!(
            code(controller.read(blocks - 1, 1).await),
            status::OUT_OF_RANGE
        );
        run(&cluster, "resize-volume wide --size +4MiB");
        in_time(
            "the notice",
            controller.wait_for(|namespace| namespace.blocks == blocks),
        )
        .await
        .unwrap();
        assert_eq!(controller.read(blocks - 1, 1).await.unwrap(), block(0));
        controller.write(blocks - 1, block(7), true).await.unwrap();
    }

    run(&cluster, "export-volume wide --read-only");
    in_time(
        "the notice",
        controller.wait_for(|namespace| namespace.read_only),
    )
    .await
    .unwrap();
    let refusal = async || {
        controller
            .write(4095, block(7), false)
            .await
            .err()
            .ok_or_else(String::new)
    };
    assert_eq!(
        code::<()>(Err(eventually("a refused write", refusal).await)),
        status::WRITE_PROTECTED
    );
    assert_eq!(controller.read(4095, 1).await.unwrap(), block(7));
}
