//! The owner task: runs one session after another for as long as this gateway should have the volume open.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use proto::cluster::{OpenedSession, VolumeInfo, VolumeSession};
use proto::id::{Epoch, VolumeId};
use proto::limits::LEASE_MS;
use tokio::sync::{mpsc, oneshot, watch};

use super::decide::{self, Want};
use super::door::Door;
use super::keys::SessionKey;
use super::lease::Lease;
use super::threads::{Open, UnitLink};
use super::{Shared, session};
use crate::clock::now_ms;
use crate::control::ViewReceiver;
use crate::iscsi::target::SessionStatus;
use crate::mirror::StopReason;
use crate::volume::{VolumeCommand, VolumeEvent};

/// Delay between attempts to open a volume.
const OPEN_RETRY_DELAY: Duration = Duration::from_millis(500);
/// How long to wait for the metadata to show which gateway took a volume over.
const VIEW_TIMEOUT: Duration = Duration::from_secs(1);
/// How long to leave a volume to another gateway with the same name.
const DUPLICATE_NAME_DELAY: Duration = Duration::from_secs(60);
/// How long to wait for the response to an open that is no longer wanted.
const UNWANTED_OPEN_TIMEOUT: Duration = Duration::from_secs(3);
/// Deadline for a clean close. After it, the next session has to reconcile the volume.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(20);
/// Deadline for the volume to stop after a close has timed out.
const STOP_TIMEOUT: Duration = Duration::from_secs(3);
/// Interval between checks of an expired lease.
const LEASE_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// An open session, as the renewal task and the gRPC service see it.
pub(super) struct OpenSession {
    /// The target name.
    pub iqn: String,
    pub epoch: Epoch,
    pub volume: VolumeInfo,
    pub commands: mpsc::UnboundedSender<VolumeCommand>,
    pub lease: Lease,
    watchers: mpsc::UnboundedSender<oneshot::Sender<Vec<SessionStatus>>>,
}

impl OpenSession {
    /// The logged-in initiators. The receiver fails if the volume closes first.
    pub(super) fn initiators(&self) -> oneshot::Receiver<Vec<SessionStatus>> {
        let (watcher, initiators) = oneshot::channel();
        let _ = self.watchers.send(watcher);
        initiators
    }
}

/// How a session ended.
enum End {
    Closed,
    Stopped(StopReason),
}

