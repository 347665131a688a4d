//! Runs this gateway's front for each volume that has a partner: links it to the owner, and takes
//! over when [`Standby`] says so. Both gateways run it, because either may become the partner. The
//! front of an NVMe volume has no sessions, and its link carries only beats.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use client_block::clock::now_ms;
use client_control::control::ViewReceiver;
use client_iscsi::forward::{LinkState, Observation, Standby, TakeOver};
use client_iscsi::iscsi::front::{self, FrontCommand};
use client_session::gateway::link_listener::Ends;
use client_session::gateway::{forwarding, tasks};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use proto_base::id::VolumeId;
use proto_cluster::cluster::{ClusterView, Principal, Protocol, VolumeInfo, VolumeState};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::Shared;

/// Delay between attempts to link to the owner.
const REDIAL_DELAY: Duration = Duration::from_millis(100);
/// How long to wait for the nodes' answers about the owner, and for the request that looks for the
/// leader meanwhile.
const ASK_TIMEOUT: Duration = Duration::from_millis(300);
/// Delay between rounds of questions: short at first, and long once [`URGENT_MS`] have passed.
const ROUND_DELAYS: [Duration; 2] = [Duration::from_millis(50), Duration::from_millis(500)];
const URGENT_MS: u64 = 2_000;
/// Deadline of one request to take over.
const TAKE_OVER_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval between questions to the leader about the owner's lease renewals.
const STATUS_INTERVAL: Duration = Duration::from_millis(500);

/// The tasks that run fronts.
#[derive(Default)]
pub(super) struct Fronts {
    running: BTreeMap<VolumeId, FrontTask>,
}

struct FrontTask {
    /// `None` while the front closes.
    open: Option<OpenFront>,
    task: JoinHandle<()>,
}

/// Where the volume's owner runs.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OwnerLocation {
    ThisGateway,
    OtherGateway,
}

/// Dropping it closes the front.
struct OpenFront {
    /// The volume's IQN or NQN when the front opened. A view may skip the claim under which the
    /// volume was renamed.
    target: String,
    _stop: oneshot::Sender<()>,
}

impl Fronts {
    /// Starts and stops fronts to match `view`. A front outlasts the loss of the partner, and so do
    /// its sessions.
    pub(super) fn reconcile(
        &mut self,
        shared: &Arc<Shared>,
        view: &ClusterView,
        views: &ViewReceiver,
    ) {
        let serves = |volume: &&VolumeInfo| {
            volume.state == VolumeState::Ready
                && !shared.config.remote
                && !volume.is_withheld()
                && volume.is_served_by(&shared.config.name)
                && shared.keys.why_locked(volume).is_none()
        };
        self.running.retain(|_, front| !front.task.is_finished());
        for (volume, running) in &mut self.running {
            running.open.take_if(|front| {
                view.volume(*volume)
                    .filter(serves)
                    .is_none_or(|it| view.target_name(it) != front.target)
            });
        }
        for volume in view
            .volumes
            .iter()
            .filter(|volume| volume.partner().is_some())
            .filter(serves)
        {
            if self
                .running
                .get(&volume.id)
                .is_some_and(|front| front.open.is_some())
            {
                continue;
            }
            let (stop, stopped) = oneshot::channel();
            let closing = self.running.remove(&volume.id);
            let front = serve(
                shared.clone(),
                volume.clone(),
                view.iqn(&volume.name),
                views.clone(),
                stopped,
            );
            let task = tokio::spawn(async move {
                if let Some(closing) = closing {
                    let _ = closing.task.await;
                }
                front.await;
            });
            self.running.insert(
                volume.id,
                FrontTask {
                    open: Some(OpenFront {
                        target: view.target_name(volume),
                        _stop: stop,
                    }),
                    task,
                },
            );
        }
    }

    /// Closes all fronts, and waits until their sessions have ended.
    pub(super) async fn close(self) {
        let tasks: Vec<_> = self.running.into_values().map(|front| front.task).collect();
        futures::future::join_all(tasks).await;
    }
}

