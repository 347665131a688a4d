//! Forwards relayed payloads to other nodes, over connections that are opened on demand.
//!
//! Nothing is answered or retried here: the gateway supplies a payload that does not arrive. These
//! connections are not those of [`peer`](super::peer), so a lost relay fails no copy. Each
//! connection of a gateway gets its own ones, which spreads a busy volume over several flows
//! between the nodes too.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use proto_base::id::{ClusterId, VolumeId};
use proto_frame::frame::{Capabilities, FrameError, FrameReader, Outgoing, RelayTarget, Request};
use proto_tls::handshake::Connected;
use tokio::sync::Notify;

use super::peer::{self, PeerError};
use super::{Trust, now_ms};
use crate::replica::ConnId;

/// The bytes queued on one connection. Further payloads are dropped (R11).
const MAX_QUEUED: usize = 32 << 20;
/// Connections per data thread. Payloads that would need another one are dropped (R11).
const MAX_CONNS: usize = 1024;
/// A connection is checked at this interval, and is closed if it has sent nothing since the last
/// check.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The gateway's connection, and the address of the other node.
type Key = (ConnId, String);

#[derive(Default)]
struct Queue {
    frames: RefCell<Outgoing>,
    wake: Notify,
}

/// The outgoing relay connections of a data thread.
#[derive(Clone, Default)]
pub(super) struct Forwarders(Rc<RefCell<BTreeMap<Key, Rc<Queue>>>>);

impl Forwarders {
    /// Queues a payload that arrived on the gateway's connection `via`, or drops it.
    pub(super) fn send(
        &self,
        trust: &Trust,
        (cluster, volume): (ClusterId, VolumeId),
        via: ConnId,
        to: RelayTarget,
        data: Bytes,
    ) {
        let mut queues = self.0.borrow_mut();
        let key = (via, to.addr);
        if queues.len() >= MAX_CONNS && !queues.contains_key(&key) {
            return;
        }
        let queue = queues.entry(key).or_insert_with_key(|key| {
            let queue = Rc::<Queue>::default();
            tokio::task::spawn_local(self.clone().run(
                trust.clone(),
                cluster,
                volume,
                key.clone(),
                queue.clone(),
            ));
            queue
        });
        let mut frames = queue.frames.borrow_mut();
        if frames.bytes() < MAX_QUEUED {
            let payload = Request::Payload {
                replica: to.replica,
                data,
                forward: Vec::new(),
            };
            frames.push(payload.encode(0, to.attach, to.tag));
            queue.wake.notify_one();
        }
    }

    async fn run(
        self,
        trust: Trust,
        cluster: ClusterId,
        volume: VolumeId,
        key: Key,
        queue: Rc<Queue>,
    ) {
        let ended = async {
            let connected = peer::connect(&trust, cluster, volume, &key.1).await?;
            let node = connected.node.clone();
            tokio::select! {
                biased;
                denied = trust.tls.dismissed(&node) => Err(PeerError::Dismissed(denied)),
                served = serve(connected, &queue) => served,
            }
        };
        if let Err(error) = ended.await {
            tracing::info!(addr = %key.1, %volume, %error, "cannot relay writes to this peer");
        }
        self.0.borrow_mut().remove(&key);
    }
}

/// Returns when the connection is idle.
async fn serve(connected: Connected, queue: &Queue) -> Result<(), PeerError> {
    if !connected.capabilities.has(Capabilities::RELAY) {
        return Err(PeerError::NoRelay);
    }
    let (mut incoming, outgoing) = connected.wire.split(now_ms())?;
    let mut check =
        tokio::time::interval_at(tokio::time::Instant::now() + CHECK_INTERVAL, CHECK_INTERVAL);
    check.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut replies = Vec::new();
    let mut sent = 0;
    loop {
        outgoing.send(now_ms(), &mut queue.frames.borrow_mut())?;
        tokio::select! {
            biased;
            () = queue.wake.notified() => {}
            _ = check.tick(), if outgoing.at_worker_since().is_none() => {
                if std::mem::replace(&mut sent, outgoing.sent()) == outgoing.sent() {
                    return if outgoing.is_stalled() { Err(PeerError::Stalled) } else { Ok(()) };
                }
            }
            received = incoming.receive(FrameReader::reply, &mut replies) => {
                received?;
                if !replies.is_empty() {
                    return Err(FrameError::Malformed("reply to a payload").into());
                }
            }
            () = outgoing.ready() => {}
        }
    }
}
