use std::collections::BTreeMap;

use super::super::log_store::{LogStore, MemoryStore};
use super::*;
use proptest::prelude::*;

const KINDS: [MessageType; 19] = [
    MessageType::MsgHup,
    MessageType::MsgBeat,
    MessageType::MsgPropose,
    MessageType::MsgAppend,
    MessageType::MsgAppendResponse,
    MessageType::MsgRequestVote,
    MessageType::MsgRequestVoteResponse,
    MessageType::MsgSnapshot,
    MessageType::MsgHeartbeat,
    MessageType::MsgHeartbeatResponse,
    MessageType::MsgUnreachable,
    MessageType::MsgSnapStatus,
    MessageType::MsgCheckQuorum,
    MessageType::MsgTransferLeader,
    MessageType::MsgTimeoutNow,
    MessageType::MsgReadIndex,
    MessageType::MsgReadIndexResp,
    MessageType::MsgRequestPreVote,
    MessageType::MsgRequestPreVoteResponse,
];

fn voter(preferred: &[u64]) -> (RaftCore, MemoryStore) {
    let mut store = MemoryStore::default();
    let log = store.load().unwrap().into_log(&[1, 2, 3]).unwrap();
    let mut config = CoreConfig::new(1, vec![1, 2, 3], preferred.to_vec());
    config.min_election_tick = 5;
    config.max_election_tick = 6;
    (RaftCore::new(config, log, 7).unwrap(), store)
}

/// Carries out everything at once; returns what was sent.
pub(super) fn run_outputs(core: &mut RaftCore, store: &mut MemoryStore) -> Vec<Message> {
    let mut sent = Vec::new();
    loop {
        let mut out = Vec::new();
        core.outputs(&mut out);
        if out.is_empty() {
            return sent;
        }
        for output in out {
            match output {
                Output::Send(messages) => sent.extend(messages),
                Output::Persist(persist) => {
                    store.write(std::slice::from_ref(&persist)).unwrap();
                    core.persisted(persist.number);
                    sent.extend(persist.then_send);
                }
                _ => {}
            }
        }
    }
}

fn message(kind: MessageType, from: u64, term: u64) -> Message {
    let mut message = Message {
        from,
        to: 1,
        term,
        ..Message::default()
    };
    message.set_msg_type(kind);
    message
}

/// An append of `entries` entries from voter 2, the leader in term 3.
fn append(after: (u64, u64), entries: u64) -> Message {
    let mut append = message(MessageType::MsgAppend, 2, 3);
    (append.index, append.log_term) = after;
    let entry = |n| Entry {
        index: after.0 + n,
        term: 3,
        data: vec![1].into(),
        ..Entry::default()
    };
    append.entries = (1..=entries).map(entry).collect();
    append
}

/// A snapshot from voter 2, the leader in term 3.
fn snapshot() -> Message {
    let mut message = message(MessageType::MsgSnapshot, 2, 3);
    let metadata = message.mut_snapshot().mut_metadata();
    metadata.index = 9;
    metadata.term = 2;
    metadata.mut_conf_state().voters = vec![1, 2, 3];
    message
}

/// This voter has the leader's log up to `index`.
fn acknowledge(core: &mut RaftCore, from: u64, index: u64) {
    let mut acknowledged = message(MessageType::MsgAppendResponse, from, 2);
    acknowledged.index = index;
    core.message(acknowledged).unwrap();
}

/// The messages to send at once, and the pending writes.
struct Asked {
    sent: Vec<Message>,
    persists: Vec<Persist>,
}

/// Collects the outputs without carrying them out. Writes stay pending until they are reported.
fn asked(core: &mut RaftCore) -> Asked {
    let mut out = Vec::new();
    let mut asked = Asked {
        sent: Vec::new(),
        persists: Vec::new(),
    };
    core.outputs(&mut out);
    for output in out {
        match output {
            Output::Send(messages) => asked.sent.extend(messages),
            Output::Persist(persist) => asked.persists.push(*persist),
            _ => {}
        }
    }
    asked
}

fn elect(core: &mut RaftCore, store: &mut MemoryStore) {
    for _ in 0..6 {
        core.tick(|_| true);
    }
    for kind in [
        MessageType::MsgRequestPreVoteResponse,
        MessageType::MsgRequestVoteResponse,
    ] {
        run_outputs(core, store);
        core.message(message(kind, 2, 2)).unwrap();
    }
    run_outputs(core, store);
    assert!(core.leads());
}

#[test]
fn a_vote_is_sent_only_after_it_is_durable() {
    let (mut core, _) = voter(&[]);
    let mut request = message(MessageType::MsgRequestVote, 2, 5);
    request.log_term = 1;
    core.message(request).unwrap();
    let mut out = Vec::new();
    core.outputs(&mut out);
    let [Output::Persist(persist)] = &out[..] else {
        panic!("{out:?}")
    };
    let hard_state = persist.hard_state.as_ref().unwrap();
    assert_eq!((hard_state.term, hard_state.vote), (5, 2));
    assert_eq!(persist.then_send.len(), 1);
}

