//! The driver of one open session, for the gateway and the client library alike. It passes metadata
//! to the volume and the volume's proposals to the cluster, and applies the decisions of the
//! [`SessionSupervisor`].

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use client_block::clock::now_ms;
use client_control::control::{ControlClient, ControlError, ViewReceiver};
use client_engine::origin::Fetch;
use client_engine::owner::{
    Conditions, HostAction, SessionEnd, SessionSupervisor, SupervisorInput, SupervisorOutput, Want,
};
use client_engine::volume::{VolumeCommand, VolumeConfig, VolumeEvent};
use proto_cluster::cluster::{ClusterView, OpenedSession, UnverifiedBytes};
use tokio::sync::mpsc;

use super::lease::Lease;
use super::snapshots::{self, SnapshotFollower};
use super::unverified::Recorder;
use super::{MetadataFollower, Proposal, Withdrawal, propose, volume_config};

/// The source of a session's requests: a gateway's hosts, or the handles of a library client.
#[expect(
    async_fn_in_trait,
    reason = "a library client's session stays on one thread, so its futures are not `Send`"
)]
pub trait SessionUser {
    /// What the user wants of the session now. The volume has already been sent the changes in
    /// `view`.
    fn want(&mut self, view: &ClusterView) -> Want;

    /// Waits until [`Self::want`] may have changed. It must be cancellation safe.
    async fn changed(&mut self);

    fn apply(&mut self, action: HostAction);

    /// Starts a request for the backup of a live restore. Raft gives only gateways such a session.
    fn fetch(&mut self, _: Fetch) {}
}

/// What the caller needs to run the volume, on a thread of its choice.
pub struct VolumeSetup {
    /// An encrypted volume is locked until the caller sets its key.
    pub config: VolumeConfig,
    pub events: mpsc::UnboundedSender<VolumeEvent>,
    pub commands: mpsc::UnboundedReceiver<VolumeCommand>,
}

pub struct SessionDriver<'a> {
    control: &'a ControlClient,
    opened: &'a OpenedSession,
    views: ViewReceiver,
    events: mpsc::UnboundedReceiver<VolumeEvent>,
    /// The version of the catalogue with which the volume starts.
    first_catalogue: u64,
    /// Starts with the first recomputed checksum.
    recorder: Option<Recorder>,
    /// For each mirror's latest proposal.
    withdrawals: BTreeMap<usize, Withdrawal>,
    /// The caller has it renewed.
    pub lease: Lease,
    /// The owner's zone, if the caller knows it.
    pub zone: Option<String>,
}

impl<'a> SessionDriver<'a> {
    /// `name` identifies the owner to the nodes.
    ///
    /// The catalogue is read under the new epoch before the volume can start, so that no write goes
    /// to a generation that was frozen under an earlier owner (S1).
    ///
    /// # Errors
    /// The volume's catalogue could not be read. The caller releases the session.
    pub async fn new(
        control: &'a ControlClient,
        name: String,
        opened: &'a OpenedSession,
        views: ViewReceiver,
    ) -> Result<(Self, VolumeSetup), ControlError> {
        let catalogue = snapshots::first_catalogue(control, opened).await?;
        let first_catalogue = catalogue.as_ref().map_or(0, |catalogue| catalogue.version);
        let (event_sender, events) = mpsc::unbounded_channel();
        let (command_sender, commands) = mpsc::unbounded_channel();
        let lease = Lease::new(opened.volume.id, opened.epoch, command_sender);
        let config = volume_config(name, &views.borrow(), opened, &lease.until, &lease.status);
        let setup = VolumeSetup {
            config: VolumeConfig {
                catalogue,
                ..config
            },
            events: event_sender,
            commands,
        };
        Ok((
            Self {
                control,
                opened,
                views,
                events,
                first_catalogue,
                recorder: None,
                withdrawals: BTreeMap::new(),
                lease,
                zone: None,
            },
            setup,
        ))
    }

