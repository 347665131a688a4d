//! A target on its volume's thread: admits and reinstates sessions, and relays task management between them.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::{Duration, Instant};

use proto::cluster::{NexusId, ScsiOptions};
use tokio::net::TcpStream;
use tokio::sync::Notify;

use super::connection::{Connection, Event, Inbox, Token};
use super::login::status;
use super::pdu::response::Body;
use super::pdu::wire::{Digests, Receiver, Sender};
use super::server::LoggedIn;
use super::session::{Clear, End, IscsiSession, Outputs, PING_OVERDUE};
use crate::block::BlockDevice;
use crate::scsi::LogicalUnit;
use crate::scsi::losses::Past;
use crate::scsi::unit::Nexus;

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

/// Initiator name and ISID, which identify a session for reinstatement (RFC 7143 §6.3.5). The target and the portal
/// group are fixed.
pub(super) type Key = (String, [u8; 6]);

struct Entry {
    key: Key,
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
}

/// Removes the entry when the session's future ends or is dropped.
struct Registered<'a>(&'a Target, u64);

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

    /// The logged-in sessions.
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
        let LoggedIn { stream, mut response, text, agreed, leftover, peer, portal, tsih, read_only, mut ended } = login;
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
        if self.closed.get() || self.sessions.borrow().len() >= MAX_SESSIONS {
            body.status = if self.closed.get() { status::UNAVAILABLE } else { status::OUT_OF_RESOURCES };
            body.transit = false;
            let mut wire = Sender::new(Digests::default());
            wire.push(response.encode(), []);
            let _ = super::server::flush(&mut stream, &mut wire).await;
            tracing::warn!(target = %self.iqn, initiator = %agreed.identity.initiator, %peer, "login refused: too many sessions, or the target is closing");
            return;
        }
        body.tsih = tsih.get();
        let key: Key = (agreed.identity.initiator.clone(), agreed.identity.isid);
        let inbox = Rc::new(Inbox::default());
        let id = self.next.get();
        self.next.set(id + 1);
        let status = SessionStatus {
            initiator: agreed.identity.initiator.clone(),
            alias: agreed.identity.alias.clone(),
            peer,
            tsih: tsih.get(),
        };
        let entry = Entry { key: key.clone(), status, inbox: inbox.clone(), waits: true, abandoned: false };
        self.sessions.borrow_mut().insert(id, entry);
        let registered = Registered(&self, id);
        for (_, older) in self.sessions.borrow().range(..id).filter(|(_, entry)| entry.key == key) {
            older.inbox.push(Event::End(End::Reinstated));
            if !older.waits && older.inbox.is_responsive(Instant::now()) {
                tsih.evicted(&self.iqn, &key, older.status.peer.ip(), peer.ip());
            }
        }
        self.changed.notify_waiters();
        self.end_abandoned(&key, peer).await;
        loop {
            let changed = self.changed.notified();
            let (older, newer) = {
                let sessions = self.sessions.borrow();
                let same = |(_, entry): &(&u64, &Entry)| entry.key == key;
                let abandoned = |entry: &Entry| entry.abandoned && entry.is_from(&key.0, peer);
                // An older session that is still waiting ends itself when it sees this one.
                (sessions.range(..id).any(|e| same(&e) || abandoned(e.1)), sessions.range(id + 1..).any(|e| same(&e)))
            };
            if newer || self.closed.get() {
                return;
            }
            if !older {
                break;
            }
            tokio::select! {
                () = changed => {}
                _ = &mut ended => return,
                gone = state.wait_for(|state| state.gone) => {
                    drop(gone);
                    return;
                }
            }
        }
        if let Some(entry) = self.sessions.borrow_mut().get_mut(&id) {
            entry.waits = false;
        }
        let now = Instant::now();
        let mut nexus = Nexus::new(*state.borrow_and_update(), self.history_of(&agreed.identity.initiator))
            .at_port(agreed.identity.isid)
            .with_stripe(self.device.stripe_bytes());
        let nexus_id = NexusId { initiator: key.0.clone(), isid: key.1, portal_group: super::PORTAL_GROUP_TAG };
        let path = self.unit.attach(&mut nexus, nexus_id, inbox.clone());
        let mut session = IscsiSession::new(&agreed, &self.iqn, portal, self.device.info(), nexus, now);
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
        let others = |clear: Clear, token: Rc<Token>| {
            for (_, entry) in self.sessions.borrow().iter().filter(|(other, entry)| **other != id && !entry.waits) {
                entry.inbox.push(Event::Clear(clear, token.clone()));
            }
        };
        let out = Outputs {
            requests: vec![],
            queries: vec![],
            asks: vec![],
            aborts: vec![],
            others: vec![],
            cleared: vec![],
            wire,
            close: None,
        };
        let device = self.device.clone();
        let connection = Connection { stream, receiver, session, out, inbox, device, path, state, others: &others };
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
        drop(registered);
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

    /// Drops all connections without responding. The sessions' futures still await their commands.
    pub fn expel(&self) {
        for entry in self.sessions.borrow().values() {
            entry.inbox.push(Event::End(End::Closed));
        }
    }
}
