//! Feature levels, which make rolling upgrades and rollbacks safe.
//!
//! Raft stores one level for the cluster. A raft command, a field or a disk format is used only
//! from the level that introduces it. `docs/design/wire-protocol.md` lists the steps for adding a
//! level.

use std::fmt;

use proto_base::mutant::{self, Mutant};
use proto_base::pool::FILE_KIND;
use serde::{Deserialize, Serialize};

use crate::cluster::{ClusterStatus, MirrorInfo, OpenedSession, Pool, Refused, TooOld, VolumeInfo};
pub use crate::released::check_members;

/// A set of features. Each level includes all lower levels.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct FeatureLevel(pub u8);

impl FeatureLevel {
    /// Everything in md99 0.1.0.
    pub const BASE: Self = Self(1);
    /// New replicas use layout 4.
    pub const LAYOUT_4: Self = Self(2);
    /// LVM pools, and the health fields in pool reports.
    pub const LVM_POOLS: Self = Self(2);
    /// New replicas use layout 5, which has a write log.
    pub const LAYOUT_5: Self = Self(3);
    /// Members join and leave, and the voters come from the log.
    pub const MEMBERSHIP: Self = Self(3);
    /// Certificates and join tokens.
    pub const TLS: Self = Self(3);
    /// Initiator access lists and CHAP.
    pub const ACCESS_LISTS: Self = Self(3);
    /// Replicas move between pools, and volumes grow.
    pub const HEALING: Self = Self(3);
    /// A cluster has its own prefix for target names.
    pub const IQN_PREFIX: Self = Self(3);
    /// Volume options: limits, the write path, SCSI properties, a second gateway and encryption.
    pub const VOLUME_OPTIONS: Self = Self(3);
    /// Persistent reservations.
    pub const RESERVATIONS: Self = Self(3);
    /// The list of events.
    pub const EVENTS: Self = Self(3);
    /// Remote gateways, and leases whose length is set by the session grant.
    pub const REMOTE_GATEWAYS: Self = Self(3);
    /// A host adopts the pools of an earlier installation.
    pub const POOL_ADOPTION: Self = Self(4);
    /// Members report a peer that runs twice.
    pub const DUPLICATE_MEMBERS: Self = Self(4);
    /// A program's session has an identity of its own.
    pub const LIBRARY_SESSIONS: Self = Self(4);
    /// Reason codes in pool reports and events, and a pool's physical size.
    pub const REASON_CODES: Self = Self(4);
    /// A join token records when it was created.
    pub const DATED_TOKENS: Self = Self(4);
    /// Snapshots, clones and replica layout 6.
    pub const SNAPSHOTS: Self = Self(4);
    /// API tokens, their quotas and their volumes.
    pub const API_TOKENS: Self = Self(4);
    /// Labels, and renaming a volume.
    pub const LABELS: Self = Self(4);
    /// Backup repositories and their jobs.
    pub const BACKUPS: Self = Self(4);
    /// The highest level that this build supports.
    pub const SUPPORTED: Self = Self(7);

    /// Reads a level from a message. md99 0.1.0 leaves the field at 0.
    pub fn from_wire(level: u32) -> Self {
        Self(u8::try_from(level).unwrap_or(u8::MAX)).max(Self::BASE)
    }

    /// Whether this build can work at this level.
    pub fn is_supported(self) -> bool {
        (Self::BASE..=Self::SUPPORTED).contains(&self)
    }
}

