//! The features that a seed draws. Each is drawn independently of the other features and of the
//! faults.

use super::faults::Fault;
use super::pair::PairFault;
use super::rng::Rng;
use super::setup::Setup;
use super::world::World;

/// The probability of each rare fault and of each fault of a pair, in parts per thousand.
const RARE_FAULT: u64 = 100;
const PAIR_FAULT: u64 = 600;
/// The probability of clean stops, and of outages.
const OUTAGE: u64 = 400;
/// The probability that a run ends with an outage of every node.
const FINAL_OUTAGE: u64 = 700;
/// The probability that a seed injects its faults one at a time, if all its features have bounded
/// delays.
const SINGLE_FAULTS: u64 = 800;

/// A feature of the product, or of the load.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Feature {
    TwoGateways,
    RemoteGateway,
    Moves,
    Membership,
    Resizes,
    /// Resizes meet full pools, and move replicas.
    TightPools,
    Reservations,
    Relay,
    Encryption,
    Trash,
    Limits,
    Bursts,
    Lulls,
    /// More map pages than a replica caches.
    LargeVolume,
    Stripes,
    NoWriteCache,
    MinInSync,
    Classes,
    Snapshots,
    Nvme,
    Backups,
    LiveRestores,
    /// Some nodes or all convert their replicas, at once or during the run.
    Layout7,
    /// Every replica has layout 7, and power cuts damage the metadata of one.
    DamagedMetadata,
    /// Small requests travel on a link that the gateway's volumes share.
    SharedLinks,
}

