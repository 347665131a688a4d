//! Decides what to do with logical volumes: open, create, remove, activate or refuse.

use std::collections::BTreeSet;
use std::fmt;

use proto_base::id::ReplicaId;

use super::facts::{Facts, Placed};
use super::report::{LogicalVolume, ThinPool};
use super::tags;

/// One LVM command that brings the volume group into the state that the replicas need.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Makes writes to the full thin pool of this name fail at once. By default they hang for a
    /// minute.
    ErrorWhenFull(String),
    ActivateThinPool(String),
    /// Changes the volume group's disk tags.
    NumberDisks {
        remove: Vec<String>,
        add: Vec<String>,
    },
    /// Activates these logical volumes.
    Activate(Vec<String>),
    /// Reloads these logical volumes' tables: a disk that returns may have a new device number.
    Refresh(Vec<String>),
    /// Extends a logical volume to `bytes`, on the physical volume `device` unless it is thin.
    Extend {
        name: String,
        bytes: u64,
        device: Option<String>,
    },
}

/// The log line for a step that has succeeded.
impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::ErrorWhenFull(name) => write!(f, "set --errorwhenfull y on thin pool {name}"),
            Self::ActivateThinPool(name) => write!(f, "activated thin pool {name}"),
            Self::NumberDisks { remove, add } => {
                write!(
                    f,
                    "numbered the disks: added tags {add:?}, removed {remove:?}"
                )
            }
            Self::Activate(names) => write!(f, "activated {}", names.join(", ")),
            Self::Refresh(names) => write!(f, "reloaded {}", names.join(", ")),
            Self::Extend { name, bytes, .. } => write!(f, "extended {name} to {bytes} bytes"),
        }
    }
}

/// A logical volume to create.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewVolume {
    pub replica: ReplicaId,
    /// Whole extents.
    pub bytes: u64,
    /// The physical volume to allocate from; `None` in a thin pool.
    pub device: Option<String>,
}

/// Where a replica is, or will be.
#[derive(Clone, Debug, PartialEq)]
pub enum Location<'a> {
    /// In this logical volume, which may be inactive.
    Existing(&'a LogicalVolume),
    /// It has no logical volume, and this one can be created.
    Absent(NewVolume),
}

/// Why a replica cannot be used, created or removed until the operator acts.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Obstacle {
    #[error(
        "{0} has a replica's name but not its tags, so md99 leaves it alone: rename it with `lvrename {0} NEW`"
    )]
    NameTaken(String),
    #[error(
        "{0} and {1} carry the same replica's tags: remove the tags from the copy with `lvchange --deltag`"
    )]
    Ambiguous(String, String),
    #[error("the replica is in {0}, outside this pool: correct the pool's lvm key in node.toml")]
    Elsewhere(String),
    #[error(
        "{name} was shrunk to {bytes} bytes and needs {needed}: if other replicas are in sync, run `lvremove {name}`, \
         and the node rebuilds it"
    )]
    Shrunk {
        name: String,
        bytes: u64,
        needed: u64,
    },
    #[error("the replica has no logical volume: wait until the node has recreated it")]
    NoVolume,
    #[error("{0} is on a missing disk")]
    OnMissingDisk(String),
    #[error(
        "volume group {0} has a missing disk, and LVM creates nothing in it until that is repaired"
    )]
    PartialGroup(String),
    #[error("volume group {group} has no disk for {pool}")]
    NoDisk { group: String, pool: String },
    #[error(
        "{device} has {free} bytes free and the replica needs {needed}: free space in volume group {group}"
    )]
    NoSpace {
        group: String,
        device: String,
        free: u64,
        needed: u64,
    },
    #[error(
        "there is no thin pool {0}: check the name with `lvs`, or run `lvcreate --thin --size SIZE {0}`"
    )]
    NoThinPool(String),
    #[error("{0} has snapshots, which LVM would remove with it: remove them with `lvremove`")]
    HasSnapshots(String),
}

