mod hand_over;
mod shares;
mod snapshots;

use node_metadata::state::fixtures::{Bench, VOLUME, definition, gateway, pool, spec};
use node_raft::core::CoreConfig;
use node_raft::memory_log::MemoryLog;

use super::*;
use crate::control::contacts::DOWN_AFTER_MS;
use raft::eraftpb::MessageType::{self, *};
use raft::prelude::{ConfState, Entry, HardState, Snapshot};

/// Member 1 of three, with a volume that gateway `a` has open. The test plays member 2.
struct Rig {
    core: ControlCore,
    now: Now,
    /// The number of [`Output::Changed`] seen.
    changes: usize,
    answers: BTreeMap<Ticket, Result<Reply, Refusal>>,
    sent: Vec<Message>,
    tickets: Ticket,
}

impl Rig {
    fn new() -> Self {
        let mut bench = Bench::ready();
        bench.open("a", false, true);
        Self::of(&bench.machine)
    }

    fn of(machine: &Metadata) -> Self {
        let applied = machine.applied();
        let voters = ConfState {
            voters: vec![1, 2, 3],
            ..ConfState::default()
        };
        let mut snapshot = Snapshot {
            data: machine.encode().into(),
            ..Snapshot::default()
        };
        let metadata = snapshot.mut_metadata();
        metadata.index = applied;
        metadata.term = 1;
        metadata.set_conf_state(voters.clone());
        let hard_state = HardState {
            term: 1,
            commit: applied,
            ..HardState::default()
        };
        let log = MemoryLog::load(voters, hard_state, snapshot, vec![], (applied, 1)).unwrap();
        let mut config = CoreConfig::new(1, vec![1, 2, 3], vec![]);
        config.min_election_tick = 5;
        config.max_election_tick = 6;
        config.snapshot_entries = 16;
        config.tail_entries = 4;
        let raft = RaftCore::new(config, log, 7).unwrap();
        Self {
            core: ControlCore::new(NodeId(1), definition(), raft).unwrap(),
            now: Now {
                boot_ms: 100_000,
                unix_ms: 5,
            },
            changes: 0,
            answers: BTreeMap::new(),
            sent: Vec::new(),
            tickets: 0,
        }
    }

    fn leader() -> Self {
        let mut rig = Self::new();
        rig.campaign();
        rig.answer(&[MsgAppend]);
        rig
    }

    fn step(&mut self, input: Input) {
        let mut out = Vec::new();
        self.core.step(self.now, input, &mut out).unwrap();
        for output in out {
            match output {
                Output::Send(messages) => self.sent.extend(messages),
                Output::Persist(persist) => {
                    self.sent.extend(persist.then_send);
                    self.step(Input::Persisted(persist.number));
                }
                Output::Answer(ticket, answer) => {
                    assert!(
                        self.answers.insert(ticket, answer).is_none(),
                        "{ticket} answered twice"
                    );
                }
                Output::Changed => self.changes += 1,
                Output::BadMessage(bad) => panic!("{bad}"),
            }
        }
    }

    fn tick(&mut self, ms: u64) {
        self.now.boot_ms += ms;
        self.step(Input::Tick);
    }

    /// Wins the election. No follower has the new leader's first entry yet.
    fn campaign(&mut self) {
        for _ in 0..6 {
            self.tick(100);
        }
        self.answer(&[MsgRequestPreVote, MsgRequestVote]);
        assert!(self.core.raft().leads());
    }

    /// Member 2 acknowledges every message of these kinds.
    fn answer(&mut self, kinds: &[MessageType]) {
        let asked = |m: &mut Message| m.to == 2 && kinds.contains(&m.get_msg_type());
        loop {
            let asked: Vec<Message> = self.sent.extract_if(.., asked).collect();
            if asked.is_empty() {
                return;
            }
            self.step(Input::Messages(asked.iter().map(agree).collect()));
        }
    }

    fn ask(&mut self, request: Request) -> Ticket {
        self.tickets += 1;
        self.step(Input::Request(self.tickets, request));
        self.tickets
    }

    fn request(&mut self) -> RequestId {
        RequestId {
            id: Uuid::from_u128(1 << 64 | u128::from(self.tickets)),
            since: self.core.machine().applied(),
        }
    }

    /// Commits and applies a command.
    fn done(&mut self, command: Command) {
        let request = self.request();
        let ticket = self.ask(Request::Lead(request, command));
        self.answer(&[MsgAppend]);
        assert!(
            matches!(self.answers[&ticket], Ok(Reply::Done(_))),
            "{:?}",
            self.answers[&ticket]
        );
    }

