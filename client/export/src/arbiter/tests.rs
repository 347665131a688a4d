//! The rules as a front end without checks of its own meets them. The SCSI crate tests whole
//! commands.

use proto_cluster::cluster::{NexusId, ReservationType};

use super::*;
use crate::change::Settings;
use crate::reservation::{self, Action};
use crate::sanitize::Erase;

/// Runs a request against a device full of zeroes. Returns its result, and the sessions that were
/// notified.
fn run(
    arbiter: &mut Arbiter,
    session: &HostSession,
    request: Request,
) -> (Result<(), Refusal>, Vec<u64>) {
    let mut inputs = vec![Input::Submit {
        session: session.number(),
        tag: 0,
        request,
    }];
    let mut ended = None;
    let mut notified = Vec::new();
    while let Some(input) = inputs.pop() {
        let mut outputs = Vec::new();
        arbiter.step(input, &mut outputs);
        for output in outputs {
            match output {
                Output::Submit { id, request, .. } => {
                    let len = if let BlockRequest::Read { len, .. } = request {
                        len as usize
                    } else {
                        0
                    };
                    inputs.push(Input::Completed {
                        id,
                        outcome: BlockOutcome::Done(vec![vec![0; len].into()]),
                    });
                }
                Output::Store(_) => inputs.push(Input::Stored(true)),
                Output::Ended { result, .. } => ended = Some(result.map(drop)),
                Output::Notify { session } => notified.push(session),
                other => panic!("{other:?}"),
            }
        }
    }
    (ended.expect("the request has ended"), notified)
}

fn named(name: &str) -> Host {
    Host::Iscsi(NexusId {
        initiator: name.into(),
        isid: [0; 6],
        portal_group: 1,
    })
}

fn read() -> Request {
    Request::Block(BlockRequest::Read {
        offset: 0,
        len: 512,
    })
}

fn write() -> Request {
    Request::Block(BlockRequest::Write {
        offset: 0,
        data: vec![1; 512].into(),
        fua: false,
    })
}

fn change(change: Change) -> Request {
    Request::Ask(Ask::Change(change))
}

fn persistent(action: Action) -> Request {
    change(Change::Persistent(reservation::Request {
        key: None,
        action,
    }))
}

fn register() -> Request {
    persistent(Action::Register {
        key: 1,
        aptpl: false,
        all_ports: false,
    })
}

#[test]
fn write_that_runs_alone_awaits_an_earlier_one_at_the_device() {
    let mut arbiter = Arbiter::new(ScsiOptions::default());
    let sessions = ["a", "b"].map(|name| arbiter.connect(named(name)));
    sessions[1].write_alone();
    let mut out = Vec::new();
    for session in &sessions {
        let input = Input::Submit {
            session: session.number(),
            tag: 0,
            request: write(),
        };
        arbiter.step(input, &mut out);
    }
    let [Output::Submit { id, .. }] = out[..] else {
        panic!("{out:?}")
    };
    let outcome = BlockOutcome::Done(Vec::new());
    arbiter.step(Input::Completed { id, outcome }, &mut out);
    assert!(
        matches!(out[1..], [Output::Ended { .. }, Output::Submit { .. }]),
        "{out:?}"
    );
}

#[test]
fn read_only_session_can_change_nothing() {
    let mut arbiter = Arbiter::new(ScsiOptions::default());
    let reader = arbiter.connect(named("a"));
    reader.set_read_only(true);
    for request in [
        write(),
        Request::Block(BlockRequest::Discard {
            offset: 0,
            len: 512,
        }),
        Request::Block(BlockRequest::WriteZeroes {
            offset: 0,
            len: 512,
            fua: false,
        }),
        Request::Ask(Ask::Update(Update {
            offset: 0,
            expected: None,
            data: vec![1; 512].into(),
            fua: false,
        })),
        register(),
        change(Change::Reserve),
        change(Change::Modes(Settings {
            write_protect: true,
            ..Settings::default()
        })),
        change(Change::Sanitize {
            erase: Erase::deallocate(4096),
            immediate: false,
        }),
    ] {
        assert_eq!(
            run(&mut arbiter, &reader, request).0,
            Err(Refusal::ReadOnly)
        );
    }
    assert_eq!(run(&mut arbiter, &reader, read()).0, Ok(()));
}

#[test]
fn reservation_binds_a_host_without_a_name() {
    let mut arbiter = Arbiter::new(ScsiOptions::default());
    let holder = arbiter.connect(named("a"));
    let unnamed = arbiter.connect(Host::Unnamed);
    assert_eq!(run(&mut arbiter, &unnamed, write()).0, Ok(()));
    assert_eq!(
        run(&mut arbiter, &unnamed, register()).0,
        Err(Refusal::Conflict)
    );
    for request in [
        register(),
        persistent(Action::Reserve(
            ReservationType::WriteExclusiveAllRegistrants,
        )),
    ] {
        assert_eq!(run(&mut arbiter, &holder, request).0, Ok(()));
    }
    assert_eq!(
        run(&mut arbiter, &unnamed, write()).0,
        Err(Refusal::Conflict)
    );
    assert_eq!(run(&mut arbiter, &unnamed, read()).0, Ok(()));
}

#[test]
fn change_notifies_the_other_sessions_without_a_command_of_theirs() {
    let mut arbiter = Arbiter::new(ScsiOptions::default());
    let sender = arbiter.connect(named("a"));
    let other = arbiter.connect(named("b"));
    let protect = change(Change::Modes(Settings {
        write_protect: true,
        ..Settings::default()
    }));
    assert_eq!(
        run(&mut arbiter, &sender, protect),
        (Ok(()), vec![other.number()])
    );
    assert_eq!(
        (sender.take_notices(), other.take_notices()),
        (vec![], vec![Notice::SettingsChanged])
    );
    assert_eq!(
        run(&mut arbiter, &other, write()).0,
        Err(Refusal::WriteProtected)
    );
}

#[test]
fn confirmation_reaches_the_device_during_a_sanitize() {
    let mut arbiter = Arbiter::new(ScsiOptions::default());
    let session = arbiter.connect(named("a"));
    let sanitize = change(Change::Sanitize {
        erase: Erase::deallocate(4096),
        immediate: true,
    });
    let mut out = Vec::new();
    arbiter.step(
        Input::Submit {
            session: session.number(),
            tag: 0,
            request: sanitize,
        },
        &mut out,
    );
    let [Output::Submit { id, .. }] = out[..] else {
        panic!("{out:?}")
    };
    arbiter.step(
        Input::Completed {
            id,
            outcome: BlockOutcome::Done(Vec::new()),
        },
        &mut out,
    );
    arbiter.step(Input::Stored(true), &mut out);
    assert!(matches!(
        run(&mut arbiter, &session, read()).0,
        Err(Refusal::Sanitizing { .. })
    ));
    assert_eq!(
        run(&mut arbiter, &session, Request::Ask(Ask::Confirm)).0,
        Ok(())
    );
}
