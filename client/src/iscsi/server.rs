//! Portals: accept connections, run the login, answer discovery, and hand logged-in connections to their target's
//! thread. A portal may run on any thread. It shares only the [`Registry`] with the targets' threads.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, mpsc};

use super::login::{Agreed, DEFAULT_SEGMENT, Login, Next, Targets, status};
use super::pdu::response::{self, Body};
use super::pdu::wire::{Digests, Pdu, Receiver, Sender};
use super::pdu::{CmdSn, NO_TAG, Request, Response};
use super::session::send_target;
use super::text::{Incoming, Outgoing};

/// Deadline for a login.
pub const LOGIN_TIME: Duration = Duration::from_secs(15);
/// Idle timeout of a discovery session.
pub const DISCOVERY_TIME: Duration = Duration::from_secs(60);
/// Maximum connections in login or discovery per portal. Further ones wait in the listen queue.
pub const MAX_LOGINS: usize = 64;
/// Maximum sessions over all targets. Further logins are refused with "out of resources".
pub const MAX_ALL_SESSIONS: usize = 4096;
/// Delay after `accept` fails, typically for lack of file descriptors or memory.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// A connection whose login succeeded. [`Target::serve`](super::target::Target::serve) sends its final login
/// response.
pub struct LoggedIn {
    pub(super) stream: std::net::TcpStream,
    pub(super) response: Response,
    pub(super) text: Bytes,
    pub(super) agreed: Agreed,
    pub(super) leftover: BytesMut,
    pub(super) peer: SocketAddr,
    pub(super) local: SocketAddr,
    pub(super) tsih: Tsih,
}

impl LoggedIn {
    /// The initiator's identity and the negotiated parameters.
    pub fn agreed(&self) -> &Agreed {
        &self.agreed
    }

    /// The initiator's address.
    pub fn peer(&self) -> SocketAddr {
        self.peer
    }
}

/// Targets that may be added soon. Logins to them get "service unavailable" instead of the final "not found".
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ToCome {
    /// The set of targets is not known yet.
    Any,
    /// The targets with these lower-case names.
    These(BTreeSet<String>),
}

impl Default for ToCome {
    fn default() -> Self {
        Self::These(BTreeSet::new())
    }
}

#[derive(Default)]
struct State {
    targets: BTreeMap<String, mpsc::UnboundedSender<LoggedIn>>,
    to_come: ToCome,
    sessions: BTreeSet<u16>,
    last_tsih: u16,
}

/// The available targets and the TSIHs of live sessions. Clones share their state.
#[derive(Clone)]
pub struct Registry {
    state: Arc<Mutex<State>>,
    portal_group_tag: u16,
}

/// A target session identifying handle, released on drop.
pub(super) struct Tsih {
    registry: Registry,
    tsih: u16,
}

impl Tsih {
    pub(super) fn get(&self) -> u16 {
        self.tsih
    }
}

impl Drop for Tsih {
    fn drop(&mut self) {
        self.registry.state().sessions.remove(&self.tsih);
    }
}

