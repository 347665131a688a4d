use super::*;
use crate::forward::{Answer, Initiator, WholeCommand};

/// A session that is not forwarded.
const DIRECT: u64 = 0;

/// An order whose links have one nexus each.
struct Rig(WriteOrder);

impl Rig {
    fn new() -> Self {
        Self(WriteOrder::new(512))
    }

    fn link(&mut self, local: bool) -> u64 {
        let link = self.0.start_link(local);
        self.round_trip(link);
        let initiator = Initiator {
            name: "iqn.a".into(),
            alias: String::new(),
            isid: [0; 6],
            peer: "127.0.0.1:1".parse().unwrap(),
            read_only: false,
        };
        let open = Request::Open {
            nexus: 1,
            initiator,
            resumed: false,
        };
        self.0.received(link, &open);
        link
    }

    fn round_trip(&mut self, link: u64) {
        self.0.before_beat(link, 7);
        self.0.received(link, &Request::Echo(0));
    }

    /// A WRITE (10) of two blocks arrives.
    fn arrive(&mut self, link: u64, tag: u64, block: u8, held: bool) {
        let mut cdb = [0; 16];
        (cdb[0], cdb[5], cdb[8]) = (0x2a, block, 2);
        let call = Call::Command(WholeCommand {
            tag,
            cdb,
            lun: 0,
            expected_len: 1024,
            read: false,
            write: true,
            data: Default::default(),
            held,
        });
        self.0.received(link, &Request::Call { nexus: 1, call });
    }

    fn starts(&mut self, link: u64, tag: u64, block: u64) -> bool {
        let bytes = 512 * block..512 * (block + 2);
        self.0.may_start(Writer { link, nexus: 1 }, tag, bytes)
    }

    fn answer(&mut self, link: u64, tag: u64) {
        let result = Return::Answer {
            tag,
            answer: Answer::default(),
        };
        self.0.replied(link, &Reply::Return { nexus: 1, result });
    }
}

#[test]
fn only_the_echo_of_a_beat_after_the_answer_lets_an_overlapping_write_start() {
    let mut rig = Rig::new();
    let link = rig.link(false);
    rig.arrive(link, 1, 10, false);
    assert!(rig.starts(link, 1, 10) && rig.starts(DIRECT, 1, 12));
    assert!(!rig.starts(DIRECT, 2, 11));
    rig.0.before_beat(link, 7);
    rig.answer(link, 1);
    assert!(!rig.0.wants_beat(link), "one beat is in flight");
    rig.0.received(link, &Request::Echo(0));
    assert!(!rig.starts(DIRECT, 2, 11) && rig.0.wants_beat(link));
    rig.round_trip(link);
    assert!(rig.starts(DIRECT, 2, 11) && rig.0.is_empty());
}

#[test]
fn writes_start_in_the_order_of_their_turns_unless_one_is_aborted() {
    let mut rig = Rig::new();
    let link = rig.link(false);
    rig.arrive(link, 1, 10, false);
    assert!(!rig.starts(DIRECT, 1, 11));
    rig.arrive(link, 2, 12, false);
    assert!(!rig.starts(link, 2, 12));
    let progress = rig.0.progress();
    rig.0.withdraw(
        Writer {
            link: DIRECT,
            nexus: 1,
        },
        1,
    );
    assert!(rig.0.progress() != progress && rig.starts(link, 2, 12));
}

#[test]
fn turns_of_an_ended_link_are_revoked_once_a_write_waits_or_a_new_link_starts() {
    for has_new_link in [false, true] {
        let mut rig = Rig::new();
        let link = rig.link(false);
        rig.arrive(link, 1, 10, false);
        rig.0.end_link(link);
        assert!(!rig.starts(link, 1, 10) && rig.starts(DIRECT, 1, 20));
        assert!(!rig.0.start_revocation(), "the front may still repeat it");
        if has_new_link {
            rig.link(false);
        } else {
            assert!(!rig.starts(DIRECT, 2, 10));
        }
        assert!(rig.0.start_revocation() && !rig.starts(DIRECT, 2, 10));
        rig.0.revoked();
        assert!(rig.starts(DIRECT, 2, 10) && !rig.0.start_revocation());
    }
}

#[test]
fn repetitions_of_the_own_front_go_before_writes_that_arrived_earlier() {
    let mut rig = Rig::new();
    let local = rig.link(true);
    let remote = rig.link(false);
    rig.arrive(remote, 1, 10, false);
    assert!(!rig.starts(remote, 1, 10) && !rig.starts(DIRECT, 1, 20));
    rig.arrive(local, 1, 10, true);
    assert!(rig.starts(local, 1, 10));
    rig.round_trip(local);
    assert!(!rig.starts(remote, 1, 10) && rig.starts(DIRECT, 1, 20));
    rig.answer(local, 1);
    rig.round_trip(local);
    assert!(rig.starts(remote, 1, 10));
}

#[test]
fn only_the_own_front_of_an_unused_session_hears_that_nothing_was_written() {
    for (local, is_used, notices) in [(true, false, 2), (true, true, 1), (false, false, 1)] {
        let mut order = WriteOrder::new(512);
        if is_used {
            order.start_session();
        }
        let link = order.start_link(local);
        let counts = [7, 7, 8].map(|record| order.before_beat(link, record).len());
        assert_eq!(counts, [notices, 0, 1]);
    }
}

#[test]
fn write_that_a_closing_owner_ignores_holds_no_other() {
    let mut rig = Rig::new();
    let link = rig.link(false);
    rig.0.close();
    rig.arrive(link, 2, 10, false);
    assert!(rig.starts(link, 1, 10));
}

#[test]
fn nexus_that_has_ended_keeps_no_turn() {
    let mut rig = Rig::new();
    let link = rig.link(false);
    rig.arrive(link, 1, 10, false);
    rig.0.replied(
        link,
        &Reply::Ended {
            nexus: 1,
            drained: true,
        },
    );
    rig.arrive(link, 2, 10, false);
    rig.round_trip(link);
    assert!(rig.0.is_empty());
}
