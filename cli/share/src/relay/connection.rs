//! One client's connection, and its connection to nfsd.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Shutdown};
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use client_block::clock::now_ms;
use futures::{TryStreamExt, stream};
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore, oneshot};

use super::access::{Access, Refusal};
use super::names::Creator;
use super::{HUNG_MS, Relay, is_suspect, own_calls};
use crate::blocking;
use crate::nfs::call::{Call, SessionId};
use crate::nfs::rpc::Message;
use crate::nfs::{op, status};

const BUFFER_BYTES: usize = 64 << 10;
/// A connection's calls that may be unfinished at a time. Its further calls wait.
const MAX_CALLS: u32 = 64;
/// So many of those calls need no shared buffer.
const OWN_BUFFERS: usize = 2;
/// A client that acknowledges nothing for this long is disconnected.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(20);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// A client renews its lease 5 s before its end. The relay steps in within two of these intervals.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);
const WATCH_INTERVAL_MS: u64 = 1_000;
/// How long a refused client gets denials.
const REFUSAL_TIME: Duration = Duration::from_secs(5);

/// Gets a reply's status.
type Waiter = oneshot::Sender<Option<u32>>;

/// A call counts towards [`MAX_CALLS`] and holds a buffer, until its reply is sent and its names
/// are released.
type Place = Rc<[OwnedSemaphorePermit; 2]>;

/// A call that is in nfsd.
struct Pending {
    place: Place,
    _turn: OwnedSemaphorePermit,
    since_ms: u64,
    needs_commit: bool,
    waiter: Option<Waiter>,
}

struct Connection {
    relay: Rc<Relay>,
    client: IpAddr,
    access: Access,
    to_client: Mutex<OwnedWriteHalf>,
    to_nfsd: Mutex<OwnedWriteHalf>,
    /// nfsd has a thread for this turn. It does not expire a client while that client has a call in
    /// progress, so a stalled volume costs no client its locks (F6).
    own_turn: Arc<Semaphore>,
    places: Arc<Semaphore>,
    own_buffers: Arc<Semaphore>,
    /// The changes and errors that may be waiting for the volume, unknown to nfsd.
    waiting: Cell<u32>,
    /// The session of the latest call.
    session: Cell<Option<SessionId>>,
    /// By the id of the call. `None` once nfsd's connection has ended.
    pending: RefCell<Option<BTreeMap<u32, Pending>>>,
}

/// Denies each call, so that `mount` fails at once instead of retrying.
///
/// A listed host may check from any port that the server runs, as Proxmox VE does.
pub async fn refuse(mut stream: TcpStream, share: String, client: IpAddr, refusal: Refusal) {
    let mut cause = Some(refusal.cause());
    let deny = async {
        loop {
            let message = Message::read_from_client(&mut stream).await?;
            let Some(xid) = message.call_id() else {
                return io::Result::Ok(());
            };
            let null = message.null_reply().filter(|_| refusal == Refusal::Port);
            if null.is_none()
                && let Some(cause) = cause.take()
            {
                tracing::warn!(share, %client, "NFS client refused: {cause}");
            }
            let reply = null.unwrap_or_else(|| Message::new_denial(xid));
            stream.write_all(reply.bytes()).await?;
        }
    };
    let _ = tokio::time::timeout(REFUSAL_TIME, deny).await;
}

pub async fn serve(
    relay: Rc<Relay>,
    stream: TcpStream,
    client: IpAddr,
    access: Access,
    revoked: impl Future<Output = ()>,
) {
    let connected = async {
        let socket = SockRef::from(&stream);
        let keepalive = TcpKeepalive::new()
            .with_time(KEEPALIVE_INTERVAL)
            .with_interval(KEEPALIVE_INTERVAL);
        socket.set_tcp_keepalive(&keepalive)?;
        socket.set_tcp_user_timeout(Some(CLIENT_TIMEOUT))?;
        stream.set_nodelay(true)?;
        relay.connect(access).await
    };
    let (from_nfsd, to_nfsd) = match connected.await {
        Ok(nfsd) => nfsd.into_split(),
        Err(error) => return tracing::warn!(%client, %error, "cannot connect a client to nfsd"),
    };
    let (from_client, to_client) = stream.into_split();
    let connection = Rc::new(Connection {
        relay,
        client,
        access,
        to_client: Mutex::new(to_client),
        to_nfsd: Mutex::new(to_nfsd),
        own_turn: Arc::new(Semaphore::new(1)),
        places: Arc::new(Semaphore::new(MAX_CALLS as usize)),
        own_buffers: Arc::new(Semaphore::new(OWN_BUFFERS)),
        waiting: Cell::new(0),
        session: Cell::new(None),
        pending: RefCell::new(Some(BTreeMap::new())),
    });
    let calls = async {
        let mut from_client = BufReader::with_capacity(BUFFER_BYTES, from_client);
        let ended = connection.pass_calls(&mut from_client, revoked).await;
        let _ = SockRef::from(from_client.get_ref().as_ref()).shutdown(Shutdown::Both);
        // The ledger needs the replies to the changes, even if the client has gone. Other calls keep
        // their turns too, or a client that reconnects could occupy all of nfsd's threads (F10).
        let _ = connection.places.acquire_many(MAX_CALLS).await;
        ended
    };
    let mut failure = connection.relay.failure.subscribe();
    let ended = tokio::select! {
        ended = calls => ended,
        ended = connection.pass_replies(from_nfsd) => ended,
        ended = connection.keep_lease() => ended,
        ended = connection.note_hangs() => ended,
        _ = failure.wait_for(Option::is_some) => Ok(()),
    };
    connection.pending.take();
    // A change that waits for the volume keeps the socket open, but the client must reconnect now.
    let _ = connection.to_client.lock().await.shutdown().await;
    tracing::debug!(%client, ?ended, "NFS connection closed");
}

