//! Scripted failures of a volume with two gateways.

use proto_cluster::network::Port;

use super::Pair;
use crate::checker::Checker;
use crate::net::Party;
use crate::world::{MS, SECOND, World};

/// How long the nodes have no power.
const POWER_CUT: u64 = 20 * SECOND;
/// The blocks that the ordinary clients write just before it, one each.
const FIRST_BLOCK: u64 = 100;
const WRITES: usize = 10;

/// What happens to the owner while all nodes lose power.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outage {
    /// The restarted nodes hear from the partner before they hear from the owner.
    OwnerReconnectsLate,
    /// The same, and the leader finds the owner unheard.
    LeaderMissesOwner,
    /// The gateways cannot reach each other either, as if their switch had lost power, and the
    /// leader finds the owner unheard.
    NetworkDown,
    /// The owner reaches only its partner, until long after the nodes are back.
    OwnerCutOff,
    /// The nodes return with their data ports closed to the owner, which keeps its lease.
    OwnerFirewalled,
    /// The owner does not return, so the partner must take over in the end.
    OwnerDies,
}

impl World {
    /// Gives the volume a partner, and waits until the hosts have registered. Each host has `cards`
    /// network cards.
    pub(super) fn start_pair(&mut self, cards: usize) -> Pair {
        self.setup.pair = true;
        self.setup.reservations = true;
        self.model.expect_multipath_hosts();
        for member in 0..self.control.member_count() {
            self.report_software(member);
        }
        let mut pair = Pair::new(self, cards);
        pair.expect(
            self,
            30 * SECOND,
            "the hosts register on both paths",
            |pair, _| pair.hosts.is_registered(),
        );
        pair
    }

    /// All nodes lose power while the owner has acknowledged writes that no replica has flushed.
    /// Unless the owner dies, it must get to replay them (R9).
    pub fn cut_power_under_two_gateways(&mut self, outage: Outage) {
        let mut pair = self.start_pair(1);
        let owner = pair.owner;
        let nodes = 0..self.nodes.len();
        for client in 0..WRITES {
            self.write(client, owner, FIRST_BLOCK + client as u64, 1, false);
        }
        pair.expect(self, SECOND, "the writes are acknowledged", |_, world| {
            world.idle()
        });
        for node in nodes.clone() {
            self.kill_node(node, true);
        }

        let away = POWER_CUT
            + if matches!(outage, Outage::OwnerCutOff | Outage::OwnerFirewalled) {
                40 * SECOND
            } else {
                3 * SECOND
            };
        for party in nodes.clone().map(Party::Node).chain([Party::Control]) {
            if outage == Outage::OwnerFirewalled {
                self.net.block(Party::Gateway(owner), party, Port::Data);
            } else {
                pair.cut(self, Party::Gateway(owner), party, away);
            }
        }
        match outage {
            Outage::OwnerReconnectsLate | Outage::OwnerCutOff => {}
            Outage::OwnerFirewalled => self.setup.reports_links = true,
            Outage::LeaderMissesOwner => self.start_faults(),
            Outage::NetworkDown => {
                pair.cut_link(self, away);
                self.start_faults();
            }
            Outage::OwnerDies => self.kill_gateway(owner),
        }
        pair.run_for(self, POWER_CUT);
        for node in nodes {
            self.start_node(node);
        }
        if outage == Outage::OwnerFirewalled {
            pair.run_for(self, away - POWER_CUT);
            self.net.heal_all();
            self.net.resume_delivery(&mut self.env);
        }
        let writes = pair.hosts.writes;
        pair.expect(
            self,
            away - POWER_CUT + 20 * SECOND,
            "writes resume",
            |pair, _| pair.hosts.writes > writes + 10,
        );

        if outage != Outage::OwnerDies && self.failure().is_none() {
            if self.counters.power_ons > 0 {
                return self.env.fail(
                    Checker::Replay,
                    "R9: acknowledged writes were lost although the owner lived".to_owned(),
                );
            }
            self.read(0, pair.owner, FIRST_BLOCK, WRITES as u64);
        }
        pair.finish(self);
    }

