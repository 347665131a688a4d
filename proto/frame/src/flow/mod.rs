//! What keeps a data connection alive on a slow network, without I/O. See "Slow networks" in
//! `docs/design/io-path.md`.
//!
//! - [`Pacer`]: limits the bytes that a sender has in the network, so that queues stay short;
//! - [`Heartbeat`]: makes a node show that it is reading while a long request arrives.

mod pacer;

pub use pacer::Pacer;

/// The tag of an unsolicited ping reply that only shows that the node is running.
pub const KEEPALIVE_TAG: u64 = 0;
/// The tag of an unsolicited ping reply that says that the volume's copies to other nodes are slow,
/// but advancing.
pub const COPYING_TAG: u64 = u64::MAX;

/// How long a node receives without replying before it sends a keepalive.
const HEARTBEAT_MS: u64 = 250;

/// Decides when a node sends a keepalive, because the gateway's pings wait behind the data that is
/// arriving.
///
/// The node's process sends it, and only after reading. So it ends when the process freezes,
/// although the kernel still acknowledges data, and when the network fails in either direction.
#[derive(Clone, Copy, Debug, Default)]
pub struct Heartbeat {
    unanswered_since: Option<u64>,
}

impl Heartbeat {
    /// Records that bytes were read at `now`, in milliseconds. Returns whether a keepalive is due.
    pub fn on_received(&mut self, now: u64) -> bool {
        let since = self.unanswered_since.get_or_insert(now);
        let due = now >= *since + HEARTBEAT_MS;
        if due {
            *since = now;
        }
        due
    }

    /// Records a reply to a request.
    pub fn on_replied(&mut self) {
        self.unanswered_since = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keepalives_are_sent_only_while_input_goes_unanswered() {
        let mut heartbeat = Heartbeat::default();
        let due = [1_000, 1_100, 1_250, 1_400, 1_900].map(|now| heartbeat.on_received(now));
        assert_eq!(due, [false, false, true, false, true]);
        heartbeat.on_replied();
        assert!(!heartbeat.on_received(9_000));
    }
}
