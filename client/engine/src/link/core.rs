//! Tells a silent node from a slow network. See "Failure detection" in
//! `docs/design/control-plane.md`, and R2 in `docs/design/replication.md` for what happens next.
//!
//! Only bytes from the node's process count as a sign of life, because the kernel of a frozen
//! process still acknowledges data. A node that is busy receiving sends keepalives
//! ([`proto_frame::flow::Heartbeat`]).

use proto_frame::flow::{COPYING_TAG, KEEPALIVE_TAG};
use proto_frame::runtime::socket::TcpStats;

use crate::mirror::Congestion;

/// The default silence after which a node counts as failed. With the failover that follows,
/// initiators wait about 1.5 s.
pub const SILENT_MS: u64 = proto_cluster::cluster::DEFAULT_NODE_TIMEOUT_MS as u64;
/// A volume may set a shorter timeout. Its links are *alert* for this long after a request, and
/// only then use it.
const ALERT_MS: u64 = 2_000;
/// An alert link's interval between pings, and the gap between two checks that counts as a pause of
/// this process.
const ALERT_PING_MS: u64 = 100;
const ALERT_PAUSE_MS: u64 = 250;
/// An alert link allows this multiple of the longest round trip of a ping, which it remembers for
/// this long.
const PEAK_FACTOR: u64 = 8;
const PEAK_LASTS_MS: u64 = 60_000;
/// Interval between pings.
const PING_MS: u64 = 500;
/// Interval between the pings of a resting link. All of them are due at once, so that they share a
/// wake-up.
const RESTING_PING_MS: u64 = 2_000;
/// A longer gap between two checks means that this process was itself paused, so the silence is not
/// the node's fault.
const LOCAL_PAUSE_MS: u64 = 1_000;
/// The shortest interval between two samples of TCP's statistics.
const SAMPLE_MS: u64 = 200;
/// [`SILENT_MS`] allows for round trips up to this long. Beyond it, the limit grows by four times
/// the excess.
const TOLERATED_RTT_MS: u64 = 500;
/// What lost packets add to a round trip: two retransmission timeouts.
const LOSS_MS: u64 = 800;
/// A link is slow above this round-trip time and below this rate. Only there do losses cause long
/// pauses.
const SLOW_RTT_MS: u64 = 20;
const SLOW_BYTES_PER_MS: u64 = 1_000;
/// The most that is added to [`SILENT_MS`], and how long an addition lasts.
const MAX_GRACE_MS: u64 = 4_000;
const GRACE_LASTS_MS: u64 = 10_000;
/// What is added after this host's own queue has dropped a link's packets.
const HELD_BACK_GRACE_MS: u64 = 2_500;
/// The link has a backlog if the last answered ping was queued this long ago.
const BACKLOG_MS: u64 = 3 * PING_MS;
/// More than pings and keepalives amount to. A link advances once it has carried [`ADVANCE_BYTES`]
/// beyond that.
const CHATTER_BYTES_PER_S: u64 = 400;
const ADVANCE_BYTES: u64 = 512;
/// A reply that takes this long to arrive shows that the network is slow.
const SLOW_REPLY_MS: u64 = 15;

const _: () = assert!(
    RESTING_PING_MS * 3 <= proto_base::limits::LEASE_MS,
    "pings keep the attaches alive (R1)"
);

/// The action that is due on a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Due {
    Nothing,
    /// Send a ping whose tag is the current time.
    Ping,
    GiveUp,
}

/// What a link has measured. Links share it, because one whose packets are all dropped can measure
/// nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Network {
    /// Data is waiting for a slow link.
    pub full: bool,
    /// What delays and losses add to [`SILENT_MS`].
    pub grace_ms: u64,
}

/// The counters of a connection at one time.
#[derive(Clone, Copy, Debug, Default)]
struct Sample {
    at: u64,
    moved_bytes: u64,
    losses: u64,
}

/// A duration, and when it was measured.
#[derive(Clone, Copy, Debug)]
struct Measured {
    ms: u64,
    at: u64,
}

