//! A session's connections to the nodes: dialling, handshakes, liveness and replies.

use client::link::{Due, Liveness};
use client::mirror::Congestion;
use client::volume::SessionInput;
use proto::frame::{HEADER_LEN, Header, Kind, PeerRole, Reply, Request};
use proto::id::{AttachId, NodeId, VolumeId};
use proto::socket::TcpStats;

use super::Link;
use super::shared::Rider;
use crate::event::Event;
use crate::net::{Direction, Packet, Party};
use crate::node::{decode_header, dial, show_reply};
use crate::world::World;

const REDIAL_MS: u64 = 250;

/// Interval of link liveness checks.
const LIVENESS_CHECK_MS: u64 = 100;

/// Tells `live` that bytes have arrived, and returns what it reports. `frame` is the header of the
/// frame that they complete.
pub(super) fn hear(
    live: &mut Liveness,
    now: u64,
    frame: Option<&Header>,
    (stats, moved_bytes): (TcpStats, u64),
) -> Vec<Congestion> {
    let reports = [
        live.on_received(now, frame.is_some()),
        frame
            .filter(|header| header.kind == Kind::Ping)
            .and_then(|header| live.on_ping_reply(header.tag)),
        if live.wants_sample(now) {
            live.on_sample(now, &stats, moved_bytes)
        } else {
            None
        },
    ];
    reports.into_iter().flatten().collect()
}

impl World {
    /// Nodes with layout 3 stand for those that offer no capabilities.
    pub(super) fn offers_no_capabilities(&self, node: usize) -> bool {
        self.setup.layout_4_nodes >> node & 1 == 0 && self.setup.snapshots.is_none()
    }

    pub(super) fn tend_links(&mut self, gateway: usize, volume: VolumeId, now: u64) {
        let nodes: Vec<usize> = match self.gateways[gateway].session(volume) {
            Some(session) => session.links.keys().copied().collect(),
            None => return,
        };
        for node in nodes {
            self.tend_seat(gateway, volume, node, now);
            let Some(session) = self.gateways[gateway].session_mut(volume) else {
                return;
            };
            let number = session.number;
            let link = session.links.get_mut(&node).expect("listed above");
            match link {
                Link::Down { retry_at } if now >= *retry_at => {
                    *link = Link::Dialling;
                    let (micros, reached) = dial(
                        &mut self.env,
                        &self.net,
                        &self.nodes,
                        Party::Gateway(gateway),
                        node,
                    );
                    self.env.after(
                        micros,
                        Event::Dialled {
                            gateway,
                            volume,
                            session: number,
                            node,
                            reached,
                        },
                    );
                }
                Link::Up {
                    conn,
                    live,
                    check_at,
                    has_handshake,
                    ..
                } if now >= *check_at => {
                    *check_at = now + LIVENESS_CHECK_MS;
                    let conn = *conn;
                    let has_handshake = *has_handshake;
                    match live.look(now) {
                        Due::GiveUp => {
                            self.env
                                .log(|| format!("gateway {gateway}: node {node} is silent"));
                            self.net
                                .close(&mut self.env, conn, Direction::Forward, false);
                            self.link_down(gateway, volume, node);
                        }
                        Due::Ping if has_handshake => {
                            let ping = Request::Ping.encode(0, AttachId::default(), now);
                            self.send(
                                conn,
                                Direction::Forward,
                                Packet::Frame(ping.head, ping.payload),
                            );
                        }
                        _ => {}
                    }
                }
                _ => {}
            }
        }
    }

    pub(crate) fn dialled(
        &mut self,
        gateway: usize,
        volume: VolumeId,
        number: u64,
        node: usize,
        reached: bool,
    ) {
        let now = self.env.clock(Party::Gateway(gateway));
        let Some(session) = self.gateways[gateway].session_mut(volume) else {
            return;
        };
        if session.number != number || !matches!(session.links.get(&node), Some(Link::Dialling)) {
            return;
        }
        if !reached || self.nodes[node].is_down() {
            return self.link_down(gateway, volume, node);
        }
        let conn = self.net.connect(Party::Gateway(gateway), Party::Node(node));
        let up = Link::Up {
            conn,
            has_handshake: false,
            live: Liveness::new(now),
            check_at: now + LIVENESS_CHECK_MS,
            rider: Rider::default(),
        };
        session.links.insert(node, up);
        self.send_handshake(conn, PeerRole::Gateway, volume);
    }

