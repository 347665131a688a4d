//! A gateway's shared links, one to each node. The production [`Seat`] routes the requests.
//!
//! The real driver takes a seat only for a busy link, beside another one. Here every link takes and
//! leaves seats at random, so that light loads meet the changes too.

use std::collections::VecDeque;

use client::link::seat::{Route, Seat};
use client::link::{Due, Liveness};
use client::volume::SessionInput;
use proto::frame::sharing::{is_small, split_channel, volume_for_thread};
use proto::frame::{Encoded, HEADER_LEN, Header, Kind, PeerRole, Reply, Request};
use proto::id::{AttachId, NodeId, VolumeId};
use proto_cluster::network::Port;

use super::{Gateway, Link};
use crate::checker::Checker;
use crate::net::{Direction, Packet, Party};
use crate::node::decode_header;
use crate::world::World;

/// The probabilities that a link takes or leaves a seat in one tick, in parts per thousand.
const BOARDS: u64 = 300;
const LEAVES: u64 = 5;

#[derive(Debug)]
pub(super) struct SharedLink {
    conn: u64,
    has_handshake: bool,
    live: Liveness,
    last_seat: u32,
}

/// The part of a volume's link that concerns the shared link.
#[derive(Debug, Default)]
pub(super) struct Rider {
    pub(super) seat: Seat,
    /// The node knows the link's key, which is the number of its connection.
    pub(super) is_named: bool,
    number: u32,
    is_leaving: bool,
    /// The channel and the tag of each request that has yet to reach the node.
    unread: VecDeque<(u32, u64)>,
}

impl Gateway {
    /// The link's own connection, and its rider.
    fn rider(&mut self, volume: VolumeId, node: usize) -> Option<(u64, &mut Rider)> {
        match self.session_mut(volume)?.links.get_mut(&node)? {
            Link::Up { conn, rider, .. } => Some((*conn, rider)),
            _ => None,
        }
    }

    /// The volumes that have a seat on the shared link to a node, with its number.
    fn seated(&self, node: usize) -> Vec<(VolumeId, u32)> {
        let seat_of = |session: &super::Session| match session.links.get(&node)? {
            Link::Up { rider, .. } if rider.seat.is_taken() => Some((session.volume, rider.number)),
            _ => None,
        };
        self.sessions().filter_map(seat_of).collect()
    }

    /// The node that a connection leads to, if it is a shared link.
    pub(super) fn shared_link_of(&self, conn: u64) -> Option<usize> {
        let found = self.shared.iter().find(|(_, link)| link.conn == conn);
        found.map(|(node, _)| *node)
    }
}

impl World {
    /// Whether a node's links may take seats. A node with layout 3 stands for an older release.
    pub(super) fn shares_links_to(&self, node: usize) -> bool {
        self.setup.shared_links && !self.offers_no_capabilities(node)
    }

    /// Sends a request of a link that is up.
    pub(super) fn send_request(
        &mut self,
        (gateway, volume, node): (usize, VolumeId, usize),
        request: &Request,
        (channel, attach, tag): (u32, AttachId, u64),
    ) {
        let (conn, rider) = self.gateways[gateway]
            .rider(volume, node)
            .expect("the link is up");
        if request.kind().is_answered() {
            rider.unread.push_back((channel, tag));
        }
        let encode = |channel| {
            let frame: Encoded = request.encode(channel, attach, tag);
            self.relays.gateway_bytes += frame.payload.len() as u64;
            frame
        };
        let route = if is_small(request) {
            rider.seat.route_small(channel, encode)
        } else {
            rider.seat.route({ encode }(channel))
        };
        let now = self.env.clock(Party::Gateway(gateway));
        let g = &mut self.gateways[gateway];
        let (conn, live, frame) = match route {
            Route::Held => return,
            Route::Own(frame) => match g.session_mut(volume).map(|it| it.links.get_mut(&node)) {
                Some(Some(Link::Up { live, .. })) => (conn, live, frame),
                _ => unreachable!("the link is up"),
            },
            Route::Shared(frame) => {
                if frame.kind() == Kind::Lane {
                    self.counters.seat_barriers += 1;
                } else {
                    self.counters.shared_requests += 1;
                }
                let link = g.shared.get_mut(&node).expect("a seat is on it");
                (link.conn, &mut link.live, frame)
            }
        };
        if let Some(timeout_ms) = self.setup.tuning.node_timeout_ms {
            live.on_waiting(now, timeout_ms);
        }
        self.send_frame(conn, Direction::Forward, frame);
    }

    /// R4: a request of the link with the own connection `conn` has reached the node.
    pub(crate) fn check_order(&mut self, conn: u64, header: &Header) {
        let Some(Party::Gateway(gateway)) = self.net.conn(conn).map(|it| it.dialler) else {
            return;
        };
        let g = &mut self.gateways[gateway];
        let rider = g.link_of(conn).and_then(|(id, node)| g.rider(id, node));
        let Some((_, rider)) = rider.filter(|_| header.kind.is_answered()) else {
            return;
        };
        let next = rider.unread.pop_front();
        if next != Some((header.channel, header.tag)) {
            let what = format!(
                "R4: {:?} #{} of connection {conn} has overtaken (mirror, tag) {next:?}",
                header.kind, header.tag
            );
            self.env.fail(Checker::Ordered, what);
        }
    }

