//! Joins write headers with their payloads, in front of the replicas. There is no I/O. See
//! `docs/design/relay.md`.
//!
//! ```text
//! header ──► waits for its payload ──┐
//!                                    ├──► an ordinary write, under the header's attach and tag
//! payload ─► waits for its header ───┘
//!              └─ buffer full, or expired: dropped; the header then asks the gateway for it
//! ```
//!
//! The gateway's header alone says what is written where. The replica checks its attach (R1) and
//! its checksums (R10) as for any write, so a late, repeated or corrupt payload changes nothing.
//! The matcher never waits for room: three nodes that stopped reading each other's payloads would
//! deadlock.

use std::collections::BTreeMap;

use bytes::Bytes;
use proto_base::id::{AttachId, BlockIndex, Generation, ReplicaId};
use proto_base::limits::{BLOCK_SIZE, MAX_ATTACH_IN_FLIGHT};
use proto_base::mutant::{self, Mutant};
use proto_frame::frame::{Code, Kind, PeerRole, RelayTarget, Reply, Request, block_sums};

use crate::replica::ConnId;

/// The payloads that may wait for their headers on one data thread, in bytes. Further ones are
/// dropped (R11).
pub const MAX_EARLY_BYTES: usize = 32 << 20;
/// How long a payload waits. Its header may be queued behind megabytes on a slow uplink.
const EXPIRY_MS: u64 = 60_000;
/// A smaller payload is copied before it waits, because it shares its connection's receive buffer.
const SHARED_BYTES: usize = 16 << 10;

/// The sender of a frame, and the request that the frame belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Origin {
    pub role: PeerRole,
    pub conn: ConnId,
    pub channel: u32,
    pub attach: AttachId,
    pub tag: u64,
}

/// An action for the driver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    /// Pass this write to the replica. `relayed`: the payload came from another node. A write
    /// without blocks stands for a header whose attach has ended; the replica refuses it with the
    /// code that applies.
    Write {
        from: Origin,
        request: Request,
        relayed: bool,
    },
    /// Send this to the gateway.
    Reply { to: Origin, reply: Reply },
    /// Send the payload to another node, or drop it if that is not possible now.
    Forward { to: RelayTarget, data: Bytes },
}

/// A write that waits for its payload.
#[derive(Clone, Debug)]
struct Header {
    from: Origin,
    generation: Generation,
    block: BlockIndex,
    fua: bool,
    checksums: Vec<u32>,
}

impl Header {
    fn fits(&self, data: &[u8]) -> bool {
        data.len() == self.checksums.len() * BLOCK_SIZE as usize
    }

    fn with(self, data: Bytes, relayed: bool) -> Output {
        let checksums = if mutant::is(Mutant::RelayedSumsRecomputed) {
            block_sums(&data)
        } else {
            self.checksums
        };
        let request = Request::Write {
            block: self.block,
            fua: self.fua,
            sums: checksums,
            data,
        }
        .in_layer(self.generation);
        Output::Write {
            from: self.from,
            request,
            relayed,
        }
    }

    fn ended(self) -> Output {
        Self {
            checksums: Vec::new(),
            ..self
        }
        .with(Bytes::new(), false)
    }

    /// Asks the gateway for the payload.
    fn ask(&self) -> Output {
        Output::Reply {
            to: self.from,
            reply: Reply::payload_missing(),
        }
    }
}

/// A payload that arrived before its header. `data` is empty if it was dropped.
#[derive(Debug)]
struct Early {
    data: Bytes,
    since: u64,
}

/// The unmatched halves of one attach, by tag.
#[derive(Debug, Default)]
struct Unmatched {
    attach: AttachId,
    /// Headers arrive in the order of their tags. A payload up to this tag that finds no header is
    /// therefore a second copy.
    last_tag: u64,
    headers: BTreeMap<u64, Header>,
    early: BTreeMap<u64, Early>,
}

/// The unmatched headers and payloads of a data thread's replicas. Times are in milliseconds.
#[derive(Debug)]
pub struct Matcher {
    replicas: BTreeMap<ReplicaId, Unmatched>,
    early_bytes: usize,
    max_early_bytes: usize,
}

impl Default for Matcher {
    fn default() -> Self {
        Self::new(MAX_EARLY_BYTES)
    }
}

impl Matcher {
    pub fn new(max_early_bytes: usize) -> Self {
        Self {
            replicas: BTreeMap::new(),
            early_bytes: 0,
            max_early_bytes,
        }
    }

    /// Whether requests of this kind go to [`on_request`](Self::on_request) instead of the replica.
    pub fn handles(kind: Kind) -> bool {
        matches!(kind, Kind::WriteHeader | Kind::Payload | Kind::PayloadCheck)
    }

    /// The bytes of the payloads that wait for their headers.
    pub fn early_bytes(&self) -> usize {
        self.early_bytes
    }

    /// The replicas for which [`on_tick`](Self::on_tick) is due.
    pub fn replicas(&self) -> Vec<ReplicaId> {
        self.replicas.keys().copied().collect()
    }

