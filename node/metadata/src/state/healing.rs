//! Commands of the scheduler, its settings and its jobs. `changes` has the commands that change a
//! mirror's definition, and `creation` those that let a new volume start without a node.

mod changes;
pub(crate) mod creation;

use proto_base::id::*;
use proto_base::limits::MAX_REPLICAS;
use proto_cluster::cluster::*;
use proto_cluster::level::FeatureLevel;
use serde::{Deserialize, Serialize};

pub use self::changes::MAX_RETIRED;
use super::resize::{ResizeStep, count_copy};
use super::{Answer, Change, Metadata};
use crate::command::{LeaseVerdict, PlannedReplica};
pub use crate::parts::healing::MAX_JOBS;
use crate::snapshot::BadSnapshot;

/// This part of the metadata. The rest is in each volume and mirror.
pub type HealingState = HealingView;

/// A change of this part of the metadata.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HealingCommand {
    /// Changes the given settings.
    Configure(SettingsUpdate),
    /// Records the zone in a node's configuration.
    SetZone { node: NodeId, zone: Option<String> },
    /// Holds or allows rebuilds of a node's replicas.
    SetMaintenance { node: NodeId, on: bool },
    /// Changes the given settings of a volume. The scheduler then adds or removes replicas.
    SetRedundancy {
        volume: VolumeId,
        replicas: Option<u32>,
        min_in_sync: Option<u32>,
    },
    /// Starts jobs. A job with the same goal continues, and one with another goal for the same
    /// subject is replaced.
    StartJobs(Vec<Job>),
    /// Ends the jobs about these subjects.
    EndJobs(Vec<Goal>),
    /// Plans a change of a mirror that has none, if its in-sync set still has the `expected`
    /// version.
    PlanChange {
        volume: VolumeId,
        mirror: MirrorId,
        expected: SetVersion,
        add: Option<PlannedReplica>,
        remove: Option<ReplicaId>,
        cause: Cause,
    },
    /// Ends a planned change where it stands. A replica that has entered the definition stays
    /// there.
    EndChange {
        volume: VolumeId,
        mirror: MirrorId,
        change: MirrorChange,
    },
    /// The session's owner carries out a step of the planned change (R2).
    Redefine {
        volume: VolumeId,
        mirror: MirrorId,
        epoch: Epoch,
        expected: SetVersion,
        step: Redefinition,
    },
    /// Names the gateway that opens a volume for maintenance, or none.
    SetCaretaker {
        volume: VolumeId,
        caretaker: Option<Caretaker>,
    },
    /// The caretaker opens its session.
    OpenForMaintenance { volume: VolumeId, gateway: String },
    /// Starts a scheduled scrub at this time, or cancels it.
    SetScrub {
        volume: VolumeId,
        started_unix_ms: Option<u64>,
    },
    /// The session's owner records the progress of the scheduled scrub, or the result of any scrub.
    RecordScrub {
        volume: VolumeId,
        epoch: Epoch,
        scrub: Scrub,
    },
    /// Drops the tombstones, jobs and settings of a node that has been removed.
    ForgetNode { node: NodeId },
    /// Replaces a replica of a new volume that its node has not created.
    #[doc(hidden)]
    Relocate {
        volume: VolumeId,
        mirror: MirrorId,
        from: ReplicaId,
        to: PlannedReplica,
    },
    /// Makes a new volume ready without the replicas that their nodes have not created.
    #[doc(hidden)]
    StartDegraded { volume: VolumeId },
    /// Continues the resize that waits for moves, if it still has this sequence.
    #[doc(hidden)]
    StepResize {
        volume: VolumeId,
        sequence: u64,
        step: ResizeStep,
    },
    /// Records when a node's maintenance began, unless it has ended.
    #[doc(hidden)]
    DateMaintenance { node: NodeId, unix_ms: u64 },
    /// Records the zone in a gateway's configuration.
    #[doc(hidden)]
    SetGatewayZone {
        gateway: String,
        zone: Option<String>,
    },
}

