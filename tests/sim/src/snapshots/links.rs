//! The connections of snapshot readers. They need no attach and send no pings, because a reader
//! times its requests out.

use std::collections::BTreeMap;

use client::origin::{LinkInput, LinkOutput};
use client::volume::SessionInput;
use proto::frame::{HEADER_LEN, Kind, PeerRole, Reply};
use proto::id::{AttachId, NodeId, VolumeId};

use crate::net::{Direction, Packet, Party};
use crate::node::{decode_header, dial, show_reply};
use crate::world::{MS, World};

/// Delay between attempts to connect.
const REDIAL: u64 = 250 * MS;

/// The reader that a link belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LinkOwner {
    /// The session of a clone, which reads its origin.
    Session { gateway: usize, volume: VolumeId },
    /// The operator's `origin::Reader`.
    Export,
    /// The checker's requests to single replicas.
    Probes,
    /// The reader of a backup job.
    Backup,
}

impl LinkOwner {
    fn party(self) -> Party {
        if let Self::Session { gateway, .. } = self {
            Party::Gateway(gateway)
        } else {
            Party::Operator
        }
    }
}

#[derive(Clone, Copy, Debug)]
enum Link {
    Down { retry_at: u64 },
    Up { conn: u64, has_handshake: bool },
}

type Key = (LinkOwner, VolumeId, NodeId);

#[derive(Debug, Default)]
pub(super) struct Links(BTreeMap<Key, Link>);

impl Links {
    fn of(&self, owner: LinkOwner) -> Vec<Key> {
        self.0
            .keys()
            .copied()
            .filter(|key| key.0 == owner)
            .collect()
    }

    pub fn is_up(&self, key: Key) -> bool {
        matches!(
            self.0.get(&key),
            Some(Link::Up {
                has_handshake: true,
                ..
            })
        )
    }
}

impl World {
    pub(crate) fn link_output(&mut self, owner: LinkOwner, output: LinkOutput) {
        let links = &mut self.snapshots.links.0;
        match output {
            LinkOutput::Connect { volume, node, .. } => {
                links
                    .entry((owner, volume, node))
                    .or_insert(Link::Down { retry_at: 0 });
            }
            LinkOutput::Disconnect { volume, node } => {
                if let Some(Link::Up { conn, .. }) = links.remove(&(owner, volume, node)) {
                    self.net
                        .close(&mut self.env, conn, Direction::Forward, false);
                }
            }
            LinkOutput::Send {
                volume,
                node,
                tag,
                request,
            } => {
                let Some(&Link::Up { conn, .. }) = links.get(&(owner, volume, node)) else {
                    return;
                };
                let request = if owner == LinkOwner::Backup {
                    request.in_background()
                } else {
                    request
                };
                let encoded = request.encode(0, AttachId::default(), tag);
                self.send_frame(conn, Direction::Forward, encoded);
            }
        }
    }

    /// Closes all links of a reader.
    pub(crate) fn drop_links(&mut self, owner: LinkOwner) {
        for (_, volume, node) in self.snapshots.links.of(owner) {
            self.link_output(owner, LinkOutput::Disconnect { volume, node });
        }
    }

    /// Connects the links of a reader that are down.
    pub(crate) fn dial_links(&mut self, owner: LinkOwner) {
        for key @ (_, volume, node) in self.snapshots.links.of(owner) {
            if !matches!(self.snapshots.links.0.get(&key), Some(Link::Down { retry_at }) if self.now() >= *retry_at)
            {
                continue;
            }
            let at = node.0 as usize - 1;
            if dial(&mut self.env, &self.net, &self.nodes, owner.party(), at).1 {
                let conn = self.net.connect(owner.party(), Party::Node(at));
                self.snapshots.links.0.insert(
                    key,
                    Link::Up {
                        conn,
                        has_handshake: false,
                    },
                );
                self.send_handshake(conn, PeerRole::Gateway, volume);
            } else {
                self.reader_link_down(key);
            }
        }
    }

    fn reader_link_down(&mut self, key @ (owner, volume, node): Key) {
        let retry_at = self.now() + REDIAL;
        self.snapshots.links.0.insert(key, Link::Down { retry_at });
        self.link_input(owner, LinkInput::Down { volume, node });
    }

    /// Delivers a packet if the connection is a reader's, and otherwise hands it back.
    pub(crate) fn reader_receives(&mut self, conn: u64, packet: Packet) -> Option<Packet> {
        let mut links = self.snapshots.links.0.iter_mut();
        let found =
            links.find(|(_, link)| matches!(link, Link::Up { conn: own, .. } if *own == conn));
        let Some((&key, Link::Up { has_handshake, .. })) = found else {
            return Some(packet);
        };
        let (owner, volume, node) = key;
        let Packet::Frame(head, payload) = packet else {
            self.net
                .close(&mut self.env, conn, Direction::Forward, false);
            self.reader_link_down(key);
            return None;
        };
        let header = decode_header(&head);
        let reply = Reply::decode(&header, &head[HEADER_LEN..], payload).expect("our own frame");
        if !std::mem::replace(has_handshake, true) {
            self.link_input(owner, LinkInput::Up { volume, node });
        } else if header.kind != Kind::Ping {
            self.env.log(|| {
                format!(
                    "  {owner:?} <- node {} #{} {}",
                    node.0 - 1,
                    header.tag,
                    show_reply(&reply)
                )
            });
            self.link_input(
                owner,
                LinkInput::Reply {
                    volume,
                    node,
                    tag: header.tag,
                    reply,
                },
            );
        }
        None
    }

    fn link_input(&mut self, owner: LinkOwner, input: LinkInput) {
        match owner {
            LinkOwner::Session { gateway, volume } => {
                self.session_step(gateway, volume, SessionInput::Origin(input))
            }
            LinkOwner::Export => self.export_step(client::origin::Input::Link(input)),
            LinkOwner::Backup => self.backup_step(client::origin::Input::Link(input)),
            LinkOwner::Probes => self.probe_input(input),
        }
    }
}