impl Feature {
    /// Each feature with its name and its probability in parts per thousand.
    pub(super) const TABLE: [(Self, &'static str, u64); 25] = [
        (Self::TwoGateways, "two gateways", 300),
        (Self::RemoteGateway, "remote gateway", 200),
        (Self::Moves, "moves", 350),
        (Self::Membership, "membership changes", 200),
        (Self::Resizes, "resizes", 250),
        (Self::Reservations, "reservations", 300),
        (Self::Relay, "relay", 500),
        (Self::Encryption, "encryption", 300),
        (Self::Trash, "trash", 300),
        (Self::Limits, "limits", 200),
        (Self::Bursts, "bursts", 200),
        (Self::Lulls, "lulls", 300),
        (Self::LargeVolume, "large volume", 100),
        (Self::Stripes, "stripes", 500),
        (Self::NoWriteCache, "write cache off", 150),
        (Self::MinInSync, "min-in-sync 2", 150),
        (Self::Snapshots, "snapshots", 400),
        (Self::Nvme, "NVMe", 300),
        (Self::TightPools, "tight pools", 170),
        (Self::Classes, "pool classes", 300),
        (Self::Backups, "backups", 200),
        (Self::LiveRestores, "live restores", 200),
        (Self::Layout7, "layout 7", 750),
        (Self::DamagedMetadata, "damaged metadata", 250),
        (Self::SharedLinks, "shared links", 600),
    ];

    /// The feature with this name in the coverage report.
    ///
    /// # Errors
    /// A message that lists the names.
    pub fn named(name: &str) -> Result<Self, String> {
        let found = Self::TABLE
            .into_iter()
            .find(|row| row.1.eq_ignore_ascii_case(name));
        let names = Self::TABLE.map(|row| row.1);
        found.map(|row| row.0).ok_or_else(|| {
            format!(
                "unknown feature {name:?}; choose from: {}",
                names.join(", ")
            )
        })
    }

    /// The random stream of a feature that has its own. A new feature needs one, so that the fixed
    /// seeds keep their events.
    fn stream(self) -> Option<u64> {
        match self {
            Self::Snapshots => Some(0x5a8),
            Self::Trash => Some(0x7a5),
            Self::Nvme => Some(0x4e7),
            Self::TightPools => Some(0x719),
            Self::Classes => Some(0xc1a),
            Self::Backups => Some(0xbab),
            Self::LiveRestores => Some(0x11e),
            Self::Layout7 => Some(0x1a8),
            Self::DamagedMetadata => Some(0xda3),
            Self::SharedLinks => Some(0x5ea),
            _ => None,
        }
    }

    /// Whether the seed draws this feature from its own stream.
    fn is_drawn_by(self, seed: u64) -> bool {
        let permille = Self::TABLE
            .into_iter()
            .find(|row| row.0 == self)
            .map_or(0, |row| row.2);
        self.stream()
            .is_some_and(|stream| Rng::new(seed ^ stream << 32).chance(permille))
    }

    /// Whether the deadlines of `liveness` hold with this feature.
    fn has_bounded_delays(self) -> bool {
        !matches!(
            self,
            Self::TwoGateways
                | Self::RemoteGateway
                | Self::Moves
                | Self::Membership
                | Self::Reservations
        )
    }

    /// Whether the run has used the feature, which takes more than having drawn it.
    pub(super) fn has_occurred(self, world: &World) -> bool {
        let setup = &world.setup;
        let counters = &world.counters;
        match self {
            Self::TwoGateways => setup.pair && counters.forwarded > 0,
            Self::RemoteGateway => setup.remote,
            Self::Moves => counters.replicas_added + counters.replicas_removed > 0,
            Self::Membership => counters.voter_changes + counters.removals > 0,
            Self::Resizes => counters.resizes > 0,
            Self::TightPools => counters.resize_moves > 0,
            Self::Reservations => counters.preemptions > 0,
            Self::Relay => world.relays.forwarded > 0,
            Self::Encryption => setup.encrypted,
            Self::Trash => setup.trash,
            Self::Limits => !setup.qos.limits.is_empty(),
            Self::Bursts => counters.bursts > 0,
            Self::Lulls => counters.lulls > 0,
            Self::LargeVolume => setup.blocks >= LARGE_BLOCKS.0,
            Self::Stripes => setup.stripes > 1,
            Self::NoWriteCache => !setup.write_cache,
            Self::MinInSync => setup.min_in_sync > 1,
            Self::Snapshots => counters.snapshots > 0,
            Self::Nvme => setup.nvme && counters.forwarded > 0,
            Self::Classes => counters.class_orders > 0,
            Self::Backups => counters.backups > 0,
            Self::LiveRestores => counters.restores > 0,
            Self::Layout7 => world.replicas.iter().any(|r| r.disk.may_have_segments()),
            Self::DamagedMetadata => counters.faults.contains_key(Fault::DamagedMetadata.name()),
            Self::SharedLinks => counters.shared_requests > 0,
        }
    }
}

/// The least and the greatest size of a large volume.
const LARGE_BLOCKS: (u64, u64) = (1_600, 4_000);

impl Setup {
    /// The parameters of an ordinary seed, which draws every feature and the tuning. It always has
    /// the `required` features.
    pub fn drawn(seed: u64, ops: u64, required: &[Feature]) -> Self {
        let is_remote = Self::without_snapshots(seed, ops, required).remote;
        let is_drawn = |feature: &Feature| {
            feature.is_drawn_by(seed) && !(*feature == Feature::Nvme && is_remote)
        };
        let drawn = Feature::TABLE.into_iter().map(|row| row.0).filter(is_drawn);
        let features: Vec<Feature> = drawn.chain(required.iter().copied()).collect();
        let setup = Self::with_features(seed, ops, &features)
            .with_drawn_tuning()
            .with_drawn_outages();
        // The drawn tuning has replaced the choice of nodes.
        if required.contains(&Feature::DamagedMetadata)
            || features.contains(&Feature::DamagedMetadata) && !setup.single_faults
        {
            return setup.with_damaged_metadata();
        }
        if features.contains(&Feature::Layout7) {
            return setup.with_layout_7();
        }
        setup
    }

    #[must_use]
    pub fn with_shared_links(self) -> Self {
        Self {
            shared_links: true,
            ..self
        }
    }

    fn with_drawn_outages(mut self) -> Self {
        let mut rng = Rng::new(self.seed ^ 0x0a7u64 << 32);
        if !self.single_faults {
            self.faults
                .extend(Fault::OUTAGES.into_iter().filter(|_| rng.chance(OUTAGE)));
        }
        // The outage must leave a quorum, which takes fixed voters.
        self.ends_with_outage = self.founders == 0 && rng.chance(FINAL_OUTAGE);
        self
    }