    /// The owner's lease expires while a fenced host keeps writing. The owner must stop refusing it
    /// (R3).
    pub fn expire_the_lease_under_a_fenced_host(&mut self, is_nvme: bool) {
        self.setup.nvme = is_nvme;
        let mut pair = self.start_pair(1);
        pair.hosts.prefer = Some(pair.owner);
        pair.hosts.keeps_fence = true;
        pair.expect(self, 20 * SECOND, "a host is fenced", |pair, _| {
            pair.hosts.is_fenced_for_good()
        });
        // The hosts are dropped only 1.5 s after the lease.
        for gateway in 0..2 {
            pair.cut(self, Party::Gateway(gateway), Party::Control, 8 * SECOND);
        }
        pair.run_for(self, 8 * SECOND);
        pair.finish(self);
    }

    /// Takes a pair of gateways through each failure that the forwarding rules exist for, with all
    /// hosts on the partner.
    pub fn fail_each_gateway(&mut self) {
        let mut pair = self.start_pair(1);
        let settle = |pair: &mut Pair, world: &mut World| {
            pair.hosts.prefer = Some(1 - pair.owner);
            pair.expect(world, 40 * SECOND, "all paths are up", |pair, _| {
                pair.hosts.has_all_paths()
            });
            pair.run_for(world, 6 * SECOND);
            (pair.owner, 1 - pair.owner)
        };
        // Every host has a command that the owner has executed, and whose answer is lost.
        let lose_answers = |pair: &mut Pair, world: &mut World, micros: u64| {
            pair.cut(
                world,
                Party::Gateway(pair.owner),
                Party::Gateway(1 - pair.owner),
                micros,
            );
            pair.run_for(world, 600 * MS);
        };
        let resume = |pair: &mut Pair, world: &mut World, micros: u64, what: &str| {
            let owner = pair.owner;
            let end = world.now() + micros;
            pair.expect(world, micros, what, |pair, _| pair.owner != owner);
            let writes = pair.hosts.writes;
            let left = end.saturating_sub(world.now());
            pair.expect(world, left, what, |pair, _| pair.hosts.writes > writes);
        };

        let (owner, _) = settle(&mut pair, self);
        lose_answers(&mut pair, self, 605 * MS);
        self.kill_gateway(owner);
        resume(&mut pair, self, SECOND, "writes resume after a kill");
        self.start_gateway(owner);

        let (owner, _) = settle(&mut pair, self);
        pair.freeze(self, owner, 20 * SECOND);
        resume(&mut pair, self, 3 * SECOND, "writes resume after a freeze");
        pair.run_for(self, 20 * SECOND);

        let (_, partner) = settle(&mut pair, self);
        let dropped = pair.hosts.dropped;
        self.want_on(partner, false);
        resume(&mut pair, self, 5 * SECOND, "writes resume after a swap");
        pair.run_for(self, 2 * SECOND);
        if pair.hosts.dropped > dropped {
            self.env
                .fail(Checker::Quiet, "a swap has dropped a session".to_owned());
        }

        for micros in [3_500 * MS, 20 * SECOND] {
            settle(&mut pair, self);
            pair.cut_link(self, micros);
            pair.run_for(self, micros + SECOND);
        }

        // The owner gives the link up and lets other writes follow, before it is lost.
        let (owner, _) = settle(&mut pair, self);
        lose_answers(&mut pair, self, 5 * SECOND);
        pair.run_for(self, 3 * SECOND);
        self.kill_gateway(owner);
        resume(
            &mut pair,
            self,
            10 * SECOND,
            "writes resume after a cut and a kill",
        );
        self.start_gateway(owner);

        // The partner wakes with commands that the hosts have repeated elsewhere, and finds a new
        // epoch.
        let (owner, partner) = settle(&mut pair, self);
        lose_answers(&mut pair, self, SECOND);
        pair.freeze(self, partner, 25 * SECOND);
        pair.hosts.stall(partner, self.now() + 30 * SECOND);
        self.kill_gateway(owner);
        self.start_gateway(owner);
        pair.run_for(self, 27 * SECOND);
        pair.finish(self);
    }
}
