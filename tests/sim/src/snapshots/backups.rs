//! Backup jobs, one at a time. Raft records each job and holds its snapshot (B2). The production
//! reader copies the blocks that have changed since the volume's last backup, and the result must
//! equal the snapshot.
//!
//! The operator sends the gateways' reports. A backup is a list of blocks: `client_backup`
//! simulates the repository itself.

use std::collections::{BTreeMap, BTreeSet};

use client::origin::{self, Input, Output, ReadError, Reader};
use node::control::core::Request;
use proto::cluster::{
    BackupJob, BackupRequest, FailureKind, HeldSnapshot, JobFailure, JobProgress, JobReport,
    JobState, JobStep, JobTask,
};
use proto::limits::BLOCK_SIZE;
use uuid::Uuid;

use super::links::LinkOwner;
use super::readers::{blocks_in, check_export_error, newest_view};
use crate::checker::Checker;
use crate::gateway::Gateway;
use crate::model::{Content, Model};
use crate::rng::Rng;
use crate::setup::Setup;
use crate::world::{MS, SECOND, World};

pub(super) const REPOSITORY: &str = "offsite";
/// The most blocks of one read.
const READ_BLOCKS: u64 = 200;
/// The longest pause between the submissions of two jobs.
const LONGEST_PAUSE: u64 = 2 * SECOND;

/// A snapshot's blocks, as a job has copied them.
struct Backup {
    image: usize,
    blocks: Vec<Content>,
}

/// The work on a job under one epoch.
struct Attempt {
    job: Uuid,
    epoch: u64,
    backup: Backup,
    /// The image of the backup that this one builds on.
    base: Option<usize>,
    /// A read has the id `2 * first`, and a changed-block list `2 * first + 1`, where `first` is
    /// its first block.
    reader: Reader,
    /// Of the view that the reader's sources come from.
    revision: u64,
    error: Option<ReadError>,
}

impl Attempt {
    /// Asks which blocks to copy, from `first` on.
    fn survey(&self, model: &Model, first: u64) -> Option<Input> {
        let id = 2 * first + 1;
        let bytes = first * BLOCK_SIZE..self.backup.blocks.len() as u64 * BLOCK_SIZE;
        let base = self.base.map(|base| model.images().all[base].as_origin());
        (!bytes.is_empty())
            .then(|| Input::survey(id, bytes, base.map(|base| (base.layer, base.size))))
    }
}

pub(super) struct Backups {
    rng: Rng,
    due_at: u64,
    /// The images that have had a job.
    submitted: BTreeSet<usize>,
    attempt: Option<Attempt>,
    /// The last report of an attempt that has ended, with its job and epoch.
    result: Option<(Uuid, u64, JobStep)>,
    published: BTreeMap<Uuid, Backup>,
}

impl Backups {
    pub fn new(setup: &Setup) -> Self {
        Self {
            rng: Rng::new(setup.seed ^ 0xbadu64 << 32),
            due_at: 0,
            submitted: BTreeSet::new(),
            attempt: None,
            result: None,
            published: BTreeMap::new(),
        }
    }

    /// The volume's last backup, if its snapshot still exists and is not larger.
    fn base_of(&self, model: &Model, held: &HeldSnapshot) -> Option<&Backup> {
        let record = model
            .committed()
            .backups
            .records
            .iter()
            .find(|record| record.volume == held.volume)?;
        let last = record
            .last
            .as_ref()
            .filter(|it| exists(model, &it.snapshot) && it.snapshot.size <= held.size)?;
        self.published.get(&last.id)
    }
}

fn exists(model: &Model, held: &HeldSnapshot) -> bool {
    model
        .committed()
        .catalogues
        .get(&held.volume)
        .is_some_and(|catalogue| catalogue.named(&held.name).is_some())
}

/// The job that has not ended, with its snapshot.
fn active_job(model: &Model) -> Option<(&BackupJob, &HeldSnapshot)> {
    model
        .committed()
        .backups
        .active_jobs()
        .find_map(|job| Some((job, job.work.snapshots().first()?)))
}

impl World {
    /// The next request about backups, from the operator or from the gateway that runs the job.
    pub(super) fn backup_request(&mut self) -> Option<Request> {
        self.setup.snapshots.filter(|snapshots| snapshots.backups)?;
        let since = self.model.committed().applied;
        if active_job(&self.model).is_some() {
            let report = self.job_report()?;
            self.env.log(|| format!("backup job: {report:?}"));
            return Some(Request::JobReport(self.env.new_request(since), report));
        }
        let order = self.backup_order()?;
        self.env.log(|| format!("operator: {order:?}"));
        Some(Request::Backup(self.env.new_request(since), order))
    }

