//! A volume session as the device below an arbiter, and raft as the store of its reservations.

use std::collections::BTreeMap;

use client::block::{BlockOutcome, BlockRequest};
use client::volume::{Ended, SessionInput};
use node::control::core::Request as ControlRequest;
use node::metadata::Command;
use node::metadata::state::reservations::ReservationsCommand;
use proto::cluster::UnitRecord;
use proto::id::{Epoch, VolumeId};
use proto::limits::BLOCK_SIZE;

use super::UNIT;
use super::initiator::MultipathHosts;
use crate::checker::Checker;
use crate::control::Purpose;
use crate::net::Party;
use crate::world::World;

pub(super) struct Device {
    gateway: usize,
    volume: VolumeId,
    pub epoch: Epoch,
    /// The arbiter's ids of the volume session's requests.
    requests: BTreeMap<u64, u64>,
    storing: Option<UnitRecord>,
}

impl Device {
    pub(super) fn new(gateway: usize, volume: VolumeId, epoch: Epoch) -> Self {
        Self {
            gateway,
            volume,
            epoch,
            requests: BTreeMap::new(),
            storing: None,
        }
    }

    pub(super) fn submit(
        &mut self,
        world: &mut World,
        hosts: &MultipathHosts,
        id: u64,
        request: BlockRequest,
    ) {
        // Only the replicas stop an older session's writes, so those show in what the hosts read.
        if let BlockRequest::Write { offset, data, .. } = &request
            && world
                .model
                .committed()
                .volumes
                .get(&self.volume)
                .is_some_and(|known| known.session.epoch == self.epoch)
        {
            if offset % BLOCK_SIZE == 0 {
                hosts.check_write(world, (offset / BLOCK_SIZE) as usize, data);
            } else {
                hosts.rivals.check_write(world, data);
            }
        }
        let Some(session) = world.gateways[self.gateway]
            .session_mut(self.volume)
            .filter(|it| !it.is_closing())
        else {
            return;
        };
        let number = session.begin_request(UNIT);
        self.requests.insert(number, id);
        // The hosts send no flush, so each one is a confirmation.
        let input = match request {
            BlockRequest::Flush => SessionInput::Confirm { id: number },
            request => SessionInput::Submit {
                id: number,
                request,
            },
        };
        world.session_step(self.gateway, self.volume, input);
    }

    /// Checks the refusal of a command that arrived at `arrived_at`, on the gateway's clock. The
    /// session must have had a lease at some time since then.
    pub(super) fn check_refusal(&self, world: &mut World, arrived_at: u64) {
        let session = world.gateways[self.gateway]
            .session(self.volume)
            .filter(|session| session.epoch == self.epoch);
        if session.is_some_and(|session| session.lease_until() <= arrived_at) {
            let what = format!(
                "R3: gateway {} refuses a command without a lease",
                self.gateway
            );
            world.env.fail(Checker::ReplyUnderLease, what);
        }
    }

    pub(super) fn abort(&self, world: &mut World, id: u64) {
        if let Some((&id, _)) = self.requests.iter().find(|(_, known)| **known == id) {
            world.session_step(self.gateway, self.volume, SessionInput::Abort { id });
        }
    }

    /// The outcomes of the requests that have completed, with the arbiter's ids.
    pub(super) fn take_outcomes(&mut self, world: &mut World) -> Vec<(u64, BlockOutcome)> {
        let mut outcomes = Vec::new();
        let Some(session) = world.gateways[self.gateway].session_mut(self.volume) else {
            return outcomes;
        };
        // The other protocol's arbiter takes the remaining results.
        for (number, ended) in
            session.take_unit_results(|number| self.requests.contains_key(&number))
        {
            if let (Some(id), Ended::Block(outcome)) = (self.requests.remove(&number), ended) {
                outcomes.push((id, outcome));
            }
        }
        outcomes
    }

    pub(super) fn store(&mut self, world: &mut World, record: UnitRecord) {
        let volume = self.volume;
        let epoch = self.epoch;
        self.storing = Some(record.clone());
        let request = world
            .env
            .new_request(world.gateways[self.gateway].revision());
        let command = Command::Reservations(ReservationsCommand::Store {
            volume,
            epoch,
            record,
        });
        world.call(
            Party::Gateway(self.gateway),
            Purpose::Operator,
            ControlRequest::Lead(request, command),
        );
    }

    /// Returns true once, when raft has committed the record that [`Self::store`] proposed.
    pub(super) fn take_stored(&mut self, world: &World) -> bool {
        let is_stored = |record: &mut UnitRecord| {
            let volume = world.model.committed().volumes.get(&self.volume);
            volume.is_some_and(|volume| {
                volume.session.epoch == self.epoch && volume.options.scsi.record == *record
            })
        };
        self.storing.take_if(is_stored).is_some()
    }
}