    /// Runs the session to its end, and tells the volume to stop. The caller releases the session.
    pub async fn run(mut self, user: &mut impl SessionUser) -> SessionEnd {
        let mut supervisor = SessionSupervisor::new(now_ms());
        let mut follower = MetadataFollower::new(&self.lease, self.zone.take());
        let mut snapshots = SnapshotFollower::new(&self.lease, self.first_catalogue);
        let mut is_withheld = self.lease.is_withheld.subscribe();
        let mut outputs = Vec::new();
        loop {
            let view = self.views.borrow_and_update();
            follower.apply(self.control, &view);
            snapshots.apply(self.control, &view);
            let conditions = Conditions {
                want: user.want(&view),
                lease_until: self.lease.until.load(Ordering::Acquire),
                has_other_gateway: view.gateways.len() > 1,
                is_handed_over: *is_withheld.borrow_and_update(),
                has_partner: view
                    .volume(self.lease.volume)
                    .is_some_and(|it| it.partner().is_some()),
            };
            supervisor.step(
                now_ms(),
                SupervisorInput::Observed(conditions),
                &mut outputs,
            );
            for output in std::mem::take(&mut outputs) {
                match output {
                    SupervisorOutput::Hosts(action) => user.apply(action),
                    SupervisorOutput::Abort => {
                        tracing::warn!(volume = %self.opened.volume.name, "did not close in time");
                        self.stop_volume();
                    }
                    SupervisorOutput::Ended(end) => {
                        self.stop_volume();
                        self.finish_recording().await;
                        return end;
                    }
                }
            }
            let input = tokio::select! {
                biased;
                Some(event) = self.events.recv() => self.on_event(event, user),
                // The volume's task ends without an event only if it panics.
                () = self.lease.commands.closed() => {
                    Some(self.drain_events().unwrap_or(SupervisorInput::Panicked))
                }
                () = self.views.changed() => None,
                () = wake_at(supervisor.wake_at()) => None,
                Ok(()) = is_withheld.changed() => None,
                () = user.changed() => None,
            };
            if let Some(input) = input {
                supervisor.step(now_ms(), input, &mut outputs);
            }
        }
    }

    /// Starts a proposal or the delivery of a report, or returns the volume's report of its end.
    fn on_event(
        &mut self,
        event: VolumeEvent,
        user: &mut impl SessionUser,
    ) -> Option<SupervisorInput> {
        let (mirror, version, members, proposal) = match event {
            VolumeEvent::ProposeSet {
                mirror,
                version,
                members,
                awaited,
            } => (mirror, version, members, Proposal::Set { awaited }),
            VolumeEvent::ProposeRedefinition {
                mirror,
                version,
                members,
                step,
            } => (mirror, version, members, Proposal::Redefinition(step)),
            VolumeEvent::WithdrawSet { mirror, members } => {
                // A proposal that has been decided no longer listens.
                let _ = self.withdrawals.remove(&mirror)?.send(members);
                return None;
            }
            VolumeEvent::Report(report) => {
                tokio::spawn(snapshots::deliver(
                    self.control.clone(),
                    self.lease.clone(),
                    report,
                ));
                return None;
            }
            VolumeEvent::Fetch(fetch) => {
                user.fetch(fetch);
                return None;
            }
            VolumeEvent::ChecksumsRecomputed(bytes) => {
                self.record(&bytes);
                return None;
            }
            VolumeEvent::Stopped(_) | VolumeEvent::Closed { .. } => return ending(&event),
        };
        let withdrawal = propose(
            self.control,
            self.opened,
            mirror,
            version,
            members,
            proposal,
            &self.lease.commands,
        );
        self.withdrawals.insert(mirror, withdrawal);
        None
    }

    /// Takes the queued events of a volume that has stopped, and returns its report of its end.
    fn drain_events(&mut self) -> Option<SupervisorInput> {
        let mut reported = None;
        while let Ok(event) = self.events.try_recv() {
            if let VolumeEvent::ChecksumsRecomputed(bytes) = &event {
                self.record(bytes);
            }
            reported = reported.or_else(|| ending(&event));
        }
        reported
    }

    fn record(&mut self, bytes: &UnverifiedBytes) {
        let start = || Recorder::start(self.control, self.lease.volume, &self.lease.unrecorded);
        self.recorder.get_or_insert_with(start).add(bytes);
    }

    async fn finish_recording(&mut self) {
        self.drain_events();
        if let Some(recorder) = self.recorder.take() {
            recorder.finish().await;
        }
    }

    fn stop_volume(&self) {
        // The volume may have stopped by itself.
        let _ = self.lease.commands.send(VolumeCommand::Supersede);
    }
}

fn ending(event: &VolumeEvent) -> Option<SupervisorInput> {
    match event {
        VolumeEvent::Stopped(reason) => Some(SupervisorInput::Stopped(reason.clone())),
        VolumeEvent::Closed { clean } => Some(SupervisorInput::Closed { clean: *clean }),
        VolumeEvent::ProposeSet { .. }
        | VolumeEvent::ProposeRedefinition { .. }
        | VolumeEvent::WithdrawSet { .. }
        | VolumeEvent::Report(_)
        | VolumeEvent::Fetch(_)
        | VolumeEvent::ChecksumsRecomputed(_) => None,
    }
}

/// Waits until `at_ms` on the clock of [`now_ms`], or for ever.
pub async fn wake_at(at_ms: Option<u64>) {
    match at_ms {
        Some(at_ms) => {
            tokio::time::sleep(Duration::from_millis(at_ms.saturating_sub(now_ms()))).await
        }
        None => std::future::pending().await,
    }
}