    fn backup_order(&mut self) -> Option<BackupRequest> {
        let now = self.now();
        let backups = &mut self.snapshots.backups;
        if self.injector.has_healed() || now < backups.due_at {
            return None;
        }
        backups.due_at = now + backups.rng.below(LONGEST_PAUSE);
        let mut listed = self.model.listed_snapshots();
        listed.retain(|it| {
            self.model
                .images()
                .named(it)
                .is_some_and(|image| !backups.submitted.contains(&image))
        });
        if listed.is_empty() {
            return None;
        }
        if self.model.committed().backups.repositories.is_empty() {
            backups.due_at = now;
            return Some(BackupRequest::AddRepository {
                name: REPOSITORY.into(),
                location: "/backups".into(),
                key_id: None,
                gateways: (0..self.setup.gateways).map(Gateway::name).collect(),
            });
        }
        let snapshot = listed.swap_remove(backups.rng.below(listed.len() as u64) as usize);
        backups
            .submitted
            .extend(self.model.images().named(&snapshot));
        let task = JobTask::Backup {
            snapshots: vec![snapshot],
            // The cluster deletes a temporary snapshot once the next backup has replaced it as the
            // base.
            is_temporary: backups.rng.chance(300),
            is_final: false,
            keep_until_unix_ms: None,
        };
        let job = Uuid::from_u64_pair(backups.rng.next(), backups.rng.next());
        Some(BackupRequest::Submit {
            job,
            repository: REPOSITORY.into(),
            limit: None,
            task,
        })
    }

    /// Starts or ends the job. Under faults, a new attempt sometimes supersedes the current one.
    fn job_report(&mut self) -> Option<JobReport> {
        let (job, _) = active_job(&self.model)?;
        let backups = &mut self.snapshots.backups;
        let (gateway, step) = if job.state == JobState::Waiting
            || self.injector.is_injecting() && backups.rng.chance(20)
        {
            (
                Gateway::name(backups.rng.below(self.setup.gateways as u64) as usize),
                JobStep::Start,
            )
        } else {
            let (.., step) = backups
                .result
                .as_ref()
                .filter(|(id, epoch, _)| (*id, *epoch) == (job.id, job.epoch))?;
            (job.gateway.clone()?, step.clone())
        };
        Some(JobReport {
            job: job.id,
            gateway,
            epoch: job.epoch,
            step,
        })
    }

    /// Keeps one attempt going for the running job's epoch.
    pub(super) fn tend_backup(&mut self) {
        let active =
            active_job(&self.model).map(|(job, held)| (job.id, job.epoch, job.state, held.clone()));
        let running = active
            .as_ref()
            .filter(|it| it.2 == JobState::Running)
            .map(|it| (it.0, it.1));
        if self
            .snapshots
            .backups
            .attempt
            .take_if(|it| Some((it.job, it.epoch)) != running)
            .is_some()
        {
            self.drop_links(LinkOwner::Backup);
        }
        let Some((job, epoch, state, held)) = active else {
            return;
        };
        if !exists(&self.model, &held) {
            return self.env.fail(
                Checker::Catalogues,
                format!("{held:?} is gone, although a backup job holds it"),
            );
        }
        let backups = &self.snapshots.backups;
        if state != JobState::Running
            || backups
                .result
                .as_ref()
                .is_some_and(|it| (it.0, it.1) == (job, epoch))
        {
            return;
        }
        if backups.attempt.is_none() {
            self.start_attempt(job, epoch, &held);
        }
        self.dial_links(LinkOwner::Backup);
        let attempt = self
            .snapshots
            .backups
            .attempt
            .as_mut()
            .expect("it has started");
        if let Some(view) =
            newest_view(&self.gateways).filter(|view| view.revision > attempt.revision)
        {
            attempt.revision = view.revision;
            let sources = origin::sources(
                view,
                self.model.images().all[attempt.backup.image].as_origin(),
            );
            self.backup_step(Input::Sources(sources));
        }
        self.backup_step(Input::Tick);
        if let Some(attempt) = self
            .snapshots
            .backups
            .attempt
            .take_if(|it| it.error.is_some() || it.reader.is_idle())
        {
            self.drop_links(LinkOwner::Backup);
            self.end_attempt(attempt);
        }
    }

