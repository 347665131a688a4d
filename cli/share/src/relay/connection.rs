//! One client's connection, and its connection to nfsd.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use client_block::clock::now_ms;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore, oneshot};

use super::{HUNG_MS, Relay, is_suspect};
use crate::blocking;
use crate::nfs::call::Call;
use crate::nfs::rpc::Message;

const BUFFER_BYTES: usize = 64 << 10;
/// A connection's calls that may wait for the volume in the relay. Its further calls wait.
const MAX_CHANGES: u32 = 64;
/// A client that acknowledges nothing for this long is disconnected, which frees its turns.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(20);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// A client renews its lease after 10 s, and nfsd may end it after 15 s.
const STARVED_MS: u64 = 12_000;
const WATCH_INTERVAL_MS: u64 = 1_000;
/// How long a refused client gets denials.
const REFUSAL_TIME: Duration = Duration::from_secs(5);

/// Gets a reply's status.
type Waiter = oneshot::Sender<Option<u32>>;

/// A call that is in nfsd.
struct Pending {
    _turn: OwnedSemaphorePermit,
    since_ms: u64,
    waiter: Option<Waiter>,
}

struct Connection {
    relay: Rc<Relay>,
    client: IpAddr,
    to_client: Mutex<OwnedWriteHalf>,
    to_nfsd: Mutex<OwnedWriteHalf>,
    /// nfsd has a thread for this turn. It does not expire a client while that client has a call in
    /// progress, so a stalled volume costs no client its locks (F6).
    own_turn: Arc<Semaphore>,
    changes: Arc<Semaphore>,
    /// When nfsd last replied.
    replied_ms: Cell<u64>,
    /// By the id of the call. `None` once nfsd's connection has ended.
    pending: RefCell<Option<BTreeMap<u32, Pending>>>,
}

/// Denies each call, so that `mount` fails at once instead of retrying.
pub async fn refuse(mut stream: TcpStream) {
    let deny = async {
        while let Some(xid) = Message::read(&mut stream).await?.call_id() {
            stream.write_all(Message::new_denial(xid).bytes()).await?;
        }
        io::Result::Ok(())
    };
    let _ = tokio::time::timeout(REFUSAL_TIME, deny).await;
}

pub async fn serve(
    relay: Rc<Relay>,
    stream: TcpStream,
    client: IpAddr,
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
        let nfsd = TcpStream::connect(relay.nfsd).await?;
        nfsd.set_nodelay(true).map(|()| nfsd)
    };
    let (from_nfsd, to_nfsd) = match connected.await {
        Ok(nfsd) => nfsd.into_split(),
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
            relay.fail("nfsd has stopped");
            return;
        }
        Err(error) => return tracing::warn!(%client, %error, "cannot connect a client to nfsd"),
    };
    let (from_client, to_client) = stream.into_split();
    let connection = Rc::new(Connection {
        relay,
        client,
        to_client: Mutex::new(to_client),
        to_nfsd: Mutex::new(to_nfsd),
        own_turn: Arc::new(Semaphore::new(1)),
        changes: Arc::new(Semaphore::new(MAX_CHANGES as usize)),
        replied_ms: Cell::new(now_ms()),
        pending: RefCell::new(Some(BTreeMap::new())),
    });
    let calls = async {
        let ended = connection.pass_calls(from_client, revoked).await;
        // The ledger needs the replies to the changes, even if the client has gone.
        let _ = connection.changes.acquire_many(MAX_CHANGES).await;
        ended
    };
    let mut failure = connection.relay.failure.subscribe();
    let ended = tokio::select! {
        ended = calls => ended,
        ended = connection.pass_replies(from_nfsd) => ended,
        error = connection.watch() => Err(error),
        _ = failure.wait_for(Option::is_some) => Ok(()),
    };
    connection.pending.take();
    tracing::debug!(%client, ?ended, "NFS connection closed");
}

impl Connection {
    async fn pass_calls(
        self: &Rc<Self>,
        from_client: OwnedReadHalf,
        revoked: impl Future<Output = ()>,
    ) -> io::Result<()> {
        let mut from_client = BufReader::with_capacity(BUFFER_BYTES, from_client);
        let mut revoked = pin!(revoked);
        loop {
            let mut message = tokio::select! {
                biased;
                () = &mut revoked => return Ok(()),
                message = Message::read(&mut from_client) => message?,
            };
            let call = Call::parse(&message);
            call.decline_delegations(&mut message);
            let done = call
                .change
                .as_ref()
                .and_then(|it| self.relay.ledger.done_earlier(it));
            if let Some(reply) = done.and_then(|handle| call.reply(&message, handle)) {
                tracing::info!(client = %self.client, "answered a change that the previous server had made");
                self.answer(&reply).await?;
            } else if call.names.is_empty() {
                self.submit(&message, None).await?;
            } else {
                let place = self.changes.clone().acquire_owned().await;
                let connection = self.clone();
                tokio::task::spawn_local(async move {
                    if let Err(error) = connection.change_names(call, message).await {
                        connection
                            .relay
                            .fail(format!("cannot record a change: {error}"));
                    }
                    drop(place);
                });
            }
        }
    }