/// The take-overs that the view may not show yet, with their revisions. The view can come from the
/// lost host.
#[derive(Default)]
pub(super) struct Promotions(Mutex<BTreeMap<VolumeId, u64>>);

impl Promotions {
    /// The volumes that this gateway has taken over after `revision`.
    pub(super) fn after(&self, revision: u64) -> Vec<VolumeId> {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|_, promoted| *promoted > revision);
        all.keys().copied().collect()
    }
}

/// What the parts of one front's task share.
struct Partner {
    shared: Arc<Shared>,
    volume: VolumeId,
    name: String,
    protocol: Protocol,
    views: ViewReceiver,
    commands: mpsc::UnboundedSender<FrontCommand>,
    link: watch::Receiver<Option<LinkState>>,
    standby: Mutex<Standby>,
    /// The log says that a take-over waits for the owner's replay.
    is_wait_logged: AtomicBool,
}

async fn serve(
    shared: Arc<Shared>,
    volume: VolumeInfo,
    iqn: String,
    views: ViewReceiver,
    stop: oneshot::Receiver<()>,
) {
    let (commands, received) = mpsc::unbounded_channel();
    let (logins, arriving) = mpsc::unbounded_channel();
    let (state, link) = watch::channel(None);
    tasks::spawn_front(
        &shared.threads,
        &volume,
        iqn.clone(),
        arriving,
        received,
        state,
    );
    let partner = Partner {
        shared,
        volume: volume.id,
        protocol: volume.protocol(),
        name: volume.name,
        views,
        commands,
        link,
        standby: Mutex::default(),
        is_wait_logged: false.into(),
    };
    let offer = |is_offered: bool| {
        partner
            .shared
            .registry
            .set_front(&iqn, is_offered.then(|| logins.clone()))
    };
    tokio::select! {
        () = partner.keep_linked() => {}
        () = partner.stand_by(&offer) => {}
        () = partner.ask_the_leader() => {}
        _ = stop => {}
    }
    offer(false);
    partner.send(FrontCommand::Close);
    partner.commands.closed().await;
}

impl Partner {
    fn send(&self, command: FrontCommand) {
        // The front ends only after `Close`.
        let _ = self.commands.send(command);
    }

