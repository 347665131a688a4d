//! Tells the user which volumes the cluster has purged from the trash to make room for a command.
//!
//! The leader purges at several points of an operation, so the trash is compared before and after.

use std::path::Path;
use std::time::Duration;

use proto_cluster::cluster::{ClusterStatus, ClusterView, trash_among};
use serde_json::json;

use crate::config::Cluster;
use crate::failure::Outcome;
use crate::{output, render};

/// A cluster without a quorum delays the command by this much.
const STATUS_TIMEOUT: Duration = Duration::from_secs(3);

/// The commands that may need room.
const COMMANDS: &[&str] = &[
    "backup-volume",
    "clone-volume",
    "create-share",
    "create-snapshot",
    "create-volume",
    "demote-volume",
    "drain-node",
    "drain-pool",
    "flatten-volume",
    "follow-volume",
    "import-image",
    "move-replica",
    "promote-volume",
    "rebalance",
    "replace-node",
    "resize-volume",
    "restore-volume",
    "rollback-volume",
    "set-volume",
    "upgrade-volume",
];

pub(crate) fn may_purge(command: &str) -> bool {
    COMMANDS.contains(&command)
}

/// Runs the command, and names the purged volumes even if it fails.
pub(crate) async fn reporting(
    config: Option<&Path>,
    command: impl Future<Output = Outcome>,
) -> Outcome {
    let before = status(config)
        .await
        .filter(|it| !trash_among(&it.view.volumes).is_empty());
    let outcome = command.await;
    let Some(before) = before else {
        return outcome;
    };
    let Some(after) = status(config).await else {
        render::aside(
            "warning: the cluster does not say whether it has purged the trash; see `cluster events`",
        );
        return outcome;
    };
    let names = purged_early(&before.view, &after);
    if !names.is_empty() {
        render::aside(format!(
            "warning: purged from the trash while this command needed room: {}",
            names.join(", ")
        ));
        output::extend_result("purged_from_trash", json!(names));
    }
    outcome
}

/// The command itself reports a cluster that cannot be reached.
async fn status(config: Option<&Path>) -> Option<ClusterStatus> {
    let cluster = Cluster::with_patience(config, STATUS_TIMEOUT).ok()?;
    cluster.status(false).await.ok()
}

fn purged_early<'a>(before: &'a ClusterView, after: &ClusterStatus) -> Vec<&'a str> {
    let mut names = Vec::new();
    for (volume, entry) in trash_among(&before.volumes) {
        let left = after.view.volume(volume.id);
        let is_gone = left.is_none_or(|it| it.is_deleted() && it.lifecycle.trash.is_none());
        let is_early = left.map_or(after.now_unix_ms < entry.until_unix_ms(), |it| {
            it.lifecycle.evicted
        });
        if is_gone && is_early {
            names.push(entry.name.as_str());
        }
    }
    names
}

#[cfg(test)]
mod tests {
    #[test]
    fn every_listed_command_exists() {
        let root = crate::command();
        for name in super::COMMANDS {
            assert!(root.find_subcommand(name).is_some(), "{name}");
        }
    }
}
