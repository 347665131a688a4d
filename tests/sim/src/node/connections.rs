//! A node's connections: the requests of gateways and readers, and the copies between nodes.

use std::collections::BTreeMap;

use bytes::Bytes;
use client::forward::Observation;
use node::data::channel::RequestKey;
use node::data::copy_window::Due;
use node::data::matcher::Matcher;
use node::data::shard::lanes::Lane;
use node::replica::{ConnId, CopyError, CopyToken, Input};
use proto::flow::{COPYING_TAG, Heartbeat, KEEPALIVE_TAG};
use proto::frame::sharing::{named_thread, split_channel};
use proto::frame::{Code, CopyTarget, HEADER_LEN, Header, Kind, PeerRole, Reply, Request};
use proto::id::{AttachId, NodeId, ReplicaId, VolumeId};
use proto_cluster::network::Port;

use super::show::show_request;
use super::{Copy, Node, Peer, Replica, Served, decode_header, node_of};
use crate::checker::Checker;
use crate::env::Env;
use crate::event::Event;
use crate::net::{Direction, Net, Packet, Party};
use crate::world::{MS, SECOND, World, cluster_id};

/// How long a node waits for a peer's reply to a copy.
const COPY_TIMEOUT: u64 = 3 * SECOND;
/// Timeout for connecting to a peer.
const DIAL_TIMEOUT: u64 = 1_500 * MS;
/// Limit on copies that await a reply (R11), as in the real driver.
const MAX_COPIES: usize = 1024;

/// The duration of a connection attempt, and whether it succeeds.
pub(crate) fn dial(
    env: &mut Env,
    net: &Net,
    nodes: &[Node],
    from: Party,
    node: usize,
) -> (u64, bool) {
    let to = Party::Node(node);
    let cut = !net.connects(from, to, Port::Data);
    let delay = 2 * net.delay(from, to, &mut env.rng);
    match (cut, nodes[node].is_down()) {
        (true, _) => (DIAL_TIMEOUT, false),
        // A host without power does not answer. A host without the process refuses the connection.
        (false, true) => (
            if env.rng.chance(500) {
                delay
            } else {
                DIAL_TIMEOUT
            },
            false,
        ),
        (false, false) => (delay, true),
    }
}

impl World {
    pub(crate) fn node_receives(
        &mut self,
        node: usize,
        conn: u64,
        direction: Direction,
        packet: Packet,
    ) {
        if self.nodes[node].is_down() {
            return;
        }
        match (direction, packet) {
            (Direction::Forward, Packet::Frame(head, payload)) => {
                self.requested(node, conn, &head, payload)
            }
            (Direction::Forward, Packet::End) => {
                self.net
                    .close(&mut self.env, conn, Direction::Reverse, false);
                self.drop_connection(node, conn);
            }
            (Direction::Reverse, Packet::Frame(head, payload)) => {
                let header = decode_header(&head);
                let reply =
                    Reply::decode(&header, &head[HEADER_LEN..], payload).expect("our own frame");
                // Tag 0 belongs to the handshake.
                let Some(copy) = self.nodes[node].copies.remove(&header.tag) else {
                    return;
                };
                let result = match reply {
                    Reply::Done(_) => Ok(()),
                    Reply::Failed { code, .. } => Err(CopyError::Refused(code)),
                    other => panic!("{other:?} answers a copy"),
                };
                self.copy_ended(copy, result);
            }
            (Direction::Reverse, Packet::End) => {
                self.net
                    .close(&mut self.env, conn, Direction::Forward, false);
                let peers = &mut self.nodes[node].peers;
                let gone = peers
                    .iter()
                    .find(|(_, p)| matches!(p, Peer::Up(c) if *c == conn))
                    .map(|(key, _)| *key);
                if let Some((peer, volume)) = gone {
                    peers.remove(&(peer, volume));
                    self.copies_failed(node, peer, volume);
                }
            }
        }
    }

    /// Part of a request has arrived.
    pub(crate) fn node_hears(&mut self, node: usize, conn: u64) {
        let now = self.env.clock(Party::Node(node));
        let Some(served) = self.nodes[node].served.get_mut(&conn) else {
            return;
        };
        if served.role == PeerRole::Gateway && served.heartbeat.on_received(now) {
            for replica in served.channels.values().copied().collect::<Vec<_>>() {
                self.replica_step(replica, Input::Heard { conn: ConnId(conn) });
            }
            self.answer_frame(
                conn,
                0,
                KEEPALIVE_TAG,
                AttachId::default(),
                &Reply::Done(Kind::Ping),
            );
        }
    }