    /// The volume, if this gateway is its partner.
    fn as_partner<'a>(&self, view: &'a ClusterView) -> Option<&'a VolumeInfo> {
        view.volume(self.volume)
            .filter(|volume| volume.partner() == Some(&self.shared.config.name))
    }

    fn standby(&self) -> MutexGuard<'_, Standby> {
        self.standby.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn is_healthy(&self) -> bool {
        self.link.borrow().is_some_and(|link| link.healthy)
    }

    /// Hands a link to the front, and waits until the front has let go of it.
    async fn run_link(&self, (requests, replies): Ends, owner: OwnerLocation) {
        let (held, released) = oneshot::channel();
        self.send(FrontCommand::Link(front::Link {
            requests,
            replies,
            local: owner == OwnerLocation::ThisGateway,
            held,
        }));
        let _ = released.await;
    }

    /// Never returns. A link to the other gateway lasts until it ends or this gateway has opened
    /// the volume, so that a closing owner can answer the commands that it has started.
    async fn keep_linked(&self) {
        let mut listeners = self.shared.link_listeners.subscribe();
        let mut last_error = String::new();
        loop {
            let listener = listeners.borrow().get(&self.volume).cloned();
            let view = self.views.borrow();
            let tag = view
                .volume(self.volume)
                .and_then(|volume| volume.tag_of(&self.shared.config.name));
            if let Some((listener, tag)) = listener.zip(tag) {
                self.run_link(listener.link(tag, None), OwnerLocation::ThisGateway)
                    .await;
                sleep(ROUND_DELAYS[0]).await;
                continue;
            }
            let remote = async {
                if let Some(owner) = self
                    .as_partner(&view)
                    .and_then(|volume| view.gateway(volume.export.as_ref()?))
                {
                    let volume = &self.name;
                    let owner_name = &owner.name;
                    match forwarding::dial(
                        self.shared.control.tls(),
                        &self.shared.config.name,
                        owner,
                        self.volume,
                    )
                    .await
                    {
                        Ok(ends) => {
                            tracing::info!(
                                volume,
                                owner = owner_name,
                                "{}",
                                if self.protocol == Protocol::Iscsi {
                                    "forwarding to the owner"
                                } else {
                                    "following the owner"
                                }
                            );
                            last_error.clear();
                            self.run_link(ends, OwnerLocation::OtherGateway).await;
                            tracing::info!(
                                volume,
                                owner = owner_name,
                                "the link to the owner has ended"
                            );
                        }
                        Err(error) => {
                            if error.is_session_open {
                                self.standby().on_owner_cut_off(now_ms());
                            }
                            if error.reason != last_error {
                                tracing::warn!(
                                    volume,
                                    owner = owner_name,
                                    error = error.reason,
                                    "no link to the owner"
                                );
                                last_error = error.reason;
                            }
                        }
                    }
                }
                sleep(REDIAL_DELAY).await;
            };
            tokio::select! {
                () = remote => {}
                _ = listeners.wait_for(|listeners| listeners.contains_key(&self.volume)), if tag.is_some() => {}
            }
        }
    }

    /// Follows the link's health, asks the nodes while it is bad, and offers or withdraws this
    /// path. Never returns.
    async fn stand_by(&self, offer: &impl Fn(bool)) {
        let mut views = self.views.clone();
        let mut link = self.link.clone();
        let mut state = None;
        let mut was_path = false;
        loop {
            // The previous state has lasted until now.
            self.standby().on_link(
                now_ms(),
                std::mem::replace(&mut state, *link.borrow_and_update()),
            );
            self.standby().on_link(now_ms(), state);
            let view = views.borrow_and_update();
            let Some(volume) = view.volume(self.volume) else {
                return std::future::pending().await;
            };
            self.send(FrontCommand::Follow(
                volume.session.epoch,
                volume.options.failover.initiator_timeout(),
            ));
            let is_path = self.protocol == Protocol::Iscsi && self.standby().is_path(now_ms());
            offer(is_path && volume.partner().is_some());
            if std::mem::replace(&mut was_path, is_path) && !is_path {
                tracing::warn!(
                    volume = self.name,
                    "cannot reach the owner: dropping initiators so that they fail over"
                );
                self.send(FrontCommand::Withdraw);
            }
            let is_healthy = state.is_some_and(|state| state.healthy);
            self.is_wait_logged
                .fetch_and(!is_healthy, Ordering::Relaxed);
            let round = async {
                if let Some(volume) = self.as_partner(&view) {
                    let observations = self.ask_the_nodes(&view, volume).await;
                    let verdict = self
                        .standby()
                        .on_observations(now_ms(), volume, &observations);
                    self.take_over(volume, verdict, "the nodes find the owner gone")
                        .await;
                }
                let is_urgent = self.standby().suspect_ms(now_ms()) <= URGENT_MS;
                sleep(ROUND_DELAYS[usize::from(!is_urgent)]).await;
            };
            tokio::select! {
                () = round, if !is_healthy => {}
                () = views.changed(), if is_healthy => {}
                Ok(()) = async { link.clone().changed().await } => {}
            }
        }
    }

    /// The answers of the volume's nodes that arrive in time, or as soon as they justify a
    /// take-over.
    async fn ask_the_nodes(&self, view: &ClusterView, volume: &VolumeInfo) -> Vec<Observation> {
        let control = &self.shared.control;
        let owner = volume.export.as_deref().unwrap_or_default();
        let replicas = || volume.mirrors.iter().flat_map(|mirror| &mirror.replicas);
        let nodes = view
            .members
            .iter()
            .filter(|member| replicas().any(|replica| replica.node == member.id));
        let mut asked: FuturesUnordered<_> = nodes
            .map(|node| control.observe(node, volume, owner))
            .collect();
        let count = asked.len();
        let mut observations = Vec::<Observation>::new();
        // The leader may have been lost with the owner. An empty renewal finds that out before the
        // take-over needs it.
        let searching = control.clone();
        let gateway = self.shared.config.name.clone();
        tokio::spawn(async move {
            searching
                .renew_leases(&gateway, Vec::new(), ASK_TIMEOUT)
                .await
        });
        let collect = async {
            while let Some(answer) = asked.next().await {
                observations.extend(answer.ok());
                let gone = observations
                    .iter()
                    .filter(|observation| observation.is_gone())
                    .count();
                if 2 * gone > count
                    && self
                        .standby()
                        .needs_no_replay(now_ms(), volume, &observations)
                {
                    return;
                }
            }
        };
        let _ = timeout(ASK_TIMEOUT, collect).await;
        observations
    }

    /// Takes over from an owner that has stopped renewing its leases, even if the nodes still hear
    /// it. Never returns.
    async fn ask_the_leader(&self) {
        let id = self.volume.to_string();
        let mut link = self.link.clone();
        loop {
            let _ = link
                .wait_for(|link| link.is_none_or(|link| !link.healthy))
                .await;
            sleep(STATUS_INTERVAL).await;
            if !self.is_healthy()
                && self.as_partner(&self.views.borrow()).is_some()
                && let Ok(status) = self.shared.control.status_of(&id, false).await
                && let Some(volume) = self.as_partner(&status.view)
                && volume
                    .export
                    .as_ref()
                    .is_some_and(|owner| Standby::leader_misses(&status, owner))
            {
                let observations = self.ask_the_nodes(&status.view, volume).await;
                let verdict = self.standby().on_unheard(now_ms(), volume, &observations);
                self.take_over(volume, verdict, "the owner has stopped renewing its lease")
                    .await;
            }
        }
    }

    /// Whether the owner has closed the volume for a shutdown that includes this host, and no
    /// initiator waits here. The volume then keeps its owner for the next boot.
    fn is_shut_down(&self, volume: &VolumeInfo) -> bool {
        let view = self.views.borrow();
        let is_marked = |gateway: &str| {
            let gateway = Principal::Gateway(gateway.to_owned());
            view.membership.shutting_down.contains(&gateway)
        };
        let target = view.target_name(volume);
        let has_no_login = || {
            let sessions = self.shared.table.sessions();
            sessions.iter().all(|session| session.target != target)
        };
        volume.gateways().all(is_marked) && volume.session.owner().is_none() && has_no_login()
    }

    async fn take_over(&self, volume: &VolumeInfo, verdict: TakeOver, reason: &str) {
        let shared = &self.shared;
        let from = volume.export.as_deref().unwrap_or_default();
        if self.is_healthy() || self.is_shut_down(volume) {
            return;
        }
        if verdict == TakeOver::AwaitReplay && !self.is_wait_logged.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                volume = self.name,
                from,
                reason,
                "not taking over yet: the replicas may have lost unflushed writes, which only the owner can replay"
            );
        }
        let TakeOver::Replace(replaces) = verdict else {
            return;
        };
        match shared
            .control
            .take_over(
                volume.id,
                &shared.config.name,
                from,
                replaces,
                TAKE_OVER_TIMEOUT,
            )
            .await
        {
            Ok(revision) => {
                tracing::warn!(volume = self.name, from, %replaces, reason, "taking over");
                shared
                    .promotions
                    .0
                    .lock()
                    .unwrap_or_else(PoisonError::into_inner)
                    .insert(volume.id, revision);
                shared.changed.notify_one();
            }
            Err(error) => tracing::debug!(volume = self.name, from, %error, "not taken over"),
        }
    }
}