#[test]
fn a_preferred_voter_votes_for_another_after_a_long_time_without_a_leader() {
    let (mut core, mut store) = voter(&[1]);
    for (ticks, elects) in [(0, false), (40, true)] {
        for _ in 0..ticks {
            core.tick(|_| true);
        }
        run_outputs(&mut core, &mut store);
        core.message(message(MessageType::MsgRequestVote, 2, 100 + ticks))
            .unwrap();
        let sent = run_outputs(&mut core, &mut store);
        assert_eq!(
            sent.iter().map(|answer| !answer.reject).collect::<Vec<_>>(),
            [elects],
            "{sent:?}"
        );
    }
}

#[test]
fn a_voter_that_lost_entries_requests_them_and_elects_no_candidate_that_may_lack_them() {
    use MessageType::*;
    let (mut core, mut store) = voter(&[]);
    let answer = |core: &mut RaftCore, store: &mut MemoryStore, kind, term, index| {
        let mut request = message(kind, 3, term);
        request.index = index;
        request.log_term = 3;
        request.commit = 4;
        request.commit_term = 2;
        core.message(request).unwrap();
        run_outputs(core, store)
    };
    assert!(
        answer(&mut core, &mut store, MsgRequestVote, 4, 4).is_empty(),
        "the commit index is unknown"
    );
    let mut heartbeat = message(MsgHeartbeat, 2, 3);
    heartbeat.commit = 9;
    heartbeat.context = vec![1].into();
    core.message(heartbeat.clone())
        .expect_err("the loss is reported once");
    run_outputs(&mut core, &mut store);
    core.message(heartbeat).unwrap();
    let sent = run_outputs(&mut core, &mut store);
    assert!(
        matches!(&sent[..], [m] if m.get_msg_type() == MsgHeartbeatResponse && m.context.is_empty())
    );
    core.message(append((0, 0), 5)).unwrap();
    run_outputs(&mut core, &mut store);
    // Its leader is silent. It may have had nine entries, and has five.
    for _ in 0..6 {
        core.tick(|_| true);
    }
    assert_eq!(
        run_outputs(&mut core, &mut store)[0].get_msg_type(),
        MsgRequestPreVote
    );
    core.message(message(MsgRequestPreVoteResponse, 3, 4))
        .unwrap();
    assert!(run_outputs(&mut core, &mut store).is_empty());
    assert!(answer(&mut core, &mut store, MsgRequestVote, 4, 8).is_empty());
    let sent = answer(&mut core, &mut store, MsgRequestVote, 5, 9);
    assert!(
        matches!(&sent[..], [m] if m.get_msg_type() == MsgRequestVoteResponse),
        "{sent:?}"
    );
}

#[test]
fn a_voter_with_an_empty_log_elects_only_a_candidate_with_its_former_entries() {
    use MessageType::*;
    let (mut core, mut store) = voter(&[]);
    let mut heartbeat = message(MsgHeartbeat, 2, 3);
    heartbeat.commit = 9;
    core.message(heartbeat).unwrap_err();
    for _ in 0..6 {
        core.tick(|_| true);
    }
    run_outputs(&mut core, &mut store);
    let mut ask = |term, index, log_term, commit| {
        let mut request = message(MsgRequestVote, 3, term);
        request.index = index;
        request.log_term = log_term;
        request.commit = commit;
        request.commit_term = log_term;
        core.message(request).unwrap();
        run_outputs(&mut core, &mut store)
    };
    assert!(ask(4, 0, 0, 0).is_empty(), "it has lost everything, too");
    assert!(
        ask(5, 12, 2, 4).is_empty(),
        "a longer log of an older term may lack what was committed"
    );
    let sent = ask(6, 9, 3, 4);
    assert!(
        matches!(&sent[..], [m] if m.get_msg_type() == MsgRequestVoteResponse && !m.reject),
        "{sent:?}"
    );
}

#[test]
fn a_heartbeat_commits_nothing_of_an_old_log() {
    let (mut core, mut store) = voter(&[]);
    core.message(append((0, 0), 5)).unwrap();
    run_outputs(&mut core, &mut store);
    // Term 4 replaced these entries, and this voter acknowledged that before it was rolled back.
    let mut heartbeat = message(MessageType::MsgHeartbeat, 3, 4);
    heartbeat.commit = 9;
    core.message(heartbeat).unwrap_err();
    run_outputs(&mut core, &mut store);
    assert_eq!(core.applied(), 0, "these entries were not committed");
}