#[doc(hidden)]
impl FeatureLevel {
    /// The CA can be replaced.
    pub const CA_ROTATION: Self = Self(4);
    /// Volumes that are exported over NVMe/TCP, their portals, and host NQNs in access lists.
    pub const NVME: Self = Self(4);
    /// Grants to a single initiator, and volumes that start with an empty access list on any
    /// cluster.
    pub const EXCLUSIVE_ACCESS: Self = Self(4);
    /// More than 1,024 volumes and 4,096 access entries.
    pub const MANY_VOLUMES: Self = Self(4);
    /// A volume's choice of replicas for reads, and its node timeout.
    pub const LINK_OPTIONS: Self = Self(4);
    /// Scheduled verification of backups, lasting marks of damage, locked backups, and a standby's
    /// own lag threshold.
    pub const BACKUP_VERIFICATION: Self = Self(5);
    /// A new volume starts without the replicas of nodes that are down.
    pub const DEGRADED_CREATION: Self = Self(5);
    /// The classes of pools and volumes, and a number of mirrors that the leader chooses.
    pub const POOL_CLASSES: Self = Self(5);
    /// A flush leaves out the mirrors that have nothing to flush.
    pub const SKIPPED_FLUSHES: Self = Self(5);
    /// The leader replaces lost gateways.
    pub const GATEWAY_REPLACEMENT: Self = Self(5);
    /// A witness that joins without a gateway is added, however many hosts the cluster has.
    pub const LONE_WITNESS: Self = Self(5);
    /// Notifiers, and what was reported to their receivers.
    pub const NOTIFIERS: Self = Self(5);
    /// A disk error as the cause of a cancelled snapshot.
    pub const AREA_DISK_ERRORS: Self = Self(5);
    /// The reason codes for worn, slow and unmonitored disks, and for their replacement.
    pub const DISK_HEALTH: Self = Self(5);
    /// The trash, protected volumes, and the estimate of when a pool is full.
    pub const TRASH: Self = Self(5);
    /// A provisioner's pool quota, backup quota, limit on locks and share of the cluster's counts.
    pub const TENANT_LIMITS: Self = Self(5);
    /// New replicas use layout 7, and existing replicas convert to it.
    pub const LAYOUT_7: Self = Self(6);
    /// The reason codes and the state for broken links and flapping nodes.
    pub const LINK_HEALTH: Self = Self(6);
    /// A repository's location can change, and the cluster records missing backups.
    pub const REPOSITORY_EVIDENCE: Self = Self(6);
    /// The setting for the share of background work.
    pub const BACKGROUND_SHARE: Self = Self(6);
    /// A resize moves the replicas whose pools lack room.
    pub const RESIZE_MOVES: Self = Self(6);
    /// Volumes that are served over NFS.
    pub const SHARES: Self = Self(6);
    /// Muted findings, a notifier's CA and heartbeat, and the causes of a disk's failure.
    pub const FINDING_EVIDENCE: Self = Self(6);
    /// Daemons record that their hosts shut down, and wait for each other. An owner hands a block
    /// volume to its partner.
    pub const JOINT_SHUTDOWN: Self = Self(7);
    /// The start of a node's maintenance.
    #[doc(hidden)]
    pub const MAINTENANCE_DATES: Self = Self(7);
    /// The zones that gateways have in their configurations.
    #[doc(hidden)]
    pub const GATEWAY_ZONES: Self = Self(7);
    /// Mutes that outlast their findings.
    #[doc(hidden)]
    pub const KEPT_MUTES: Self = Self(7);
    /// Owners follow their hosts, unless an operator has chosen them.
    pub const LOCAL_OWNERS: Self = Self(7);
    /// Shares that are read-only, admit any port, look up groups or offer NFS 4.2.
    pub const SHARE_SETTINGS: Self = Self(7);

    /// Checks that a cluster at this level may use `feature`, which level `needed` introduces.
    ///
    /// # Errors
    /// [`TooOld::Cluster`].
    pub fn check_feature(self, needed: Self, feature: &str) -> Result<(), Refused> {
        if self >= needed {
            return Ok(());
        }
        Err(TooOld::Cluster {
            feature: feature.to_owned(),
            needed,
            level: self,
        }
        .into())
    }
}

impl Default for FeatureLevel {
    fn default() -> Self {
        Self::BASE
    }
}

impl fmt::Display for FeatureLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The build of md99 that a daemon runs.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Software {
    /// The highest feature level that it supports.
    pub level: FeatureLevel,
    /// Its release number, for display only.
    pub version: String,
}

impl Software {
    /// This build.
    pub fn current() -> Self {
        Self {
            level: FeatureLevel::SUPPORTED,
            version: env!("CARGO_PKG_VERSION").into(),
        }
    }

    /// The build of a daemon that reports no version: only md99 0.1.0 does that.
    pub fn unreported() -> Self {
        Self {
            level: FeatureLevel::BASE,
            version: "0.1.0".into(),
        }
    }
}

impl fmt::Display for Software {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} (level {})", self.version, self.level)
    }
}

impl Pool {
    /// The lowest cluster level at which a node may report this pool.
    ///
    /// A field from a later level raises the result whenever it is set, and is left out of the JSON
    /// otherwise.
    pub fn needed_level(&self) -> FeatureLevel {
        if self
            .detail
            .as_ref()
            .is_some_and(|detail| detail.on_failing_disk)
        {
            return FeatureLevel::FINDING_EVIDENCE;
        }
        if self.detected_class().name().is_some() {
            return FeatureLevel::POOL_CLASSES;
        }
        if self
            .detail
            .as_ref()
            .is_some_and(|detail| !detail.spare_areas.is_empty())
        {
            return FeatureLevel::SNAPSHOTS;
        }
        if self
            .detail
            .as_ref()
            .is_some_and(|detail| !detail.reasons.is_empty() || detail.physical_bytes > 0)
        {
            return FeatureLevel::REASON_CODES;
        }
        // Below its level, an LVM pool is reported without capacity, so that `status` can say why
        // it is unused.
        let is_base = self.detail.is_none() && (self.kind == FILE_KIND || self.capacity == 0);
        if is_base {
            FeatureLevel::BASE
        } else {
            FeatureLevel::LVM_POOLS
        }
    }
}

