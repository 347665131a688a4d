//! Checks a provisioner's commands and schedules against its pool quota, its backup quota, its
//! limit on locks and its share of the cluster's counts. Nothing is refused here below
//! [`FeatureLevel::TENANT_LIMITS`].

use proto_base::id::VolumeId;
use proto_cluster::cluster::*;
use proto_cluster::level::FeatureLevel;

use crate::parts::volumes::{MAX_ALL_MIRRORS, MAX_VOLUMES};
use crate::state::access::{AccessCommand, MAX_ALL_ENTRIES};
use crate::state::backups::BackupCommand;
use crate::state::healing::HealingCommand;
use crate::state::resize::ResizeCommand;
use crate::state::snapshots::{SnapshotCommand, Stamp};
use crate::{Command, Metadata};

/// A count that the whole cluster shares, and that volumes use up.
#[derive(Clone, Copy)]
enum Count {
    Volumes,
    Mirrors,
    Snapshots,
    LabelBytes,
    AccessEntries,
    NfsShares,
}

/// A limit of the whole cluster.
struct Limit {
    of: SharedCount,
    total: usize,
}

const JOBS: Limit = Limit {
    of: SharedCount::Jobs,
    total: MAX_ACTIVE_JOBS,
};

impl Count {
    fn limit(self) -> Limit {
        let (of, total) = match self {
            Self::Volumes => (SharedCount::Volumes, MAX_VOLUMES),
            Self::Mirrors => (SharedCount::Mirrors, MAX_ALL_MIRRORS),
            Self::Snapshots => (SharedCount::Snapshots, MAX_CLUSTER_SNAPSHOTS),
            Self::LabelBytes => (SharedCount::LabelBytes, MAX_CLUSTER_SNAPSHOT_LABEL_BYTES),
            Self::AccessEntries => (SharedCount::AccessEntries, MAX_ALL_ENTRIES),
            Self::NfsShares => (SharedCount::NfsShares, SHARE_PORTS.len()),
        };
        Limit { of, total }
    }
}

impl Metadata {
    pub(super) fn has_tenant_limits(&self) -> bool {
        self.feature_level >= FeatureLevel::TENANT_LIMITS
    }

    /// Checks a command whose volumes the token owns.
    pub(super) fn check_limits(&self, token: &ApiToken, command: &Command) -> Result<(), Refused> {
        if !self.has_tenant_limits() {
            return Ok(());
        }
        match command {
            // A repeated request must learn that the volume exists.
            Command::CreateVolume { spec, mirrors, .. }
            | Command::Snapshots(SnapshotCommand::Clone { spec, mirrors, .. })
                if !self.volumes.has_name(&spec.name) =>
            {
                self.check_count(token, Count::Volumes, 1)?;
                self.check_count(token, Count::Mirrors, mirrors.len())?;
                let is_share = spec.options.share.is_some()
                    || matches!(command, Command::Snapshots(SnapshotCommand::Clone { options, .. })
                        if options.share.is_shared == Some(true));
                self.check_count(token, Count::NfsShares, is_share.into())?;
                let copy = mirrors
                    .iter()
                    .map(|mirror| replica_charge(mirror.size))
                    .fold(0, u64::saturating_add);
                self.check_pool_quota(token, copy.saturating_mul(spec.replicas.into()))
            }
            Command::Resize(ResizeCommand::Want { volume, size, .. })
                if self
                    .volumes
                    .get(volume)
                    .is_some_and(|it| it.resize.is_out_of_attempts(*size)) =>
            {
                Err(Conflict::ResizeAttemptsUsed {
                    volume: self.volumes[volume].name.clone(),
                    attempts: VolumeResize::MAX_ATTEMPTS,
                }
                .into())
            }
            Command::Resize(
                ResizeCommand::Request { volume, size, .. }
                | ResizeCommand::Want { volume, size, .. },
            ) => self.check_growth(token, &[*volume], &|volume| {
                volume.resize.target = (*size > volume.size).then_some(*size);
            }),
            Command::Healing(HealingCommand::SetRedundancy {
                volume,
                replicas: Some(replicas),
                ..
            }) => self.check_growth(token, &[*volume], &|volume| volume.replicas = *replicas),
            Command::Access(
                AccessCommand::Allow { volume, entry } | AccessCommand::AllowSole { volume, entry },
            ) => {
                let mut entries = self
                    .volumes
                    .get(volume)
                    .into_iter()
                    .flat_map(|volume| &volume.access.entries);
                let is_new = entries.all(|known| known.initiator != entry.initiator);
                self.check_count(token, Count::AccessEntries, is_new.into())
            }
            Command::Snapshots(SnapshotCommand::Change { request, now, .. }) => {
                self.check_snapshot_request(token, request, *now)
            }
            Command::Backups(BackupCommand::Change {
                request: BackupRequest::SetSchedule { volumes, .. },
                ..
            }) => self.refuse_rules(
                volumes
                    .iter()
                    .find(|volume| token.tenancy.has_admin_backups(**volume)),
            ),
            _ => Ok(()),
        }
    }