    fn start_attempt(&mut self, job: Uuid, epoch: u64, held: &HeldSnapshot) {
        let image = self
            .model
            .images()
            .find(held.volume, held.layer)
            .expect("a job holds a completed snapshot");
        let base = self.snapshots.backups.base_of(&self.model, held);
        let mut blocks = base.map(|base| base.blocks.clone()).unwrap_or_default();
        blocks.resize((held.size / BLOCK_SIZE) as usize, Content::Zero);
        let attempt = Attempt {
            job,
            epoch,
            backup: Backup { image, blocks },
            base: base.map(|base| base.image),
            reader: Reader::default(),
            revision: 0,
            error: None,
        };
        let survey = attempt.survey(&self.model, 0);
        self.snapshots.backups.attempt = Some(attempt);
        if let Some(input) = survey {
            self.backup_step(input);
        }
    }

    pub(super) fn backup_step(&mut self, input: Input) {
        let now = self.now() / MS;
        let mut outputs = Vec::new();
        let Some(attempt) = &mut self.snapshots.backups.attempt else {
            return;
        };
        attempt.reader.step(now, input, &mut outputs);
        let mut requests = Vec::new();
        for output in outputs {
            let attempt = self
                .snapshots
                .backups
                .attempt
                .as_mut()
                .expect("only a tick ends an attempt");
            match output {
                Output::Link(output) => self.link_output(LinkOwner::Backup, output),
                Output::Read {
                    id,
                    result: Ok(data),
                } => {
                    for (stored, bytes) in attempt.backup.blocks[id as usize / 2..]
                        .iter_mut()
                        .zip(blocks_in(&data))
                    {
                        *stored = Content::of(&bytes);
                    }
                }
                Output::Mapped {
                    id,
                    result: Ok(allocation),
                } => {
                    let mut surveyed = id / 2;
                    for (bytes, is_listed) in allocation.runs(surveyed * BLOCK_SIZE) {
                        surveyed = bytes.end / BLOCK_SIZE;
                        if !is_listed {
                            continue;
                        }
                        for first in
                            (bytes.start / BLOCK_SIZE..surveyed).step_by(READ_BLOCKS as usize)
                        {
                            let len = ((surveyed - first).min(READ_BLOCKS) * BLOCK_SIZE) as u32;
                            requests.push(Input::Read {
                                id: 2 * first,
                                offset: first * BLOCK_SIZE,
                                len,
                            });
                        }
                    }
                    requests.extend(attempt.survey(&self.model, surveyed));
                }
                Output::Read {
                    result: Err(error), ..
                }
                | Output::Mapped {
                    result: Err(error), ..
                } => {
                    attempt.error = Some(error);
                }
                Output::Measured { .. } => unreachable!("no backup asks for that"),
            }
        }
        for request in requests {
            self.backup_step(request);
        }
    }

    fn end_attempt(
        &mut self,
        Attempt {
            job,
            epoch,
            mut backup,
            base,
            error,
            ..
        }: Attempt,
    ) {
        let step = match (error, base) {
            // The next attempt has no base, and reads everything.
            (Some(error @ ReadError::Deleted), Some(base)) => {
                return check_export_error(
                    &mut self.env,
                    &self.replicas,
                    &self.model,
                    base,
                    &error,
                );
            }
            (Some(error), _) => {
                check_export_error(
                    &mut self.env,
                    &self.replicas,
                    &self.model,
                    backup.image,
                    &error,
                );
                JobStep::Failed(JobFailure {
                    kind: FailureKind::Failed,
                    message: format!("{error:?}"),
                })
            }
            (None, _) => {
                self.check_backup(&mut backup, base);
                self.counters.backups += 1;
                self.counters.incremental_backups += u64::from(base.is_some());
                self.snapshots.backups.published.insert(job, backup);
                JobStep::Done {
                    progress: JobProgress::default(),
                    warning: None,
                    has_expired: false,
                }
            }
        };
        self.snapshots.backups.result = Some((job, epoch, step));
    }

    /// Compares a backup with its snapshot. A block that the checker no longer tracks stays
    /// untracked until a later backup reads it.
    fn check_backup(&mut self, backup: &mut Backup, base: Option<usize>) {
        let place = format!(
            "in a backup that builds on {:?}",
            base.map(|base| &self.model.images().all[base].name)
        );
        for (block, stored) in (0..).zip(&mut backup.blocks) {
            if *self.model.images().all[backup.image].content(block) == Content::Unchecked {
                *stored = Content::Unchecked;
            } else if *stored != Content::Unchecked {
                self.model.observe_block(
                    &mut self.env,
                    backup.image,
                    block,
                    Some(stored.clone()),
                    &place,
                );
            }
        }
    }

    /// Requires that a backup of the current volume ends. The cluster must be healed.
    pub(crate) fn await_backup(&mut self) {
        self.await_that(Checker::Waits, "a backup does not end after healing", |w| {
            active_job(&w.model).is_none_or(|(_, held)| held.volume != w.current().id)
        });
    }
}
