//! The input of every decision about an LVM pool: LVM's report and the cluster's placement.

use std::collections::BTreeMap;

use proto_base::id::ReplicaId;

use super::report::{LogicalVolume, PhysicalVolume, Report};
use super::tags::{self, Owner};
use super::target::Target;

/// An LVM pool as configured.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The pool's name in `node.toml`.
    pub name: String,
    pub target: Target,
    pub owner: Owner,
    /// Replaces a thin pool's size as its capacity.
    pub capacity: Option<u64>,
}

impl Settings {
    /// Whether the cluster's pool `name` is this pool or one of its disks.
    pub fn serves(&self, name: &str) -> bool {
        name == self.name
            || self.target.thin_pool().is_none() && tags::disk_number(&self.name, name).is_some()
    }
}

/// A replica that the cluster has placed on this node, in any pool.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Placed {
    pub replica: ReplicaId,
    /// The pool's name in the cluster: for a thick pool, the name of one disk.
    pub pool: String,
    /// Bytes that it needs on a device, metadata included.
    pub bytes: u64,
}

/// The decisions are methods of this type. None of them performs I/O.
#[derive(Clone, Copy, Debug)]
pub struct Facts<'a> {
    pub settings: &'a Settings,
    pub report: &'a Report,
    pub placed: &'a [Placed],
}

impl<'a> Facts<'a> {
    /// The logical volumes that carry this node's tags for `replica`.
    pub(super) fn volumes_of(self, replica: ReplicaId) -> impl Iterator<Item = &'a LogicalVolume> {
        self.report
            .volumes
            .iter()
            .filter(move |volume| volume.replica == Some((self.settings.owner, replica)))
    }

    /// The replicas placed in this pool that have a logical volume.
    pub fn replica_volumes(self) -> impl Iterator<Item = (&'a Placed, &'a LogicalVolume)> {
        let here = self
            .placed
            .iter()
            .filter(move |placed| self.settings.serves(&placed.pool));
        here.flat_map(move |placed| {
            self.volumes_of(placed.replica)
                .map(move |volume| (placed, volume))
        })
    }

    /// This node's logical volumes in the pool, each with the name under which the cluster knows
    /// its pool or disk.
    pub fn own_volumes(self) -> Vec<(String, &'a LogicalVolume)> {
        let name = &self.settings.name;
        let thin_pool = self.settings.target.thin_pool();
        let disks = self.numbered_disks();
        let pool_of = |volume: &LogicalVolume| match thin_pool {
            _ if volume.in_pool.as_deref() != thin_pool => None,
            Some(_) => Some(name.clone()),
            None => disks
                .iter()
                .find(|(_, disk)| volume.bytes_on(disk) > 0)
                .map(|(n, _)| tags::disk_name(name, *n)),
        };
        let is_own = |volume: &&LogicalVolume| {
            volume
                .replica
                .is_some_and(|(owner, _)| owner == self.settings.owner)
        };
        let usable = self
            .report
            .volumes
            .iter()
            .filter(is_own)
            .filter(|volume| !volume.partial && !volume.unformatted);
        usable
            .filter_map(|volume| Some((pool_of(volume)?, volume)))
            .collect()
    }

    /// The replicas placed on disk `number`.
    pub(super) fn placed_on(self, number: u32) -> impl Iterator<Item = &'a Placed> {
        let on_disk = move |placed: &&Placed| {
            tags::disk_number(&self.settings.name, &placed.pool) == Some(number)
        };
        self.placed.iter().filter(on_disk)
    }

    /// The numbered disks that are still part of the volume group.
    pub(super) fn numbered_disks(self) -> BTreeMap<u32, &'a PhysicalVolume> {
        let numbers = self
            .report
            .tags
            .iter()
            .filter_map(|tag| tags::parse_disk_tag(tag));
        let disk = |uuid: &str| self.report.disks.iter().find(|disk| disk.uuid == uuid);
        numbers
            .filter_map(|(number, uuid)| Some((number, disk(uuid)?)))
            .collect()
    }

    /// The disk numbers that have replicas but no physical volume, in ascending order.
    pub(super) fn vacant_numbers(self) -> Vec<u32> {
        let disks = self.numbered_disks();
        let used = self
            .placed
            .iter()
            .filter_map(|placed| tags::disk_number(&self.settings.name, &placed.pool));
        let mut vacant: Vec<u32> = used.filter(|number| !disks.contains_key(number)).collect();
        vacant.sort_unstable();
        vacant.dedup();
        vacant
    }

    /// The size of a replica's logical volume.
    pub(super) fn volume_bytes(self, placed: &Placed) -> u64 {
        placed.bytes.next_multiple_of(self.report.extent_bytes)
    }

    /// The bytes that the replicas of disk `number` need.
    pub(super) fn needed_by(self, number: u32) -> u64 {
        self.placed_on(number)
            .map(|placed| self.volume_bytes(placed))
            .sum()
    }

    /// The bytes of `disk` that are free or already hold replicas of disk `number`.
    pub(super) fn capacity_for(self, number: u32, disk: &PhysicalVolume) -> u64 {
        let held = |placed: &Placed| {
            let bytes: u64 = self
                .volumes_of(placed.replica)
                .map(|volume| volume.bytes_on(disk))
                .sum();
            bytes.min(self.volume_bytes(placed))
        };
        disk.free_bytes + self.placed_on(number).map(held).sum::<u64>()
    }

    pub(super) fn full_name(self, volume: &LogicalVolume) -> String {
        format!("{}/{}", self.report.name, volume.name)
    }
}