impl Metadata {
    pub(super) fn apply_healing(
        &mut self,
        command: HealingCommand,
        change: &mut Change,
    ) -> Result<Answer, Refused> {
        use HealingCommand::*;
        let before = self.healing.clone();
        match command {
            Configure(update) => self.healing.configure(update)?,
            SetZone { node, zone } => self.healing.set_zone(node, zone, &self.members)?,
            SetMaintenance { node, on } => self.healing.set_maintenance(node, on, &self.members)?,
            DateMaintenance { node, unix_ms } => self.healing.date_maintenance(node, unix_ms),
            SetGatewayZone { gateway, zone } => {
                self.gateways.require([&gateway])?;
                self.healing.set_gateway_zone(gateway, zone)?;
            }
            SetRedundancy {
                volume,
                replicas,
                min_in_sync,
            } => {
                self.set_redundancy(volume, replicas, min_in_sync, change)?;
            }
            StartJobs(jobs) => self.healing.start_jobs(jobs)?,
            EndJobs(goals) => self.healing.end_jobs(&goals),
            PlanChange {
                volume,
                mirror,
                expected,
                add,
                remove,
                cause,
            } => {
                self.plan_change(volume, mirror, expected, add, remove, cause)?;
                count_copy(self.volumes.get_mut(volume)?, mirror);
                change.mark();
            }
            EndChange {
                volume,
                mirror,
                change: planned,
            } => change.mark_if(self.end_change(volume, mirror, planned)?),
            Redefine {
                volume,
                mirror,
                epoch,
                expected,
                step,
            } => {
                let set = changes::redefine(
                    self.volumes
                        .mirror_to_change(volume, mirror, epoch, expected)?,
                    step,
                )?;
                change.mark();
                return Ok(Answer::Set(set));
            }
            SetCaretaker { volume, caretaker } => {
                let volume = self.volumes.kept_mut(volume)?;
                // A snapshot has begun since the scheduler decided, and closing its session would
                // cancel it.
                let is_needed = volume.snapshots.pending.is_some()
                    && volume.export.is_none()
                    && volume.borrower().is_none();
                if caretaker.is_some() || !is_needed {
                    change.set(&mut volume.healing.caretaker, caretaker);
                }
            }
            OpenForMaintenance { volume, gateway } => {
                return self.open_for_maintenance(volume, gateway, change);
            }
            SetScrub {
                volume,
                started_unix_ms,
            } => {
                let scrub = started_unix_ms.map(|started_unix_ms| Scrub {
                    started_unix_ms,
                    ..Scrub::default()
                });
                change.set(&mut self.volumes.kept_mut(volume)?.healing.scrub, scrub);
            }
            RecordScrub {
                volume,
                epoch,
                scrub,
            } => {
                let healing = &mut self.volumes.owned(volume, epoch)?.healing;
                if scrub.finished_unix_ms.is_some() {
                    change.set(&mut healing.scrub, None);
                    change.set(&mut healing.last_scrub, Some(scrub));
                } else if healing
                    .scrub
                    .is_some_and(|running| running.started_unix_ms == scrub.started_unix_ms)
                {
                    change.set(&mut healing.scrub, Some(scrub));
                }
            }
            ForgetNode { node } => self.forget_node(node, change)?,
            Relocate {
                volume,
                mirror,
                from,
                to,
            } => {
                self.relocate(volume, mirror, from, to)?;
                change.mark();
            }
            StepResize {
                volume,
                sequence,
                step,
            } => self.step_resize(volume, sequence, step, change)?,
            StartDegraded { volume } => {
                self.start_degraded(volume)?;
                change.mark();
            }
        }
        change.mark_if(before != self.healing);
        Ok(Answer::Done)
    }

