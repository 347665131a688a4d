//! A gateway's front: its sessions, its link to the owner, and its take-overs.

use std::collections::BTreeMap;

use client::forward::{
    Call, Forwarder, Initiator, Input, Output, Reply, Request, Return, Standby, TakeOver,
};
use node::control::core::{Now, Request as ControlRequest};
use node::metadata::Command;
use node::metadata::state::partners::PartnersCommand;
use proto::cluster::VolumeInfo;
use proto::id::VolumeId;
use proto::limits::LEASE_MS;
use proto_cluster::network::Port;

use super::back::Back;
use super::initiator::MultipathHosts;
use super::iscsi::{ToHost, ToTarget};
use super::{Socket, timeouts};
use crate::checker::Checker;
use crate::control::Purpose;
use crate::gateway::Gateway;
use crate::net::Party;
use crate::world::{MS, SECOND, World};

const PING_MS: u64 = 2_000;
const REDIAL_MS: u64 = 100;
/// How long an owner lets a link wait for the volume before it refuses the link.
const REFUSAL_MS: u64 = 1_000;
/// How long a link is unhealthy before the partner asks the leader.
const STATUS_MS: u64 = 500;
/// Interval between two rounds of questions to the nodes.
const ROUND_MS: u64 = 50;
/// After this long with a working connection, a partner must know that the owner is alive. In
/// microseconds.
const CONTACT_WITHIN: u64 = 2 * SECOND;
/// Interval between requests to take over. Earlier ones may still arrive later.
const TAKE_OVER_MS: u64 = 2_000;
/// A process that wakes from a freeze runs its timers in any order, so an expired session may last
/// this much longer.
const LATE_TIMER_MS: u64 = 1_000;

struct Session {
    host: usize,
    socket: Socket<ToHost, ToTarget>,
    heard: u64,
    pinged: u64,
}

impl Session {
    fn alive_until(&self) -> u64 {
        self.heard + timeouts().session.as_millis() as u64
    }
}

/// Times are on the gateway's clock.
#[derive(Default)]
pub(super) struct Front {
    gateway: usize,
    boot: u32,
    forwarder: Forwarder,
    standby: Standby,
    sessions: BTreeMap<u64, Session>,
    next_nexus: u64,
    /// With the gateway at its other end.
    link: Option<(Socket<Request, Reply>, usize)>,
    /// Since when both gateways have run and reached each other, in true time.
    connected_since: Option<u64>,
    round_at: u64,
    refusal_at: u64,
    dial_at: u64,
    take_over_at: u64,
    stepped_at: u64,
    woke_at: u64,
}

impl Front {
    /// Starts afresh if the process has ended. This runs even while the gateway is frozen.
    pub(super) fn follow_process(&mut self, world: &World, gateway: usize) {
        let boot = world.gateways[gateway].boot();
        if self.boot != boot {
            *self = Self {
                gateway,
                boot,
                next_nexus: u64::from(boot) << 32,
                ..Self::default()
            };
        }
        let is_connected =
            self.reaches_other(world) && !world.env.is_frozen(Party::Gateway(gateway));
        self.connected_since = is_connected.then(|| self.connected_since.unwrap_or(world.now()));
    }

    fn reaches_other(&self, world: &World) -> bool {
        let here = Party::Gateway(self.gateway);
        let there = Party::Gateway(1 - self.gateway);
        world.net.connects(here, there, Port::Control) && !world.env.is_frozen(there)
    }

    fn now(&self, world: &World) -> u64 {
        world.env.clock(Party::Gateway(self.gateway))
    }

    fn input(&mut self, world: &World, input: Input) {
        let mut out = Vec::new();
        self.forwarder
            .step(self.now(world), timeouts(), input, &mut out);
        for output in out {
            match output {
                Output::Send(request) => {
                    for (socket, _) in self.link.iter() {
                        socket.send(request.clone());
                    }
                }
                Output::Return {
                    nexus,
                    result: Return::Answer { tag, answer },
                } => {
                    self.sessions[&nexus].socket.send(Some((tag, answer)));
                }
                Output::Return { result, .. } => {
                    unreachable!("{result:?} answers no call of the hosts")
                }
                Output::Drop { nexus } => drop(self.sessions.remove(&nexus)),
                Output::Unlink => self.link = None,
            }
        }
    }