    fn open(&mut self, gateway: &str) -> Ticket {
        let request = self.request();
        self.ask(Request::Open {
            request,
            volume: VOLUME,
            gateway: gateway.into(),
            take_over: false,
        })
    }

    fn renew(&mut self) -> Ticket {
        let sessions = vec![SessionRenewal {
            volume: VOLUME,
            epoch: Epoch(1),
            report: None,
        }];
        self.ask(Request::Renew {
            gateway: "a".into(),
            sessions,
        })
    }

    /// Whether the first session's lease was renewed.
    fn is_renewed(&mut self) -> bool {
        let ticket = self.renew();
        self.answer(&[MsgHeartbeat]);
        let Ok(Reply::Renewed(renewals)) = &self.answers[&ticket] else {
            panic!("{:?}", self.answers[&ticket])
        };
        matches!(renewals.results[0].outcome, RenewalOutcome::Granted { .. })
    }

    /// Makes member 2 the leader of `term`. With `entry`, it sends one entry after the last applied
    /// one.
    fn follow(&mut self, term: u64, entry: bool) {
        let applied = self.core.machine().applied();
        let log_term = self.core.raft().term_of(applied).unwrap();
        let mut append = Message {
            from: 2,
            to: 1,
            term,
            index: applied,
            log_term,
            ..Message::default()
        };
        append.commit = applied + u64::from(entry);
        if entry {
            append.entries = vec![Entry {
                index: applied + 1,
                term,
                ..Entry::default()
            }]
            .into();
        }
        append.set_msg_type(MsgAppend);
        self.step(Input::Messages(vec![append]));
        self.sent.clear();
    }
}

#[test]
fn commands_above_the_cluster_level_never_reach_the_log() {
    let mut rig = Rig::leader();
    let last = rig.core.raft().log().last();
    let pools = vec![Pool {
        detail: Some(PoolDetail::default()),
        ..pool(1, "p1", 1 << 30)
    }];
    let raise = Command::RaiseFeatureLevel {
        level: FeatureLevel::SUPPORTED,
    };
    for command in [
        Command::ReportPools {
            node: NodeId(1),
            pools,
        },
        raise,
    ] {
        let request = rig.request();
        let ticket = rig.ask(Request::Lead(request, command));
        assert!(
            matches!(rig.answers[&ticket], Err(Refusal::Invalid { .. })),
            "{:?}",
            rig.answers[&ticket]
        );
    }
    assert_eq!(rig.core.raft().log().last(), last);
}

#[test]
fn a_member_takes_a_snapshot_when_the_level_rises() {
    let mut rig = Rig::new();
    let index = rig.core.machine().applied();
    let command = Command::RaiseFeatureLevel {
        level: FeatureLevel(2),
    };
    let data = Proposal {
        request: rig.request(),
        command,
    }
    .encode()
    .unwrap()
    .into();
    let mut append = Message {
        from: 2,
        to: 1,
        term: 2,
        index,
        log_term: 1,
        commit: index + 1,
        ..Message::default()
    };
    append.entries = vec![Entry {
        index: index + 1,
        term: 2,
        data,
        ..Entry::default()
    }]
    .into();
    append.set_msg_type(MsgAppend);
    rig.step(Input::Messages(vec![append]));
    assert_eq!(rig.core.raft().log().latest_snapshot().data[0], 2);
}

#[test]
fn a_gateway_is_refused_only_below_the_level_of_the_volume() {
    let mut rig = Rig::leader();
    let needed = rig.core.machine().volumes()[&VOLUME].gateway_level();
    for (level, is_admitted) in [(FeatureLevel(needed.0 - 1), false), (needed, true)] {
        let open = Request::Open {
            request: rig.request(),
            volume: VOLUME,
            gateway: "a".into(),
            take_over: false,
        };
        let ticket = rig.ask(Request::FromGateway(
            Software {
                level,
                ..Software::current()
            },
            Box::new(open),
        ));
        rig.answer(&[MsgAppend]);
        assert_eq!(
            rig.answers[&ticket].is_ok(),
            is_admitted,
            "{:?}",
            rig.answers[&ticket]
        );
    }
}

fn agree(to: &Message) -> Message {
    let kind = match to.get_msg_type() {
        MsgRequestPreVote => MsgRequestPreVoteResponse,
        MsgRequestVote => MsgRequestVoteResponse,
        MsgAppend => MsgAppendResponse,
        MsgHeartbeat => MsgHeartbeatResponse,
        other => panic!("{other:?}"),
    };
    let index = to.index + to.entries.len() as u64;
    let mut message = Message {
        from: 2,
        to: 1,
        term: to.term,
        index,
        ..Message::default()
    };
    message.context = to.context.clone();
    message.set_msg_type(kind);
    message
}

