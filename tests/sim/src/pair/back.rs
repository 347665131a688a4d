//! The owner's side of a pair: its links, the nexuses on them, and the logical unit above its
//! volume session.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Instant;

use client::block::{BlockOutcome, DeviceInfo, DeviceState};
use client::forward::{BEAT_MS, Call, LinkLease, Reply, Request, Return, WriteOrder, Writer};
use client::gateway::decide::device_info;
use client::iscsi::session::{IscsiSession, Outputs};
use client::scsi::arbiter::{self, Arbiter, Input, Output};
use client::scsi::unit::Nexus;
use proto::cluster::NexusId;
use proto::id::VolumeId;
use proto::limits::LEASE_MS;

use super::device::Device;
use super::initiator::MultipathHosts;
use super::iscsi::is_refusal;
use super::{Socket, timeouts};
use crate::checker::Checker;
use crate::net::Party;
use crate::world::World;

/// How long a closing owner waits for the commands that have started.
const DRAIN_MS: u64 = 5_000;

struct Link {
    /// Its number in the order of writes.
    number: u64,
    socket: Socket<Reply, Request>,
    lease: LinkLease,
    beat_at: u64,
}

impl Link {
    fn send(&self, order: &mut WriteOrder, reply: Reply) {
        order.replied(self.number, &reply);
        self.socket.send(reply);
    }
}

struct Half {
    /// The gateway that forwards it, and its number there. `None` once it has ended.
    place: Option<(usize, u64)>,
    writer: Writer,
    session: IscsiSession,
    /// When each unanswered command arrived, by its tag.
    arrivals: BTreeMap<u64, u64>,
    out: Outputs,
}

/// Times are on the gateway's clock.
pub(super) struct Back {
    gateway: usize,
    volume: VolumeId,
    device: Device,
    info: DeviceInfo,
    opened_at: u64,
    closing_since: Option<u64>,
    /// By the gateway at the other end.
    links: BTreeMap<usize, Link>,
    /// By the arbiter's number.
    halves: BTreeMap<u64, Half>,
    /// Every nexus that this session has had.
    seen: BTreeSet<(usize, u64)>,
    arbiter: Arbiter,
    order: WriteOrder,
    sleeping: Vec<(u64, u64)>,
}

impl Back {
    /// Makes `back` belong to the gateway's current volume session, if it has one.
    pub(super) fn follow_session(
        back: &mut Option<Self>,
        world: &mut World,
        gateway: usize,
        volume: VolumeId,
    ) {
        let opened_at = world.env.clock(Party::Gateway(gateway));
        let is_killed = !world.gateways[gateway].is_alive();
        let info = world.model.committed().volumes.get(&volume);
        let session = world.gateways[gateway].session_mut(volume);
        if let Some(old) = back.take_if(|back| {
            session
                .as_ref()
                .is_none_or(|session| session.epoch != back.device.epoch)
        }) && is_killed
        {
            for link in old.links.values() {
                link.socket.reset();
            }
        }
        let Some(session) = session.filter(|session| back.is_none() && !session.is_closing())
        else {
            return;
        };
        let Some(info) = info.map(device_info) else {
            return;
        };
        session.hold_open(true);
        let order = WriteOrder::new(session.scsi.block_bytes());
        let mut arbiter = Arbiter::new(session.scsi.clone());
        arbiter.step(
            opened_at,
            Input::Ports(vec![(1, gateway == 0), (2, gateway == 1)]),
            &mut Vec::new(),
        );
        *back = Some(Self {
            gateway,
            volume,
            device: Device::new(gateway, volume, session.epoch),
            info,
            opened_at,
            closing_since: None,
            links: BTreeMap::new(),
            halves: BTreeMap::new(),
            seen: BTreeSet::new(),
            arbiter,
            order,
            sleeping: Vec::new(),
        });
    }

    pub(super) fn is_open(&self) -> bool {
        self.closing_since.is_none()
    }

    fn now(&self, world: &World) -> u64 {
        world.env.clock(Party::Gateway(self.gateway))
    }

    pub(super) fn accept(&mut self, world: &World, from: usize, socket: Socket<Reply, Request>) {
        self.end_link(from);
        self.links.insert(
            from,
            Link {
                number: self.order.start_link(from == self.gateway),
                socket,
                lease: LinkLease::new(self.now(world)),
                beat_at: 0,
            },
        );
    }

