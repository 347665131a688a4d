//! A volume with two gateways, on top of the simulated cluster. Multipath initiators send SCSI
//! commands to both, the gateways forward them and take over from each other, and one initiator
//! fences another with reservations.
//!
//! The production `Forwarder`, `LinkLease`, `WriteOrder` and `Standby`, the back halves of the iSCSI
//! sessions and the logical unit run here. The initiators' connections carry whole commands instead
//! of PDUs.
//!
//! An NVMe volume has the same hosts and checks. Its link carries only beats, and it may lack the
//! partner.
//!
//! - `initiator`: the hosts' load, and the checks on the responses;
//! - `rivals`: writes to one sector through both gateways;
//! - `path`: a host's path in either protocol; `iscsi`: its session; `nvme`: its controller, on
//!   both sides;
//! - `front`: a gateway's sessions, its link and its take-overs; `back`: the owner's nexuses and
//!   logical unit;
//! - `device`: the volume session below an arbiter;
//! - `partitions`: one-way and partial partitions, with and without a partner;
//! - `guest`: the automatic swap to the gateway on the hosts' machine;
//! - `stops`: stops every set of hosts that is called safe to stop;
//! - `faults`: the faults that only a pair can have; `scenarios`: scripted failures.
//!
//! The ordinary clients keep sending their requests straight to the owner's session, on the rest of
//! the volume.

mod back;
mod device;
mod faults;
mod front;
mod guest;
mod initiator;
mod iscsi;
mod nvme;
mod partitions;
mod path;
mod rivals;
mod scenarios;
mod stops;

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;

use client::forward::Timeouts;
use proto::cluster::FailoverOptions;
use proto::id::VolumeId;

use self::back::Back;
pub use self::faults::PairFault;
use self::front::Front;
pub(super) use self::guest::AUTOMATIC_SWAP;
use self::guest::Guest;
pub use self::guest::SCRIPTED_WAIT_MS;
pub(super) use self::initiator::BLOCKS as HOST_BLOCKS;
use self::initiator::MultipathHosts;
use self::nvme::Target;
pub use self::partitions::{Dropped, Partition};
pub use self::scenarios::Outage;
pub use self::stops::StopTally;
use super::checker::Checker;
use super::gateway::Gateway;
use super::net::Party;
use super::world::{MS, SECOND, World};

/// Stands for a client in a session's table of requests, if the request comes from the logical
/// unit.
pub(super) const UNIT: usize = usize::MAX;
/// The gateways and hosts take a step at this interval, in microseconds.
const STEP: u64 = 5 * MS;
/// A run injects faults for at least this long, so that hosts have time to give up a path.
const SHORTEST_RUN: u64 = 40 * SECOND;
/// In a seed that is a multiple of this, NVMe hosts have two paths to each gateway.
const TWO_CARDS_EVERY: u64 = 4;

fn timeouts() -> Timeouts {
    Timeouts::of(FailoverOptions::default().initiator_timeout())
}

/// One direction of a connection. `None` is its end. What was sent arrives even after the sender
/// has given up.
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

struct Pair {
    volume: VolumeId,
    /// How often that volume had been rolled back when the hosts connected.
    rollbacks: usize,
    /// The network cards of each host.
    cards: usize,
    hosts: MultipathHosts,
    fronts: [Front; 2],
    backs: [Option<Back>; 2],
    targets: [Target; 2],
    /// The gateway that the metadata last named as the owner.
    owner: usize,
    guest: Option<Guest>,
    /// The cuts and freezes that `faults` has started, with their ends.
    cuts: Vec<(u64, Party, Party)>,
    freezes: Vec<(u64, Party)>,
}

impl Pair {
    /// The operator gives the volume its partner, and the hosts log in once it has one.
    fn new(world: &mut World, cards: usize) -> Self {
        world.work.reserve_blocks(initiator::BLOCKS);
        Self {
            volume: VolumeId::default(),
            rollbacks: 0,
            cards,
            hosts: MultipathHosts::new(world.setup.nvme, cards),
            fronts: Default::default(),
            backs: [None, None],
            targets: [0, 1].map(Target::new),
            owner: 0,
            guest: world.setup.guest_wait_ms.map(Guest::new),
            cuts: Vec::new(),
            freezes: Vec::new(),
        }
    }

    /// Ends all sessions of the hosts, and lets the gateways close the volume without them.
    fn disconnect(&mut self, world: &mut World) {
        self.hosts = MultipathHosts::new(world.setup.nvme, self.cards);
        self.fronts = Default::default();
        self.backs = [None, None];
        self.targets = [0, 1].map(Target::new);
        for session in world
            .gateways
            .iter_mut()
            .filter_map(|gateway| gateway.session_mut(self.volume))
        {
            session.hold_open(false);
        }
    }

