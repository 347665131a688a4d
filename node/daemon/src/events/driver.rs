//! Runs the [`Chronicle`] of one member, and records its events.

use std::collections::BTreeMap;
use std::time::Duration;

use node_control::control::core::{Reply, Request};
use node_control::events::chronicle::Chronicle;
use node_metadata::Command;
use node_metadata::state::events::{EventsCommand, MAX_BATCH};
use proto_base::id::ReplicaId;
use proto_cluster::cluster::{ClusterEvent, EventKind, EventQuery, Refusal, Severity};
use proto_cluster::level::FeatureLevel;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout_at};

use crate::control::driver::{ControlHandle, now};
use crate::control::service::Services;

/// The time between two steps of the leader.
const INTERVAL: Duration = Duration::from_millis(500);
/// The time between two checks of a node's checksum errors.
const DAMAGE_INTERVAL: Duration = Duration::from_secs(3);
/// Steps whose events wait to be committed. The member observes nothing while the queue is full.
const QUEUE: usize = 64;

/// Events, and the revision up to which they complete the list.
type Batch = (Vec<ClusterEvent>, u64);

/// Runs until the member's control plane has stopped.
pub(crate) async fn run(handle: ControlHandle, services: Services) {
    if handle
        .shown()
        .wait_for(|shown| shown.view.feature_level >= FeatureLevel::EVENTS)
        .await
        .is_err()
    {
        return;
    }
    let (sender, batches) = mpsc::channel(QUEUE);
    tokio::select! {
        _ = observe(&handle, &services, &sender) => {}
        () = watch_damage(&services, &sender) => {}
        () = super::areas::run(&handle, &services) => {}
        () = record(&handle, batches) => {}
    }
}

async fn observe(
    handle: &ControlHandle,
    services: &Services,
    sender: &mpsc::Sender<Batch>,
) -> Result<(), Refusal> {
    let mut chronicle = Chronicle::default();
    let mut shown = handle.shown();
    let mut led_term = None;
    let mut step_at = Instant::now();
    loop {
        let current = shown.borrow_and_update().clone();
        let leader = current.leader.map(|(id, _)| id);
        let leads = leader == Some(services.config().id);
        // A member that has just started replays old changes.
        if current.confirmed || led_term.is_some() {
            chronicle.on_view(now(), current.view, leader);
        }
        if leads && Instant::now() >= step_at {
            step_at = Instant::now() + INTERVAL;
            let status = if chronicle.needs_reports()
                && let Reply::Status(status) = handle.request(Request::StaleStatus).await?
            {
                *status
            } else {
                handle.liveness().await?
            };
            if status.leader_since_unix_ms.is_some() {
                if led_term.replace(status.term) != Some(status.term) {
                    let (recorded, through) = handle
                        .events(EventQuery {
                            after: 0,
                            limit: u64::MAX,
                        })
                        .await?;
                    chronicle.on_elected(now(), &status, &recorded, through);
                }
                let batch = chronicle.on_status(now(), &status);
                if !batch.0.is_empty() {
                    let _ = sender.send(batch).await;
                }
            }
        }
        let changed = if leads {
            timeout_at(step_at, shown.changed()).await
        } else {
            Ok(shown.changed().await)
        };
        if let Ok(Err(_)) = changed {
            return Ok(());
        }
    }
}

/// Reports the blocks that fail their checksum on this node.
async fn watch_damage(services: &Services, sender: &mpsc::Sender<Batch>) {
    if services.config().data_listen.is_none() {
        return std::future::pending().await;
    }
    let mut known = BTreeMap::<ReplicaId, u64>::new();
    while !sender.is_closed() {
        sleep(DAMAGE_INTERVAL).await;
        let (Ok(sample), Some(shown)) = (services.sample().await, services.shown()) else {
            continue;
        };
        let damaged = || {
            sample
                .replicas
                .iter()
                .filter(|replica| replica.disk.checksum_errors > 0)
        };
        let events = damaged().filter_map(|replica| {
            let count = replica
                .disk
                .checksum_errors
                .saturating_sub(*known.get(&replica.replica).unwrap_or(&0));
            if count == 0 {
                return None;
            }
            let volume = &shown.view.volume(replica.volume)?.name;
            let node = &sample.name;
            let pool = &replica.pool;
            let plural = if count == 1 { "" } else { "s" };
            let message = format!(
                "the replica of volume {volume} on {node}/{pool} had {count} checksum \
                 error{plural}; the gateway repairs such blocks from another replica, but a \
                 snapshot's blocks need a scrub"
            );
            let event = ClusterEvent::new(Severity::Warning, EventKind::Repair, message)
                .of_volume(volume)
                .of_node(node);
            Some(ClusterEvent {
                unix_ms: now().unix_ms,
                ..event
            })
        });
        let events: Vec<_> = events.collect();
        known = damaged()
            .map(|replica| (replica.replica, replica.disk.checksum_errors))
            .collect();
        if !events.is_empty() {
            let _ = sender.send((events, 0)).await;
        }
    }
}

async fn record(handle: &ControlHandle, mut batches: mpsc::Receiver<Batch>) {
    while let Some((mut left, through)) = batches.recv().await {
        if handle.shown().borrow().view.feature_level < FeatureLevel::REASON_CODES {
            for event in left.iter_mut() {
                event.code = None;
            }
        }
        while !left.is_empty() {
            let events = left.drain(..left.len().min(MAX_BATCH)).collect();
            let command = EventsCommand::Record {
                events,
                through: if left.is_empty() { through } else { 0 },
            };
            if let Err(refusal) = handle.carry_out(Command::Events(command)).await {
                tracing::debug!(%refusal, "events not recorded");
            }
        }
    }
}
