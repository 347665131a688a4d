//! The commands of a host that behaves.

use client::nvme::initiator::Command;
use client::nvme::limits::{MAX_IO_QUEUES, MAX_TRANSFER};
use futures::future::join_all;

use super::*;
use crate::nvme::reservations::*;

/// Each length is in flight on its own queue, and the next controller reads what the previous one
/// wrote.
#[tokio::test]
async fn data_survives_every_kind_of_transfer() {
    let (_target, portal) = Target::start();
    const LENGTHS: [usize; 6] = [512, 4096, 8704, 256 << 10, (256 << 10) + 512, MAX_TRANSFER];
    let data = |round: usize, len: usize| {
        (0..len)
            .map(|at| (at / 509 + round) as u8)
            .collect::<Bytes>()
    };
    let lba = |index: usize| index as u64 * 2049;
    let rounds = [
        (false, false, true),
        (true, true, true),
        (true, false, false),
        (false, true, false),
    ];
    for (round, (header_digest, data_digest, in_capsule)) in (1..).zip(rounds) {
        let options = Options {
            header_digest,
            data_digest,
            in_capsule,
            io_queues: 64,
            ..options("tank")
        };
        let controller = &attach(portal, &options).await;
        assert_eq!(controller.io_queues(), usize::from(MAX_IO_QUEUES));
        let transfers = LENGTHS
            .into_iter()
            .enumerate()
            .map(|(index, len)| async move {
                let old = controller.read(lba(index), len as u32 / 512).await.unwrap();
                assert!(
                    if round == 1 {
                        old == vec![0; len]
                    } else {
                        old == data(round - 1, len)
                    },
                    "{round}: {len}"
                );
                controller
                    .write(lba(index), data(round, len), index % 2 == 0)
                    .await
                    .unwrap();
                assert!(
                    controller.read(lba(index), len as u32 / 512).await.unwrap()
                        == data(round, len),
                    "{round}: {len}"
                );
            });
        join_all(transfers).await;
        controller.flush().await.unwrap();
        controller.shut_down().await.unwrap();
    }

    // One queue has more long writes than the target solicits at once.
    let controller = attach(portal, &options("tank")).await;
    let long = |index: u64| Bytes::from(vec![index as u8; MAX_TRANSFER]);
    let writes =
        join_all((8..14).map(|index| controller.write(index * 2048, long(index), false))).await;
    for (index, written) in (8..).zip(writes) {
        written.unwrap();
        assert!(controller.read(index * 2048, 2048).await.unwrap() == long(index));
    }
}

#[tokio::test]
async fn zeroed_ranges_read_as_zeroes() {
    let (_target, portal) = Target::start();
    let controller = attach(portal, &options("tank")).await;
    assert!(controller.namespace().deallocates_to_zeroes);
    let mut expected = vec![7; MIB];
    controller
        .write(0, expected.clone().into(), false)
        .await
        .unwrap();
    controller
        .execute(Command::deallocate(1, &[(3, 2), (512, 640)]))
        .await
        .unwrap()
        .checked()
        .unwrap();
    controller.write_zeroes(9, 30, false).await.unwrap();
    controller.write_zeroes(1280, 257, true).await.unwrap();
    for (lba, blocks) in [(3, 2), (512, 640), (9, 30), (1280, 257)] {
        expected[lba * 512..][..blocks * 512].fill(0);
    }
    assert!(controller.read(0, 2048).await.unwrap() == expected);
}

#[tokio::test]
async fn fused_compare_and_write_loses_no_update() {
    let (_target, portal) = Target::start();
    const HOSTS: u8 = 4;
    const UPDATES: u8 = 10;
    let controller = attach(portal, &options("tank")).await;
    controller.write(0, block(0), false).await.unwrap();
    let count = async |host: u8| {
        let controller = attach(
            portal,
            &Options {
                in_capsule: host.is_multiple_of(2),
                ..options("tank")
            },
        )
        .await;
        let mut left = UPDATES;
        // Each failure is due to another host's success.
        for _ in 0..HOSTS * UPDATES {
            let old = controller.read(0, 8).await.unwrap();
            let completions = controller
                .compare_and_write(0, old.clone(), block(old[0] + 1))
                .await
                .unwrap();
            match completions.map(|completion| completion.status.code()) {
                [0, 0] if left == 1 => return,
                [0, 0] => left -= 1,
                codes => assert_eq!(codes, [status::COMPARE_FAILURE, status::FAILED_FUSED]),
            }
        }
        panic!("Compare and Write keeps failing");
    };
    join_all((0..HOSTS).map(count)).await;
    let stale = controller
        .compare_and_write(0, block(0), block(1))
        .await
        .unwrap();
    assert_eq!(
        stale.map(|completion| completion.status.code()),
        [status::COMPARE_FAILURE, status::FAILED_FUSED]
    );
    assert_eq!(controller.read(0, 8).await.unwrap(), block(HOSTS * UPDATES));
}

#[tokio::test]
async fn reservations_fence_other_hosts() {
    let (_target, portal) = Target::start();
    let host = options("tank");
    let first = attach(portal, &host).await;
    let second = attach(
        portal,
        &Options {
            host_nqn: OTHER_HOST.into(),
            ..options("tank")
        },
    )
    .await;
    assert_eq!(
        reserve(&first, ACQUIRE, WRITE_EXCLUSIVE, &[0xa, 0]).await,
        status::RESERVATION_CONFLICT
    );
    assert_eq!(reserve(&first, REGISTER, 0, &[0, 0xa]).await, 0);
    assert_eq!(
        reserve(&first, ACQUIRE, WRITE_EXCLUSIVE, &[0xa, 0]).await,
        0
    );
    assert_eq!(
        code(second.write(0, block(2), false).await),
        status::RESERVATION_CONFLICT
    );
    assert_eq!(
        code(second.deallocate(0, 8).await),
        status::RESERVATION_CONFLICT
    );

    // The reservation belongs to the host, and outlasts its controller.
    first.shut_down().await.unwrap();
    let first = attach(portal, &host).await;
    first.write(0, block(1), false).await.unwrap();
    assert_eq!(second.read(0, 8).await.unwrap(), block(1));

    assert_eq!(reserve(&second, REGISTER, 0, &[0, 0xb]).await, 0);
    assert_eq!(
        reserve(
            &second,
            ACQUIRE,
            WRITE_EXCLUSIVE | PREEMPT_AND_ABORT,
            &[0xb, 0xa]
        )
        .await,
        0
    );
    assert_eq!(
        code(first.write(0, block(3), false).await),
        status::RESERVATION_CONFLICT
    );
    assert_eq!(registrations(&first).await, [(0xb, true)]);
    let notification = first
        .admin(Command::log_page(0x80, 1, 64))
        .await
        .unwrap()
        .data;
    assert_eq!(notification[8], 1, "the type is Registration Preempted");
    assert_eq!(reserve(&second, RELEASE, CLEAR, &[0xb]).await, 0);
    first.write(0, block(4), false).await.unwrap();
}

#[tokio::test]
async fn reconnecting_host_replaces_its_controller() {
    let (_target, portal) = Target::start();
    let host = options("tank");
    let earlier = attach(portal, &host).await;
    let sibling = attach(portal, &options("tank")).await;
    let later = attach(portal, &host).await;
    assert_eq!(
        in_time("the earlier controller to end", earlier.closed()).await,
        Error::ConnectionLost
    );
    later.flush().await.unwrap();
    sibling
        .flush()
        .await
        .expect("another host identifier is another host");
}
