//! The commands of a host that behaves.

use client::nvme::initiator::Command;
use client::nvme::limits::{MAX_IO_QUEUES, MAX_TRANSFER};
use futures::future::join_all;
use tests::hostile::nvme::pdu::{reservation, reservation_report};

use super::*;

pub const REGISTER: u8 = 0x0d;
pub const ACQUIRE: u8 = 0x11;
const RELEASE: u8 = 0x15;
/// The type Write Exclusive, in command dword 10.
pub const WRITE_EXCLUSIVE: u32 = 1 << 8;
const PREEMPT_AND_ABORT: u32 = 2;
const CLEAR: u32 = 1;

pub async fn discovery_lists_only_nvme_volumes(cluster: &TestCluster, portal: SocketAddr) {
    assert_eq!(discovered(portal, &options("tank")).await, [(nqn("tank"), portal)]);
    for volume in ["legacy", "absent"] {
        assert_eq!(code(Controller::connect(portal, &options(volume)).await), status::INVALID_CONNECT, "{volume}");
    }
    let iscsi = client::initiator::Options::new(client::iscsi::iqn("tank"));
    assert!(client::initiator::Session::connect(cluster.portal(GATEWAYS[0]), &iscsi).await.is_err());

    let namespace = attach(portal, &options("tank")).await.namespace();
    let nguid = view(cluster).await.volume_named("tank").unwrap().nguid();
    assert_eq!((namespace.blocks, namespace.block_len, namespace.nguid), (32_768, 512, nguid));
}

/// Each length is in flight on its own queue, and the next controller reads what the previous one wrote.
pub async fn data_survives_every_kind_of_transfer(portal: SocketAddr) {
    const LENGTHS: [usize; 6] = [512, 4096, 8704, 256 << 10, (256 << 10) + 512, MAX_TRANSFER];
    let data = |round: usize, len: usize| (0..len).map(|at| (at / 509 + round) as u8).collect::<Bytes>();
    let lba = |index: usize| index as u64 * 2049;
    let rounds = [(false, false, true), (true, true, true), (true, false, false), (false, true, false)];
    for (round, (header_digest, data_digest, in_capsule)) in (1..).zip(rounds) {
        let options = Options { header_digest, data_digest, in_capsule, io_queues: 64, ..options("tank") };
        let controller = &attach(portal, &options).await;
        assert_eq!(controller.io_queues(), usize::from(MAX_IO_QUEUES));
        let transfers = LENGTHS.into_iter().enumerate().map(|(index, len)| async move {
            let old = controller.read(lba(index), len as u32 / 512).await.unwrap();
            assert!(if round == 1 { old == vec![0; len] } else { old == data(round - 1, len) }, "{round}: {len}");
            controller.write(lba(index), data(round, len), index % 2 == 0).await.unwrap();
            assert!(controller.read(lba(index), len as u32 / 512).await.unwrap() == data(round, len), "{round}: {len}");
        });
        join_all(transfers).await;
        controller.flush().await.unwrap();
        controller.shut_down().await.unwrap();
    }

    // One queue has more long writes than the target solicits at once.
    let controller = attach(portal, &options("tank")).await;
    let long = |index: u64| Bytes::from(vec![index as u8; MAX_TRANSFER]);
    let writes = join_all((8..14).map(|index| controller.write(index * 2048, long(index), false))).await;
    for (index, written) in (8..).zip(writes) {
        written.unwrap();
        assert!(controller.read(index * 2048, 2048).await.unwrap() == long(index));
    }
}

pub async fn zeroed_ranges_read_as_zeroes(portal: SocketAddr) {
    let controller = attach(portal, &options("tank")).await;
    assert!(controller.namespace().deallocates_to_zeroes);
    let mut expected = vec![7; MIB];
    controller.write(0, expected.clone().into(), false).await.unwrap();
    controller.execute(Command::deallocate(1, &[(3, 2), (512, 640)])).await.unwrap().checked().unwrap();
    controller.write_zeroes(9, 30, false).await.unwrap();
    controller.write_zeroes(1280, 257, true).await.unwrap();
    for (lba, blocks) in [(3, 2), (512, 640), (9, 30), (1280, 257)] {
        expected[lba * 512..][..blocks * 512].fill(0);
    }
    assert!(controller.read(0, 2048).await.unwrap() == expected);
}

pub async fn fused_compare_and_write_loses_no_update(portal: SocketAddr) {
    const HOSTS: u8 = 4;
    const UPDATES: u8 = 10;
    let controller = attach(portal, &options("tank")).await;
    controller.write(0, block(0), false).await.unwrap();
    let count = async |host: u8| {
        let controller = attach(portal, &Options { in_capsule: host.is_multiple_of(2), ..options("tank") }).await;
        let mut left = UPDATES;
        // Each failure is due to another host's success.
        for _ in 0..HOSTS * UPDATES {
            let old = controller.read(0, 8).await.unwrap();
            let completions = controller.compare_and_write(0, old.clone(), block(old[0] + 1)).await.unwrap();
            match completions.map(|completion| completion.status.code()) {
                [0, 0] if left == 1 => return,
                [0, 0] => left -= 1,
                codes => assert_eq!(codes, [status::COMPARE_FAILURE, status::FAILED_FUSED]),
            }
        }
        panic!("Compare and Write keeps failing");
    };
    join_all((0..HOSTS).map(count)).await;
    let stale = controller.compare_and_write(0, block(0), block(1)).await.unwrap();
    assert_eq!(stale.map(|completion| completion.status.code()), [status::COMPARE_FAILURE, status::FAILED_FUSED]);
    assert_eq!(controller.read(0, 8).await.unwrap(), block(HOSTS * UPDATES));
}

