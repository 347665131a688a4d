//! Snapshots, clones and rollback. `docs/design/snapshots.md` states the rules S1 to S12.
//!
//! The initiators always use the newest volume, so a clone gets every feature and fault that a
//! plain volume gets. The volume before it is *set aside*. It stays open as the *companion*, with a
//! few initiators of its own, so that there are groups and origins that change. Older volumes are
//! closed, and get maintenance sessions.
//!
//! | check | where |
//! |---|---|
//! | Every replica that serves a snapshot returns the same bytes | `model::images` has the first bytes seen; `model::medium` compares the disks with them, and `readers` the replies |
//! | A snapshot is a state between its request and its completion, and respects the order of writes across mirrors and groups | `model::images` adds it to the volume's history as one read |
//! | Where replicas differ in any layer, the region is dirty on one of them | `model::medium` |
//! | A changed-block list has every block in which two snapshots differ | `readers` |
//! | No slot is leaked or owned twice, replicas share the same versions, and the last deletion removes the area | `teardown` |
//! | A snapshot of one volume delays no request, and deletion works in a full pool | `scenarios`, `teardown` |
//! | A full or incremental backup equals its snapshot, which stays until the job ends | `backups` |
//! | A live restore never overwrites a host's write, and misses no block | `restores` serves an image, and the volume's history begins with it |
//! | Each rule has a planted fault that these checks catch | `mutants` |
//!
//! `orders` is the operator, `links` has the readers' connections, and `faults` damages snapshot
//! areas.

mod backups;
mod faults;
mod interruptions;
mod links;
mod neighbours;
mod orders;
mod outage;
mod readers;
mod restores;
mod scattered;
mod scenarios;
mod space;
mod teardown;

use node::control::agent::ReplicaAssignment;
use proto::id::VolumeId;

use self::backups::Backups;
pub(crate) use self::links::LinkOwner;
use self::links::Links;
use self::orders::Orders;
use self::readers::Readers;
use self::restores::Restores;
use crate::env::Env;
use crate::faults::Injector;
use crate::model::Model;
use crate::node::Replicas;
use crate::rng::Rng;
use crate::setup::Setup;
use crate::world::{MS, SECOND};

/// The operator creates no further volume once the run has had this many.
const MAX_VOLUMES: usize = 6;
/// Room in each pool for the snapshot areas of all volumes.
const AREA_ROOM: u64 = 2 << 30;

/// How a run uses snapshots.
#[derive(Clone, Copy, Debug)]
pub struct SnapshotSetup {
    /// The mean time between the operator's random orders, in microseconds. A scenario has none.
    pub order_every: Option<u64>,
    /// The orders include rollbacks, clones and further volumes.
    pub branches: bool,
    /// The operator backs up the snapshots.
    pub backups: bool,
    /// The operator begins a live restore as soon as it can, and most later clones are live
    /// restores too.
    pub restores: bool,
    /// The replicas use `AreaLimits::SMALL`.
    pub small_areas: bool,
    /// The first volume keeps its replicas of layout 3.
    pub layout_3: bool,
    /// The last snapshots are deleted while every pool is full.
    pub ends_full: bool,
    /// The free space that the sweeps see until the faults heal, in blocks. `None` sets them no
    /// limit.
    pub free_blocks: Option<u64>,
}

impl Setup {
    /// Adds snapshots. Their choices come from a separate random stream.
    #[must_use]
    pub fn with_snapshots(self) -> Self {
        let mut rng = Rng::new(self.seed ^ 0x5a9u64 << 32);
        let snapshots = SnapshotSetup {
            order_every: Some(rng.pick(&[200 * MS, 600 * MS, 2 * SECOND])),
            branches: rng.chance(650),
            small_areas: rng.chance(850),
            layout_3: rng.chance(50),
            ends_full: rng.chance(500),
            free_blocks: rng.pick(&[None, None, None, Some(0), Some(32), Some(200)]),
            backups: false,
            restores: false,
        };
        let pool_bytes = self.pool_bytes * 2 * MAX_VOLUMES as u64 + AREA_ROOM;
        // The scheduler must replace a layout 3 replica that misses a snapshot.
        let moves = self.moves || snapshots.layout_3;
        Self {
            snapshots: Some(snapshots),
            pool_bytes,
            moves,
            single_faults: self.single_faults && !moves,
            ..self
        }
    }

