//! A target on its volume's thread: admits and reinstates sessions, and relays task management between them.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::{Duration, Instant};

use proto::cluster::{FailoverOptions, NexusId, ScsiOptions};
use tokio::net::TcpStream;
use tokio::sync::{Notify, oneshot, watch};

use super::connection::{Connection, Event, Inbox, Token};
use super::front::Front;
use super::login::{Identity, status};
use super::pdu::response::Body;
use super::pdu::wire::{Digests, Receiver, Sender};
use super::registry::Tsih;
use super::server::LoggedIn;
use super::session::{Clear, End, IscsiSession, Outputs, PING_OVERDUE};
use crate::block::{BlockDevice, DeviceState};
use crate::forward::{Initiator, Timeouts};
use crate::scsi::losses::Past;
use crate::scsi::unit::Nexus;
use crate::scsi::{LogicalUnit, Path};

/// Maximum sessions per target, including those that wait for an older session to end. Further logins are refused
/// with "out of resources".
pub const MAX_SESSIONS: usize = 256;

/// Maximum initiators with a loss history. At the limit, those without a session are forgotten.
const MAX_HISTORIES: usize = 4096;

/// Interval at which a login checks whether an older session has answered its ping.
const PING_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A session as shown in status output.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SessionStatus {
    /// InitiatorName.
    pub initiator: String,
    /// InitiatorAlias, empty if none.
    pub alias: String,
    /// The initiator's address.
    pub peer: SocketAddr,
    /// Target session identifying handle.
    pub tsih: u16,
}

/// Initiator name and ISID, which identify a session for reinstatement within a portal group (RFC 7143 §6.3.5).
pub(super) type Key = (String, [u8; 6]);

struct Entry {
    key: Key,
    portal_group: u16,
    status: SessionStatus,
    inbox: Rc<Inbox>,
    /// Whether the session still waits for an older one with the same key.
    waits: bool,
    /// Whether a newer login has ended the session because its ping was overdue.
    abandoned: bool,
}

impl Entry {
    fn is_from(&self, initiator: &str, peer: SocketAddr) -> bool {
        self.status.initiator == initiator && self.status.peer.ip() == peer.ip()
    }
}

/// A target with one logical unit.
pub struct Target {
    iqn: String,
    device: Rc<dyn BlockDevice>,
    unit: Rc<LogicalUnit>,
    sessions: RefCell<BTreeMap<u64, Entry>>,
    next: Cell<u64>,
    changed: Notify,
    closed: Cell<bool>,
    /// Loss history by initiator name, because some initiators use a new ISID for every login.
    histories: RefCell<BTreeMap<String, Rc<Past>>>,
    silence_limit: watch::Sender<Option<Duration>>,
    /// By portal group. Dropping a sender ends its link.
    links: RefCell<BTreeMap<u16, oneshot::Sender<()>>>,
}

/// Removes the entry when the session's future ends or is dropped.
pub(super) struct Registered<'a>(&'a Target, u64);

impl Registered<'_> {
    /// Creates the session's nexus, and connects it to the logical unit.
    pub(super) fn attach(&self, state: DeviceState) -> (Nexus, Path) {
        let (target, sessions) = (self.0, self.0.sessions.borrow());
        let Entry { key: (initiator, isid), portal_group, inbox, .. } = &sessions[&self.1];
        let nexus = Nexus::new(state, target.history_of(initiator));
        let mut nexus = nexus.at_port(*isid).with_stripe(target.device.stripe_bytes());
        let id = NexusId { initiator: initiator.clone(), isid: *isid, portal_group: *portal_group };
        let path = target.unit.attach(&mut nexus, id, inbox.clone());
        (nexus, path)
    }

    /// Passes a task management function to all other sessions of the target.
    pub(super) fn clear_others(&self, clear: Clear, token: &Rc<Token>) {
        for (_, entry) in self.0.sessions.borrow().iter().filter(|(other, entry)| **other != self.1 && !entry.waits) {
            entry.inbox.push(Event::Clear(clear, token.clone()));
        }
    }
}

