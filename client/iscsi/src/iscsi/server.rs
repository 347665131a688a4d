//! Portals: accept connections, run the login, answer discovery, and hand logged-in connections to
//! their target's thread. A portal may run on any thread. It shares only the [`Registry`] with the
//! targets' threads.

use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use client_export::Termination;
pub use client_export::table::{MAX_ALL_SESSIONS, SessionInfo};
use client_export::transport::{self, canonical};
pub use client_export::transport::{MAX_LOGINS, MAX_PENDING};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::chap::Challenge;
use super::login::{Agreed, DEFAULT_SEGMENT, Identity, Login, Next, status};
use super::pdu::response::{self, Body};
use super::pdu::wire::{Digests, Pdu, Receiver, Sender};
use super::pdu::{CmdSn, NO_TAG, Request, Response};
pub use super::registry::{PendingTargets, PendingTargets as ToCome, Registry};
use super::registry::{SeenFrom, Tsih, host_path};
use super::session::send_addresses;
use super::text::{Incoming, Outgoing};

/// Deadline for a login.
pub const LOGIN_TIME: Duration = Duration::from_secs(15);
/// Idle timeout of a discovery session.
pub const DISCOVERY_TIME: Duration = Duration::from_secs(60);
/// Deadline for a discovery session, however busy it is. Any host can open one.
pub const DISCOVERY_LIFETIME: Duration = Duration::from_secs(300);
/// The initiator name of the command line's trial logins. Their refusal is routine, and logged only
/// for debugging.
pub const PROBE_NAME: &str = "iqn.2026-11.io.md99:cluster";

/// A connection whose login succeeded. [`Target::serve`](super::target::Target::serve) sends its
/// final login response.
pub struct LoggedIn {
    pub(super) stream: std::net::TcpStream,
    pub(super) response: Response,
    pub(super) text: Bytes,
    pub(super) agreed: Agreed,
    pub(super) leftover: BytesMut,
    pub(super) peer: SocketAddr,
    /// The portal's TargetAddress.
    pub(super) portal: String,
    pub(super) portal_group_tag: u16,
    /// The target's addresses, each with its portal group tag.
    pub(super) addresses: Vec<String>,
    pub(super) tsih: Tsih,
    pub(super) read_only: bool,
    /// Tells when the session is revoked or disconnected.
    pub(super) ended: oneshot::Receiver<Termination>,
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
        Ok(Portal {
            listener: transport::listen(addr)?,
            registry,
        })
    }

    /// The bound address, with the assigned port if port 0 was requested.
    ///
    /// # Errors
    /// `getsockname` failed.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }

    /// Accepts connections until `shutdown` completes. Then drops logins and discovery sessions,
    /// but not normal sessions.
    pub async fn run(self, shutdown: impl Future<Output = ()>) {
        let Self { listener, registry } = self;
        transport::accept(
            listener,
            move |stream, peer| handle_connection(stream, peer, registry.clone()),
            shutdown,
        )
        .await;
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
    #[error("redirected to the gateway that serves the target")]
    Redirected,
    #[error("timed out")]
    TimedOut,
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
    let mut state = Login::new(registry.portal_group_tag).with_challenge(Challenge::random());
    let logged_in = timeout(LOGIN_TIME, login(stream, peer, &mut state, &registry)).await;
    match logged_in.unwrap_or(Err(Failure::TimedOut)) {
        Ok(None) => {}
        Ok(Some(DiscoveryLogin {
            connection,
            agreed,
            local,
        })) => {
            let session = discovery(
                connection,
                *agreed,
                SeenFrom {
                    registry: &registry,
                    peer: peer.ip(),
                    local,
                },
            );
            if let Err(failure) = timeout(DISCOVERY_LIFETIME, session)
                .await
                .unwrap_or(Err(Failure::TimedOut))
            {
                tracing::debug!(%peer, %failure, "discovery session ended");
            }
        }
        Err(failure) => {
            let Identity {
                initiator, target, ..
            } = state.identity();
            // Port scanners and health checks send nothing, or something other than iSCSI, or leave
            // early.
            let is_probe =
                !state.has_begun() || initiator == PROBE_NAME && state.grant().entry.is_none();
            if matches!(failure, Failure::Refused(_) | Failure::TimedOut) && !is_probe {
                tracing::warn!(%peer, initiator, target = target.as_deref(), %failure, "login failed");
            } else {
                tracing::debug!(%peer, %failure, "connection ended without a login");
            }
        }
    }
}

/// A connection that has logged in to a discovery session.
struct DiscoveryLogin {
    connection: LoginConnection,
    agreed: Box<Agreed>,
    /// The address that the initiator connected to.
    local: SocketAddr,
}