/// Tracks the liveness of one connection.
#[derive(Debug)]
pub struct Liveness {
    heard: u64,
    pinged: u64,
    checked: u64,
    /// Nothing has been received since the last ping.
    awaiting: bool,
    resting: bool,
    /// What a congested network adds to [`SILENT_MS`].
    grace: Measured,
    full: bool,
    nearby_grace_ms: u64,
    sample: Sample,
    /// Bytes carried beyond pings and keepalives, since the last report of a backlog.
    advanced_bytes: u64,
    /// When the last answered ping was queued. Frames keep their order, so all earlier ones have
    /// arrived.
    carried_until: u64,
    /// When the reply that is arriving began, or was last reported.
    partial_since: Option<u64>,
    /// The volume's node timeout.
    timeout_ms: u64,
    alert_until: Option<u64>,
    /// The longest recent round trip of a ping.
    peak: Measured,
}

impl Liveness {
    /// A connection made at `now`, in milliseconds.
    pub fn new(now: u64) -> Self {
        Self {
            heard: now,
            pinged: now,
            checked: now,
            awaiting: false,
            resting: false,
            grace: Measured { ms: 0, at: now },
            full: false,
            nearby_grace_ms: 0,
            sample: Sample {
                at: now,
                ..Sample::default()
            },
            advanced_bytes: 0,
            carried_until: now,
            partial_since: None,
            timeout_ms: SILENT_MS,
            alert_until: None,
            peak: Measured { ms: 0, at: now },
        }
    }

    /// Records that data was received.
    pub fn heard(&mut self, now: u64) {
        self.heard = now;
        self.checked = now;
        self.awaiting = false;
    }

    /// Like [`heard`](Self::heard), and reports a reply that arrives slowly. `completed`: the data
    /// completed a frame.
    pub fn on_received(&mut self, now: u64, completed: bool) -> Option<Congestion> {
        self.heard(now);
        if completed {
            self.partial_since = None;
            return None;
        }
        let since = self.partial_since.get_or_insert(now);
        (now >= *since + SLOW_REPLY_MS).then(|| {
            *since = now + PING_MS;
            Congestion::SlowReply
        })
    }

    /// Records a ping reply, which may be unsolicited.
    pub fn on_ping_reply(&mut self, tag: u64) -> Option<Congestion> {
        match tag {
            KEEPALIVE_TAG => {}
            COPYING_TAG => return Some(Congestion::SlowCopies),
            queued_at => {
                self.carried_until = self.carried_until.max(queued_at.min(self.pinged));
                let round_trip = self.heard.saturating_sub(queued_at);
                if round_trip >= self.peak.ms || self.heard >= self.peak.at + PEAK_LASTS_MS {
                    self.peak = Measured {
                        ms: round_trip,
                        at: self.heard,
                    };
                }
            }
        }
        None
    }

    /// Sets the volume's node timeout.
    pub(super) fn set_timeout(&mut self, timeout_ms: u64) {
        self.timeout_ms = timeout_ms;
    }

    /// Records that requests wait for the node, under the volume's node timeout. Returns whether
    /// [`next`](Self::next) may have become earlier.
    #[doc(hidden)]
    pub fn on_waiting(&mut self, now: u64, timeout_ms: u64) -> bool {
        let was_alert = self.alert_until.is_some();
        self.timeout_ms = timeout_ms;
        self.alert_until = (timeout_ms < SILENT_MS).then_some(now + ALERT_MS);
        let has_woken = self.alert_until.is_some() && !was_alert;
        if has_woken {
            // The earlier silence may have been the pause between two pings.
            self.heard = now;
            self.checked = now;
        }
        has_woken
    }

    /// Whether [`on_sample`](Self::on_sample) is due. Ask only after receiving data: the delays and
    /// losses that a dead host causes must not extend its own timeout.
    pub fn wants_sample(&self, now: u64) -> bool {
        now >= self.sample.at + SAMPLE_MS && (!self.resting || now >= self.pinged + SLOW_RTT_MS)
    }

