//! A volume with two gateways, on top of the simulated cluster. Multipath initiators send SCSI commands to both, the
//! gateways forward them and take over from each other, and one initiator fences another with reservations.
//!
//! The production `Forwarder`, `LinkLease` and `Standby`, the back halves of the iSCSI sessions and the logical unit run
//! here. The initiators' connections carry whole commands instead of PDUs.
//!
//! - `initiator`: the hosts, their paths, and the checks on what they are told;
//! - `front`: a gateway's sessions, its link and its take-overs; `back`: the owner's nexuses and logical unit.

mod back;
mod front;
mod initiator;

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;

use client::forward::Timeouts;
use node::control::core::Request as ControlRequest;
use node::metadata::Command;
use proto::cluster::{FailoverChange, FailoverOptions, OptionsChange};
use proto::id::VolumeId;

use self::back::Back;
use self::front::Front;
use self::initiator::MultipathHosts;
use super::checker::Checker;
use super::faults::Fault;
use super::gateway::Gateway;
use super::net::Party;
use super::rng::Rng;
use super::rpc::Purpose;
use super::run::{OPERATOR_AFTER, OPERATOR_CALLS};
use super::setup::Setup;
use super::world::{MS, SECOND, World};

/// Stands for a client in a session's table of requests, if the request comes from the logical unit.
pub(super) const UNIT: usize = usize::MAX;
/// The gateways and hosts take a step at this interval, in microseconds.
const STEP: u64 = 5 * MS;
/// The cluster's faults that a run chooses from. None of them loses data.
const FAULTS: [Fault; 14] = {
    use Fault::*;
    [
        KillGateway,
        KillGateway,
        StopGateway,
        TakeOver,
        Close,
        CutGateway,
        CutControl,
        OneWay,
        Partition,
        IsolateLeader,
        KillNode,
        StopNode,
        Reset,
        NoQuorum,
    ]
};

fn timeouts() -> Timeouts {
    Timeouts::of(FailoverOptions::default().initiator_timeout())
}

/// One direction of a connection. `None` is its end. What was sent arrives even after the sender has given up.
type Pipe<T> = Rc<RefCell<VecDeque<Option<T>>>>;

/// One end of a connection. Dropping it closes the connection.
struct Socket<Out, In>(Pipe<Out>, Pipe<In>);

impl<Out, In> Socket<Out, In> {
    fn pair() -> (Self, Socket<In, Out>) {
        let (forth, back): (Pipe<Out>, Pipe<In>) = Default::default();
        (Self(forth.clone(), back.clone()), Socket(back, forth))
    }

    fn send(&self, message: Out) {
        self.0.borrow_mut().push_back(Some(message));
    }

    fn receive(&self) -> Option<Option<In>> {
        self.1.borrow_mut().pop_front()
    }

    /// Loses what has not arrived yet, as a reset does.
    fn reset(&self) {
        self.0.borrow_mut().clear();
    }
}

impl<Out, In> Drop for Socket<Out, In> {
    fn drop(&mut self) {
        self.0.borrow_mut().push_back(None);
    }
}

impl Setup {
    /// A run of [`World::run_pair`].
    pub fn of_pair(seed: u64, ops: u64) -> Self {
        let mut rng = Rng::new(seed ^ 0x2a7u64 << 32);
        let faults = FAULTS.into_iter().filter(|_| rng.chance(400)).collect();
        let (fault_every, drift_permille) = (rng.pick(&[2 * SECOND, 6 * SECOND, 15 * SECOND]), rng.below(5));
        Self { pair: true, ops, faults, fault_every, drift_permille, stripes: rng.pick(&[1, 2]), ..Self::quiet(seed) }
    }
}

struct Pair {
    volume: VolumeId,
    hosts: MultipathHosts,
    fronts: [Front; 2],
    backs: [Option<Back>; 2],
    /// The gateway that the metadata last named as the owner.
    owner: usize,
    /// The cuts and freezes of [`Self::disturb`], with their ends.
    cuts: Vec<(u64, Party, Party)>,
    freezes: Vec<(u64, Party)>,
}

