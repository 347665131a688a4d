//! Runs the shared links of a thread, and a link's stay on one. See "Shared links" in
//! `docs/design/io-path.md`.
//!
//! A shared link only carries frames. Its task puts each reply into the inbox of its seat, and the
//! volume's own task delivers it, so one volume's panic ends no other. Attaches, pings and timeouts
//! of requests remain those of each volume's own link.

use std::cell::{Cell, RefCell};
use std::convert::Infallible;
use std::rc::{Rc, Weak};

use proto_base::id::NodeId;
use proto_base::invariant::contain_task;
use proto_frame::frame::sharing::{LAST_SEAT, split_channel, volume_for_thread};
use proto_frame::frame::{Encoded, Header, Kind, Reply};
use proto_frame::runtime::wakeup::{LocalNotify, when_woken};
use proto_tls::tls::Tls;
use rustc_hash::FxHashMap;

use super::lanes::Lanes;
use super::task::{LANES_RETRY, LinkConfig, LinkError, LinkEvents, LinkQueue, connect, serve};
use crate::mirror::Congestion;

/// One volume has nothing to share a batch with.
const MIN_SEATS: usize = 2;

thread_local! {
    static LINKS: RefCell<Vec<(u64, Weak<SharedLink>)>> = RefCell::default();
    static LAST_ID: Cell<u64> = const { Cell::new(0) };
}

/// Queues a frame on the shared link with this id, on which the caller has a seat.
#[inline]
pub(super) fn push(id: u64, frame: Encoded) {
    let link = LINKS.with_borrow(|links| links.iter().find(|it| it.0 == id)?.1.upgrade());
    link.expect("a seat keeps its link").queue.push_own(frame);
}

/// What the links on one shared link have in common.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Destination {
    /// Its volume names the node's thread.
    config: LinkConfig,
    addr: String,
    is_plaintext: bool,
    timeout_ms: u64,
}

#[derive(Clone, Debug)]
enum State {
    /// There are too few seats.
    Waiting,
    Connecting,
    Up,
    /// It does not reconnect. The links open another one.
    Ended(Loss),
}

/// Why a shared link has ended.
#[derive(Clone, Debug)]
enum Loss {
    Silent(u64),
    Other(String),
}

/// What has arrived for one seat.
#[derive(Debug, Default)]
struct Inbox {
    replies: RefCell<Vec<(Header, Reply)>>,
    congestion: Cell<Option<Congestion>>,
    wake: LocalNotify,
}

/// A connection from this thread to one thread of a node, for the small requests of several
/// volumes.
struct SharedLink {
    id: u64,
    to: Destination,
    tls: Tls,
    queue: LinkQueue,
    state: RefCell<State>,
    seats: RefCell<FxHashMap<u32, Rc<Inbox>>>,
    last_seat: Cell<u32>,
    emptied: LocalNotify,
}

/// Holds a seat until it is dropped.
struct Ticket<'a> {
    link: Rc<SharedLink>,
    /// The queue of the volume's link.
    queue: &'a LinkQueue,
    number: u32,
    inbox: Rc<Inbox>,
}

impl Drop for Ticket<'_> {
    fn drop(&mut self) {
        // The node does not answer the requests of a connection that has ended.
        let owed = self.queue.seat.borrow().owed();
        self.link.queue.change_lanes(|lanes| lanes.forget(owed));
        let mut seats = self.link.seats.borrow_mut();
        seats.remove(&self.number);
        if seats.is_empty() {
            self.link
                .state
                .replace(State::Ended(Loss::Other("unused".into())));
            self.link.emptied.notify_one();
        }
    }
}

impl SharedLink {
    /// The thread's link to `to` that has room, or else a new one.
    fn find(to: Destination, tls: &Tls) -> Rc<Self> {
        LINKS.with_borrow_mut(|links| {
            links.retain(|(_, link)| link.strong_count() > 0);
            let found = links.iter().filter_map(|it| it.1.upgrade()).find(|link| {
                link.to == to
                    && link.tls.is_same(tls)
                    && link.last_seat.get() < LAST_SEAT
                    && link.loss().is_none()
            });
            found.unwrap_or_else(|| {
                LAST_ID.set(LAST_ID.get() + 1);
                let link = Rc::new(Self {
                    id: LAST_ID.get(),
                    to,
                    tls: tls.clone(),
                    queue: LinkQueue::default(),
                    state: State::Waiting.into(),
                    seats: RefCell::default(),
                    last_seat: Cell::new(0),
                    emptied: LocalNotify::default(),
                });
                links.push((link.id, Rc::downgrade(&link)));
                link
            })
        })
    }

