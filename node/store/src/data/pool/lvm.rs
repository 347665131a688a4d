//! Replicas as logical volumes: carries out the decisions of [`crate::lvm`].
//!
//! Only the tasks that create, delete and maintain replicas wait for LVM, and the disk threads that
//! open and size snapshot areas. Data threads, raft and the daemon's start never do.

mod area;
mod replacement;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use proto_base::id::ReplicaId;
use proto_cluster::cluster::{ClusterView, Reason, ReasonCode};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;

use self::area::LvmArea;
use self::replacement::Holds;
use super::lvm_claim::{self, Claim};
use super::{Purpose, blocking};
use crate::data::{ReplicaProblem, ReplicaSpec};
use crate::lvm::command::{Lvm, LvmError};
use crate::lvm::health::PoolReport;
use crate::lvm::plan::{Location, NewVolume, Obstacle, Step};
use crate::lvm::report::{LogicalVolume, Report};
use crate::lvm::{Facts, Placed, Settings, device, tags};
use crate::replica::Create;
use crate::store::{self, DeviceState, FilePair, FileProblem, Found};

/// How long opening a replica, or describing the pool, waits for the first round of maintenance.
const FIRST_ROUND_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a round of maintenance waits for its test reads.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long `status` mentions that a lost logical volume was recreated.
const RECREATED_NOTE: Duration = Duration::from_secs(3600);

/// Why an LVM pool cannot provide or delete a replica's storage.
#[derive(Debug, thiserror::Error)]
pub enum LvmProblem {
    #[error(transparent)]
    Command(#[from] LvmError),
    #[error(transparent)]
    Obstacle(#[from] Obstacle),
    #[error("LVM has not answered yet: check that `vgs` does")]
    NotReady,
    #[error("{0} is not active: the node keeps trying to activate it")]
    Inactive(String),
    #[error(
        "its logical volume is gone: the node recreates it once it has reached the cluster's leader"
    )]
    Lost,
    #[error("{0}")]
    Claimed(Reason),
    #[error(
        "the snapshot area {0} is in another volume group, or has another node's tag: check `lvs -o +lv_tags {0}`"
    )]
    ForeignArea(String),
    #[doc(hidden)]
    #[error("its disk is being replaced")]
    Withheld,
}

/// A volume group or thin pool.
#[derive(Debug)]
pub struct LvmPool {
    settings: Settings,
    lvm: Lvm,
    /// Held from reading a report until the commands that it led to have run.
    turn: tokio::sync::Mutex<()>,
    state: Mutex<State>,
    /// Sent after every round of maintenance.
    progress: watch::Sender<Progress>,
    /// Test reads that have not returned. A hung disk gets no further ones.
    probes: tokio::sync::Mutex<JoinSet<BTreeSet<ReplicaId>>>,
}

/// How far maintenance has got since the daemon started.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Progress {
    Starting,
    /// It has tried to activate the replicas.
    Activated,
    /// It has also tried to number the disks.
    Numbered,
}

#[derive(Debug)]
struct Attempt {
    started: Instant,
    error: Option<LvmError>,
}

#[derive(Debug, Default)]
struct State {
    /// The latest report that succeeded.
    report: Option<Report>,
    /// The latest attempt to get a report.
    attempt: Option<Attempt>,
    /// The commands that failed in the latest round of maintenance.
    failures: Vec<LvmError>,
    /// The names of logical volumes that replace lost ones, and when they were created.
    recreated: BTreeMap<String, Instant>,
    /// Why the pool takes no replicas, if another node has claimed it.
    rival_claim: Option<Reason>,
    holds: Holds,
}

/// An active logical volume for a replica.
struct Provided {
    path: PathBuf,
    /// What the device must identify itself as; `None` if it was created just now.
    mapper_uuid: Option<String>,
    state: DeviceState,
    /// Its name, if it has the tag [`tags::UNFORMATTED`].
    unformatted: Option<String>,
}

impl Provided {
    fn existing(report: &Report, volume: &LogicalVolume, state: DeviceState) -> Self {
        Self {
            path: report.device_path(&volume.name),
            mapper_uuid: Some(report.mapper_uuid(volume)),
            state: if volume.unformatted {
                DeviceState::New
            } else {
                state
            },
            unformatted: volume.unformatted.then(|| volume.name.clone()),
        }
    }
}

impl LvmPool {
    pub(super) fn new(settings: Settings) -> Self {
        Self {
            lvm: Lvm::new(settings.target.clone()),
            settings,
            turn: tokio::sync::Mutex::default(),
            state: Mutex::default(),
            progress: watch::Sender::new(Progress::Starting),
            probes: tokio::sync::Mutex::default(),
        }
    }

