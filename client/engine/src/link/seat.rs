//! Decides which of a link's requests travel on a shared link. There is no I/O.
//!
//! A link's frames must reach the node in order, although two connections carry them. A request
//! therefore takes the shared link only while the link's own connections owe no reply. In the other
//! direction it does not wait for replies, because a disk may hang. The link sends a barrier behind
//! its requests on the shared link, and holds later frames until the node has answered that.
//!
//! A frame without a reply only adds to an earlier request, and later requests may overtake it.

use proto_base::id::AttachId;
use proto_base::mutant::{self, Mutant};
use proto_frame::frame::sharing::{MAX_SHARED_BYTES, seated_channel};
use proto_frame::frame::{Encoded, Kind, Request};
use proto_frame::runtime::fairness::BUDGET_BYTES;

/// The unanswered requests that one link may have on the shared link. Other volumes wait behind
/// them, and a deeper queue makes batches of its own.
pub const MAX_UNANSWERED: u32 = (BUDGET_BYTES / MAX_SHARED_BYTES) as u32;
/// A link wants a seat once it has sent this many small requests in a period.
const BUSY_REQUESTS: u64 = 10;
const PERIOD_MS: u64 = 250;
/// It gives the seat up when no period has had that many for this long.
const QUIET_MS: u64 = 10_000;

/// Where a frame goes.
#[derive(Debug, PartialEq, Eq)]
pub enum Route {
    Own(Encoded),
    Shared(Encoded),
    /// The frame waits for a barrier that has been sent.
    Held,
}

/// The seat that a link has asked for.
#[derive(Clone, Copy, Debug)]
struct Place {
    number: u32,
    /// Names the link to the node.
    key: u64,
    /// Rises with each seat of the link, so that the node can tell a late request for an earlier one.
    turn: u32,
    is_granted: bool,
}

impl Place {
    /// Asks for the seat. Repeated, it is the barrier.
    fn request(self) -> Encoded {
        let lane = Request::Lane {
            link: self.key,
            lane: self.turn,
        };
        lane.encode(seated_channel(self.number, 0), AttachId::default(), 0)
    }
}

/// One link's use of a shared link, for the life of its connection. Times are in milliseconds.
#[derive(Debug, Default)]
pub struct Seat {
    place: Option<Place>,
    last_turn: u32,
    own_unanswered: u64,
    shared_unanswered: u32,
    /// The shared link has a request that the node may not have read.
    is_unread: bool,
    /// The frames that wait for the barrier, if one is unanswered.
    held: Vec<Encoded>,
    /// A barrier costs a round trip, so the link then keeps to itself for the rest of the period.
    is_paused: bool,
    period_since: u64,
    small_requests: u64,
    /// While the link wants a seat: the end of the last busy period.
    busy_at: Option<u64>,
}

impl Seat {
    /// Routes a small request. `encode` gets the channel to put into the frame.
    #[inline]
    pub fn route_small(&mut self, channel: u32, encode: impl FnOnce(u32) -> Encoded) -> Route {
        self.small_requests += 1;
        let is_in_order = self.held.is_empty()
            && (self.own_unanswered == 0 || mutant::is(Mutant::SharedOvertakesOwn));
        match self.place {
            Some(place)
                if place.is_granted
                    && is_in_order
                    && !self.is_paused
                    && self.shared_unanswered < MAX_UNANSWERED =>
            {
                self.shared_unanswered += 1;
                self.is_unread = true;
                Route::Shared(encode(seated_channel(place.number, channel)))
            }
            _ => self.route(encode(channel)),
        }
    }

    /// Routes a frame that must take the link's own connections. The result may be the barrier that
    /// it waits for.
    #[inline]
    pub fn route(&mut self, frame: Encoded) -> Route {
        self.own_unanswered += u64::from(frame.kind().is_answered());
        if !self.is_unread || mutant::is(Mutant::OwnOvertakesShared) {
            return Route::Own(frame);
        }
        self.held.push(frame);
        if self.held.len() > 1 {
            return Route::Held;
        }
        self.is_paused = true;
        Route::Shared(self.place.expect("a request was on it").request())
    }

    /// Records the reply to a frame that was routed to the link's own connections.
    #[inline]
    pub fn on_own_reply(&mut self, kind: Kind) {
        let answered = u64::from(kind.is_answered());
        self.own_unanswered = self.own_unanswered.saturating_sub(answered);
    }

    /// Records the reply to a request on the shared link.
    #[inline]
    pub fn on_shared_reply(&mut self) {
        self.shared_unanswered = self.shared_unanswered.saturating_sub(1);
        self.is_unread &= self.shared_unanswered > 0 || !self.held.is_empty();
    }

    /// Records that the node has granted the seat, or has reached the barrier. Returns the frames
    /// that now go to the link's own connections.
    pub fn on_confirmed(&mut self) -> Vec<Encoded> {
        if let Some(place) = &mut self.place {
            place.is_granted |= self.held.is_empty();
        }
        self.is_unread = false;
        std::mem::take(&mut self.held)
    }