impl Drop for Registered<'_> {
    fn drop(&mut self) {
        self.0.sessions.borrow_mut().remove(&self.1);
        self.0.changed.notify_waiters();
    }
}

impl Target {
    /// A target for `device`. `iqn` must be lower case, the form in which names are compared.
    pub fn new(iqn: impl Into<String>, device: Rc<dyn BlockDevice>) -> Rc<Self> {
        Self::of_unit(iqn, LogicalUnit::new(device, ScsiOptions::default(), None))
    }

    /// Like [`Self::new`], for a logical unit that has options, or stores its reservations.
    pub fn of_unit(iqn: impl Into<String>, unit: Rc<LogicalUnit>) -> Rc<Self> {
        Rc::new(Target {
            iqn: iqn.into(),
            device: unit.device().clone(),
            unit,
            sessions: RefCell::default(),
            next: Cell::new(0),
            changed: Notify::new(),
            closed: Cell::new(false),
            histories: RefCell::default(),
            silence_limit: watch::Sender::new(None),
            links: RefCell::default(),
        })
    }

    fn history_of(&self, initiator: &str) -> Rc<Past> {
        let mut histories = self.histories.borrow_mut();
        if histories.len() >= MAX_HISTORIES && !histories.contains_key(initiator) {
            histories.retain(|_, history| Rc::strong_count(history) > 1);
        }
        histories.entry(initiator.to_owned()).or_default().clone()
    }

    /// The target's name.
    pub fn iqn(&self) -> &str {
        &self.iqn
    }

    /// See [`LogicalUnit::set_port_groups`].
    pub fn set_port_groups(&self, ports: Vec<(u16, bool)>) {
        self.unit.set_port_groups(ports);
    }

    /// Sets the volume's initiator timeout; see [`IscsiSession::limit_silence`].
    pub fn limit_silence(&self, limit: Option<Duration>) {
        self.silence_limit.send_if_modified(|known| std::mem::replace(known, limit) != limit);
    }

    pub(super) fn link_timeout_ms(&self) -> u64 {
        Timeouts::of(self.silence_limit.borrow().unwrap_or_else(|| FailoverOptions::default().initiator_timeout()))
            .link_ms
    }

    /// Ends a portal group's link. The result completes when the new one must end in turn.
    pub(super) fn replace_link(&self, portal_group: u16) -> oneshot::Receiver<()> {
        let (sender, receiver) = oneshot::channel();
        self.links.borrow_mut().insert(portal_group, sender);
        receiver
    }

    pub(super) fn device(&self) -> &dyn BlockDevice {
        &*self.device
    }

    pub(super) fn is_closed(&self) -> bool {
        self.closed.get()
    }

    pub(super) fn is_full(&self) -> bool {
        self.sessions.borrow().len() >= MAX_SESSIONS
    }

    /// The logged-in sessions, including forwarded ones.
    pub fn sessions(&self) -> Vec<SessionStatus> {
        self.sessions.borrow().values().map(|entry| entry.status.clone()).collect()
    }

    /// Serves a connection until its session has ended and the device has finished all its commands. Spawn it on the
    /// device's thread. Dropping the future drops the connection without awaiting requests in flight, so do that only
    /// when the device is dropped too.
    ///
    /// An older session of the same initiator port is ended first, and its commands awaited, before the last login
    /// response is sent (RFC 7143 §6.3.5, R4). So is any session that this initiator has abandoned.
    pub async fn serve(self: Rc<Self>, login: LoggedIn) {
        self.serve_at(login, None).await;
    }

