//! Adds pools to running nodes, and removes them.

mod classes;

use proto_base::id::NodeId;
use proto_cluster::cluster::{
    ClusterStatus, ClusterView, NextStep, Place, Pool, PoolClass, PoolSettings, Reason, ReasonCode,
};
use proto_cluster::level::FeatureLevel;

use super::error::require_level;
use super::membership::{TIMEOUT, failed, removable_member};
use super::trash::check_no_trash;
use super::volumes::DOWN_TIMEOUT;
use super::{Admin, Change, Error, ErrorKind, Operation, Result, state};

/// A request for a new pool.
#[derive(Clone, Debug)]
pub struct AddPool {
    pub node: String,
    /// The default is the first unused `pool-N`.
    pub name: Option<String>,
    pub settings: PoolSettings,
}

/// A pool that its node has opened.
#[derive(Clone, Debug)]
pub struct AddedPool {
    pub name: String,
    pub capacity_bytes: u64,
    /// The reported pool, or the reported disks of a volume group.
    pub parts: Vec<Pool>,
}

impl Admin {
    /// Adds a pool and waits for the node's report. A pool that the node cannot use is removed
    /// again.
    pub fn add_pool(&self, request: AddPool) -> Operation<'_, AddedPool> {
        self.add_pool_of_class(request, PoolClass::Auto)
    }

    /// Like [`Self::add_pool`], but `class` overrides the detected class.
    pub fn add_pool_of_class(
        &self,
        request: AddPool,
        class: PoolClass,
    ) -> Operation<'_, AddedPool> {
        Box::pin(async move {
            let AddPool {
                node,
                name,
                settings,
            } = request;
            let (before, id) = self.wait_up(&node).await?;
            let name = name.unwrap_or_else(|| default_name(&before.view, id, &settings));
            let failed = |error| failed(&format!("adding a pool to {node}"), &error);
            let has_class = class != PoolClass::Auto;
            if has_class {
                require_level(&before.view, FeatureLevel::POOL_CLASSES, "a class")?;
            }
            self.control
                .add_pool(id, &name, settings)
                .await
                .map_err(failed)?;
            if has_class {
                self.control
                    .set_pool_class(id, &name, class)
                    .await
                    .map_err(failed)?;
            }
            let after = self
                .wait_applied(Change::PoolAdded {
                    node: id,
                    pool: &name,
                })
                .await?;
            let added = parts(&after.view, id, &name);
            let capacity_bytes: u64 = added.iter().map(|pool| pool.capacity).sum();
            let is_closed = added
                .iter()
                .all(|pool| pool.detail.as_ref().is_some_and(|detail| detail.closed));
            if (capacity_bytes == 0 || is_closed) && parts(&before.view, id, &name).is_empty() {
                self.control.remove_pool(id, &name).await.map_err(failed)?;
                return Err(unusable(&after.view, &node, &added));
            }
            Ok(AddedPool {
                name,
                capacity_bytes,
                parts: added,
            })
        })
    }

    /// Returns a status in which the node is up, and its id.
    async fn wait_up(&self, node: &str) -> Result<(ClusterStatus, NodeId)> {
        let mut poller = self.poller();
        loop {
            let status = poller.status().await?;
            let id = removable_member(&status.view, node)?.id;
            if state::is_member_up(&status, id) == Some(true) {
                return Ok((status, id));
            }
            if poller.waited() > DOWN_TIMEOUT {
                let error = ErrorKind::Unavailable
                    .error(format!("{node} is down, so it cannot check the pool"));
                return Err(error.step(NextStep::StartNode {
                    node: node.to_owned(),
                }));
            }
        }
    }

    /// Removes a pool that holds no replica. Its directory or volume group is left as it is.
    pub fn remove_pool<'a>(&'a self, node: &'a str, pool: &'a str) -> Operation<'a> {
        Box::pin(async move {
            let view = self.status().await?.view;
            let id = removable_member(&view, node)?.id;
            check_no_trash(
                &view,
                &Place {
                    node: id,
                    pool: Some(pool.to_owned()),
                },
            )?;
            let Err(error) = self.control.remove_pool(id, pool).await else {
                return Ok(());
            };
            Err(failed(&format!("removing pool {pool}"), &error))
        })
    }

    pub(super) async fn wait_pool(&self, node: NodeId, name: &str) -> Result<ClusterStatus> {
        let mut poller = self.poller();
        loop {
            let status = poller.status().await?;
            if !parts(&status.view, node, name).is_empty() {
                return Ok(status);
            }
            if poller.waited() >= TIMEOUT {
                let node = state::name(&status.view, node);
                return Err(ErrorKind::TimedOut
                    .error(format!(
                        "{node} has not reported pool {name} yet; a disk may be hung"
                    ))
                    .next("check again later, or remove the pool")
                    .step(NextStep::ShowNode { node }));
            }
        }
    }
}

fn unusable(view: &ClusterView, node: &str, parts: &[Pool]) -> Error {
    let problem = parts
        .iter()
        .find_map(|pool| pool.detail.as_ref()?.problem_reasons().next());
    let Reason { code, cause, next } = problem.unwrap_or_else(|| {
        Reason::new(
            ReasonCode::PoolFull,
            "its file system is full or promised to other pools",
        )
        .with_next("free some space, or give the pool a capacity")
    });
    let cause = state::with_owners_named(view, cause);
    let kind = match code {
        ReasonCode::PoolFull | ReasonCode::PoolNoInodes => ErrorKind::NoSpace,
        ReasonCode::PoolShared | ReasonCode::PoolLocked => ErrorKind::InUse,
        _ => ErrorKind::Invalid,
    };
    Error {
        next,
        ..kind.error(format!(
            "{node} cannot use the pool, so it was not added: {cause}"
        ))
    }
}

fn parts(view: &ClusterView, node: NodeId, name: &str) -> Vec<Pool> {
    view.pools
        .iter()
        .filter(|pool| pool.node == node && pool.configured_name() == name)
        .cloned()
        .collect()
}

/// A repeated request gets the name of its first attempt.
fn default_name(view: &ClusterView, node: NodeId, settings: &PoolSettings) -> String {
    let changes = || {
        view.membership
            .pool_changes
            .iter()
            .filter(|change| change.node == node)
    };
    if let Some(repeated) = changes().find(|change| change.added.as_ref() == Some(settings)) {
        return repeated.name.clone();
    }
    let is_unused = |name: &String| {
        parts(view, node, name).is_empty() && changes().all(|known| known.name != *name)
    };
    (1..=u16::MAX)
        .map(|n| format!("pool-{n}"))
        .find(is_unused)
        .unwrap_or_default()
}
