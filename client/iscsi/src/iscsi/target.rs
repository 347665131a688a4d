//! A target on its volume's thread: starts sessions, and relays task management between them.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::{Duration, Instant};

use client_export::Host;
use client_export::logins::{Admitted, Logins};
pub use client_export::logins::{MAX_SESSIONS, SessionStatus};
use proto_base::id::VolumeId;
use proto_base::invariant::contain_task;
use proto_cluster::cluster::{FailoverOptions, NexusId, ScsiOptions};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::spawn_local;

use super::connection::{Connection, Event, Inbox, ResetBarrier};
use super::front::Front;
use super::login::{Identity, status};
use super::pdu::response::{Body, Login, Response};
use super::pdu::wire::{Digests, Receiver, Sender};
use super::registry::Tsih;
use super::server::LoggedIn;
use super::session::{Clear, End, IscsiSession, Outputs};
use super::turns::Turns;
use crate::block::{BlockDevice, DeviceState};
use crate::forward::{Initiator, Timeouts, WriteOrder, Writer};
use crate::scsi::unit::Nexus;
use crate::scsi::{LogicalUnit, Path};

/// Initiator name and ISID, which identify a session for reinstatement within a portal group (RFC
/// 7143 §6.3.5).
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct InitiatorPort {
    pub(super) name: String,
    pub(super) isid: [u8; 6],
}

/// A target with one logical unit.
pub struct Target {
    iqn: String,
    device: Rc<dyn BlockDevice>,
    unit: Rc<LogicalUnit>,
    logins: Logins<Inbox>,
    silence_limit: watch::Sender<Option<Duration>>,
    /// By portal group. Dropping a sender ends its link.
    links: RefCell<BTreeMap<u16, oneshot::Sender<()>>>,
    pub(super) turns: Rc<Turns>,
}

/// A session that may start. It counts as ended when this is dropped.
pub(super) struct Registered<'a> {
    target: &'a Target,
    admitted: Admitted<'a, Inbox>,
    id: NexusId,
    inbox: Rc<Inbox>,
}

impl Registered<'_> {
    /// Creates the session's nexus, and connects it to the logical unit.
    pub(super) fn attach(&self, state: DeviceState) -> (Nexus, Path) {
        let Self {
            target, id, inbox, ..
        } = self;
        let nexus = Nexus::with_history(state, target.unit.0.history_of(&Host::Iscsi(id.clone())));
        let mut nexus = nexus
            .at_port(id.isid)
            .with_stripe(target.device.stripe_bytes());
        let path = target.unit.attach(&mut nexus, id.clone(), inbox.clone());
        (nexus, path)
    }

    /// Passes a task management function to all other sessions of the target.
    pub(super) fn clear_others(&self, clear: Clear, barrier: &Rc<ResetBarrier>) {
        for inbox in self.admitted.others() {
            inbox.push(Event::Clear(clear, barrier.clone()));
        }
    }
}

