//! Drives the production `SessionSequence` and `SessionSupervisor`, which decide when a gateway
//! opens, offers and closes a volume.

use std::sync::Arc;

use client::gateway::decide::{self, Want};
use client::mirror::StopReason;
use client::volume::SessionInput;
use client_engine::owner::{
    CLOSE_TIMEOUT_MS, Conditions, HostAction, OwnerFault, SequenceInput, SequenceOutput,
    SessionSequence, SupervisorInput, SupervisorOutput,
};
use node::control::core::{Reply, Request};
use node::metadata::Command;
use node::metadata::state::healing::HealingCommand;
use proto::catalogue::Catalogue;
use proto::cluster::{OpenedSession, Refusal};
use proto::id::VolumeId;
use proto::level::FeatureLevel;

use super::{Gateway, Session, with_software};
use crate::checker::Checker;
use crate::control::Purpose;
use crate::faults::Fault;
use crate::net::Party;
use crate::world::{MS, SECOND, World};

/// A volume that this gateway should serve.
pub(super) struct VolumeTask {
    pub want: Want,
    pub session: Option<Box<Session>>,
    sequence: SessionSequence,
    /// The last request to open the volume.
    open_rpc: u64,
    open_request: Option<Request>,
}

impl World {
    /// Keeps a task for every volume that should be open here, and shows it the gateway's view.
    pub(super) fn reconcile(&mut self, gateway: usize, now: u64) {
        let Some(view) = self.gateways[gateway].view.clone() else {
            return;
        };
        let name = Gateway::name(gateway);
        let wanted = decide::wants(&view, &name, |_| false);
        let tasks = &mut self.gateways[gateway].owners;
        for (&volume, &want) in &wanted {
            let new = || VolumeTask {
                want,
                session: None,
                sequence: SessionSequence::new(name.clone()),
                open_rpc: 0,
                open_request: None,
            };
            tasks.entry(volume).or_insert_with(new);
        }
        for volume in tasks.keys().copied().collect::<Vec<_>>() {
            let want = wanted.get(&volume).copied().unwrap_or(Want::Nothing);
            // An ended session takes no requests while it closes.
            let both = view
                .volume(volume)
                .zip(self.gateways[gateway].session(volume));
            let is_ended =
                both.is_some_and(|(info, session)| decide::is_ended(info, session.epoch));
            let task = self.gateways[gateway].owners.get_mut(&volume);
            if let Some(task) = task {
                task.want = if is_ended { Want::Maintain } else { want };
            }
            self.follow_metadata(gateway, volume, &view, now);
            self.observe_session(gateway, volume, if is_ended { Want::Nothing } else { want });
            let session = view.volume(volume).map(|volume| &volume.session);
            self.step_sequence(
                gateway,
                volume,
                SequenceInput::Observed {
                    want,
                    revision: view.revision,
                    session,
                },
                None,
            );
        }
    }

    pub(super) fn open_answered(
        &mut self,
        gateway: usize,
        volume: VolumeId,
        answer: Result<Reply, Refusal>,
    ) {
        if let Ok(Reply::Opened(opened)) = answer {
            // The leader withholds the answer, so the gateway repeats its request.
            if self.setup.tuning.old_gateway == Some(gateway)
                && opened.is_too_early(FeatureLevel::SUPPORTED, FeatureLevel(4))
                && let Some(open) = self.gateways[gateway]
                    .owners
                    .get(&volume)
                    .and_then(|it| it.open_request.clone())
            {
                self.forget_leader(Party::Gateway(gateway));
                return self.send_open(gateway, volume, open);
            }
            self.gateways[gateway].take_over &= self.model.is_aside(volume);
            if opened.volume.snapshots.catalogue == 0 {
                return self.step_sequence(
                    gateway,
                    volume,
                    SequenceInput::Opened(opened.epoch),
                    Some((opened, None)),
                );
            }
            let epoch = opened.epoch;
            let rpc = self.call(
                Party::Gateway(gateway),
                Purpose::FirstCatalogue(opened.into()),
                Request::SessionCatalogue(volume, epoch),
            );
            self.gateways[gateway]
                .owners
                .entry(volume)
                .and_modify(|task| task.open_rpc = rpc);
        } else {
            self.step_sequence(
                gateway,
                volume,
                SequenceInput::OpenFailed { is_refused: true },
                None,
            );
        }
    }

    pub(super) fn first_catalogue_fetched(
        &mut self,
        gateway: usize,
        opened: OpenedSession,
        answer: Result<Reply, Refusal>,
    ) {
        let volume = opened.volume.id;
        let epoch = opened.epoch;
        if let Ok(Reply::Catalogue(catalogue, _)) = answer {
            self.step_sequence(
                gateway,
                volume,
                SequenceInput::Opened(epoch),
                Some((opened, Some(catalogue))),
            );
        } else {
            self.step_sequence(
                gateway,
                volume,
                SequenceInput::OpenFailed { is_refused: false },
                None,
            );
        }
    }

