//! Verifies repositories, now or on a schedule (B12).

use proto_base::id::VolumeId;
use proto_cluster::cluster::{BackupRequest, JobTask, VerificationPlan};
use proto_cluster::level::FeatureLevel;
use uuid::Uuid;

use super::jobs::check_limit;
use super::{able_gateways, repository};
use crate::admin::{Admin, Error, Operation};

impl Admin {
    /// Starts to check the structure of all of this cluster's backups in a repository, and with
    /// `reads_data` to read them. The job fails if it finds damage.
    pub fn verify_repository<'a>(
        &'a self,
        name: &'a str,
        reads_data: bool,
        limit: Option<u64>,
    ) -> Operation<'a, Uuid> {
        Box::pin(async move {
            check_limit(limit)?;
            able_gateways(
                &self.verification_status("verifying a repository").await?,
                name,
            )?;
            self.submit(name, limit, JobTask::VerifyRepository { reads_data })
                .await
        })
    }

    /// When the cluster verifies its backups in a repository.
    pub fn verification_plan<'a>(&'a self, name: &'a str) -> Operation<'a, VerificationPlan> {
        Box::pin(async move {
            let status = self.verification_status("scheduled verification").await?;
            Ok(repository(&status, name)?.verification.plan)
        })
    }

    /// Replaces that plan. It cancels a running round or drill that the new plan does not have.
    pub fn set_verification<'a>(&'a self, name: &'a str, plan: VerificationPlan) -> Operation<'a> {
        Box::pin(async move {
            plan.check().map_err(Error::usage)?;
            self.verification_plan(name).await?;
            self.change_backups(BackupRequest::SetVerification {
                repository: name.into(),
                plan,
            })
            .await
        })
    }

    /// Records that a drill has found this backup equal to its snapshot, if the cluster's level can
    /// store that.
    pub fn record_drill<'a>(
        &'a self,
        volume: VolumeId,
        repository: &'a str,
        backup: Uuid,
    ) -> Operation<'a> {
        Box::pin(async move {
            let level = self.status().await?.view.feature_level;
            if level < FeatureLevel::BACKUP_VERIFICATION {
                return Ok(());
            }
            self.change_backups(BackupRequest::RecordDrill {
                volume,
                repository: repository.into(),
                backup,
            })
            .await
        })
    }
}
