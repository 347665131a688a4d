//! A provisioner's limits on real space and on locks, and what it is charged. See
//! `docs/design/tenants.md`.
//!
//! Raft's state machine refuses commands by these figures, so changing one needs a new feature
//! level.

use std::collections::BTreeMap;

use proto_base::id::VolumeId;
use serde::{Deserialize, Serialize};

use super::ApiToken;
use crate::cluster::{ClusterView, Pool, VolumeInfo, VolumeState, is_default};

const MIB: u64 = 1 << 20;
/// The default pool quota for [`USUAL_REPLICAS`], as a multiple of the quota. Volumes can then take
/// snapshots while their earlier ones hold up to twice their size.
const POOL_QUOTA_FACTOR: u64 = 16;
/// The default pool quota grows in proportion if a volume has more replicas than this.
const USUAL_REPLICAS: u64 = 3;
/// The least default pool quota. The fixed costs of a replica would otherwise use up a small one.
const MIN_DEFAULT_POOL_QUOTA: u64 = 256 * MIB;
/// The default backup quota, as a multiple of the quota.
const BACKUP_QUOTA_FACTOR: u64 = 64;
/// A replica's superblocks, write log and padding.
const REPLICA_OVERHEAD: u64 = 12 * MIB;
/// A new snapshot area in a directory or a thin pool, and in a thick pool.
const FIRST_AREA: u64 = 24 * MIB;
const FIRST_THICK_AREA: u64 = 284 * MIB;

/// The part of a provisioner's token that needs feature level 5.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Tenancy {
    /// `None` derives it from the quota.
    pub pool_quota_bytes: Option<u64>,
    /// `None` derives it from the quota.
    pub backup_quota_bytes: Option<u64>,
    /// How far ahead a lock that the token sets may end. 0 forbids locks.
    pub max_lock_ms: Option<u64>,
    /// The charge for the backups of volumes that no longer exist.
    pub orphaned_backup_bytes: u64,
    /// A volume has no entry while its account is the default.
    pub accounts: BTreeMap<VolumeId, VolumeAccount>,
}

/// What the cluster records about one volume of a provisioner.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct VolumeAccount {
    /// By the mirror's position in the stripe.
    #[serde(skip_serializing_if = "is_default")]
    pub areas: BTreeMap<u32, MeasuredArea>,
    /// The charge for the backups that the provisioner's schedule has made.
    #[serde(skip_serializing_if = "is_default")]
    pub backup_bytes: u64,
    /// An admin has scheduled backups of the volume, which the provisioner's rules must not expire.
    #[serde(skip_serializing_if = "is_default")]
    pub has_admin_backups: bool,
    /// The last event before the volume got its present name or owner.
    #[serde(skip_serializing_if = "is_default")]
    pub events_after: u64,
}

/// The snapshot area of one in-sync replica of a mirror.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MeasuredArea {
    /// What the pool has allotted to the area.
    pub bytes: u64,
    /// `bytes` includes every layer that this version of the catalogue has frozen.
    pub catalogue: u64,
}

/// A change of one of a provisioner's limits. `None` restores the default.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LimitChange {
    PoolQuota(Option<u64>),
    BackupQuota(Option<u64>),
    MaxLock(Option<u64>),
    /// Clears the charge for all backups so far.
    ResetBackupUse,
}

/// Space in the pools, over all replicas.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PoolCharge {
    /// The replicas, and their snapshot areas as last measured.
    pub allotted_bytes: u64,
    /// `allotted_bytes`, and all that hosts can add to the areas without a further snapshot.
    pub charged_bytes: u64,
}

impl PoolCharge {
    fn plus(self, other: Self) -> Self {
        Self {
            allotted_bytes: self.allotted_bytes.saturating_add(other.allotted_bytes),
            charged_bytes: self.charged_bytes.saturating_add(other.charged_bytes),
        }
    }
}

/// The space of one replica of a mirror of this size, without its snapshot area.
pub fn replica_charge(mirror_bytes: u64) -> u64 {
    mirror_bytes
        .saturating_add(mirror_bytes / 128)
        .saturating_add(REPLICA_OVERHEAD)
}

/// The size that is assumed for a snapshot area until its node has measured it.
pub fn first_area_charge<'a>(pools: impl IntoIterator<Item = &'a Pool>) -> u64 {
    let mut details = pools.into_iter().filter_map(|pool| pool.detail.as_ref());
    if details.any(|detail| detail.extent_bytes > 0 && detail.physical_bytes == 0) {
        FIRST_THICK_AREA
    } else {
        FIRST_AREA
    }
}

/// Changes a volume as a snapshot or a rollback does, as far as its charge is concerned.
pub fn add_layer(volume: &mut VolumeInfo) {
    volume.snapshots.layers += 1;
    volume.snapshots.catalogue = volume.snapshots.catalogue.saturating_add(2);
}

/// How many of a resource's `total` one provisioner may hold while others hold `others`: seven
/// eighths of the rest.
pub fn tenant_share(total: usize, others: usize) -> usize {
    let rest = total.saturating_sub(others);
    rest - rest / 8
}

impl Tenancy {
    pub fn apply(&mut self, change: LimitChange) {
        match change {
            LimitChange::PoolQuota(bytes) => self.pool_quota_bytes = bytes,
            LimitChange::BackupQuota(bytes) => self.backup_quota_bytes = bytes,
            LimitChange::MaxLock(ms) => self.max_lock_ms = ms,
            LimitChange::ResetBackupUse => {
                self.orphaned_backup_bytes = 0;
                self.accounts.retain(|_, account| {
                    account.backup_bytes = 0;
                    *account != VolumeAccount::default()
                });
            }
        }
    }

