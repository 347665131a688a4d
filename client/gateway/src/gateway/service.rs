//! The gateway's gRPC service for the command line: statistics, and verify and scrub, which run
//! through the volume's owner under range locks.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use client_engine::mirror::Comparison;
use client_engine::volume::VolumeCommand;
use proto_base::id::{RegionIndex, ReplicaId, VolumeId};
use proto_base::limits::{BLOCK_SIZE, REGION_BLOCKS};
use proto_cluster::cluster::Scrub;
use proto_grpc::convert::volume_id;
use proto_grpc::pb::verify_event::Event;
use proto_grpc::pb::{self, gateway_server};
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::Shared;
use super::owner::OpenSession;

/// Regions compared at once.
const CONCURRENT_REGIONS: usize = 4;
/// How long to wait for a closed volume to open for a comparison.
const OPEN_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum differences reported individually. Further ones are only counted.
const MAX_REPORTED: u64 = 10_000;
/// Regions between two reports of progress.
const PROGRESS_EVERY: u64 = 32;

/// What a comparison of replicas does with a difference.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OnDifference {
    Report,
    Repair,
}

pub(super) struct Service {
    shared: Arc<Shared>,
}

impl Service {
    pub(super) fn new(shared: Arc<Shared>) -> Self {
        Self { shared }
    }

    fn start(&self, volume: &[u8], action: OnDifference) -> Result<Response<Events>, Status> {
        let repair = action == OnDifference::Repair;
        let volume =
            volume_id("volume", volume).map_err(|bad| Status::invalid_argument(bad.to_string()))?;
        let (sender, receiver) = mpsc::channel(64);
        let shared = self.shared.clone();
        tokio::spawn(async move {
            let pin = Pin::new(&shared, volume);
            let compared = tokio::select! {
                compared = compare(&shared, volume, repair, &sender) => compared,
                // The client has disconnected, so stop holding the volume open.
                () = sender.closed() => Ok(()),
            };
            if let Err(status) = compared {
                let _ = sender.send(Err(status)).await;
            }
            drop(pin);
        });
        Ok(Response::new(ReceiverStream::new(receiver)))
    }
}

type Events = ReceiverStream<Result<pb::VerifyEvent, Status>>;

/// Keeps a volume open during a verify or scrub.
struct Pin<'a> {
    shared: &'a Shared,
    volume: VolumeId,
}

impl<'a> Pin<'a> {
    fn new(shared: &'a Shared, volume: VolumeId) -> Self {
        *shared.pinned().entry(volume).or_default() += 1;
        shared.changed.notify_one();
        Self { shared, volume }
    }
}

impl Drop for Pin<'_> {
    fn drop(&mut self) {
        let mut pinned = self.shared.pinned();
        let left = pinned.get_mut(&self.volume).map_or(0, |n| {
            *n -= 1;
            *n
        });
        if left == 0 {
            pinned.remove(&self.volume);
        }
        drop(pinned);
        self.shared.changed.notify_one();
    }
}

async fn compare(
    shared: &Shared,
    volume: VolumeId,
    repair: bool,
    events: &mpsc::Sender<Result<pb::VerifyEvent, Status>>,
) -> Result<(), Status> {
    let opened = async {
        loop {
            let found = shared
                .sessions()
                .get(&volume)
                .map(|s| (s.volume.clone(), s.commands.clone(), s.epoch));
            match found {
                Some(found) => return found,
                None => tokio::time::sleep(Duration::from_millis(50)).await,
            }
        }
    };
    let (info, commands, epoch) =
        tokio::time::timeout(OPEN_TIMEOUT, opened)
            .await
            .map_err(|_| {
                Status::failed_precondition("this gateway could not open the volume; see its log")
            })?;
    let regions: Vec<(usize, RegionIndex)> = (info.mirrors.iter().enumerate())
        .flat_map(|(i, mirror)| {
            let regions = (mirror.size / BLOCK_SIZE).div_ceil(REGION_BLOCKS) as u32;
            (0..regions).map(move |r| (i, RegionIndex(r)))
        })
        .collect();
    let total: u64 = info.mirrors.iter().map(|m| m.size / BLOCK_SIZE).sum();
    let started_unix_ms = super::unix_ms();
    let mut summary = pb::VerifySummary::default();
    let mut skipped: BTreeMap<ReplicaId, ()> = BTreeMap::new();
    let mut running: std::collections::VecDeque<(usize, oneshot::Receiver<Comparison>)> =
        Default::default();
    let mut next = regions.into_iter();
    let mut done = 0;
    loop {
        while running.len() < CONCURRENT_REGIONS {
            let Some((mirror, region)) = next.next() else {
                break;
            };
            let (answer, receiver) = oneshot::channel();
            commands
                .send(VolumeCommand::Compare {
                    mirror,
                    region,
                    repair,
                    answer,
                })
                .map_err(|_| Status::aborted("the volume's session has ended"))?;
            running.push_back((mirror, receiver));
        }
        let Some((mirror, receiver)) = running.pop_front() else {
            break;
        };
        let comparison = receiver
            .await
            .map_err(|_| Status::aborted("the volume's session has ended"))?;
        done += 1;
        summary.blocks_compared += comparison.blocks;
        summary.repaired += comparison.repaired;
        skipped.extend(comparison.absent.iter().map(|r| (*r, ())));
        for difference in differences(&comparison) {
            summary.differences += difference.blocks;
            if summary.differences <= MAX_REPORTED {
                let difference = pb::VerifyDifference {
                    mirror: info.mirrors[mirror].id.into(),
                    mirror_index: mirror as u32,
                    ..difference
                };
                send(events, Event::Difference(difference)).await?;
            }
        }
        if done % PROGRESS_EVERY == 0 {
            let progress = pb::VerifyProgress {
                blocks_done: summary.blocks_compared,
                blocks_total: total,
            };
            send(events, Event::Progress(progress)).await?;
        }
    }
    if repair && skipped.is_empty() {
        // This restarts the schedule. A cluster below feature level 3 has none, and refuses the
        // record.
        let finished_unix_ms = Some(super::unix_ms());
        let damaged = summary.differences;
        let repaired = summary.repaired;
        let scrub = Scrub {
            started_unix_ms,
            finished_unix_ms,
            regions: done,
            damaged,
            repaired,
        };
        let _ = shared.control.record_scrub(volume, epoch, scrub).await;
    }
    summary.skipped = (skipped.into_keys())
        .map(|replica| pb::VerifySkipped {
            replica: replica.into(),
            why: "not in sync".into(),
        })
        .collect();
    send(events, Event::Summary(summary)).await
}

