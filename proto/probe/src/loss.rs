//! Decides from the probes' retransmissions whether a working link loses packets, without I/O.

/// A link is lossy once this many of its last 16 probes have needed a retransmission. It stays so
/// until none of them has.
const LOSSY_FROM: u32 = 5;

/// The recent successful probes of one port.
#[derive(Default)]
pub(crate) struct Losses {
    /// One bit for each probe, which is set if the probe lost a packet.
    recent: u16,
    is_lossy: bool,
}

impl Losses {
    pub fn record(&mut self, lost_packets: u64) {
        self.recent = (self.recent << 1) | u16::from(lost_packets > 0);
        self.is_lossy = self.recent.count_ones() >= LOSSY_FROM || self.is_lossy && self.recent != 0;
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
            losses.record(lost_packets);
        }
        losses.is_lossy()
    }

    #[test]
    fn rare_losses_and_one_outage_are_no_lossy_link() {
        assert!(!is_lossy_after(&[&[1, 0, 0, 0].repeat(50)]));
        assert!(!is_lossy_after(&[&[0, 9, 0]]));
    }

    #[test]
    fn a_lossy_link_is_cleared_only_by_sixteen_clean_probes() {
        let lossy = [0, 0, 1].repeat(5);
        assert!(is_lossy_after(&[&lossy, &[0; 15]]));
        assert!(!is_lossy_after(&[&lossy, &[0; 16]]));
    }
}
