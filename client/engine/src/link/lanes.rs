//! Spreads a link's channels over several connections, called lanes, while the link carries bulk
//! data. There is no I/O.
//!
//! Networks limit the rate of a single flow. An idle link, a slow one and one with small requests
//! use only lane 0, because more connections would cost them pings, pacing accuracy and batching.
//!
//! A channel's frames must reach the node in order. A change of width therefore sends a
//! [`Request::Lane`] on every lane, and holds all later frames until the node has answered each of
//! those.

use proto_base::id::AttachId;
use proto_base::limits::MAX_LANES;
use proto_frame::frame::{Encoded, Kind, Outgoing, Request};

/// Smaller payloads are not bulk data.
const BULK_BYTES: usize = 32 << 10;
/// A link widens when it carries this much bulk data in the period, which is about 540 Mbit/s.
const WIDEN_BYTES: u64 = 16 << 20;
const PERIOD_MS: u64 = 250;
/// It narrows when it has not carried a quarter of that in any period for this long.
const NARROW_AFTER_MS: u64 = 2_000;

#[derive(Debug, Default)]
struct Lane {
    frames: Outgoing,
    /// Requests that await a reply, not counting pings.
    unanswered: u64,
}

/// The period over which bulk traffic is counted.
#[derive(Clone, Copy, Debug, Default)]
struct Period {
    since: u64,
    bytes: u64,
}

/// The frames that are queued for one node. Times are in milliseconds.
#[derive(Debug, Default)]
pub struct Lanes {
    /// Names the link to the node. `None` if the node has no lanes.
    key: Option<u64>,
    lanes: [Lane; MAX_LANES],
    /// The lanes in use, beside lane 0.
    extra: usize,
    /// The channels in the order of their first attach. They take turns at the lanes.
    channels: Vec<u32>,
    /// Unanswered [`Request::Lane`]s, and the frames that wait for them.
    barriers: usize,
    held: Vec<Encoded>,
    unsent_bulk: u64,
    period: Period,
    /// While the link is busy: the end of the last period that kept it so.
    busy_at: Option<u64>,
}

impl Lanes {
    /// The state of a new connection.
    pub fn new(key: Option<u64>) -> Self {
        Self {
            key,
            ..Self::default()
        }
    }

    /// Queues a frame. Returns the lane that has something new to send.
    #[inline]
    pub fn push(&mut self, frame: Encoded) -> Option<usize> {
        if self.barriers > 0 {
            self.held.push(frame);
            return None;
        }
        let kind = frame.kind();
        let channel = frame.channel();
        if kind == Kind::Attach && !self.channels.contains(&channel) {
            self.channels.push(channel);
        }
        let turn = || {
            self.channels
                .iter()
                .position(|known| *known == channel)
                .unwrap_or_default()
        };
        let index = if self.extra == 0 {
            0
        } else {
            turn() % (self.extra + 1)
        };
        self.unsent_bulk += bulk(frame.payload.len());
        self.lanes[index].unanswered += u64::from(kind.is_answered());
        self.lanes[index].frames.push(frame);
        Some(index)
    }

    /// Lets `send` take frames from a lane. Only sent bytes count as traffic, because a slow link
    /// has a long queue too.
    pub fn send<T>(&mut self, lane: usize, send: impl FnOnce(&mut Outgoing) -> T) -> T {
        let frames = &mut self.lanes[lane].frames;
        let before = frames.bytes();
        let result = send(frames);
        let sent_bulk = self.unsent_bulk.min((before - frames.bytes()) as u64);
        self.unsent_bulk -= sent_bulk;
        self.period.bytes += sent_bulk;
        result
    }

    pub fn frames(&mut self, lane: usize) -> &mut Outgoing {
        &mut self.lanes[lane].frames
    }

    /// Whether no request awaits a reply on this lane.
    pub fn is_idle(&self, lane: usize) -> bool {
        self.lanes[lane].unanswered == 0
    }

    /// So many requests on lane 0 may never be answered.
    pub fn forget(&mut self, requests: u32) {
        let unanswered = &mut self.lanes[0].unanswered;
        *unanswered = unanswered.saturating_sub(requests.into());
    }

    /// Records a reply other than a ping's. Returns true if held frames were queued.
    #[inline]
    pub fn on_reply(&mut self, lane: usize, kind: Kind, payload_bytes: usize) -> bool {
        self.period.bytes += bulk(payload_bytes);
        let unanswered = &mut self.lanes[lane].unanswered;
        *unanswered = unanswered.saturating_sub(kind.is_answered().into());
        if kind != Kind::Lane {
            return false;
        }
        self.barriers = self.barriers.saturating_sub(1);
        for frame in std::mem::take(&mut self.held) {
            self.push(frame);
        }
        self.barriers == 0
    }

    /// Judges the recent traffic. Returns true if the link has just become busy.
    pub fn review(&mut self, now: u64) -> bool {
        let Period { since, bytes } = self.period;
        if now < since + PERIOD_MS {
            return false;
        }
        let bytes = bytes * PERIOD_MS / (now - since);
        self.period = Period {
            since: now,
            bytes: 0,
        };
        let begins = self.busy_at.is_none() && bytes >= WIDEN_BYTES && self.key.is_some();
        self.busy_at = match self.busy_at {
            Some(_) if bytes >= WIDEN_BYTES / 4 => Some(now),
            Some(at) => Some(at).filter(|at| now < at + NARROW_AFTER_MS),
            None => begins.then_some(now),
        };
        begins
    }