impl Registry {
    /// An empty registry for portals of this group; use [`PORTAL_GROUP_TAG`](super::PORTAL_GROUP_TAG).
    pub fn new(portal_group_tag: u16) -> Self {
        Registry { state: Arc::default(), portal_group_tag }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        // Nothing panics under this lock, and the maps would be consistent even then.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds a target, replacing any of the same name. Logged-in connections go to `sender`, and the receiving thread
    /// passes each to [`Target::serve`](super::target::Target::serve). [`MAX_ALL_SESSIONS`] bounds the queue.
    pub fn add(&self, iqn: &str, sender: mpsc::UnboundedSender<LoggedIn>) {
        self.state().targets.insert(iqn.to_lowercase(), sender);
    }

    /// Stops logins to the target registered with `sender`. A newer target of the same name is kept. Existing sessions
    /// continue; see [`Target::close`](super::target::Target::close).
    pub fn remove(&self, iqn: &str, sender: &mpsc::UnboundedSender<LoggedIn>) {
        let (mut state, iqn) = (self.state(), iqn.to_lowercase());
        if state.targets.get(&iqn).is_some_and(|known| known.same_channel(sender)) {
            state.targets.remove(&iqn);
        }
    }

    /// Sets which targets may be added soon.
    pub fn expect(&self, to_come: ToCome) {
        self.state().to_come = to_come;
    }

    /// The names for discovery. They include expected targets, because initiators forget or log out of unlisted ones.
    fn names(&self) -> BTreeSet<String> {
        let state = self.state();
        let to_come = match &state.to_come {
            ToCome::Any => None,
            ToCome::These(names) => Some(names),
        };
        state.targets.keys().chain(to_come.into_iter().flatten()).cloned().collect()
    }

    fn tsih(&self) -> Option<Tsih> {
        let mut state = self.state();
        if state.sessions.len() >= MAX_ALL_SESSIONS {
            return None;
        }
        loop {
            state.last_tsih = state.last_tsih.wrapping_add(1);
            let tsih = state.last_tsih;
            if tsih != 0 && state.sessions.insert(tsih) {
                drop(state);
                return Some(Tsih { registry: self.clone(), tsih });
            }
        }
    }

    fn hand_over(&self, name: &str, login: LoggedIn) -> Result<(), Box<LoggedIn>> {
        let sender = self.state().targets.get(name).cloned();
        match sender {
            Some(sender) => sender.send(login).map_err(|e| Box::new(e.0)),
            None => Err(Box::new(login)),
        }
    }
}

impl Targets for Registry {
    fn has_target(&self, name: &str) -> bool {
        self.state().targets.contains_key(name)
    }

    fn are_known(&self) -> bool {
        self.state().to_come != ToCome::Any
    }

    fn may_come(&self, name: &str) -> bool {
        match &self.state().to_come {
            ToCome::Any => true,
            ToCome::These(names) => names.contains(name),
        }
    }

    fn has_session(&self, tsih: u16) -> bool {
        self.state().sessions.contains(&tsih)
    }
}

/// An address that initiators connect to.
pub struct Portal {
    listener: TcpListener,
    registry: Registry,
}

impl Portal {
    /// Listens. Needs a tokio runtime with I/O.
    ///
    /// # Errors
    /// The address cannot be bound, for example because the port is in use.
    pub fn bind(addr: SocketAddr, registry: Registry) -> io::Result<Portal> {
        let domain = socket2::Domain::for_address(addr);
        let socket = socket2::Socket::new(domain, socket2::Type::STREAM, Some(socket2::Protocol::TCP))?;
        // A restarted gateway binds again while connections of the old one linger.
        socket.set_reuse_address(true)?;
        socket.set_nonblocking(true)?;
        socket.bind(&addr.into())?;
        socket.listen(128)?;
        Ok(Portal { listener: TcpListener::from_std(socket.into())?, registry })
    }

    /// The bound address, with the assigned port if port 0 was requested.
    ///
    /// # Errors
    /// `getsockname` failed.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }

