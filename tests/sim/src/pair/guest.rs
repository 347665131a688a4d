//! The multipath hosts run on one gateway's host, and the production `OwnerMover` swaps the roles
//! to follow them.

use node::metadata::Command;
use node::metadata::state::access::AccessCommand;
use node_control::healing::OwnerMover;
use proto::cluster::{AccessEntry, VolumeInfo};
use proto::id::VolumeId;

use super::initiator::MultipathHosts;
use crate::checker::Checker;
use crate::rng::Rng;
use crate::setup::Setup;
use crate::world::{MS, SECOND, World};

/// The name of a swap in the coverage report.
pub(crate) const AUTOMATIC_SWAP: &str = "automatic swap";
/// The wait before a swap that the scenarios need.
pub const SCRIPTED_WAIT_MS: u64 = 4_000;
/// The wait under partitions. As in production, the probes find a broken link sooner.
const PARTITIONED_WAIT_MS: u64 = 7_000;
/// Interval between two steps of the mover, and between two reports of the logins.
const STEP_EVERY: u64 = 500 * MS;
/// The source of a random migration stays admitted for at most this long.
const LONGEST_MIGRATION: u64 = 6 * SECOND;
/// The initiator on each gateway's host. The gateways of the simulator enforce no access list.
const INITIATORS: [&str; 2] = ["iqn.2026-01.example:host0", "iqn.2026-01.example:host1"];

impl Setup {
    /// In half of the seeds with two gateways, the owner follows the hosts. The draw is independent
    /// of every other.
    #[must_use]
    pub fn with_drawn_guest(self) -> Self {
        let mut rng = Rng::new(self.seed ^ 0x6e5u64 << 32);
        if !self.pair || rng.chance(500) {
            return self;
        }
        if self.partitions {
            return self.with_guest(PARTITIONED_WAIT_MS);
        }
        self.with_guest(rng.pick(&[500, 2_000, 5_000]))
    }

    /// The owner follows the hosts after `wait_ms`.
    #[must_use]
    pub fn with_guest(self, wait_ms: u64) -> Self {
        Self {
            guest_wait_ms: Some(wait_ms),
            reports_links: true,
            ..self
        }
    }
}

pub(super) struct Guest {
    /// The gateway on the guest's host.
    pub gateway: usize,
    /// Until then, the other host stays admitted as the source of a migration.
    source_until: u64,
    wait_ms: u64,
    mover: OwnerMover,
    /// The member that runs the mover, and its incarnation.
    leader: (usize, u32),
    step_at: u64,
}

impl Guest {
    /// The guest starts on the host of the first partner.
    pub(super) fn new(wait_ms: u64) -> Self {
        Self {
            gateway: 1,
            source_until: 0,
            wait_ms,
            mover: OwnerMover::new(wait_ms),
            leader: (0, 0),
            step_at: 0,
        }
    }

    /// Moves the guest to the other host in one call of three.
    pub(super) fn may_migrate(&mut self, world: &mut World) {
        if world.env.rng.below(3) == 0 {
            let micros = world.env.rng.below(LONGEST_MIGRATION);
            self.migrate(world, micros);
        }
    }

    /// Moves the guest's logins at once. Its former host stays admitted for `micros`.
    fn migrate(&mut self, world: &mut World, micros: u64) {
        self.gateway = 1 - self.gateway;
        self.source_until = world.now() + micros;
        world
            .env
            .log(|| format!("the guest moves to host {}", self.gateway));
    }

    /// The next change that the volume's access list needs.
    fn access_change(&self, now: u64, known: &VolumeInfo) -> Option<AccessCommand> {
        let volume = known.id;
        let own = INITIATORS[self.gateway];
        let other = INITIATORS[1 - self.gateway];
        if known.access.entry(own).is_none() {
            let entry = AccessEntry {
                initiator: own.into(),
                ..AccessEntry::default()
            };
            return Some(AccessCommand::Allow { volume, entry });
        }
        let is_over = now >= self.source_until && known.access.entry(other).is_some();
        is_over.then(|| AccessCommand::Revoke {
            volume,
            initiator: other.into(),
        })
    }

    pub(super) fn step(&mut self, world: &mut World, volume: VolumeId, hosts: &MultipathHosts) {
        if world.now() < self.step_at {
            return;
        }
        self.step_at = world.now() + STEP_EVERY;
        world.probes.logins = Vec::from_iter((0..2).map(|gateway| {
            let login = (volume, gateway == self.gateway);
            hosts
                .has_path(gateway)
                .then_some(login)
                .into_iter()
                .collect()
        }));
        let Some(&leader) = world.leaders().first() else {
            return;
        };
        let incarnation = (leader, world.control.life(leader));
        if std::mem::replace(&mut self.leader, incarnation) != incarnation {
            self.mover = OwnerMover::new(self.wait_ms);
        }
        let now = world.member_now(leader);
        let Some(core) = world.control.core(leader) else {
            return;
        };
        let status = core.local_status(now);
        let known = status.view.volume(volume);
        if let Some(swap) = self.mover.step(world.now() / MS, &status) {
            world.env.log(|| format!("automatic swap: {swap:?}"));
            if known.is_some_and(|it| it.access.entries.len() > 1) {
                let what = "an automatic swap began while two hosts were admitted".to_owned();
                world.env.fail(Checker::Follows, what);
            }
            world.counters.fault(AUTOMATIC_SWAP);
            world.operator.relayed = Some(swap);
        } else if let Some(known) = known.filter(|it| it.partner().is_some())
            && let Some(change) = self.access_change(world.now(), known)
        {
            world.operator.relayed = Some(Command::Access(change));
            // The operator has other commands to send too.
            self.step_at = world.now() + 2 * SECOND;
        }
    }
}

impl World {
    /// The source of a migration stays admitted long after its logout. The owner must follow the
    /// guest only afterwards.
    pub fn keep_two_hosts_admitted(&mut self) {
        const ADMITTED: u64 = 20 * SECOND;
        assert_eq!(self.setup.guest_wait_ms, Some(SCRIPTED_WAIT_MS));
        let mut pair = self.start_pair(1);
        pair.expect(self, ADMITTED, "the owner is local", |it, _| it.owner == 1);
        if let Some(guest) = &mut pair.guest {
            guest.migrate(self, ADMITTED);
        }
        if pair.run_until(self, ADMITTED, |it, _| it.owner == 0) {
            let what = "the owner has moved during a migration".to_owned();
            self.env.fail(Checker::Follows, what);
        }
        pair.expect(self, ADMITTED, "the owner follows", |it, _| it.owner == 0);
        pair.finish(self);
    }
}
