//! The checks that no two sessions of a volume share an epoch (R1) or rely on overlapping leases
//! (R3).

use std::collections::BTreeMap;

use proto::id::{Epoch, VolumeId};

use super::Model;
use crate::checker::Checker;
use crate::env::Env;
use crate::net::Party;

/// Lease intervals in true time.
#[derive(Clone, Debug, Default)]
pub(super) struct Leases {
    /// By epoch: the latest time at which the lease may be used.
    until: BTreeMap<Epoch, u64>,
    /// By epoch: the time from which the session assumes that no older lease is valid.
    alone_from: BTreeMap<Epoch, u64>,
}

impl Model {
    /// A session opens, and assumes that no older lease is valid after the given time on its own
    /// clock.
    pub(crate) fn check_opening(
        &mut self,
        env: &mut Env,
        gateway: usize,
        volume: VolumeId,
        epoch: Epoch,
        old_lease_until: u64,
    ) {
        let alone = if old_lease_until == 0 {
            env.now()
        } else {
            env.true_time(Party::Gateway(gateway), old_lease_until)
        };
        let leases = &mut self.volume_mut(volume).leases;
        if leases.alone_from.insert(epoch, alone).is_some() && !self.are_voters_restored {
            return env.fail(
                Checker::Epochs,
                format!("R1: epoch {epoch} was given out twice"),
            );
        }
        self.check_leases(env, volume);
    }

    /// A session has a lease until then, on its gateway's clock.
    pub(crate) fn check_lease(
        &mut self,
        env: &mut Env,
        gateway: usize,
        volume: VolumeId,
        epoch: Epoch,
        until: u64,
    ) {
        let until = env.true_time(Party::Gateway(gateway), until);
        self.volume_mut(volume).leases.until.insert(epoch, until);
        self.check_leases(env, volume);
    }

    /// Whether the owner of this epoch may use its lease now.
    pub(super) fn has_lease(&self, env: &Env, volume: VolumeId, epoch: Epoch) -> bool {
        self.volume(volume)
            .leases
            .until
            .get(&epoch)
            .is_some_and(|until| *until > env.now())
    }

    /// The gateway has stopped using the session.
    pub(crate) fn lease_over(&mut self, env: &Env, volume: VolumeId, epoch: Epoch) {
        let now = env.now();
        if let Some(until) = self.volume_mut(volume).leases.until.get_mut(&epoch) {
            *until = now.min(*until);
        }
    }

    /// Checks that no older lease is valid once a newer session assumes that all have expired (R3).
    fn check_leases(&self, env: &mut Env, volume: VolumeId) {
        let leases = &self.volume(volume).leases;
        let mut wrong = None;
        for (epoch, alone) in &leases.alone_from {
            if let Some((old, until)) = leases
                .until
                .range(..epoch)
                .find(|(_, until)| **until > *alone)
            {
                wrong = Some(format!(
                    "R3: the lease of epoch {old} lasts until {until} µs, epoch {epoch} counts on its end at {alone} µs"
                ));
            }
        }
        if let Some(what) = wrong
            && !self.are_voters_restored
        {
            env.fail(Checker::Leases, what);
        }
    }
}