#[test]
fn a_voter_that_lost_entries_remembers_the_highest_commit_index() {
    use MessageType::*;
    for kind in [MsgRequestVote, MsgRequestPreVote] {
        for (index, log_term, commit, elected) in [
            (9, 3, 9, true),
            (9, 4, 8, true),
            (8, 4, 8, false),
            (12, 3, 8, false),
        ] {
            let (mut core, mut store) = voter(&[]);
            // The last heartbeat was delayed.
            for (from, term, commit) in [(2, 3, 9), (3, 4, 7), (2, 3, 9)] {
                let mut heartbeat = message(MsgHeartbeat, from, term);
                heartbeat.commit = commit;
                let _ = core.message(heartbeat);
                run_outputs(&mut core, &mut store);
            }
            for _ in 0..6 {
                core.tick(|_| true);
            }
            run_outputs(&mut core, &mut store);
            let mut request = message(kind, 3, 6);
            request.index = index;
            request.log_term = log_term;
            request.commit = commit;
            request.commit_term = 3;
            core.message(request).unwrap();
            let sent = run_outputs(&mut core, &mut store);
            let votes = sent.iter().any(|m| m.to == 3 && !m.reject);
            assert_eq!(
                votes, elected,
                "{kind:?} {index} {log_term} {commit}: {sent:?}"
            );
        }
    }
}

#[test]
fn a_voter_that_lost_entries_refuses_a_leadership_transfer() {
    let (mut core, mut store) = voter(&[]);
    core.message(append((0, 0), 5)).unwrap();
    let mut heartbeat = message(MessageType::MsgHeartbeat, 2, 3);
    heartbeat.commit = 9;
    core.message(heartbeat).unwrap_err();
    run_outputs(&mut core, &mut store);
    core.message(message(MessageType::MsgTimeoutNow, 2, 3))
        .unwrap();
    assert!(run_outputs(&mut core, &mut store).is_empty());
}

#[test]
fn a_leader_that_is_not_preferred_hands_over_to_one_that_is() {
    let (mut core, mut store) = voter(&[3]);
    elect(&mut core, &mut store);
    acknowledge(&mut core, 3, 1);
    run_outputs(&mut core, &mut store);
    let handed = (0..30).any(|_| {
        core.tick(|id| id == 3);
        core.message(message(MessageType::MsgHeartbeatResponse, 3, 2))
            .unwrap();
        let sent = run_outputs(&mut core, &mut store);
        sent.iter()
            .any(|m| m.get_msg_type() == MessageType::MsgTimeoutNow && m.to == 3)
    });
    assert!(handed);
}

#[test]
fn a_leader_whose_disk_hangs_hands_over() {
    let (mut core, mut store) = voter(&[1]);
    elect(&mut core, &mut store);
    acknowledge(&mut core, 2, 1);
    run_outputs(&mut core, &mut store);
    core.propose(vec![1]).unwrap();
    asked(&mut core);
    acknowledge(&mut core, 2, 2);
    let handed = (0..60).position(|_| {
        core.tick(|_| true);
        core.message(message(MessageType::MsgHeartbeatResponse, 2, 2))
            .unwrap();
        let sent = asked(&mut core).sent;
        sent.iter()
            .any(|m| m.get_msg_type() == MessageType::MsgTimeoutNow && m.to == 2)
    });
    assert!(handed.is_some_and(|tick| tick > 30), "{handed:?}");
}

#[test]
fn a_leader_without_a_quorum_steps_down() {
    let (mut core, mut store) = voter(&[]);
    elect(&mut core, &mut store);
    for _ in 0..20 {
        core.tick(|_| false);
        run_outputs(&mut core, &mut store);
    }
    assert!(!core.leads(), "others may hear it, and would wait for it");
}

#[test]
fn a_newer_log_is_elected_whatever_its_voters_priority() {
    for (log_term, index, granted) in [(4, 1, true), (3, 1, false), (3, 2, true)] {
        let (mut core, mut store) = voter(&[1]);
        core.message(append((0, 0), 1)).unwrap();
        run_outputs(&mut core, &mut store);
        assert_eq!(core.term_of(1), Some(3));
        let mut asks = message(MessageType::MsgRequestVote, 3, 5);
        asks.log_term = log_term;
        asks.index = index;
        asks.commit = 1;
        for _ in 0..6 {
            core.tick(|_| false);
        }
        core.message(asks).unwrap();
        let sent = run_outputs(&mut core, &mut store);
        let answer = sent
            .iter()
            .find(|m| m.get_msg_type() == MessageType::MsgRequestVoteResponse);
        assert_eq!(
            answer.map(|m| !m.reject),
            Some(granted),
            "entry {index} of term {log_term}"
        );
    }
}

#[test]
fn a_preferred_voter_keeps_the_lead() {
    let (mut core, mut store) = voter(&[1, 3]);
    elect(&mut core, &mut store);
    acknowledge(&mut core, 3, 1);
    for _ in 0..30 {
        core.tick(|id| id == 3);
        core.message(message(MessageType::MsgHeartbeatResponse, 3, 2))
            .unwrap();
        let sent = run_outputs(&mut core, &mut store);
        assert!(
            sent.iter()
                .all(|m| m.get_msg_type() != MessageType::MsgTimeoutNow)
        );
    }
}