impl Pair {
    /// Gives the volume its partner, and waits until the hosts have registered.
    fn start(world: &mut World) -> Option<Self> {
        world.work.set_paused(true);
        world.setup.pair = true;
        (0..world.members.len()).for_each(|member| world.report_software(member));
        world.run_until(30 * SECOND, World::is_serving).then_some(())?;
        // The cluster reaches feature level 3 meanwhile.
        world.run_for(SECOND);
        let volume = world.current().id;
        let failover = FailoverChange { partner: Some(Gateway::name(1)), ..Default::default() };
        let change = Box::new(OptionsChange { failover, ..Default::default() });
        let request = world.new_request(world.committed.applied);
        world.call(
            Party::Gateway(0),
            Purpose::Operator,
            ControlRequest::Lead(request, Command::ChangeOptions { volume, change }),
        );
        let (hosts, fronts, backs, cuts, freezes) = Default::default();
        let mut pair = Self { volume, hosts, fronts, backs, owner: 0, cuts, freezes };
        pair.expect(world, 20 * SECOND, "the hosts register on both paths", |pair| pair.hosts.is_registered());
        Some(pair)
    }

    fn step(&mut self, world: &mut World) {
        world.run_until(STEP, |world| {
            // The operator accepts a take-over instead of moving the volume back.
            let owner = usize::from(world.committed.volumes[&self.volume].export == Some(Gateway::name(1)));
            if std::mem::replace(&mut self.owner, owner) != owner {
                world.operator.accept_owner(owner);
            }
            false
        });
        let now = world.now();
        for (_, from, to) in self.cuts.extract_if(.., |(until, ..)| *until <= now) {
            world.net.heal(from, to);
            world.resume_delivery();
        }
        self.freezes.extract_if(.., |(until, _)| *until <= now).for_each(|(_, party)| world.thaw(party));
        for gateway in 0..2 {
            self.fronts[gateway].follow_process(world, gateway);
            Back::follow_session(&mut self.backs[gateway], world, gateway, self.volume);
        }
        let runs =
            |gateway: &usize| world.gateways[*gateway].alive && !world.processes.is_frozen(Party::Gateway(*gateway));
        let running: Vec<usize> = (0..2).filter(runs).collect();
        // The owner goes first, so that what has stalled on an old link arrives before a new link replaces it.
        for &gateway in &running {
            self.backs[gateway].iter_mut().for_each(|back| back.step(world, &self.hosts));
        }
        for &gateway in &running {
            self.fronts[gateway].step(world, self.volume, &mut self.backs, &self.hosts);
        }
        self.hosts.step(world, &mut self.fronts);
    }

    fn run_until(&mut self, world: &mut World, micros: u64, done: impl Fn(&Self) -> bool) -> bool {
        let end = world.now() + micros;
        while world.now() < end && world.failure().is_none() && !done(self) {
            self.step(world);
        }
        done(self)
    }

    fn run_for(&mut self, world: &mut World, micros: u64) {
        self.run_until(world, micros, |_| false);
    }

    fn expect(&mut self, world: &mut World, micros: u64, what: &str, done: impl Fn(&Self) -> bool) {
        if !self.run_until(world, micros, done) {
            world.fail(Checker::Waits, format!("{} ms were not enough until {what}", micros / MS));
        }
    }

    fn cut(&mut self, world: &mut World, from: Party, to: Party, micros: u64) {
        world.net.cut(from, to);
        self.cuts.push((world.now() + micros, from, to));
    }

    fn cut_link(&mut self, world: &mut World, micros: u64) {
        self.cut(world, Party::Gateway(0), Party::Gateway(1), micros);
        self.cut(world, Party::Gateway(1), Party::Gateway(0), micros);
    }

    fn freeze(&mut self, world: &mut World, gateway: usize, micros: u64) {
        world.freeze(Party::Gateway(gateway));
        self.freezes.push((world.now() + micros, Party::Gateway(gateway)));
    }

    /// Injects a fault that is particular to a pair. It may last long enough for the hosts to leave a path.
    fn disturb(&mut self, world: &mut World) {
        let longest = world.rng.pick(&[SECOND, 5 * SECOND, 30 * SECOND]);
        let (micros, gateway) = (world.rng.between(longest / 5, longest), world.rng.below(2) as usize);
        let (this, other) = (Party::Gateway(gateway), Party::Gateway(1 - gateway));
        let name = match world.rng.below(5) {
            0 => {
                self.cut_link(world, micros);
                "gateways cut off each other"
            }
            1 => {
                self.cut(world, this, other, micros);
                "link cut one way"
            }
            2 => {
                self.hosts.stall(gateway, world.now() + micros);
                "path stalls"
            }
            3 => {
                self.freeze(world, gateway, micros);
                "gateway of a pair frozen"
            }
            _ => {
                self.hosts.stall(gateway, world.now() + micros);
                for party in
                    (0..world.members.len()).map(|member| world.member_party(member)).chain([other]).collect::<Vec<_>>()
                {
                    self.cut(world, this, party, micros);
                    self.cut(world, party, this, micros);
                }
                "gateway's host cut off"
            }
        };
        world.log(|| format!("fault: {name}, gateway {gateway}, for {} ms", micros / MS));
        world.counters.fault(name);
    }