#[test]
fn a_follower_decides_nothing_and_names_the_leader() {
    let mut rig = Rig::new();
    rig.follow(2, false);
    let create = Request::Create(rig.request(), spec());
    let leader = Some((NodeId(2), "127.0.0.1:2".to_owned()));
    for ticket in [
        rig.open("a"),
        rig.renew(),
        rig.ask(create),
        rig.ask(Request::Status),
    ] {
        assert_eq!(
            rig.answers[&ticket],
            Err(Refusal::NotLeader {
                leader: leader.clone()
            })
        );
    }
}

#[test]
fn a_new_leader_decides_nothing_before_an_entry_of_its_term_is_applied() {
    // The member was a follower for a while, or led in an earlier term.
    for mut rig in [Rig::new(), Rig::leader()] {
        rig.follow(3, true);
        rig.campaign();
        let create = Request::Create(rig.request(), spec());
        for ticket in [
            rig.open("b"),
            rig.renew(),
            rig.ask(create),
            rig.ask(Request::Status),
        ] {
            let answer = &rig.answers[&ticket];
            assert!(
                matches!(answer, Err(Refusal::Unavailable { .. })),
                "{answer:?}"
            );
        }
        rig.answer(&[MsgAppend]);
        let ticket = rig.open("b");
        rig.answer(&[MsgAppend]);
        let answer = &rig.answers[&ticket];
        assert!(
            matches!(answer, Err(Refusal::InUse { .. })),
            "the last leader may just have renewed it: {answer:?}"
        );
    }
}

#[test]
fn volume_name_that_differs_only_in_case_is_refused() {
    let mut rig = Rig::leader();
    let create = Request::Create(
        rig.request(),
        VolumeSpec {
            name: "Tank".into(),
            ..spec()
        },
    );
    let ticket = rig.ask(create);
    let exists = Refusal::AlreadyExists {
        kind: ObjectKind::Volume,
        name: "tank".into(),
    };
    assert_eq!(rig.answers[&ticket], Err(exists));
}

#[test]
fn a_repeated_request_gets_the_code_of_its_stored_refusal() {
    let mut bench = Bench::ready();
    let set = |number: usize| Command::ChangeSetting {
        key: format!("key-{number}"),
        value: Some("on".into()),
    };
    for number in 0..node_metadata::state::MAX_SETTINGS {
        bench.ok(set(number));
    }
    let mut rig = Rig::of(&bench.machine);
    rig.campaign();
    rig.answer(&[MsgAppend]);
    let request = Request::Lead(rig.request(), set(usize::MAX));
    let first = rig.ask(request.clone());
    rig.answer(&[MsgAppend]);
    let stored = rig.answers[&first].clone().unwrap_err();
    let guessed = Explanation::recognise(stored.clone());
    assert_eq!(guessed.code, RefusalCode::Invalid);

    let mut out = Vec::new();
    let again = Input::Request(first + 1, request);
    rig.core.advance(rig.now, again, &mut out).unwrap();
    let [Action::Answer(_, Err(refused))] = &out[..] else {
        panic!("{out:?}");
    };
    assert_eq!(refused.stored(), stored);
    assert_eq!(refused.explain().code, RefusalCode::LimitReached);
}

#[test]
fn replicas_go_to_nodes_that_are_up_if_there_are_enough() {
    let mut rig = Rig::leader();
    for (replicas, expected) in [(2, vec![1, 2]), (3, vec![1, 2, 3])] {
        let spec = VolumeSpec {
            name: format!("v{replicas}"),
            replicas,
            ..spec()
        };
        let create = Request::Create(rig.request(), spec);
        let ticket = rig.ask(create);
        rig.answer(&[MsgAppend]);
        let Ok(Reply::Volume(volume, _)) = &rig.answers[&ticket] else {
            panic!("{:?}", rig.answers[&ticket])
        };
        let mut nodes: Vec<u64> = volume.mirrors[0]
            .replicas
            .iter()
            .map(|replica| replica.node.0)
            .collect();
        nodes.sort_unstable();
        assert_eq!(nodes, expected, "3 has never been heard");
    }
}