    fn end_session(&mut self, world: &World, nexus: u64) {
        self.sessions.remove(&nexus);
        self.input(world, Input::Logout { nexus });
    }

    /// A host logs in, if this gateway is a path.
    pub(super) fn login(&mut self, world: &World, host: usize) -> Option<Socket<ToTarget, ToHost>> {
        let now = self.now(world);
        if world.env.is_frozen(Party::Gateway(self.gateway)) || !self.standby.is_path(now) {
            return None;
        }
        if let Some((&older, _)) = self
            .sessions
            .iter()
            .find(|(_, session)| session.host == host)
        {
            self.end_session(world, older);
        }
        let (socket, theirs) = Socket::pair();
        let nexus = self.next_nexus;
        self.next_nexus += 1;
        self.sessions.insert(
            nexus,
            Session {
                host,
                socket,
                heard: now,
                pinged: now,
            },
        );
        let name = format!("iqn.sim:host-{host}");
        let peer = ([10, 0, 0, host as u8], 1).into();
        let initiator = Initiator {
            name,
            alias: String::new(),
            isid: [0; 6],
            peer,
            read_only: false,
        };
        self.input(world, Input::Login { nexus, initiator });
        Some(theirs)
    }

    pub(super) fn step(
        &mut self,
        world: &mut World,
        volume: VolumeId,
        backs: &mut [Option<Back>; 2],
        hosts: &MultipathHosts,
    ) {
        let Some(view) = world.gateways[self.gateway].view().cloned() else {
            return;
        };
        let Some(volume) = view
            .volume(volume)
            .filter(|volume| volume.is_served_by(&Gateway::name(self.gateway)))
        else {
            // The gateway closes the front, and later starts a new one.
            *self = Self {
                gateway: self.gateway,
                boot: self.boot,
                next_nexus: self.next_nexus,
                ..Self::default()
            };
            return;
        };
        let now = self.now(world);
        if now > std::mem::replace(&mut self.stepped_at, now) + LATE_TIMER_MS {
            self.woke_at = now;
        }
        // The link's previous state has lasted until now.
        self.standby.on_link(now, self.forwarder.link(now));
        self.tend_link(world, volume, backs);
        for nexus in self.sessions.keys().copied().collect::<Vec<_>>() {
            self.tend_session(world, nexus, hosts.is_stalled(self.gateway, world.now()));
        }
        let link = self.forwarder.link(now);
        self.standby.on_link(now, link);
        if link.is_none_or(|link| !link.healthy) && now >= self.round_at && self.is_partner(volume)
        {
            self.round_at = now + ROUND_MS;
            self.stand_by(world, volume);
        }
        let input = if self.standby.is_path(now) {
            Input::Tick
        } else {
            Input::Withdraw
        };
        self.input(world, input);
    }

    fn is_partner(&self, volume: &VolumeInfo) -> bool {
        volume.partner() == Some(&Gateway::name(self.gateway))
    }

    fn tend_session(&mut self, world: &World, nexus: u64, is_stalled: bool) {
        let now = self.now(world);
        while let Some(session) = self.sessions.get_mut(&nexus) {
            let arrived = if is_stalled {
                None
            } else {
                session.socket.receive()
            };
            let is_expired = now >= session.alive_until();
            match arrived {
                Some(Some(command)) if !is_expired => {
                    session.heard = now;
                    let calls = command.map(Call::Command).into_iter().collect();
                    let alive_until = session.alive_until();
                    self.input(
                        world,
                        Input::Calls {
                            nexus,
                            calls,
                            alive_until,
                        },
                    );
                }
                None if !is_expired || now < self.woke_at + LATE_TIMER_MS => {
                    if now >= session.heard.max(session.pinged) + PING_MS {
                        session.pinged = now;
                        session.socket.send(None);
                    }
                    return;
                }
                _ => self.end_session(world, nexus),
            }
        }
    }

