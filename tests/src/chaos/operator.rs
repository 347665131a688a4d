//! The administrator of a chaos run, who resizes the volume, takes snapshots, moves replicas and
//! drains pools and nodes while faults strike. A fault may fail any command, so each command is
//! repeated until the cluster shows its effect.

use std::path::PathBuf;
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use bytes::Bytes;
use cli::config::Cluster;
use cli::load::{Initiator, Request, Rng};
use client::block::SECTOR;
use proto::cluster::{ClusterView, ReplicaInfo, Role, VolumeInfo};

use super::lab::{Lab, POOLS};
use super::run::{VOLUME, say};
use super::snapshots::Snapshots;

/// The initiator that writes to the space that each resize adds.
pub(super) const INITIATOR: &str = "iqn.2026-11.io.md99:operator";
/// Bytes that one resize adds. It is no multiple of a stripe, so the last chunks vary.
const GROWTH: u64 = 1 << 20;
/// Sectors that are written at the end of the volume after each resize.
const MARK_SECTORS: u64 = 24;
/// Timeout for one step of an operation, which may have to outlast a whole round of faults.
const STEP_TIMEOUT: Duration = Duration::from_secs(300);
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// An administrative operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Operation {
    Resize,
    Snapshot,
    Move,
    DrainPool,
    DrainNode,
}

impl Operation {
    /// The operations of a run, which take turns in this order.
    pub const ALL: [Self; 5] = [
        Self::Resize,
        Self::Snapshot,
        Self::Move,
        Self::DrainPool,
        Self::DrainNode,
    ];

    /// The command that performs it.
    pub fn name(self) -> &'static str {
        match self {
            Self::Resize => "resize-volume",
            Self::Snapshot => "create-snapshot",
            Self::Move => "move-replica",
            Self::DrainPool => "drain-pool",
            Self::DrainNode => "drain-node",
        }
    }
}

/// Runs the `cluster` command on the cluster under test.
pub(super) struct CommandLine {
    program: PathBuf,
    config: PathBuf,
}

impl CommandLine {
    pub fn of(lab: &Lab) -> Self {
        Self {
            program: lab.program(),
            config: lab.config_path(),
        }
    }

    /// Repeats a command until it succeeds.
    pub async fn run(&self, args: &[&str]) -> Result<()> {
        retry(&args.join(" "), || self.attempt(args))
            .await
            .map(drop)
    }

    /// Runs a command once, and returns its standard output.
    pub async fn attempt(&self, args: &[&str]) -> Result<Vec<u8>> {
        let mut command = tokio::process::Command::new(&self.program);
        command
            .args(args)
            .env("MD99_CONFIG", &self.config)
            .stdin(Stdio::null())
            .kill_on_drop(true);
        let output = command.output().await?;
        ensure!(
            output.status.success(),
            "{}",
            String::from_utf8_lossy(&output.stderr).trim()
        );
        Ok(output.stdout)
    }
}