    pub(super) fn link_down(&mut self, gateway: usize, volume: VolumeId, node: usize) {
        let now = self.env.clock(Party::Gateway(gateway));
        let Some(session) = self.gateways[gateway].session_mut(volume) else {
            return;
        };
        session.links.insert(
            node,
            Link::Down {
                retry_at: now + REDIAL_MS,
            },
        );
        self.session_step(
            gateway,
            volume,
            SessionInput::LinkDown {
                node: NodeId(node as u64 + 1),
            },
        );
    }

    /// Bytes have arrived on a link. `frame` is the header of the frame that they complete.
    pub(crate) fn gateway_hears(&mut self, gateway: usize, conn: u64, frame: Option<&Header>) {
        if let Some(node) = self.gateways[gateway].shared_link_of(conn) {
            return self.shared_link_hears(gateway, node, frame);
        }
        let now = self.env.clock(Party::Gateway(gateway));
        let Some((volume, at)) = self.gateways[gateway].link_of(conn) else {
            return;
        };
        let sample = self
            .bottlenecks
            .sample(conn, Party::Gateway(gateway), Party::Node(at));
        let session = self.gateways[gateway]
            .session_mut(volume)
            .expect("found above");
        let Some(Link::Up { live, .. }) = session.links.get_mut(&at) else {
            unreachable!("found above")
        };
        for congestion in hear(live, now, frame, sample) {
            self.session_step(
                gateway,
                volume,
                SessionInput::Congested {
                    node: NodeId(at as u64 + 1),
                    congestion,
                },
            );
        }
    }

    pub(crate) fn gateway_receives(&mut self, gateway: usize, conn: u64, packet: Packet) {
        if let Packet::Frame(head, _) = &packet {
            self.gateway_hears(gateway, conn, Some(&decode_header(head)));
        }
        if let Some(node) = self.gateways[gateway].shared_link_of(conn) {
            return self.shared_link_receives(gateway, node, packet);
        }
        let Some((volume, at)) = self.gateways[gateway].link_of(conn) else {
            return;
        };
        let node = NodeId(at as u64 + 1);
        let session = self.gateways[gateway]
            .session_mut(volume)
            .expect("found above");
        let Some(Link::Up {
            has_handshake,
            rider,
            ..
        }) = session.links.get_mut(&at)
        else {
            unreachable!("found above")
        };
        match packet {
            Packet::Frame(head, payload) => {
                let first = !std::mem::replace(has_handshake, true);
                let header = decode_header(&head);
                let reply =
                    Reply::decode(&header, &head[HEADER_LEN..], payload).expect("our own frame");
                if first {
                    if self.shares_links_to(at) {
                        let lane = Request::Lane {
                            link: conn,
                            lane: 0,
                        };
                        let frame = lane.encode(0, AttachId::default(), 0);
                        self.send_frame(conn, Direction::Forward, frame);
                    }
                    self.announce_reach(gateway, volume, at);
                    self.announce_proximity(gateway, volume, at);
                    self.session_step(gateway, volume, SessionInput::LinkUp { node });
                } else if header.kind == Kind::Lane {
                    rider.is_named = true;
                } else if header.kind != Kind::Ping {
                    rider.seat.on_own_reply(header.kind);
                    self.deliver_reply(gateway, volume, at, &header, reply);
                }
            }
            Packet::End => {
                self.net
                    .close(&mut self.env, conn, Direction::Forward, false);
                self.link_down(gateway, volume, at);
            }
        }
    }

    /// Passes a replica's reply to the session.
    pub(super) fn deliver_reply(
        &mut self,
        gateway: usize,
        volume: VolumeId,
        at: usize,
        header: &Header,
        reply: Reply,
    ) {
        let Header {
            channel,
            tag,
            attach,
            ..
        } = *header;
        self.env.log(|| {
            format!(
                "  gateway {gateway} <- node {at} {attach} #{tag} {}",
                show_reply(&reply)
            )
        });
        let node = NodeId(at as u64 + 1);
        let input = SessionInput::Reply {
            node,
            channel,
            tag,
            attach,
            reply,
        };
        self.session_step(gateway, volume, input);
    }

    /// Resets the connection between a gateway and a node. Each end notices independently.
    pub fn reset_link(&mut self, gateway: usize, node: usize) {
        let Some(session) = self.session(gateway) else {
            return;
        };
        let (volume, Some(Link::Up { conn, .. })) = (session.volume, session.links.get(&node))
        else {
            return;
        };
        let conn = *conn;
        self.env
            .log(|| format!("gateway {gateway}: connection to node {node} is reset"));
        self.disturbances.note(node, self.env.now());
        self.net
            .close(&mut self.env, conn, Direction::Reverse, true);
        self.net
            .close(&mut self.env, conn, Direction::Forward, true);
        self.drop_connection(node, conn);
        self.link_down(gateway, volume, node);
    }
}
