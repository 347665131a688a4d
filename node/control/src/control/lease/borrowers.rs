//! The leader's watch over library clients that have borrowed a volume. It finds those that have
//! died.
//!
//! This affects only availability. Ending a borrower's session releases no lease in the
//! [table](super::LeaseTable), so the next owner still fences the borrower or waits for it (R3).

use std::collections::BTreeMap;

use proto_base::id::VolumeId;

use super::FULL_LEASE_MS;

/// The interval of the control plane's ticks. Silence is counted in ticks, so that a leader that
/// was itself suspended does not blame the borrowers.
const TICK_MS: u64 = 100;
/// A borrower that is silent for this many ticks has lost its lease.
const LAPSE_TICKS: u64 = FULL_LEASE_MS.div_ceil(TICK_MS);
/// Ticks between reports of the same borrower, in case a proposal is lost.
const REPEAT_TICKS: u64 = 10;

/// For how many ticks each borrower has been silent.
#[derive(Debug, Default)]
pub(crate) struct Borrowers(BTreeMap<(VolumeId, String), u64>);

impl Borrowers {
    /// Records a request by `client` to open or renew a session.
    pub(crate) fn heard(&mut self, client: &str) {
        for (_, silent_ticks) in self.0.iter_mut().filter(|((_, name), _)| name == client) {
            *silent_ticks = 0;
        }
    }

    /// Counts one tick for the `current` borrowers, forgets all others, and returns those that have
    /// lapsed.
    pub(crate) fn tick<'a>(
        &mut self,
        current: impl Iterator<Item = (VolumeId, &'a str)>,
    ) -> Vec<(VolumeId, String)> {
        let mut known = std::mem::take(&mut self.0);
        let mut lapsed = Vec::new();
        for (volume, client) in current {
            let borrower = (volume, client.to_owned());
            let mut silent_ticks = known.remove(&borrower).unwrap_or(0) + 1;
            if silent_ticks > LAPSE_TICKS {
                silent_ticks -= REPEAT_TICKS;
                lapsed.push(borrower.clone());
            }
            self.0.insert(borrower, silent_ticks);
        }
        lapsed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn borrower_lapses_after_a_lease_period_of_its_own_silence() {
        let mut borrowers = Borrowers::default();
        let volume = VolumeId::default();
        let lapses = |borrowers: &mut Borrowers, client, ticks| -> usize {
            (0..ticks)
                .map(|_| borrowers.tick([(volume, client)].into_iter()).len())
                .sum()
        };
        assert_eq!(lapses(&mut borrowers, "a@host", LAPSE_TICKS), 0);
        borrowers.heard("a@host");
        assert_eq!(lapses(&mut borrowers, "a@host", LAPSE_TICKS), 0);
        borrowers.heard("b@host");
        assert_eq!(lapses(&mut borrowers, "a@host", 1 + REPEAT_TICKS), 2);
        assert_eq!(
            lapses(&mut borrowers, "b@host", LAPSE_TICKS),
            0,
            "the next borrower starts afresh"
        );
    }
}