/// Repeats an attempt until it succeeds, for at most [`STEP_TIMEOUT`].
pub(super) async fn retry<T, F: Future<Output = Result<T>>>(
    what: &str,
    attempt: impl Fn() -> F,
) -> Result<T> {
    let until = Instant::now() + STEP_TIMEOUT;
    let mut last = "no answer".to_owned();
    while Instant::now() < until {
        match tokio::time::timeout_at(until.into(), attempt()).await {
            Ok(Ok(value)) => return Ok(value),
            Ok(Err(error)) => last = error.to_string(),
            Err(_) => break,
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
    bail!("{what}: not done after {STEP_TIMEOUT:?}: {last}")
}

/// Performs operations, one at a time.
pub(super) struct Operator {
    pub commands: CommandLine,
    pub cluster: Cluster,
    pub line: Initiator,
    pub snapshots: Snapshots,
}

impl Operator {
    /// Completes an operation. `seed` chooses its replica and destination.
    pub async fn perform(&self, operation: Operation, seed: u64) -> Result<()> {
        let mut rng = Rng::new(seed);
        let (view, volume) = self.wait_for("the volume", |_| true).await?;
        let index = rng.below(volume.mirrors.len() as u64) as usize;
        let replicas = &volume.mirrors[index].replicas;
        let replica = &replicas[rng.below(replicas.len() as u64) as usize];
        let node = cli::status::name(&view, replica.node);
        let from = format!("{node}/{}", replica.pool);
        match operation {
            Operation::Resize => self.resize(volume.size + GROWTH).await,
            Operation::Snapshot => self.snapshots.replace(self, &volume).await,
            Operation::Move => {
                let destinations = destinations(&view, replicas, replica);
                let to = &destinations[rng.below(destinations.len() as u64) as usize];
                let mirror = index.to_string();
                let args = [
                    "move-replica",
                    VOLUME,
                    "--mirror",
                    &mirror,
                    "--from",
                    &from,
                    "--to",
                    to,
                    "--no-wait",
                ];
                say(args.join(" "));
                let has_moved =
                    |volume: &VolumeInfo| !all_replicas(volume).any(|other| other.id == replica.id);
                // A request that seemed to fail may have moved the replica, and its repetition
                // would then be refused.
                tokio::select! {
                    Err(error) = self.commands.run(&args) => Err(error),
                    moved = self.wait_for("the move", has_moved) => moved.map(drop),
                }
            }
            Operation::DrainPool => {
                self.drain(operation, &from, |other| {
                    other.node == replica.node && other.pool == replica.pool
                })
                .await
            }
            Operation::DrainNode => {
                self.drain(operation, &node, |other| other.node == replica.node)
                    .await
            }
        }
    }

    async fn resize(&self, size: u64) -> Result<()> {
        say(format!("resize-volume to {} MiB", size >> 20));
        self.commands
            .run(&["resize-volume", VOLUME, "--size", &size.to_string()])
            .await?;
        let lba = size / SECTOR - MARK_SECTORS;
        let write = || async {
            Ok(self
                .line
                .run(Request::Write {
                    sector: lba,
                    data: mark(size),
                    fua: false,
                })
                .await?)
        };
        retry("a write to the new space", write).await.map(drop)
    }

    /// Empties a place, and then lets it take replicas again.
    async fn drain(
        &self,
        operation: Operation,
        place: &str,
        is_there: impl Fn(&ReplicaInfo) -> bool,
    ) -> Result<()> {
        say(format!("{} {place}", operation.name()));
        self.commands
            .run(&[operation.name(), place, "--no-wait"])
            .await?;
        self.wait_for("the drain", |volume| !all_replicas(volume).any(&is_there))
            .await?;
        self.commands
            .run(&[operation.name(), place, "--cancel"])
            .await
    }

    /// Waits until the volume satisfies `holds`.
    async fn wait_for(
        &self,
        what: &str,
        holds: impl Fn(&VolumeInfo) -> bool,
    ) -> Result<(ClusterView, VolumeInfo)> {
        retry(what, || async {
            let status = self.cluster.control.status(false).await?;
            let Some(volume) = status.view.volume_named(VOLUME).cloned() else {
                bail!("the volume is gone")
            };
            ensure!(
                holds(&volume),
                "\n{}",
                cli::status::mirror_table(&status, &volume)
            );
            Ok((status.view, volume))
        })
        .await
    }

    /// Checks that the space of every resize since `first_size` holds its mark, and otherwise
    /// zeroes.
    pub async fn read_back(&self, first_size: u64) -> Result<()> {
        let (_, volume) = self.wait_for("the volume", |_| true).await?;
        for start in (first_size..volume.size).step_by(GROWTH as usize) {
            let lba = start / SECTOR;
            let sectors = (GROWTH / SECTOR) as u32;
            let read = || async {
                Ok(self
                    .line
                    .run(Request::Read {
                        sector: lba,
                        count: sectors,
                    })
                    .await?)
            };
            let data = retry("a read of the new space", read).await?;
            check_growth(start, &data)?;
        }
        self.line.log_out().await;
        Ok(())
    }
}

/// Checks the space that resizes have added from byte `start` on.
pub(super) fn check_growth(start: u64, data: &[u8]) -> Result<()> {
    for (start, added) in (start..)
        .step_by(GROWTH as usize)
        .zip(data.chunks(GROWTH as usize))
    {
        let (zeroes, end) = added.split_at((GROWTH - MARK_SECTORS * SECTOR) as usize);
        let is_right = zeroes.iter().all(|byte| *byte == 0) && end == mark(start + GROWTH);
        ensure!(
            is_right,
            "the space that a resize added at byte {start} holds wrong data"
        );
    }
    Ok(())
}

/// The data at the end of the volume when it had this size.
fn mark(size: u64) -> Bytes {
    size.to_le_bytes()
        .repeat((MARK_SECTORS * SECTOR / 8) as usize)
        .into()
}

fn all_replicas(volume: &VolumeInfo) -> impl Iterator<Item = &ReplicaInfo> {
    volume.mirrors.iter().flat_map(|mirror| &mirror.replicas)
}

/// The other pools of the replica's own node, and the pools of the nodes that the mirror does not
/// use.
fn destinations(view: &ClusterView, mirror: &[ReplicaInfo], moved: &ReplicaInfo) -> Vec<String> {
    let mut found = Vec::new();
    for node in view
        .members
        .iter()
        .filter(|member| member.role == Role::Node)
    {
        if node.id != moved.node && mirror.iter().any(|replica| replica.node == node.id) {
            continue;
        }
        for pool in (1..=POOLS).map(|number| format!("pool-{number}")) {
            if node.id != moved.node || pool != moved.pool {
                found.push(format!("{}/{pool}", node.name));
            }
        }
    }
    found
}
