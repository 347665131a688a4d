//! Measures a node's pools, and says what is wrong with them and with their replicas.

use std::collections::BTreeSet;
use std::time::Duration;

use node_store::data::plane::Need;
use node_store::data::pool::diagnosis;
use node_store::lvm::health::PoolReport;
use node_store::replica::FileKind;
use node_store::store::FileProblem;
use proto_base::pool::{FILE_KIND, LVM_KIND};
use proto_cluster::cluster::{PoolDetail, Reason};

use super::guard::need;
use super::{Replicas, supports_lvm};
use crate::daemon::agent::PoolUsage;
use crate::daemon::agent::ReplicaAssignment;

/// An I/O error explains an eviction for this long. Gateways retry a failing replica at least twice
/// in that time.
const ERROR_AGE: Duration = Duration::from_secs(90);

impl Replicas {
    pub(super) async fn usage(&self) -> Vec<PoolUsage> {
        let assigned = self.assigned();
        let mut pools = Vec::new();
        for stat in self.plane.pool_usage().await {
            let placed = assigned
                .iter()
                .filter(|replica| replica.pool == stat.name)
                .map(|replica| replica.size)
                .sum();
            let (path, detail) = match self.plane.directory(&stat.name) {
                Some(pool) => (
                    pool.path().display().to_string(),
                    pool.clone().examine(stat.clone(), placed).await,
                ),
                None => (String::new(), PoolDetail::default()),
            };
            let name = stat.name;
            let kind = FILE_KIND.to_owned();
            pools.push(PoolUsage {
                name,
                kind,
                path,
                capacity: stat.capacity,
                free: stat.free,
                detail,
            });
        }
        self.log_new_findings(&pools);
        for pool in self.plane.lvm_pools() {
            let settings = pool.settings();
            let reports = if supports_lvm(&self.view()) {
                pool.describe(|| self.placed()).await
            } else {
                vec![PoolReport::unusable(
                    &settings.name,
                    &settings.target,
                    "needs `cluster finish-upgrade`",
                )]
            };
            pools.extend(reports.into_iter().map(
                |PoolReport {
                     name,
                     path,
                     capacity,
                     free,
                     detail,
                 }| PoolUsage {
                    name,
                    kind: LVM_KIND.to_owned(),
                    path,
                    capacity,
                    free,
                    detail,
                },
            ));
        }
        let assigned = self.assigned();
        self.failures().retain(|replica, _| {
            assigned
                .iter()
                .any(|assignment| assignment.replica == *replica)
        });
        for pool in pools.iter_mut() {
            self.add_replica_problems(pool, &assigned);
        }
        self.add_conversion_notes(&mut pools, &assigned);
        self.measure_space(&mut pools).await;
        pools
    }

    fn add_replica_problems(&self, pool: &mut PoolUsage, assigned: &[ReplicaAssignment]) {
        let here = || {
            assigned
                .iter()
                .filter(|assignment| assignment.pool == pool.name)
        };
        let mut failures: Vec<Reason> = here()
            .filter_map(|placed| self.failures().get(&placed.replica).cloned())
            .collect();
        let detail = &mut pool.detail;
        match &failures[..] {
            _ if pool.kind == LVM_KIND => {}
            // A problem of the whole directory explains its replicas' failures.
            _ if detail.closed && !detail.problems.is_empty() => failures.clear(),
            [first, _, ..] => {
                let cause = format!(
                    "{} replicas fail; the first: {}",
                    failures.len(),
                    first.cause
                );
                failures = vec![Reason {
                    cause,
                    ..first.clone()
                }];
            }
            _ => {}
        }
        failures.extend(here().find_map(|placed| self.unrescued().get(&placed.replica).cloned()));
        for failure in failures {
            detail.add_problem(failure);
        }
        if detail.problems.is_empty() {
            let view = self.view();
            let error =
                self.plane
                    .open_files(&pool.name)
                    .into_iter()
                    .find_map(|(replica, files)| {
                        let errno = files.recent_error(ERROR_AGE)?;
                        let placed = here().find(|placed| placed.replica == replica)?;
                        (need(&view, placed) == Need::Evicted).then(|| FileProblem::Io {
                            path: files.path(FileKind::Data),
                            source: errno.into(),
                        })
                    });
            if let Some(error) = error {
                detail.add_problem(diagnosis::describe(&error));
            }
        }
    }

    fn log_new_findings(&self, pools: &[PoolUsage]) {
        let of = |pool: &PoolUsage| {
            let findings = pool.detail.problems.iter().chain(&pool.detail.notes);
            findings
                .map(|finding| (pool.name.clone(), finding.clone()))
                .collect::<Vec<_>>()
        };
        let current: BTreeSet<_> = pools.iter().flat_map(of).collect();
        let mut logged = self.logged.lock().expect("not poisoned");
        for (pool, finding) in current.difference(&logged) {
            tracing::warn!(%pool, "{finding}");
        }
        *logged = current;
    }
}
