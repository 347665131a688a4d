//! Limits on IOPS and bandwidth in the simulator.

use client::volume::SessionInput;
use proto::cluster::{LimitKind, QosOptions};
use proto::stats::ThrottleSample;

use super::rng::Rng;
use super::setup::Setup;
use super::world::World;

impl Setup {
    /// Gives a fifth of the seeds limits that bursts and large requests reach. They are too high to make a request
    /// wait for as long as the liveness checks allow. Uses a random stream of its own.
    pub(super) fn sometimes_limited(mut self) -> Self {
        let mut rng = Rng::new(self.seed ^ 0x905u64 << 32);
        if rng.chance(200) {
            let kinds = LimitKind::ALL.into_iter().filter(|_| rng.chance(400));
            self.qos.limits = kinds.map(|kind| (kind, if kind.is_bandwidth() { 4 << 20 } else { 500 })).collect();
            self.qos.burst_ms = if self.qos.limits.is_empty() { 0 } else { rng.pick(&[0, 200]) };
        }
        self
    }
}

impl World {
    /// Replaces the limits of a gateway's session.
    pub fn limit(&mut self, gateway: usize, limits: &[(LimitKind, u64)], burst_ms: u64) {
        let options = QosOptions { limits: limits.iter().copied().collect(), burst_ms };
        self.session_step(gateway, self.current().id, SessionInput::Limit(options));
    }

    /// The effect of the limits.
    ///
    /// # Panics
    /// If the gateway has no session.
    pub fn throttling(&self, gateway: usize) -> ThrottleSample {
        self.session(gateway).expect("a session").core.throttling(self.clock(super::Party::Gateway(gateway)))
    }
}