    /// The parameters of a fixed seed, which draws no NVMe hosts, trash, backups, live restores,
    /// tight pools, layout 7, damaged metadata, shared links, outages or tuning, and so keeps its events.
    pub fn of_seed(seed: u64, ops: u64) -> Self {
        Self::with_features(seed, ops, &[])
    }

    /// Like [`Self::of_seed`], but always with the `required` features.
    pub fn with_features(seed: u64, ops: u64, required: &[Feature]) -> Self {
        let mut setup = Self::without_snapshots(seed, ops, required);
        if Feature::Snapshots.is_drawn_by(seed) || required.contains(&Feature::Snapshots) {
            setup = setup.with_snapshots();
        }
        setup.trash = required.contains(&Feature::Trash);
        let additions = [
            (Feature::Nvme, Self::with_nvme as fn(Self) -> Self),
            (Feature::Backups, Self::with_backups),
            (Feature::Classes, Self::with_classes),
            (Feature::LiveRestores, Self::with_restores),
            (Feature::Layout7, Self::with_layout_7),
            (Feature::SharedLinks, Self::with_shared_links),
        ];
        for (_, add) in additions
            .into_iter()
            .filter(|(feature, _)| required.contains(feature))
        {
            setup = add(setup);
        }
        setup
    }

    /// The faults, and the features that have no random stream of their own.
    pub fn without_snapshots(seed: u64, ops: u64, required: &[Feature]) -> Self {
        let mut rng = Rng::new(seed ^ 0xfea7u64 << 32);
        let tight_pools = required.contains(&Feature::TightPools);
        let is_drawn = |(feature, _, permille)| {
            let is_implied = tight_pools && matches!(feature, Feature::Moves | Feature::Resizes);
            (rng.chance(permille) || required.contains(&feature) || is_implied).then_some(feature)
        };
        let others = Feature::TABLE
            .into_iter()
            .filter(|(feature, ..)| feature.stream().is_none());
        let features: Vec<Feature> = others.filter_map(is_drawn).collect();
        let has = |feature| features.contains(&feature);

        // This draws the cluster's size and each common fault.
        let mut setup = Self::mixed(seed, ops);
        let rare = Fault::RARE.into_iter().chain([Fault::MetadataErrors]);
        setup.faults.extend(rare.filter(|_| rng.chance(RARE_FAULT)));
        setup.pair_faults = PairFault::ALL
            .into_iter()
            .filter(|_| rng.chance(PAIR_FAULT))
            .collect();
        let all_nodes = (1 << setup.nodes) - 1;
        setup.layout_4_nodes = if rng.chance(350) {
            all_nodes
        } else {
            1 + rng.below(all_nodes - 1)
        };

        setup.pair = has(Feature::TwoGateways);
        // A remote gateway can be neither a partner nor have one.
        setup.remote = has(Feature::RemoteGateway) && !setup.pair;
        setup.reservations = has(Feature::Reservations);
        setup.encrypted = has(Feature::Encryption);
        setup.tight_pools = tight_pools;
        setup.bursts = has(Feature::Bursts);
        setup.lulls = has(Feature::Lulls);
        setup.write_cache = !has(Feature::NoWriteCache);
        setup.min_in_sync = if has(Feature::MinInSync) { 2 } else { 1 };
        setup.stripes = if has(Feature::Stripes) {
            rng.pick(&[2, 3])
        } else {
            1
        };
        if has(Feature::LargeVolume) {
            setup.blocks = rng.between(LARGE_BLOCKS.0, LARGE_BLOCKS.1);
        }
        setup.pool_bytes = setup.replica_bytes() * rng.pick(&[1, 1, 3]);
        let additions = [
            (
                Feature::Moves,
                Self::with_moving_replicas as fn(Self) -> Self,
            ),
            (Feature::Membership, Self::with_changing_members),
            (Feature::Resizes, Self::with_resizes),
            (Feature::Relay, Self::with_relay),
            (Feature::Limits, Self::with_limits),
        ];
        for (_, add) in additions.into_iter().filter(|(feature, _)| has(*feature)) {
            setup = add(setup);
        }
        let is_bounded = features.iter().all(|feature| feature.has_bounded_delays());
        setup.single_faults = is_bounded && !setup.faults.is_empty() && rng.chance(SINGLE_FAULTS);
        setup.faults_at_once &= !setup.single_faults;
        setup.possible()
    }
}