    /// Like [`Self::serve`]. With `front`, the session forwards its commands.
    pub(super) async fn serve_at(self: Rc<Self>, login: LoggedIn, front: Option<Rc<Front>>) {
        let LoggedIn {
            stream,
            mut response,
            text,
            agreed,
            leftover,
            peer,
            portal,
            portal_group_tag,
            addresses,
            tsih,
            read_only,
            mut ended,
        } = login;
        let mut stream = match stream.set_nonblocking(true).and_then(|()| TcpStream::from_std(stream)) {
            Ok(stream) => stream,
            Err(error) => {
                tracing::warn!(target = %self.iqn, %peer, %error, "cannot serve the connection");
                return;
            }
        };
        let mut state = self.device.watch();
        if state.borrow_and_update().gone {
            return;
        }
        let Body::Login(body) = &mut response.body else { unreachable!("the server passes login responses") };
        if self.closed.get() || self.is_full() {
            body.status = if self.closed.get() { status::UNAVAILABLE } else { status::OUT_OF_RESOURCES };
            body.transit = false;
            let mut wire = Sender::new(Digests::default());
            wire.push(response.encode(), []);
            let _ = super::server::flush(&mut stream, &mut wire).await;
            tracing::warn!(target = %self.iqn, initiator = %agreed.identity.initiator, %peer, "login refused: too many sessions, or the target is closing");
            return;
        }
        body.tsih = tsih.get();
        let Identity { initiator, alias, isid, .. } = agreed.identity.clone();
        let status = SessionStatus { initiator: initiator.clone(), alias: alias.clone(), peer, tsih: tsih.get() };
        let inbox = Rc::new(Inbox::default());
        let Some(entered) = self.enter(status, isid, portal_group_tag, &inbox, Some(&tsih), &mut ended).await else {
            return;
        };
        let (nexus, path) = entered.attach(*state.borrow_and_update());
        let mut session = IscsiSession::new(&agreed, &self.iqn, portal, self.device.info(), nexus, Instant::now());
        session.set_addresses(addresses);
        let silence_limit = self.silence_limit.subscribe();
        let forwarded = front.map(|front| {
            session.forward();
            front.login(entered.1, Initiator { name: initiator, alias, isid, peer, read_only }, inbox.clone())
        });
        if read_only {
            session.make_read_only();
        }
        let (exp_cmd_sn, max_cmd_sn) = session.window();
        response.exp_cmd_sn = exp_cmd_sn;
        response.max_cmd_sn = max_cmd_sn;
        let mut wire = Sender::new(Digests::default());
        wire.push(response.encode(), [text]);
        wire.set(agreed.parameters.digests);
        let receiver = Receiver::new(
            leftover,
            agreed.parameters.digests,
            super::login::OUR_SEGMENT.max(agreed.parameters.max_recv_segment) as usize,
        );
        tracing::info!(target = %self.iqn, initiator = %agreed.identity.initiator, %peer, tsih = tsih.get(), "session started");
        let others = |clear: Clear, token: Rc<Token>| entered.clear_others(clear, &token);
        let out = Outputs { wire, ..Outputs::default() };
        let device = self.device.clone();
        let connection = Connection {
            stream,
            receiver,
            session,
            out,
            inbox,
            device,
            path,
            forwarded,
            silence_limit,
            state,
            others: &others,
        };
        let inbox = connection.inbox.clone();
        let mut running = std::pin::pin!(connection.run());
        let end = tokio::select! {
            biased;
            Ok(end) = ended => {
                inbox.push(Event::End(end));
                running.await
            }
            end = &mut running => end,
        };
        let initiator = &agreed.identity.initiator;
        match end {
            End::Protocol(_) | End::Wire(_) | End::Silent | End::Abandoned => {
                tracing::warn!(target = %self.iqn, %initiator, %peer, reason = ?end, "session ended");
            }
            _ => tracing::info!(target = %self.iqn, %initiator, %peer, reason = ?end, "session closed"),
        }
    }

