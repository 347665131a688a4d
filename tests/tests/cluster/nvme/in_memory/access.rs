//! DH-HMAC-CHAP, hosts that may only read, and hosts of an earlier volume.

use client::nvme::initiator::Command;
use client::nvme::limits::{MAX_ADMIN_DATA, MAX_AUTHENTICATION_FAILURES};
use client_export::known_hosts::HostPath;
use proto::cluster::{AccessEntry, ChapSecrets, DHCHAP_USER, NexusId, StoredChap, VolumeAccess};
use proto::id::VolumeId;
use tests::hostile::nvme::pdu;

use super::bad_input::{LIMIT_EXCEEDED, Raw, announcing};
use super::*;

/// Starts a target at which [`HOST`] needs these keys, and [`OTHER_HOST`] may read without a key.
fn start(keys: &Keys) -> (Target, SocketAddr) {
    let user = || DHCHAP_USER.to_owned();
    let chap = StoredChap {
        user: user(),
        mutual_user: Some(user()),
        generated: false,
        sealed: String::new(),
    };
    let entries = vec![
        AccessEntry {
            initiator: HOST.into(),
            chap: Some(chap),
            ..AccessEntry::default()
        },
        AccessEntry {
            initiator: OTHER_HOST.into(),
            read_only: true,
            ..AccessEntry::default()
        },
    ];
    let secrets = ChapSecrets {
        initiator: keys.host.clone(),
        mutual: Some(keys.controller.clone()),
    };
    Target::restricted(Policy::new(
        VolumeAccess {
            restricted: true,
            entries,
        },
        &[(String::new(), secrets)].into(),
    ))
}

#[tokio::test]
async fn host_and_controller_each_need_the_right_key() {
    let keys = Keys::generate();
    let (_target, portal) = start(&keys);
    let connect = async |options: Options| Controller::connect(portal, &options).await.map(drop);

    assert_eq!(connect(options("tank")).await, Err(Error::KeyRequired));
    assert_eq!(
        connect(Keys::generate().options("tank")).await,
        Err(Error::Authentication { explanation: 1 })
    );
    let other_controller = Keys {
        host: keys.host.clone(),
        ..Keys::generate()
    };
    assert_eq!(
        connect(other_controller.options("tank")).await,
        Err(Error::ControllerNotAuthenticated)
    );
    let one_way = Options {
        chap: Some(Chap::dhchap(keys.host.clone(), None).unwrap()),
        ..options("tank")
    };
    assert_eq!(connect(one_way).await, Ok(()));
    assert_eq!(connect(keys.options("tank")).await, Ok(()));
}

/// Linux authenticates again after each of the two keys that it is given, so the first attempt
/// fails.
#[tokio::test]
async fn controller_survives_a_failure_to_authenticate_again_but_not_several() {
    let keys = Keys::generate();
    let (_target, portal) = start(&keys);
    let host = attach(portal, &keys.options("tank")).await;
    // An Authentication Send with the message Failure2, which rejects the controller's key.
    let reject =
        || Command::new(0x7f, 0x05, &[0xe901_0100, 8]).output(vec![0, 0xf0, 0, 0, 0, 0, 1, 1]);
    for _ in 1..MAX_AUTHENTICATION_FAILURES {
        host.admin(reject()).await.unwrap();
        host.write(0, block(1), false).await.unwrap();
    }
    // The response may be lost with the connection.
    let _ = host.admin(reject()).await;
    assert_eq!(
        in_time("the controller to end", host.closed()).await,
        Error::ConnectionLost
    );
}

#[tokio::test]
async fn read_only_host_changes_nothing() {
    let keys = Keys::generate();
    let (_target, portal) = start(&keys);
    attach(portal, &keys.options("tank"))
        .await
        .write(0, block(1), false)
        .await
        .unwrap();

    let reader = attach(
        portal,
        &Options {
            host_nqn: OTHER_HOST.into(),
            ..options("tank")
        },
    )
    .await;
    assert!(reader.namespace().read_only);
    assert_eq!(
        code(reader.write(0, block(2), false).await),
        status::WRITE_PROTECTED
    );
    assert_eq!(code(reader.deallocate(0, 8).await), status::WRITE_PROTECTED);
    assert_eq!(reader.read(0, 8).await.unwrap(), block(1));
}

/// The connections claim the name and the identifier of a connected host.
#[tokio::test]
async fn host_that_skips_authentication_gains_nothing_and_evicts_no_host() {
    let keys = Keys::generate();
    let (_target, portal) = start(&keys);
    let host = attach(
        portal,
        &Options {
            host_id: uuid::Uuid::from_bytes(pdu::HOST_ID),
            ..keys.options("tank")
        },
    )
    .await;
    host.write(0, block(1), false).await.unwrap();

    for (queue, controller) in [(0, pdu::ANY_CONTROLLER), (3, host.identity().controller_id)] {
        let connect = || {
            let mut raw = Raw::initialised(portal, 0);
            assert_eq!(
                raw.status(&pdu::connect(&nqn("tank"), HOST, queue, controller)),
                0
            );
            raw
        };
        assert_eq!(
            connect().status(&Command::write_zeroes(1, 0, 8, false)),
            status::AUTHENTICATION_REQUIRED
        );
        assert_eq!(
            connect().fatal_status(&announcing(MAX_ADMIN_DATA + 1)),
            LIMIT_EXCEEDED
        );
    }
    assert_eq!(host.read(0, 8).await.unwrap(), block(1));
}

/// Like Linux after a reconnect, the host writes before it has identified the namespace.
#[tokio::test]
async fn host_of_an_earlier_volume_cannot_write_before_it_has_scanned_the_namespace() {
    let table = SessionTable::default();
    let NexusId {
        initiator, isid, ..
    } = NexusId::nvme(OTHER_HOST, pdu::HOST_ID);
    let address = [127, 0, 0, 1].into();
    let path = HostPath {
        target: nqn("tank"),
        initiator,
        isid,
        address,
        portal: Some(address),
    };
    table
        .known_hosts()
        .enter(path, VolumeId::from_bytes([7; 16]));
    let (_target, portal) = Target::with_table(table);
    let write = Command::write_zeroes(1, 0, 8, false);
    let (_admin, mut io) = Raw::queues(portal, 0);
    assert_eq!(io.status(&write), status::INACCESSIBLE);

    let host = Options {
        host_nqn: OTHER_HOST.into(),
        host_id: uuid::Uuid::from_bytes(pdu::HOST_ID),
        ..options("tank")
    };
    attach(portal, &host).await.flush().await.unwrap();
    let (_admin, mut io) = Raw::queues(portal, 0);
    assert_eq!(io.status(&write), 0, "a later reconnect needs no scan");
}