    fn end_link(&mut self, from: usize) {
        if let Some(link) = self.links.remove(&from) {
            self.order.end_link(link.number);
        }
        self.end_halves(|place| place.0 == from);
    }

    fn end_halves(&mut self, is_ended: impl Fn((usize, u64)) -> bool) {
        for half in self.halves.values_mut() {
            if let Some((from, nexus)) = half.place.take_if(|place| is_ended(*place)) {
                if let Some(link) = self.links.get(&from) {
                    let drained = false;
                    link.send(&mut self.order, Reply::Ended { nexus, drained });
                }
                half.session.end(&mut half.out);
            }
        }
    }

    /// `has_controllers` says whether NVMe controllers still use the session.
    pub(super) fn step(
        &mut self,
        world: &mut World,
        hosts: &MultipathHosts,
        has_controllers: bool,
    ) {
        let now = self.now(world);
        let Some(session) = world.gateways[self.gateway].session_mut(self.volume) else {
            return;
        };
        let leased = now < session.lease_until().max(self.opened_at + LEASE_MS);
        let wants_close = session.wants_close();
        let mut inputs = VecDeque::new();
        for (id, outcome) in self.device.take_outcomes(world) {
            inputs.push_back(Input::Completed { id, outcome });
        }
        if self.device.take_stored(world) {
            inputs.push_back(Input::Stored(true));
        }
        inputs.extend(
            self.sleeping
                .extract_if(.., |(_, until)| *until <= now)
                .map(|(id, _)| Input::Wake { id }),
        );
        for from in 0..2 {
            if !wants_close && !world.is_offered(self.gateway) {
                self.end_link(from);
            }
            self.tend_link(world, from, leased);
        }
        if wants_close && self.is_open() {
            self.closing_since = Some(now);
            self.order.close();
            for half in self.halves.values_mut() {
                half.session.close(&mut half.out);
            }
        }
        loop {
            if !self.arbiter.is_advancing() {
                self.order.revoked();
            }
            self.tend_halves(world, &mut inputs);
            let mut outputs = Vec::new();
            if self.order.start_revocation() {
                self.arbiter.advance_record(&mut outputs);
            } else if let Some(input) = inputs.pop_front() {
                self.arbiter.step(now, input, &mut outputs);
            } else {
                break;
            }
            for output in outputs {
                self.apply(world, hosts, output);
            }
        }
        let is_drained = self.halves.is_empty() && !has_controllers;
        if self
            .closing_since
            .is_some_and(|since| is_drained || now >= since + DRAIN_MS)
        {
            for from in 0..2 {
                self.end_link(from);
            }
            if let Some(it) = world.gateways[self.gateway].session_mut(self.volume) {
                it.hold_open(false);
            }
            world.close_if_drained(self.gateway, self.volume);
        }
    }

    fn tend_link(&mut self, world: &mut World, from: usize, leased: bool) {
        let now = self.now(world);
        let timeout_ms = timeouts().link_ms;
        let is_cut = world
            .net
            .is_cut(Party::Gateway(from), Party::Gateway(self.gateway));
        let waiting = self.count_requests();
        while let Some(link) = self.links.get_mut(&from) {
            match if is_cut { None } else { link.socket.receive() } {
                Some(Some(request)) if link.lease.admits(now, timeout_ms, &request) => {
                    self.order.received(link.number, &request);
                    self.request(world, from, request)
                }
                None if !link.lease.is_expired(now, timeout_ms) => {
                    if now >= link.beat_at || self.order.wants_beat(link.number) {
                        link.beat_at = now + BEAT_MS;
                        let record = self.arbiter.record_stamp();
                        for notice in self.order.before_beat(link.number, record) {
                            link.socket.send(notice);
                        }
                        link.socket.send(Reply::Beat {
                            stamp: now,
                            epoch: self.device.epoch,
                            leased,
                        });
                    }
                    return;
                }
                _ => self.end_link(from),
            }
            // Like the driver, let a command start before the next message is read.
            if self.count_requests() > waiting {
                return;
            }
        }
    }

    fn count_requests(&self) -> usize {
        let linked = self.halves.values().filter(|half| half.place.is_some());
        linked.map(|half| half.out.requests.len()).sum()
    }