async fn send(
    events: &mpsc::Sender<Result<pb::VerifyEvent, Status>>,
    event: Event,
) -> Result<(), Status> {
    let event = pb::VerifyEvent { event: Some(event) };
    events
        .send(Ok(event))
        .await
        .map_err(|_| Status::cancelled("the client disconnected"))
}

/// A comparison's differences by block. The caller fills in the mirror.
fn differences(comparison: &Comparison) -> impl Iterator<Item = pb::VerifyDifference> {
    let mut found: BTreeMap<u64, pb::VerifyDifference> = BTreeMap::new();
    let blank = |block: u64, what: &str| pb::VerifyDifference {
        block,
        blocks: 1,
        what: what.into(),
        ..Default::default()
    };
    for block in &comparison.differ {
        let entry = found
            .entry(block.0)
            .or_insert_with(|| blank(block.0, "replicas differ"));
        entry.replicas = comparison.replicas.iter().map(|r| (*r).into()).collect();
    }
    for (replica, block) in &comparison.bad {
        let entry = found
            .entry(block.0)
            .or_insert_with(|| blank(block.0, "checksum"));
        if entry.what != "checksum" {
            entry.what = "replicas differ, checksum".into();
            entry.replicas.clear();
        }
        entry.replicas.push((*replica).into());
    }
    found.into_values()
}

#[tonic::async_trait]
impl gateway_server::Gateway for Service {
    type VerifyVolumeStream = Events;
    type ScrubVolumeStream = Events;

    async fn verify_volume(
        &self,
        request: Request<pb::VerifyVolumeRequest>,
    ) -> Result<Response<Events>, Status> {
        self.start(&request.into_inner().volume, OnDifference::Report)
    }

    async fn scrub_volume(
        &self,
        request: Request<pb::ScrubVolumeRequest>,
    ) -> Result<Response<Events>, Status> {
        self.start(&request.into_inner().volume, OnDifference::Repair)
    }

    async fn stats(
        &self,
        _: Request<pb::StatsRequest>,
    ) -> Result<Response<pb::GatewayStats>, Status> {
        let ask = |session: &OpenSession| (session.counters(), session.initiators());
        let asked: Vec<_> = self.shared.sessions().values().map(ask).collect();
        let mut volumes = Vec::new();
        for (counters, initiators) in asked {
            let (Ok(sample), Ok(initiators)) = (counters.await, initiators.await) else {
                continue;
            };
            let names = || initiators.into_iter().map(|it| it.initiator).collect();
            let initiators = self
                .shared
                .shares
                .clients(sample.volume)
                .unwrap_or_else(names);
            volumes.push(pb::VolumeStats {
                volume: sample.volume.into(),
                epoch: sample.epoch.0,
                size: sample.size,
                reads: sample.read.ops,
                read_bytes: sample.read.bytes,
                writes: sample.write.ops,
                written_bytes: sample.write.bytes,
                flushes: sample.flush.ops,
                // This field has always counted every copy.
                resync_bytes: sample.resync_bytes + sample.reconcile_bytes,
                reconcile_bytes: sample.reconcile_bytes,
                longest_stall_us: sample.longest_stall_us,
                checksum_errors: sample.checksum_errors,
                iscsi_sessions: initiators.len() as u32,
                initiators,
            });
        }
        Ok(Response::new(pb::GatewayStats {
            name: self.shared.config.name.clone(),
            started_unix_ms: self.shared.started_unix_ms,
            volumes,
            software: Some(proto_cluster::level::Software::current().into()),
        }))
    }
}