    /// The pool as configured.
    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    pub(super) async fn files(
        self: &Arc<Self>,
        spec: &ReplicaSpec,
        purpose: Purpose,
    ) -> Result<(FilePair, Found), ReplicaProblem> {
        let Provided {
            path,
            mapper_uuid,
            state,
            unformatted,
        } = self.provide(&spec.placed(), purpose).await?;
        let area = LvmArea::new(self.clone(), spec.placed());
        let layout = spec.layout;
        let spec = spec.store_spec();
        let erase = unformatted.is_some();
        let open = move || {
            match mapper_uuid.map_or(Ok(false), |uuid| device::is_another_volume(&path, &uuid)) {
                Ok(false) => {}
                Ok(true) => return Err(FileProblem::Missing { path }),
                Err(source) => return Err(FileProblem::Io { path, source }),
            }
            let (mut files, found) = store::open_device(&path, &spec, state, layout)?;
            files.set_area_volume(Box::new(area));
            if erase {
                files.format(&spec, Create::Lost)?;
            }
            Ok((files, found))
        };
        let opened = blocking(open).await?;
        // A recreated volume may hold a stale copy of the same replica. Its tag goes after the
        // format, so that a crash repeats the format, and before the first write, so that no crash
        // erases data.
        if let Some(name) = unformatted {
            self.lvm
                .mark_formatted(&name)
                .await
                .map_err(LvmProblem::from)?;
        }
        Ok(opened)
    }

    /// Finds or creates a replica's logical volume.
    async fn provide(&self, placed: &Placed, purpose: Purpose) -> Result<Provided, LvmProblem> {
        self.await_progress(Progress::Activated).await?;
        if self.state().holds.withholds(placed.replica) {
            return Err(LvmProblem::Withheld);
        }
        if let Purpose::Open { may_rebuild } = purpose {
            // Maintenance keeps the report current, so reopening a replica needs no command.
            let report = self.last_good_report()?;
            match self.facts(&report, &[]).locate(placed)? {
                Location::Existing(volume) if !volume.active => {
                    return Err(LvmProblem::Inactive(volume.name.clone()));
                }
                Location::Existing(volume) if !volume.unformatted => {
                    return Ok(Provided::existing(&report, volume, DeviceState::Made));
                }
                _ if !may_rebuild => return Err(LvmProblem::Lost),
                _ => {}
            }
        }
        let (_turn, report) = self.take_turn().await?;
        match self.facts(&report, &[]).locate(placed)? {
            Location::Existing(volume) => {
                if !volume.active {
                    self.lvm
                        .apply(&Step::Activate(vec![volume.name.clone()]))
                        .await?;
                }
                let state = if purpose == Purpose::Create {
                    DeviceState::Unfinished
                } else {
                    DeviceState::Made
                };
                Ok(Provided::existing(&report, volume, state))
            }
            Location::Absent(new) => {
                if let Some(why) = self.state().rival_claim.clone() {
                    return Err(LvmProblem::Claimed(why));
                }
                // The thin pool may be about to be removed, with any volume that the replacement
                // has not seen.
                if self.settings.target.thin_pool().is_some() && self.state().holds.withholds_any()
                {
                    return Err(LvmProblem::Withheld);
                }
                let is_lost = purpose != Purpose::Create;
                let name = if is_lost {
                    self.recreate(&new).await?
                } else {
                    self.create(&new, false).await?
                };
                let path = report.device_path(&name);
                Ok(Provided {
                    path,
                    mapper_uuid: None,
                    state: DeviceState::New,
                    unformatted: is_lost.then_some(name),
                })
            }
        }
    }

    async fn create(&self, new: &NewVolume, unformatted: bool) -> Result<String, LvmError> {
        self.lvm
            .create(new, self.settings.owner, unformatted)
            .await?;
        let name = tags::volume_name(new.replica);
        tracing::info!(pool = %self.settings.name, volume = %name, bytes = new.bytes, "created a logical volume");
        Ok(name)
    }

    /// Fails if a replica that is missing from this pool has a logical volume in another one.
    async fn ensure_not_elsewhere(&self, replica: ReplicaId) -> Result<(), LvmProblem> {
        match self
            .lvm
            .find_anywhere(&tags::replica_tag(replica))
            .await?
            .pop()
        {
            Some(other) => Err(Obstacle::Elsewhere(other).into()),
            None => Ok(()),
        }
    }

    /// Replaces the logical volume of a replica that has existed.
    async fn recreate(&self, new: &NewVolume) -> Result<String, LvmProblem> {
        self.ensure_not_elsewhere(new.replica).await?;
        tracing::error!(pool = %self.settings.name, replica = %new.replica,
            "the replica's logical volume is gone; recreating it for a resync");
        store::forget_device(new.replica);
        let name = self.create(new, true).await?;
        let mut state = self.state();
        state
            .recreated
            .retain(|_, at| at.elapsed() < RECREATED_NOTE);
        if !state.holds.was_withheld(new.replica) {
            state.recreated.insert(name.clone(), Instant::now());
        }
        Ok(name)
    }

