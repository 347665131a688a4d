//! Hosts that reconnect as qemu does, with a new ISID and without identifying the volume, at
//! another gateway.

use std::net::SocketAddr;

use bytes::Bytes;
use client::initiator::{Command, Error, Options, Session};
use client::iscsi::iqn;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;

use crate::support::*;

const GATEWAYS: [&str; 2] = ["gateway-1", "gateway-2"];
const HEADER_BYTES: usize = 48;
const NOP_IN: u8 = 0x20;

fn port(isid: u8) -> Options {
    Options {
        isid: [isid; 6],
        ..Options::new(iqn("tank"))
    }
}

fn sector(fill: u8) -> Bytes {
    Bytes::from(vec![fill; 512])
}

/// Logs in through a proxy and sends a write. The proxy keeps the write, and closes the initiator's
/// side. Returns the gateway's side and the write's PDU.
async fn delay_write(portal: SocketAddr, options: &Options, fill: u8) -> (TcpStream, Vec<u8>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let proxy = listener.local_addr().unwrap();
    let (stop, stopped) = oneshot::channel();
    let relay = tokio::spawn(async move {
        let (mut near, _) = listener.accept().await.unwrap();
        let mut far = TcpStream::connect(portal).await.unwrap();
        tokio::select! {
            ended = tokio::io::copy_bidirectional(&mut near, &mut far) => panic!("the connection ended: {ended:?}"),
            _ = stopped => (near, far),
        }
    });
    let session = Session::connect(proxy, options).await.unwrap();
    session.read(0, 1).await.unwrap();
    stop.send(()).unwrap();
    let (mut near, far) = relay.await.unwrap();
    let _write = session
        .issue(Command::new(&[0x2a, 0, 0, 0, 0, 0, 0, 0, 1, 0]).output(sector(fill)))
        .await
        .unwrap();
    let mut pdu = vec![0; HEADER_BYTES + 512];
    near.read_exact(&mut pdu).await.unwrap();
    (far, pdu)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn delayed_write_does_not_undo_a_write_through_the_other_gateway() {
    let cluster = TestCluster::one_node(&["--gateways", "2"]);
    let gateways = ["--gateway", GATEWAYS[0], "--gateway", GATEWAYS[1]];
    cluster.ok(&[
        &["create-volume", "tank", "--size", "8MiB", "--replicas", "1"][..],
        &gateways,
    ]
    .concat());
    // No timeout may stop the delayed write.
    cluster.ok(&["set-volume", "tank", "--initiator-timeout", "120"]);
    let [owner, partner] = GATEWAYS.map(|name| cluster.portal(name));
    for portal in [owner, partner] {
        wait_login(portal, &port(9)).await.logout().await.unwrap();
    }
    for (old, new) in [(owner, partner), (partner, owner)] {
        let (mut delayed, write) = delay_write(old, &port(1), 1).await;
        let session = wait_login(new, &port(2)).await;
        session.write(0, sector(2), true).await.unwrap();
        delayed.write_all(&write).await.unwrap();
        let mut header = [0; HEADER_BYTES];
        delayed.read_exact(&mut header).await.unwrap();
        assert_eq!(header[0], NOP_IN, "the write gets no response");
        assert_eq!(session.read(0, 1).await.unwrap(), sector(2));
        drop(delayed);
        session.logout().await.unwrap();
        wait_for("the sessions to end", || {
            (!cluster.ok(&["list-sessions"]).contains(&port(1).initiator)).then_some(())
        });
        assert_eq!(
            wait_login(new, &port(2)).await.read(0, 1).await.unwrap(),
            sector(2)
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gateway_that_never_served_a_host_keeps_it_out_of_a_volume_renamed_to_its_name() {
    let cluster = TestCluster::one_node(&["--gateways", "2"]);
    for (name, gateway) in ["tank", "next"].into_iter().zip(GATEWAYS) {
        cluster.ok(&[
            "create-volume",
            name,
            "--size",
            "8MiB",
            "--replicas",
            "1",
            "--gateway",
            gateway,
        ]);
    }
    let [first, second] = GATEWAYS.map(|name| cluster.portal(name));
    let records = cluster.home("gateway-2/gateway.state/known-hosts.json");
    let wait_identified = |count| {
        let identified = || {
            std::fs::read_to_string(&records)
                .unwrap_or_default()
                .matches("\"has_identified\":true")
                .count()
        };
        wait_for("the hosts to be stored", || {
            (identified() == count).then_some(())
        });
    };
    let old_guest = wait_login(first, &port(1)).await;
    old_guest.read_capacity16().await.unwrap();
    wait_identified(1);
    cluster.ok(&["unexport-volume", "tank"]);
    cluster.ok(&["delete-volume", "tank", "--yes"]);
    cluster.kill(GATEWAYS[0]);
    cluster.ok(&["rename-volume", "next", "tank"]);

    let new_guest = wait_login(second, &port(2)).await;
    new_guest.read_capacity16().await.unwrap();
    new_guest.write(0, sector(2), true).await.unwrap();
    wait_identified(2);
    cluster.kill(GATEWAYS[1]);
    cluster.start(GATEWAYS[1]);
    let new_guest = wait_login(second, &port(3)).await;
    new_guest
        .write(1, sector(2), true)
        .await
        .expect("the new guest reconnects");

    let refused = wait_login(second, &port(4))
        .await
        .write(0, sector(1), false)
        .await;
    assert!(
        matches!(
            refused,
            Err(Error::Status {
                key: 5,
                code: 0x2002,
                ..
            })
        ),
        "{refused:?}"
    );
    assert_eq!(new_guest.read(0, 1).await.unwrap(), sector(2));
}