#[test]
fn session_report_is_dropped_with_its_volume() {
    let mut rig = Rig::leader();
    let report = Some(SessionReport::default());
    let sessions = vec![SessionRenewal {
        volume: VOLUME,
        epoch: Epoch(1),
        report,
    }];
    rig.ask(Request::Renew {
        gateway: "a".into(),
        sessions,
    });
    assert_eq!(rig.core.reports.len(), 1);
    rig.done(Command::CloseSession {
        volume: VOLUME,
        epoch: Epoch(1),
        clean: true,
    });
    rig.done(Command::DeleteVolume { volume: VOLUME });
    for node in 1..=3 {
        let replica = ReplicaId(Uuid::from_u128(10 + u128::from(node)));
        rig.done(Command::ReplicaDeleted {
            node: NodeId(node),
            replica,
        });
    }
    assert!(rig.core.reports.is_empty());
}

#[test]
fn unreadable_proposal_stays_out_of_the_log() {
    let mut rig = Rig::leader();
    let last = rig.core.raft().log().last();
    let mut proposal = Message {
        from: 2,
        to: 1,
        ..Message::default()
    };
    proposal.entries = vec![Entry {
        data: vec![99].into(),
        ..Entry::default()
    }]
    .into();
    proposal.set_msg_type(MsgPropose);
    let mut out = Vec::new();
    rig.core
        .step(rig.now, Input::Messages(vec![proposal]), &mut out)
        .unwrap();
    assert!(
        out.iter()
            .any(|output| matches!(output, Output::BadMessage(_)))
    );
    assert_eq!(rig.core.raft().log().last(), last);
}

#[test]
fn deposed_leader_redirects_pending_reads_to_the_new_leader() {
    let mut rig = Rig::leader();
    let ticket = rig.renew();
    rig.follow(3, false);
    let leader = Some((NodeId(2), "127.0.0.1:2".to_owned()));
    assert_eq!(rig.answers[&ticket], Err(Refusal::NotLeader { leader }));
}

#[test]
fn renewal_is_refused_while_an_open_is_pending() {
    let mut rig = Rig::leader();
    assert!(rig.is_renewed());
    let ticket = rig.open("b");
    assert!(!rig.is_renewed(), "the open may still be applied");
    rig.answer(&[MsgAppend]);
    assert!(matches!(rig.answers[&ticket], Err(Refusal::InUse { .. })));
    assert!(rig.is_renewed());
    let ticket = rig.open(&"long".repeat(100_000));
    assert!(matches!(rig.answers[&ticket], Err(Refusal::Invalid { .. })));
    assert!(rig.is_renewed(), "it was never proposed");
}

#[test]
fn refused_retry_of_a_pending_open_still_blocks_renewal() {
    let mut rig = Rig::leader();
    let request = rig.request();
    let open = |gateway: &str| Request::Open {
        request,
        volume: VOLUME,
        gateway: gateway.into(),
        take_over: false,
    };
    let first = rig.ask(open("b"));
    let again = rig.ask(open(&"long".repeat(100_000)));
    assert!(matches!(rig.answers[&again], Err(Refusal::Invalid { .. })));
    assert!(!rig.is_renewed(), "the first may still be applied");
    rig.answer(&[MsgAppend]);
    assert!(rig.answers.contains_key(&first));
    assert!(rig.is_renewed());
}

#[test]
fn open_from_another_term_does_not_clear_the_pending_one() {
    let mut rig = Rig::leader();
    let request = rig.request();
    // An earlier leader proposed this, and forwarded it to the current one.
    let verdict = LeaseVerdict {
        term: 1,
        epoch: Epoch(1),
        ended: false,
    };
    let command = Command::OpenSession {
        volume: VOLUME,
        gateway: "b".into(),
        take_over: false,
        verdict,
    };
    let data = Proposal { request, command }.encode().unwrap();
    let mut passed_on = Message {
        from: 2,
        to: 1,
        ..Message::default()
    };
    passed_on.entries = vec![Entry {
        data: data.into(),
        ..Entry::default()
    }]
    .into();
    passed_on.set_msg_type(MsgPropose);
    rig.step(Input::Messages(vec![passed_on]));
    let first = |m: &mut Message| m.to == 2 && m.get_msg_type() == MsgAppend;
    let first: Vec<Message> = rig.sent.extract_if(.., first).map(|m| agree(&m)).collect();
    rig.ask(Request::Open {
        request,
        volume: VOLUME,
        gateway: "b".into(),
        take_over: false,
    });
    rig.step(Input::Messages(first));
    assert!(!rig.is_renewed(), "the second may still be applied");
    rig.answer(&[MsgAppend]);
    assert!(rig.is_renewed());
}

