//! Detects a node that has gone silent while its connection stays open. See "Failure detection" in
//! `docs/design/control-plane.md`, and R2 in `docs/design/replication.md` for what happens next.

/// Silence after which a node counts as failed. With the failover that follows, initiators wait about 1.5 s.
pub const SILENT_MS: u64 = 1_450;
/// Interval between pings.
const PING_MS: u64 = 500;
/// A longer gap between two checks means that this process was itself paused, so the silence is not the node's fault.
const LOCAL_PAUSE_MS: u64 = 1_000;

/// The action that is due on a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Due {
    Nothing,
    Ping,
    GiveUp,
}

/// Tracks the liveness of one connection.
#[derive(Debug)]
pub struct Liveness {
    heard: u64,
    pinged: u64,
    checked: u64,
}

impl Liveness {
    /// A connection made at `now`, in milliseconds.
    pub fn new(now: u64) -> Self {
        Self { heard: now, pinged: now, checked: now }
    }

    /// Records that data was received.
    pub fn heard(&mut self, now: u64) {
        self.heard = now;
        self.checked = now;
    }

    /// When [`look`](Self::look) is due next.
    pub fn next(&self) -> u64 {
        (self.heard + SILENT_MS).min(self.pinged + PING_MS)
    }

    /// Checks the timers at `now`.
    pub fn look(&mut self, now: u64) -> Due {
        if now.saturating_sub(self.checked) > LOCAL_PAUSE_MS {
            self.heard = now;
        }
        self.checked = now;
        if now.saturating_sub(self.heard) >= SILENT_MS {
            return Due::GiveUp;
        }
        if now.saturating_sub(self.pinged) >= PING_MS {
            self.pinged = now;
            return Due::Ping;
        }
        Due::Nothing
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silent_node_times_out_but_a_local_pause_does_not_count() {
        let mut live = Liveness::new(0);
        assert_eq!(live.next(), 500);
        assert_eq!(live.look(250), Due::Nothing);
        assert_eq!(live.look(500), Due::Ping);
        assert_eq!(live.look(1_000), Due::Ping);
        assert_eq!(live.look(1_449), Due::Nothing);
        assert_eq!(live.next(), 1_450);
        assert_eq!(live.look(1_450), Due::GiveUp);
        let mut live = Liveness::new(0);
        assert_eq!(live.look(30_000), Due::Ping, "this process was stopped");
        assert_eq!(live.look(30_900), Due::Ping);
        assert_eq!(live.look(31_500), Due::GiveUp);
    }
}