    /// The number of lanes that the link should use.
    pub fn wanted(&self) -> usize {
        if self.busy_at.is_some() {
            self.channels.len().clamp(1, MAX_LANES)
        } else {
            1
        }
    }

    /// Sends a barrier on `lane`, which also tells the node that the connection is this lane.
    pub fn announce(&mut self, lane: usize) {
        let request = Request::Lane {
            link: self.key.expect("the node has lanes"),
            lane: lane as u32,
        };
        self.barriers += 1;
        self.lanes[lane].unanswered += 1;
        self.lanes[lane]
            .frames
            .push(request.encode(0, AttachId::default(), 0));
    }

    /// Whether every barrier has been answered.
    pub fn is_settled(&self) -> bool {
        self.barriers == 0
    }

    /// Uses `width` lanes from now on. The link must be settled, and all the old and the new lanes
    /// must be connected.
    pub fn set_width(&mut self, width: usize) {
        for lane in 0..width.max(self.extra + 1) {
            self.announce(lane);
        }
        self.extra = width - 1;
    }

    /// Whether only lane 0 is still needed.
    pub fn is_narrow(&self) -> bool {
        self.extra == 0 && self.is_settled() && (1..MAX_LANES).all(|lane| self.is_idle(lane))
    }

    /// The other lanes have been closed. They may have left a part of a ping.
    pub fn on_narrowed(&mut self) {
        self.lanes[1..].fill_with(Lane::default);
    }
}

fn bulk(payload_bytes: usize) -> u64 {
    if payload_bytes >= BULK_BYTES {
        payload_bytes as u64
    } else {
        0
    }
}

#[cfg(test)]
mod tests {
    use proto_base::id::BlockIndex;
    use proto_frame::frame::SetView;

    use super::*;

    fn read(channel: u32) -> Encoded {
        Request::Read {
            block: BlockIndex(0),
            count: 1,
        }
        .encode(channel, AttachId::default(), 1)
    }

    /// A link with the channels 0, 4 and 8.
    fn link(key: Option<u64>) -> Lanes {
        let attach = Request::Attach {
            replica: Default::default(),
            mirror: Default::default(),
            lease_ms: 1,
            set: SetView::default(),
        };
        let mut lanes = Lanes::new(key);
        for channel in [0, 4, 8] {
            lanes.push(attach.encode(channel, AttachId::default(), 1));
        }
        lanes
    }

    /// The width that is wanted after a period with 32 MiB in replies of this size.
    fn wanted_after(lanes: &mut Lanes, reply_bytes: usize) -> usize {
        for _ in 0..(32 << 20) / reply_bytes {
            lanes.on_reply(0, Kind::Read, reply_bytes);
        }
        lanes.review(PERIOD_MS);
        lanes.wanted()
    }

    #[test]
    fn only_bulk_data_widens_a_link_to_a_node_that_has_lanes() {
        assert_eq!(wanted_after(&mut link(Some(1)), 4 << 10), 1);
        assert_eq!(wanted_after(&mut link(None), 256 << 10), 1);
        let mut lanes = link(Some(1));
        assert_eq!(wanted_after(&mut lanes, 256 << 10), 3);
        let later = [NARROW_AFTER_MS, PERIOD_MS + NARROW_AFTER_MS]
            .map(|now| (lanes.review(now), lanes.wanted()));
        assert_eq!(later, [(false, 3), (false, 1)]);
    }

    #[test]
    fn writes_widen_a_link_only_when_they_leave() {
        let mut lanes = link(Some(1));
        let write = Request::Write {
            block: BlockIndex(0),
            fua: false,
            sums: Vec::new(),
            data: vec![0; 1 << 20].into(),
        };
        for tag in 0..32 {
            lanes.push(write.encode(0, AttachId::default(), tag));
        }
        assert!(!lanes.review(PERIOD_MS));
        lanes.send(0, Outgoing::clear);
        assert!(lanes.review(2 * PERIOD_MS));
    }

    #[test]
    fn a_channel_changes_its_lane_only_after_the_node_has_read_its_earlier_frames() {
        let mut lanes = link(Some(1));
        lanes.set_width(3);
        assert_eq!(lanes.push(read(8)), None);
        assert_eq!(
            [2, 1, 0].map(|lane| lanes.on_reply(lane, Kind::Lane, 0)),
            [false, false, true]
        );
        assert_eq!(
            [0, 4].map(|channel| lanes.push(read(channel))),
            [Some(0), Some(1)]
        );
        lanes.set_width(1);
        for lane in 0..3 {
            lanes.on_reply(lane, Kind::Lane, 0);
        }
        assert_eq!(lanes.push(read(8)), Some(0));
        lanes.on_reply(1, Kind::Read, 0);
        assert!(
            !lanes.is_narrow(),
            "the held read is still unanswered on lane 2"
        );
        lanes.on_reply(2, Kind::Read, 0);
        assert!(lanes.is_narrow());
    }
}
