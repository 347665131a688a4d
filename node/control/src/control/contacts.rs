//! Which peers take part in raft. A peer is up only if it answers and keeps up with the log. A peer
//! that merely campaigns may be unable to receive anything.

use std::collections::BTreeMap;

use proto_cluster::cluster::{Reason, ReasonCode};
use proto_cluster::flapping::{FIRST_HOLD_MS, Flaps};
use raft::eraftpb::MessageType;

use super::lease::BootMs;

/// A member that is silent for this long counts as down.
pub(super) const DOWN_AFTER_MS: u64 = 1_500;
/// A member that misses three heartbeats may be failing.
const ANSWERING_WITHIN_MS: u64 = 600;
/// A member counts as down once it has lacked committed entries for this long, and stored none.
const LAGGING_AFTER_MS: u64 = 3_000;
/// A longer gap between two ticks means that this process was paused, which is no peer's outage.
const LOCAL_PAUSE_MS: u64 = 1_000;
/// The longest that a member counts as flapping after its return. A mirror may hold its replica
/// out for longer, and reports that itself.
const MAX_FLAPPING_MS: u64 = 2 * FIRST_HOLD_MS;

#[derive(Debug, Default)]
struct Contact {
    heard_at: BootMs,
    is_up: bool,
    /// When `is_up` last changed.
    changed_at: Option<BootMs>,
    /// Since when it has answered without an outage. `None` once its stream has ended.
    steady_since: Option<BootMs>,
    /// The index at which its log is stuck behind the leader's, and since when.
    stuck: Option<(u64, BootMs)>,
    flaps: Flaps,
    /// The present outage is one of `flaps`.
    is_outage_counted: bool,
    flapping_until: BootMs,
}

impl Contact {
    fn is_lagging(&self) -> bool {
        self.stuck
            .is_some_and(|(_, since)| self.heard_at >= since + LAGGING_AFTER_MS)
    }

    fn set_up(&mut self, now: BootMs, is_up: bool) {
        if self.is_up != is_up {
            self.is_up = is_up;
            self.changed_at = Some(now);
        }
        if is_up && std::mem::take(&mut self.is_outage_counted) {
            self.flapping_until = now + self.flaps.hold_ms().min(MAX_FLAPPING_MS);
        }
    }
}

/// The peers by raft id. A follower hears only its leader.
#[derive(Debug, Default)]
pub(super) struct Contacts {
    peers: BTreeMap<u64, Contact>,
    ticked_at: BootMs,
    /// When the last pause of this process ended.
    resumed_at: BootMs,
}

impl Contacts {
    /// Records a valid message. `behind_at`: the peer's last index, if it lacks committed entries.
    pub fn on_message(
        &mut self,
        now: BootMs,
        from: u64,
        kind: MessageType,
        behind_at: Option<u64>,
    ) {
        use MessageType::{MsgPropose, MsgRequestPreVote, MsgRequestVote};
        if matches!(kind, MsgRequestPreVote | MsgRequestVote | MsgPropose) {
            return;
        }
        let peer = self.peers.entry(from).or_default();
        if peer.steady_since.is_none() || now > peer.heard_at + DOWN_AFTER_MS {
            peer.steady_since = Some(now);
        }
        peer.heard_at = now;
        if peer.stuck.map(|(index, _)| index) != behind_at {
            peer.stuck = behind_at.map(|index| (index, now));
        }
        peer.set_up(now, !peer.is_lagging());
    }

    pub fn on_disconnected(&mut self, id: u64) {
        if let Some(peer) = self.peers.get_mut(&id) {
            peer.steady_since = None;
        }
    }

    /// Marks the silent peers as down. Only a leader counts that as an outage, and not if the
    /// peer's process has ended, which stalls nothing.
    pub fn tick(&mut self, now: BootMs, leading_since: Option<BootMs>) {
        let was_paused = now > std::mem::replace(&mut self.ticked_at, now) + LOCAL_PAUSE_MS;
        if was_paused {
            self.resumed_at = now;
        }
        for peer in self.peers.values_mut() {
            if peer.is_up && now > peer.heard_at + DOWN_AFTER_MS {
                peer.set_up(now, false);
                if leading_since.is_some() && peer.steady_since.is_some() && !was_paused {
                    peer.flaps.record(now);
                    peer.is_outage_counted = true;
                }
            }
        }
    }

    pub fn forget_outages(&mut self, id: u64) {
        if let Some(peer) = self.peers.get_mut(&id) {
            peer.flaps = Flaps::default();
            peer.flapping_until = 0;
        }
    }

    pub fn retain(&mut self, members: impl Fn(u64) -> bool) {
        self.peers.retain(|id, _| members(*id));
    }

    pub fn is_up(&self, id: u64) -> bool {
        self.peers.get(&id).is_some_and(|peer| peer.is_up)
    }

    /// Whether the peer's stream ended before `since`. A leader whose process has ended is replaced
    /// sooner than its silence would mark it as down.
    pub fn has_left_before(&self, id: u64, since: BootMs) -> bool {
        let has_left = |peer: &Contact| peer.steady_since.is_none() && peer.heard_at < since;
        self.peers.get(&id).is_some_and(has_left)
    }

    /// When the peer last went up or down.
    pub fn changed_at(&self, id: u64) -> Option<BootMs> {
        self.peers.get(&id)?.changed_at
    }

