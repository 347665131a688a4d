//! The `Repositories` gRPC service, through which commands reach a repository without having its
//! key.

use std::sync::Arc;
use std::time::Duration;

use client_backup::{BackupId, Error, NotPromotable, PrunePlan, PruneQuery, convert};
use proto_cluster::cluster::{BackupList, BackupRef, JobWork, PromotionQuery};
use proto_cluster::json::{from_document, to_document};
use proto_grpc::pb::repositories_server::{Repositories, RepositoriesServer};
use proto_grpc::pb::{
    FindClusterRequest, ListBackupsRequest, LockBackupRequest, PlanPruningRequest,
    RecordPromotionRequest, RepositoryReply,
};
use serde::Serialize;
use tonic::{Request, Response, Status};

use super::{BackupHost, decide, retention};

/// How long a question may take. A first listing reads every marker.
const LIST_TIMEOUT: Duration = Duration::from_secs(120);
/// A dry run reads every backup's tree.
const PLAN_TIMEOUT: Duration = Duration::from_secs(1800);
/// A forced promotion goes on without the repository after this time.
const PROMOTION_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) struct Service(Arc<BackupHost>);

impl Service {
    pub(crate) fn server(host: Arc<BackupHost>) -> RepositoriesServer<Self> {
        RepositoriesServer::new(Self(host))
    }

    async fn list(&self, request: ListBackupsRequest) -> Result<BackupList, Error> {
        let repository = self.0.repositories.open(&request.repository).await?;
        let views = self.0.views.get();
        let known = views.map(|views| decide::known_backups(&views.borrow(), &request.repository));
        let listing = repository.list_with(&known.unwrap_or_default()).await?;
        let locks = repository.locks().await?;
        let Some(name) = request.name else {
            return Ok(BackupList {
                locks,
                ..convert::backup_list(&listing)
            });
        };
        if let Ok((backup, index)) = listing.find(&name)
            && !listing.is_deleted(backup.cluster, backup.id)
        {
            return Ok(BackupList {
                backups: vec![convert::listed(&backup, index)],
                unreadable: Vec::new(),
                locks,
                namesakes: listing.namesakes(&backup, index),
            });
        }
        // Only `delete-backup` accepts this answer. It can thus remove a lost reader's hold on a
        // deleted backup (B5).
        let (cluster, id) = listing.find_id(&name)?;
        if listing.is_deleted(cluster, id) {
            repository.check_held(cluster, id).await?;
        }
        Ok(BackupList {
            unreadable: vec![convert::unreadable((cluster, id))],
            locks,
            ..BackupList::default()
        })
    }

    async fn plan(&self, name: &str, query: PruneQuery) -> Result<PrunePlan, Error> {
        let view = self
            .0
            .control
            .status(false)
            .await
            .map_err(Error::transient)?
            .view;
        let backups = view
            .backups
            .active_jobs()
            .filter(|job| matches!(job.work, JobWork::Backup { .. }));
        let running = backups.map(|job| BackupId(job.id)).collect();
        let holds = decide::holds(&view)
            .into_iter()
            .map(|hold| (BackupId(hold.backup), hold.holder))
            .collect();
        let repository = self.0.repositories.open(name).await?;
        let mut expired = Vec::new();
        if query.delete.is_none() && query.cluster == view.id {
            retention::check_markers(&view, name, &repository).await?;
            let listing = repository.list().await?;
            expired = retention::expired(
                &view,
                &self.0.repositories,
                (name, &repository),
                &listing,
                None,
            )
            .await?;
        }
        repository
            .plan_pruning(query, expired, running, holds)
            .await
    }

    async fn promote(&self, query: PromotionQuery) -> Result<u64, Error> {
        let cluster = self
            .0
            .views
            .get()
            .ok_or_else(|| Error::transient("the gateway is starting"))?
            .borrow()
            .id;
        self.0.repository_asked.send_replace(());
        let repository = self.0.repositories.open(&query.standby.repository).await?;
        let group = convert::group(&query.standby, &query.lineages);
        if query.force
            && query.must_be_current
            && repository.list().await?.next_for(&group).is_some()
        {
            return Err(NotPromotable::Behind.into());
        }
        repository.promote(cluster, &group, query.force).await
    }
}

async fn reply<T: Serialize>(
    limit: Duration,
    answer: impl Future<Output = Result<T, Error>>,
) -> Response<RepositoryReply> {
    let timed_out = |_| {
        Err(Error::Unavailable(format!(
            "no answer within {} s",
            limit.as_secs()
        )))
    };
    let result = tokio::time::timeout(limit, answer)
        .await
        .unwrap_or_else(timed_out);
    Response::new(RepositoryReply {
        result: to_document(&result.map_err(|error| convert::failure(&error))),
    })
}

#[tonic::async_trait]
impl Repositories for Service {
    async fn list_backups(
        &self,
        request: Request<ListBackupsRequest>,
    ) -> Result<Response<RepositoryReply>, Status> {
        Ok(reply(LIST_TIMEOUT, self.list(request.into_inner())).await)
    }

    async fn find_cluster(
        &self,
        request: Request<FindClusterRequest>,
    ) -> Result<Response<RepositoryReply>, Status> {
        let FindClusterRequest { repository, id } = request.into_inner();
        let found = async {
            let repository = self.0.repositories.open(&repository).await?;
            repository.find_cluster(&id).await
        };
        Ok(reply(LIST_TIMEOUT, found).await)
    }

    async fn plan_pruning(
        &self,
        request: Request<PlanPruningRequest>,
    ) -> Result<Response<RepositoryReply>, Status> {
        let request = request.into_inner();
        let query = from_document("query", &request.query)
            .map_err(|bad| Status::invalid_argument(bad.to_string()))?;
        Ok(reply(PLAN_TIMEOUT, self.plan(&request.repository, query)).await)
    }

    async fn lock_backup(
        &self,
        request: Request<LockBackupRequest>,
    ) -> Result<Response<RepositoryReply>, Status> {
        let request = request.into_inner();
        let backup: BackupRef = from_document("backup", &request.backup)
            .map_err(|bad| Status::invalid_argument(bad.to_string()))?;
        let locked = async {
            let repository = self.0.repositories.open(&request.repository).await?;
            repository
                .lock(
                    backup.cluster,
                    BackupId(backup.id),
                    request.keep_until_unix_ms,
                )
                .await
        };
        Ok(reply(LIST_TIMEOUT, locked).await)
    }

    async fn record_promotion(
        &self,
        request: Request<RecordPromotionRequest>,
    ) -> Result<Response<RepositoryReply>, Status> {
        let query = from_document("query", &request.get_ref().query);
        let query = query.map_err(|bad| Status::invalid_argument(bad.to_string()))?;
        Ok(reply(PROMOTION_TIMEOUT, self.promote(query)).await)
    }
}
