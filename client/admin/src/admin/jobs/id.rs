//! A job's id names its subject, so every command and every server gives it the same id.

use std::fmt;

use proto_cluster::cluster::{
    Cause, ClusterStatus, ClusterView, Goal, MirrorInfo, VolumeInfo, VolumeState,
    gateway_of_job_client, short_id,
};

use crate::admin::state;

/// What a job works on. It is written `KIND:NAME`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum JobId {
    Drain {
        node: String,
        pool: Option<String>,
    },
    Rebalance,
    Move(String),
    Replicas(String),
    Resize(String),
    Flatten(String),
    /// An import that is writing to the volume, or has left it incomplete.
    Import(String),
    /// A switch to TLS that has begun.
    EnableTls,
    /// A job on a backup repository, by the first digits of its id.
    Repository(String),
}

impl JobId {
    /// Reads the form that `Display` writes.
    pub fn parse(text: &str) -> Option<Self> {
        Some(match text.split(':').collect::<Vec<_>>()[..] {
            ["drain", node] => Self::Drain {
                node: node.into(),
                pool: None,
            },
            ["drain", node, pool] => Self::Drain {
                node: node.into(),
                pool: Some(pool.into()),
            },
            ["rebalance"] => Self::Rebalance,
            ["move", volume] => Self::Move(volume.into()),
            ["replicas", volume] => Self::Replicas(volume.into()),
            ["resize", volume] => Self::Resize(volume.into()),
            ["flatten", volume] => Self::Flatten(volume.into()),
            ["import", volume] => Self::Import(volume.into()),
            ["enable-tls"] => Self::EnableTls,
            ["backup", id] => Self::Repository(id.into()),
            _ => return None,
        })
    }

    /// The jobs that the cluster has now, sorted.
    pub fn all(status: &ClusterStatus) -> Vec<Self> {
        let view = &status.view;
        let mut ids: Vec<Self> = view
            .healing
            .jobs
            .iter()
            .filter_map(|job| Self::of_goal(view, &job.goal))
            .collect();
        for volume in view.volumes.iter().filter(|volume| !volume.is_deleted()) {
            if volume.snapshots.is_flattening() {
                ids.push(Self::Flatten(volume.name.clone()));
            }
            if volume
                .mirrors
                .iter()
                .any(|mirror| is_changing_count(volume, mirror))
            {
                ids.push(Self::Replicas(volume.name.clone()));
            }
            if volume.resize.requested().is_some() {
                ids.push(Self::Resize(volume.name.clone()));
            }
            if has_import(view, volume) {
                ids.push(Self::Import(volume.name.clone()));
            }
        }
        if is_enabling_tls(view) {
            ids.push(Self::EnableTls);
        }
        ids.extend(
            view.backups
                .active_jobs()
                .map(|job| Self::Repository(short_id(job.id))),
        );
        ids.sort();
        ids.dedup();
        ids
    }

    pub(super) fn of_goal(view: &ClusterView, goal: &Goal) -> Option<Self> {
        Some(match goal {
            Goal::Drain { from, .. } => Self::Drain {
                node: state::name(view, from.node),
                pool: from.pool.clone(),
            },
            Goal::Rebalance => Self::Rebalance,
            Goal::Move { replica, .. } => {
                let has_it = |volume: &&VolumeInfo| {
                    volume
                        .mirrors
                        .iter()
                        .any(|it| it.replica(*replica).is_some())
                };
                Self::Move(
                    view.volumes
                        .iter()
                        .filter(|it| it.state == VolumeState::Ready)
                        .find(has_it)?
                        .name
                        .clone(),
                )
            }
        })
    }

    /// The volume that the id names.
    pub fn volume(&self) -> Option<&str> {
        match self {
            Self::Move(volume)
            | Self::Replicas(volume)
            | Self::Resize(volume)
            | Self::Flatten(volume)
            | Self::Import(volume) => Some(volume),
            Self::Drain { .. } | Self::Rebalance | Self::EnableTls | Self::Repository(_) => None,
        }
    }

    pub(super) fn kind(&self) -> &'static str {
        match self {
            Self::Drain { .. } => "drain",
            Self::Rebalance => "rebalance",
            Self::Move(_) => "move",
            Self::Replicas(_) => "replicas",
            Self::Resize(_) => "resize",
            Self::Flatten(_) => "flatten",
            Self::Import(_) => "import",
            Self::EnableTls => "enable-tls",
            Self::Repository(_) => "backup",
        }
    }

    pub(super) fn title(&self) -> String {
        match self {
            Self::Drain { node, pool: None } => format!("drain of {node}"),
            Self::Drain {
                node,
                pool: Some(pool),
            } => format!("drain of {node}/{pool}"),
            Self::Rebalance => "rebalance".to_owned(),
            Self::Move(volume) => format!("move of volume {volume}"),
            Self::Replicas(volume) => format!("change of the replica count of volume {volume}"),
            Self::Resize(volume) => format!("resize of volume {volume}"),
            Self::Flatten(volume) => format!("flattening of volume {volume}"),
            Self::Import(volume) => format!("import into volume {volume}"),
            Self::EnableTls => "switch to TLS".to_owned(),
            Self::Repository(id) => format!("job {id}"),
        }
    }
}

impl fmt::Display for JobId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.kind())?;
        match self {
            Self::Drain { node, pool: None } => write!(f, ":{node}"),
            Self::Drain {
                node,
                pool: Some(pool),
            } => write!(f, ":{node}:{pool}"),
            Self::Repository(id) => write!(f, ":{id}"),
            _ => self
                .volume()
                .map_or(Ok(()), |volume| write!(f, ":{volume}")),
        }
    }
}

/// A mirror also has one replica too many while a move or a rebuild replaces another.
fn is_changing_count(volume: &VolumeInfo, mirror: &MirrorInfo) -> bool {
    match mirror.healing.change {
        Some(change) => change.cause == Cause::Count,
        None => mirror.replicas.len() != volume.replicas as usize,
    }
}

/// A restore and a standby's update also mark their volume as incomplete, but they have jobs of
/// their own.
pub(super) fn has_import(view: &ClusterView, volume: &VolumeInfo) -> bool {
    let backups = &view.backups;
    if !volume.is_incomplete()
        || backups.writer_of(volume.id).is_some()
        || backups.standby_of(volume.id).is_some()
    {
        return false;
    }
    match volume.borrower() {
        Some(client) => gateway_of_job_client(client).is_none(),
        None => !backups
            .jobs
            .iter()
            .any(|job| job.work.targets().contains(&volume.id)),
    }
}

/// The first step of a switch records an admin identity. Raft records the end once the first member
/// requires TLS, and does not know the modes of the other daemons.
pub(super) fn is_enabling_tls(view: &ClusterView) -> bool {
    !view.security.secure && !view.security.admins.is_empty()
}