    pub fn heard_at(&self, id: u64) -> Option<BootMs> {
        self.peers.get(&id).map(|peer| peer.heard_at)
    }

    /// Since when the peer's process has answered without an outage, if it answers now.
    pub fn steady_since(&self, now: BootMs, id: u64) -> Option<BootMs> {
        let peer = self.peers.get(&id)?;
        peer.steady_since
            .filter(|_| now <= peer.heard_at + ANSWERING_WITHIN_MS)
    }

    /// Since when this process has run without a pause. A request can precede the first tick after one.
    pub fn running_since(&self, now: BootMs) -> BootMs {
        if now > self.ticked_at + LOCAL_PAUSE_MS {
            now
        } else {
            self.resumed_at
        }
    }

    /// What is wrong with a peer that answers.
    pub fn problem(&self, now: BootMs, id: u64) -> Option<Reason> {
        let peer = self.peers.get(&id)?;
        if peer.is_lagging() && now <= peer.heard_at + LAGGING_AFTER_MS {
            let cause =
                "it answers the leader but stores no new raft entries, so it counts as down";
            let next = "run `cluster check-network`, and check the disk of its state directory";
            return Some(Reason::new(ReasonCode::MemberLagging, cause).with_next(next));
        }
        (peer.is_up && now < peer.flapping_until).then(|| {
            let outages = peer.flaps.outages();
            let cause = format!("it is flapping, and has gone silent {outages} times");
            Reason::new(ReasonCode::MemberFlapping, cause)
                .with_next("check its load and its kernel log, and run `cluster check-network`")
        })
    }
}

#[cfg(test)]
mod tests {
    use raft::eraftpb::MessageType::*;

    use super::*;

    const PEER: u64 = 2;

    #[derive(Default)]
    struct Leader {
        contacts: Contacts,
        now: BootMs,
    }

    impl Leader {
        /// The peer sends this message on every tick.
        fn run(&mut self, ms: u64, message: Option<MessageType>, behind_at: Option<u64>) {
            for _ in 0..ms / 100 {
                self.now += 100;
                self.contacts.tick(self.now, Some(0));
                if let Some(kind) = message {
                    self.contacts.on_message(self.now, PEER, kind, behind_at);
                }
            }
        }

        fn verdict(&self) -> (bool, Option<ReasonCode>) {
            let problem = self.contacts.problem(self.now, PEER);
            (self.contacts.is_up(PEER), problem.map(|it| it.code))
        }
    }

    #[test]
    fn own_pause_counts_before_and_after_the_next_tick() {
        let mut contacts = Contacts::default();
        contacts.tick(100, Some(0));
        assert_eq!(contacts.running_since(150), 0);
        assert_eq!(contacts.running_since(9_000), 9_000);
        contacts.tick(9_050, Some(0));
        contacts.tick(9_150, Some(0));
        assert_eq!(contacts.running_since(9_200), 9_050);
    }

    #[test]
    fn a_member_that_only_campaigns_is_down() {
        let mut leader = Leader::default();
        leader.run(1_000, Some(MsgHeartbeatResponse), None);
        assert_eq!(leader.verdict(), (true, None));
        leader.run(2_000, Some(MsgRequestPreVote), None);
        assert_eq!(leader.verdict(), (false, None));
    }

    #[test]
    fn a_member_is_down_while_its_log_is_stuck() {
        let mut leader = Leader::default();
        leader.run(4_000, Some(MsgHeartbeatResponse), Some(7));
        assert_eq!(leader.verdict(), (false, Some(ReasonCode::MemberLagging)));
        leader.run(100, Some(MsgAppendResponse), Some(8));
        assert_eq!(leader.verdict(), (true, None));
    }

    #[test]
    fn three_silences_are_flapping_but_three_restarts_are_not() {
        for (restarts, code) in [(false, Some(ReasonCode::MemberFlapping)), (true, None)] {
            let mut leader = Leader::default();
            for _ in 0..3 {
                leader.run(5_000, Some(MsgHeartbeatResponse), None);
                assert_eq!(leader.verdict(), (true, None));
                if restarts {
                    leader.contacts.on_disconnected(PEER);
                }
                leader.run(3_000, None, None);
            }
            leader.run(FIRST_HOLD_MS, Some(MsgHeartbeatResponse), None);
            assert_eq!(leader.verdict(), (true, code));
            leader.run(100, Some(MsgHeartbeatResponse), None);
            assert_eq!(leader.verdict(), (true, None));

            leader.contacts.on_disconnected(PEER);
            leader.run(3_000, None, None);
            leader.run(100, Some(MsgHeartbeatResponse), None);
            assert_eq!(leader.verdict(), (true, None), "after a later restart");
        }
    }

    #[test]
    fn a_peer_has_left_only_if_its_stream_ended_and_it_stayed_silent() {
        let mut contacts = Contacts::default();
        contacts.on_message(100, 1, MessageType::MsgHeartbeat, None);
        assert!(!contacts.has_left_before(1, 200));
        contacts.on_disconnected(1);
        assert!(contacts.has_left_before(1, 200));
        contacts.on_message(300, 1, MessageType::MsgHeartbeatResponse, None);
        contacts.on_disconnected(1);
        assert!(!contacts.has_left_before(1, 200));
    }
}
