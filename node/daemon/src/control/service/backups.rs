//! The `Backups` gRPC service.

use proto_grpc::pb::backups_server::Backups;

use super::*;

#[tonic::async_trait]
impl Backups for Services {
    async fn change(&self, rpc: Rpc<pb::BackupChangeRequest>) -> Answer<pb::Done> {
        let message = rpc.into_inner();
        let change = proto_cluster::json::from_document("change", &message.change).map_err(bad)?;
        if let BackupRequest::Submit {
            task: JobTask::Restore { spec, .. },
            ..
        } = &change
        {
            check_new_name(&spec.name)?;
        }
        revision(
            self.ask(Request::Backup(
                message.request.try_into().map_err(bad)?,
                change,
            ))
            .await?,
        )
    }

    async fn report(&self, rpc: Rpc<pb::JobReportRequest>) -> Answer<pb::Done> {
        let report: JobReport =
            proto_cluster::json::from_document("report", &rpc.get_ref().report).map_err(bad)?;
        self.bind_gateway(&rpc, &report.gateway)?;
        let id = rpc.into_inner().request.try_into().map_err(bad)?;
        let request = match report.step {
            JobStep::Grow { volume, size } => {
                Request::Lead(id, self.plan_growth(&report, volume, size).await?)
            }
            _ => Request::JobReport(id, report),
        };
        revision(self.ask(request).await?)
    }
}

impl Services {
    /// A follower may resize its own standby.
    async fn plan_growth(
        &self,
        report: &JobReport,
        volume: VolumeId,
        size: u64,
    ) -> Result<Command, Status> {
        let status = match self.ask(Request::Status).await? {
            Reply::Status(status) => status,
            other => return Err(unexpected(&other)),
        };
        let is_own =
            |job: &BackupJob| job.id == report.job && job.gateway.as_ref() == Some(&report.gateway);
        if !status.view.backups.writer_of(volume).is_some_and(is_own) {
            return Err(to_status(Malformed::ReportOfOtherVolume));
        }
        // A follower repeats its request for ever, so it has the same limit as a provisioner.
        let if_full = match status.view.volume(volume) {
            Some(standby) if standby.resize.is_out_of_attempts(size) => IfFull::Refuse,
            _ => IfFull::Move,
        };
        self.plan_resize(&status, volume, size, if_full, None).await
    }
}

fn revision(reply: Reply) -> Answer<pb::Done> {
    match reply {
        Reply::Done(revision) | Reply::Volume(_, revision) => {
            Ok(Response::new(pb::Done { revision }))
        }
        other => Err(unexpected(&other)),
    }
}