    pub fn has_admin_backups(&self, volume: VolumeId) -> bool {
        self.accounts
            .get(&volume)
            .is_some_and(|account| account.has_admin_backups)
    }

    /// The charge against the backup quota.
    pub fn backup_bytes(&self) -> u64 {
        self.accounts
            .values()
            .map(|account| account.backup_bytes)
            .fold(self.orphaned_backup_bytes, u64::saturating_add)
    }

    /// The further charge for a volume after `grow` has changed it.
    pub fn growth(
        &self,
        volume: &VolumeInfo,
        first_area: u64,
        grow: &dyn Fn(&mut VolumeInfo),
    ) -> u64 {
        let mut grown = volume.clone();
        grow(&mut grown);
        self.pool_use(&grown, first_area)
            .charged_bytes
            .saturating_sub(self.pool_use(volume, first_area).charged_bytes)
    }

    /// The space of one volume. `first_area` is from [`first_area_charge`]. A clone counts in full,
    /// because hosts can fill it.
    pub fn pool_use(&self, volume: &VolumeInfo, first_area: u64) -> PoolCharge {
        if volume.state == VolumeState::Deleting || volume.lifecycle.reclaimable {
            return PoolCharge::default();
        }
        let chunk = u64::from(volume.chunk_size).max(1);
        let requested_chunks = volume.resize.requested().unwrap_or(0).div_ceil(chunk);
        let requested = requested_chunks
            .div_ceil(volume.stripes().max(1) as u64)
            .saturating_mul(chunk);
        let layers = u64::from(volume.snapshots.layers);
        let replicas = u64::from(volume.replicas);
        let mut total = PoolCharge::default();
        for (position, mirror) in (0u32..).zip(&volume.mirrors) {
            let size = mirror.size.max(requested);
            // `open_layers` may each have taken the mirror's size since the area was measured.
            let (area, open_layers) = match self
                .accounts
                .get(&volume.id)
                .and_then(|it| it.areas.get(&position))
            {
                _ if layers == 0 => (0, 0),
                None => (first_area, layers),
                // Freezing a layer takes two versions of the catalogue: one to begin, and one to
                // complete.
                Some(measured) => {
                    let frozen_since = volume
                        .snapshots
                        .catalogue
                        .saturating_sub(measured.catalogue)
                        .div_ceil(2);
                    (measured.bytes, layers.min(frozen_since + 1))
                }
            };
            let allotted = replica_charge(size).saturating_add(area);
            let charged = allotted.saturating_add(size.saturating_mul(open_layers));
            total = total.plus(PoolCharge {
                allotted_bytes: allotted.saturating_mul(replicas),
                charged_bytes: charged.saturating_mul(replicas),
            });
        }
        total
    }
}

impl ApiToken {
    /// The limit on [`PoolCharge::charged_bytes`]. Its default depends on the token's volumes among
    /// `all`.
    pub fn pool_quota_bytes<'a>(
        &self,
        all: impl IntoIterator<Item = &'a VolumeInfo>,
    ) -> Option<u64> {
        self.tenancy.pool_quota_bytes.or_else(|| {
            let usual = self
                .quota_bytes?
                .saturating_mul(POOL_QUOTA_FACTOR)
                .max(MIN_DEFAULT_POOL_QUOTA);
            let owned = all
                .into_iter()
                .filter(|it| self.volumes.contains(&it.id) && it.state != VolumeState::Deleting);
            let replicas = owned
                .map(|volume| u64::from(volume.replicas))
                .fold(USUAL_REPLICAS, u64::max);
            Some(
                usual.saturating_add(
                    (usual / USUAL_REPLICAS).saturating_mul(replicas - USUAL_REPLICAS),
                ),
            )
        })
    }

    /// A volume of which the pool quota would refuse the next snapshot, at feature level 5.
    pub fn volume_without_pool_room<'a>(&self, view: &'a ClusterView) -> Option<&'a VolumeInfo> {
        let first_area = first_area_charge(&view.pools);
        let charged = self.pool_use(&view.volumes, first_area).charged_bytes;
        let available = self
            .pool_quota_bytes(&view.volumes)?
            .saturating_sub(charged);
        let mut owned = view
            .volumes
            .iter()
            .filter(|volume| self.volumes.contains(&volume.id) && !volume.is_deleted());
        owned.find(|volume| self.tenancy.growth(volume, first_area, &add_layer) > available)
    }

    /// The limit on [`Tenancy::backup_bytes`].
    pub fn backup_quota_bytes(&self) -> Option<u64> {
        self.tenancy.backup_quota_bytes.or(self
            .quota_bytes
            .map(|quota| quota.saturating_mul(BACKUP_QUOTA_FACTOR)))
    }

    /// The space of the token's volumes among `all`.
    pub fn pool_use<'a>(
        &self,
        all: impl IntoIterator<Item = &'a VolumeInfo>,
        first_area: u64,
    ) -> PoolCharge {
        let owned = all
            .into_iter()
            .filter(|volume| self.volumes.contains(&volume.id));
        owned
            .map(|volume| self.tenancy.pool_use(volume, first_area))
            .fold(PoolCharge::default(), PoolCharge::plus)
    }
}
