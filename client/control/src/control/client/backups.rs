//! Requests to the `Backups` service. Each returns the revision, or fails as described at
//! [`ControlError`].

use proto_cluster::json::to_document;
use proto_grpc::pb::backups_client::BackupsClient;

use super::*;

#[doc(hidden)]
impl ControlClient {
    pub fn change_backups<'a>(&'a self, change: &'a BackupRequest) -> Reply<'a, u64> {
        Box::pin(async move {
            let request = Some(self.new_request().await?.into());
            let message = pb::BackupChangeRequest {
                request,
                change: to_document(change),
            };
            let reply = call!(self, BackupsClient::change(message)).await?;
            let revision = reply.revision;
            self.saw(revision);
            Ok(revision)
        })
    }

    pub fn report_job<'a>(&'a self, report: &'a JobReport) -> Reply<'a, u64> {
        Box::pin(async move {
            let request = Some(self.new_request().await?.into());
            let message = pb::JobReportRequest {
                request,
                report: to_document(report),
            };
            let reply = call!(self, BackupsClient::report(message)).await?;
            let revision = reply.revision;
            self.saw(revision);
            Ok(revision)
        })
    }
}