#[test]
fn proposals_are_taken_between_hand_overs_that_fail() {
    let (mut core, mut store) = voter(&[3]);
    elect(&mut core, &mut store);
    acknowledge(&mut core, 3, 1);
    let mut taken = 0;
    for _ in 0..40 {
        core.tick(|_| true);
        core.message(message(MessageType::MsgHeartbeatResponse, 3, 2))
            .unwrap();
        taken += u32::from(core.propose(vec![1]).is_ok());
        let last = core.log().last();
        acknowledge(&mut core, 3, last);
        run_outputs(&mut core, &mut store);
    }
    assert!(core.leads() && taken > 20, "{taken} in 40 ticks");
}

#[test]
fn a_proposal_that_reaches_a_follower_goes_no_further() {
    let (mut core, mut store) = voter(&[]);
    core.message(message(MessageType::MsgHeartbeat, 2, 3))
        .unwrap();
    run_outputs(&mut core, &mut store);
    let mut proposal = message(MessageType::MsgPropose, 3, 0);
    proposal.entries.push(Entry {
        data: vec![1].into(),
        ..Entry::default()
    });
    core.message(proposal).unwrap();
    assert_eq!(run_outputs(&mut core, &mut store), vec![]);
}

#[test]
fn entries_are_acknowledged_when_all_of_them_are_durable() {
    let (mut core, _) = voter(&[]);
    core.message(append((0, 0), 1)).unwrap();
    let first = asked(&mut core).persists[0].number;
    let second = append((1, 3), 1);
    core.message(second.clone()).unwrap();
    let mut written = asked(&mut core).persists;
    core.persisted(first);
    core.message(second.clone()).unwrap();
    let repeated = asked(&mut core);
    assert_eq!(repeated.sent, vec![], "the second is still being written");
    written.extend(repeated.persists);
    for persist in written.iter() {
        core.persisted(persist.number);
    }
    core.message(second).unwrap();
    assert_eq!(asked(&mut core).sent[0].index, 2);
}

#[test]
fn a_leaders_own_copy_counts_when_it_is_durable() {
    let (mut core, mut store) = voter(&[]);
    elect(&mut core, &mut store);
    acknowledge(&mut core, 2, 1);
    run_outputs(&mut core, &mut store);
    core.propose(vec![1]).unwrap();
    let written = asked(&mut core).persists;
    // Heartbeats and their replies cause no disk write.
    for _ in 0..3 {
        core.tick(|_| true);
        core.message(message(MessageType::MsgHeartbeatResponse, 3, 2))
            .unwrap();
        asked(&mut core);
    }
    acknowledge(&mut core, 2, 2);
    asked(&mut core);
    assert_eq!(core.applied(), 1, "one of three has it");
    for persist in written.iter() {
        core.persisted(persist.number);
    }
    asked(&mut core);
    assert_eq!(core.applied(), 2);
}

#[test]
fn no_campaign_starts_while_a_snapshot_is_being_installed() {
    let (mut core, mut store) = voter(&[]);
    core.message(snapshot()).unwrap();
    let written = asked(&mut core).persists;
    core.message(message(MessageType::MsgTimeoutNow, 2, 3))
        .unwrap();
    for _ in 0..20 {
        core.tick(|_| true);
    }
    assert_eq!(asked(&mut core).sent, vec![]);
    for persist in written.iter() {
        core.persisted(persist.number);
    }
    for _ in 0..20 {
        core.tick(|_| true);
    }
    let campaigns = run_outputs(&mut core, &mut store);
    assert!(
        campaigns
            .iter()
            .any(|m| m.get_msg_type() == MessageType::MsgRequestPreVote),
        "{campaigns:?}"
    );
}

#[test]
fn a_voter_starts_again_from_the_last_snapshot() {
    let start_again = |store: &mut MemoryStore| {
        let log = store.load().unwrap().into_log(&[1, 2, 3]).unwrap();
        let core = RaftCore::new(CoreConfig::new(1, vec![1, 2, 3], vec![]), log, 8).unwrap();
        let log = core.log();
        (
            log.latest_snapshot().data.to_vec(),
            core.applied(),
            core.term(),
            log.before(),
            log.last(),
        )
    };
    // Its own snapshot.
    let (mut core, mut store) = voter(&[]);
    let mut entries = append((0, 0), 600);
    entries.commit = 600;
    core.message(entries).unwrap();
    run_outputs(&mut core, &mut store);
    let mut out = Vec::new();
    core.compact(b"machine".to_vec(), &mut out);
    let [Output::Persist(persist)] = &out[..] else {
        panic!("{out:?}")
    };
    store.write(std::slice::from_ref(persist)).unwrap();
    assert_eq!(
        start_again(&mut store),
        (b"machine".to_vec(), 600, 3, (88, 3), 600)
    );
    assert_eq!(
        core.log().before(),
        (88, 3),
        "nor does the memory hold more"
    );
    // A snapshot from the leader.
    let (mut core, mut store) = voter(&[]);
    let mut sent = snapshot();
    sent.mut_snapshot().data = b"machine".to_vec().into();
    core.message(sent).unwrap();
    let mut out = Vec::new();
    core.outputs(&mut out);
    let [Output::Restore(machine), Output::Persist(persist)] = &out[..] else {
        panic!("{out:?}")
    };
    assert_eq!(machine, b"machine");
    store.write(std::slice::from_ref(persist)).unwrap();
    assert_eq!(
        start_again(&mut store),
        (b"machine".to_vec(), 9, 3, (9, 2), 9)
    );
}