    /// Accepts connections until `shutdown` completes. Then drops logins and discovery sessions, but not normal sessions.
    pub async fn run(self, shutdown: impl Future<Output = ()>) {
        let permits = Arc::new(Semaphore::new(MAX_LOGINS));
        let mut tasks = tokio::task::JoinSet::new();
        tokio::pin!(shutdown);
        loop {
            let accept = async {
                let permit = permits.clone().acquire_owned().await.expect("never closed");
                (self.listener.accept().await, permit)
            };
            let (accepted, permit) = tokio::select! {
                accepted = accept => accepted,
                Some(_) = tasks.join_next() => continue,
                () = &mut shutdown => return,
            };
            match accepted {
                Ok((stream, peer)) => {
                    let registry = self.registry.clone();
                    tasks.spawn(async move {
                        let _permit = permit;
                        handle_connection(stream, peer, registry).await;
                    });
                }
                Err(error) => {
                    tracing::warn!(%error, "accept failed");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }
}

/// Writes everything that is queued.
pub(super) async fn flush(stream: &mut TcpStream, wire: &mut Sender) -> io::Result<()> {
    while !wire.is_empty() {
        let mut slices = [IoSlice::new(&[]); 16];
        let n = wire.slices(&mut slices);
        match stream.write_vectored(&slices[..n]).await? {
            0 => return Err(io::ErrorKind::WriteZero.into()),
            written => wire.advance(written),
        }
    }
    Ok(())
}

/// Why a login or a discovery session failed.
#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("{0}")]
    Wire(#[from] super::pdu::wire::WireError),
    #[error("{0}")]
    Refused(&'static str),
    #[error("connection closed before the login was finished")]
    Closed,
}

struct LoginConnection {
    stream: TcpStream,
    receiver: Receiver,
    wire: Sender,
}

impl LoginConnection {
    async fn next(&mut self) -> Result<Option<Pdu>, Failure> {
        loop {
            if let Some(pdu) = self.receiver.next(|_| Vec::new())? {
                return Ok(Some(pdu));
            }
            let mut space = self.receiver.space();
            if self.stream.read_buf(&mut space).await? == 0 {
                return Ok(None);
            }
        }
    }

    async fn send(&mut self, response: Response, text: Bytes) -> Result<(), Failure> {
        self.wire.push(response.encode(), [text]);
        Ok(flush(&mut self.stream, &mut self.wire).await?)
    }
}

async fn handle_connection(stream: TcpStream, peer: SocketAddr, registry: Registry) {
    let result = match tokio::time::timeout(LOGIN_TIME, login(stream, peer, &registry)).await {
        Ok(Ok(Some((connection, agreed, local)))) => discovery(connection, *agreed, local, &registry).await,
        Ok(Ok(None)) => Ok(()),
        Ok(Err(failure)) => Err(failure),
        Err(_) => Err(Failure::Refused("login timed out")),
    };
    match result {
        Ok(()) => {}
        // Port scanners and health checks connect without sending anything.
        Err(Failure::Closed) => tracing::debug!(%peer, "connection closed before the login was finished"),
        Err(failure) => tracing::warn!(%peer, %failure, "login failed"),
    }
}

/// Runs the login. Returns a discovery session to the caller, and hands a normal session to its target.
async fn login(
    stream: TcpStream,
    peer: SocketAddr,
    registry: &Registry,
) -> Result<Option<(LoginConnection, Box<Agreed>, SocketAddr)>, Failure> {
    proto::socket::tune(&stream)?;
    // A dual-stack portal sees IPv4-mapped addresses. Initiators expect the plain IPv4 form.
    let local = stream.local_addr()?;
    let local = SocketAddr::new(local.ip().to_canonical(), local.port());
    let receiver = Receiver::new(BytesMut::new(), Digests::default(), DEFAULT_SEGMENT as usize);
    let mut connection = LoginConnection { stream, receiver, wire: Sender::new(Digests::default()) };
    let mut login = Login::new(registry.portal_group_tag);
    loop {
        let Some(pdu) = connection.next().await? else { return Err(Failure::Closed) };
        let Ok(Request::Login(request)) = Request::decode(&pdu.bhs) else {
            return Err(Failure::Refused("expected a Login Request"));
        };
        match login.step(&request, pdu.segment(), registry) {
            Next::Respond(response, text) => connection.send(response, text).await?,
            Next::Refuse(response, reason) => {
                connection.send(response, Bytes::new()).await?;
                return Err(Failure::Refused(reason));
            }
            Next::Agreed(mut response, text, agreed) => {
                let Body::Login(body) = &mut response.body else { unreachable!("a login produces Login Responses") };
                let Some(tsih) = registry.tsih() else {
                    refuse(body, status::OUT_OF_RESOURCES);
                    connection.send(response, Bytes::new()).await?;
                    return Err(Failure::Refused("too many sessions"));
                };
                let Some(name) = agreed.identity.target.clone() else {
                    body.tsih = tsih.get();
                    response.max_cmd_sn = response.exp_cmd_sn.plus(DISCOVERY_WINDOW - 1);
                    connection.send(response, text).await?;
                    let digests = agreed.parameters.digests;
                    connection.receiver.set(digests, super::login::OUR_SEGMENT as usize);
                    connection.wire.set(digests);
                    return Ok(Some((connection, agreed, local)));
                };
                let login = LoggedIn {
                    stream: connection.stream.into_std()?,
                    response,
                    text,
                    agreed: *agreed,
                    leftover: connection.receiver.into_leftover(),
                    peer,
                    local,
                    tsih,
                };
                // If the target was removed since the lookup, close the connection. The initiator retries.
                return match registry.hand_over(&name, login) {
                    Ok(()) => Ok(None),
                    Err(_) => Err(Failure::Refused("the target is closing")),
                };
            }
        }
    }
}

fn refuse(body: &mut response::Login, status: u16) {
    body.status = status;
    body.transit = false;
}

/// Size of a discovery session's command window.
const DISCOVERY_WINDOW: u32 = 8;

/// A discovery session: text, pings and logout (RFC 7143 §4.3).
async fn discovery(
    mut connection: LoginConnection,
    agreed: Agreed,
    local: SocketAddr,
    registry: &Registry,
) -> Result<(), Failure> {
    let mut stat_sn = agreed.stat_sn;
    let mut exp_cmd_sn = agreed.cmd_sn;
    let segment = agreed.parameters.max_send_segment as usize;
    let (mut incoming, mut outgoing) = (Incoming::default(), Outgoing::default());
    loop {
        let next = tokio::time::timeout(DISCOVERY_TIME, connection.next()).await;
        let pdu = match next {
            Ok(Ok(Some(pdu))) => pdu,
            Ok(Ok(None)) => return Ok(()),
            Ok(Err(failure)) => return Err(failure),
            Err(_) => return Err(Failure::Refused("discovery session timed out")),
        };
        let request = Request::decode(&pdu.bhs).map_err(|_| Failure::Refused("unknown opcode in discovery"))?;
        let mut step = |cmd_sn: CmdSn, immediate: bool| {
            if !immediate && cmd_sn == exp_cmd_sn {
                exp_cmd_sn = exp_cmd_sn.plus(1);
            }
        };
        let (body, data, end) = match request {
            Request::Text(text) if pdu.digest_ok => {
                step(text.cmd_sn, text.immediate);
                if outgoing.is_empty() {
                    let pairs = incoming
                        .push(pdu.segment(), text.more)
                        .map_err(|_| Failure::Refused("malformed text in discovery"))?;
                    for (key, value) in pairs.unwrap_or_default() {
                        if key != "SendTargets" {
                            outgoing.pair(&key, "NotUnderstood");
                            continue;
                        }
                        let wanted = value.to_lowercase();
                        for name in registry.names().iter().filter(|name| wanted == "all" || wanted == **name) {
                            send_target(&mut outgoing, name, &local.to_string());
                        }
                    }
                }
                let (data, more) = outgoing.segment(segment);
                let last = !more && !text.more && text.last;
                let ttt = if last { NO_TAG } else { 1 };
                (Body::Text { last, more, lun: text.lun, itt: text.itt, ttt }, data, false)
            }
            Request::NopOut(nop) => {
                step(nop.cmd_sn, nop.immediate);
                if nop.itt == NO_TAG {
                    continue;
                }
                let data = Bytes::copy_from_slice(&pdu.segment()[..pdu.segment().len().min(segment)]);
                (Body::NopIn { lun: nop.lun, itt: nop.itt, ttt: NO_TAG }, data, false)
            }
            Request::Logout(logout) => {
                step(logout.cmd_sn, logout.immediate);
                (Body::Logout { itt: logout.itt, response: 0, time2wait: 0, time2retain: 0 }, Bytes::new(), true)
            }
            // §11.17.1: not allowed in a discovery session.
            _ => (Body::Reject { reason: 0x04 }, Bytes::copy_from_slice(&pdu.bhs.0), false),
        };
        let response = Response { stat_sn, exp_cmd_sn, max_cmd_sn: exp_cmd_sn.plus(DISCOVERY_WINDOW - 1), body };
        stat_sn = stat_sn.wrapping_add(1);
        connection.send(response, data).await?;
        if end {
            return Ok(());
        }
    }
}