impl<'a> Facts<'a> {
    /// Finds a replica's logical volume by its tags, or plans a new one.
    ///
    /// # Errors
    /// [`Obstacle`].
    pub fn locate(self, placed: &Placed) -> Result<Location<'a>, Obstacle> {
        let Some(volume) = self.only_volume_of(placed.replica)? else {
            return self.new_volume(placed).map(Location::Absent);
        };
        let name = self.full_name(volume);
        if volume.partial {
            return Err(Obstacle::OnMissingDisk(name));
        }
        if volume.bytes < placed.bytes {
            return Err(Obstacle::Shrunk {
                name,
                bytes: volume.bytes,
                needed: placed.bytes,
            });
        }
        Ok(Location::Existing(volume))
    }

    /// The command that extends a replica's logical volume to `placed.bytes`; `None` if it is long
    /// enough. The new extents come from the replica's own disk.
    ///
    /// # Errors
    /// [`Obstacle`].
    pub fn extension(self, placed: &Placed) -> Result<Option<Step>, Obstacle> {
        let volume = self
            .only_volume_of(placed.replica)?
            .ok_or(Obstacle::NoVolume)?;
        let bytes = self.volume_bytes(placed);
        if volume.partial {
            return Err(Obstacle::OnMissingDisk(self.full_name(volume)));
        }
        if volume.bytes >= bytes {
            return Ok(None);
        }
        let device = self.device_for(placed, bytes - volume.bytes)?;
        Ok(Some(Step::Extend {
            name: volume.name.clone(),
            bytes,
            device,
        }))
    }

    /// The logical volume to remove for a replica that has a tombstone; `None` if it is gone.
    ///
    /// # Errors
    /// [`Obstacle`].
    pub fn removal(self, replica: ReplicaId) -> Result<Option<&'a LogicalVolume>, Obstacle> {
        self.removable(self.only_volume_of(replica)?)
    }

    pub(super) fn removable(
        self,
        volume: Option<&'a LogicalVolume>,
    ) -> Result<Option<&'a LogicalVolume>, Obstacle> {
        match volume {
            Some(volume) if volume.has_snapshots => {
                Err(Obstacle::HasSnapshots(self.full_name(volume)))
            }
            volume => Ok(volume),
        }
    }

    /// The commands to run now, in order. `unreadable` has the replicas whose active volume fails
    /// reads. Disk numbers depend on the placement, so they change only if that is `confirmed` to
    /// be current.
    pub fn maintenance(self, unreadable: &BTreeSet<ReplicaId>, confirmed: bool) -> Vec<Step> {
        let mut steps = Vec::new();
        match self.thin_pool() {
            Ok(Some((volume, _))) if volume.partial => {}
            Ok(Some((volume, pool))) => {
                let queues = !pool.errors_when_full && pool.health != "failed";
                if queues {
                    steps.push(Step::ErrorWhenFull(volume.name.clone()));
                }
                if !volume.active {
                    steps.push(Step::ActivateThinPool(volume.name.clone()));
                }
            }
            Ok(None) if confirmed => steps.extend(self.number_disks()),
            Ok(None) | Err(_) => {}
        }
        let mut inactive = Vec::new();
        let mut stale = Vec::new();
        let usable = || {
            self.replica_volumes()
                .filter(|(placed, _)| self.locate(placed).is_ok())
        };
        let areas = usable()
            .filter_map(|(placed, _)| Some((placed, self.usable_area(placed.replica).ok()??)));
        for (placed, volume) in usable().chain(areas) {
            if !volume.active {
                inactive.push(volume.name.clone());
            } else if volume.in_pool.is_none() && unreadable.contains(&placed.replica) {
                stale.push(volume.name.clone());
            }
        }
        if !inactive.is_empty() {
            steps.push(Step::Activate(inactive));
        }
        if !stale.is_empty() {
            steps.push(Step::Refresh(stale));
        }
        steps
    }

    /// The configured thin pool; `None` for a thick pool.
    pub(super) fn thin_pool(self) -> Result<Option<(&'a LogicalVolume, &'a ThinPool)>, Obstacle> {
        let target = &self.settings.target;
        let Some(name) = target.thin_pool() else {
            return Ok(None);
        };
        let found = self
            .report
            .volume(name)
            .and_then(|volume| Some((volume, volume.thin_pool.as_ref()?)));
        found
            .map(Some)
            .ok_or_else(|| Obstacle::NoThinPool(target.to_string()))
    }

    fn only_volume_of(self, replica: ReplicaId) -> Result<Option<&'a LogicalVolume>, Obstacle> {
        self.only(self.volumes_of(replica))
    }

    pub(super) fn only(
        self,
        mut volumes: impl Iterator<Item = &'a LogicalVolume>,
    ) -> Result<Option<&'a LogicalVolume>, Obstacle> {
        match (volumes.next(), volumes.next()) {
            (Some(a), Some(b)) => Err(Obstacle::Ambiguous(self.full_name(a), self.full_name(b))),
            (volume, _) => Ok(volume),
        }
    }

    fn new_volume(self, placed: &Placed) -> Result<NewVolume, Obstacle> {
        if let Some(foreign) = self.report.volume(&tags::volume_name(placed.replica)) {
            return Err(Obstacle::NameTaken(self.full_name(foreign)));
        }
        let bytes = self.volume_bytes(placed);
        Ok(NewVolume {
            replica: placed.replica,
            bytes,
            device: self.device_for(placed, bytes)?,
        })
    }

    /// The physical volume that has `bytes` free for a replica; `None` in a thin pool.
    pub(super) fn device_for(
        self,
        placed: &Placed,
        bytes: u64,
    ) -> Result<Option<String>, Obstacle> {
        let group = self.report.name.clone();
        if self.report.is_partial() {
            return Err(Obstacle::PartialGroup(group));
        }
        if self.thin_pool()?.is_some() {
            return Ok(None);
        }
        let number = tags::disk_number(&self.settings.name, &placed.pool);
        let disk = number.and_then(|number| self.numbered_disks().remove(&number));
        let Some((device, free)) =
            disk.and_then(|disk| Some((disk.device.clone()?, disk.free_bytes)))
        else {
            return Err(Obstacle::NoDisk {
                group,
                pool: placed.pool.clone(),
            });
        };
        if free < bytes {
            return Err(Obstacle::NoSpace {
                group,
                device,
                free,
                needed: bytes,
            });
        }
        Ok(Some(device))
    }
}
