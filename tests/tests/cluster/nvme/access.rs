//! Access lists in a secure cluster, at the owner and at the partner. `in_memory` tests
//! DH-HMAC-CHAP itself.

use super::pair::*;
use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn both_gateways_admit_only_listed_hosts_with_their_keys() {
    let cluster = &TestCluster::one_node(&SECURE_PAIR);
    let portals = create_pair(cluster, 1).await;
    let keyless = options(VOLUME);
    for portal in portals {
        // A gateway refuses with another status until it knows the volume.
        let refusal = async || match code(Controller::connect(portal, &keyless).await) {
            status::INVALID_CONNECT => Err(String::new()),
            code => Ok(code),
        };
        assert_eq!(
            eventually("the subsystem", refusal).await,
            status::INVALID_HOST
        );
        assert_eq!(discovered(portal, &keyless).await, []);
    }

    let keys = Keys::generate();
    let host = allow_host(cluster, &keys);
    run(
        cluster,
        &format!("allow-initiator {VOLUME} {OTHER_HOST} --read-only --network 127.0.0.0/8"),
    );
    run(
        cluster,
        &format!("allow-initiator {VOLUME} * --network 192.0.2.0/24"),
    );
    refused(
        cluster,
        &format!("allow-initiator {VOLUME} iqn.2026-01.example:host"),
        "invalid",
        "host NQN",
    );
    for portal in portals {
        assert_eq!(
            Controller::connect(portal, &keyless).await.map(drop),
            Err(Error::KeyRequired)
        );
        let elsewhere = Options {
            host_nqn: "nqn.2026-01.example:elsewhere".into(),
            ..host.clone()
        };
        assert_eq!(
            code(Controller::connect(portal, &elsewhere).await),
            status::INVALID_HOST
        );
        Controller::connect(portal, &host)
            .await
            .unwrap()
            .shut_down()
            .await
            .unwrap();
        assert_eq!(
            discovered(portal, &host).await,
            portals.map(|portal| (nqn(VOLUME), portal))
        );
    }

    let writer = attach(portals[0], &host).await;
    writer.write(0, block(1), false).await.unwrap();
    says(
        &run(cluster, "list-sessions"),
        &[HOST, "mutual DH-HMAC-CHAP"],
    );
    let reader = attach(
        portals[0],
        &Options {
            host_nqn: OTHER_HOST.into(),
            ..options(VOLUME)
        },
    )
    .await;
    assert_eq!(
        code(reader.write(0, block(2), false).await),
        status::WRITE_PROTECTED
    );
    assert_eq!(
        files_with(cluster, keys.host.expose()) + &files_with(cluster, keys.controller.expose()),
        ""
    );

    // Discovery applies the access list of another gateway's volume too.
    run(
        cluster,
        "create-volume far --size 8MiB --replicas 1 --stripes 1 --protocol nvme --gateway gateway-2",
    );
    run(cluster, &format!("allow-initiator far {OTHER_HOST}"));
    let (far, other) = (
        (nqn("far"), portals[1]),
        Options {
            host_nqn: OTHER_HOST.into(),
            ..options("far")
        },
    );
    let lists = async |options: &Options| discovered(portals[0], options).await.contains(&far);
    eventually("the other gateway's volume", async || {
        lists(&other).await.then_some(()).ok_or_else(String::new)
    })
    .await;
    assert!(!lists(&host).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revocation_ends_both_controllers() {
    let cluster = &TestCluster::one_node(&SECURE_PAIR);
    let portals = create_pair(cluster, 1).await;
    let host = &allow_host(cluster, &Keys::generate());
    let controllers = [
        wait_connect(portals[0], host).await,
        wait_connect(portals[1], host).await,
    ];
    run(cluster, &format!("revoke-initiator {VOLUME} {HOST}"));
    for (controller, portal) in controllers.iter().zip(portals) {
        assert_eq!(controller.flush().await, Err(Error::ConnectionLost));
        assert_eq!(
            code(Controller::connect(portal, host).await),
            status::INVALID_HOST
        );
    }
}