#[test]
fn a_log_of_many_bytes_is_cut_before_it_has_many_entries() {
    for (bytes, cut) in [(1, false), (20 << 10, true)] {
        let (mut core, mut store) = voter(&[]);
        let mut entries = append((0, 0), 600);
        for entry in entries.entries.iter_mut() {
            entry.data = vec![1; bytes].into();
        }
        entries.commit = 600;
        core.message(entries).unwrap();
        run_outputs(&mut core, &mut store);
        assert_eq!(
            (core.applied(), core.wants_snapshot()),
            (600, cut),
            "entries of {bytes} bytes"
        );
    }
}

#[test]
fn impossible_messages_are_refused() {
    use MessageType::*;
    let (mut core, mut store) = voter(&[]);
    elect(&mut core, &mut store);
    let change = |mut m: Message, change: &dyn Fn(&mut Message)| {
        change(&mut m);
        m
    };
    let of = |kind, term, with: &dyn Fn(&mut Message)| change(message(kind, 2, term), with);
    let entry = |index, term| Entry {
        index,
        term,
        ..Entry::default()
    };
    let members = |with: &dyn Fn(&mut ConfState)| {
        change(snapshot(), &|m| {
            with(m.mut_snapshot().mut_metadata().mut_conf_state())
        })
    };
    for bad in [
        // An unknown sender or the wrong receiver.
        message(MsgHeartbeat, 9, 2),
        message(MsgHeartbeat, 1, 2),
        of(MsgHeartbeat, 2, &|m| m.to = 3),
        message(MsgHup, 2, 2),
        message(MsgReadIndex, 2, 0),
        message(MsgReadIndexResp, 2, 2),
        message(MsgPropose, 2, 0),
        // These numbers would overflow.
        message(MsgHeartbeat, 2, u64::MAX),
        of(MsgAppend, 3, &|m| {
            (m.index, m.log_term, m.entries) = (u64::MAX, 1, vec![entry(0, 1)].into())
        }),
        of(MsgHeartbeatResponse, 2, &|m| m.commit = u64::MAX),
        change(snapshot(), &|m| {
            m.mut_snapshot().mut_metadata().index = u64::MAX
        }),
        // The leader is probing where this one's log ends.
        of(MsgAppendResponse, 2, &|m| {
            (m.reject, m.reject_hint) = (true, u64::MAX)
        }),
        // An acknowledgement beyond the log's end.
        of(MsgAppendResponse, 2, &|m| m.index = 99),
        // Entries with term 0, with a later term than the leader's, and with a gap.
        of(MsgAppend, 3, &|m| {
            (m.commit, m.entries) = (1, vec![entry(1, 0)].into())
        }),
        of(MsgAppend, 3, &|m| m.entries = vec![entry(1, 4)].into()),
        of(MsgAppend, 3, &|m| m.entries = vec![entry(2, 3)].into()),
        of(MsgAppend, 3, &|m| {
            m.entries = vec![entry(1, 3), entry(3, 3)].into()
        }),
        change(snapshot(), &|m| m.mut_snapshot().mut_metadata().term = 4),
        // Other members.
        members(&|m| m.voters = vec![1]),
        members(&|m| m.learners = vec![3]),
        members(&|m| m.learners_next = vec![3]),
        members(&|m| m.voters_outgoing = vec![1, 2, 3]),
        members(&|m| m.auto_leave = true),
    ] {
        assert!(core.message(bad.clone()).is_err(), "{bad:?}");
    }
}

fn roster(members: &[u64], voters: &[u64], outgoing: &[u64]) -> Roster {
    Roster {
        members: members.into(),
        voters: voters.into(),
        outgoing: outgoing.into(),
        preferred: vec![],
        last_id: 6,
    }
}

#[test]
fn a_newer_member_is_heard_only_without_another_leader_and_a_removed_one_never() {
    let (mut core, _) = voter(&[]);
    core.reconfigure(roster(&[1, 2, 3], &[1, 2, 3], &[]))
        .unwrap();
    for (from, heard) in [(6, false), (7, true), (7, true), (8, false), (6, false)] {
        assert_eq!(
            core.message(message(MessageType::MsgHeartbeat, from, 3))
                .is_ok(),
            heard,
            "{from}"
        );
    }
}

