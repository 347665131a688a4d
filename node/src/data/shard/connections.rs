//! A data thread's connections, and the batching of their replies.

use std::collections::BTreeMap;
use std::rc::Rc;

use proto::frame::Reply;
use proto::id::AttachId;
use proto::runtime::wire::Sender;

use super::command::Hello;
use crate::data::channel::Conn;
use crate::replica::ConnId;

/// Connections per data thread. Further ones are closed.
const MAX_CONNS: usize = 1024;

#[derive(Default)]
pub(super) struct Connections {
    open: BTreeMap<ConnId, Rc<Conn>>,
    last_id: u64,
    /// Connections with replies that were queued since the last flush.
    unflushed: Vec<Rc<Conn>>,
}

impl Connections {
    /// Registers a connection, unless the limit is reached.
    pub(super) fn add(&mut self, hello: Hello, outgoing: Sender) -> Option<Rc<Conn>> {
        self.last_id += 1;
        if self.open.len() >= MAX_CONNS {
            tracing::warn!(limit = MAX_CONNS, "too many connections; closing the new one");
            return None;
        }
        let conn = Rc::new(Conn::new(ConnId(self.last_id), hello.role, hello.volume, hello.name, outgoing));
        self.open.insert(conn.id, conn.clone());
        Some(conn)
    }

    pub(super) fn remove(&mut self, id: ConnId) {
        self.open.remove(&id);
    }

    pub(super) fn get(&self, id: ConnId) -> Option<Rc<Conn>> {
        self.open.get(&id).cloned()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Rc<Conn>> {
        self.open.values()
    }

    /// Queues a reply for the next [`flush`](Self::flush).
    pub(super) fn reply(&mut self, conn: &Rc<Conn>, channel: u32, tag: u64, attach: AttachId, reply: &Reply) {
        conn.push((channel, tag), reply.encode(channel, attach, tag));
        if !self.unflushed.iter().any(|known| known.id == conn.id) {
            self.unflushed.push(conn.clone());
        }
    }

    pub(super) fn flush(&mut self) {
        self.unflushed.drain(..).for_each(|conn| conn.flush());
    }
}
