//! A volume's sessions at a gateway that forwards their commands. Drives the [`Forwarder`] between
//! them and a link.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

use proto_base::id::Epoch;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::MissedTickBehavior;

use super::connection::{Event, Inbox};
use super::server::LoggedIn;
use super::session::IscsiSession;
use super::target::Target;
use crate::block::{BlockDevice, BlockRequest, CompletionSink, DeviceInfo, DeviceState};
use crate::clock::now_ms;
use crate::forward::{
    Forwarder, Initiator, Input, LinkState, Output, ROLL_CALL, Reply, Request, Timeouts,
};

/// Interval between checks of the link.
const TICK: Duration = Duration::from_millis(100);
/// How long a closing front waits for the commands that it has forwarded.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Replies that are taken from the link at once.
const BATCH: usize = 256;

/// The front's end of a link.
pub struct Link {
    pub requests: mpsc::UnboundedSender<Request>,
    pub replies: mpsc::UnboundedReceiver<Reply>,
    /// This gateway is the owner.
    pub local: bool,
    /// Dropped with the link.
    pub held: oneshot::Sender<()>,
}

/// An instruction from the gateway.
pub enum FrontCommand {
    /// Replaces the current link.
    Link(Link),
    /// The volume's latest epoch and its initiator timeout. A link to an older session is closed.
    Follow(Epoch, Duration),
    /// Drops all sessions.
    Withdraw,
    /// Ends the sessions gracefully, and then the front.
    Close,
}

/// What the sessions of a front share.
pub(super) struct Front {
    forwarder: RefCell<Forwarder>,
    timeouts: Cell<Timeouts>,
    inboxes: RefCell<BTreeMap<u64, Rc<Inbox>>>,
    requests: RefCell<Option<mpsc::UnboundedSender<Request>>>,
    scratch: Cell<Vec<Output>>,
}

impl Front {
    fn new(initiator_timeout: Duration) -> Rc<Self> {
        Rc::new(Self {
            forwarder: Default::default(),
            timeouts: Cell::new(Timeouts::of(initiator_timeout)),
            inboxes: Default::default(),
            requests: Default::default(),
            scratch: Default::default(),
        })
    }

    /// Forgets the link and all sessions, as a crash of this gateway would.
    #[cold]
    fn reset(&self) {
        self.forwarder.take();
        self.requests.take();
        for inbox in self.inboxes.take().values() {
            inbox.push(Event::AbandonCalls);
        }
    }

    fn step(&self, input: Input) {
        let mut outputs = self.scratch.take();
        self.forwarder
            .borrow_mut()
            .step(now_ms(), self.timeouts.get(), input, &mut outputs);
        let tell = |nexus, event| {
            self.inboxes
                .borrow()
                .get(&nexus)
                .map_or((), |inbox| inbox.push(event))
        };
        for output in outputs.drain(..) {
            match output {
                // The link's end arrives with its replies.
                Output::Send(request) => {
                    _ = self
                        .requests
                        .borrow()
                        .as_ref()
                        .map(|link| link.send(request))
                }
                Output::Return { nexus, result } => tell(nexus, Event::Return(result)),
                Output::Drop { nexus } => tell(nexus, Event::AbandonCalls),
                Output::Unlink => drop(self.requests.take()),
            }
        }
        self.scratch.set(outputs);
    }

    /// Connects a new session. `nexus` is its number.
    pub(super) fn login(
        self: &Rc<Self>,
        nexus: u64,
        initiator: Initiator,
        inbox: Rc<Inbox>,
    ) -> Forwarded {
        self.inboxes.borrow_mut().insert(nexus, inbox);
        // This comes first, so that a panic in the step drops it.
        let forwarded = Forwarded {
            front: self.clone(),
            nexus,
            reported: None,
        };
        self.step(Input::Login { nexus, initiator });
        forwarded
    }
}

/// One session's access to its front. Dropping it closes the nexus. A panic that drops it resets the
/// front, because the forwarder may be half changed.
pub(super) struct Forwarded {
    front: Rc<Front>,
    nexus: u64,
    /// The session's expiry, as the forwarder knows it.
    reported: Option<Instant>,
}

