//! Access lists and DH-HMAC-CHAP in a secure cluster, at the owner and at the partner.

use client::nvme::initiator::Command;
use client::nvme::limits::MAX_ADMIN_DATA;
use proto::cluster::{Chap, ChapSecret};
use tests::hostile::nvme::pdu;

use super::bad_input::{Raw, announcing};
use super::failover::{VOLUME, files_with};
use super::*;

/// Returns the options of the host that may write.
pub async fn hosts_need_an_entry_and_its_key(cluster: &TestCluster, portals: [SocketAddr; 2]) -> Options {
    let stranger = options(VOLUME);
    let refusal = async |portal, options: &Options| Controller::connect(portal, options).await.map(drop).unwrap_err();
    for portal in portals {
        assert_eq!(code(Controller::connect(portal, &stranger).await), status::INVALID_HOST);
        assert_eq!(discovered(portal, &stranger).await, []);
    }

    let [host_key, controller_key, wrong_key] = [(); 3].map(|()| ChapSecret::generate_dhchap());
    let [host_file, controller_file] =
        [("host-key", &host_key), ("controller-key", &controller_key)].map(|(name, key)| {
            let path = cluster.dir().with_file_name(name);
            std::fs::write(&path, key.expose()).unwrap();
            path.display().to_string()
        });
    let keys = format!("--dhchap-secret-file {host_file} --dhchap-ctrl-secret-file {controller_file}");
    run(cluster, &format!("allow-initiator {VOLUME} {HOST} {keys}"));
    run(cluster, &format!("allow-initiator {VOLUME} {OTHER_HOST} --read-only --network 127.0.0.0/8"));
    run(cluster, &format!("allow-initiator {VOLUME} * --network 192.0.2.0/24"));
    refused(cluster, &format!("allow-initiator {VOLUME} iqn.2026-01.example:host"), "invalid", "host NQN");

    let with = |host: &ChapSecret, controller: Option<&ChapSecret>| Options {
        chap: Some(Chap::dhchap(host.clone(), controller.cloned()).unwrap()),
        io_queues: 2,
        ..options(VOLUME)
    };
    let host = with(&host_key, Some(&controller_key));
    for portal in portals {
        assert_eq!(refusal(portal, &stranger).await, Error::KeyRequired);
        assert_eq!(refusal(portal, &with(&wrong_key, None)).await, Error::Authentication { explanation: 1 });
        assert_eq!(refusal(portal, &with(&host_key, Some(&wrong_key))).await, Error::ControllerNotAuthenticated);
        let elsewhere = Options { host_nqn: "nqn.2026-01.example:elsewhere".into(), ..host.clone() };
        assert_eq!(code(Controller::connect(portal, &elsewhere).await), status::INVALID_HOST);
        Controller::connect(portal, &with(&host_key, None)).await.unwrap().shut_down().await.unwrap();
        assert_eq!(discovered(portal, &host).await, portals.map(|portal| (nqn(VOLUME), portal)));
    }

    let writer = attach(portals[0], &host).await;
    let last = writer.namespace().blocks - 8;
    writer.write(last, block(1), false).await.unwrap();
    says(&run(cluster, "list-sessions"), &[HOST, "mutual DH-HMAC-CHAP"]);
    let reader = attach(portals[0], &Options { host_nqn: OTHER_HOST.into(), ..options(VOLUME) }).await;
    assert!(reader.namespace().read_only);
    assert_eq!(code(reader.write(last, block(2), false).await), status::WRITE_PROTECTED);
    assert_eq!(code(reader.deallocate(last, 8).await), status::WRITE_PROTECTED);
    assert_eq!(reader.read(last, 8).await.unwrap(), block(1));

    // A host that claims the writer's name and identifier, and skips authentication, gains nothing and evicts no host.
    let victim = attach(portals[0], &Options { host_id: uuid::Uuid::from_bytes(pdu::HOST_ID), ..host.clone() }).await;
    for (queue, controller) in [(0, pdu::ANY_CONTROLLER), (3, victim.identity().controller_id)] {
        let mut raw = Raw::initialised(portals[0], 0);
        assert_eq!(raw.status(&pdu::connect(&nqn(VOLUME), HOST, queue, controller)), 0);
        assert_eq!(raw.status(&Command::write_zeroes(1, last, 8, false)), status::AUTHENTICATION_REQUIRED);
        let mut raw = Raw::initialised(portals[0], 0);
        assert_eq!(raw.status(&pdu::connect(&nqn(VOLUME), HOST, queue, controller)), 0);
        assert_eq!(raw.fatal_status(&announcing(MAX_ADMIN_DATA + 1)), bad_input::LIMIT_EXCEEDED);
    }
    assert_eq!(victim.read(last, 8).await.unwrap(), block(1));

    assert_eq!(files_with(cluster, host_key.expose()) + &files_with(cluster, controller_key.expose()), "");
    host
}

pub async fn revocation_ends_both_controllers(cluster: &TestCluster, portals: [SocketAddr; 2], host: &Options) {
    let controllers = [wait_connect(portals[0], host).await, wait_connect(portals[1], host).await];
    run(cluster, &format!("revoke-initiator {VOLUME} {HOST}"));
    for (controller, portal) in controllers.iter().zip(portals) {
        assert_eq!(controller.flush().await, Err(Error::ConnectionLost));
        assert_eq!(code(Controller::connect(portal, host).await), status::INVALID_HOST);
    }
}