    fn request(&mut self, world: &mut World, from: usize, request: Request) {
        match request {
            Request::Echo(_) => {}
            Request::Open { nexus, .. } if !self.is_open() => {
                let drained = true;
                self.links[&from].send(&mut self.order, Reply::Ended { nexus, drained })
            }
            Request::Open {
                nexus: number,
                initiator,
                resumed,
            } => {
                if !self.seen.insert((from, number)) {
                    world.env.fail(
                        Checker::Forwarded,
                        format!("a session of gateway {from} outlives its link"),
                    );
                }
                let state = DeviceState {
                    power_on: 0,
                    own_lost: 0,
                    capacity: 0,
                    gone: false,
                };
                let mut nexus = Nexus::new(state, Default::default());
                let id = NexusId {
                    initiator: initiator.name.clone(),
                    isid: initiator.isid,
                    portal_group: from as u16 + 1,
                };
                let attached = self.arbiter.attach(&mut nexus, id);
                if from != self.gateway {
                    nexus.write_alone();
                }
                let info = self.info.clone();
                // A back half has no timers, so the real clock does not affect the run.
                let session = IscsiSession::back(
                    &initiator,
                    resumed,
                    "iqn.sim:tank",
                    info,
                    nexus,
                    Instant::now(),
                );
                let place = Some((from, number));
                self.halves.insert(
                    attached,
                    Half {
                        place,
                        writer: Writer {
                            link: self.links[&from].number,
                            nexus: number,
                        },
                        session,
                        arrivals: BTreeMap::new(),
                        out: Outputs::default(),
                    },
                );
            }
            Request::Call { nexus, call } => {
                let now = self.now(world);
                if let Some(half) = self
                    .halves
                    .values_mut()
                    .find(|half| half.place == Some((from, nexus)))
                {
                    if let Call::Command(command) = &call {
                        half.arrivals.insert(command.tag, now);
                    }
                    half.session.call(call, &mut half.out);
                }
            }
            Request::Close { nexus } => self.end_halves(|place| place == (from, nexus)),
        }
    }

    /// Passes the sessions' requests to the arbiter, and their results to the links.
    fn tend_halves(&mut self, world: &mut World, inputs: &mut VecDeque<Input>) {
        self.halves.retain(
            |&nexus,
             Half {
                 place,
                 writer,
                 session,
                 arrivals,
                 out,
             }| {
                session.abort_preempted(out);
                for tag in out.take_held_aborts() {
                    self.order.withdraw(*writer, tag);
                    session.ended(tag, Ok(BlockOutcome::Aborted), out);
                }
                let held = self.order.hold_writes(*writer, out);
                let requests = out
                    .requests
                    .drain(..)
                    .map(|(tag, request)| (tag, arbiter::Request::Block(request)));
                let asks = out
                    .asks
                    .drain(..)
                    .map(|(tag, ask)| (tag, arbiter::Request::Ask(ask)));
                inputs.extend(requests.chain(asks).map(|(tag, request)| Input::Submit {
                    nexus,
                    tag,
                    request,
                }));
                held.put_back(out);
                inputs.extend(out.aborts.drain(..).map(|tag| Input::Abort { nexus, tag }));
                let results = session.take_returns();
                for result in &results {
                    if let Return::Answer { tag, answer } = result
                        && let Some(arrived_at) = arrivals.remove(tag)
                        && is_refusal(answer)
                    {
                        self.device.check_refusal(world, arrived_at);
                    }
                }
                if let Some((from, number)) = *place {
                    let link = &self.links[&from];
                    for result in results {
                        link.send(
                            &mut self.order,
                            Reply::Return {
                                nexus: number,
                                result,
                            },
                        );
                    }
                    if self.closing_since.is_some() && session.is_idle() {
                        link.send(
                            &mut self.order,
                            Reply::Ended {
                                nexus: number,
                                drained: true,
                            },
                        );
                        *place = None;
                    }
                }
                let is_over = place.is_none() && session.is_drained();
                inputs.extend(is_over.then_some(Input::Detach { nexus }));
                !is_over
            },
        );
    }

    fn apply(&mut self, world: &mut World, hosts: &MultipathHosts, output: Output) {
        match output {
            Output::Submit { id, request, .. } => self.device.submit(world, hosts, id, request),
            Output::Abort { id, .. } => self.device.abort(world, id),
            Output::Store(record) => self.device.store(world, record),
            Output::Sleep { id, until } => self.sleeping.push((id, until)),
            Output::Ended { nexus, tag, result } => {
                let half = self
                    .halves
                    .get_mut(&nexus)
                    .expect("a nexus outlives its requests");
                half.session.ended(tag, result, &mut half.out);
            }
            Output::Query { .. } => unreachable!("the hosts send no GET LBA STATUS"),
        }
    }
}
