//! Nearby reads, a short node timeout, worker threads, skipped flushes, scattered writes, files, and
//! elections that start when the leader's streams end.

use client::mirror::Reach;
use client::volume::{SessionInput, Surroundings};
use proto::cluster::{NODE_TIMEOUTS_MS, ReadFrom, WritePath};
use proto::id::{NodeId, VolumeId};

use super::background::Background;
use super::net::Party;
use super::relay::RelaySetup;
use super::rng::Rng;
use super::setup::Setup;
use super::world::{MS, World};

/// The default has none of these, as in the tests' fixed seeds.
#[derive(Clone, Copy, Debug, Default)]
pub struct Tuning {
    /// Nodes are in two zones, and each gateway shares a host with one node.
    pub nearby_reads: bool,
    pub background: Background,
    pub node_timeout_ms: Option<u64>,
    /// Members notice the end of a stream, sometimes wrongly, and a leader may hand over before it
    /// stops.
    pub quick_elections: bool,
    /// Requests of this size go to workers, which finish in any order.
    pub worker_bytes: Option<usize>,
    /// Flushes leave out idle mirrors, and a new owner writes through during the old lease.
    /// Gateways of 0.4.0 do neither.
    pub skips_flushes: bool,
    /// This gateway runs 0.4.0, although the other skips flushes.
    pub old_gateway: Option<usize>,
    /// One bit per node: in layout 7, its replicas defer dirty bits and journal checksums, although
    /// they are small. If there is such a node, sessions make cuts.
    pub scattered_nodes: u64,
    /// One bit per node: its containers are files instead of devices.
    pub file_nodes: u64,
    /// One bit per node: it converts its replicas to layout 7, from this time in microseconds.
    pub layout_7_nodes: u64,
    pub layout_7_from: u64,
}

impl Tuning {
    pub(super) fn skips_flushes_on(self, gateway: usize) -> bool {
        self.skips_flushes && self.old_gateway != Some(gateway)
    }
}

impl Setup {
    /// Draws each part of the [`Tuning`].
    #[must_use]
    pub(super) fn with_drawn_tuning(self) -> Self {
        let mut rng = Rng::new(self.seed ^ 0x7a9u64 << 32);
        let tuning = Tuning {
            nearby_reads: rng.chance(500),
            background: Background::drawn(self.seed),
            node_timeout_ms: rng
                .chance(400)
                .then_some(u64::from(*NODE_TIMEOUTS_MS.start())),
            quick_elections: rng.chance(800),
            worker_bytes: rng.chance(700).then(|| rng.pick(&[512, 8 << 10, 32 << 10])),
            skips_flushes: rng.chance(700),
            old_gateway: None,
            file_nodes: Rng::new(self.seed ^ 0xf11e_u64 << 32).pick(&[0, 0b0110, u64::MAX]),
            layout_7_nodes: 0,
            layout_7_from: 0,
            scattered_nodes: rng.pick(&[0, 0b0101, u64::MAX, u64::MAX]),
        };
        let relay = match self.relay {
            // Every node is on the gateway's host.
            Some(relay) if rng.chance(200) => Some(RelaySetup {
                path: WritePath::Auto,
                reach: Reach::Local,
                ..relay
            }),
            // A local node can relay, and does so between two of its own replicas.
            None if tuning.nearby_reads => Some(RelaySetup {
                path: WritePath::Auto,
                reach: Reach::DirectOnly,
                ..RelaySetup::SOUND
            }),
            relay => relay,
        };
        Self {
            tuning,
            relay,
            ..self
        }
    }
}

impl World {
    /// A host writes through the new owner, and flushes through the old one, which does not know of
    /// the take-over.
    ///
    /// # Panics
    /// The scenario does not unfold as scripted.
    pub fn flush_through_a_superseded_owner(&mut self) {
        self.open();
        // A reply shows that the owner has its first lease.
        self.read(0, 0, 10, 2);
        self.await_replies();
        self.cut(Party::Gateway(0), Party::Control);
        self.cut(Party::Control, Party::Gateway(0));
        self.want_on(1, true);
        self.until("the new owner serves", |w| {
            w.session(1).is_some_and(|session| session.is_serving())
        });
        self.write(1, 1, 10, 2, false);
        self.await_replies();
        if self.session(0).is_some() {
            self.flush(0, 0);
        }
        self.run_for(100 * MS);
    }

    /// Tells a session how near the node of its new link is.
    pub(super) fn announce_proximity(&mut self, gateway: usize, volume: VolumeId, node: usize) {
        if !self.setup.tuning.nearby_reads {
            return;
        }
        let zones = (1..=self.setup.nodes as u64)
            .map(|id| (NodeId(id), format!("zone-{}", id % 2)))
            .collect();
        let surroundings = Surroundings {
            read_from: ReadFrom::Nearby,
            zone: None,
            zones,
        };
        self.session_step(gateway, volume, SessionInput::Surroundings(surroundings));
        let can_relay = self
            .setup
            .relay
            .is_none_or(|relay| relay.old_node != Some(node));
        if node == gateway % self.setup.nodes && can_relay {
            self.session_step(
                gateway,
                volume,
                SessionInput::Reach {
                    node: NodeId(node as u64 + 1),
                    reach: Reach::Local,
                },
            );
        }
    }
}