    fn set_redundancy(
        &mut self,
        volume: VolumeId,
        replicas: Option<u32>,
        min_in_sync: Option<u32>,
        change: &mut Change,
    ) -> Result<(), Refused> {
        let volume = self.volumes.kept_mut(volume)?;
        let replicas = replicas.unwrap_or(volume.replicas);
        let minimum = min_in_sync.unwrap_or(volume.min_in_sync);
        if replicas == 0 || replicas as usize > MAX_REPLICAS {
            return Err(BadValue::Replicas { replicas }.into());
        }
        if minimum == 0 || minimum > replicas {
            return Err(BadValue::ChangedMinInSync { minimum, replicas }.into());
        }
        let fewest = volume
            .mirrors
            .iter()
            .map(|mirror| mirror.in_sync.members.len())
            .min()
            .unwrap_or(0);
        if minimum > volume.min_in_sync && minimum as usize > fewest {
            return Err(Conflict::TooFewInSync {
                minimum,
                in_sync: fewest,
            }
            .into());
        }
        change.set(&mut volume.replicas, replicas);
        change.set(&mut volume.min_in_sync, minimum);
        Ok(())
    }

    /// The assignment names the epoch that it replaces, so this never supersedes a session that
    /// opened since.
    fn open_for_maintenance(
        &mut self,
        id: VolumeId,
        gateway: String,
        change: &mut Change,
    ) -> Result<Answer, Refused> {
        let volume = self.volumes.kept(id)?;
        if volume.caretaker() != Some(&gateway) {
            return Err(Refused::volume(
                &volume.name,
                VolumeIs::NotAssigned { gateway },
            ));
        }
        // No lease is judged to have ended, so the new owner fences the old one or waits for it
        // (R3).
        let verdict = LeaseVerdict {
            term: 0,
            epoch: volume.session.epoch,
            ended: false,
        };
        let answer = self.open_session(verdict.term, id, gateway.clone(), true, verdict, change)?;
        let volume = self.volumes.get_mut(id)?;
        volume.healing.maintenance_epoch = Some(volume.session.epoch);
        volume.healing.caretaker = Some(Caretaker {
            gateway,
            epoch: volume.session.epoch,
        });
        Ok(answer)
    }

    fn forget_node(&mut self, node: NodeId, change: &mut Change) -> Result<(), Refused> {
        if let Some(member) = self.members.get(node) {
            return Err(MemberRefusal::StillMember {
                node: member.name.clone(),
            }
            .into());
        }
        self.healing.forget_node(node);
        self.volumes
            .drop_tombstones(|replica| replica.node == node, change);
        Ok(())
    }

    /// Checks the scheduler's state and the mirrors' changes in a decoded snapshot.
    pub(crate) fn check_healing(&self) -> Result<(), BadSnapshot> {
        self.healing.check()?;
        self.healing.check_level(self.feature_level)?;
        if self.healing.view().settings.background_share.is_some()
            && self.feature_level < FeatureLevel::BACKGROUND_SHARE
        {
            return Err(BadSnapshot::senseless(format!(
                "the background share needs feature level {}",
                FeatureLevel::BACKGROUND_SHARE
            )));
        }
        if self.healing.view().settings.shutdown_wait_ms.is_some()
            && self.feature_level < FeatureLevel::JOINT_SHUTDOWN
        {
            return Err(BadSnapshot::senseless(format!(
                "the limit of a shutdown needs feature level {}",
                FeatureLevel::JOINT_SHUTDOWN
            )));
        }
        let mut mirrors = self.volumes.iter().flat_map(|volume| &volume.mirrors);
        let is_used = !is_default(&self.healing)
            || self.volumes.iter().any(|volume| {
                !is_default(&volume.healing)
                    || volume.lifecycle.claim.is_some()
                    || volume.lifecycle.import_incomplete
            })
            || mirrors
                .clone()
                .any(|mirror| !is_default(&mirror.healing) || mirror.shares_a_node());
        if is_used && self.feature_level < FeatureLevel::HEALING {
            return Err(BadSnapshot::senseless(format!(
                "replica moves need feature level {}",
                FeatureLevel::HEALING
            )));
        }
        mirrors.try_for_each(|mirror| {
            changes::check(mirror).map_err(|bad| bad.within(format!("mirror {}", mirror.id)))
        })
    }
}