    /// The node's answer to a partner that asks about the volume's owner.
    pub(crate) fn observe(&self, node: usize, volume: VolumeId, owner: usize) -> Observation {
        let is_owners = |conn: u64| {
            self.net
                .conn(conn)
                .is_some_and(|conn| conn.dialler == Party::Gateway(owner))
        };
        let served = self.nodes[node]
            .served
            .iter()
            .filter(|(conn, served)| served.volume == volume && is_owners(**conn));
        let is_intact = |r: &&Replica| {
            r.is_open
                && r.core
                    .as_ref()
                    .is_some_and(|core| core.dirty_regions().1 == 0)
        };
        let here = self
            .replicas
            .iter()
            .filter(|r| (r.node, r.volume) == (node, volume) && !r.is_faulted);
        Observation {
            node: NodeId(node as u64 + 1),
            silent_ms: served
                .map(|(_, served)| (self.env.now() - served.heard_at) / MS)
                .min(),
            intact: Some(here.filter(is_intact).map(|r| r.id).collect()),
        }
    }

    /// The replica that a channel of an accepted connection is attached to.
    pub(crate) fn replica_on_channel(&self, node: usize, conn: u64, channel: u32) -> Option<usize> {
        self.nodes[node]
            .served
            .get(&conn)?
            .channels
            .get(&channel)
            .copied()
    }

    pub(crate) fn drop_connections(&mut self, node: usize) {
        for conn in self.nodes[node].served.keys().copied().collect::<Vec<_>>() {
            self.drop_connection(node, conn);
        }
    }

    /// Closes the node's end of an accepted connection.
    pub(crate) fn drop_connection(&mut self, node: usize, conn: u64) {
        let Some(served) = self.nodes[node].served.remove(&conn) else {
            return;
        };
        self.nodes[node].lanes.remove(ConnId(conn));
        self.end_turns_of(node, conn);
        for replica in served.channels.into_values() {
            self.replica_step(replica, Input::ConnectionLost { conn: ConnId(conn) });
        }
    }

    fn requested(&mut self, node: usize, conn: u64, head: &Bytes, payload: Bytes) {
        let header = decode_header(head);
        let request =
            Request::decode(&header, &head[HEADER_LEN..], payload).expect("our own frame");
        let Header {
            channel,
            tag,
            attach,
            kind,
            ..
        } = header;
        let heard_at = self.env.now();
        self.nodes[node]
            .served
            .entry(conn)
            .and_modify(|served| served.heard_at = heard_at);
        if let Request::Hello { role, volume, .. } = request {
            self.nodes[node].served.insert(
                conn,
                Served {
                    volume,
                    role,
                    channels: BTreeMap::new(),
                    heartbeat: Heartbeat::default(),
                    heard_at,
                },
            );
            return self.answer_frame(conn, channel, tag, attach, &Reply::Done(kind));
        }
        self.env.log(|| {
            format!(
                "  node {node} <- conn {conn} {attach} #{tag} {}",
                show_request(&request)
            )
        });
        let n = &mut self.nodes[node];
        let Some(served) = n.served.get(&conn) else {
            return;
        };
        if let Request::Ping = request {
            for replica in served.channels.values().copied().collect::<Vec<_>>() {
                self.replica_step(replica, Input::Heard { conn: ConnId(conn) });
            }
            return self.answer_frame(conn, channel, tag, attach, &Reply::Done(Kind::Ping));
        }
        let (seat, own_channel) = match named_thread(served.volume) {
            Some(_) => split_channel(channel),
            None => (0, channel),
        };
        let via = Lane {
            conn: ConnId(conn),
            seat,
        };
        if let Request::Lane { link, lane } = request {
            let joined = match seat {
                0 => n.lanes.join(via.conn, link, lane, |_| true),
                _ => n.lanes.seat(via, link, lane, |_| true),
            };
            let refusal = |code| Reply::Failed {
                kind,
                code,
                block: 0,
            };
            let reply = joined.map_or_else(refusal, |()| Reply::Done(kind));
            return self.answer_frame(conn, channel, tag, attach, &reply);
        }
        if seat == 0 {
            return self.serve(node, conn, header, request, true);
        }
        if let Some(owner) = n.lanes.seated(via) {
            n.lanes.on_request(via, RequestKey::new(own_channel, tag));
            let header = Header {
                channel: own_channel,
                ..header
            };
            self.serve(node, owner.0, header, request, false);
        }
    }

