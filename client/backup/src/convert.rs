//! Converts between the types of a repository and those of the cluster.

use proto_base::id::{ClusterId, VolumeId};
use proto_cluster::cluster::*;

use crate::{Backup, BackupId, Error, Listing, NotPromotable, SnapshotRecord, VolumeRecord};

pub fn failure(error: &Error) -> JobFailure {
    let kind = match error {
        _ if error.is_transient() => FailureKind::Unavailable,
        _ if error.is_damage() => FailureKind::Damaged,
        Error::PruningBlocked { .. } => FailureKind::Damaged,
        Error::NoCredentials(_) | Error::Denied(_) | Error::ClockSkew => FailureKind::Denied,
        Error::KeyNeeded | Error::WrongKey | Error::KeyUnexpected => FailureKind::Denied,
        Error::Full(_) => FailureKind::NoSpace,
        Error::NoBucket(_)
        | Error::NoRepository(_)
        | Error::Vanished { .. }
        | Error::UnknownBackup(_) => FailureKind::NotFound,
        Error::NewerFormat(_) => FailureKind::NeedsUpgrade,
        Error::Promoted { .. } => FailureKind::Promoted,
        Error::NotPromotable(NotPromotable::Behind | NotPromotable::Empty) => FailureKind::Behind,
        Error::NotPromotable(NotPromotable::NotDemoted | NotPromotable::Taken { .. }) => {
            FailureKind::NotDemoted
        }
        _ => FailureKind::Failed,
    };
    JobFailure {
        kind,
        message: error.to_string(),
    }
}

/// The volume at position `index` of a backup.
pub fn listed(backup: &Backup, index: usize) -> ListedBackup {
    let record = &backup.volumes[index];
    ListedBackup {
        backup: BackupRef {
            cluster: backup.cluster,
            id: backup.id.0,
            index,
            name: backup.name(index),
        },
        volume: record.id,
        lineage: Lineage {
            first: record.lineage,
            promotion: record.promotion,
        },
        spec: record.spec.clone(),
        snapshot: record.snapshot.name.clone(),
        layer: record.snapshot.layer,
        unix_ms: record.snapshot.unix_ms,
        stored_bytes: backup.stored_bytes,
        group_size: backup.volumes.len(),
        scheduled: backup.scheduled,
        is_final: backup.is_final,
    }
}

/// A backup whose marker is damaged.
pub fn unreadable((cluster, id): (ClusterId, BackupId)) -> BackupRef {
    BackupRef {
        cluster,
        id: id.0,
        index: 0,
        name: short_id(id.0),
    }
}

/// Every volume of every backup. A listing has no locks.
pub fn backup_list(listing: &Listing) -> BackupList {
    let backups = listing
        .volumes()
        .map(|(backup, index, _)| listed(backup, index))
        .collect();
    let unreadable = listing.unreadable.iter().copied().map(unreadable).collect();
    BackupList {
        backups,
        unreadable,
        ..BackupList::default()
    }
}

/// What a backup records about a volume. Like a clone, it has nothing about hosts.
pub fn record(view: &ClusterView, volume: &VolumeInfo, snapshot: &HeldSnapshot) -> VolumeRecord {
    let lineage = view.backups.lineage(volume.id);
    let mut spec = volume.inherited_spec(snapshot.size);
    // The cluster that restores the backup may have other pools.
    spec.options.class = Default::default();
    let snapshot = SnapshotRecord {
        name: snapshot.name.clone(),
        layer: snapshot.layer,
        unix_ms: snapshot.unix_ms,
    };
    VolumeRecord {
        id: volume.id,
        lineage: lineage.first,
        promotion: lineage.promotion,
        owner: view.owner_token(volume.id).map(str::to_owned),
        spec,
        snapshot,
    }
}

/// The lineage of each member of a group.
pub fn lineages(backups: &Backups, standby: &Standby) -> Vec<VolumeId> {
    standby
        .members
        .iter()
        .map(|member| backups.lineage(member.volume).first)
        .collect()
}

pub fn group(standby: &Standby, lineages: &[VolumeId]) -> Vec<crate::Standby> {
    let applied = |it: &AppliedBackup| crate::Applied {
        backup: BackupId(it.backup.id),
        promotion: it.promotion,
        primary: it.primary.0,
        layer: it.primary.1,
        is_final: it.is_final,
    };
    let member = |(member, lineage): (&StandbyVolume, &VolumeId)| crate::Standby {
        volume: member.volume,
        lineage: *lineage,
        applied: member.applied.as_ref().map(applied),
    };
    standby.members.iter().zip(lineages).map(member).collect()
}