#[test]
fn open_waits_until_the_last_renewed_lease_expires() {
    use super::super::lease::FULL_LEASE_MS;
    let mut rig = Rig::leader();
    rig.now.boot_ms += FULL_LEASE_MS;
    assert!(rig.is_renewed());
    for (ms, opened) in [(FULL_LEASE_MS - 1, false), (1, true)] {
        rig.now.boot_ms += ms;
        let ticket = rig.open("b");
        rig.answer(&[MsgAppend]);
        assert_eq!(
            rig.answers[&ticket].is_ok(),
            opened,
            "{:?}",
            rig.answers[&ticket]
        );
    }
}

#[test]
fn open_does_not_wait_for_the_lease_of_a_closed_session() {
    let mut rig = Rig::leader();
    assert!(rig.is_renewed());
    rig.done(Command::CloseSession {
        volume: VOLUME,
        epoch: Epoch(1),
        clean: true,
    });
    let ticket = rig.open("b");
    rig.answer(&[MsgAppend]);
    let Ok(Reply::Opened(opened)) = &rig.answers[&ticket] else {
        panic!("{:?}", rig.answers[&ticket])
    };
    assert_eq!((opened.epoch, opened.old_lease_ms), (Epoch(2), 0));
}

#[test]
fn changed_is_emitted_when_the_visible_state_changes() {
    let mut rig = Rig::leader();
    let changes = rig.changes;
    rig.tick(100);
    assert!(rig.is_renewed());
    assert_eq!(rig.changes, changes);
    rig.done(Command::CloseSession {
        volume: VOLUME,
        epoch: Epoch(1),
        clean: true,
    });
    assert!(rig.changes > changes);
}

#[test]
fn a_member_is_confirmed_when_a_command_of_its_own_has_been_applied() {
    let mut rig = Rig::leader();
    let command = Command::DeleteVolume { volume: VOLUME };
    let request = rig.request();
    rig.ask(Request::Lead(request, command.clone()));
    assert!(!rig.core.is_confirmed());
    rig.answer(&[MsgAppend]);
    assert!(rig.core.is_confirmed());
    // The same holds if the command was already applied when the member retried it.
    let mut rig = Rig::leader();
    let request = RequestId {
        id: Uuid::from_u128(1001),
        since: 0,
    };
    rig.ask(Request::Lead(request, command.clone()));
    assert!(
        !rig.core.is_confirmed(),
        "another member proposed that command"
    );
    rig.ask(Request::Forward(request, command));
    assert!(rig.core.is_confirmed());
}

#[test]
fn snapshot_is_accepted_only_if_its_state_matches_its_index() {
    let mut rig = Rig::new();
    let mut bench = Bench::ready();
    bench.open("a", false, true);
    bench.ok(Command::RegisterGateway {
        gateway: gateway("c"),
    });
    for (beyond, taken) in [(1, false), (0, true)] {
        let mut message = Message {
            from: 2,
            to: 1,
            term: 2,
            ..Message::default()
        };
        let mut snapshot = rig.core.raft().log().latest_snapshot().clone();
        snapshot.data = bench.machine.encode().into();
        snapshot.mut_metadata().index = bench.machine.applied() + beyond;
        message.set_snapshot(snapshot);
        message.set_msg_type(MsgSnapshot);
        let mut out = Vec::new();
        rig.core
            .step(rig.now, Input::Messages(vec![message]), &mut out)
            .unwrap();
        assert_eq!(
            out.iter()
                .any(|output| matches!(output, Output::BadMessage(_))),
            !taken,
            "{out:?}"
        );
        assert_eq!(*rig.core.machine() == bench.machine, taken);
    }
}

#[test]
fn log_is_compacted_after_enough_entries() {
    let mut rig = Rig::leader();
    let cut = |rig: &Rig| rig.core.raft().log().latest_snapshot().get_metadata().index;
    let first = cut(&rig);
    for _ in 0..20 {
        rig.done(Command::RegisterGateway {
            gateway: gateway("a"),
        });
    }
    assert_eq!(cut(&rig), first + 16);
}

#[test]
fn view_of_one_volume_is_selected_by_name_or_id() {
    let rig = Rig::leader();
    let name = rig.core.machine().volumes()[&VOLUME].name.clone();
    let volumes = |key: &str| rig.core.machine().view_of_volume(key).volumes.len();
    assert_eq!(
        [name.as_str(), VOLUME.to_string().as_str(), "other"].map(volumes),
        [1, 1, 0]
    );
}