impl VolumeInfo {
    /// The lowest level that a gateway must support to serve this volume.
    ///
    /// Replica layouts and pool kinds are private to the nodes, so level 2 asks nothing new of a
    /// gateway.
    pub fn gateway_level(&self) -> FeatureLevel {
        self.options
            .gateway_level()
            .max(self.gateway_level_of_state())
    }

    fn gateway_level_of_state(&self) -> FeatureLevel {
        // An older gateway would write to a frozen layer, and would not read from the origin.
        if self.snapshots.catalogue > 0 {
            return FeatureLevel::SNAPSHOTS;
        }
        // An older gateway would neither close a borrowed volume nor keep an incomplete one from
        // its hosts.
        if self.is_withheld() {
            return FeatureLevel::LIBRARY_SESSIONS;
        }
        // An older gateway would neither learn of a new size nor grow a replica.
        if self.resize.grown || self.resize.requested().is_some() {
            return FeatureLevel::HEALING;
        }
        if self.access.restricted {
            return FeatureLevel::ACCESS_LISTS;
        }
        // An older gateway reaches only one replica of a mirror on each node.
        if self.mirrors.iter().any(MirrorInfo::shares_a_node) {
            FeatureLevel::HEALING
        } else {
            FeatureLevel::BASE
        }
    }

    /// Checks that a gateway that runs `software` may open this volume.
    ///
    /// # Errors
    /// The volume uses a feature that the gateway lacks.
    #[doc(hidden)]
    pub fn check_gateway(&self, gateway: &str, software: &Software) -> Result<(), Refused> {
        let needed = self.gateway_level();
        if software.level >= needed {
            return Ok(());
        }
        Err(TooOld::Gateway {
            volume: self.name.clone(),
            gateway: gateway.to_owned(),
            needed,
            software: software.clone(),
        }
        .into())
    }
}

impl OpenedSession {
    /// Whether a cluster at level `cluster` withholds this answer for now from a gateway that
    /// supports level `gateway`. Such a gateway would cache writes while the previous owner can
    /// still complete a flush without a replica (R9).
    #[doc(hidden)]
    pub fn is_too_early(&self, cluster: FeatureLevel, gateway: FeatureLevel) -> bool {
        let must_wait =
            cluster >= FeatureLevel::SKIPPED_FLUSHES && gateway < FeatureLevel::SKIPPED_FLUSHES;
        must_wait && self.old_lease_ms > 0 && !mutant::is(Mutant::OldGatewayInLease)
    }
}

impl ClusterStatus {
    /// Each member's name and, if the member is up and has reported it, its software. A member that
    /// is down may have been rolled back since its last report.
    pub fn confirmed_software(&self) -> impl Iterator<Item = (&str, Option<&Software>)> {
        self.view.members.iter().map(|member| {
            let up = self
                .members
                .iter()
                .find(|known| known.id == member.id && known.up);
            (
                member.name.as_str(),
                up.and_then(|known| known.software.as_ref()),
            )
        })
    }
}

/// Checks that every member is known to support `level`.
///
/// # Errors
/// A refusal that names each member that is too old or whose software is unconfirmed.
#[doc(hidden)]
pub fn check_raise<'a>(
    level: FeatureLevel,
    members: impl IntoIterator<Item = (&'a str, Option<&'a Software>)>,
) -> Result<(), Refused> {
    let members: Vec<_> = members
        .into_iter()
        .filter(|(_, software)| software.is_none_or(|software| software.level < level))
        .map(|(name, software)| (name.to_owned(), software.cloned()))
        .collect();
    if members.is_empty() {
        return Ok(());
    }
    Err(TooOld::Members { level, members }.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_level_is_the_base_level_and_a_huge_one_is_unsupported() {
        assert_eq!(FeatureLevel::from_wire(0), FeatureLevel::BASE);
        assert_eq!(FeatureLevel::from_wire(2), FeatureLevel(2));
        assert!(!FeatureLevel::from_wire(257).is_supported());
    }

    #[test]
    fn only_old_and_unconfirmed_members_are_named() {
        let old = Software::unreported();
        let new = Software::current();
        let members = [("a", Some(&new)), ("b", Some(&old)), ("c", None)];
        assert_eq!(
            check_members(FeatureLevel(2), members)
                .unwrap_err()
                .to_string(),
            "cannot raise the feature level to 2: b runs 0.1.0 (level 1); \
             the version of c cannot be confirmed because it does not answer"
        );
        assert_eq!(check_members(FeatureLevel(2), [("a", Some(&new))]), Ok(()));
    }
}
