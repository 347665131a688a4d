//! Decides from retransmissions whether a working link loses packets, without I/O.

/// A link is lossy once this many of its last 16 probes have found a loss. It stays so until none
/// of them has.
const LOSSY_FROM: u32 = 5;
/// Traffic and bursts count if they lose at least one in this many packets. TCP causes fewer losses
/// on any link that it fills.
const PACKETS_PER_LOSS: u64 = 50;

/// Whether traffic has lost more packets than a sound link does.
pub(crate) fn is_excessive(lost_packets: u64, sent_packets: u64) -> bool {
    lost_packets > 0 && lost_packets * PACKETS_PER_LOSS >= sent_packets
}

/// The recent successful probes of one port.
#[derive(Default)]
pub(crate) struct Losses {
    /// One bit for each probe, which is set if the probe found a loss.
    recent: u16,
    is_lossy: bool,
}

impl Losses {
    pub fn record(&mut self, has_lost: bool) {
        self.recent = (self.recent << 1) | u16::from(has_lost);
        self.is_lossy = self.recent.count_ones() >= LOSSY_FROM || self.is_lossy && self.recent != 0;
    }

    /// Whether a recent probe has found a loss, so that more packets should test the link.
    pub fn is_in_doubt(&self) -> bool {
        self.recent != 0
    }

    pub fn is_lossy(&self) -> bool {
        self.is_lossy
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_lossy_after(series: &[&[u64]]) -> bool {
        let mut losses = Losses::default();
        for lost_packets in series.concat() {
            losses.record(lost_packets > 0);
        }
        losses.is_lossy()
    }

    #[test]
    fn rare_losses_and_one_outage_are_no_lossy_link() {
        assert!(!is_lossy_after(&[&[1, 0, 0, 0].repeat(50)]));
        assert!(!is_lossy_after(&[&[0, 9, 0]]));
    }

    #[test]
    fn the_losses_of_a_full_link_are_not_excessive() {
        assert!(is_excessive(50, 1_000));
        assert!(!is_excessive(500, 100_000));
        assert!(!is_excessive(0, 0));
    }

    #[test]
    fn a_lossy_link_is_cleared_only_by_sixteen_clean_probes() {
        let lossy = [0, 0, 1].repeat(5);
        assert!(is_lossy_after(&[&lossy, &[0; 15]]));
        assert!(!is_lossy_after(&[&lossy, &[0; 16]]));
    }
}
