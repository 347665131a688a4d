//! The commands that a provisioner may give, and the volumes that each affects. An unlisted command
//! is refused.

use proto_base::id::VolumeId;
use proto_cluster::cluster::*;

use crate::state::LibraryCommand;
use crate::state::backups::BackupCommand;
use crate::state::healing::HealingCommand;
use crate::state::resize::ResizeCommand;
use crate::state::snapshots::SnapshotCommand;
use crate::{Command, Metadata};

/// What a command needs of its token.
#[derive(Default)]
pub(super) struct Scope {
    /// The token must own these.
    pub volumes: Vec<VolumeId>,
    /// The token will own this.
    pub created: Option<VolumeId>,
    /// The quota must have this much left.
    pub added_bytes: u64,
}

/// What a provisioner may not do, beginning with a verb.
type Forbidden = &'static str;

/// A floating address changes the network of the gateways' hosts.
const FLOATING_ADDRESS: Forbidden = "set a floating address";
/// A gateway's host would mount a file system that the provisioner has written.
const SHARED_BLOCKS: Forbidden = "turn a block volume or its clone into a share";
const UNLISTED: Forbidden = "make this request";

impl Scope {
    fn of(volume: &VolumeId) -> Self {
        Self {
            volumes: vec![*volume],
            ..Self::default()
        }
    }
}

impl Metadata {
    pub(super) fn scope_of(&self, command: &Command) -> Result<Scope, Forbidden> {
        Ok(match command {
            Command::CreateVolume { volume, spec, .. } => self.creation(*volume, spec)?,
            Command::Snapshots(SnapshotCommand::Clone { options, .. })
                if options.failover.floating_ip.is_some() =>
            {
                return Err(FLOATING_ADDRESS);
            }
            Command::Snapshots(SnapshotCommand::Clone {
                origin, options, ..
            }) if self.shares_blocks(origin.volume, options) => {
                return Err(SHARED_BLOCKS);
            }
            Command::ChangeOptions { volume, change } if self.shares_blocks(*volume, change) => {
                return Err(SHARED_BLOCKS);
            }
            Command::Snapshots(SnapshotCommand::Clone {
                origin,
                volume,
                spec,
                ..
            }) => Scope {
                volumes: vec![origin.volume],
                ..self.creation(*volume, spec)?
            },
            Command::Snapshots(SnapshotCommand::Change { request, .. }) => snapshot_scope(request)?,
            Command::Backups(BackupCommand::Change {
                request: BackupRequest::SetSchedule { volumes, .. },
                ..
            }) => Scope {
                volumes: volumes.clone(),
                ..Scope::default()
            },
            Command::Resize(
                ResizeCommand::Request { volume, size, .. }
                | ResizeCommand::Want { volume, size, .. },
            ) => {
                let charged = self.volumes.get(volume).map_or(0, VolumeInfo::quota_bytes);
                Scope {
                    added_bytes: size.saturating_sub(charged),
                    ..Scope::of(volume)
                }
            }
            Command::ChangeOptions { change, .. } if change.failover.floating_ip.is_some() => {
                return Err(FLOATING_ADDRESS);
            }
            Command::ChangeOptions { volume, .. }
            | Command::DeleteVolume { volume }
            | Command::ExportVolume { volume, .. }
            | Command::RenameVolume { volume, .. }
            | Command::SetVolume { volume, .. }
            | Command::Healing(HealingCommand::SetRedundancy { volume, .. })
            | Command::Library(
                LibraryCommand::Claim { volume, .. } | LibraryCommand::DropClaim { volume, .. },
            ) => Scope::of(volume),
            Command::Access(command) => Scope::of(&command.volume()),
            // An event names its volume, so the service checks the owner.
            Command::Events(_) => Scope::default(),
            _ => return Err(UNLISTED),
        })
    }

    /// Whether `change` makes a share from the contents of a volume that is not a share.
    fn shares_blocks(&self, source: VolumeId, change: &OptionsChange) -> bool {
        change.share.is_shared == Some(true)
            && self
                .volumes
                .get(&source)
                .is_some_and(|it| it.share().is_none())
    }

    fn creation(&self, volume: VolumeId, spec: &VolumeSpec) -> Result<Scope, Forbidden> {
        if spec.options.failover.floating_ip.is_some() {
            return Err(FLOATING_ADDRESS);
        }
        // A repeated request must learn that the volume exists, even if that volume has used up the
        // quota.
        let exists = self.volumes.has_name(&spec.name);
        Ok(Scope {
            volumes: Vec::new(),
            created: Some(volume),
            added_bytes: if exists { 0 } else { spec.size },
        })
    }
}

fn snapshot_scope(request: &SnapshotRequest) -> Result<Scope, Forbidden> {
    let volumes = match request {
        SnapshotRequest::Create(SnapshotSpec { volumes, .. })
        | SnapshotRequest::SetSchedule { volumes, .. } => volumes.clone(),
        SnapshotRequest::Delete(snapshots) => {
            snapshots.iter().map(|snapshot| snapshot.volume).collect()
        }
        SnapshotRequest::Lock { snapshot, .. }
        | SnapshotRequest::Rollback {
            target: snapshot, ..
        } => {
            vec![snapshot.volume]
        }
        SnapshotRequest::Flatten { volume } | SnapshotRequest::DeleteVolume { volume } => {
            vec![*volume]
        }
        SnapshotRequest::Trash(TrashRequest::Delete { volume, .. }) => vec![*volume],
        _ => return Err(UNLISTED),
    };
    Ok(Scope {
        volumes,
        ..Scope::default()
    })
}