    /// Extends a replica's logical volume to `placed.bytes`, unless it is that long already.
    pub(in crate::data) async fn extend(&self, placed: &Placed) -> Result<(), LvmProblem> {
        self.await_progress(Progress::Activated).await?;
        let (_turn, report) = self.take_turn().await?;
        let Some(step) = self.facts(&report, &[]).extension(placed)? else {
            return Ok(());
        };
        self.lvm.apply(&step).await?;
        tracing::info!(pool = %self.settings.name, lvm = %self.settings.target, "{step}");
        // An older report would make the volume look shrunk once the new size is committed.
        self.refresh().await;
        self.latest_report().map(drop)
    }

    pub(super) async fn delete(&self, replica: ReplicaId) -> Result<(), LvmProblem> {
        let (_turn, report) = self.take_turn().await?;
        let volume = self.facts(&report, &[]).removal(replica)?;
        self.remove_area(&report, replica).await?;
        if let Some(volume) = volume {
            self.remove_volume(volume).await?;
        } else {
            self.ensure_not_elsewhere(replica).await?;
        }
        store::forget_device(replica);
        Ok(())
    }

    async fn remove_volume(&self, volume: &LogicalVolume) -> Result<(), LvmProblem> {
        self.lvm.remove(&volume.uuid).await?;
        tracing::info!(pool = %self.settings.name, volume = %volume.name, "removed a logical volume");
        if let Some(report) = &mut self.state().report {
            report.forget(&volume.uuid);
        }
        Ok(())
    }

    async fn await_progress(&self, wanted: Progress) -> Result<(), LvmProblem> {
        let mut rounds = self.rounds();
        let reached = tokio::time::timeout(
            FIRST_ROUND_TIMEOUT,
            rounds.wait_for(|progress| *progress >= wanted),
        );
        reached.await.map(drop).map_err(|_| LvmProblem::NotReady)
    }

    /// Waits for the turn, and returns a report that was started after this call. Callers that wait
    /// together share one.
    async fn take_turn(&self) -> Result<(tokio::sync::MutexGuard<'_, ()>, Report), LvmProblem> {
        let asked = Instant::now();
        let turn = self.turn.lock().await;
        if self
            .state()
            .attempt
            .as_ref()
            .is_none_or(|attempt| attempt.started <= asked)
        {
            self.refresh().await;
        }
        Ok((turn, self.latest_report()?))
    }

    async fn refresh(&self) {
        let started = Instant::now();
        let report = self.lvm.report().await;
        let mut state = self.state();
        let error = report.map(|report| state.report = Some(report)).err();
        let previous = state
            .attempt
            .replace(Attempt {
                started,
                error: error.clone(),
            })
            .and_then(|attempt| attempt.error);
        if let Some(error) = error.filter(|error| previous.as_ref() != Some(error)) {
            tracing::error!(pool = %self.settings.name, %error, "LVM pool is unavailable");
        }
    }

    /// The latest report, or why it failed.
    fn latest_report(&self) -> Result<Report, LvmProblem> {
        let state = self.state();
        match &state.attempt {
            Some(Attempt {
                error: Some(error), ..
            }) => Err(error.clone().into()),
            _ => state.report.clone().ok_or(LvmProblem::NotReady),
        }
    }

    fn last_good_report(&self) -> Result<Report, LvmProblem> {
        let report = self.state().report.clone();
        report.map_or_else(|| self.latest_report(), Ok)
    }

    /// The replicas whose device fails reads.
    async fn probe(&self, mut devices: BTreeMap<ReplicaId, PathBuf>) -> BTreeSet<ReplicaId> {
        let mut probes = self.probes.lock().await;
        while probes.try_join_next().is_some() {}
        if !probes.is_empty() {
            return BTreeSet::new();
        }
        probes.spawn_blocking(move || {
            devices.retain(|_, path| device::is_unreadable(path));
            devices.into_keys().collect()
        });
        let finished = tokio::time::timeout(PROBE_TIMEOUT, probes.join_next()).await;
        finished
            .ok()
            .flatten()
            .and_then(Result::ok)
            .unwrap_or_default()
    }

    fn facts<'a>(&'a self, report: &'a Report, placed: &'a [Placed]) -> Facts<'a> {
        Facts {
            settings: &self.settings,
            report,
            placed,
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("not poisoned")
    }
}

#[doc(hidden)]
impl LvmPool {
    /// Changes after every round of maintenance.
    pub fn rounds(&self) -> watch::Receiver<Progress> {
        self.progress.subscribe()
    }