fn login_body(response: &mut Response) -> &mut Login {
    let Body::Login(body) = &mut response.body else {
        unreachable!("the server passes login responses")
    };
    body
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
            logins: Logins::new(unit.device().watch()),
            turns: Turns::new(unit.0.clone()),
            unit,
            silence_limit: watch::Sender::new(None),
            links: RefCell::default(),
        })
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
        self.silence_limit
            .send_if_modified(|known| std::mem::replace(known, limit) != limit);
    }

    pub(super) fn link_timeout_ms(&self) -> u64 {
        Timeouts::of(
            self.silence_limit
                .borrow()
                .unwrap_or_else(|| FailoverOptions::default().initiator_timeout()),
        )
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

    /// Starts no session from now on, and still serves links. A volume of another protocol needs
    /// only their beats.
    #[doc(hidden)]
    pub fn refuse_sessions(&self) {
        self.logins.close();
    }

    pub(super) fn is_closed(&self) -> bool {
        self.logins.is_closed()
    }

    pub(super) fn is_full(&self) -> bool {
        self.logins.is_full()
    }

    /// The logged-in sessions, including forwarded ones.
    pub fn sessions(&self) -> Vec<SessionStatus> {
        self.logins.statuses()
    }

    /// Serves a connection until its session has ended and the device has finished all its
    /// commands. Spawn it on the device's thread. Dropping the future drops the connection without
    /// awaiting requests in flight, so do that only when the device is dropped too.
    ///
    /// An older session of the same initiator port is ended first, and its commands awaited, before
    /// the last login response is sent (RFC 7143 §6.3.5, R4). So is any session that this initiator
    /// has abandoned.
    pub async fn serve(self: Rc<Self>, login: LoggedIn) {
        self.serve_at(login, None).await;
    }

    /// Serves each session that arrives, on this thread. It is not `async`, so that the connections
    /// are compiled in this crate.
    #[doc(hidden)]
    pub fn spawn_sessions(self: Rc<Self>, mut logins: mpsc::UnboundedReceiver<LoggedIn>) {
        spawn_local(async move {
            while let Some(login) = logins.recv().await {
                self.clone().spawn_session(login, None);
            }
        });
    }

    /// A panic in the session drops its [`Path`] and its access to `front`. Those discard what the
    /// session has shared with others.
    pub(super) fn spawn_session(self: Rc<Self>, login: LoggedIn, front: Option<Rc<Front>>) {
        spawn_local(contain_task(self.serve_at(login, front)));
    }

    /// Like [`Self::serve`]. With `front`, the session forwards its commands.
    ///
    /// 1. The login is refused if the target is closing or full.
    /// 2. The sessions that this one replaces end, and the device finishes their commands (R4).
    /// 3. Only then is the last Login Response queued. The initiator cannot repeat a write earlier.
    /// 4. The session stays registered until its own commands have ended, even after a revocation.
    async fn serve_at(self: Rc<Self>, login: LoggedIn, front: Option<Rc<Front>>) {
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
        let mut stream = match stream
            .set_nonblocking(true)
            .and_then(|()| TcpStream::from_std(stream))
        {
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
        if self.is_closed() || self.is_full() {
            self.refuse_login(&mut stream, response).await;
            tracing::warn!(
                target = %self.iqn, initiator = %agreed.identity.initiator, %peer,
                "login refused: too many sessions, or the target is closing"
            );
            return;
        }
        login_body(&mut response).tsih = tsih.get();
        let Identity {
            initiator,
            alias,
            isid,
            ..
        } = agreed.identity.clone();
        let status = SessionStatus {
            initiator: initiator.clone(),
            alias: alias.clone(),
            peer,
            tsih: tsih.get(),
        };
        let inbox = Rc::new(Inbox::default());
        let Some(entered) = self
            .enter(
                status,
                isid,
                portal_group_tag,
                &inbox,
                Some(&tsih),
                &mut ended,
            )
            .await
        else {
            return;
        };
        self.turns.update(WriteOrder::start_session);
        let writer = Writer {
            link: 0,
            nexus: entered.admitted.number(),
        };
        inbox.turns.get_or_init(|| (self.turns.clone(), writer));
        let (nexus, path) = entered.attach(*state.borrow_and_update());
        let mut session = IscsiSession::new(
            &agreed,
            &self.iqn,
            portal,
            self.device.info(),
            nexus,
            Instant::now(),
        );
        session.set_addresses(addresses);
        let visit = Rc::new(tsih.visit(&agreed.identity, peer, VolumeId(self.device.info().id)));
        session.follow_visit(visit.clone());
        let silence_limit = self.silence_limit.subscribe();
        let forwarded = front.map(|front| {
            session.forward();
            front.login(
                entered.admitted.number(),
                Initiator {
                    name: initiator,
                    alias,
                    isid,
                    peer,
                    read_only,
                },
                inbox.clone(),
            )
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
        let others =
            |clear: Clear, barrier: Rc<ResetBarrier>| entered.clear_others(clear, &barrier);
        let out = Outputs {
            wire,
            ..Outputs::default()
        };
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
                inbox.push(Event::End(end.into()));
                running.await
            }
            end = &mut running => end,
        };
        match end {
            End::Logout => visit.logged_out(),
            End::Lost => visit.closed(),
            _ => {}
        }
        self.log_end(&agreed.identity.initiator, peer, end);
    }

    /// Turns the last Login Response into a refusal, and sends it.
    async fn refuse_login(&self, stream: &mut TcpStream, mut response: Response) {
        let body = login_body(&mut response);
        body.status = if self.is_closed() {
            status::UNAVAILABLE
        } else {
            status::OUT_OF_RESOURCES
        };
        body.transit = false;
        let mut wire = Sender::new(Digests::default());
        wire.push(response.encode(), []);
        let _ = super::server::flush(stream, &mut wire).await;
    }

    fn log_end(&self, initiator: &str, peer: SocketAddr, end: End) {
        match end {
            End::Protocol(_) | End::Wire(_) | End::Silent | End::Abandoned => {
                tracing::warn!(target = %self.iqn, %initiator, %peer, reason = ?end, "session ended");
            }
            _ => {
                tracing::info!(target = %self.iqn, %initiator, %peer, reason = ?end, "session closed")
            }
        }
    }

    /// Registers a session, ends the older ones that it replaces, and awaits their commands. Puts
    /// the initiator's other sessions in doubt. Returns `None` if the session must not start, which
    /// includes the completion of `ended`.
    pub(super) async fn enter(
        &self,
        status: SessionStatus,
        isid: [u8; 6],
        portal_group: u16,
        inbox: &Rc<Inbox>,
        tsih: Option<&Tsih>,
        ended: impl Future + Unpin,
    ) -> Option<Registered<'_>> {
        let port = InitiatorPort {
            name: status.initiator.clone(),
            isid,
        };
        let address = status.peer.ip();
        let id = NexusId {
            initiator: status.initiator.clone(),
            isid,
            portal_group,
        };
        let on_replace = |older: &SessionStatus, inbox: &Inbox| {
            if let Some(tsih) = tsih
                && inbox.is_responsive(Instant::now())
            {
                tsih.evicted(&self.iqn, &port, older.peer.ip(), address);
            }
        };
        let admitted = self
            .logins
            .enter(
                Host::Iscsi(id.clone()),
                status,
                inbox.clone(),
                on_replace,
                ended,
            )
            .await?;
        for older in admitted.older_of_same_name() {
            older.doubt(inbox);
        }
        Some(Registered {
            target: self,
            admitted,
            id,
            inbox: inbox.clone(),
        })
    }

    /// Closes the target: refuses new sessions, tells each initiator that its connection will be
    /// dropped, and finishes the commands that have started. Returns when all connections are
    /// closed, or after `timeout`. Commands that are still in flight then get no response, though
    /// their session's future still awaits them.
    pub async fn close(&self, timeout: Duration) {
        self.logins.close();
        self.turns.update(WriteOrder::close);
        for inbox in self.logins.transports() {
            inbox.push(Event::Close);
        }
        if tokio::time::timeout(timeout, self.logins.drained())
            .await
            .is_err()
        {
            self.expel();
        }
    }

    /// Drops all connections and links without responding. The sessions' futures still await their
    /// commands.
    pub fn expel(&self) {
        for inbox in self.logins.transports() {
            inbox.end(End::Closed);
        }
        self.links.take();
    }
}