    fn check_snapshot_request(
        &self,
        token: &ApiToken,
        request: &SnapshotRequest,
        now: Stamp,
    ) -> Result<(), Refused> {
        match request {
            SnapshotRequest::Create(spec) => {
                spec.keep_until_unix_ms.map_or(Ok(()), |until_unix_ms| {
                    check_lock(token, until_unix_ms, now)
                })?;
                self.check_count(
                    token,
                    Count::LabelBytes,
                    spec.volumes.len() * label_bytes(&spec.labels),
                )?;
                self.check_new_layers(token, &spec.volumes)
            }
            SnapshotRequest::Rollback { target, .. } => {
                self.check_new_layers(token, &[target.volume])
            }
            SnapshotRequest::Lock {
                keep_until_unix_ms, ..
            } => {
                check_lock(token, *keep_until_unix_ms, now)?;
                // An admin's snapshots may exceed the pool quota, and a lock would make that
                // permanent.
                let allotted = token
                    .pool_use(self.volumes.iter(), self.first_area())
                    .allotted_bytes;
                let excess = token
                    .pool_quota_bytes(self.volumes.iter())
                    .map_or(0, |quota| allotted.saturating_sub(quota));
                self.check_pool_quota(token, excess)
            }
            SnapshotRequest::SetSchedule {
                volumes,
                schedule: Some(_),
            } => self.refuse_rules(
                volumes
                    .iter()
                    .find(|volume| self.runs_admin_backups(token, **volume)),
            ),
            _ => Ok(()),
        }
    }

    /// Checks a scheduled snapshot of these volumes against their owners' limits. An admin's backup
    /// schedule is exempt, so that a provisioner cannot stop it by using up its own quota.
    #[doc(hidden)]
    pub fn check_scheduled_snapshot(&self, volumes: &[VolumeId]) -> Result<(), Refused> {
        if !self.has_tenant_limits() {
            return Ok(());
        }
        for token in self.api_tokens.iter() {
            let is_charged =
                |id: &VolumeId| token.volumes.contains(id) && !self.runs_admin_backups(token, *id);
            let charged: Vec<VolumeId> = volumes.iter().copied().filter(is_charged).collect();
            self.check_new_layers(token, &charged)?;
        }
        Ok(())
    }

    /// Checks a scheduled backup of these volumes against their owners' limits, unless an admin has
    /// scheduled it.
    pub(crate) fn check_scheduled_backup(&self, volumes: &[VolumeId]) -> Result<(), Refused> {
        if !self.has_tenant_limits() {
            return Ok(());
        }
        for token in self.api_tokens.iter() {
            let is_charged =
                |id: &VolumeId| token.volumes.contains(id) && !token.tenancy.has_admin_backups(*id);
            if !volumes.iter().any(is_charged) {
                continue;
            }
            let own = self
                .backups
                .active_jobs()
                .filter(|job| job.work.volumes().iter().any(is_charged))
                .count();
            check_share(
                token,
                JOBS,
                own + 1,
                self.backups.active_jobs().count() - own,
            )?;
            if let Some(quota) = token
                .backup_quota_bytes()
                .filter(|quota| token.tenancy.backup_bytes() >= *quota)
            {
                return Err(OverLimit::BackupQuota {
                    token: token.name.clone(),
                    quota_bytes: quota,
                }
                .into());
            }
        }
        Ok(())
    }

    /// Whether the rules of the volume's schedule apply to an admin's backups. A job reads the
    /// rules when it runs.
    fn runs_admin_backups(&self, token: &ApiToken, volume: VolumeId) -> bool {
        let is_running = |job: &BackupJob| {
            matches!(
                job.work,
                JobWork::Backup {
                    scheduled: true,
                    ..
                }
            ) && job.work.volumes().contains(&volume)
        };
        token.tenancy.has_admin_backups(volume)
            && (self
                .backups
                .records_of(volume)
                .any(|record| record.schedule.is_some())
                || self.backups.active_jobs().any(is_running))
    }

    fn refuse_rules(&self, protected: Option<&VolumeId>) -> Result<(), Refused> {
        let Some(volume) = protected.and_then(|volume| self.volumes.get(volume)) else {
            return Ok(());
        };
        Err(TokenDenial::BackupRules {
            volume: volume.name.clone(),
        }
        .into())
    }