    /// Registers a session, ends the older ones that it replaces, and awaits their commands. Returns `None` if the
    /// session must not start, which includes the completion of `ended`.
    pub(super) async fn enter(
        &self,
        status: SessionStatus,
        isid: [u8; 6],
        portal_group: u16,
        inbox: &Rc<Inbox>,
        tsih: Option<&Tsih>,
        mut ended: impl Future + Unpin,
    ) -> Option<Registered<'_>> {
        let (key, peer, id) = ((status.initiator.clone(), isid), status.peer, self.next.get());
        self.next.set(id + 1);
        let entry =
            Entry { key: key.clone(), portal_group, status, inbox: inbox.clone(), waits: true, abandoned: false };
        self.sessions.borrow_mut().insert(id, entry);
        let registered = Registered(self, id);
        let same = |(_, entry): &(&u64, &Entry)| entry.key == key && entry.portal_group == portal_group;
        for (_, older) in self.sessions.borrow().range(..id).filter(same) {
            older.inbox.push(Event::End(End::Reinstated));
            if let Some(tsih) = tsih.filter(|_| !older.waits && older.inbox.is_responsive(Instant::now())) {
                tsih.evicted(&self.iqn, &key, older.status.peer.ip(), peer.ip());
            }
        }
        self.changed.notify_waiters();
        self.end_abandoned(&key, peer).await;
        let mut state = self.device.watch();
        loop {
            let changed = self.changed.notified();
            let (older, newer) = {
                let sessions = self.sessions.borrow();
                let abandoned = |entry: &Entry| entry.abandoned && entry.is_from(&key.0, peer);
                // An older session that is still waiting ends itself when it sees this one.
                (sessions.range(..id).any(|e| same(&e) || abandoned(e.1)), sessions.range(id + 1..).any(|e| same(&e)))
            };
            if newer || self.closed.get() {
                return None;
            }
            if !older {
                break;
            }
            tokio::select! {
                () = changed => {}
                _ = &mut ended => return None,
                _ = state.wait_for(|state| state.gone) => return None,
            }
        }
        self.sessions.borrow_mut().get_mut(&id)?.waits = false;
        Some(registered)
    }

    /// Ends this host's sessions under other ISIDs whose ping is overdue. An initiator that reconnects with a new ISID
    /// may have left writes in its old socket, and they must not overwrite what it sends from now on. A ping that is
    /// about to become overdue is awaited.
    async fn end_abandoned(&self, key: &Key, peer: SocketAddr) {
        let limit = Instant::now() + PING_OVERDUE;
        loop {
            let (now, mut undecided) = (Instant::now(), false);
            for entry in self.sessions.borrow_mut().values_mut() {
                if entry.key == *key || entry.abandoned || !entry.is_from(&key.0, peer) {
                    continue;
                }
                match entry.inbox.overdue_at.get() {
                    Some(at) if at <= now => {
                        entry.abandoned = true;
                        entry.inbox.push(Event::End(End::Abandoned));
                    }
                    at => undecided |= at.is_some_and(|at| at <= limit),
                }
            }
            if !undecided {
                return;
            }
            tokio::time::sleep(PING_POLL_INTERVAL).await;
        }
    }

    /// Closes the target: refuses new sessions, tells each initiator that its connection will be dropped, and finishes
    /// the commands that have started. Returns when all connections are closed, or after `timeout`. Commands that are
    /// still in flight then get no response, though their session's future still awaits them.
    pub async fn close(&self, timeout: Duration) {
        self.closed.set(true);
        self.changed.notify_waiters();
        for entry in self.sessions.borrow().values() {
            entry.inbox.push(Event::Close);
        }
        let all_gone = async {
            loop {
                let changed = self.changed.notified();
                if self.sessions.borrow().is_empty() {
                    return;
                }
                changed.await;
            }
        };
        if tokio::time::timeout(timeout, all_gone).await.is_err() {
            self.expel();
        }
    }

    /// Drops all connections and links without responding. The sessions' futures still await their commands.
    pub fn expel(&self) {
        for entry in self.sessions.borrow().values() {
            entry.inbox.end(End::Closed);
        }
        self.links.take();
    }
}
