//! One-way and partial partitions of three hosts, with a check of progress. Host `n` runs node `n`
//! and gateway `n`, if there is one. Each partition leaves two hosts fully connected.

use proto_cluster::network::Port;

use super::{Pair, SCRIPTED_WAIT_MS, STEP};
use crate::checker::Checker;
use crate::gateway::Gateway;
use crate::net::Party;
use crate::rng::Rng;
use crate::setup::Setup;
use crate::world::{MS, SECOND, World};

const HOSTS: usize = 3;
/// The longest pause between two acknowledged writes.
const RESUMES_WITHIN: u64 = 10 * SECOND;
/// Long enough for a second pause, such as after a change of the leader.
const LASTS: u64 = 25 * SECOND;
const RECOVERS_WITHIN: u64 = 90 * SECOND;
/// TCP goes on sending for a while without acknowledgements.
const UNACKNOWLEDGED_FOR: u64 = 2 * SECOND;
/// A volume without a partner has no path if its owner reaches no leader. The operator then moves
/// it after this long.
const OPERATOR_AFTER: u64 = 2 * SECOND;
const WRITE_EVERY: u64 = 100 * MS;
/// The writes leave the multipath hosts' blocks alone.
const FIRST_BLOCK: u64 = 100;
const PARTITIONS_PER_SEED: usize = 4;

/// What a partition drops.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Dropped {
    Packets,
    /// The connections that are opened in that direction, as a firewall does.
    Connections,
    ControlConnections,
    DataConnections,
}

/// A fault of one host's network.
#[derive(Clone, Copy, Debug)]
pub struct Partition {
    pub host: usize,
    /// Only the link to this host is affected, instead of both links.
    pub peer: Option<usize>,
    pub inbound: bool,
    pub outbound: bool,
    pub dropped: Dropped,
}

impl Partition {
    /// The first owner's host can send, but receives nothing.
    pub const DEAF_OWNER: Self = Self {
        host: 0,
        peer: None,
        inbound: true,
        outbound: false,
        dropped: Dropped::Packets,
    };
    /// The first owner's host has lost its data network.
    pub const OWNER_WITHOUT_DATA: Self = Self {
        outbound: true,
        dropped: Dropped::DataConnections,
        ..Self::DEAF_OWNER
    };

    /// The gateway of `host` cannot reach the data port of `peer`, or of either other host.
    fn data_from(host: usize, peer: Option<usize>) -> Self {
        Self {
            host,
            peer,
            inbound: false,
            ..Self::OWNER_WITHOUT_DATA
        }
    }

    fn draw(rng: &mut Rng, owner: usize) -> Self {
        use Dropped::*;
        let host = rng.pick(&[owner, 0, 1, 2]);
        let (inbound, outbound) = rng.pick(&[(true, false), (false, true), (true, true)]);
        let peer = rng.pick(&[None, None, Some(1), Some(2)]);
        Self {
            host,
            peer: peer.map(|offset| (host + offset) % HOSTS),
            inbound,
            outbound,
            dropped: rng.pick(&[Packets, Connections, ControlConnections, DataConnections]),
        }
    }

    /// The affected directions between processes.
    fn directions(self) -> Vec<(Party, Party)> {
        let processes = |host| [Party::Node(host), Party::Gateway(host)];
        let peers =
            (0..HOSTS).filter(|it| *it != self.host && self.peer.is_none_or(|peer| peer == *it));
        let mut directions = Vec::new();
        for there in peers.flat_map(processes) {
            for here in processes(self.host) {
                if self.inbound {
                    directions.push((there, here));
                }
                if self.outbound {
                    directions.push((here, there));
                }
            }
        }
        directions
    }

    /// Whether the gateway can call no other host's member.
    fn strands(self, gateway: usize) -> bool {
        let stops_calls = match self.dropped {
            Dropped::Packets => true,
            Dropped::Connections | Dropped::ControlConnections => self.outbound,
            Dropped::DataConnections => false,
        };
        stops_calls && self.host == gateway && self.peer.is_none()
    }
}

impl Setup {
    /// Three hosts, on which a seed injects only partitions.
    pub fn three_hosts(seed: u64) -> Self {
        let mut rng = Rng::new(seed ^ 0x305u64 << 32);
        Self {
            witnesses: 0,
            reports_links: true,
            partitions: true,
            pair: rng.chance(600),
            min_in_sync: rng.pick(&[1, 2]),
            stripes: rng.pick(&[1, 2]),
            write_cache: rng.chance(850),
            ..Self::quiet(seed)
        }
    }