#[test]
fn joint_consensus_commits_only_with_both_majorities() {
    let (mut core, mut store) = voter(&[]);
    elect(&mut core, &mut store);
    core.reconfigure(roster(&[1, 2, 3, 4, 5], &[1, 4, 5], &[1, 2, 3]))
        .unwrap();
    for (from, applied) in [(4, 0), (5, 0), (2, 1)] {
        acknowledge(&mut core, from, 1);
        run_outputs(&mut core, &mut store);
        assert_eq!(core.applied(), applied, "after {from}");
    }
}

#[test]
fn a_leader_that_loses_its_vote_steps_down_and_never_campaigns() {
    let (mut core, mut store) = voter(&[]);
    elect(&mut core, &mut store);
    core.reconfigure(roster(&[1, 2, 3], &[2, 3], &[1, 2, 3]))
        .unwrap();
    core.reconfigure(roster(&[1, 2, 3], &[2, 3], &[])).unwrap();
    run_outputs(&mut core, &mut store);
    core.message(message(MessageType::MsgHeartbeat, 2, 3))
        .unwrap();
    run_outputs(&mut core, &mut store);
    for _ in 0..20 {
        core.tick(|_| true);
    }
    assert_eq!(
        (run_outputs(&mut core, &mut store), core.leader()),
        (vec![], None)
    );
}

#[test]
fn a_sole_voter_campaigns_only_once_its_log_is_durable() {
    let (mut core, mut store) = voter(&[]);
    core.reconfigure(roster(&[1, 2], &[1], &[])).unwrap();
    core.message(append((0, 0), 1)).unwrap();
    let written = asked(&mut core).persists;
    for _ in 0..20 {
        core.tick(|_| true);
    }
    assert!(!core.leads());
    store.write(&written).unwrap();
    for persist in written.iter() {
        core.persisted(persist.number);
    }
    for _ in 0..20 {
        core.tick(|_| true);
    }
    assert!(core.leads());
}

#[test]
fn a_forwarded_configuration_change_and_a_snapshot_that_contradicts_its_state_are_refused() {
    let (mut core, mut store) = voter(&[]);
    elect(&mut core, &mut store);
    let mut proposal = message(MessageType::MsgPropose, 2, 0);
    let entry_type = EntryType::EntryConfChangeV2;
    let bytes = || vec![1].into();
    proposal.entries.push(Entry {
        entry_type,
        data: bytes(),
        context: bytes(),
        ..Entry::default()
    });
    assert!(core.message(proposal).is_err());
    let joint = roster(&[1, 2, 3, 4], &[1, 2, 4], &[1, 2, 3]);
    let mut sent = snapshot();
    assert!(
        core.message_with_roster(sent.clone(), Some(&joint))
            .is_err()
    );
    sent.mut_snapshot()
        .mut_metadata()
        .set_conf_state(joint.conf_state());
    core.message_with_roster(sent, Some(&joint)).unwrap();
}

/// A number below `most`, or near the maximum.
fn number(most: u64) -> impl Strategy<Value = u64> {
    prop_oneof![40 => 0..most, 1 => u64::MAX / 2 - 2..u64::MAX / 2 + 3, 1 => Just(u64::MAX)]
}

