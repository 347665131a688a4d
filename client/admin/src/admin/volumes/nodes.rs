//! What nodes that are down mean for a new volume: it starts degraded, or it is refused.

use proto_cluster::cluster::*;
use proto_cluster::level::FeatureLevel;

use super::DOWN_TIMEOUT;
use crate::admin::state::is_member_up;
use crate::admin::{Admin, Error, ErrorKind, Result, Warning};

impl Admin {
    /// If `required` is set, a new volume, clone or restore fails instead of starting without some
    /// of its replicas.
    #[must_use]
    pub fn requiring_all_replicas(self, required: bool) -> Self {
        Self {
            requires_all_replicas: required,
            ..self
        }
    }

    /// Refuses the new volume `name` if too few nodes are up, after a short wait for nodes that are
    /// starting.
    pub(in crate::admin) async fn check_nodes_up(
        &self,
        name: &str,
        replicas: u32,
        min_in_sync: u32,
    ) -> Result {
        let mut poller = self.volume_poller(name);
        loop {
            let checked = check_up(
                &poller.status().await?,
                replicas,
                min_in_sync,
                self.requires_all_replicas,
            );
            if checked.is_ok() || poller.waited() > DOWN_TIMEOUT {
                return checked;
            }
        }
    }
}

/// Refuses if the nodes that are down leave too few. The leader refuses a cluster that is too small
/// even with them.
pub(super) fn check_up(
    status: &ClusterStatus,
    replicas: u32,
    min_in_sync: u32,
    requires_all: bool,
) -> Result {
    let all = storage_nodes(status).count();
    let down: Vec<&Member> = storage_nodes(status)
        .filter(|node| is_down(status, node))
        .collect();
    let up = all - down.len();
    let fewest = VolumeInfo::fewest_at_creation(replicas, min_in_sync);
    let may_degrade = status.view.feature_level >= FeatureLevel::DEGRADED_CREATION;
    let needed = if may_degrade && !requires_all {
        fewest
    } else {
        replicas as usize
    };
    if up >= needed || all < needed.max(replicas as usize) {
        return Ok(());
    }
    let error = too_few(format!(
        "{}, which leaves {up} of the {needed} nodes that it needs",
        down_words(&down)
    ));
    if up >= fewest && !requires_all {
        return Err(error.and(&format!(
            " below feature level {}",
            FeatureLevel::DEGRADED_CREATION
        )));
    }
    Err(error)
}

/// The warning for a new volume that lacks replicas, or the error if it `requires_all`.
pub(super) fn check_complete(
    status: &ClusterStatus,
    volume: &VolumeInfo,
    requires_all: bool,
) -> Result<Option<Warning>> {
    let wanted = volume.replicas as usize;
    let weakest = volume
        .mirrors
        .iter()
        .min_by_key(|mirror| mirror.replicas.len());
    let Some(short) =
        weakest.filter(|it| it.replicas.len() < wanted && volume.state == VolumeState::Ready)
    else {
        return Ok(None);
    };
    let is_missing = |node: &&Member| {
        is_down(status, node) && short.replicas.iter().all(|it| it.node != node.id)
    };
    let down: Vec<&Member> = storage_nodes(status).filter(is_missing).collect();
    let mut cause = format!("it has {} of its {wanted} replicas", short.replicas.len());
    if !down.is_empty() {
        cause += &format!(", because {}", down_words(&down));
    }
    if requires_all {
        return Err(too_few(cause));
    }
    Ok(Some(Warning::Degraded {
        volume: volume.name.clone(),
        cause,
    }))
}

fn storage_nodes(status: &ClusterStatus) -> impl Iterator<Item = &Member> {
    status
        .view
        .members
        .iter()
        .filter(|member| status.view.pools.iter().any(|pool| pool.node == member.id))
}

fn is_down(status: &ClusterStatus, node: &Member) -> bool {
    is_member_up(status, node.id) == Some(false)
}

fn down_words(nodes: &[&Member]) -> String {
    let names: Vec<&str> = nodes.iter().map(|node| node.name.as_str()).collect();
    format!(
        "{} {} down",
        names.join(", "),
        if names.len() == 1 { "is" } else { "are" }
    )
}

fn too_few(message: String) -> Error {
    ErrorKind::Unavailable
        .error(message)
        .because(RefusalCode::TooFewNodes)
        .step(NextStep::StartNodes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admin::tests::cluster;

    /// Three storage nodes and a volume on all of them. The nodes after the first `up` are down.
    fn with_nodes_up(up: u64) -> ClusterStatus {
        let mut status = cluster(&[]);
        for id in (1..=3).map(proto_base::id::NodeId) {
            let name = "pool-1".into();
            let kind = "file".into();
            let path = "/pool".into();
            status.view.pools.push(Pool {
                node: id,
                name,
                kind,
                path,
                capacity: 1 << 30,
                free: 1 << 30,
                detail: None,
            });
            status.members.push(MemberStatus {
                id,
                up: id.0 <= up,
                since_unix_ms: None,
                matched: 0,
                software: None,
            });
        }
        status
    }

    #[test]
    fn a_new_volume_needs_two_nodes_and_its_min_in_sync_or_every_replica_on_request() {
        for (up, replicas, min_in_sync, requires_all, is_accepted) in [
            (2, 3, 2, false, true),
            (2, 3, 3, false, false),
            (2, 3, 1, true, false),
            (2, 2, 1, true, true),
            (1, 2, 1, false, false),
            (1, 1, 1, false, true),
            // The leader names the real cause: the cluster is too small.
            (1, 4, 1, false, true),
        ] {
            let checked = check_up(&with_nodes_up(up), replicas, min_in_sync, requires_all);
            assert_eq!(
                checked.is_ok(),
                is_accepted,
                "{up} up, {replicas} replicas, {min_in_sync}, {requires_all}"
            );
        }
    }

    #[test]
    fn a_refusal_during_an_upgrade_names_the_node_and_the_level() {
        let mut status = with_nodes_up(2);
        status.view.feature_level = FeatureLevel::SNAPSHOTS;
        let message = check_up(&status, 3, 1, false).unwrap_err().message;
        assert!(
            message.starts_with("node-3 is down") && message.ends_with("below feature level 5"),
            "{message}"
        );
    }

    #[test]
    fn a_missing_replica_is_a_warning_unless_all_are_required() {
        let status = with_nodes_up(2);
        let mut volume = status.view.volumes[0].clone();
        assert_eq!(check_complete(&status, &volume, true).unwrap(), None);
        volume.mirrors[0].replicas.truncate(2);
        let cause = "it has 2 of its 3 replicas, because node-3 is down".to_owned();
        assert_eq!(
            check_complete(&status, &volume, true).unwrap_err().message,
            cause
        );
        let warning = Warning::Degraded {
            volume: "tank".into(),
            cause,
        };
        assert_eq!(
            check_complete(&status, &volume, false).unwrap(),
            Some(warning)
        );
    }
}