/// A connection goes on with its own permits while other clients hold the shared ones (F10).
async fn own_or_shared(
    own: &Arc<Semaphore>,
    shared: &Arc<Semaphore>,
) -> io::Result<OwnedSemaphorePermit> {
    let permit = tokio::select! {
        biased;
        permit = own.clone().acquire_owned() => permit,
        permit = shared.clone().acquire_owned() => permit,
    };
    permit.map_err(io::Error::other)
}

impl Connection {
    async fn pass_calls(
        self: &Rc<Self>,
        from_client: &mut BufReader<OwnedReadHalf>,
        revoked: impl Future<Output = ()>,
    ) -> io::Result<()> {
        let mut revoked = pin!(revoked);
        loop {
            let message = tokio::select! {
                biased;
                () = &mut revoked => return Ok(()),
                message = Message::read_from_client(from_client) => message?,
            };
            match message.call_id() {
                Some(xid) if message.has_plain_credentials() => {
                    self.pass_call(xid, message).await?
                }
                Some(xid) => self.answer(&Message::new_denial(xid)).await?,
                None => self.send(&message).await?,
            }
        }
    }

    async fn pass_call(self: &Rc<Self>, xid: u32, mut message: Message) -> io::Result<()> {
        let call = Call::parse(&message);
        call.decline_delegations(&mut message);
        call.make_copies_synchronous(&mut message);
        let done = call
            .change
            .as_ref()
            .and_then(|it| self.relay.ledger.done_earlier(it));
        if let Some(reply) = done.and_then(|handle| call.reply(&message, handle)) {
            tracing::info!(client = %self.client, "answered a change that the previous server had made");
            return self.answer(&reply).await;
        }
        self.session.set(call.session.or(self.session.get()));
        let place = self.places.clone().acquire_owned().await;
        let buffer = own_or_shared(&self.own_buffers, &self.relay.buffers).await?;
        let place = Rc::new([place.map_err(io::Error::other)?, buffer]);
        // A reader's changes fail, so they need neither names nor room in the ledger.
        if self.access == Access::Read {
            return self.submit(xid, &message, place, false, None).await;
        }
        if call.names.is_empty() {
            return self
                .submit(xid, &message, place, call.needs_commit, None)
                .await;
        }
        let connection = self.clone();
        tokio::task::spawn_local(async move {
            let change = connection.change_names(xid, call, message, place);
            if let Err(error) = connection.with_renewals(change).await {
                connection
                    .relay
                    .fail(format!("cannot record a change: {error}"));
            }
        });
        Ok(())
    }

    /// Runs a call that may change names, so that a later server can tell its outcome (F7).
    async fn change_names(
        &self,
        xid: u32,
        call: Call,
        mut message: Message,
        place: Place,
    ) -> io::Result<()> {
        let relay = &self.relay;
        relay.locks.lock(&call.names).await;
        let name = &call.names[0];
        let creator = Creator {
            address: self.client,
            host_name: message.host_name().map(<[u8]>::to_vec),
        };
        if let Some((offset, _)) = call.verifier
            && let Some(first) =
                relay
                    .creations
                    .borrow_mut()
                    .first_verifier(now_ms(), &creator, name)
        {
            message.patch(offset, &first);
        }
        let mut entry = None;
        if let Some(change) = call.change {
            let ledger = relay.ledger.clone();
            entry = blocking(move || ledger.begin(change)).await?;
        }
        let (waiter, replied) = oneshot::channel();
        // nfsd executes no call that it has not received whole.
        let submitted = self
            .submit(
                xid,
                &message,
                place.clone(),
                call.needs_commit,
                Some(waiter),
            )
            .await;
        if submitted.is_ok() {
            let status = match replied.await {
                Ok(status) => status,
                Err(_) => own_calls::repeat(relay, &message).await?,
            };
            if let Some((_, verifier)) = call.verifier {
                let mut creations = relay.creations.borrow_mut();
                creations.on_reply(now_ms(), creator, name, verifier, status);
            }
        }
        if let Some(mut entry) = entry {
            let ledger = relay.ledger.clone();
            blocking(move || ledger.finish(&mut entry)).await?;
        }
        relay.locks.unlock(&call.names);
        Ok(())
    }