/// Adds the newly committed entries to `known`, and checks the earlier ones against the log and the
/// store. A snapshot may replace entries, but only together with all that precede them.
fn check_committed(core: &RaftCore, store: &mut MemoryStore, known: &mut BTreeMap<u64, Entry>) {
    let log = core.log();
    let committed = core.node.raft.raft_log.committed;
    assert!(
        known.keys().all(|index| *index <= committed),
        "the commit index fell to {committed}"
    );
    let first = log.before().0 + 1;
    for entry in log
        .entries(
            first,
            committed + 1,
            None,
            raft::GetEntriesContext::empty(false),
        )
        .unwrap()
    {
        assert_eq!(
            known.entry(entry.index).or_insert_with(|| entry.clone()),
            &entry,
            "a committed entry changed"
        );
    }
    let durable = store.load().unwrap();
    for (index, entry) in known.range(durable.before.0 + 1..) {
        assert_eq!(
            durable.entries.iter().find(|stored| stored.index == *index),
            Some(entry),
            "in the store"
        );
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 2000, ..ProptestConfig::default() })]
    #[test]
    fn no_message_crashes_a_voter_or_changes_a_committed_entry(
        start in 0..3,
        fields in prop::collection::vec(
            (
                (0..19usize, 0..4u64, 0..6u64, 0..4usize, any::<bool>()),
                (number(8), number(6), number(9), number(12)),
                (number(2), number(3), number(2), 0..3u64),
            ),
            1..60,
        ),
    ) {
        let (mut core, mut store) = voter(&[]);
        // A voter with an empty log, a leader with committed entries, or a follower with some.
        if start == 1 {
            elect(&mut core, &mut store);
            core.propose(vec![1]).unwrap();
            run_outputs(&mut core, &mut store);
            acknowledge(&mut core, 2, 2);
        } else if start == 2 {
            core.message(Message { commit: 2, ..append((0, 0), 4) }).unwrap();
        }
        run_outputs(&mut core, &mut store);
        let mut committed = BTreeMap::new();
        check_committed(&core, &mut store, &mut committed);
        assert_eq!(committed.len(), if start == 0 { 0 } else { 2 });
        let mut payloads = 2u32..;
        for (
            (kind, from, term, entries, reject),
            (index, log_term, commit, hint),
            (request_snapshot, commit_term, priority, read),
        ) in fields
        {
            let mut m = message(KINDS[kind], from, term);
            m.index = index;
            m.log_term = log_term;
            // The check only ensures that a leader commits no more than this voter acknowledged.
            m.commit = commit;
            m.reject = reject;
            m.reject_hint = hint;
            m.request_snapshot = request_snapshot;
            m.commit_term = commit_term;
            m.priority = priority as i64;
            // The answer to a read of ours, perhaps.
            m.context = [7, read].map(u64::to_le_bytes).concat().into();
            core.read();
            for at in 1..=entries as u64 {
                let index = index.wrapping_add(at);
                let term = log_term.max(1);
                // Every entry is unique, so that a replacement shows even if it has the same term.
                let data = payloads.next().unwrap().to_le_bytes().to_vec().into();
                let entry = Entry { index, term: term.max(m.term.min(hint)), data, ..Entry::default() };
                m.entries.push(entry);
            }
            if KINDS[kind] == MessageType::MsgSnapshot {
                let metadata = m.mut_snapshot().mut_metadata();
                metadata.index = hint;
                metadata.term = log_term;
                metadata.mut_conf_state().voters = vec![1, 2, 3];
            }
            let _ = core.message(m);
            run_outputs(&mut core, &mut store);
            core.tick(|_| true);
            run_outputs(&mut core, &mut store);
            check_committed(&core, &mut store, &mut committed);
        }
    }
}

#[test]
fn a_leader_with_a_hung_disk_stays_if_the_others_have_no_quorum() {
    let (mut core, mut store) = voter(&[1]);
    elect(&mut core, &mut store);
    acknowledge(&mut core, 2, 1);
    run_outputs(&mut core, &mut store);
    core.propose(vec![1]).unwrap();
    asked(&mut core);
    acknowledge(&mut core, 2, 2);
    for _ in 0..60 {
        core.tick(|id| id == 2);
        core.message(message(MessageType::MsgHeartbeatResponse, 2, 2))
            .unwrap();
        let sent = asked(&mut core).sent;
        assert!(
            sent.iter()
                .all(|m| m.get_msg_type() != MessageType::MsgTimeoutNow),
            "3 is dead: {sent:?}"
        );
    }
    assert!(core.leads());
}

#[test]
fn a_snapshot_that_got_lost_is_sent_again() {
    let (mut core, mut store) = voter(&[]);
    elect(&mut core, &mut store);
    for _ in 0..600 {
        core.propose(vec![1]).unwrap();
    }
    run_outputs(&mut core, &mut store);
    let last = core.log().last();
    acknowledge(&mut core, 2, last);
    run_outputs(&mut core, &mut store);
    core.compact(b"machine".to_vec(), &mut Vec::new());
    // Voter 3 has no entries, and the first ones have been truncated.
    let mut is_sent = |core: &mut RaftCore| {
        core.message(message(MessageType::MsgHeartbeatResponse, 3, 2))
            .unwrap();
        let sent = run_outputs(core, &mut store);
        sent.iter()
            .any(|m| m.to == 3 && m.get_msg_type() == MessageType::MsgSnapshot)
    };
    assert!(is_sent(&mut core));
    assert!(!is_sent(&mut core), "it is on its way");
    core.snapshot_sent(3, false);
    assert!(is_sent(&mut core));
}

#[test]
fn a_leader_with_a_busy_but_progressing_disk_stays() {
    let (mut core, mut store) = voter(&[1]);
    elect(&mut core, &mut store);
    acknowledge(&mut core, 2, 1);
    run_outputs(&mut core, &mut store);
    let mut writing = Vec::new();
    for _ in 0..60 {
        core.propose(vec![1]).expect("no transfer is in progress");
        // A write ends when the next one has begun.
        let ended = std::mem::replace(&mut writing, asked(&mut core).persists);
        for persist in ended.iter() {
            core.persisted(persist.number);
        }
        let last = core.log().last();
        acknowledge(&mut core, 2, last);
        core.tick(|_| true);
    }
    assert!(core.leads());
}