    /// `opened` accompanies [`SequenceInput::Opened`].
    pub(super) fn step_sequence(
        &mut self,
        gateway: usize,
        volume: VolumeId,
        input: SequenceInput<'_>,
        mut opened: Option<(OpenedSession, Option<Arc<Catalogue>>)>,
    ) {
        let now = self.env.clock(Party::Gateway(gateway));
        let mut outputs = Vec::new();
        let Some(task) = self.gateways[gateway].owners.get_mut(&volume) else {
            return;
        };
        task.sequence.step(now, input, &mut outputs);
        let open_rpc = task.open_rpc;
        for output in outputs {
            match output {
                SequenceOutput::Open { for_maintenance } => {
                    self.request_session(gateway, volume, for_maintenance)
                }
                SequenceOutput::CancelOpen => self.control.cancel_rpc(open_rpc),
                SequenceOutput::Serve => {
                    let (opened, catalogue) = opened.take().expect("a session has opened");
                    self.opened(gateway, volume, opened, catalogue);
                }
                SequenceOutput::Release { epoch, clean } => {
                    let request = self.env.new_request(self.gateways[gateway].revision());
                    let command = Command::CloseSession {
                        volume,
                        epoch,
                        clean,
                    };
                    self.call(
                        Party::Gateway(gateway),
                        Purpose::Close { volume },
                        Request::Lead(request, command),
                    );
                }
                SequenceOutput::Fault(fault) => self.owner_faulted(gateway, &fault),
                SequenceOutput::Finished => _ = self.gateways[gateway].owners.remove(&volume),
            }
        }
    }

    fn request_session(&mut self, gateway: usize, volume: VolumeId, for_maintenance: bool) {
        let request = self.env.new_request(self.gateways[gateway].revision());
        let name = Gateway::name(gateway);
        let take_over = self.gateways[gateway].take_over && !self.model.is_aside(volume);
        let open = if for_maintenance {
            Request::Lead(
                request,
                Command::Healing(HealingCommand::OpenForMaintenance {
                    volume,
                    gateway: name,
                }),
            )
        } else {
            Request::Open {
                request,
                volume,
                gateway: name,
                take_over,
            }
        };
        self.send_open(gateway, volume, open);
    }

    fn send_open(&mut self, gateway: usize, volume: VolumeId, open: Request) {
        let rpc = self.call(
            Party::Gateway(gateway),
            Purpose::Open { volume },
            with_software(open.clone()),
        );
        if let Some(task) = self.gateways[gateway].owners.get_mut(&volume) {
            task.open_rpc = rpc;
            task.open_request = Some(open);
        }
    }

    fn owner_faulted(&mut self, gateway: usize, fault: &OwnerFault) {
        self.env
            .log(|| format!("gateway {gateway} does not serve the volume: {fault}"));
        // An open that the gateway has given up may still commit, and then looks like a second
        // gateway of its name.
        if matches!(fault, OwnerFault::DuplicateName) {
            return;
        }
        self.counters.refusing += 1;
        if !self.model.are_voters_restored() {
            self.env.fail(
                Checker::MetadataOld,
                format!("R8: gateway {gateway} stops: {fault}"),
            );
        }
    }

    pub(super) fn observe_session(&mut self, gateway: usize, volume: VolumeId, want: Want) {
        let Some(session) = self.gateways[gateway].session(volume) else {
            return;
        };
        let view = self.gateways[gateway].view.as_ref();
        let conditions = Conditions {
            want,
            lease_until: session.lease_until,
            is_handed_over: session.is_handed_over,
            has_other_gateway: view.is_some_and(|view| view.gateways.len() > 1),
            has_partner: view
                .and_then(|view| view.volume(volume)?.partner())
                .is_some(),
        };
        self.supervise(gateway, volume, SupervisorInput::Observed(conditions));
    }

    pub(super) fn supervise(&mut self, gateway: usize, volume: VolumeId, input: SupervisorInput) {
        let now = self.env.clock(Party::Gateway(gateway));
        let mut outputs = Vec::new();
        let Some(session) = self.gateways[gateway].session_mut(volume) else {
            return;
        };
        session.supervisor.step(now, input, &mut outputs);
        let wants_close = outputs
            .iter()
            .any(|output| matches!(output, SupervisorOutput::Hosts(HostAction::Close)));
        session.wants_close |= wants_close;
        for output in outputs {
            match output {
                SupervisorOutput::Hosts(HostAction::Close) => {
                    self.close_if_drained(gateway, volume)
                }
                // A pair follows `World::is_offered`.
                SupervisorOutput::Hosts(action) => {
                    self.env.log(|| format!("gateway {gateway}: {action:?}"))
                }
                SupervisorOutput::Abort => {
                    self.check_late_close(gateway);
                    self.supervise(
                        gateway,
                        volume,
                        SupervisorInput::Stopped(StopReason::Superseded),
                    );
                }
                SupervisorOutput::Ended(end) => {
                    self.end_session(gateway, volume);
                    self.step_sequence(gateway, volume, SequenceInput::Ended(end), None);
                }
            }
        }
    }

    fn check_late_close(&mut self, gateway: usize) {
        self.env
            .log(|| format!("gateway {gateway} did not close in time"));
        // A flush on a hung disk times out later than the close does.
        let hangs = self.setup.faults.contains(&Fault::HungDisk);
        let since = self.injector.responsive_since();
        if since.is_some_and(|since| self.now() + SECOND > since + CLOSE_TIMEOUT_MS * MS) && !hangs
        {
            self.env.fail(
                Checker::Waits,
                "the session does not close although the cluster is healthy enough".to_owned(),
            );
        }
    }

    /// Begins a graceful end of the current volume's session.
    pub fn close_session(&mut self, gateway: usize) {
        self.observe_session(gateway, self.current().id, Want::Nothing);
    }

    /// Closes the volume if that is wanted and no host of a pair holds it open.
    pub(crate) fn close_if_drained(&mut self, gateway: usize, volume: VolumeId) {
        let session = self.gateways[gateway].session_mut(volume);
        let Some(session) = session.filter(|it| it.wants_close && !it.held_open && !it.closing)
        else {
            return;
        };
        session.closing = true;
        self.env.log(|| format!("gateway {gateway} closes"));
        self.session_step(gateway, volume, SessionInput::Close);
    }
}
