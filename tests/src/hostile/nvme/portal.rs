//! A portal with one subsystem behind a real socket. An input is one connection, so it reaches no
//! I/O queue.

use std::collections::BTreeMap;

use client::nvme::initiator::{Command, DISCOVERY_NQN};
use client::nvme::{Portal, Registry, Subsystem};
use client_export::access::Policy;
use client_export::table::SessionTable;
use proto::cluster::{
    ANY_INITIATOR, AccessEntry, ChapSecret, ChapSecrets, DHCHAP_USER, StoredChap, VolumeAccess,
};
use tokio::task::{spawn_local, yield_now};

use super::pdu::{self, ANY_CONTROLLER, with};
use super::{HOST, SUBSYSTEM, check_pdus};
use crate::hostile::portal::{device, exchange, run_to_end};
use crate::hostile::source::Seen;

/// What a connection holds without an I/O queue, and the test's own buffers.
pub const MEMORY: usize = 2 << 20;
pub const WORDS: &[&[u8]] = &[
    SUBSYSTEM.as_bytes(),
    KEYED_HOST.as_bytes(),
    DISCOVERY_NQN.as_bytes(),
];
/// The only host that must authenticate.
const KEYED_HOST: &str = "nqn.2026-01.example:keyed";

fn access_list() -> Policy {
    let chap = StoredChap {
        user: DHCHAP_USER.into(),
        mutual_user: None,
        generated: false,
        sealed: String::new(),
    };
    let entries = vec![
        AccessEntry {
            initiator: ANY_INITIATOR.into(),
            ..AccessEntry::default()
        },
        AccessEntry {
            initiator: KEYED_HOST.into(),
            chap: Some(chap),
            ..AccessEntry::default()
        },
    ];
    let secrets = ChapSecrets {
        initiator: ChapSecret::generate_dhchap(),
        mutual: None,
    };
    Policy::new(
        VolumeAccess {
            restricted: true,
            entries,
        },
        &BTreeMap::from([(String::new(), secrets)]),
    )
}

async fn converse(input: &[u8], seen: &mut Seen) {
    let table = SessionTable::default();
    table.restrict(BTreeMap::from([(SUBSYSTEM.to_owned(), access_list())]));
    let registry = Registry::new(table.clone());
    let _service = Subsystem::serve_device(&registry, SUBSYSTEM, device());
    let portal = Portal::bind(([127, 0, 0, 1], 0).into(), registry).expect("loopback has ports");
    let addr = portal.local_addr().expect("bound");
    let portal = spawn_local(portal.run(std::future::pending()));
    // The connection may close inside a PDU.
    check_pdus(&exchange(addr, input).await, seen);
    while !table.sessions().is_empty() {
        assert!(
            table.sessions().iter().all(|it| it.initiator != KEYED_HOST),
            "a host without its key has logged in"
        );
        yield_now().await;
    }
    portal.abort();
}

/// Input format: a seed for splitting, then the stream.
pub fn run(input: &[u8], seen: &mut Seen) {
    run_to_end(converse(input, seen));
}

/// An authentication with a wrong response, in the Diffie-Hellman group with values of this length.
fn authentication(group: u8, value_bytes: u16) -> Vec<Command> {
    let command = |kind, len: usize| Command::new(0x7f, kind, &[0xe901_0100, len as u32]);
    let send = |message: Vec<u8>| command(0x05, message.len()).output(message);
    let receive = || command(0x06, 1024).input(1024);
    let negotiate = with(with(vec![0; 72], 7, [1, 1, 0, 3, 1, 1, 2, 3]), 42, [group]);
    let mut reply = with(
        with(vec![0; 16], 0, [1, 2, 0, 0, 0, 0, 32, 0, 1]),
        10,
        value_bytes.to_le_bytes(),
    );
    reply.resize(80 + usize::from(value_bytes), 7);
    vec![
        Command::keep_alive(),
        send(negotiate),
        receive(),
        send(reply),
        receive(),
    ]
}

/// Discovery, an admin queue, authentication, and an I/O queue without its controller.
pub fn seeds() -> Vec<Vec<u8>> {
    let admin = |log| {
        vec![
            pdu::enable(),
            Command::identify(1, 0),
            Command::event_request(),
            Command::log_page(log, 0, 2048),
        ]
    };
    let connections = [
        (
            0,
            pdu::connect(DISCOVERY_NQN, HOST, 0, ANY_CONTROLLER),
            admin(0x70),
        ),
        (
            0,
            pdu::connect(SUBSYSTEM, HOST, 0, ANY_CONTROLLER),
            admin(0x0c),
        ),
        (
            pdu::DIGESTS,
            pdu::connect(SUBSYSTEM, HOST, 0, ANY_CONTROLLER),
            admin(0x02),
        ),
        (
            0,
            pdu::connect(SUBSYSTEM, KEYED_HOST, 0, ANY_CONTROLLER),
            authentication(0, 0),
        ),
        (
            0,
            pdu::connect(SUBSYSTEM, KEYED_HOST, 0, ANY_CONTROLLER),
            authentication(1, 256),
        ),
        (
            0,
            pdu::connect(SUBSYSTEM, HOST, 1, 1),
            vec![Command::flush(1)],
        ),
    ];
    let seeds = connections.map(|(digests, connect, commands)| {
        let capsules = (0..).zip([connect].into_iter().chain(commands));
        let capsules =
            capsules.flat_map(|(id, command)| pdu::seal(&pdu::capsule(id, &command), digests));
        [0].into_iter()
            .chain(pdu::initialisation(digests))
            .chain(capsules)
            .collect()
    });
    seeds.into()
}

pub fn records(input: &[u8]) -> Vec<usize> {
    let next = |at: &usize| Some(at + pdu::length(input.get(*at..)?).filter(|len| *len > 0)?);
    std::iter::successors(Some(1), next)
        .take_while(|at| *at < input.len())
        .collect()
}