    /// Passes a request of `conn` to its replica. A request that a shared link has brought renews no
    /// attach.
    fn serve(&mut self, node: usize, conn: u64, header: Header, request: Request, renews: bool) {
        let Header {
            channel,
            tag,
            attach,
            kind,
            ..
        } = header;
        self.check_order(conn, &header);
        let served = &self.nodes[node].served[&conn];
        let volume = served.volume;
        let role = served.role;
        let here = |id: &ReplicaId| {
            let at = self.replicas.index_of(id);
            at.filter(|r| self.replicas[*r].volume == volume && self.replicas[*r].core.is_some())
        };
        let (_, inner) = request.parts();
        let found = match (inner, role) {
            (
                Request::Attach { replica, .. } | Request::Reader { replica, .. },
                PeerRole::Gateway,
            ) => here(replica).ok_or(Code::UnknownReplica),
            (Request::CopyWrite { replica, .. }, PeerRole::Node) => {
                here(replica).ok_or(Code::UnknownReplica)
            }
            (Request::CopyWrite { .. }, _) | (_, PeerRole::Node) => Err(Code::Invalid),
            (_, PeerRole::Gateway) => served
                .channels
                .get(&channel)
                .copied()
                .ok_or(Code::NotAttached),
        };
        let found = found.and_then(|r| match self.replicas[r].core {
            Some(_) => Ok(r),
            None if self.replicas[r].gone => Err(Code::UnknownReplica),
            None => Err(Code::Faulted),
        });
        match found {
            Ok(replica) => {
                if let Request::Attach { .. } = request {
                    let served = self.nodes[node].served.get_mut(&conn).expect("found above");
                    served.channels.insert(channel, replica);
                }
                if renews {
                    self.replica_step(replica, Input::Heard { conn: ConnId(conn) });
                }
                let Some(request) = self.pass_budget(replica, conn, header, request) else {
                    return;
                };
                if Matcher::handles(kind) {
                    return self.match_request(replica, role, conn, &header, request);
                }
                self.replica_step(
                    replica,
                    Input::Request {
                        conn: ConnId(conn),
                        channel,
                        tag,
                        attach,
                        request,
                    },
                );
            }
            Err(_) if !kind.is_answered() => {}
            Err(code) => {
                self.answer_frame(
                    conn,
                    channel,
                    tag,
                    attach,
                    &Reply::Failed {
                        kind,
                        code,
                        block: 0,
                    },
                );
            }
        }
    }

    fn copy_ended(&mut self, copy: Copy, result: Result<(), CopyError>) {
        // A new core ignores replies to an older core's copies.
        if self.replicas[copy.replica].boot == copy.boot {
            self.replica_step(
                copy.replica,
                Input::CopySent {
                    token: copy.token,
                    result,
                },
            );
        }
    }

    fn copies_failed(&mut self, node: usize, peer: usize, volume: VolumeId) {
        let copies = &self.nodes[node].copies;
        let of_it = |c: &Copy| c.peer == peer && c.volume == volume;
        let tags: Vec<u64> = copies
            .iter()
            .filter(|(_, c)| of_it(c))
            .map(|(t, _)| *t)
            .collect();
        for tag in tags {
            let Some(copy) = self.nodes[node].copies.remove(&tag) else {
                continue;
            };
            self.copy_ended(copy, Err(CopyError::Unreachable));
        }
    }