/// Runs the login. Returns a discovery session to the caller, and hands a normal session to its
/// target.
async fn login(
    stream: TcpStream,
    peer: SocketAddr,
    login: &mut Login,
    registry: &Registry,
) -> Result<Option<DiscoveryLogin>, Failure> {
    proto_frame::runtime::socket::tune(&stream)?;
    let local = canonical(stream.local_addr()?);
    let seen = SeenFrom {
        registry,
        peer: peer.ip(),
        local,
    };
    let receiver = Receiver::new(
        BytesMut::new(),
        Digests::default(),
        DEFAULT_SEGMENT as usize,
    );
    let mut connection = LoginConnection {
        stream,
        receiver,
        wire: Sender::new(Digests::default()),
    };
    loop {
        let Some(pdu) = connection.next().await? else {
            return Err(Failure::Closed);
        };
        let Ok(Request::Login(request)) = Request::decode(&pdu.bhs) else {
            return Err(Failure::Refused("expected a Login Request"));
        };
        if !login.has_begun() {
            // The registry takes a failure into account.
            registry.table.freshness().confirm().await;
        }
        match login.step(&request, pdu.segment(), &seen) {
            Next::Respond(response, text) => connection.send(response, text).await?,
            Next::Refuse(mut response, mut reason) => {
                let mut redirect = login.refusal_text();
                // The other gateway may not know that this session continues from an earlier
                // volume.
                if !redirect.is_empty()
                    && registry
                        .table
                        .known_hosts()
                        .has_earlier_volume(&host_path(login.identity(), peer))
                    && let Body::Login(body) = &mut response.body
                {
                    refuse(body, status::NOT_FOUND);
                    redirect = Bytes::new();
                    reason = "the session was using an earlier volume of this name; log in at the new volume's gateway";
                }
                connection.send(response, redirect.clone()).await?;
                return Err(if redirect.is_empty() {
                    Failure::Refused(reason)
                } else {
                    Failure::Redirected
                });
            }
            Next::Agreed(mut response, text, agreed) => {
                let Body::Login(body) = &mut response.body else {
                    unreachable!("a login produces Login Responses")
                };
                let (tsih, ended) = match registry.enter(login, peer) {
                    Ok(entered) => entered,
                    Err((status, reason)) => {
                        refuse(body, status);
                        connection.send(response, Bytes::new()).await?;
                        return Err(Failure::Refused(reason));
                    }
                };
                let Some(name) = agreed.identity.target.clone() else {
                    body.tsih = tsih.get();
                    response.max_cmd_sn = response.exp_cmd_sn.plus(DISCOVERY_WINDOW - 1);
                    connection.send(response, text).await?;
                    let digests = agreed.parameters.digests;
                    connection
                        .receiver
                        .set(digests, super::login::OUR_SEGMENT as usize);
                    connection.wire.set(digests);
                    return Ok(Some(DiscoveryLogin {
                        connection,
                        agreed,
                        local,
                    }));
                };
                let login = LoggedIn {
                    stream: connection.stream.into_std()?,
                    response,
                    text,
                    agreed: *agreed,
                    leftover: connection.receiver.into_leftover(),
                    peer,
                    portal: registry.address(local),
                    portal_group_tag: login.portal_group_tag(),
                    addresses: seen.addresses(&name),
                    tsih,
                    read_only: login.grant().read_only,
                    ended,
                };
                // If the target was removed since the lookup, close the connection. The initiator
                // retries.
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
    seen: SeenFrom<'_>,
) -> Result<(), Failure> {
    let mut stat_sn = agreed.stat_sn;
    let mut exp_cmd_sn = agreed.cmd_sn;
    let segment = agreed.parameters.max_send_segment as usize;
    let mut incoming = Incoming::default();
    let mut outgoing = Outgoing::default();
    loop {
        let next = timeout(DISCOVERY_TIME, connection.next()).await;
        let pdu = match next {
            Ok(Ok(Some(pdu))) => pdu,
            Ok(Ok(None)) => return Ok(()),
            Ok(Err(failure)) => return Err(failure),
            Err(_) => return Err(Failure::TimedOut),
        };
        let request = Request::decode(&pdu.bhs)
            .map_err(|_| Failure::Refused("unknown opcode in discovery"))?;
        let mut step = |cmd_sn: CmdSn, immediate: bool| {
            if !immediate && cmd_sn == exp_cmd_sn {
                exp_cmd_sn = exp_cmd_sn.plus(1);
            }
        };
        let is_logout = matches!(request, Request::Logout(_));
        let (body, data) = match request {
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
                        let names = seen.names(&agreed.identity.initiator);
                        for name in names
                            .iter()
                            .filter(|name| wanted == "all" || wanted == **name)
                        {
                            send_addresses(&mut outgoing, name, &seen.addresses(name));
                        }
                    }
                }
                let (data, more) = outgoing.segment(segment);
                let last = !more && !text.more && text.last;
                let ttt = if last { NO_TAG } else { 1 };
                (
                    Body::Text {
                        last,
                        more,
                        lun: text.lun,
                        itt: text.itt,
                        ttt,
                    },
                    data,
                )
            }
            Request::NopOut(nop) => {
                step(nop.cmd_sn, nop.immediate);
                if nop.itt == NO_TAG {
                    continue;
                }
                let data =
                    Bytes::copy_from_slice(&pdu.segment()[..pdu.segment().len().min(segment)]);
                (
                    Body::NopIn {
                        lun: nop.lun,
                        itt: nop.itt,
                        ttt: NO_TAG,
                    },
                    data,
                )
            }
            Request::Logout(logout) => {
                step(logout.cmd_sn, logout.immediate);
                (
                    Body::Logout {
                        itt: logout.itt,
                        response: 0,
                        time2wait: 0,
                        time2retain: 0,
                    },
                    Bytes::new(),
                )
            }
            // §11.17.1: not allowed in a discovery session.
            _ => (
                Body::Reject { reason: 0x04 },
                Bytes::copy_from_slice(&pdu.bhs.0),
            ),
        };
        let response = Response {
            stat_sn,
            exp_cmd_sn,
            max_cmd_sn: exp_cmd_sn.plus(DISCOVERY_WINDOW - 1),
            body,
        };
        stat_sn = stat_sn.wrapping_add(1);
        connection.send(response, data).await?;
        if is_logout {
            return Ok(());
        }
    }
}