    /// Most seeds report their links to the leader, under all of their faults. With `may_replace`,
    /// some become [`Self::three_hosts`].
    #[must_use]
    pub fn with_drawn_network(self, may_replace: bool) -> Self {
        let mut rng = Rng::new(self.seed ^ 0x9a7u64 << 32);
        if rng.chance(150) && may_replace {
            return Self::three_hosts(self.seed).with_drawn_tuning();
        }
        Self {
            reports_links: rng.chance(700),
            ..self
        }
    }
}

/// The cluster, with the multipath hosts if its volume has a partner.
struct Site<'a> {
    world: &'a mut World,
    pair: Option<Pair>,
    owner: usize,
}

impl<'a> Site<'a> {
    fn start(world: &'a mut World) -> Self {
        let mut pair = world.setup.pair.then(|| world.start_pair(1));
        // The owner is local, so it is swapped only after a partition has moved it.
        if let Some(guest) = pair.as_mut().and_then(|pair| pair.guest.as_mut()) {
            guest.gateway = 0;
        }
        world.open();
        let mut site = Self {
            world,
            pair,
            owner: 0,
        };
        site.recover();
        if site.world.counters.sessions > 1 {
            let what = "the volume has changed its owner without a fault".to_owned();
            site.world.env.fail(Checker::Quiet, what);
        }
        site
    }

    fn run_for(&mut self, micros: u64) {
        if let Some(pair) = &mut self.pair {
            pair.run_for(self.world, micros);
            self.owner = pair.owner;
            return;
        }
        self.world.run_until(micros, |world| {
            let volume = world.model.committed().living();
            if volume.is_some_and(|it| it.export == Some(Gateway::name(1 - self.owner))) {
                self.owner = 1 - self.owner;
                world.operator.accept_owner(self.owner);
            }
            false
        });
    }

    /// Waits until every replica is in sync, and then until the leader trusts the nodes again.
    fn recover(&mut self) {
        let end = self.world.now() + RECOVERS_WITHIN;
        while self.world.failure().is_none() && !(self.world.idle() && self.world.has_recovered()) {
            if self.world.now() >= end {
                let what = "the cluster did not recover from a partition".to_owned();
                self.world.env.fail(Checker::Waits, what);
            }
            self.run_for(WRITE_EVERY);
        }
        let calm = self.world.env.rng.between(4 * SECOND, 6 * SECOND);
        self.run_for(calm);
    }

    fn inject(&mut self, partition: Partition) {
        self.world.env.log(|| format!("fault: {partition:?}"));
        self.world.counters.fault("partial partition");
        let net = &mut self.world.net;
        for (from, to) in partition.directions() {
            match partition.dropped {
                Dropped::Packets => net.cut(from, to),
                Dropped::ControlConnections => net.block(from, to, Port::Control),
                Dropped::DataConnections => net.block(from, to, Port::Data),
                Dropped::Connections => {
                    net.block(from, to, Port::Control);
                    net.block(from, to, Port::Data);
                }
            }
        }
    }

    /// Writes through the current owner for as long as the partition lasts, and then heals it.
    fn survive(&mut self, partition: Partition) {
        let succeeded = |world: &World| world.counters.completed - world.counters.failed_writes;
        self.inject(partition);
        let began = self.world.now();
        let mut written_at = began;
        for elapsed in (0..LASTS).step_by(STEP as usize) {
            let world = &mut *self.world;
            if elapsed == UNACKNOWLEDGED_FOR && partition.dropped == Dropped::Packets {
                for (from, to) in partition.directions() {
                    world.net.cut(to, from);
                }
            }
            if elapsed == OPERATOR_AFTER && self.pair.is_none() && partition.strands(self.owner) {
                world.want_on(1 - self.owner, true);
            }
            // Each gateway has its own client, because a write may hang at the old owner.
            let client = self.owner;
            if elapsed.is_multiple_of(WRITE_EVERY)
                && world.client_is_idle(client)
                && world.takes_requests(self.owner)
            {
                let block = world.env.rng.between(FIRST_BLOCK, world.setup.blocks - 2);
                world.write(client, self.owner, block, 2, false);
            }
            let before = succeeded(world);
            self.run_for(STEP);
            if succeeded(self.world) > before {
                written_at = self.world.now();
            } else if self.world.now() > written_at + RESUMES_WITHIN {
                let since_ms = (written_at - began) / MS;
                let what =
                    format!("writes have waited for 10 s, from {since_ms} ms into {partition:?}");
                self.world.env.fail(Checker::Waits, what);
            }
            if self.world.failure().is_some() {
                return;
            }
        }
        if self.pair.is_some() && self.world.in_sync().len() < 2 {
            let what =
                format!("the volume has a partner, but only one replica under {partition:?}");
            self.world.env.fail(Checker::Waits, what);
        }
        self.world.want_on(self.owner, false);
        self.world.net.heal_all();
        self.world.net.resume_delivery(&mut self.world.env);
        self.recover();
    }