    /// Takes in TCP's statistics, and the bytes received plus those acknowledged so far. Reports a
    /// backlog that advances.
    pub fn on_sample(
        &mut self,
        now: u64,
        stats: &TcpStats,
        moved_bytes: u64,
    ) -> Option<Congestion> {
        let last = std::mem::replace(
            &mut self.sample,
            Sample {
                at: now,
                moved_bytes,
                losses: stats.losses,
            },
        );
        let elapsed = now.saturating_sub(last.at);
        let moved = moved_bytes.saturating_sub(last.moved_bytes);
        let slow = stats.rtt_ms >= SLOW_RTT_MS && moved < elapsed * SLOW_BYTES_PER_MS;
        let lossy = slow && stats.losses > last.losses;
        self.full = slow && stats.unacknowledged > stats.segment_bytes;
        let delay_ms = stats.rtt_ms + if lossy { LOSS_MS } else { 0 };
        let grace_ms = (4 * delay_ms.saturating_sub(TOLERATED_RTT_MS)).min(MAX_GRACE_MS);
        if grace_ms >= self.grace.ms || now >= self.grace.at + GRACE_LASTS_MS {
            self.grace = Measured {
                ms: grace_ms,
                at: now,
            };
        }
        // A node whose disk hangs stops reading and sends keepalives. That is no backlog of the
        // network's.
        let waiting = now >= self.carried_until + BACKLOG_MS;
        let advanced =
            (self.advanced_bytes + moved).saturating_sub(elapsed * CHATTER_BYTES_PER_S / 1_000);
        self.advanced_bytes = if waiting && advanced < ADVANCE_BYTES {
            advanced
        } else {
            0
        };
        (waiting && advanced >= ADVANCE_BYTES).then_some(Congestion::Backlog {
            since: self.carried_until,
        })
    }

    /// What this link has lately measured.
    pub fn network(&self) -> Network {
        Network {
            full: self.full,
            grace_ms: self.grace.ms,
        }
    }

    /// Takes in what the process's links have measured. `held_back` returns [`TcpStats::held_back`]
    /// for this link. That counts only on a full network, because a firewall or a missing route has
    /// the same effect.
    pub fn on_nearby(&mut self, now: u64, nearby: Network, held_back: impl FnOnce() -> bool) {
        self.nearby_grace_ms = nearby.grace_ms;
        if nearby.full && held_back() {
            self.grace = Measured {
                ms: self.grace.ms.max(HELD_BACK_GRACE_MS),
                at: now,
            };
        }
    }

    /// The silence after which the node counts as failed. It grows if the network has lately been
    /// congested.
    pub fn limit_ms(&self) -> u64 {
        let measured_ms = if self.alert_until.is_some() {
            PEAK_FACTOR * self.peak.ms
        } else {
            SILENT_MS
        };
        measured_ms.min(SILENT_MS).max(self.timeout_ms) + self.grace.ms.max(self.nearby_grace_ms)
    }

    /// Whether the link pings rarely, because nothing waits for the node.
    pub fn is_resting(&self) -> bool {
        self.resting
    }

    /// Starts or ends a rest. A request ends it, and then has the usual timeout.
    pub fn set_resting(&mut self, now: u64, resting: bool) {
        if self.sleeps() && !resting {
            self.heard = now;
            self.checked = now;
            self.carried_until = now;
        }
        self.resting = resting;
    }

    fn sleeps(&self) -> bool {
        self.resting && !self.awaiting
    }

    /// When [`look`](Self::look) is due next.
    pub fn next(&self) -> u64 {
        if self.sleeps() {
            return (self.pinged + 1).next_multiple_of(RESTING_PING_MS);
        }
        let ping_ms = if self.alert_until.is_some() {
            ALERT_PING_MS
        } else {
            PING_MS
        };
        (self.heard + self.limit_ms()).min(self.pinged + ping_ms)
    }

    /// Checks the timers at `now`.
    pub fn look(&mut self, now: u64) -> Due {
        self.alert_until.take_if(|until| now >= *until);
        let gap_ms = now.saturating_sub(self.checked);
        if self.sleeps() || gap_ms > LOCAL_PAUSE_MS {
            self.heard = now;
        } else if self.alert_until.is_some() && gap_ms > ALERT_PAUSE_MS {
            // The host is short of CPU, and a node may share it.
            self.peak = Measured {
                ms: self.peak.ms.max(gap_ms),
                at: now,
            };
        }
        self.checked = now;
        if now.saturating_sub(self.heard) >= self.limit_ms() {
            return Due::GiveUp;
        }
        if now < self.next() {
            return Due::Nothing;
        }
        self.pinged = now;
        self.awaiting = true;
        Due::Ping
    }
}

#[cfg(test)]
mod tests;