    pub(super) fn begin_copy(
        &mut self,
        replica: usize,
        to: &CopyTarget,
        token: CopyToken,
        request: Request,
    ) {
        let (node, volume, boot) = {
            let r = &self.replicas[replica];
            (r.node, r.volume, r.boot)
        };
        let peer = node_of(&to.addr);
        self.env.log(|| {
            format!(
                "  replica {replica} copy {} to node {peer} {} {}",
                token.0,
                to.attach,
                show_request(&request)
            )
        });
        let n = &mut self.nodes[node];
        if n.copies.len() > MAX_COPIES {
            return self.env.fail(
                Checker::Bounds,
                format!("R11: node {node} has more than {MAX_COPIES} copies in flight"),
            );
        }
        n.next_copy += 1;
        let tag = n.next_copy;
        n.copies.insert(
            tag,
            Copy {
                peer,
                volume,
                replica,
                boot,
                token,
                attach: to.attach,
                request,
            },
        );
        match n.peers.get_mut(&(peer, volume)) {
            Some(Peer::Up(conn)) => {
                let conn = *conn;
                self.send_copy(node, conn, tag);
            }
            Some(Peer::Dialling(waiting)) => waiting.push(tag),
            None => {
                n.peers.insert((peer, volume), Peer::Dialling(vec![tag]));
                let process = n.process;
                let (micros, reached) = dial(
                    &mut self.env,
                    &self.net,
                    &self.nodes,
                    Party::Node(node),
                    peer,
                );
                self.env.after(
                    micros,
                    Event::PeerDialled {
                        node,
                        process,
                        peer,
                        volume,
                        reached,
                    },
                );
            }
        }
    }

    fn send_copy(&mut self, node: usize, conn: u64, tag: u64) {
        let n = &self.nodes[node];
        let Some(copy) = n.copies.get(&tag) else {
            return;
        };
        let encoded = copy.request.encode(0, copy.attach, tag);
        let process = n.process;
        self.send_frame(conn, Direction::Forward, encoded);
        let delay = self
            .bottlenecks
            .time_copy(self.env.now(), conn, node, tag)
            .unwrap_or(COPY_TIMEOUT);
        self.env
            .after(delay, Event::CopyLate { node, process, tag });
    }

    pub(crate) fn peer_dialled(
        &mut self,
        node: usize,
        process: u32,
        peer: usize,
        volume: VolumeId,
        reached: bool,
    ) {
        if self.nodes[node].process != process {
            return;
        }
        let Some(Peer::Dialling(waiting)) = self.nodes[node].peers.remove(&(peer, volume)) else {
            return;
        };
        if !reached || self.nodes[peer].is_down() {
            return self.copies_failed(node, peer, volume);
        }
        let conn = self.net.connect(Party::Node(node), Party::Node(peer));
        self.nodes[node]
            .peers
            .insert((peer, volume), Peer::Up(conn));
        self.send_handshake(conn, PeerRole::Node, volume);
        for tag in waiting {
            self.send_copy(node, conn, tag);
        }
    }

    pub(crate) fn send_handshake(&mut self, conn: u64, role: PeerRole, volume: VolumeId) {
        let hello = Request::Hello {
            role,
            cluster: cluster_id(),
            volume,
            name: "sim".to_owned(),
        };
        let encoded = hello.encode(0, AttachId::default(), 0);
        self.send(
            conn,
            Direction::Forward,
            Packet::Frame(encoded.head, encoded.payload),
        );
    }

    /// Handles a copy timeout by abandoning the connection. The copies sent on it are no longer
    /// awaited, but may still be applied.
    pub(crate) fn copy_late(&mut self, node: usize, process: u32, tag: u64) {
        if self.nodes[node].process != process {
            return;
        }
        let Some(copy) = self.nodes[node].copies.get(&tag) else {
            return;
        };
        let peer = copy.peer;
        let volume = copy.volume;
        if let Some((due @ (Due::Nothing | Due::ReportSlow), delay)) =
            self.bottlenecks.check_copy(self.env.now(), node, tag)
        {
            let is_notified = |s: &Served| {
                due == Due::ReportSlow && s.role == PeerRole::Gateway && s.volume == volume
            };
            let notified = self.nodes[node]
                .served
                .iter()
                .filter(|(_, served)| is_notified(served))
                .map(|(conn, _)| *conn);
            for conn in notified.collect::<Vec<_>>() {
                self.answer_frame(
                    conn,
                    0,
                    COPYING_TAG,
                    AttachId::default(),
                    &Reply::Done(Kind::Ping),
                );
            }
            return self
                .env
                .after(delay, Event::CopyLate { node, process, tag });
        }
        self.counters.late_copies += 1;
        self.env
            .log(|| format!("  node {node}: copy {tag} is late"));
        if let Some(Peer::Up(conn)) = self.nodes[node].peers.remove(&(peer, volume)) {
            self.net
                .close(&mut self.env, conn, Direction::Forward, false);
        }
        self.copies_failed(node, peer, volume);
    }
}