    fn finish(self) {
        if let Some(pair) = self.pair {
            pair.finish(self.world);
        }
    }
}

impl World {
    /// Requires that writes go on under one partition.
    pub fn survive_partition(&mut self, partition: Partition) {
        let mut site = Site::start(self);
        site.survive(partition);
        site.finish();
    }

    /// The owner regains an evicted replica just as it loses another. If two must be in sync,
    /// writes resume only if the leader permits the second eviction.
    pub fn move_a_cut_to_another_replica(&mut self) {
        self.setup.pair = false;
        let mut site = Site::start(self);
        site.inject(Partition::data_from(0, Some(2)));
        site.world.write(0, 0, FIRST_BLOCK, 2, false);
        site.run_for(5 * SECOND);
        site.world.net.heal_all();
        site.world.net.resume_delivery(&mut site.world.env);
        site.survive(Partition::data_from(0, Some(1)));
    }

    /// The partner has long reached only its own node when the same happens to the owner. A
    /// hand-over would only add a pause.
    pub fn cut_off_both_gateways(&mut self) {
        self.setup.pair = true;
        let mut site = Site::start(self);
        for host in [1, 0] {
            site.inject(Partition::data_from(host, None));
            site.run_for(RESUMES_WITHIN);
        }
        if site.world.counters.sessions > 1 {
            let what = "the volume has moved to a gateway that is cut off too".to_owned();
            site.world.env.fail(Checker::Waits, what);
        }
        site.world.net.heal_all();
        site.world.net.resume_delivery(&mut site.world.env);
        site.recover();
        site.finish();
    }

    /// The guest's host keeps losing its data network, and the leader hands the volume away each
    /// time. The swaps back must wait for clean probes, must end, and must resume after the last
    /// fault.
    pub fn flap_the_links_of_a_guest(&mut self) {
        const CYCLES: usize = 7;
        const FAULT: u64 = 12 * SECOND;
        const CALM: u64 = 25 * SECOND;
        assert_eq!(self.setup.guest_wait_ms, Some(SCRIPTED_WAIT_MS));
        let pair = Some(self.start_pair(1));
        self.open();
        let mut site = Site {
            world: self,
            pair,
            owner: 0,
        };
        let mut owners = Vec::new();
        for _ in 0..CYCLES {
            site.run_for(CALM);
            owners.push(site.owner);
            site.inject(Partition::data_from(1, None));
            site.run_for(FAULT);
            owners.push(site.owner);
            site.world.net.heal_all();
            site.world.net.resume_delivery(&mut site.world.env);
        }
        site.run_for(CALM + 8 * SCRIPTED_WAIT_MS * MS);
        owners.push(site.owner);
        // The waits are 4, 4, 8, 16 and 32 s.
        if owners != [1, 0, 1, 0, 1, 0, 1, 0, 0, 0, 0, 0, 0, 0, 1] {
            let what = format!("the owners after each calm and each fault were {owners:?}");
            site.world.env.fail(Checker::Follows, what);
        }
        site.finish();
    }

    /// Requires that writes go on under several random partitions in turn.
    pub(crate) fn survive_partitions(&mut self) {
        let mut site = Site::start(self);
        for _ in 0..PARTITIONS_PER_SEED {
            let partition = Partition::draw(&mut site.world.env.rng, site.owner);
            site.survive(partition);
        }
        site.finish();
    }
}
