//! Adds and removes repositories, and asks the gateways that have their keys about them.

use std::collections::BTreeSet;

use proto_cluster::cluster::*;
use proto_cluster::json::{from_document, to_document};
use proto_grpc::pb::repositories_client::RepositoriesClient;
use proto_grpc::pb::{
    FindClusterRequest, ListBackupsRequest, LockBackupRequest, PlanPruningRequest,
    RecordPromotionRequest,
};
use serde::de::DeserializeOwned;

use super::{able_gateways, repository};
use crate::admin::gateways::{Unanswered, channel};
use crate::admin::{Admin, ErrorKind, Operation, Result};

/// The largest answer, which holds about 200,000 backups.
const MAX_REPLY_BYTES: usize = 256 << 20;

pub(super) enum Question<'a> {
    /// All backups, or the one of this name.
    List(Option<&'a str>),
    Promotion(&'a PromotionQuery),
    /// The cluster whose id begins with this.
    Cluster(&'a str),
    Pruning(client_backup::PruneQuery),
    /// Locks the backup until this time.
    Lock(&'a BackupRef, u64),
}

impl Admin {
    /// Records a repository that these gateways have opened, or adds them to its gateways.
    pub fn add_repository<'a>(
        &'a self,
        name: &'a str,
        location: &'a str,
        key_id: Option<String>,
        gateways: BTreeSet<String>,
    ) -> Operation<'a> {
        Box::pin(async move {
            self.backup_status().await?;
            let request = BackupRequest::AddRepository {
                name: name.into(),
                location: location.into(),
                key_id,
                gateways,
            };
            self.change_backups(request)
                .await
                .map_err(|error| error.while_doing(&format!("adding repository {name}")))
        })
    }

    /// Records the location at which these gateways have found a repository. Its other gateways
    /// no longer have it, and its jobs resume there.
    pub fn move_repository<'a>(
        &'a self,
        name: &'a str,
        location: &'a str,
        gateways: BTreeSet<String>,
    ) -> Operation<'a> {
        Box::pin(async move {
            let request = BackupRequest::MoveRepository {
                name: name.into(),
                location: location.into(),
                gateways,
            };
            self.change_backups(request)
                .await
                .map_err(|error| error.while_doing(&format!("moving repository {name}")))
        })
    }

    /// Forgets a repository that nothing uses. Its backups stay in the store, and the gateways
    /// delete its key.
    pub fn remove_repository<'a>(&'a self, name: &'a str) -> Operation<'a> {
        Box::pin(async move {
            repository(&self.backup_status().await?, name)?;
            self.change_backups(BackupRequest::RemoveRepository { name: name.into() })
                .await
        })
    }

    /// The backups of every cluster in a repository.
    pub fn list_backups<'a>(&'a self, repository: &'a str) -> Operation<'a, BackupList> {
        Box::pin(async move {
            let status = self.backup_status().await?;
            let listed = self
                .ask_repository(&status, repository, None, Question::List(None))
                .await?;
            listed.map_err(|failure| {
                crate::admin::Error::from(failure).while_doing(&format!("listing {repository}"))
            })
        })
    }

    /// The answer of the first gateway that gives one, beginning with `preferred`.
    pub(super) async fn ask_repository<T: DeserializeOwned>(
        &self,
        status: &ClusterStatus,
        repository: &str,
        preferred: Option<&str>,
        question: Question<'_>,
    ) -> Result<std::result::Result<T, JobFailure>> {
        let mut names = able_gateways(status, repository)?;
        names.sort_by_key(|name| Some(name.as_str()) != preferred);
        let mut last =
            Err(ErrorKind::Unavailable.error(format!("no gateway has repository {repository}")));
        for name in &names {
            let Some(gateway) = status.view.gateway(name) else {
                continue;
            };
            let bytes = match self.ask_gateway(gateway, repository, &question).await {
                Ok(bytes) => bytes,
                Err(unanswered) => {
                    if last.is_err() {
                        last = Err(unanswered.error(gateway));
                    }
                    continue;
                }
            };
            let answer = from_document::<std::result::Result<T, JobFailure>>("result", &bytes);
            match answer
                .map_err(|bad| ErrorKind::Failed.error(format!("bad answer from {name}: {bad}")))?
            {
                // Another gateway may have a route to the store, or newer credentials.
                Err(failure)
                    if matches!(
                        failure.kind,
                        FailureKind::Unavailable | FailureKind::Denied | FailureKind::Failed
                    ) =>
                {
                    last = Ok(failure);
                }
                answer => return Ok(answer),
            }
        }
        last.map(Err)
    }

    async fn ask_gateway(
        &self,
        gateway: &GatewayInfo,
        repository: &str,
        question: &Question<'_>,
    ) -> std::result::Result<Vec<u8>, Unanswered> {
        let channel = channel(
            self.control.tls(),
            Some(gateway.name.clone()),
            &gateway.control_addr,
        )
        .await;
        let channel = channel.map_err(|error| Unanswered::of_connection(&error))?;
        let mut service =
            RepositoriesClient::new(channel).max_decoding_message_size(MAX_REPLY_BYTES);
        let reply = match question {
            Question::List(name) => {
                service
                    .list_backups(ListBackupsRequest {
                        repository: repository.into(),
                        name: name.map(Into::into),
                    })
                    .await
            }
            Question::Cluster(id) => {
                service
                    .find_cluster(FindClusterRequest {
                        repository: repository.into(),
                        id: (*id).to_owned(),
                    })
                    .await
            }
            Question::Pruning(query) => {
                let request = PlanPruningRequest {
                    repository: repository.into(),
                    query: to_document(query),
                };
                service.plan_pruning(request).await
            }
            Question::Lock(backup, until_unix_ms) => {
                let repository = repository.to_owned();
                let backup = to_document(backup);
                service
                    .lock_backup(LockBackupRequest {
                        repository,
                        backup,
                        keep_until_unix_ms: *until_unix_ms,
                    })
                    .await
            }
            Question::Promotion(query) => {
                service
                    .record_promotion(RecordPromotionRequest {
                        query: to_document(query),
                    })
                    .await
            }
        };
        Ok(reply
            .map_err(|status| Unanswered::of_call(&status))?
            .into_inner()
            .result)
    }
}
