//! Replies from the gateway's own state wait for a confirmation (R3). `reservations` tests the
//! order of such replies.

use client_export::Refusal;

use super::{Fixture, READ, fixture, sn};
use crate::block::{BlockOutcome, DeviceInfo, DeviceState};
use crate::iscsi::pdu::response::Body;
use crate::scsi::arbiter::Ask;
use crate::scsi::status::{BUSY, CHECK_CONDITION, GOOD};

const READ_CAPACITY: [u8; 1] = [0x25];
/// The first block beyond the fixture's 1 GiB.
const READ_BEYOND: [u8; 10] = [0x28, 0, 0, 0x20, 0, 0, 0, 0, 1, 0];

fn statuses(host: &mut Fixture) -> Vec<u8> {
    let status = |body: Body| match body {
        Body::Command { status, .. } => status,
        Body::DataIn(_) => GOOD,
        body => panic!("{body:?}"),
    };
    host.sent()
        .into_iter()
        .map(|sent| status(sent.body))
        .collect()
}

/// Checks that one reply waits, confirms it, and returns its status.
fn confirm(host: &mut Fixture) -> u8 {
    assert!(host.sent().is_empty());
    let [(tag, Ask::Confirm)] = host.out.asks[..] else {
        panic!("{:?}", host.out.asks)
    };
    host.session
        .ended(tag, Ok(BlockOutcome::Done(Vec::new())), &mut host.out);
    statuses(host)[0]
}

#[test]
fn refusals_of_the_export_layer_wait() {
    for refusal in [
        Refusal::ReadOnly,
        Refusal::WriteProtected,
        Refusal::Sanitizing { progress: 7 },
        Refusal::SanitizeFailed,
    ] {
        let mut host = fixture();
        host.command(sn(0), 1, &READ, 512, true);
        let tag = host.out.requests[0].0;
        host.session.ended(tag, Err(refusal.into()), &mut host.out);
        assert_eq!(confirm(&mut host), CHECK_CONDITION, "{refusal:?}");
    }
}

#[test]
fn command_beyond_the_end_is_repeated_if_the_volume_grows_meanwhile() {
    for (growth, expected) in [(0, CHECK_CONDITION), (4096, BUSY)] {
        let mut host = fixture();
        host.command(sn(0), 1, &READ_BEYOND, 512, true);
        let info = DeviceInfo {
            bytes: host.session.info.bytes + growth,
            ..host.session.info.clone()
        };
        host.session.update(
            info,
            DeviceState {
                power_on: 0,
                own_lost: 0,
                capacity: growth,
                gone: false,
            },
        );
        assert_eq!(confirm(&mut host), expected);
    }
}

#[test]
fn size_is_reported_at_once_only_under_a_lease() {
    let mut host = fixture();
    host.command(sn(0), 1, &READ_CAPACITY, 8, true);
    assert_eq!(statuses(&mut host), [GOOD]);
    host.session.set_leased(false);
    host.command(sn(1), 2, &[0], 0, true);
    assert_eq!(statuses(&mut host), [GOOD], "a path check never waits");
    host.command(sn(2), 3, &READ_CAPACITY, 8, true);
    assert_eq!(confirm(&mut host), GOOD);
}