    /// Lets the volume's link take or leave a seat.
    pub(super) fn tend_seat(&mut self, gateway: usize, volume: VolumeId, node: usize, now: u64) {
        let g = &mut self.gateways[gateway];
        let Some((key, rider)) = g.rider(volume, node).filter(|(_, it)| it.is_named) else {
            return;
        };
        rider.seat.review(now);
        if rider.seat.is_taken() {
            rider.is_leaving |= self.env.rng.chance(LEAVES);
            if rider.is_leaving {
                rider.seat.leave();
            }
            return;
        }
        if !self.env.rng.chance(BOARDS) {
            return;
        }
        let Some(link) = g.shared.get_mut(&node) else {
            return self.open_shared_link(gateway, node, now);
        };
        if link.has_handshake {
            link.last_seat += 1;
            let (conn, number) = (link.conn, link.last_seat);
            let (_, rider) = g.rider(volume, node).expect("found above");
            rider.number = number;
            rider.is_leaving = false;
            let frame = rider.seat.ask(number, key);
            self.send_frame(conn, Direction::Forward, frame);
        }
    }

    fn open_shared_link(&mut self, gateway: usize, node: usize, now: u64) {
        let (from, to) = (Party::Gateway(gateway), Party::Node(node));
        if self.nodes[node].is_down() || !self.net.connects(from, to, Port::Data) {
            return;
        }
        let conn = self.net.connect(from, to);
        self.env
            .log(|| format!("gateway {gateway}: conn {conn} is its shared link to node {node}"));
        let link = SharedLink {
            conn,
            has_handshake: false,
            live: Liveness::new(now),
            last_seat: 0,
        };
        self.gateways[gateway].shared.insert(node, link);
        self.send_handshake(conn, PeerRole::Gateway, volume_for_thread(0));
    }

    /// Pings the shared links, and closes those that are silent or no longer used.
    pub(super) fn tend_shared_links(&mut self, gateway: usize, now: u64) {
        let nodes: Vec<usize> = self.gateways[gateway].shared.keys().copied().collect();
        for node in nodes {
            let g = &mut self.gateways[gateway];
            let is_empty = g.seated(node).is_empty();
            let link = g.shared.get_mut(&node).expect("listed above");
            let due = link.live.look(now);
            if due == Due::GiveUp || is_empty && link.last_seat > 0 {
                self.close_shared_link(gateway, node, false);
            } else if due == Due::Ping && link.has_handshake {
                let conn = link.conn;
                let ping = Request::Ping.encode(0, AttachId::default(), now);
                self.send_frame(conn, Direction::Forward, ping);
            }
        }
    }

    /// Closes a shared link. The links that it owes a reply fail with it.
    pub(super) fn close_shared_link(&mut self, gateway: usize, node: usize, reset: bool) {
        let Some(link) = self.gateways[gateway].shared.remove(&node) else {
            return;
        };
        self.env
            .log(|| format!("gateway {gateway} closes its shared link to node {node}"));
        self.net
            .close(&mut self.env, link.conn, Direction::Forward, reset);
        for (volume, _) in self.gateways[gateway].seated(node) {
            if let Some((conn, rider)) = self.gateways[gateway].rider(volume, node)
                && !rider.seat.leave()
            {
                self.net
                    .close(&mut self.env, conn, Direction::Forward, false);
                self.link_down(gateway, volume, node);
            }
        }
    }

    /// Resets the shared link between a gateway and a node. Returns false if there is none.
    pub fn reset_shared_link(&mut self, gateway: usize, node: usize) -> bool {
        let Some(conn) = self.gateways[gateway].shared.get(&node).map(|it| it.conn) else {
            return false;
        };
        self.disturbances.note(node, self.env.now());
        self.net
            .close(&mut self.env, conn, Direction::Reverse, true);
        self.drop_connection(node, conn);
        self.close_shared_link(gateway, node, true);
        true
    }

    /// Bytes have arrived on a shared link. `frame` is the header of the frame that they complete.
    pub(super) fn shared_link_hears(
        &mut self,
        gateway: usize,
        node: usize,
        frame: Option<&Header>,
    ) {
        let now = self.env.clock(Party::Gateway(gateway));
        let link = self.gateways[gateway].shared.get_mut(&node);
        let link = link.expect("it was found");
        let ends = (Party::Gateway(gateway), Party::Node(node));
        let sample = self.bottlenecks.sample(link.conn, ends.0, ends.1);
        for congestion in super::links::hear(&mut link.live, now, frame, sample) {
            for (volume, _) in self.gateways[gateway].seated(node) {
                let node = NodeId(node as u64 + 1);
                self.session_step(
                    gateway,
                    volume,
                    SessionInput::Congested { node, congestion },
                );
            }
        }
    }

    pub(super) fn shared_link_receives(&mut self, gateway: usize, node: usize, packet: Packet) {
        let Packet::Frame(head, payload) = packet else {
            return self.close_shared_link(gateway, node, false);
        };
        let header = decode_header(&head);
        let reply = Reply::decode(&header, &head[HEADER_LEN..], payload).expect("our own frame");
        let g = &mut self.gateways[gateway];
        g.shared.get_mut(&node).expect("it was found").has_handshake = true;
        let (seat, channel) = split_channel(header.channel);
        let Some((volume, _)) = g.seated(node).into_iter().find(|it| it.1 == seat) else {
            return;
        };
        let (conn, rider) = g.rider(volume, node).expect("it is seated");
        match (header.kind, reply) {
            (Kind::Lane, Reply::Failed { .. }) => {
                if !rider.seat.leave() {
                    self.net
                        .close(&mut self.env, conn, Direction::Forward, false);
                    self.link_down(gateway, volume, node);
                }
            }
            (Kind::Lane, _) => {
                for frame in rider.seat.on_confirmed() {
                    self.send_frame(conn, Direction::Forward, frame);
                }
            }
            (_, reply) => {
                rider.seat.on_shared_reply();
                self.deliver_reply(gateway, volume, node, &Header { channel, ..header }, reply);
            }
        }
    }
}
