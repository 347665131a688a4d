//! A scripted scenario with two volumes on one gateway's shared links. It needs
//! [`Setup::for_snapshots`](crate::Setup::for_snapshots), which can have several volumes.

use proto::id::VolumeId;

use crate::checker::Checker;
use crate::disk::HANGS_FOR;
use crate::world::{MS, SECOND, World};

/// The clients of the volume whose disk hangs. The last one's writes are too large for a shared link.
const STALLED_CLIENTS: usize = 5;
/// A request that waits this long has waited for the other volume.
const DELAYED_AFTER: u64 = 300 * MS;

impl World {
    /// One volume's disk on node 2 hangs, and then its own connections are reset. The other volume
    /// on the same shared links must neither wait nor lose a replica.
    ///
    /// # Panics
    /// The scenario does not unfold as scripted.
    pub fn stall_a_volume_beside_a_healthy_one(&mut self) {
        let [stalled, healthy] = self.open_two_volumes_on(0);
        self.write_beside(healthy, (stalled, 1), 2 * SECOND);
        let (shared, barriers) = (self.counters.shared_requests, self.counters.seat_barriers);

        self.nodes[2].hung_volume = Some(stalled);
        self.write_beside(
            healthy,
            (stalled, STALLED_CLIENTS),
            HANGS_FOR.start - SECOND,
        );
        self.nodes[2].hung_volume = None;
        if self.failure().is_some() {
            return;
        }
        assert_eq!(self.in_sync(), [0, 1], "the hung replica is evicted");
        assert!(self.counters.seat_barriers > barriers);
        assert!(self.counters.shared_requests > shared + 100);

        self.reset_link(0, 1);
        self.write_beside(healthy, (stalled, 1), 2 * SECOND);
        self.await_replies();
        self.until("every replica is back", |w| w.in_sync() == [0, 1, 2]);
    }

    /// Keeps writing to both volumes, and checks that the healthy one is undisturbed.
    fn write_beside(&mut self, healthy: VolumeId, (other, clients): (VolumeId, usize), time: u64) {
        let end = self.now() + time;
        let mut sent_at = self.now();
        let mut block = 0;
        while self.now() < end && self.failure().is_none() {
            if self.client_is_idle(0) {
                sent_at = self.now();
            }
            for client in 0..=clients {
                if self.client_is_idle(client) {
                    let count = if client == STALLED_CLIENTS { 8 } else { 1 };
                    block = (block + 67) % (self.setup.blocks - 8);
                    let volume = if client == 0 { healthy } else { other };
                    self.on_volume(volume, |w| w.write(client, 0, block, count, true));
                }
            }
            self.run_for(20 * MS);
            let status = self.on_volume(healthy, |w| w.status(0));
            let attached = status.replicas.iter().filter(|it| it.is_attached).count();
            let waited = self.now() - sent_at;
            if waited > DELAYED_AFTER || attached < 3 || status.set.members.len() < 3 {
                let what = format!(
                    "a healthy volume has waited for {} ms, and is {status:?}",
                    waited / MS
                );
                self.env.fail(Checker::Quiet, what);
            }
        }
    }
}