#[test]
fn leader_reports_which_members_are_up_and_since_when() {
    let mut rig = Rig::leader();
    let report = SessionReport::default();
    let sessions = vec![SessionRenewal {
        volume: VOLUME,
        epoch: Epoch(1),
        report: Some(report),
    }];
    rig.ask(Request::Renew {
        gateway: "a".into(),
        sessions,
    });
    let status = |rig: &mut Rig| {
        let ticket = rig.ask(Request::StaleStatus);
        let Ok(Reply::Status(status)) = &rig.answers[&ticket] else {
            panic!("{:?}", rig.answers[&ticket])
        };
        let up = status
            .members
            .iter()
            .map(|member| (member.up, member.since_unix_ms))
            .take(3)
            .collect::<Vec<_>>();
        (
            up,
            status.gateways[0].heard_unix_ms,
            status.sessions.len(),
            status.leader_since_unix_ms,
        )
    };
    let up = vec![(true, None), (true, Some(5)), (false, None)];
    assert_eq!(status(&mut rig), (up, Some(5), 1, Some(5)));
    rig.now.boot_ms = rig.now.boot_ms + DOWN_AFTER_MS + 1;
    rig.now.unix_ms = 9;
    rig.step(Input::Tick);
    assert_eq!(status(&mut rig).0[1], (false, Some(9)));
    rig.answer(&[MsgHeartbeat]);
    assert_eq!(status(&mut rig).0[1], (true, Some(9)));
}

#[test]
fn a_quorum_round_may_take_longer_than_a_tick() {
    let mut rig = Rig::leader();
    let ticket = rig.renew();
    let round = std::mem::take(&mut rig.sent);
    for _ in 0..2 {
        rig.tick(100);
    }
    rig.sent = round;
    rig.answer(&[MsgHeartbeat]);
    assert!(matches!(
        rig.answers.get(&ticket),
        Some(Ok(Reply::Renewed(_)))
    ));
}

#[test]
fn quorum_round_counts_even_after_later_rounds_were_requested() {
    let mut rig = Rig::leader();
    let ticket = rig.renew();
    let round = std::mem::take(&mut rig.sent);
    for _ in 0..4 {
        rig.tick(READ_RETRY_MS);
    }
    let later = rig.renew();
    rig.sent = round;
    rig.answer(&[MsgHeartbeat]);
    assert!(matches!(
        rig.answers.get(&ticket),
        Some(Ok(Reply::Renewed(_)))
    ));
    assert!(
        !rig.answers.contains_key(&later),
        "it came after that round had begun"
    );
}

#[test]
fn requests_without_a_quorum_time_out_and_are_bounded() {
    let mut rig = Rig::leader();
    let command = Request::Forward(rig.request(), Command::DeleteVolume { volume: VOLUME });
    rig.ask(command);
    for _ in 1..MAX_WAITING {
        rig.ask(Request::Status);
    }
    assert!(rig.answers.is_empty());
    let ticket = rig.ask(Request::Status);
    assert!(matches!(
        rig.answers.remove(&ticket),
        Some(Err(Refusal::Unavailable { .. }))
    ));
    rig.tick(REQUEST_MS - 1);
    assert!(rig.answers.is_empty());
    rig.tick(1);
    assert_eq!(rig.answers.len(), MAX_WAITING);
    assert!(
        rig.answers
            .values()
            .all(|answer| matches!(answer, Err(Refusal::Unavailable { .. })))
    );
    assert!(
        rig.core.by_request.is_empty(),
        "timed-out requests leave no state"
    );
}

#[test]
fn any_member_answers_a_stale_status_locally() {
    for mut rig in [Rig::new(), Rig::leader()] {
        let ticket = rig.ask(Request::StaleStatus);
        let Ok(Reply::Status(status)) = &rig.answers[&ticket] else {
            panic!("{:?}", rig.answers[&ticket])
        };
        assert!(status.stale && status.view.volumes.len() == 1);
    }
}

#[test]
fn renewal_by_a_superseded_session_does_not_block_an_open() {
    let mut rig = Rig::leader();
    let request = rig.request();
    let ticket = rig.ask(Request::Open {
        request,
        volume: VOLUME,
        gateway: "b".into(),
        take_over: true,
    });
    rig.answer(&[MsgAppend]);
    assert!(matches!(rig.answers[&ticket], Ok(Reply::Opened(_))));
    rig.now.boot_ms += super::super::lease::FULL_LEASE_MS;
    assert!(!rig.is_renewed());
    let ticket = rig.open("a");
    rig.answer(&[MsgAppend]);
    assert!(
        rig.answers[&ticket].is_ok(),
        "no lease is valid: {:?}",
        rig.answers[&ticket]
    );
}