    /// Heals everything, lets each host finish and read its data, and zeroes that for the checks that follow.
    fn finish(mut self, world: &mut World) {
        self.cuts.clear();
        world.heal();
        (0..2).for_each(|gateway| self.hosts.stall(gateway, 0));
        // Anything that was stalled arrives first.
        self.run_for(world, 3 * SECOND);
        self.hosts.finish();
        for _ in 0..OPERATOR_CALLS {
            if !self.run_until(world, OPERATOR_AFTER, |pair| pair.hosts.is_finished()) {
                world.recover_if_blocked();
            }
        }
        self.expect(world, 30 * SECOND, "the hosts have finished after healing", |pair| pair.hosts.is_finished());
        drop(self);
        for gateway in 0..2 {
            let volume = world.current().id;
            world.gateways[gateway].session_mut(volume).into_iter().for_each(|session| session.held_open = false);
        }
        for _ in 0..5 {
            let completed = world.counters.completed;
            if world.run_until(60 * SECOND, World::is_serving) {
                world.zero(0, world.operator.wanted().unwrap_or_default(), 0, initiator::BLOCKS, true, false);
                world.run_until(60 * SECOND, |world| world.idle());
            }
            if world.counters.completed > completed {
                return;
            }
        }
        world.fail(Checker::Waits, "the volume is not served after healing".to_owned());
    }
}

impl World {
    /// Runs a pair of gateways under random faults.
    pub fn run_pair(&mut self) {
        let Some(mut pair) = Pair::start(self) else { return };
        self.start_faults();
        // The hosts send about 30 commands a second.
        let end = self.time.now() + (self.setup.ops * 30 * MS).max(60 * SECOND);
        while self.time.now() < end && self.failure().is_none() {
            let pause = self.rng.between(SECOND, 3 * self.setup.fault_every);
            pair.run_for(self, pause);
            pair.disturb(self);
        }
        pair.run_for(self, 5 * SECOND);
        pair.finish(self);
    }

    /// Takes a pair of gateways through each failure that the forwarding rules exist for, with all hosts on the partner.
    pub fn fail_each_gateway(&mut self) {
        let Some(mut pair) = Pair::start(self) else { return };
        let settle = |pair: &mut Pair, world: &mut World| {
            pair.hosts.prefer = Some(1 - pair.owner);
            pair.expect(world, 40 * SECOND, "all paths are up", |pair| pair.hosts.has_all_paths());
            pair.run_for(world, 6 * SECOND);
            (pair.owner, 1 - pair.owner)
        };
        // Every host has a command that the owner has executed, and whose answer is lost.
        let lose_answers = |pair: &mut Pair, world: &mut World, micros: u64| {
            pair.cut(world, Party::Gateway(pair.owner), Party::Gateway(1 - pair.owner), micros);
            pair.run_for(world, 600 * MS);
        };
        let resume = |pair: &mut Pair, world: &mut World, micros: u64, what: &str| {
            let (owner, end) = (pair.owner, world.now() + micros);
            pair.expect(world, micros, what, |pair| pair.owner != owner);
            let (writes, left) = (pair.hosts.writes, end.saturating_sub(world.now()));
            pair.expect(world, left, what, |pair| pair.hosts.writes > writes);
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
            self.fail(Checker::Quiet, "a swap has dropped a session".to_owned());
        }

        for micros in [3_500 * MS, 20 * SECOND] {
            settle(&mut pair, self);
            pair.cut_link(self, micros);
            pair.run_for(self, micros + SECOND);
        }

        // The partner wakes with commands that the hosts have repeated elsewhere, and finds a new epoch.
        let (owner, partner) = settle(&mut pair, self);
        lose_answers(&mut pair, self, SECOND);
        pair.freeze(self, partner, 25 * SECOND);
        pair.hosts.stall(partner, self.time.now() + 30 * SECOND);
        self.kill_gateway(owner);
        self.start_gateway(owner);
        pair.run_for(self, 27 * SECOND);
        pair.finish(self);
    }
}
