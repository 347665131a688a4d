use proto_base::id::{AttachNo, Epoch};

use super::*;

const BYTES: usize = BLOCK_SIZE as usize;

fn attach(number: u64) -> AttachId {
    AttachId {
        epoch: Epoch(1),
        attach: AttachNo(number),
    }
}

fn origin(role: PeerRole, tag: u64) -> Origin {
    Origin {
        role,
        conn: ConnId(role as u64),
        channel: 0,
        attach: attach(1),
        tag,
    }
}

fn data(tag: u64) -> Bytes {
    vec![tag as u8; BYTES].into()
}

fn written(tag: u64, relayed: bool) -> Output {
    let request = Request::Write {
        block: BlockIndex(tag),
        fua: true,
        sums: block_sums(&data(tag)),
        data: data(tag),
    };
    Output::Write {
        from: origin(PeerRole::Gateway, tag),
        request,
        relayed,
    }
}

fn refused(tag: u64) -> Output {
    let request = Request::Write {
        block: BlockIndex(tag),
        fua: true,
        sums: Vec::new(),
        data: Bytes::new(),
    };
    Output::Write {
        from: origin(PeerRole::Gateway, tag),
        request,
        relayed: false,
    }
}

fn asked(tag: u64) -> Output {
    Output::Reply {
        to: origin(PeerRole::Gateway, tag),
        reply: Reply::payload_missing(),
    }
}

fn target() -> RelayTarget {
    RelayTarget {
        addr: "node:7401".into(),
        replica: ReplicaId::default(),
        attach: attach(2),
        tag: 9,
    }
}

/// A matcher with room for two early payloads. Every request belongs to attach 1.
struct Rig {
    matcher: Matcher,
    current: Option<AttachId>,
}

impl Rig {
    fn new() -> Self {
        Self {
            matcher: Matcher::new(2 * BYTES),
            current: Some(attach(1)),
        }
    }

    fn send(&mut self, role: PeerRole, tag: u64, request: Request) -> Vec<Output> {
        let mut out = Vec::new();
        self.matcher.on_request(
            0,
            (ReplicaId::default(), self.current),
            origin(role, tag),
            request,
            &mut out,
        );
        out
    }

    fn header(&mut self, tag: u64) -> Vec<Output> {
        let checksums = block_sums(&data(tag));
        self.send(
            PeerRole::Gateway,
            tag,
            Request::WriteHeader {
                block: BlockIndex(tag),
                fua: true,
                sums: checksums,
            },
        )
    }

    fn payload(&mut self, role: PeerRole, tag: u64, data: Bytes) -> Vec<Output> {
        self.send(
            role,
            tag,
            Request::Payload {
                replica: ReplicaId::default(),
                data,
                forward: vec![target()],
            },
        )
    }

    fn relay(&mut self, tag: u64) -> Vec<Output> {
        self.payload(PeerRole::Node, tag, data(tag))
    }

    fn tick(&mut self, now: u64) -> Vec<Output> {
        let mut out = Vec::new();
        self.matcher
            .on_tick(now, ReplicaId::default(), self.current, &mut out);
        out
    }
}

#[test]
fn the_first_copy_is_written_in_either_order_of_arrival() {
    let mut rig = Rig::new();
    assert_eq!(
        [rig.header(1), rig.relay(1), rig.relay(1)],
        [vec![], vec![written(1, true)], vec![]]
    );
    assert_eq!(
        [rig.relay(2), rig.payload(PeerRole::Node, 2, data(7))],
        [[], []]
    );
    assert_eq!(
        [rig.header(2), rig.relay(2)],
        [vec![written(2, true)], vec![]]
    );
    assert_eq!(rig.matcher.early_bytes(), 0);
}

#[test]
fn only_a_gateways_payload_that_matches_a_header_is_forwarded() {
    let mut rig = Rig::new();
    rig.header(1);
    let forwarded = Output::Forward {
        to: target(),
        data: data(1),
    };
    assert_eq!(
        rig.payload(PeerRole::Gateway, 1, data(1)),
        [forwarded, written(1, false)]
    );
    assert_eq!(
        [
            rig.payload(PeerRole::Gateway, 1, data(1)),
            rig.payload(PeerRole::Gateway, 2, data(2))
        ],
        [[], []]
    );
}

#[test]
fn r1_nothing_of_an_ended_attach_is_written_or_kept() {
    let mut rig = Rig::new();
    assert_eq!([rig.header(1), rig.relay(2)], [[], []]);
    rig.current = Some(attach(2));
    assert_eq!(
        [rig.relay(1), rig.header(2), rig.relay(3)],
        [vec![refused(1)], vec![refused(2)], vec![]]
    );
    assert_eq!(
        (rig.matcher.early_bytes(), rig.matcher.replicas()),
        (0, vec![])
    );
}

#[test]
fn a_waiting_header_is_refused_when_its_attach_ends() {
    let mut rig = Rig::new();
    rig.header(1);
    rig.current = None;
    assert_eq!(rig.tick(0), [refused(1)]);
}

#[test]
fn r11_a_dropped_or_expired_payload_is_asked_for_again() {
    let mut rig = Rig::new();
    for tag in 1..=3 {
        assert_eq!(rig.relay(tag), []);
    }
    assert_eq!(rig.matcher.early_bytes(), 2 * BYTES);
    rig.tick(EXPIRY_MS - 1);
    assert_eq!(rig.header(1), [written(1, true)]);
    rig.tick(EXPIRY_MS);
    assert_eq!(rig.matcher.early_bytes(), 0);
    assert_eq!(
        [rig.header(2), rig.header(3), rig.relay(3)],
        [[asked(2)], [asked(3)], [written(3, true)]]
    );
}

#[test]
fn a_check_is_answered_only_while_the_payload_is_missing() {
    let mut rig = Rig::new();
    rig.header(1);
    assert_eq!(
        rig.payload(PeerRole::Node, 1, vec![0; 2 * BYTES].into()),
        [asked(1)]
    );
    assert_eq!(
        rig.send(PeerRole::Gateway, 1, Request::PayloadCheck),
        [asked(1)]
    );
    rig.relay(1);
    assert_eq!(rig.send(PeerRole::Gateway, 1, Request::PayloadCheck), []);
}

#[test]
fn r11_headers_beyond_the_limit_of_an_attach_are_refused() {
    let mut rig = Rig::new();
    let limit = MAX_ATTACH_IN_FLIGHT as u64;
    for tag in 1..=limit {
        assert_eq!(rig.header(tag), []);
    }
    assert!(matches!(
        rig.header(limit + 1)[..],
        [Output::Reply {
            reply: Reply::Failed {
                code: Code::Busy,
                ..
            },
            ..
        }]
    ));
}