#[test]
fn new_leader_emits_changed_without_a_metadata_change() {
    let mut rig = Rig::leader();
    let changes = rig.changes;
    let request = rig.request();
    rig.ask(Request::Lead(
        request,
        Command::DeleteVolume { volume: VOLUME },
    ));
    rig.answer(&[MsgAppend]);
    assert!(
        rig.changes > changes,
        "a refused command also confirms the member"
    );
    let changes = rig.changes;
    rig.follow(3, false);
    assert!(
        rig.changes > changes,
        "the relay needs to know the new leader"
    );
}

#[test]
fn member_stays_up_between_messages() {
    let mut rig = Rig::leader();
    rig.tick(100);
    let ticket = rig.ask(Request::StaleStatus);
    let Ok(Reply::Status(status)) = &rig.answers[&ticket] else {
        panic!("{:?}", rig.answers[&ticket])
    };
    assert!(status.members[1].up);
}

#[test]
fn retried_creation_succeeds_after_it_used_the_last_space() {
    let mut rig = Rig::leader();
    let create = Request::Create(
        rig.request(),
        VolumeSpec {
            name: "other".into(),
            size: 3 << 20,
            ..spec()
        },
    );
    let first = rig.ask(create.clone());
    rig.answer(&[MsgAppend]);
    assert!(
        matches!(rig.answers[&first], Ok(Reply::Volume(..))),
        "{:?}",
        rig.answers[&first]
    );
    let again = rig.ask(create);
    assert_eq!(rig.answers.get(&again), rig.answers.get(&first));
}

#[test]
fn name_of_a_deleted_volume_is_free_in_any_letter_case() {
    let mut rig = Rig::leader();
    rig.done(Command::CloseSession {
        volume: VOLUME,
        epoch: Epoch(1),
        clean: true,
    });
    rig.done(Command::DeleteVolume { volume: VOLUME });
    let create = Request::Create(
        rig.request(),
        VolumeSpec {
            name: "Tank".into(),
            ..spec()
        },
    );
    let ticket = rig.ask(create);
    rig.answer(&[MsgAppend]);
    assert!(
        matches!(rig.answers[&ticket], Ok(Reply::Volume(..))),
        "{:?}",
        rig.answers[&ticket]
    );
}

#[test]
fn take_over_waits_for_leases_that_an_earlier_leader_may_have_granted() {
    let mut rig = Rig::leader();
    rig.now.boot_ms += 1_000;
    let request = rig.request();
    let ticket = rig.ask(Request::Open {
        request,
        volume: VOLUME,
        gateway: "b".into(),
        take_over: true,
    });
    rig.answer(&[MsgAppend]);
    let Ok(Reply::Opened(opened)) = &rig.answers[&ticket] else {
        panic!("{:?}", rig.answers[&ticket])
    };
    assert_eq!(
        (opened.epoch, opened.old_lease_ms),
        (Epoch(2), super::super::lease::FULL_LEASE_MS - 1_000)
    );
}

#[test]
fn lost_snapshot_is_sent_again() {
    let mut rig = Rig::leader();
    for _ in 0..20 {
        rig.done(Command::RegisterGateway {
            gateway: gateway("a"),
        });
    }
    // Member 3 was away, and the entries that it needs have been compacted.
    let is_sent = |rig: &mut Rig| {
        let term = rig.core.raft().term();
        let mut heard = Message {
            from: 3,
            to: 1,
            term,
            ..Message::default()
        };
        heard.set_msg_type(MsgHeartbeatResponse);
        rig.sent.clear();
        rig.step(Input::Messages(vec![heard]));
        rig.sent
            .iter()
            .any(|m| m.to == 3 && m.get_msg_type() == MsgSnapshot)
    };
    assert!(is_sent(&mut rig));
    let ways: [fn(&mut Rig); 2] = [
        |rig| rig.core.snapshot_lost(3),
        |rig| rig.step(Input::SnapshotSent(3, false)),
    ];
    for lost in ways {
        assert!(!is_sent(&mut rig), "the snapshot is in flight");
        lost(&mut rig);
        assert!(is_sent(&mut rig));
    }
}