    /// Handles a request for `replica`, whose attach is `current`.
    pub fn on_request(
        &mut self,
        now: u64,
        (replica, current): (ReplicaId, Option<AttachId>),
        from: Origin,
        request: Request,
        out: &mut Vec<Output>,
    ) {
        self.follow_attach(replica, current, out);
        let (generation, request) = request.into_parts();
        if current != Some(from.attach) {
            if let Request::WriteHeader {
                block,
                fua,
                sums: checksums,
            } = request
            {
                out.push(
                    Header {
                        from,
                        generation,
                        block,
                        fua,
                        checksums,
                    }
                    .ended(),
                );
            }
            return;
        }
        let unmatched = self.replicas.entry(replica).or_insert_with(|| Unmatched {
            attach: from.attach,
            ..Unmatched::default()
        });
        match request {
            Request::WriteHeader {
                block,
                fua,
                sums: checksums,
            } => {
                let early = unmatched.early.remove(&from.tag).map(|early| early.data);
                self.early_bytes -= early.as_ref().map_or(0, Bytes::len);
                unmatched.on_header(
                    Header {
                        from,
                        generation,
                        block,
                        fua,
                        checksums,
                    },
                    early,
                    out,
                );
            }
            Request::Payload { data, forward, .. } if from.tag <= unmatched.last_tag => {
                unmatched.on_payload(from, data, forward, out);
            }
            Request::Payload { data, .. } => {
                let has_room = self.early_bytes + data.len() <= self.max_early_bytes;
                let data = if has_room || mutant::is(Mutant::EarlyPayloadsUnbounded) {
                    data
                } else {
                    Bytes::new()
                };
                self.early_bytes += unmatched.keep(now, from.tag, data);
            }
            _ => out.extend(unmatched.headers.get(&from.tag).map(Header::ask)),
        }
    }

    /// Drops a replica's expired payloads, and everything of an attach that is no longer `current`.
    pub fn on_tick(
        &mut self,
        now: u64,
        replica: ReplicaId,
        current: Option<AttachId>,
        out: &mut Vec<Output>,
    ) {
        self.follow_attach(replica, current, out);
        let early = self
            .replicas
            .get_mut(&replica)
            .into_iter()
            .flat_map(|unmatched| unmatched.early.values_mut());
        for early in early.filter(|early| now >= early.since + EXPIRY_MS) {
            self.early_bytes -= std::mem::take(&mut early.data).len();
        }
    }

    fn follow_attach(
        &mut self,
        replica: ReplicaId,
        current: Option<AttachId>,
        out: &mut Vec<Output>,
    ) {
        let has_ended = |unmatched: &Unmatched| Some(unmatched.attach) != current;
        if self.replicas.get(&replica).is_some_and(has_ended)
            && let Some(ended) = self.replicas.remove(&replica)
        {
            self.early_bytes -= ended
                .early
                .values()
                .map(|early| early.data.len())
                .sum::<usize>();
            out.extend(ended.headers.into_values().map(Header::ended));
        }
    }
}

impl Unmatched {
    fn on_header(&mut self, header: Header, early: Option<Bytes>, out: &mut Vec<Output>) {
        self.last_tag = self.last_tag.max(header.from.tag);
        match early {
            Some(data) if header.fits(&data) => out.push(header.with(data, true)),
            _ if self.headers.len() >= MAX_ATTACH_IN_FLIGHT => {
                let reply = Reply::Failed {
                    kind: Kind::Write,
                    code: Code::Busy,
                    block: 0,
                };
                out.push(Output::Reply {
                    to: header.from,
                    reply,
                });
            }
            dropped => {
                out.extend(dropped.map(|_| header.ask()));
                self.headers.insert(header.from.tag, header);
            }
        }
    }

    fn on_payload(
        &mut self,
        from: Origin,
        data: Bytes,
        forward: Vec<RelayTarget>,
        out: &mut Vec<Output>,
    ) {
        // The first copy wins.
        let Some(header) = self.headers.remove(&from.tag) else {
            return;
        };
        if !header.fits(&data) || mutant::is(Mutant::SecondCopyWritten) {
            self.headers.insert(from.tag, header.clone());
        }
        if !header.fits(&data) {
            return out.push(header.ask());
        }
        let relayed = from.role == PeerRole::Node;
        // Only a gateway orders forwarding, so a payload cannot circle between nodes.
        if !relayed {
            out.extend(forward.into_iter().map(|to| Output::Forward {
                to,
                data: data.clone(),
            }));
        }
        out.push(header.with(data, relayed));
    }

    /// Keeps the first copy of an early payload. Returns the bytes that it has kept.
    fn keep(&mut self, now: u64, tag: u64, data: Bytes) -> usize {
        if self.early.len() >= MAX_ATTACH_IN_FLIGHT || self.early.contains_key(&tag) {
            return 0;
        }
        let data = if data.len() < SHARED_BYTES {
            Bytes::copy_from_slice(&data)
        } else {
            data
        };
        self.early
            .entry(tag)
            .or_insert(Early { data, since: now })
            .data
            .len()
    }
}

#[cfg(test)]
mod tests;