    /// Changes how the run uses snapshots, and adds them first if it has none.
    fn with_changed_snapshots(self, change: fn(SnapshotSetup) -> SnapshotSetup) -> Self {
        let setup = if self.snapshots.is_some() {
            self
        } else {
            self.with_snapshots()
        };
        Self {
            snapshots: setup.snapshots.map(change),
            ..setup
        }
    }

    /// Adds backups, and the snapshots that they need. Their choices come from a separate random
    /// stream.
    #[must_use]
    pub fn with_backups(self) -> Self {
        self.with_changed_snapshots(|it| SnapshotSetup {
            backups: true,
            ..it
        })
    }

    /// Adds live restores, and the snapshots that they need. Their choices come from a separate
    /// random stream. A host's read waits while the repository is unreachable, so the deadlines of
    /// `liveness` do not hold.
    #[must_use]
    pub fn with_restores(self) -> Self {
        let add = |it| SnapshotSetup {
            order_every: Some(200 * MS),
            branches: true,
            restores: true,
            layout_3: false,
            ..it
        };
        Self {
            single_faults: false,
            ..self.with_changed_snapshots(add)
        }
    }

    /// A quiet cluster in which a scenario gives the orders.
    pub fn for_snapshots(seed: u64) -> Self {
        let snapshots = SnapshotSetup {
            order_every: None,
            branches: false,
            backups: false,
            restores: false,
            small_areas: true,
            layout_3: false,
            ends_full: true,
            free_blocks: None,
        };
        Self {
            snapshots: Some(snapshots),
            blocks: 600,
            moves: false,
            ..Self::quiet(seed).with_snapshots()
        }
    }
}

/// The state of everything in this module.
pub struct Snapshots {
    rng: Rng,
    orders: Orders,
    links: Links,
    readers: Readers,
    backups: Backups,
    restores: Restores,
    /// The volume that is set aside but still exported, and its gateway.
    companion: Option<(VolumeId, usize)>,
    /// The current volume, if the end of the run has found that its origin has lost a block.
    unflattenable: Option<VolumeId>,
}

impl Snapshots {
    pub(crate) fn new(setup: &Setup) -> Self {
        Self {
            rng: Rng::new(setup.seed ^ 0x5aau64 << 32),
            orders: Orders::default(),
            links: Links::default(),
            readers: Readers::default(),
            backups: Backups::new(setup),
            restores: Restores::new(setup),
            companion: None,
            unflattenable: None,
        }
    }

    pub(crate) fn companion(&self) -> Option<VolumeId> {
        self.companion.map(|(volume, _)| volume)
    }

    /// Unexports the companion.
    pub(crate) fn retire_companion(&mut self) {
        self.companion = None;
    }

    /// A newer volume has appeared, and the initiators move to it.
    pub(crate) fn set_aside(&mut self, setup: &Setup, injector: &Injector, volume: VolumeId) {
        let gateway = self.rng.below(setup.gateways as u64) as usize;
        self.companion = (!injector.has_healed()).then_some((volume, gateway));
    }

    /// Checks the snapshots on one replica, and on another one the next time.
    pub(crate) fn check_some_replica(
        &mut self,
        env: &mut Env,
        setup: &Setup,
        replicas: &Replicas,
        model: &mut Model,
    ) {
        if setup.snapshots.is_some() && !replicas.is_empty() {
            let replica = self.rng.below(replicas.len() as u64) as usize;
            model.check_snapshots_on(env, replicas, replica);
        }
    }

    /// Whether initiators are meant to use the volume.
    pub(crate) fn is_in_use(&self, model: &Model, volume: VolumeId) -> bool {
        model
            .try_current()
            .is_some_and(|current| current.id == volume)
            || self.companion() == Some(volume)
    }
}

/// The program never creates a replica of layout 3, so a run with snapshots has them only from its
/// start.
pub(crate) fn may_have_layout_3(setup: &Setup, model: &Model, placed: &ReplicaAssignment) -> bool {
    let is_original = !placed.is_added
        && model
            .volumes()
            .first()
            .is_some_and(|first| first.id == placed.volume);
    setup
        .snapshots
        .is_none_or(|snapshots| snapshots.layout_3 && is_original)
}