    /// Returns the frame for the shared link that asks for a seat. The node must know the link by
    /// `key`, and the link must have no other seat.
    pub fn ask(&mut self, number: u32, key: u64) -> Encoded {
        self.last_turn += 1;
        let place = Place {
            number,
            key,
            turn: self.last_turn,
            is_granted: false,
        };
        self.place.insert(place).request()
    }

    /// Whether the link has a seat, or has asked for one.
    pub fn is_taken(&self) -> bool {
        self.place.is_some()
    }

    /// The replies that the shared link owes.
    pub fn owed(&self) -> u32 {
        self.shared_unanswered + u32::from(!self.held.is_empty())
    }

    /// Sends no further request on the shared link. Returns whether the link has left it, which it
    /// can once that owes it no reply. Otherwise the link must wait, or fail with the shared link.
    pub fn leave(&mut self) -> bool {
        if let Some(place) = &mut self.place {
            place.is_granted = false;
        }
        let is_idle = self.owed() == 0;
        self.place.take_if(|_| is_idle);
        is_idle
    }

    /// Judges the recent traffic. Returns true if [`Self::is_wanted`] has changed.
    #[inline]
    pub fn review(&mut self, now: u64) -> bool {
        let elapsed = now.saturating_sub(self.period_since);
        if elapsed < PERIOD_MS {
            return false;
        }
        let was_wanted = self.is_wanted();
        let requests = std::mem::take(&mut self.small_requests);
        self.period_since = now;
        self.is_paused = false;
        if requests * PERIOD_MS / elapsed >= BUSY_REQUESTS {
            self.busy_at = Some(now);
        }
        self.busy_at.take_if(|at| now >= *at + QUIET_MS);
        self.is_wanted() != was_wanted
    }

    /// Whether the link has enough small requests to gain from a shared link.
    pub fn is_wanted(&self) -> bool {
        self.busy_at.is_some()
    }
}

#[cfg(test)]
mod tests {
    use proto_base::id::BlockIndex;

    use super::*;

    const NUMBER: u32 = 5;

    fn read(channel: u32) -> Encoded {
        let read = Request::Read {
            block: BlockIndex(0),
            count: 1,
        };
        read.encode(channel, AttachId::default(), 1)
    }

    fn shared() -> Route {
        Route::Shared(read(seated_channel(NUMBER, 2)))
    }

    /// A link with a seat, and its barrier.
    fn seated() -> (Seat, Route) {
        let mut seat = Seat::default();
        let barrier = Route::Shared(seat.ask(NUMBER, 7));
        assert_eq!(seat.route_small(2, read), Route::Own(read(2)));
        seat.on_own_reply(Kind::Read);
        assert_eq!(seat.on_confirmed(), []);
        (seat, barrier)
    }

    #[test]
    fn a_request_takes_the_shared_link_only_after_the_own_ones_are_answered() {
        let (mut seat, _) = seated();
        assert_eq!(seat.route(read(1)), Route::Own(read(1)));
        assert_eq!(seat.route_small(2, read), Route::Own(read(2)));
        seat.on_own_reply(Kind::Read);
        seat.on_own_reply(Kind::Read);
        assert_eq!(seat.route_small(2, read), shared());
        seat.on_shared_reply();
        assert_eq!(seat.route(read(1)), Route::Own(read(1)));
    }

    #[test]
    fn a_stalled_volume_goes_on_through_its_own_connection() {
        let (mut seat, barrier) = seated();
        for _ in 0..MAX_UNANSWERED {
            assert_eq!(seat.route_small(2, read), shared());
        }
        assert_eq!(seat.route_small(2, read), barrier);
        assert_eq!(seat.route_small(3, read), Route::Held);
        assert_eq!(seat.on_confirmed(), [read(2), read(3)]);
        assert_eq!(seat.route_small(2, read), Route::Own(read(2)));
    }

    #[test]
    fn frames_stay_behind_a_barrier_although_the_requests_before_it_are_answered() {
        let (mut seat, barrier) = seated();
        assert_eq!(seat.route_small(2, read), shared());
        assert_eq!(seat.route(read(1)), barrier);
        seat.on_shared_reply();
        seat.review(PERIOD_MS);
        assert_eq!(seat.route_small(2, read), Route::Held);
        assert!(!seat.leave());
        assert_eq!(seat.on_confirmed(), [read(1), read(2)]);
        seat.on_own_reply(Kind::Read);
        seat.on_own_reply(Kind::Read);
        assert_eq!(seat.route_small(2, read), Route::Own(read(2)));
        assert!(seat.leave() && !seat.is_taken());
    }

    #[test]
    fn only_a_busy_link_wants_a_seat() {
        let mut seat = Seat::default();
        let mut changes = |requests, now| {
            for _ in 0..requests {
                seat.route_small(2, read);
            }
            seat.review(now)
        };
        assert!(!changes(BUSY_REQUESTS - 1, PERIOD_MS));
        assert!(changes(BUSY_REQUESTS, 2 * PERIOD_MS));
        assert!(!changes(BUSY_REQUESTS, QUIET_MS));
        assert!(changes(0, QUIET_MS + 2 * PERIOD_MS));
    }
}
