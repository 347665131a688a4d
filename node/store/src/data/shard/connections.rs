//! A data thread's connections, and the batching of their replies.

use std::collections::BTreeMap;
use std::rc::Rc;

use proto_base::id::AttachId;
use proto_frame::frame::{Code, Kind, PeerRole, Reply};
use proto_frame::runtime::wire::Sender;

use super::command::Hello;
use super::lanes::{Lane, Lanes};
use crate::data::channel::{Conn, RequestKey};
use crate::replica::ConnId;

/// Connections per data thread. Further ones are closed.
const MAX_CONNS: usize = 1024;

#[derive(Default)]
pub(super) struct Connections {
    open: BTreeMap<ConnId, Rc<Conn>>,
    last_id: u64,
    lanes: Lanes,
    /// Connections with replies that were queued since the last flush.
    unflushed: Vec<Rc<Conn>>,
}

impl Connections {
    /// Registers a connection, unless the limit is reached.
    pub(super) fn add(&mut self, hello: Hello, outgoing: Sender) -> Option<Rc<Conn>> {
        self.last_id += 1;
        if self.open.len() >= MAX_CONNS {
            tracing::warn!(
                limit = MAX_CONNS,
                "too many connections; closing the new one"
            );
            return None;
        }
        let conn = Rc::new(Conn::new(
            ConnId(self.last_id),
            hello.role,
            hello.volume,
            hello.name,
            outgoing,
        ));
        self.open.insert(conn.id, conn.clone());
        Some(conn)
    }

    pub(super) fn remove(&mut self, id: ConnId) {
        self.open.remove(&id);
        for lane in self
            .lanes
            .remove(id)
            .into_iter()
            .filter_map(|lane| self.get(lane))
        {
            lane.close();
        }
    }

    /// Makes `conn` a lane of a gateway's link.
    pub(super) fn join(&mut self, conn: &Conn, link: u64, lane: u32) -> Result<(), Code> {
        if conn.role != PeerRole::Gateway || conn.is_shared() {
            return Err(Code::Invalid);
        }
        let is_same_peer = |id| {
            self.open
                .get(&id)
                .is_some_and(|first| first.volume == conn.volume && first.name == conn.name)
        };
        self.lanes.join(conn.id, link, lane, is_same_peer)
    }

    /// Gives one of the gateway's links a seat on the shared link `conn`.
    pub(super) fn seat(
        &mut self,
        conn: &Conn,
        seat: u32,
        link: u64,
        turn: u32,
    ) -> Result<(), Code> {
        if conn.role != PeerRole::Gateway {
            return Err(Code::Invalid);
        }
        let is_same_peer = |id| {
            self.open
                .get(&id)
                .is_some_and(|first| first.name == conn.name)
        };
        let conn = conn.id;
        self.lanes
            .seat(Lane { conn, seat }, link, turn, is_same_peer)
    }

    /// The connection that owns the channels of a seat, unless it has ended or is about to.
    pub(super) fn seated(&self, seat: Lane) -> Option<Rc<Conn>> {
        self.get(self.lanes.seated(seat)?)
            .filter(|conn| !conn.is_closing())
    }

    /// The connection that owns the channels of `conn`: its link's lane 0, or itself.
    pub(super) fn owner(&self, conn: &Rc<Conn>) -> Rc<Conn> {
        self.get(self.lanes.owner(conn.id))
            .unwrap_or_else(|| conn.clone())
    }

    /// Records the lane of a request to a replica, which will answer it.
    pub(super) fn on_request(&mut self, via: Lane, request: RequestKey) {
        self.lanes.on_request(via, request);
    }

    /// The connection that will carry the reply to a request of `owner`.
    pub(super) fn carrier(&self, owner: ConnId, channel: u32, tag: u64) -> Option<Rc<Conn>> {
        self.get(self.lanes.carrier(owner, RequestKey::new(channel, tag)))
    }

    pub(super) fn get(&self, id: ConnId) -> Option<Rc<Conn>> {
        self.open.get(&id).cloned()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Rc<Conn>> {
        self.open.values()
    }

    /// Queues a reply for the next [`flush`](Self::flush), on the lane of `conn` that brought the
    /// request.
    pub(super) fn reply(
        &mut self,
        conn: &Rc<Conn>,
        channel: u32,
        tag: u64,
        attach: AttachId,
        reply: &Reply,
    ) {
        let via = match reply.kind() {
            Kind::Ping | Kind::Lane | Kind::Payload => Lane::whole(conn.id),
            _ => self.lanes.on_reply(conn.id, RequestKey::new(channel, tag)),
        };
        let Some(conn) = (if via.conn == conn.id {
            Some(conn)
        } else {
            self.open.get(&via.conn)
        }) else {
            return;
        };
        let channel = via.channel(channel);
        conn.push(
            RequestKey::new(channel, tag),
            reply.encode(channel, attach, tag),
        );
        if !self.unflushed.iter().any(|known| known.id == conn.id) {
            self.unflushed.push(conn.clone());
        }
    }

    pub(super) fn flush(&mut self) {
        for conn in self.unflushed.drain(..) {
            conn.flush();
        }
    }
}