/// Opens the volume and serves it until it is no longer wanted, reopening it after a lost session. A volume that is
/// unwanted from the start is opened once, in order to close the session that an earlier process left open.
pub(super) async fn own(
    shared: Arc<Shared>,
    volume: VolumeId,
    mut want: watch::Receiver<Want>,
    mut views: ViewReceiver,
) {
    let mut last_error = String::new();
    let mut fenced = Epoch(0);
    if *want.borrow() == Want::Nothing {
        if let Ok(Ok(opened)) =
            tokio::time::timeout(UNWANTED_OPEN_TIMEOUT, session::open(&shared.control, volume, &shared.config.name))
                .await
        {
            let epoch = opened.epoch;
            if let End::Stopped(_) = serve(&shared, opened, &mut want, &mut views).await {
                session::release(&shared.control, volume, epoch, false).await;
            }
        }
        let _ = tokio::time::timeout(OPEN_RETRY_DELAY, want.changed()).await;
    }
    while *want.borrow_and_update() != Want::Nothing {
        let is_maintenance = *want.borrow() == Want::Maintain;
        let mut opening = pin!(async {
            match is_maintenance {
                true => shared.control.open_for_maintenance(volume, &shared.config.name).await,
                false => session::open(&shared.control, volume, &shared.config.name).await,
            }
        });
        let unwanted = async {
            let _ = want.wait_for(|want| *want == Want::Nothing).await;
        };
        let opened = tokio::select! {
            opened = &mut opening => opened,
            // The open may still succeed, which would leave a session without an owner.
            () = unwanted => match tokio::time::timeout(UNWANTED_OPEN_TIMEOUT, opening).await {
                Ok(opened) => opened,
                Err(_) => continue,
            },
        };
        let is_refused = opened.as_ref().is_err_and(|error| error.refusal().is_some());
        match opened {
            Ok(opened) if decide::is_forgotten(opened.epoch, fenced) => {
                // Retrying would eventually reach a high enough epoch by accident, so stop here. Release this session
                // so that the volume can be deleted.
                tracing::error!(
                    %volume, epoch = %opened.epoch, known = %fenced,
                    "volume not served: a replica knows a newer session than the metadata, which was restored from an old backup"
                );
                session::release(&shared.control, volume, opened.epoch, false).await;
                let _ = want.wait_for(|want| *want == Want::Nothing).await;
                return;
            }
            Ok(opened) => {
                last_error.clear();
                let epoch = opened.epoch;
                match serve(&shared, opened, &mut want, &mut views).await {
                    End::Closed => {}
                    End::Stopped(reason @ StopReason::MetadataIsOld { .. }) => {
                        // This needs an operator: a new session would find the same state (R8).
                        tracing::error!(%volume, %reason, "volume not served");
                        session::release(&shared.control, volume, epoch, false).await;
                        let _ = want.wait_for(|want| *want == Want::Nothing).await;
                        return;
                    }
                    End::Stopped(reason) => {
                        if let StopReason::Fenced { epoch: by, .. } = reason {
                            fenced = fenced.max(by);
                        }
                        let taken = tokio::time::timeout(VIEW_TIMEOUT, next_session(&mut views, volume, epoch)).await;
                        if let Ok(Some(session)) = taken
                            && session.owner() == Some(&shared.config.name)
                            // A library client takes a maintenance session over under the same name.
                            && !is_maintenance
                        {
                            // Without a delay the two would keep taking the volume from each other.
                            tracing::error!(%volume, gateway = %shared.config.name,
                                "volume taken over by another gateway of the same name");
                            let _ = tokio::time::timeout(DUPLICATE_NAME_DELAY, want.changed()).await;
                        }
                    }
                }
            }
            Err(error) => {
                if last_error != error.to_string() {
                    tracing::warn!(%volume, %error, "volume not opened");
                    last_error = error.to_string();
                }
            }
        }
        if views.borrow().volume(volume).is_none() {
            return;
        }
        tokio::select! {
            _ = tokio::time::timeout(OPEN_RETRY_DELAY, want.changed()) => {}
            // Initiators wait during a swap, so the open follows the other gateway's close at once.
            () = next_close(&mut views, volume), if is_refused => {}
        }
    }
}

/// Waits for a new view in which the volume has no open session.
async fn next_close(views: &mut ViewReceiver, volume: VolumeId) {
    loop {
        views.changed().await;
        if views.borrow_and_update().volume(volume).is_none_or(|known| known.session.owner().is_none()) {
            return;
        }
    }
}

/// Waits for the first session after epoch `after`. Returns `None` if the volume was deleted.
async fn next_session(views: &mut ViewReceiver, volume: VolumeId, after: Epoch) -> Option<VolumeSession> {
    loop {
        let session = views.borrow_and_update().volume(volume).map(|known| known.session.clone())?;
        if session.epoch > after {
            return Some(session);
        }
        views.changed().await;
    }
}

