//! Decides when to create or extend the logical volume of a replica's snapshot area, and by how
//! much.

use proto_base::id::ReplicaId;
use proto_base::pool::footprint::area_margin;

use super::facts::{Facts, Placed};
use super::plan::{NewVolume, Obstacle, Step};
use super::report::LogicalVolume;
use super::tags;

/// The command that gives an area more room.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum AreaChange {
    Create(NewVolume),
    Extend(Step),
}

impl<'a> Facts<'a> {
    /// The logical volume of a replica's snapshot area, which may be inactive or on a missing disk.
    ///
    /// # Errors
    /// [`Obstacle::Ambiguous`].
    #[doc(hidden)]
    pub fn area_of(self, replica: ReplicaId) -> Result<Option<&'a LogicalVolume>, Obstacle> {
        self.only(
            self.report
                .volumes
                .iter()
                .filter(|volume| volume.area == Some((self.settings.owner, replica))),
        )
    }

    /// Like [`area_of`](Self::area_of), but refuses a volume that cannot be activated.
    pub(crate) fn usable_area(
        self,
        replica: ReplicaId,
    ) -> Result<Option<&'a LogicalVolume>, Obstacle> {
        match self.area_of(replica)? {
            Some(area) if area.partial => Err(Obstacle::OnMissingDisk(self.full_name(area))),
            area => Ok(area),
        }
    }

    /// The unallocated data space of the thin pool, or 0 if there is none.
    pub(crate) fn thin_free_bytes(self) -> u64 {
        let Ok(Some((volume, pool))) = self.thin_pool() else {
            return 0;
        };
        (volume.bytes as f64 * (1.0 - pool.data_percent / 100.0)) as u64
    }

    /// The area to remove; `None` if it is gone.
    pub(crate) fn area_removal(
        self,
        replica: ReplicaId,
    ) -> Result<Option<&'a LogicalVolume>, Obstacle> {
        self.removable(self.area_of(replica)?)
    }

    /// The command that makes an area's volume `needed` bytes long, and longer where the pool has
    /// room. `None` if it has enough to spare, or if it is long enough and its disk is full.
    pub(crate) fn area_change(
        self,
        placed: &Placed,
        needed: u64,
    ) -> Result<Option<AreaChange>, Obstacle> {
        self.volumes_of(placed.replica)
            .next()
            .ok_or(Obstacle::NoVolume)?;
        let area = self.usable_area(placed.replica)?;
        let margin = area_margin(needed);
        let present = area.map_or(0, |area| area.bytes);
        let extent = self.report.extent_bytes;
        if present >= needed + margin || present >= needed && self.report.is_partial() {
            return Ok(None);
        }
        let device = self.device_for(
            placed,
            needed.saturating_sub(present).next_multiple_of(extent),
        )?;
        let bytes = match self.thin_pool()? {
            // Virtual size costs nothing, so one command lasts until the thin pool itself grows.
            Some((pool, _)) => (needed + pool.bytes.max(2 * margin)).next_multiple_of(extent),
            None => {
                let disk = self.report.disks.iter().find(|disk| disk.device == device);
                let wanted = (present.max(needed) + 2 * margin).next_multiple_of(extent);
                wanted.min(present + disk.map_or(0, |disk| disk.free_bytes))
            }
        };
        match (area, self.report.volume(&tags::area_name(placed.replica))) {
            (Some(_), _) if bytes == present => Ok(None),
            (Some(area), _) => Ok(Some(AreaChange::Extend(Step::Extend {
                name: area.name.clone(),
                bytes,
                device,
            }))),
            (None, Some(foreign)) => Err(Obstacle::NameTaken(self.full_name(foreign))),
            (None, None) => Ok(Some(AreaChange::Create(NewVolume {
                replica: placed.replica,
                bytes,
                device,
            }))),
        }
    }
}