    /// Runs a call that may change names, so that a later server can tell its outcome (F7).
    async fn change_names(&self, call: Call, mut message: Message) -> io::Result<()> {
        let relay = &self.relay;
        relay.locks.lock(&call.names).await;
        let name = &call.names[0];
        if let Some((offset, _)) = call.verifier
            && let Some(first) =
                relay
                    .creations
                    .borrow_mut()
                    .first_verifier(now_ms(), self.client, name)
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
        if self.submit(&message, Some(waiter)).await.is_ok() {
            let status = replied
                .await
                .map_err(|_| io::Error::other("nfsd has not answered it"))?;
            if let Some((_, verifier)) = call.verifier {
                relay.creations.borrow_mut().on_reply(
                    now_ms(),
                    self.client,
                    name,
                    verifier,
                    status,
                );
            }
        }
        if let Some(mut entry) = entry {
            let ledger = relay.ledger.clone();
            blocking(move || ledger.finish(&mut entry)).await?;
        }
        relay.locks.unlock(&call.names);
        Ok(())
    }

    async fn submit(&self, message: &Message, waiter: Option<Waiter>) -> io::Result<()> {
        if let Some(xid) = message.call_id() {
            let turn = tokio::select! {
                biased;
                turn = self.own_turn.clone().acquire_owned() => turn,
                turn = self.relay.turns.clone().acquire_owned() => turn,
            };
            let _turn = turn.map_err(io::Error::other)?;
            let mut pending = self.pending.borrow_mut();
            let pending = pending.as_mut().ok_or(io::ErrorKind::NotConnected)?;
            // A client may retransmit only on a new connection (RFC 8881 §2.9.2).
            if pending.contains_key(&xid) {
                return Err(io::Error::other("the client has repeated a call's id"));
            }
            pending.insert(
                xid,
                Pending {
                    _turn,
                    since_ms: now_ms(),
                    waiter,
                },
            );
        }
        let mut to_nfsd = self.to_nfsd.lock().await;
        self.relay.check_lease()?;
        to_nfsd.write_all(message.bytes()).await
    }

    async fn pass_replies(self: &Rc<Self>, from_nfsd: OwnedReadHalf) -> io::Result<()> {
        let mut from_nfsd = BufReader::with_capacity(BUFFER_BYTES, from_nfsd);
        loop {
            let message = Message::read(&mut from_nfsd).await?;
            let status = message.results().map(|(status, _)| status);
            let pending = message
                .reply_id()
                .and_then(|xid| self.pending.borrow_mut().as_mut()?.remove(&xid));
            let waiter = pending.and_then(|pending| pending.waiter);
            self.replied_ms.set(now_ms());
            // The check waits for the volume, and must not hold up the renewals of the lease.
            if status.is_some_and(is_suspect)
                && let Ok(place) = self.changes.clone().try_acquire_owned()
            {
                let connection = self.clone();
                tokio::task::spawn_local(async move {
                    // A failure has stopped the relay.
                    let _ = connection.pass_reply(&message, status, waiter).await;
                    drop(place);
                });
            } else {
                self.pass_reply(&message, status, waiter).await?;
            }
        }
    }

    async fn pass_reply(
        &self,
        message: &Message,
        status: Option<u32>,
        waiter: Option<Waiter>,
    ) -> io::Result<()> {
        if let Some(error) = status.filter(|status| is_suspect(*status)) {
            self.relay.check_error(error).await?;
        }
        if let Some(waiter) = waiter {
            let _ = waiter.send(status);
        }
        self.answer(message).await
    }

    /// Restarts the server if all of the client's calls wait in the relay until its lease is about
    /// to end. The grace period then protects its locks (F6). Also notes calls that hang in nfsd.
    async fn watch(&self) -> io::Error {
        let is_starved = || {
            let is_waiting = self.changes.available_permits() < MAX_CHANGES as usize;
            let is_in_nfsd = self
                .pending
                .borrow()
                .as_ref()
                .is_some_and(|it| !it.is_empty());
            is_waiting && !is_in_nfsd && now_ms() > self.replied_ms.get() + STARVED_MS
        };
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
            let was_starved = is_starved();
            tokio::time::sleep(Duration::from_millis(WATCH_INTERVAL_MS)).await;
            if was_starved && is_starved() {
                return self.relay.fail("its volume has stalled");
            }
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
