//! The owner's end of a link: bounds the time that a command can spend on it.
//!
//! The front echoes each beat, and a link keeps its order. A command that follows the echo of stamp
//! *s* was therefore sent after *s*, and the owner accepts it only until *s* plus the timeout. This
//! holds wherever the delay was: in the network, or in either process while it was frozen. Only the
//! owner's clock is read.

use proto_base::mutant::{self, Mutant};

use super::Request;

/// For how long the owner accepts a link's messages. Times are in milliseconds.
#[derive(Clone, Copy, Debug)]
pub struct LinkLease {
    /// The newest stamp that was echoed, or the start of the link.
    echoed: u64,
}

impl LinkLease {
    /// A link that starts at `now`. The front sends nothing before the first beat.
    pub fn new(now: u64) -> Self {
        Self { echoed: now }
    }

    /// Whether the link must end, together with its nexuses.
    pub fn is_expired(&self, now: u64, timeout_ms: u64) -> bool {
        now >= self.echoed + timeout_ms && !mutant::is(Mutant::LinkNeverExpires)
    }

    /// Whether a message that has just been received may be used. If not, the link must end.
    ///
    /// The expiry is checked before an echo counts, so a late echo cannot revive the link.
    pub fn admits(&mut self, now: u64, timeout_ms: u64, request: &Request) -> bool {
        let is_expired = self.is_expired(now, timeout_ms);
        if let (Request::Echo(stamp), false) = (request, is_expired) {
            self.echoed = self.echoed.max(now.min(*stamp));
        }
        !is_expired
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn link_whose_echoes_fall_behind_expires_although_messages_keep_arriving() {
        let mut lease = LinkLease::new(0);
        assert!(lease.admits(2_000, 3_000, &Request::Echo(250)));
        assert!(lease.admits(3_200, 3_000, &Request::Close { nexus: 1 }));
        assert!(!lease.admits(3_250, 3_000, &Request::Echo(3_000)));
        assert!(lease.is_expired(3_250, 3_000));
    }
}
