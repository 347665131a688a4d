use std::time::Duration;

use super::*;

const WRITE: u8 = 0x2a;
const COMPARE_AND_WRITE: u8 = 0x89;

/// A forwarder with one session, on a link to the owner of epoch 1.
struct Rig {
    forwarder: Forwarder,
    now: u64,
    /// The session that calls.
    nexus: u64,
}

impl Rig {
    fn new(local: bool) -> Self {
        let mut rig = Self {
            forwarder: Forwarder::default(),
            now: 0,
            nexus: 1,
        };
        let peer = "127.0.0.1:1".parse().unwrap();
        let initiator = Initiator {
            name: "iqn.a".into(),
            alias: String::new(),
            isid: [0; 6],
            peer,
            read_only: false,
        };
        rig.step(Input::Login {
            nexus: 1,
            initiator,
        });
        assert_eq!(rig.link(local, 1), "open");
        rig
    }

    /// The outputs in short, without those about the link itself.
    fn step(&mut self, input: Input) -> String {
        let mut out = Vec::new();
        self.forwarder.step(
            self.now,
            Timeouts::of(Duration::from_secs(9)),
            input,
            &mut out,
        );
        let words = out.into_iter().filter_map(|output| match output {
            Output::Send(Request::Open { resumed, .. }) => {
                Some(if resumed { "resume" } else { "open" }.into())
            }
            Output::Send(Request::Call {
                call: Call::Command(command),
                ..
            }) => Some(format!("send {}", command.tag)),
            Output::Return {
                result: Return::Aborted(tag),
                ..
            } => Some(format!("aborted {tag}")),
            Output::Send(Request::Call {
                call: Call::Abort(ROLL_CALL),
                ..
            }) => Some("present".into()),
            Output::Drop { .. } => Some("drop".into()),
            _ => None,
        });
        words.collect::<Vec<String>>().join(", ")
    }

    fn link(&mut self, local: bool, epoch: u64) -> String {
        self.link_with(local, epoch, &[])
    }

    /// The owner says `notices` before its first beat.
    fn link_with(&mut self, local: bool, epoch: u64, notices: &[Return]) -> String {
        self.step(Input::Linked { local });
        for result in notices.iter().cloned() {
            let nexus = ROLL_CALL;
            self.step(Input::Reply(Reply::Return { nexus, result }));
        }
        self.step(Input::Reply(Reply::Beat {
            stamp: 0,
            epoch: Epoch(epoch),
            leased: true,
        }))
    }

    fn call(&mut self, call: Call) -> String {
        self.step(Input::Calls {
            nexus: self.nexus,
            calls: vec![call],
            alive_until: self.now + 6_000,
        })
    }

    fn command(&mut self, tag: u64, opcode: u8, expected_len: u32) -> String {
        let mut cdb = [0; 16];
        (cdb[0], cdb[8]) = (opcode, 1);
        let data = Default::default();
        let write = expected_len > 0;
        self.call(Call::Command(WholeCommand {
            tag,
            cdb,
            lun: 0,
            expected_len,
            read: false,
            write,
            data,
            held: false,
        }))
    }
}

#[test]
fn commands_are_held_for_a_new_epoch_and_dropped_under_the_same_one() {
    for (epoch, expected) in [(2, "resume, send 1, send 2"), (1, "drop")] {
        let mut rig = Rig::new(false);
        assert_eq!(rig.command(1, WRITE, 512), "send 1");
        assert_eq!(rig.step(Input::Unlinked), "");
        assert_eq!(rig.command(2, COMPARE_AND_WRITE, 1024), "");
        assert_eq!(rig.link(true, epoch), expected);
    }
}

#[test]
fn write_in_doubt_is_repeated_only_if_no_other_write_can_have_followed_it() {
    let unwritten = |record| vec![Return::Managed(record), Return::Aborted(0)];
    for (epoch, notices, expected) in [
        (3, unwritten(7), "resume, send 1"),
        (3, unwritten(8), "drop"),
        (4, unwritten(7), "drop"),
        (3, vec![Return::Managed(7)], "drop"),
    ] {
        let mut rig = Rig::new(false);
        rig.link_with(false, 2, &[Return::Managed(7)]);
        rig.command(1, WRITE, 512);
        assert_eq!(rig.link_with(true, epoch, &notices), expected);
    }
}

