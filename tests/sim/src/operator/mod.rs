//! The simulated operator creates, exports, deletes, recreates and recovers the volume. It reads the committed state
//! directly, but changes it only through ordinary requests.

pub(crate) mod healing;
pub(crate) mod membership;

use node::control::core::{Reply, Request};
use node::metadata::Command;
use proto::cluster::{
    FailoverChange, OptionsChange, Protocol, Refusal, SessionState, SnapshotRequest, VolumeOptions, VolumeSpec,
    VolumeState,
};

use crate::control::rpc::{Contact, OPERATOR_TICK, Purpose};
use crate::event::Event;
use crate::gateway::Gateway;
use crate::net::Party;
use crate::world::{SECOND, World};

/// Delay before retrying a refused command.
const AGAIN: u64 = SECOND;

/// How long a gateway has to close, or to open, a volume that is to be deleted.
const CLOSER_EVERY: u64 = 10 * SECOND;

/// The operator's goals and pending commands.
#[derive(Debug, Default)]
pub struct Operator {
    pub(crate) contact: Contact,
    asking: bool,
    wanted: Option<usize>,
    /// The volume should be deleted, and another created with the same name on the same space.
    recreate: bool,
    deleting: bool,
    open_since: Option<u64>,
    recover: bool,
    pub(crate) resize_at: u64,
    not_before: u64,
}

impl Operator {
    /// The gateway that is to serve the volume.
    pub fn wanted(&self) -> Option<usize> {
        self.wanted
    }

    /// Accepts a take-over instead of moving the volume back.
    pub fn accept_owner(&mut self, gateway: usize) {
        self.wanted = Some(gateway);
    }

    /// Orders `recover-volume --force`.
    pub fn force_recovery(&mut self) {
        self.recover = true;
    }
}

impl World {
    pub(crate) fn operator(&mut self) {
        self.after(OPERATOR_TICK, Event::Operator);
        if self.operator.asking || self.time.now() < self.operator.not_before {
            return;
        }
        if let Some(request) = self.member_change().or_else(|| self.replica_move()) {
            return self.order(request);
        }
        let since = self.committed.applied;
        let Some(volume) = self.committed.living().cloned() else {
            if self.committed.pools < self.setup.required_nodes() || self.committed.gateways < self.gateways.len() {
                return;
            }
            self.operator.deleting = false;
            let request = self.new_request(since);
            return self.order(Request::Create(request, self.spec()));
        };
        if volume.state != VolumeState::Ready {
            return;
        }
        if let Some(request) = self.size_change(&volume) {
            return self.order(request);
        }
        let id = volume.id;
        let open = matches!(volume.session.state, SessionState::Open { .. }) && !volume.is_in_maintenance();
        let wanted = match self.operator.recreate || self.snapshots.wants_rollback() {
            false => self.operator.wanted,
            true => self.closer(open),
        };
        let wanted = wanted.map(Gateway::name);
        let needs_partner = self.setup.pair && volume.partner().is_none() && !self.snapshots.wants_rollback();
        let command = if volume.export != wanted {
            Command::ExportVolume { volume: id, gateway: wanted }
        } else if self.operator.recreate {
            if open {
                return;
            }
            self.operator.deleting = true;
            if volume.snapshots.catalogue > 0 {
                let request = self.new_request(since);
                return self.order(Request::Snapshot(request, SnapshotRequest::DeleteVolume { volume: id }));
            }
            Command::DeleteVolume { volume: id }
        } else if std::mem::take(&mut self.operator.recover) {
            Command::RecoverVolume { volume: id, unix_ms: self.time.now() / 1000 }
        } else if let Some(owner) = self.operator.wanted.filter(|_| needs_partner) {
            let failover = FailoverChange { partner: Some(Gateway::name(1 - owner)), ..Default::default() };
            Command::ChangeOptions { volume: id, change: Box::new(OptionsChange { failover, ..Default::default() }) }
        } else {
            return self.snapshot_order(&volume, open).into_iter().for_each(|request| self.order(request));
        };
        let request = self.new_request(since);
        self.order(Request::Lead(request, command));
    }

    /// The gateway that should open the volume only to close it. If a gateway dies with a session open, raft still
    /// shows the session, and the volume cannot be deleted.
    fn closer(&mut self, open: bool) -> Option<usize> {
        if !open {
            self.operator.open_since = None;
            return None;
        }
        let since = *self.operator.open_since.get_or_insert(self.time.now());
        let turn = (self.time.now() - since) / CLOSER_EVERY;
        (turn % 2 == 1).then_some((turn / 2) as usize % self.gateways.len())
    }

    pub(crate) fn spec(&self) -> VolumeSpec {
        let setup = &self.setup;
        let is_taken =
            self.committed.volumes.values().any(|v| v.name == "tank" && self.committed.aside.contains(&v.id));
        let protocol = if setup.nvme { Protocol::Nvme } else { Protocol::Iscsi };
        VolumeSpec {
            name: if is_taken { format!("tank-{}", self.volumes.len()) } else { "tank".into() },
            size: setup.blocks * 4096,
            replicas: setup.replicas as u32,
            stripes: setup.stripes as u32,
            chunk_size: (setup.chunk_blocks * 4096) as u32,
            min_in_sync: setup.min_in_sync as u32,
            write_cache: setup.write_cache,
            export: None,
            options: VolumeOptions { protocol, ..Default::default() },
        }
    }

    fn order(&mut self, request: Request) {
        self.operator.asking = true;
        self.call(Party::Operator, Purpose::Operator, request);
    }

    pub(crate) fn operator_answered(&mut self, answer: Result<Reply, Refusal>) {
        self.operator.asking = false;
        if self.snapshots.take_answer(answer.as_ref().err()) {
            return;
        }
        match answer {
            Ok(_) if self.operator.deleting => {
                (self.operator.deleting, self.operator.recreate) = (false, false);
                self.counters.recreated += 1;
            }
            Ok(_) => {}
            // Retry later: the volume is still open, its space is not free yet, or the gateway has not registered.
            Err(_) => {
                self.operator.deleting = false;
                self.operator.not_before = self.time.now() + AGAIN;
            }
        }
    }

    /// Exports the volume on this gateway.
    pub fn want_on(&mut self, gateway: usize, take_over: bool) {
        self.operator.wanted = Some(gateway);
        for (i, g) in self.gateways.iter_mut().enumerate() {
            g.take_over = take_over && i == gateway;
        }
    }

    /// Unexports the volume.
    pub fn want_nowhere(&mut self) {
        self.operator.wanted = None;
    }

    /// Deletes the volume and recreates it on the same space.
    pub fn want_recreated(&mut self) {
        self.operator.recreate = true;
    }

    pub fn is_recreated(&self) -> bool {
        !self.operator.recreate
            && !self.snapshots.is_branching()
            && self.committed.living().is_some_and(|v| v.state == VolumeState::Ready)
    }
}