    fn tend_link(&mut self, world: &World, volume: &VolumeInfo, backs: &mut [Option<Back>; 2]) {
        let now = self.now(world);
        let this = self.gateway;
        let other = 1 - self.gateway;
        while let Some((socket, to)) = &self.link
            && !world.net.is_cut(Party::Gateway(*to), Party::Gateway(this))
            && !world
                .net
                .is_blocked(Party::Gateway(this), Party::Gateway(*to), Port::Control)
            && let Some(arrived) = socket.receive()
        {
            self.input(world, arrived.map_or(Input::Unlinked, Input::Reply));
        }
        let is_open = |gateway: usize| {
            backs[gateway].as_ref().is_some_and(Back::is_open) && world.is_offered(gateway)
        };
        let dials = now >= self.dial_at && self.reaches_other(world) && self.is_partner(volume);
        let to = match &self.link {
            Some((_, to)) if *to == this => return,
            _ if is_open(this) => this,
            None if dials && is_open(other) => other,
            None if dials && backs[other].is_some() && now >= self.refusal_at => {
                self.refusal_at = now + REFUSAL_MS;
                return self.standby.on_owner_cut_off(now);
            }
            _ => return,
        };
        let (socket, theirs) = Socket::pair();
        backs[to]
            .as_mut()
            .expect("it is open")
            .accept(world, this, theirs);
        world.env.log(|| {
            format!(
                "gateway {this} links to gateway {to}; owner {:?}",
                volume.export
            )
        });
        self.input(world, Input::Linked { local: to == this });
        self.link = Some((socket, to));
        self.dial_at = now + REDIAL_MS;
    }

    fn stand_by(&mut self, world: &mut World, volume: &VolumeInfo) {
        let now = self.now(world);
        let this = Party::Gateway(self.gateway);
        let answers = |node: &usize| {
            let party = Party::Node(*node);
            let is_cut = !world.net.connects(this, party, Port::Control);
            !is_cut && !world.nodes[*node].is_down() && !world.env.is_frozen(party)
        };
        let holds_replica = |node: &usize| {
            volume
                .mirrors
                .iter()
                .flat_map(|mirror| &mirror.replicas)
                .any(|replica| replica.node.0 == *node as u64 + 1)
        };
        let nodes = (0..world.nodes.len()).filter(holds_replica).filter(answers);
        let owner = 1 - self.gateway;
        let observations: Vec<_> = nodes
            .map(|node| world.observe(node, volume.id, owner))
            .collect();
        let mut verdict = self.standby.on_observations(now, volume, &observations);
        // Under faults, the leader is assumed to find the owner unheard, whether that is true or
        // not.
        let suspect_ms = self.standby.suspect_ms(now);
        let is_unheard = if world.setup.partitions {
            suspect_ms > STATUS_MS && leader_misses(world, owner)
        } else {
            world.injector.is_injecting() && suspect_ms > LEASE_MS
        };
        if verdict == TakeOver::NotNeeded && is_unheard {
            verdict = self.standby.on_unheard(now, volume, &observations);
        }
        let TakeOver::Replace(replaces) = verdict else {
            return;
        };
        let is_known_alive = self
            .connected_since
            .is_some_and(|since| world.now() >= since + CONTACT_WITHIN);
        if is_known_alive
            && world.model.has_only_copy(
                &world.replicas,
                &world.gateways,
                owner,
                volume.id,
                replaces,
            )
        {
            let what = format!(
                "R9: gateway {} takes over from a live owner that has writes to replay",
                self.gateway
            );
            return world.env.fail(Checker::Replay, what);
        }
        if now < self.take_over_at {
            return;
        }
        self.take_over_at = now + TAKE_OVER_MS;
        world
            .env
            .log(|| format!("gateway {} asks to replace epoch {replaces}", self.gateway));
        world.counters.take_overs += 1;
        let gateway = Gateway::name(self.gateway);
        let from = Gateway::name(1 - self.gateway);
        let command = Command::Partners(PartnersCommand::TakeOver {
            volume: volume.id,
            gateway,
            from,
            replaces,
        });
        let request = world
            .env
            .new_request(world.gateways[self.gateway].revision());
        world.call(
            this,
            Purpose::Operator,
            ControlRequest::Lead(request, command),
        );
    }
}

/// Whether a leader has had no renewal from the gateway for too long.
fn leader_misses(world: &World, gateway: usize) -> bool {
    world.leaders().into_iter().any(|leader| {
        let now = Now {
            boot_ms: world.env.clock(world.member_party(leader)),
            unix_ms: world.now() / MS,
        };
        let mut status = world.control.core(leader).expect("it leads").liveness(now);
        status.stale = false;
        Standby::leader_misses(&status, &Gateway::name(gateway))
    })
}
