//! Background work must end under load, and must never cost a replica.
//!
//! In ordinary seeds, other volumes may keep every disk busy to the end. The deadlines after healing
//! then cover resyncs, moves, scrubs, sweeps and backups. The scenarios add long queues of turns.

use client::mirror::Standing;
use node::data::budget::MAX_TURNS;

use crate::checker::Checker;
use crate::rng::Rng;
use crate::world::{MS, SECOND, World};

/// These turns of other volumes take 40 s, which is longer than any request may take.
const QUEUED_TURNS: usize = 400;
const TURN_MS: u64 = 25;

#[derive(Clone, Copy, Debug, Default)]
pub struct Background {
    /// One bit per node: it has a budget. The others stand for older releases.
    pub nodes: u64,
    pub share_percent: u64,
    /// Volumes that are not simulated use every disk without a pause.
    pub is_always_busy: bool,
}

impl Background {
    pub(crate) fn drawn(seed: u64) -> Self {
        let mut rng = Rng::new(seed ^ 0xb0du64 << 32);
        Self {
            nodes: rng.pick(&[0b0110, u64::MAX, u64::MAX, u64::MAX]),
            share_percent: rng.pick(&[10, 25, 25, 100]),
            is_always_busy: rng.chance(500),
        }
    }
}

impl World {
    fn open_on_busy_disks(&mut self) {
        self.setup.tuning.background = Background {
            nodes: u64::MAX,
            share_percent: 25,
            is_always_busy: true,
        };
        self.open();
    }

    /// A resync waits behind a silent gateway's turns and a long queue, while its regions are written.
    ///
    /// # Panics
    /// The resync does not wait.
    pub fn resync_behind_other_volumes(&mut self) {
        self.open_on_busy_disks();
        self.kill_node(2, false);
        self.until("node 2 has left", |w| w.in_sync() == [0, 1]);
        let blocks = [0, 300, 600];
        for block in blocks {
            self.write_and_wait(block, 8, false);
        }
        self.queue_neighbours(1, MAX_TURNS, None);
        self.queue_neighbours(1, QUEUED_TURNS, Some(TURN_MS));
        let began = self.now();
        self.start_node(2);
        let are_attached = |w: &mut Self| {
            w.status(0)
                .replicas
                .iter()
                .all(|it| matches!(it.standing, Standing::InSync | Standing::Joining { .. }))
        };
        self.until("node 2 joins", are_attached);
        for block in blocks.into_iter().cycle().take(120) {
            self.write(0, 0, block, 1, false);
            if self.run_until(500 * MS, |w| !are_attached(w)) {
                return self.env.fail(
                    Checker::Quiet,
                    "background work has evicted a replica".to_owned(),
                );
            }
            if !self.idle() {
                return self.env.fail(
                    Checker::Waits,
                    "a write waits for background work".to_owned(),
                );
            }
            if self.in_sync() == [0, 1, 2] {
                assert!(
                    self.now() > began + 30 * SECOND,
                    "the resync has jumped the queue"
                );
                return;
            }
        }
        self.env.fail(
            Checker::Waits,
            "a resync does not end under load".to_owned(),
        );
    }

    /// A scrub advances although resyncs are queued.
    pub fn scrub_beside_other_volumes(&mut self) {
        self.open_on_busy_disks();
        self.queue_neighbours(1, QUEUED_TURNS, Some(TURN_MS));
        self.compare(0, 0, 0, 0, true);
        if !self.run_until(5 * SECOND, |w| w.idle()) {
            self.env
                .fail(Checker::Waits, "a scrub gets no turn".to_owned());
        }
    }
}