    fn step(&mut self, world: &mut World) {
        let second = Gateway::name(1);
        world.run_until(STEP, |world| {
            let export = world
                .model
                .committed()
                .living()
                .and_then(|volume| volume.export.as_ref());
            if let Some(owner) = export
                .map(|name| usize::from(*name == second))
                .filter(|owner| *owner != self.owner)
            {
                self.owner = owner;
                world.operator.accept_owner(owner);
            }
            false
        });
        self.end_faults(world);
        let Some((volume, rollbacks)) = world.model.try_current().map(|it| (it.id, it.past.len()))
        else {
            return;
        };
        if (volume, rollbacks) != (self.volume, self.rollbacks) {
            self.disconnect(world);
            self.volume = volume;
            self.rollbacks = rollbacks;
            if rollbacks > 0 || world.current().key_of != volume {
                self.hosts.expect_inherited_data();
            }
        }
        for gateway in 0..2 {
            self.fronts[gateway].follow_process(world, gateway);
            self.targets[gateway].follow_process(world);
            Back::follow_session(&mut self.backs[gateway], world, gateway, volume);
        }
        let runs = |gateway: &usize| {
            world.gateways[*gateway].is_alive() && !world.env.is_frozen(Party::Gateway(*gateway))
        };
        let running: Vec<usize> = (0..2).filter(runs).collect();
        // The owner goes first, so that what has stalled on an old link arrives before a new link
        // replaces it.
        for &gateway in &running {
            if world.setup.nvme {
                self.targets[gateway].step(world, volume, &self.hosts);
            }
            let has_controllers = self.targets[gateway].is_in_use();
            for back in self.backs[gateway].iter_mut() {
                back.step(world, &self.hosts, has_controllers);
            }
        }
        if world.setup.pair {
            for &gateway in &running {
                self.fronts[gateway].step(world, volume, &mut self.backs, &self.hosts);
            }
        }
        self.hosts.step(world, &mut self.fronts, &mut self.targets);
        if let Some(guest) = &mut self.guest {
            guest.step(world, volume, &self.hosts);
        }
    }

    fn run_until(
        &mut self,
        world: &mut World,
        micros: u64,
        done: impl Fn(&Self, &World) -> bool,
    ) -> bool {
        let end = world.now() + micros;
        while world.now() < end && world.failure().is_none() && !done(self, world) {
            self.step(world);
        }
        done(self, world)
    }

    fn run_for(&mut self, world: &mut World, micros: u64) {
        self.run_until(world, micros, |_, _| false);
    }

    fn expect(
        &mut self,
        world: &mut World,
        micros: u64,
        what: &str,
        done: impl Fn(&Self, &World) -> bool,
    ) {
        if !self.run_until(world, micros, done) {
            world.env.fail(
                Checker::Waits,
                format!("{} ms were not enough until {what}", micros / MS),
            );
        }
    }

    /// Heals everything, lets each host finish and read its data, and zeroes that for the checks
    /// that follow.
    fn finish(mut self, world: &mut World) {
        self.cuts.clear();
        self.guest = None;
        world.heal();
        world.work.set_paused(true);
        for gateway in 0..2 {
            self.hosts.stall(gateway, 0);
        }
        self.expect(
            world,
            60 * SECOND,
            "a volume is ready after healing",
            |_, world| world.is_recreated(),
        );
        // Anything that was stalled arrives first.
        self.run_for(world, 3 * SECOND);
        self.hosts.finish();
        let is_finished = |pair: &Self, world: &World| pair.hosts.is_finished() && world.idle();
        self.expect(
            world,
            90 * SECOND,
            "the hosts have finished after healing",
            is_finished,
        );
        self.disconnect(world);
        for _ in 0..5 {
            let succeeded = |world: &World| world.counters.completed - world.counters.failed_writes;
            let before = succeeded(world);
            if world.idle() && world.run_until(60 * SECOND, World::is_serving) {
                world.zero(
                    0,
                    world.operator.wanted().unwrap_or_default(),
                    0,
                    initiator::BLOCKS,
                    true,
                    false,
                );
            }
            world.run_until(20 * SECOND, |world| world.idle());
            if succeeded(world) > before {
                return world.work.reserve_blocks(0);
            }
        }
        world.env.fail(
            Checker::Waits,
            "the volume is not served after healing".to_owned(),
        );
    }
}

impl World {
    /// Runs a pair of gateways under random faults until the load is finished, for at most
    /// `micros`.
    pub(super) fn run_pair(&mut self, micros: u64) {
        let has_two_cards = self.setup.nvme && self.setup.seed.is_multiple_of(TWO_CARDS_EVERY);
        let mut pair = Pair::new(self, if has_two_cards { 2 } else { 1 });
        let start = self.now();
        if !self.setup.faults_at_once {
            let is_connected = |pair: &Pair, world: &World| {
                pair.hosts.can_send() && (!world.setup.pair || pair.hosts.has_all_paths())
            };
            pair.expect(self, 30 * SECOND, "the hosts have logged in", is_connected);
        }
        self.start_faults();
        let is_over =
            |_: &Pair, world: &World| world.spent() && world.now() >= start + SHORTEST_RUN;
        while self.now() < start + micros && self.failure().is_none() {
            let pause = self.env.rng.between(SECOND, 15 * SECOND);
            if pair.run_until(self, pause, is_over) {
                break;
            }
            pair.inject(self);
            if let Some(guest) = &mut pair.guest {
                guest.may_migrate(self);
            }
        }
        pair.finish(self);
    }
}