#[test]
fn down_node_gets_no_replica_despite_having_the_most_room() {
    let mut rig = Rig::leader();
    let pools = vec![node_metadata::state::fixtures::pool(3, "p1", 8 << 20)];
    rig.done(Command::ReportPools {
        node: NodeId(3),
        pools,
    });
    let create = Request::Create(
        rig.request(),
        VolumeSpec {
            name: "two".into(),
            replicas: 2,
            ..spec()
        },
    );
    let ticket = rig.ask(create);
    rig.answer(&[MsgAppend]);
    let Ok(Reply::Volume(volume, _)) = &rig.answers[&ticket] else {
        panic!("{:?}", rig.answers[&ticket])
    };
    let nodes: BTreeSet<u64> = volume.mirrors[0]
        .replicas
        .iter()
        .map(|replica| replica.node.0)
        .collect();
    assert_eq!(nodes, BTreeSet::from([1, 2]), "3 has never been heard");
}

#[test]
fn retried_open_does_not_return_an_ended_session() {
    let mut rig = Rig::leader();
    rig.done(Command::CloseSession {
        volume: VOLUME,
        epoch: Epoch(1),
        clean: true,
    });
    let request = rig.request();
    let open = Request::Open {
        request,
        volume: VOLUME,
        gateway: "b".into(),
        take_over: false,
    };
    let first = rig.ask(open.clone());
    rig.answer(&[MsgAppend]);
    assert!(
        matches!(rig.answers[&first], Ok(Reply::Opened(_))),
        "{:?}",
        rig.answers[&first]
    );
    rig.done(Command::CloseSession {
        volume: VOLUME,
        epoch: Epoch(2),
        clean: true,
    });
    let closed = rig.ask(open.clone());
    assert!(
        matches!(rig.answers[&closed], Err(Refusal::Superseded { .. })),
        "{:?}",
        rig.answers[&closed]
    );
    rig.open("a");
    rig.answer(&[MsgAppend]);
    let taken = rig.ask(open);
    assert!(
        matches!(rig.answers[&taken], Err(Refusal::Superseded { .. })),
        "{:?}",
        rig.answers[&taken]
    );
}

fn mirror_report(since_unix_ms: u64) -> MirrorReport {
    let replica = proto_grpc::pb::ReplicaReport {
        replica: vec![2; 16],
        condition: 3,
        since_unix_ms,
        ..Default::default()
    };
    proto_grpc::pb::MirrorReport {
        mirror: vec![1; 16],
        replicas: vec![replica],
        ..Default::default()
    }
    .try_into()
    .unwrap()
}

#[test]
fn ages_in_the_status_depend_on_neither_the_leaders_nor_the_gateways_wall_clock() {
    let mut rig = Rig::leader();
    let renew = |rig: &mut Rig, report| {
        let sessions = vec![SessionRenewal {
            volume: VOLUME,
            epoch: Epoch(1),
            report,
        }];
        rig.ask(Request::Renew {
            gateway: "a".into(),
            sessions,
        });
        rig.now.boot_ms += 100;
    };
    renew(
        &mut rig,
        Some(SessionReport {
            mirrors: vec![mirror_report(7_000)],
            sent_unix_ms: 9_000,
            ..Default::default()
        }),
    );
    renew(&mut rig, None);
    for unix_ms in [1 << 40, 1 << 20] {
        rig.now.unix_ms = unix_ms;
        let status = rig.core.status(rig.now, rig.core.machine().view(false));
        let session = &status.sessions[0];
        let missing_since = session.report.mirrors[0].replicas[0].since_unix_ms;
        let times = [
            status.gateways[0].heard_unix_ms.unwrap(),
            session.heard_unix_ms,
            missing_since,
        ];
        assert_eq!(times.map(|time| unix_ms - time), [100, 100, 2_200]);
        assert_eq!(status.leader_since_unix_ms, Some(unix_ms - 200));
    }
}

#[test]
fn only_the_leader_keeps_reports_and_only_from_registered_gateways() {
    let mut rig = Rig::leader();
    let report = SessionReport {
        mirrors: vec![mirror_report(0); MAX_REPORT_MIRRORS + 1],
        ..SessionReport::default()
    };
    let sessions = vec![SessionRenewal {
        volume: VOLUME,
        epoch: Epoch(1),
        report: Some(report),
    }];
    for gateway in ["a", "nobody"] {
        rig.ask(Request::Renew {
            gateway: gateway.into(),
            sessions: sessions.clone(),
        });
    }
    assert_eq!(rig.core.gateways_heard.keys().collect::<Vec<_>>(), ["a"]);
    assert_eq!(
        rig.core.reports[&VOLUME].report.mirrors.len(),
        MAX_REPORT_MIRRORS
    );
    rig.follow(3, false);
    assert!(rig.core.gateways_heard.is_empty() && rig.core.reports.is_empty());
}