    fn check_new_layers(&self, token: &ApiToken, volumes: &[VolumeId]) -> Result<(), Refused> {
        self.check_count(token, Count::Snapshots, volumes.len())?;
        self.check_growth(token, volumes, &add_layer)
    }

    /// Checks that the pool quota has room for what `grow` does to each of the volumes.
    fn check_growth(
        &self,
        token: &ApiToken,
        volumes: &[VolumeId],
        grow: &dyn Fn(&mut VolumeInfo),
    ) -> Result<(), Refused> {
        let mut wanted: u64 = 0;
        for volume in volumes.iter().filter_map(|volume| self.volumes.get(volume)) {
            wanted = wanted.saturating_add(token.tenancy.growth(volume, self.first_area(), grow));
        }
        self.check_pool_quota(token, wanted)
    }

    fn check_pool_quota(&self, token: &ApiToken, wanted: u64) -> Result<(), Refused> {
        let Some(quota) = token.pool_quota_bytes(self.volumes.iter()) else {
            return Ok(());
        };
        if wanted == 0 {
            return Ok(());
        }
        let available = quota.saturating_sub(
            token
                .pool_use(self.volumes.iter(), self.first_area())
                .charged_bytes,
        );
        if wanted <= available {
            return Ok(());
        }
        Err(OverLimit::PoolQuota {
            token: token.name.clone(),
            wanted,
            available,
        }
        .into())
    }

    fn first_area(&self) -> u64 {
        first_area_charge(self.pools.iter())
    }

    fn check_count(&self, token: &ApiToken, count: Count, added: usize) -> Result<(), Refused> {
        if added == 0 {
            return Ok(());
        }
        let mut own = added;
        let mut others = 0;
        for volume in self
            .volumes
            .iter()
            .filter(|volume| !volume.lifecycle.reclaimable)
        {
            let holder = if token.volumes.contains(&volume.id) {
                &mut own
            } else {
                &mut others
            };
            *holder += self.held(volume, count);
        }
        check_share(token, count.limit(), own, others)
    }

    /// Keeps the volumes that add to a count of which the cluster has used over seven eighths.
    pub(in crate::state) fn retain_crowding(&self, volumes: &mut Vec<VolumeId>) {
        let mut counts = vec![
            Count::Volumes,
            Count::Mirrors,
            Count::Snapshots,
            Count::LabelBytes,
            Count::AccessEntries,
            Count::NfsShares,
        ];
        counts.retain(|count| {
            let kept = self
                .volumes
                .iter()
                .filter(|volume| volume.state != VolumeState::Deleting);
            kept.map(|volume| self.held(volume, *count)).sum::<usize>()
                > count.limit().total / 8 * 7
        });
        volumes.retain(|id| {
            counts
                .iter()
                .any(|count| self.held(&self.volumes[id], *count) > 0)
        });
    }

    fn held(&self, volume: &VolumeInfo, count: Count) -> usize {
        match count {
            Count::Volumes => 1,
            Count::Mirrors => volume.stripes(),
            Count::Snapshots => volume.snapshots.layers as usize,
            Count::LabelBytes => self.catalogue(volume.id).map_or(0, |catalogue| {
                catalogue
                    .snapshots()
                    .map(|(_, snapshot)| label_bytes(&snapshot.labels))
                    .sum()
            }),
            Count::AccessEntries => volume.access.entries.len(),
            Count::NfsShares => volume.share().is_some().into(),
        }
    }
}

/// Checks that the token may hold `wanted` in all.
fn check_share(
    token: &ApiToken,
    limit: Limit,
    wanted: usize,
    others: usize,
) -> Result<(), Refused> {
    let share = tenant_share(limit.total, others);
    if wanted <= share {
        return Ok(());
    }
    Err(OverLimit::Share {
        token: token.name.clone(),
        of: limit.of,
        share,
    }
    .into())
}

fn check_lock(token: &ApiToken, until_unix_ms: u64, now: Stamp) -> Result<(), Refused> {
    let name = &token.name;
    match token.tenancy.max_lock_ms {
        Some(0) => Err(TokenDenial::Lock {
            token: name.clone(),
        }
        .into()),
        Some(longest_ms) if until_unix_ms.saturating_sub(now.unix_ms) > longest_ms => {
            let latest_unix_ms = now.unix_ms.saturating_add(longest_ms);
            Err(BadValue::LockEndOfToken {
                token: name.clone(),
                latest_unix_ms,
            }
            .into())
        }
        _ => Ok(()),
    }
}
