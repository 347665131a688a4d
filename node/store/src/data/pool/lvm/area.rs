//! Finds, creates, extends and removes the logical volumes of snapshot areas, on behalf of the disk
//! threads.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use proto_base::id::ReplicaId;
use tokio::runtime::Handle;

use super::{LvmPool, LvmProblem};
use crate::lvm::area::AreaChange;
use crate::lvm::plan::{Obstacle, Step};
use crate::lvm::report::{LogicalVolume, Report};
use crate::lvm::{Placed, device, tags};
use crate::store::AreaVolume;

/// One replica's area in an LVM pool.
#[derive(Clone, Debug)]
pub(super) struct LvmArea {
    pool: Arc<LvmPool>,
    placed: Placed,
    /// The runtime that runs the pool's other commands.
    runtime: Handle,
}

/// The device of an active volume, and the device-mapper UUID that it must have.
struct Device {
    path: PathBuf,
    mapper_uuid: String,
}

impl Device {
    fn of(report: &Report, volume: &LogicalVolume) -> Self {
        Self {
            path: report.device_path(&volume.name),
            mapper_uuid: report.mapper_uuid(volume),
        }
    }

    fn checked(self) -> io::Result<PathBuf> {
        if device::is_another_volume(&self.path, &self.mapper_uuid)? {
            return Err(io::Error::other(format!(
                "{} is another logical volume now",
                self.path.display()
            )));
        }
        Ok(self.path)
    }
}

impl LvmArea {
    pub(super) fn new(pool: Arc<LvmPool>, placed: Placed) -> Self {
        Self {
            pool,
            placed,
            runtime: Handle::current(),
        }
    }

    /// Waits for `work`, which runs as a task so that the end of the runtime cancels it.
    fn run<T: Send + 'static>(
        &self,
        work: impl Future<Output = Result<T, LvmProblem>> + Send + 'static,
    ) -> io::Result<T> {
        let (done, result) = std::sync::mpsc::channel();
        self.runtime.spawn(async move { _ = done.send(work.await) });
        result
            .recv()
            .map_err(|_| io::Error::other("the node is stopping"))?
            .map_err(|problem| match problem {
                LvmProblem::Obstacle(Obstacle::NoSpace { .. }) => {
                    io::Error::new(io::ErrorKind::StorageFull, problem)
                }
                _ => io::Error::other(problem),
            })
    }
}

impl AreaVolume for LvmArea {
    fn is_thin(&self) -> bool {
        self.pool.settings.target.thin_pool().is_some()
    }

    fn free_bytes(&self) -> u64 {
        let state = self.pool.state();
        state
            .report
            .as_ref()
            .map_or(0, |report| self.pool.facts(report, &[]).thin_free_bytes())
    }

    fn find(&self) -> io::Result<Option<PathBuf>> {
        let pool = self.pool.clone();
        let replica = self.placed.replica;
        self.run(async move { pool.find_area(replica).await })?
            .map(Device::checked)
            .transpose()
    }

    fn reserve(&self, bytes: u64) -> io::Result<PathBuf> {
        let Self { pool, placed, .. } = self.clone();
        self.run(async move { pool.reserve_area(&placed, bytes).await })?
            .checked()
    }

    fn remove(&self) -> io::Result<()> {
        let pool = self.pool.clone();
        let replica = self.placed.replica;
        self.run(async move {
            let (_turn, report) = pool.take_turn().await?;
            pool.remove_area(&report, replica).await
        })
    }
}

impl LvmPool {
    /// Only a new report can show that an area is gone, because that makes its replica count as
    /// lost.
    async fn find_area(&self, replica: ReplicaId) -> Result<Option<Device>, LvmProblem> {
        let report = self.last_good_report()?;
        if let Ok(Some(area)) = self.facts(&report, &[]).usable_area(replica)
            && area.active
        {
            return Ok(Some(Device::of(&report, area)));
        }
        let (_turn, report) = self.take_turn().await?;
        if let Some(device) = self.activate_area(&report, replica).await? {
            return Ok(Some(device));
        }
        match self
            .lvm
            .find_anywhere(&tags::area_tag(replica))
            .await?
            .pop()
        {
            Some(other) => Err(LvmProblem::ForeignArea(other)),
            None => Ok(None),
        }
    }

    async fn activate_area(
        &self,
        report: &Report,
        replica: ReplicaId,
    ) -> Result<Option<Device>, LvmProblem> {
        let Some(area) = self.facts(report, &[]).usable_area(replica)? else {
            return Ok(None);
        };
        if !area.active {
            self.lvm
                .apply(&Step::Activate(vec![area.name.clone()]))
                .await?;
        }
        Ok(Some(Device::of(report, area)))
    }

    async fn reserve_area(&self, placed: &Placed, bytes: u64) -> Result<Device, LvmProblem> {
        // A replica on a full disk keeps asking. Maintenance notices new space, so these requests
        // run no command.
        if let Ok(report) = self.latest_report() {
            let facts = self.facts(&report, &[]);
            match (
                facts.area_change(placed, bytes),
                facts.area_of(placed.replica),
            ) {
                (Err(full @ Obstacle::NoSpace { .. }), _) => return Err(full.into()),
                (Ok(None), Ok(Some(area))) if area.active => return Ok(Device::of(&report, area)),
                _ => {}
            }
        }
        let (_turn, mut report) = self.take_turn().await?;
        if let Some(change) = self.facts(&report, &[]).area_change(placed, bytes)? {
            let pool = &self.settings.name;
            match change {
                AreaChange::Create(new) => {
                    self.lvm.create_area(&new, self.settings.owner).await?;
                    let volume = tags::area_name(new.replica);
                    tracing::info!(%pool, %volume, bytes = new.bytes, "created a logical volume");
                }
                AreaChange::Extend(step) => {
                    self.lvm.apply(&step).await?;
                    tracing::info!(%pool, lvm = %self.settings.target, "{step}");
                }
            }
            self.refresh().await;
            report = self.latest_report()?;
        }
        self.activate_area(&report, placed.replica)
            .await?
            .ok_or(LvmProblem::Obstacle(Obstacle::NoVolume))
    }

    /// The caller holds the turn, and has taken `report` in it.
    pub(super) async fn remove_area(
        &self,
        report: &Report,
        replica: ReplicaId,
    ) -> Result<(), LvmProblem> {
        match self.facts(report, &[]).area_removal(replica)? {
            Some(area) => self.remove_volume(area).await,
            None => Ok(()),
        }
    }
}
