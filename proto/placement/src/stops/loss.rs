//! What a stop costs.

use std::fmt;

use proto_base::id::VolumeId;
use proto_cluster::cluster::Reason;

/// One thing that would stop.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Loss {
    /// The quorum, and with it every volume (R3).
    Quorum { left: usize, voters: usize },
    /// A mirror of the volume would have only `left` in-sync replicas (R2).
    Replicas {
        volume: VolumeId,
        name: String,
        left: usize,
        needed: usize,
    },
    /// No gateway would serve the volume's hosts in place of `gateway`.
    Gateways {
        volume: VolumeId,
        name: String,
        is_share: bool,
        gateway: String,
        obstacle: Obstacle,
    },
    /// `loss` would follow if these members stopped too. They are in maintenance, so they may.
    WithMaintenance {
        members: Vec<String>,
        loss: Box<Loss>,
    },
}

/// Why a volume does not fail over to its other gateway.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Obstacle {
    NoPartner,
    /// The other gateway, which has this name, stops too.
    StopsToo(String),
    /// The repository of a live restore does not move with the export.
    LiveRestore,
    /// The share's clients have mounted the owner's own address.
    NoFloatingAddress,
    /// The owner, which has this name, lacks the volume's key.
    Locked(String),
    /// A host has no session at the other gateway.
    NoPath {
        initiator: String,
        gateway: String,
    },
    /// The gateway of this name has not listed its sessions.
    Unlisted(String),
    /// The other gateway is down, lacks a link or a key, or cannot run a share's server.
    Unready(Reason),
}

impl Loss {
    /// Whether I/O to this volume would stop.
    pub fn stops(&self, id: VolumeId) -> bool {
        self.volume().is_none_or(|volume| volume == id)
    }

    /// `None` for the quorum.
    pub fn volume(&self) -> Option<VolumeId> {
        match self {
            Self::Quorum { .. } => None,
            Self::Replicas { volume, .. } | Self::Gateways { volume, .. } => Some(*volume),
            Self::WithMaintenance { loss, .. } => loss.volume(),
        }
    }

    /// Why the volume does not fail over, if it would stop for lack of a gateway.
    pub fn obstacle(&self) -> Option<&Obstacle> {
        match self {
            Self::Gateways { obstacle, .. } => Some(obstacle),
            Self::Quorum { .. } | Self::Replicas { .. } => None,
            Self::WithMaintenance { loss, .. } => loss.obstacle(),
        }
    }

    /// Whether the volume keeps a gateway, but a host may have no session there.
    pub fn is_missing_path(&self) -> bool {
        matches!(
            self.obstacle(),
            Some(Obstacle::NoPath { .. } | Obstacle::Unlisted(_))
        )
    }

    /// What would stop, such as `the quorum` or `volume tank`.
    pub fn subject(&self) -> String {
        match self {
            Self::Quorum { .. } => "the quorum".to_owned(),
            Self::Gateways {
                name,
                is_share: true,
                ..
            } => format!("share {name}"),
            Self::Replicas { name, .. } | Self::Gateways { name, .. } => format!("volume {name}"),
            Self::WithMaintenance { loss, .. } => loss.subject(),
        }
    }
}

impl fmt::Display for Loss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let subject = self.subject();
        match self {
            Self::Quorum { left, voters } => write!(
                f,
                "{subject} would be lost, with {left} of {voters} voters left"
            ),
            Self::Replicas { left: 0, .. } => write!(
                f,
                "{subject} would stop: a mirror has no other in-sync replica"
            ),
            Self::Replicas { left, needed, .. } => write!(
                f,
                "writes to {subject} would wait: a mirror would have {left} in sync, and min-in-sync is {needed}"
            ),
            Self::Gateways {
                gateway, obstacle, ..
            } => write!(f, "{subject} would stop with gateway {gateway}: {obstacle}"),
            Self::WithMaintenance { members, loss } => {
                let members = members.join(" and ");
                write!(
                    f,
                    "the maintenance of {members} may stop another host, and then {loss}"
                )
            }
        }
    }
}

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoPartner => f.write_str("it has no other gateway"),
            Self::StopsToo(other) => write!(f, "its other gateway {other} would stop too"),
            Self::LiveRestore => f.write_str("its live restore cannot move to another gateway"),
            Self::NoFloatingAddress => {
                f.write_str("it has no floating address, so its clients would not follow")
            }
            Self::Locked(owner) => write!(f, "its owner {owner} lacks the key"),
            Self::NoPath { initiator, gateway } => {
                let initiator = proto_base::text::escape_invisible(initiator);
                write!(f, "{initiator} has no path to it through {gateway}")
            }
            Self::Unlisted(gateway) => write!(
                f,
                "{gateway} does not list its sessions, so a host may have no other path"
            ),
            Self::Unready(reason) => f.write_str(&reason.cause),
        }
    }
}
