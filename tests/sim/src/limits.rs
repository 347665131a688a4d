//! Limits on IOPS and bandwidth in the simulator.

use client::volume::SessionInput;
use proto::cluster::{LimitKind, QosOptions};
use proto::stats::ThrottleSample;

use super::rng::Rng;
use super::setup::Setup;
use super::world::World;

impl Setup {
    /// Adds limits that bursts and large requests reach. They are too high to make a request wait
    /// for as long as the liveness checks allow.
    pub(super) fn with_limits(mut self) -> Self {
        let mut rng = Rng::new(self.seed ^ 0x905u64 << 32);
        let first = rng.pick(&LimitKind::ALL);
        let kinds = LimitKind::ALL
            .into_iter()
            .filter(|kind| *kind == first || rng.chance(300));
        self.qos.limits = kinds
            .map(|kind| (kind, if kind.is_bandwidth() { 4 << 20 } else { 500 }))
            .collect();
        self.qos.burst_ms = rng.pick(&[0, 200]);
        self
    }
}

impl World {
    /// Replaces the limits of a gateway's session.
    pub fn limit(&mut self, gateway: usize, limits: &[(LimitKind, u64)], burst_ms: u64) {
        let options = QosOptions {
            limits: limits.iter().copied().collect(),
            burst_ms,
        };
        self.session_step(gateway, self.current().id, SessionInput::Limit(options));
    }

    /// The effect of the limits.
    ///
    /// # Panics
    /// If the gateway has no session.
    pub fn throttling(&self, gateway: usize) -> ThrottleSample {
        self.session(gateway)
            .expect("a session")
            .core
            .throttling(self.env.clock(super::Party::Gateway(gateway)))
    }
}
