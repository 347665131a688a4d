//! Tests `what_stops` against the truth: each set of hosts that it calls safe is stopped, and I/O
//! must go on. Host `n` runs member `n`, and the scenario says which hosts run the gateways.

use node::control::core::Now;
use proto::cluster::ClusterStatus;
use proto::id::NodeId;
use proto_placement::stops::{Daemons, what_stops};

use super::Pair;
use crate::checker::Checker;
use crate::control::control_addr;
use crate::gateway::Gateway;
use crate::outages::Stop;
use crate::world::{MS, SECOND, World};

/// Limit for writes to resume. A partner waits 10 s if most replicas have gone with the owner.
const RESUMES_WITHIN: u64 = 25 * SECOND;
const RECOVERS_WITHIN: u64 = 90 * SECOND;
/// After this time, the leader's status shows which daemons run.
const NOTICED_AFTER: u64 = 5 * SECOND;
const POLL: u64 = 100 * MS;
/// The writes leave the multipath hosts' blocks alone.
const FIRST_CHUNK: u64 = 2;

/// How many sets of hosts were called safe and stopped, and how many were refused.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StopTally {
    pub stopped: usize,
    pub refused: usize,
}

struct Servers<'a> {
    world: &'a mut World,
    pair: Option<Pair>,
    /// The host of each gateway.
    gateway_hosts: [usize; 2],
}

impl Servers<'_> {
    fn run_for(&mut self, micros: u64) {
        match &mut self.pair {
            Some(pair) => pair.run_for(self.world, micros),
            None => self.world.run_for(micros),
        }
    }

    fn expect(&mut self, micros: u64, what: &str, mut is_so: impl FnMut(&mut Self) -> bool) {
        let end = self.world.now() + micros;
        while self.world.failure().is_none() && !is_so(self) {
            if self.world.now() >= end {
                return self
                    .world
                    .env
                    .fail(Checker::Waits, format!("not so: {what}"));
            }
            self.run_for(POLL);
        }
    }

    /// The leader's status, with the gateways on their hosts.
    fn status(&self) -> Option<ClusterStatus> {
        let world = &*self.world;
        let leader = *world.leaders().first()?;
        let core = world.control.core(leader)?;
        let mut status = core.liveness(Now {
            boot_ms: world.env.clock(world.member_party(leader)),
            unix_ms: world.now() / MS,
        });
        status.stale = false;
        status.view = core.machine().view(false);
        for (gateway, host) in self.gateway_hosts.into_iter().enumerate() {
            let mut known = status.view.gateways.iter_mut();
            known
                .find(|it| it.name == Gateway::name(gateway))?
                .control_addr = control_addr(host);
        }
        Some(status)
    }

    fn is_called_safe(&self, hosts: &[usize]) -> bool {
        self.status().is_some_and(|status| {
            let members = hosts.iter().map(|host| NodeId(*host as u64 + 1));
            what_stops(&status, &Daemons::on_hosts_of(&status.view, members)).is_empty()
        })
    }

    fn gateways_on(&self, host: usize) -> Vec<usize> {
        (0..2)
            .filter(|it| self.gateway_hosts[*it] == host)
            .collect()
    }

    fn stop(&mut self, host: usize, how: Stop) {
        for gateway in self.gateways_on(host) {
            self.world.kill_gateway(gateway);
        }
        match host.checked_sub(self.world.nodes.len()) {
            Some(witness) => self.world.kill_witness(witness),
            None => self.world.stop_node(host, how),
        }
    }

    fn start(&mut self, host: usize) {
        if host < self.world.nodes.len() {
            self.world.start_node(host);
        } else {
            self.world.start_member(host);
        }
        for gateway in self.gateways_on(host) {
            self.world.start_gateway(gateway);
        }
    }

    /// Every mirror must complete a durable write, and the multipath hosts must write too.
    fn require_writes(&mut self, what: &str) {
        let succeeded = |world: &World| world.counters.completed - world.counters.failed_writes;
        for stripe in 0..self.world.setup.stripes as u64 {
            let block = (FIRST_CHUNK + stripe) * self.world.setup.chunk_blocks;
            let before = succeeded(self.world);
            self.expect(RESUMES_WITHIN, what, |servers| {
                let owner = servers.pair.as_ref().map_or(0, |pair| pair.owner);
                let world = &mut *servers.world;
                let is_written = succeeded(world) > before;
                if !is_written && world.client_is_idle(0) && world.takes_requests(owner) {
                    world.write(0, owner, block, 1, true);
                }
                is_written
            });
        }
        let writes = |servers: &Self| servers.pair.as_ref().map(|pair| pair.hosts.writes);
        if let Some(before) = writes(self) {
            self.expect(RESUMES_WITHIN, what, |it| writes(it) > Some(before + 10));
        }
    }

    fn recover(&mut self) {
        self.expect(RECOVERS_WITHIN, "the cluster recovers", |servers| {
            let has_paths = servers
                .pair
                .as_ref()
                .is_none_or(|it| it.hosts.has_all_paths());
            has_paths && servers.world.idle() && servers.world.has_recovered()
        });
        self.run_for(NOTICED_AFTER);
    }
}

impl World {
    /// Judges every set of hosts while the hosts `down` are off, and stops the sets that are called
    /// safe, one after another.
    pub fn stop_safe_hosts(&mut self, gateway_hosts: [usize; 2], down: &[usize]) -> StopTally {
        let pair = self.setup.pair.then(|| self.start_pair(1));
        self.open();
        let count = self.control.member_count();
        let mut servers = Servers {
            world: self,
            pair,
            gateway_hosts,
        };
        servers.recover();
        let mut tally = StopTally::default();
        let mut is_degraded = false;
        for set in 1..1_usize << count {
            let hosts: Vec<usize> = (0..count).filter(|host| set >> host & 1 == 1).collect();
            if hosts.iter().any(|host| down.contains(host)) || servers.world.failure().is_some() {
                continue;
            }
            if !is_degraded && !down.is_empty() {
                for host in down {
                    servers.stop(*host, Stop::PowerCut);
                }
                servers.require_writes("writes go on before the stop");
                servers.run_for(NOTICED_AFTER);
                is_degraded = true;
            }
            if !servers.is_called_safe(&hosts) {
                tally.refused += 1;
                continue;
            }
            tally.stopped += 1;
            let how = servers.world.env.rng.pick(&[Stop::PowerCut, Stop::Reboot]);
            for host in &hosts {
                servers.stop(*host, how);
            }
            servers.require_writes(&format!("writes go on without the hosts {hosts:?}"));
            for host in hosts.iter().chain(down) {
                servers.start(*host);
            }
            is_degraded = false;
            servers.recover();
        }
        if let Some(pair) = servers.pair {
            pair.finish(servers.world);
        }
        tally
    }
}