impl Forwarded {
    /// Passes on the session's calls, and any sign of life from its initiator.
    pub(super) fn flush(&mut self, session: &mut IscsiSession) {
        let calls = session.take_calls();
        let expires_at = session.expires_at();
        if std::mem::replace(&mut self.reported, expires_at) != expires_at || !calls.is_empty() {
            // In this order, a pause between the two clock readings only makes the time earlier.
            let now = now_ms();
            let left = expires_at.map_or(Duration::ZERO, |at| {
                at.saturating_duration_since(Instant::now())
            });
            self.front.step(Input::Calls {
                nexus: self.nexus,
                calls,
                alive_until: now + left.as_millis() as u64,
            });
        }
    }
}

impl Drop for Forwarded {
    fn drop(&mut self) {
        self.front.inboxes.borrow_mut().remove(&self.nexus);
        if std::thread::panicking() {
            self.front.reset();
        } else {
            self.front.step(Input::Logout { nexus: self.nexus });
        }
    }
}

/// The device of a front's target. Its sessions forward every command, so it gets no request.
struct ForwardedDevice(DeviceInfo, watch::Sender<DeviceState>);

impl BlockDevice for ForwardedDevice {
    fn info(&self) -> DeviceInfo {
        self.0.clone()
    }

    fn submit(&self, _: &Rc<dyn CompletionSink>, _: u64, _: BlockRequest) {
        unreachable!("a front runs no command");
    }

    fn abort(&self, _: &Rc<dyn CompletionSink>, _: u64) {}

    fn watch(&self) -> watch::Receiver<DeviceState> {
        self.1.subscribe()
    }
}

/// Runs a front on this thread until it is closed, and publishes the state of its link.
pub async fn run(
    iqn: String,
    info: DeviceInfo,
    initiator_timeout: Duration,
    mut logins: mpsc::UnboundedReceiver<LoggedIn>,
    mut commands: mpsc::UnboundedReceiver<FrontCommand>,
    state: watch::Sender<Option<LinkState>>,
) {
    let front = Front::new(initiator_timeout);
    let device = watch::Sender::new(DeviceState {
        power_on: 0,
        own_lost: 0,
        capacity: 0,
        gone: false,
    });
    let target = Target::new(iqn, Rc::new(ForwardedDevice(info, device)));
    target.limit_silence(Some(front.timeouts.get().session));
    let mut tick = tokio::time::interval(TICK);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut closed = std::pin::pin!(target.close(CLOSE_TIMEOUT));
    let mut link = None;
    let mut batch = Vec::new();
    let mut is_closing = false;
    loop {
        let replies = async {
            match &mut link {
                Some((replies, _)) => {
                    mpsc::UnboundedReceiver::recv_many(replies, &mut batch, BATCH).await
                }
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            count = replies => match count {
                0 => front.step(Input::Unlinked),
                _ => {
                    for reply in batch.drain(..) {
                        front.step(Input::Reply(reply));
                    }
                }
            },
            Some(login) = logins.recv() => target.clone().spawn_session(login, Some(front.clone())),
            command = commands.recv(), if !is_closing => match command {
                Some(FrontCommand::Link(Link { requests, replies, local, held })) => {
                    front.step(Input::Linked { local });
                    // The link's end arrives with its replies.
                    let _ = requests.send(Request::Close { nexus: ROLL_CALL });
                    front.requests.replace(Some(requests));
                    link = Some((replies, held));
                }
                Some(FrontCommand::Follow(epoch, initiator_timeout)) => {
                    front.timeouts.set(Timeouts::of(initiator_timeout));
                    target.limit_silence(Some(front.timeouts.get().session));
                    // A healthy link still delivers the answers of an owner that has closed.
                    if state.borrow().is_some_and(|link| link.epoch < epoch && !link.healthy) {
                        front.step(Input::Unlinked);
                    }
                }
                Some(FrontCommand::Withdraw) => front.step(Input::Withdraw),
                Some(FrontCommand::Close) | None => is_closing = true,
            },
            _ = tick.tick() => front.step(Input::Tick),
            () = &mut closed, if is_closing => return front.step(Input::Withdraw),
        }
        if front.requests.borrow().is_none() {
            link = None;
            if is_closing {
                front.step(Input::Withdraw);
            }
        }
        let current = front.forwarder.borrow().link(now_ms());
        state.send_if_modified(|known| std::mem::replace(known, current) != current);
    }
}

#[cfg(test)]
mod tests;