    /// The first half of a round of maintenance: takes a report, and returns the replicas that must
    /// be closed because their volume was shrunk or cannot be read, each with the reason.
    pub async fn inspect(&self, placed: &[Placed]) -> BTreeMap<ReplicaId, String> {
        let _turn = self.turn.lock().await;
        self.refresh().await;
        let Ok(report) = self.last_good_report() else {
            return BTreeMap::new();
        };
        let facts = self.facts(&report, placed);
        let active = facts.replica_volumes().filter(|(_, volume)| volume.active);
        let devices = active
            .map(|(placed, volume)| (placed.replica, report.device_path(&volume.name)))
            .collect();
        let unreadable = self.probe(devices).await;
        let reason = |placed: &Placed| match facts.locate(placed) {
            Err(shrunk @ Obstacle::Shrunk { .. }) => Some(shrunk.to_string()),
            _ => unreadable
                .contains(&placed.replica)
                .then(|| "its logical volume cannot be read".to_owned()),
        };
        facts
            .replica_volumes()
            .filter_map(|(placed, _)| Some((placed.replica, reason(placed)?)))
            .collect()
    }

    /// Claims the group or thin pool for this node, unless another node has. `view` must be
    /// confirmed.
    pub async fn claim(&self, view: &ClusterView) {
        let _turn = self.turn.lock().await;
        let decide = || {
            self.latest_report()
                .map(|report| lvm_claim::decide(&self.settings, &report, view))
        };
        if let Ok(Claim::Take { remove, add }) = decide() {
            match self.lvm.change_group_tags(&remove, &[add]).await {
                // Another node may have claimed it at the same moment.
                Ok(()) => self.refresh().await,
                Err(error) => {
                    tracing::warn!(pool = %self.settings.name, %error, "cannot claim the pool")
                }
            }
        }
        let Ok(claim) = decide() else { return };
        self.state().rival_claim = if let Claim::Refused(why) = claim {
            Some(why)
        } else {
            None
        };
    }

    /// The second half: runs the commands that the report calls for. `closed` is the result of the
    /// first half.
    pub async fn repair(&self, placed: &[Placed], closed: &BTreeSet<ReplicaId>, confirmed: bool) {
        let _turn = self.turn.lock().await;
        let may_number = confirmed && self.state().holds.is_empty();
        let steps = self
            .latest_report()
            .map(|report| self.facts(&report, placed).maintenance(closed, may_number));
        let steps = steps.unwrap_or_default();
        let mut failures = Vec::new();
        for step in &steps {
            match self.lvm.apply(step).await {
                Ok(()) => {
                    tracing::info!(pool = %self.settings.name, lvm = %self.settings.target, "{step}")
                }
                Err(error) => {
                    if !self.state().failures.contains(&error) {
                        tracing::error!(pool = %self.settings.name, %error, "LVM maintenance failed");
                    }
                    failures.push(error);
                }
            }
        }
        if !steps.is_empty() {
            self.refresh().await;
        }
        failures.dedup();
        self.state().failures = failures;
        self.progress.send_replace(if confirmed {
            Progress::Numbered
        } else {
            Progress::Activated
        });
    }

    /// Describes the pool from the latest report, without running a command.
    pub async fn describe(&self, placed: impl FnOnce() -> Vec<Placed>) -> Vec<PoolReport> {
        let ready = self.await_progress(Progress::Numbered).await;
        let mut pools = match ready.and_then(|()| self.latest_report()) {
            Ok(report) => self.facts(&report, &placed()).pools(),
            Err(problem) => {
                return vec![PoolReport::unusable(
                    &self.settings.name,
                    &self.settings.target,
                    problem,
                )];
            }
        };
        let state = self.state();
        let group = self.settings.target.group();
        let recreated = state
            .recreated
            .iter()
            .filter(|(_, at)| at.elapsed() < RECREATED_NOTE);
        for pool in pools.iter_mut() {
            pool.detail.closed |= state.rival_claim.is_some();
        }
        let first = &mut pools[0].detail;
        let failures = state
            .failures
            .iter()
            .map(|error| Reason::new(ReasonCode::PoolUnusable, error.to_string()));
        for problem in state.rival_claim.clone().into_iter().chain(failures) {
            first.add_problem(problem);
        }
        for (name, _) in recreated {
            first.add_note(Reason::new(
                ReasonCode::PoolTampered,
                format!("{group}/{name} was gone and has been recreated"),
            ));
        }
        pools
    }

    /// The space that each replica occupies, according to the last report.
    pub fn used_bytes(&self) -> Vec<(ReplicaId, u64)> {
        let volumes = self
            .latest_report()
            .map(|report| report.volumes)
            .unwrap_or_default();
        volumes
            .into_iter()
            .filter_map(|volume| Some((volume.replica?.1, volume.used_bytes)))
            .collect()
    }
}
