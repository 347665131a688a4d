//! Numbers the disks of a thick pool.
//!
//! The cluster places replicas on `POOL.N`. A tag on the volume group ties N to a physical volume's
//! UUID, so the name survives device renames, and a replacement disk can take it over.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::facts::Facts;
use super::plan::Step;
use super::report::PhysicalVolume;
use super::tags;

impl<'a> Facts<'a> {
    /// The tag changes that give every disk a number; `None` if there are none.
    ///
    /// 1. A vacant number (one with replicas but no disk) goes to a disk that has room for those
    ///    replicas and none of its own. A disk that already holds their volumes, after `pvmove`, is
    ///    preferred, then a new disk.
    /// 2. Every other new disk gets the lowest unused number.
    pub(super) fn number_disks(self) -> Option<Step> {
        // A new disk may be meant to replace the missing one, whose number is not vacant yet.
        if self.report.is_partial() {
            return None;
        }
        let mut numbered = self.numbered_disks();
        let vacant = self.vacant_numbers();
        for &number in &vacant {
            if let Some(disk) = self.replacement(number, &numbered) {
                numbered.retain(|_, other| other.uuid != disk.uuid);
                numbered.insert(number, disk);
            }
        }
        for disk in &self.report.disks {
            if number_of(&numbered, disk).is_none() {
                let unused = (1..)
                    .find(|number| !numbered.contains_key(number) && !vacant.contains(number))?;
                numbered.insert(unused, disk);
            }
        }
        let wanted: Vec<String> = numbered
            .iter()
            .map(|(number, disk)| tags::disk_tag(*number, &disk.uuid))
            .collect();
        let present = self
            .report
            .tags
            .iter()
            .filter(|tag| tags::parse_disk_tag(tag).is_some());
        let remove: Vec<String> = present
            .filter(|tag| !wanted.contains(tag))
            .cloned()
            .collect();
        let add: Vec<String> = wanted
            .into_iter()
            .filter(|tag| !self.report.tags.contains(tag))
            .collect();
        (!remove.is_empty() || !add.is_empty()).then_some(Step::NumberDisks { remove, add })
    }

    fn replacement(
        self,
        vacant: u32,
        numbered: &BTreeMap<u32, &PhysicalVolume>,
    ) -> Option<&'a PhysicalVolume> {
        let is_unused = |disk| {
            number_of(numbered, disk).is_none_or(|number| self.placed_on(number).next().is_none())
        };
        let has_room = |disk| self.capacity_for(vacant, disk) >= self.needed_by(vacant);
        let candidates = self
            .report
            .disks
            .iter()
            .filter(|disk| disk.allocatable && is_unused(disk) && has_room(disk));
        candidates.min_by_key(|disk| {
            let held_bytes = self.capacity_for(vacant, disk) - disk.free_bytes;
            (Reverse(held_bytes), number_of(numbered, disk))
        })
    }
}

fn number_of(numbered: &BTreeMap<u32, &PhysicalVolume>, disk: &PhysicalVolume) -> Option<u32> {
    numbered
        .iter()
        .find(|(_, other)| other.uuid == disk.uuid)
        .map(|(number, _)| *number)
}
