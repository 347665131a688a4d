//! Remote gateways in the simulator: their long leases, read-ahead and probed discards.

use super::net::Party;
use super::setup::Setup;
use super::world::{SECOND, World};

impl Setup {
    /// Makes gateway 0 remote. Its long lease delays take-overs beyond the deadlines of `liveness`.
    #[must_use]
    pub fn with_remote_gateway(self) -> Self {
        Self {
            remote: true,
            single_faults: false,
            ..self
        }
    }
}

impl World {
    /// Gateway 0 reads the first blocks in order, and has the following ones in its cache
    /// afterwards.
    pub fn start_reading_ahead(&mut self) {
        self.open();
        self.write(0, 0, 0, 200, true);
        self.until("nothing is dirty", |w| w.idle() && w.is_clean());
        for block in [0, 16] {
            self.read(0, 0, block, 16);
            self.await_replies();
        }
        self.run_for(SECOND / 2);
    }

    /// Overwrites a block that was read ahead, and reads it.
    pub fn overwrite_cached_block(&mut self) {
        self.start_reading_ahead();
        self.write(0, 0, 40, 1, false);
        self.await_replies();
        self.read(0, 0, 32, 16);
        self.await_replies();
    }

    /// Gateway 1 takes over and writes as early as it can. Gateway 0 does not learn of it, and
    /// reads from its cache.
    pub fn take_over_from_a_reader(&mut self) {
        self.start_reading_ahead();
        self.cut(Party::Control, Party::Gateway(0));
        self.cut(Party::Gateway(0), Party::Control);
        self.want_on(1, true);
        self.until("the other gateway has opened the volume", |w| {
            w.takes_requests(1)
        });
        self.write(1, 1, 40, 1, false);
        self.await_replies();
        if self.takes_requests(0) {
            self.read(0, 0, 32, 16);
        }
        self.run_for(SECOND);
    }
}