    async fn submit(
        &self,
        xid: u32,
        message: &Message,
        place: Place,
        needs_commit: bool,
        waiter: Option<Waiter>,
    ) -> io::Result<()> {
        let call = Pending {
            place,
            _turn: own_or_shared(&self.own_turn, &self.relay.turns).await?,
            since_ms: now_ms(),
            needs_commit,
            waiter,
        };
        match &mut *self.pending.borrow_mut() {
            None => return Err(io::ErrorKind::NotConnected.into()),
            // A client may retransmit only on a new connection (RFC 8881 §2.9.2).
            Some(pending) if pending.contains_key(&xid) => {
                return Err(io::Error::other("the client has repeated a call's id"));
            }
            Some(pending) => pending.insert(xid, call),
        };
        self.send(message).await
    }

    async fn send(&self, message: &Message) -> io::Result<()> {
        let mut to_nfsd = self.to_nfsd.lock().await;
        self.relay.check_lease()?;
        to_nfsd.write_all(message.bytes()).await
    }

    /// Reads each reply at once, so that a client that does not read holds no thread of nfsd, no
    /// turn and no name (F10). [`MAX_CALLS`] limits the replies that wait.
    async fn pass_replies(&self, from_nfsd: OwnedReadHalf) -> io::Result<()> {
        let from_nfsd = BufReader::with_capacity(BUFFER_BYTES, from_nfsd);
        let replies = stream::try_unfold(from_nfsd, |mut from_nfsd| async move {
            let message = Message::read(&mut from_nfsd).await?;
            io::Result::Ok(Some((message, from_nfsd)))
        });
        replies
            .try_for_each_concurrent(None, |message| self.pass_reply(message))
            .await
    }

    async fn pass_reply(&self, message: Message) -> io::Result<()> {
        let status = message.results().map(|(status, _)| status);
        let call = message
            .reply_id()
            .and_then(|xid| self.pending.borrow_mut().as_mut()?.remove(&xid));
        let needs_commit = call.as_ref().is_some_and(|call| call.needs_commit);
        let (_place, waiter) = call.map(|call| (call.place, call.waiter)).unzip();
        if status == Some(status::IO) && message.ends_with_error(op::COPY, status::IO) {
            // nfsd also reports a range that overflows in this way. A synchronous COPY flushes
            // nothing, so no write can have been lost (F10).
            self.with_renewals(self.relay.commit()).await?;
        } else if let Some(status) = status.filter(|status| needs_commit || is_suspect(*status)) {
            self.with_renewals(self.relay.check_error(status)).await?;
        }
        if let Some(waiter) = waiter.flatten() {
            let _ = waiter.send(status);
        }
        self.answer(&message).await
    }

    async fn with_renewals<T>(&self, work: impl Future<Output = T>) -> T {
        self.waiting.set(self.waiting.get() + 1);
        let outcome = work.await;
        self.waiting.set(self.waiting.get() - 1);
        outcome
    }

    /// Renews the client's lease while its calls wait in the relay. They may occupy all its slots,
    /// so that it cannot do so itself (F6). It never returns.
    async fn keep_lease(&self) -> io::Result<()> {
        loop {
            let was_waiting = self.waiting.get() > 0;
            tokio::time::sleep(RENEWAL_INTERVAL).await;
            if was_waiting
                && self.waiting.get() > 0
                && let Some(session) = self.session.get()
                && let Err(error) = own_calls::renew_lease(&self.relay, session).await
            {
                tracing::warn!(client = %self.client, %error, "cannot renew an NFS client's lease");
            }
        }
    }

    /// Tells the relay of calls that hang in nfsd. It never returns.
    async fn note_hangs(&self) -> io::Result<()> {
        loop {
            let oldest_ms = self
                .pending
                .borrow()
                .iter()
                .flatten()
                .map(|(_, call)| call.since_ms)
                .min();
            if oldest_ms.is_some_and(|since_ms| now_ms() > since_ms + HUNG_MS) {
                self.relay
                    .hung_until_ms
                    .set(now_ms() + 2 * WATCH_INTERVAL_MS);
            }
            tokio::time::sleep(Duration::from_millis(WATCH_INTERVAL_MS)).await;
        }
    }

    async fn answer(&self, message: &Message) -> io::Result<()> {
        let mut to_client = self.to_client.lock().await;
        self.relay.check_lease()?;
        // The other half notices that the client has gone.
        let _ = to_client.write_all(message.bytes()).await;
        Ok(())
    }
}