#[test]
fn writes_in_doubt_are_repeated_first_and_in_the_order_of_their_link() {
    let mut rig = Rig::new(false);
    let initiator = rig.forwarder.nexuses[&1].initiator.clone();
    rig.step(Input::Login {
        nexus: 2,
        initiator,
    });
    rig.link_with(false, 2, &[Return::Managed(7)]);
    rig.nexus = 2;
    rig.command(1, WRITE, 512);
    rig.nexus = 1;
    rig.command(2, WRITE, 512);
    rig.step(Input::Unlinked);
    rig.command(3, WRITE, 512);
    assert_eq!(
        rig.link_with(true, 3, &[Return::Managed(7), Return::Aborted(0)]),
        "resume, resume, send 1, send 2, send 3"
    );
}

#[test]
fn compare_and_write_is_repeated_only_if_the_owner_never_started_it() {
    let mut rig = Rig::new(false);
    rig.command(1, COMPARE_AND_WRITE, 1024);
    assert_eq!(
        rig.step(Input::Reply(Reply::Ended {
            nexus: 1,
            drained: true
        })),
        ""
    );
    assert_eq!(rig.link(false, 2), "resume, send 1");
    assert_eq!(rig.step(Input::Unlinked), "drop");
}

#[test]
fn abort_of_a_sent_command_waits_until_the_old_owner_is_replaced() {
    let mut rig = Rig::new(false);
    rig.command(1, WRITE, 512);
    rig.step(Input::Unlinked);
    rig.command(2, WRITE, 512);
    assert_eq!(
        (rig.call(Call::Abort(1)), rig.call(Call::Abort(2))),
        (String::new(), "aborted 2".into())
    );
    assert_eq!(rig.link(true, 2), "resume, aborted 1");
}

#[test]
fn gateway_that_wakes_from_a_freeze_forwards_nothing_from_its_sessions() {
    for (frozen_ms, epoch) in [(3_000, 1), (6_000, 2)] {
        let mut rig = Rig::new(false);
        rig.command(1, WRITE, 512);
        rig.now += frozen_ms;
        assert_eq!(
            rig.step(Input::Reply(Reply::Beat {
                stamp: 250,
                epoch: Epoch(1),
                leased: true
            })),
            ""
        );
        assert_eq!(rig.link(false, epoch), "drop");
    }
}

#[test]
fn superseded_owner_drops_its_own_sessions() {
    assert_eq!(Rig::new(true).step(Input::Unlinked), "drop");
}

#[test]
fn session_that_has_sent_reserve_gets_a_new_nexus() {
    let mut rig = Rig::new(false);
    rig.command(1, 0x16, 0);
    rig.step(Input::Unlinked);
    assert_eq!(rig.link(true, 2), "open, send 1");
}

#[test]
fn full_window_delays_writes_but_not_path_checks() {
    let mut rig = Rig::new(false);
    for tag in 1..=4 {
        assert_eq!(rig.command(tag, WRITE, MAX_DATA), format!("send {tag}"));
    }
    assert_eq!(
        (rig.command(5, WRITE, 512), rig.command(6, 0, 0)),
        (String::new(), "send 6".into())
    );
    let result = Return::Answer {
        tag: 1,
        answer: Answer::default(),
    };
    assert_eq!(
        rig.step(Input::Reply(Reply::Return { nexus: 1, result })),
        "send 5"
    );
}

#[test]
fn answer_to_a_roll_call_goes_only_to_the_owner_that_sent_it() {
    for (changes_owner, expected) in [(false, "present"), (true, "")] {
        let mut rig = Rig::new(false);
        rig.step(Input::Reply(Reply::Return {
            nexus: 1,
            result: Return::Managed(ROLL_CALL),
        }));
        if changes_owner {
            assert_eq!(rig.link(false, 2), "resume");
        }
        assert_eq!(rig.call(Call::Abort(ROLL_CALL)), expected);
    }
}