/// Runs a reservation command, and returns its status code.
pub async fn reserve(controller: &Controller, opcode: u8, control: u32, keys: &[u64]) -> u16 {
    controller.execute(reservation(opcode, control, keys)).await.unwrap().status.code()
}

/// Each registered key, and whether its host holds the reservation.
pub async fn registrations(controller: &Controller) -> Vec<(u64, bool)> {
    let report = controller.execute(reservation_report()).await.unwrap().checked().unwrap().data;
    let entries = report.chunks(64).skip(1).take(report[5].into());
    entries.map(|entry| (u64::from_le_bytes(*entry[8..].first_chunk().unwrap()), entry[2] == 1)).collect()
}

pub async fn reservations_fence_other_hosts(cluster: &TestCluster, portal: SocketAddr) {
    let host = options("tank");
    let first = attach(portal, &host).await;
    let second = attach(portal, &Options { host_nqn: OTHER_HOST.into(), ..options("tank") }).await;
    assert_eq!(reserve(&first, ACQUIRE, WRITE_EXCLUSIVE, &[0xa, 0]).await, status::RESERVATION_CONFLICT);
    assert_eq!(reserve(&first, REGISTER, 0, &[0, 0xa]).await, 0);
    assert_eq!(reserve(&first, ACQUIRE, WRITE_EXCLUSIVE, &[0xa, 0]).await, 0);
    assert_eq!(code(second.write(0, block(2), false).await), status::RESERVATION_CONFLICT);
    assert_eq!(code(second.deallocate(0, 8).await), status::RESERVATION_CONFLICT);
    says(&run(cluster, "show-volume tank"), &[&format!("key 0xa: holder {HOST}")]);

    // The reservation belongs to the host, and outlasts its controller.
    first.shut_down().await.unwrap();
    let first = attach(portal, &host).await;
    first.write(0, block(1), false).await.unwrap();
    assert_eq!(second.read(0, 8).await.unwrap(), block(1));

    assert_eq!(reserve(&second, REGISTER, 0, &[0, 0xb]).await, 0);
    assert_eq!(reserve(&second, ACQUIRE, WRITE_EXCLUSIVE | PREEMPT_AND_ABORT, &[0xb, 0xa]).await, 0);
    assert_eq!(code(first.write(0, block(3), false).await), status::RESERVATION_CONFLICT);
    assert_eq!(registrations(&first).await, [(0xb, true)]);
    let notification = first.admin(Command::log_page(0x80, 1, 64)).await.unwrap().data;
    assert_eq!(notification[8], 1, "the type is Registration Preempted");
    assert_eq!(reserve(&second, RELEASE, CLEAR, &[0xb]).await, 0);
    first.write(0, block(4), false).await.unwrap();
}

pub async fn reconnecting_host_replaces_its_controller(portal: SocketAddr) {
    let host = options("tank");
    let (earlier, sibling) = (attach(portal, &host).await, attach(portal, &options("tank")).await);
    let later = attach(portal, &host).await;
    assert_eq!(in_time("the earlier controller to end", earlier.closed()).await, Error::ConnectionLost);
    later.flush().await.unwrap();
    sibling.flush().await.expect("another host identifier is another host");
}

pub async fn growth_is_announced(cluster: &TestCluster, portal: SocketAddr) {
    let controller = attach(portal, &options("tank")).await;
    // The second notice shows that reading the log page has unmasked the event.
    for blocks in [20 * 2048, 24 * 2048] {
        assert_eq!(code(controller.read(blocks - 8, 8).await), status::OUT_OF_RANGE);
        run(cluster, "resize-volume tank --size +4MiB");
        in_time("the notice", controller.wait_for(|namespace| namespace.blocks == blocks)).await.unwrap();
        assert_eq!(controller.read(blocks - 8, 8).await.unwrap(), block(0));
        controller.write(blocks - 8, block(7), true).await.unwrap();
    }
}

pub async fn blocks_may_have_4096_bytes(cluster: &TestCluster, portal: SocketAddr) {
    create(cluster, "wide", " --block-size 4096");
    let controller = attach(portal, &options("wide")).await;
    assert_eq!((controller.namespace().blocks, controller.namespace().block_len), (4096, 4096));
    controller.write(4095, block(7), false).await.unwrap();
    run(cluster, "export-volume wide --read-only");
    in_time("the notice", controller.wait_for(|namespace| namespace.read_only)).await.unwrap();
    let refusal = async || controller.write(4095, block(7), false).await.err().ok_or_else(String::new);
    assert_eq!(code::<()>(Err(eventually("a refused write", refusal).await)), status::WRITE_PROTECTED);
    assert_eq!(controller.read(4095, 1).await.unwrap(), block(7));
}