#[test]
fn leadership_is_not_transferred_to_a_dead_or_lagging_voter() {
    let (mut core, mut store) = voter(&[2, 3]);
    elect(&mut core, &mut store);
    for _ in 0..30 {
        core.propose(vec![1]).unwrap();
    }
    run_outputs(&mut core, &mut store);
    // 2 has everything, and dies. 3 has been away.
    let last = core.log().last();
    acknowledge(&mut core, 2, last);
    run_outputs(&mut core, &mut store);
    for tick in 1..=15 {
        core.tick(|id| id == 3);
        core.message(message(MessageType::MsgHeartbeatResponse, 3, 2))
            .unwrap();
        assert!(
            core.propose(vec![1]).is_ok(),
            "at tick {tick} proposals wait for a hand-over"
        );
        run_outputs(&mut core, &mut store);
    }
}

#[test]
fn a_snapshot_is_not_durable_because_what_was_written_before_it_is() {
    let (mut core, _) = voter(&[]);
    core.message(append((0, 0), 1)).unwrap();
    let before = asked(&mut core).persists;
    core.message(snapshot()).unwrap();
    let written = asked(&mut core).persists;
    for persist in before.iter() {
        core.persisted(persist.number);
    }
    for _ in 0..20 {
        core.tick(|_| true);
    }
    assert_eq!(asked(&mut core).sent, vec![], "no campaign starts yet");
    for persist in written.iter() {
        core.persisted(persist.number);
    }
}

#[test]
fn a_voter_restarts_from_a_snapshot_whose_commit_index_was_never_written_alone() {
    let (mut core, mut store) = voter(&[]);
    core.message(append((0, 0), 600)).unwrap();
    run_outputs(&mut core, &mut store);
    // A commit index alone is not written.
    let mut heartbeat = message(MessageType::MsgHeartbeat, 2, 3);
    heartbeat.commit = 600;
    core.message(heartbeat).unwrap();
    run_outputs(&mut core, &mut store);
    let mut out = Vec::new();
    core.compact(b"machine".to_vec(), &mut out);
    let [Output::Persist(persist)] = &out[..] else {
        panic!("{out:?}")
    };
    store.write(std::slice::from_ref(persist)).unwrap();
    let log = store.load().unwrap().into_log(&[1, 2, 3]).unwrap();
    let core = RaftCore::new(CoreConfig::new(1, vec![1, 2, 3], vec![]), log, 8).unwrap();
    assert_eq!(core.applied(), 600);
}

#[test]
fn a_leader_keeps_the_lead_where_no_preferred_voter_can_have_it() {
    for preferred in [&[][..], &[3]] {
        let (mut core, mut store) = voter(preferred);
        elect(&mut core, &mut store);
        acknowledge(&mut core, 2, 1);
        run_outputs(&mut core, &mut store);
        for _ in 0..30 {
            core.tick(|id| id == 2);
            core.message(message(MessageType::MsgHeartbeatResponse, 2, 2))
                .unwrap();
            let sent = run_outputs(&mut core, &mut store);
            let hands_over = sent
                .iter()
                .any(|m| m.get_msg_type() == MessageType::MsgTimeoutNow);
            assert!(
                !hands_over,
                "2 is as good as this one; preferred: {preferred:?}"
            );
        }
        assert!(core.leads());
    }
}

#[test]
fn a_leader_that_has_nothing_to_write_keeps_the_lead() {
    let (mut core, mut store) = voter(&[1]);
    elect(&mut core, &mut store);
    acknowledge(&mut core, 2, 1);
    acknowledge(&mut core, 3, 1);
    run_outputs(&mut core, &mut store);
    for _ in 0..60 {
        core.tick(|_| true);
        core.message(message(MessageType::MsgHeartbeatResponse, 2, 2))
            .unwrap();
        let sent = run_outputs(&mut core, &mut store);
        assert!(
            sent.iter()
                .all(|m| m.get_msg_type() != MessageType::MsgTimeoutNow),
            "its disk is idle: {sent:?}"
        );
    }
    assert!(core.leads());
}

#[test]
fn a_voter_that_has_forgotten_its_term_ignores_its_peers_and_then_follows_but_does_not_vote() {
    let (core, mut store) = voter(&[]);
    let mut core = core.with_promise(Promise::UNKNOWN);
    core.message(append((0, 0), 1)).unwrap();
    assert_eq!(run_outputs(&mut core, &mut store), vec![]);
    for _ in 0..30 {
        core.tick(|_| true);
    }
    run_outputs(&mut core, &mut store);
    let mut request = message(MessageType::MsgRequestVote, 3, 3);
    request.index = 50;
    request.log_term = 2;
    core.message(request).unwrap();
    assert_eq!(run_outputs(&mut core, &mut store), vec![]);
    core.message(append((0, 0), 1)).unwrap();
    assert_eq!(run_outputs(&mut core, &mut store)[0].index, 1);
    assert!(!core.has_lost_entries());
}