async fn serve(
    shared: &Arc<Shared>,
    opened: OpenedSession,
    want: &mut watch::Receiver<Want>,
    views: &mut ViewReceiver,
) -> End {
    let (id, epoch) = (opened.volume.id, opened.epoch);
    let iqn = views.borrow().iqn(&opened.volume.name);
    let (event_sender, mut events) = mpsc::unbounded_channel();
    let (commands, command_receiver) = mpsc::unbounded_channel();
    let (logins, login_receiver) = mpsc::unbounded_channel();
    let (watchers, watcher_receiver) = mpsc::unbounded_channel();
    let (expel, expulsions) = mpsc::unbounded_channel();
    let (close, close_receiver) = oneshot::channel();
    let mut close = Some(close);
    let lease = Lease::new(id, epoch, commands.clone());
    let name = shared.config.name.clone();
    let mut config = session::volume_config(name, &views.borrow(), &opened, &lease.until, &lease.status);
    let mut key = SessionKey::new(&shared.keys, &opened.volume);
    config.encryption = key.encryption.clone();
    tracing::info!(volume = %opened.volume.name, %epoch, old_lease_ms = opened.old_lease_ms, "session opened");
    let (door, doorway) = Door::new(&opened, &lease, views);
    shared.threads.open(Open {
        doorway,
        has_front: opened.volume.partner().is_some(),
        config,
        tls: shared.control.tls().clone(),
        iqn: iqn.clone(),
        unit: UnitLink::new(&shared.control, &opened, views),
        events: event_sender,
        commands: command_receiver,
        logins: login_receiver,
        close: close_receiver,
        commander: commands.clone(),
        watchers: watcher_receiver,
        expulsions,
    });
    let volume = opened.volume.clone();
    let session =
        OpenSession { iqn: iqn.clone(), epoch, volume, commands: commands.clone(), lease: lease.clone(), watchers };
    shared.sessions().insert(id, session);
    shared.renew.notify_one();
    shared.changed.notify_waiters();
    let opened_at = now_ms();
    let (mut exported, mut offered) = (false, false);
    let mut follower = session::MetadataFollower::new(&lease);
    let mut deadline = None;
    let mut late = false;
    let end = loop {
        let wanted = key.limit(*want.borrow_and_update(), &commands);
        // Unexporting must end the iSCSI sessions, even if a verify or scrub still needs the volume.
        let unexported = exported && wanted != Want::Export;
        exported = wanted == Want::Export;
        // An isolated gateway cannot learn that another one has taken over. If it kept answering pings and path
        // checks, multipath initiators would never fail over.
        let cut_off_at = lease.until.load(Ordering::Acquire).max(opened_at) + LEASE_MS;
        let left_ms = cut_off_at.saturating_sub(now_ms());
        let is_path = left_ms > 0 || views.borrow().gateways.len() < 2;
        if offered != (exported && is_path) {
            offered = !offered;
            match offered {
                true => shared.registry.add(&iqn, logins.clone()),
                false => shared.registry.remove(&iqn, &logins),
            }
            shared
                .doors
                .send_modify(|doors| _ = if offered { doors.insert(id, door.clone()) } else { doors.remove(&id) });
            if exported && !offered {
                tracing::warn!(volume = %opened.volume.name, "cut off from the cluster: dropping initiators so that they fail over");
                let _ = expel.send(());
            }
        }
        let next_check = Duration::from_millis(left_ms).max(LEASE_CHECK_INTERVAL);
        if (wanted == Want::Nothing || unexported)
            && let Some(close) = close.take()
        {
            let _ = close.send(());
            deadline = Some(tokio::time::Instant::now() + CLOSE_TIMEOUT);
        }
        let view = views.borrow_and_update().clone();
        follower.apply(&shared.control, &view);
        // The volume has its new size, so a verify may now ask for the new regions.
        if let Some((volume, session)) = view.volume(id).zip(shared.sessions().get_mut(&id))
            && volume.size > session.volume.size
        {
            session.volume = volume.clone();
        }
        tokio::select! {
            event = events.recv() => match event {
                Some(VolumeEvent::ProposeSet { mirror, version, members, awaited }) => {
                    session::propose_set(&shared.control, &opened, mirror, version, members, awaited, &commands);
                }
                Some(VolumeEvent::ProposeRedefinition { mirror, version, members, step }) => {
                    let step = session::Proposal::Redefinition(step);
                    session::propose(&shared.control, &opened, mirror, version, members, step, &commands);
                }
                Some(VolumeEvent::Stopped(_)) if late => {
                    session::release(&shared.control, id, epoch, false).await;
                    break End::Closed;
                }
                Some(VolumeEvent::Stopped(reason)) => break End::Stopped(reason),
                Some(VolumeEvent::Closed { clean }) => {
                    let _ = commands.send(VolumeCommand::Supersede);
                    session::release(&shared.control, id, epoch, clean).await;
                    break End::Closed;
                }
                None => break End::Stopped(StopReason::Superseded),
            },
            Ok(()) = want.changed() => {}
            () = views.changed() => {}
            () = key.changed() => shared.renew.notify_one(),
            () = tokio::time::sleep(next_check), if exported => {}
            () = until(deadline) => {
                if late {
                    break End::Closed;
                }
                tracing::warn!(volume = %opened.volume.name, "did not close in time");
                let _ = commands.send(VolumeCommand::Supersede);
                (late, deadline) = (true, Some(tokio::time::Instant::now() + STOP_TIMEOUT));
            }
        }
    };
    shared.registry.remove(&iqn, &logins);
    shared.doors.send_if_modified(|doors| doors.remove(&id).is_some());
    shared.sessions().remove(&id);
    end
}

async fn until(deadline: Option<tokio::time::Instant>) {
    match deadline {
        Some(deadline) => tokio::time::sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}
