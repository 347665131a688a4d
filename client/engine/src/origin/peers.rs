//! The reader's links, and the requests in flight on them.

use std::collections::BTreeMap;

use proto_base::id::{NodeId, ReplicaId, VolumeId};
use proto_frame::frame::{ReaderQuery, Request};

use super::queries::QueryId;
use super::{LinkOutput, Output, Source};
use crate::mirror::ReplicaDef;

/// Requests in flight per replica. Further queries wait (R11). A replica serves 64 for all its
/// readers together.
pub(super) const MAX_IN_FLIGHT: usize = 32;
/// A request is overdue after this multiple of the usual latency, and its query then also goes to
/// another replica.
const OVERDUE_FACTOR: u64 = 4;
pub(super) const MIN_OVERDUE_MS: u64 = 300;
/// An overdue request is written off after [`OVERDUE_FACTOR`] times as long again, but not before
/// this.
pub(super) const MIN_TIMEOUT_MS: u64 = 10_000;

type LinkKey = (VolumeId, NodeId);

#[derive(Debug)]
struct Link {
    addr: String,
    is_up: bool,
}

/// One request for a query. It may outlive the query, because it still loads its replica.
#[derive(Debug)]
pub(super) struct Attempt {
    pub query: QueryId,
    pub replica: ReplicaId,
    link: LinkKey,
    sent_at: u64,
    is_overdue: bool,
}

#[derive(Debug, Default)]
pub(super) struct Peers {
    links: BTreeMap<LinkKey, Link>,
    /// By tag.
    attempts: BTreeMap<u64, Attempt>,
    load: BTreeMap<ReplicaId, usize>,
    last_tag: u64,
    /// The moving average of the latency of useful replies. It keeps a slow network from getting
    /// every request twice.
    latency_ms: u64,
}

impl Peers {
    /// Keeps exactly the links that `sources` need. Returns the attempts that were on the others.
    pub fn follow(&mut self, sources: &[Source], out: &mut Vec<Output>) -> Vec<Attempt> {
        let mut wanted = BTreeMap::new();
        for source in sources {
            let replicas = source.mirrors.iter().flatten();
            wanted.extend(
                replicas.map(|(replica, _)| ((source.volume, replica.node), &replica.data_addr)),
            );
        }
        for ((volume, node), _) in self
            .links
            .extract_if(.., |key, link| wanted.get(key) != Some(&&link.addr))
        {
            out.push(Output::Link(LinkOutput::Disconnect { volume, node }));
        }
        let lost = self.remove_if(|peers, attempt| !peers.links.contains_key(&attempt.link));
        for ((volume, node), addr) in wanted {
            self.links.entry((volume, node)).or_insert_with(|| {
                out.push(Output::Link(LinkOutput::Connect {
                    volume,
                    node,
                    addr: addr.clone(),
                }));
                Link {
                    addr: addr.clone(),
                    is_up: false,
                }
            });
        }
        lost
    }

    /// Returns the attempts that were on the link's previous connection.
    pub fn set_up(&mut self, key: LinkKey, is_up: bool) -> Vec<Attempt> {
        if let Some(link) = self.links.get_mut(&key) {
            link.is_up = is_up;
        }
        self.remove_if(|_, attempt| attempt.link == key)
    }

    pub fn is_up(&self, volume: VolumeId, replica: &ReplicaDef) -> bool {
        self.links
            .get(&(volume, replica.node))
            .is_some_and(|link| link.is_up)
    }

    pub fn load(&self, replica: ReplicaId) -> usize {
        self.load.get(&replica).copied().unwrap_or(0)
    }

    pub fn send(
        &mut self,
        now: u64,
        id: QueryId,
        volume: VolumeId,
        to: &ReplicaDef,
        query: ReaderQuery,
    ) -> Output {
        let replica = to.replica;
        let node = to.node;
        self.last_tag += 1;
        let attempt = Attempt {
            query: id,
            replica,
            link: (volume, node),
            sent_at: now,
            is_overdue: false,
        };
        self.attempts.insert(self.last_tag, attempt);
        *self.load.entry(replica).or_default() += 1;
        Output::Link(LinkOutput::Send {
            volume,
            node,
            tag: self.last_tag,
            request: Request::Reader { replica, query },
        })
    }

    /// Ends the attempt that a reply belongs to.
    pub fn on_reply(&mut self, link: LinkKey, tag: u64) -> Option<Attempt> {
        self.attempts
            .get(&tag)
            .filter(|attempt| attempt.link == link)?;
        self.remove(tag)
    }

    pub fn record_latency(&mut self, now: u64, attempt: &Attempt) {
        self.latency_ms = (self.latency_ms * 7 + now.saturating_sub(attempt.sent_at)) / 8;
    }

    fn overdue_ms(&self) -> u64 {
        MIN_OVERDUE_MS.max(self.latency_ms * OVERDUE_FACTOR)
    }

    /// The queries of the attempts that have just become overdue.
    pub fn overdue(&mut self, now: u64) -> Vec<QueryId> {
        let overdue_ms = self.overdue_ms();
        let mut queries = Vec::new();
        for attempt in self
            .attempts
            .values_mut()
            .take_while(|attempt| now >= attempt.sent_at + overdue_ms)
        {
            if !std::mem::replace(&mut attempt.is_overdue, true) {
                queries.push(attempt.query);
            }
        }
        queries
    }

    /// Removes the attempts that have timed out.
    pub fn expire(&mut self, now: u64) -> Vec<Attempt> {
        let timeout_ms = MIN_TIMEOUT_MS.max(self.overdue_ms() * OVERDUE_FACTOR);
        self.remove_if(|_, attempt| now >= attempt.sent_at + timeout_ms)
    }

    fn remove_if(&mut self, is_lost: impl Fn(&Self, &Attempt) -> bool) -> Vec<Attempt> {
        let lost = self
            .attempts
            .iter()
            .filter(|(_, attempt)| is_lost(self, attempt));
        let tags: Vec<u64> = lost.map(|(tag, _)| *tag).collect();
        tags.into_iter()
            .filter_map(|tag| self.remove(tag))
            .collect()
    }

    fn remove(&mut self, tag: u64) -> Option<Attempt> {
        let attempt = self.attempts.remove(&tag)?;
        match self.load(attempt.replica) {
            0 | 1 => self.load.remove(&attempt.replica),
            load => self.load.insert(attempt.replica, load - 1),
        };
        Some(attempt)
    }
}