    /// Takes the next seat, and connects once there are enough.
    fn board(self: Rc<Self>, queue: &LinkQueue) -> Ticket<'_> {
        queue.shared.set(self.id);
        let number = self.last_seat.get() + 1;
        self.last_seat.set(number);
        let inbox = Rc::<Inbox>::default();
        self.seats.borrow_mut().insert(number, inbox.clone());
        let is_waiting = matches!(*self.state.borrow(), State::Waiting);
        if is_waiting && self.seats.borrow().len() >= MIN_SEATS {
            self.state.replace(State::Connecting);
            tokio::task::spawn_local(self.clone().run());
        }
        Ticket {
            link: self,
            queue,
            number,
            inbox,
        }
    }

    fn loss(&self) -> Option<Loss> {
        match &*self.state.borrow() {
            State::Ended(loss) => Some(loss.clone()),
            _ => None,
        }
    }

    fn enter(&self, state: State) {
        if self.loss().is_none() {
            self.queue.up.set(matches!(state, State::Up));
            self.state.replace(state);
        }
        for inbox in self.seats.borrow().values() {
            inbox.wake.notify_one();
        }
    }

    /// Carries frames until the connection fails or the last seat is free.
    async fn run(self: Rc<Self>) {
        let failed = async {
            match contain_task(self.carry()).await {
                Ok(Err(LinkError::Silent(ms))) => Loss::Silent(ms),
                Ok(Err(error)) => Loss::Other(error.to_string()),
                Err(panic) => Loss::Other(panic.to_string()),
            }
        };
        tokio::select! {
            biased;
            () = self.emptied.notified() => {}
            loss = failed => {
                tracing::info!(node = %self.to.config.node, error = %LinkError::from(loss.clone()), "shared link lost");
                self.enter(State::Ended(loss));
            }
        }
    }

    async fn carry(&self) -> Result<Infallible, LinkError> {
        let tls = &self.tls;
        let node = self.to.config.node;
        let connected = connect(tls, &self.to.config, &self.to.addr).await?;
        tracing::info!(%node, "shared link connected");
        self.enter(State::Up);
        tokio::select! {
            biased;
            denied = when_woken(tls.dismissed(&connected.node)) => Err(LinkError::Dismissed(denied)),
            failed = serve(node, (0, connected.wire), None, &self.queue, self) => failed,
        }
    }
}

impl LinkEvents for SharedLink {
    fn up(&self, _: NodeId) {}

    fn down(&self, _: NodeId) {}

    fn replies(&self, _: NodeId, replies: &mut Vec<(Header, Reply)>) {
        let seats = self.seats.borrow();
        for (header, reply) in replies.drain(..) {
            let (seat, channel) = split_channel(header.channel);
            // A link that has failed meanwhile no longer awaits its replies.
            if let Some(inbox) = seats.get(&seat) {
                let header = Header { channel, ..header };
                inbox.replies.borrow_mut().push((header, reply));
                inbox.wake.notify_one();
            }
        }
    }

    fn congested(&self, _: NodeId, congestion: Congestion) {
        for inbox in self.seats.borrow().values() {
            inbox.congestion.set(Some(congestion));
            inbox.wake.notify_one();
        }
    }

    fn node_timeout_ms(&self) -> u64 {
        self.to.timeout_ms
    }
}

impl From<Loss> for LinkError {
    fn from(loss: Loss) -> Self {
        match loss {
            Loss::Silent(ms) => Self::Silent(ms),
            Loss::Other(reason) => Self::Shared(reason),
        }
    }
}

/// Takes a seat whenever the link is busy with small requests. `key` names the link to the node. A
/// shared link that fails while it owes this link a reply fails this link.
pub(super) async fn share(
    tls: &Tls,
    config: &LinkConfig,
    (key, is_plaintext): (u64, bool),
    queue: &LinkQueue,
    events: &dyn LinkEvents,
) -> Result<Infallible, LinkError> {
    loop {
        if !queue.seat.borrow().is_wanted() {
            queue.seat_review.notified().await;
            continue;
        }
        queue.change_lanes(|lanes| lanes.announce(0));
        queue.until(Lanes::is_settled).await;
        let to = Destination {
            config: LinkConfig {
                volume: volume_for_thread(queue.node_thread.get()),
                ..config.clone()
            },
            addr: queue.addr.borrow().clone(),
            is_plaintext,
            timeout_ms: events.node_timeout_ms(),
        };
        let ticket = SharedLink::find(to, tls).board(queue);
        let has_failed = stay(&ticket, key, events).await?;
        drop(ticket);
        if has_failed {
            tokio::time::sleep(LANES_RETRY).await;
        }
    }
}

/// Delivers a seat's replies until the link has left it. Returns whether a failure made it leave.
async fn stay(ticket: &Ticket<'_>, key: u64, events: &dyn LinkEvents) -> Result<bool, LinkError> {
    let Ticket {
        link, queue, inbox, ..
    } = ticket;
    let node = link.to.config.node;
    let mut replies = Vec::new();
    let mut is_leaving = false;
    loop {
        let mut loss = link.loss();
        std::mem::swap(&mut replies, &mut *inbox.replies.borrow_mut());
        for (header, reply) in &replies {
            let mut seat = queue.seat.borrow_mut();
            match (header.kind, reply) {
                (Kind::Lane, Reply::Failed { code, .. }) => {
                    loss = Some(Loss::Other(format!("the node refused a seat: {code:?}")));
                }
                (Kind::Lane, _) => {
                    for frame in seat.on_confirmed() {
                        queue.push_own(frame);
                    }
                }
                _ => seat.on_shared_reply(),
            }
        }
        replies.retain(|(header, _)| header.kind != Kind::Lane);
        // This precedes the replies, because they may cause further requests.
        is_leaving |= loss.is_some()
            || !queue.seat.borrow().is_wanted()
            || events.node_timeout_ms() != link.to.timeout_ms;
        let has_left = is_leaving && queue.seat.borrow_mut().leave();
        if let Some(congestion) = inbox.congestion.take() {
            events.congested(node, congestion);
        }
        if !replies.is_empty() {
            events.replies(node, &mut replies);
            replies.clear();
        }
        match loss {
            _ if has_left => return Ok(loss.is_some()),
            Some(loss) => return Err(loss.into()),
            None => {}
        }
        if link.queue.up.get() && !queue.seat.borrow().is_taken() {
            link.queue
                .push_own(queue.seat.borrow_mut().ask(ticket.number, key));
        }
        tokio::select! {
            biased;
            () = inbox.wake.notified() => {}
            () = queue.seat_review.notified() => {}
        }
    }
}
