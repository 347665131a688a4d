//! Scattered writes to a large, filled volume, beside the same writes to a small range.
//!
//! Under a small load, every region stays dirty. On a large volume, most writes reach a region that
//! is clean.

use std::time::Duration;

use cli::bench::figures::median;

use super::peers::Md99;
use super::results::By;
use super::run::{Length, Run, say, shape};

const SMALL_BYTES: u64 = 256 << 20;
/// Before each round, because a volume's regions become clean during the other volume's round.
const WARM_UP: Duration = Duration::from_secs(1);

impl Run<'_> {
    /// Adds a large volume to `md99`, whose first volume is filled.
    pub(super) async fn large(&mut self, md99: &Md99) -> anyhow::Result<()> {
        let size = self.options.large;
        let disk = rustix::fs::statvfs(&self.options.disk)?;
        // Three replicas, and a tenth more for their metadata.
        let needed = size * 33 / 10;
        if disk.f_bavail * disk.f_frsize < needed {
            let gib = needed.div_ceil(1 << 30);
            self.results.notes.push(format!(
                "The large volume was skipped: it needs {gib} GiB on the disk."
            ));
            return Ok(());
        }
        say(&format!("filling a volume of {} GiB", size >> 30));
        let portal = md99.volume("large", size, &[])?;
        self.fill(&portal, size).await?;
        for (figure, name) in [
            ("scattered 4k write QD1", "randwrite1"),
            ("scattered 4k write QD32", "randwrite32"),
        ] {
            say(figure);
            let mut large = Vec::new();
            let mut small = Vec::new();
            for _ in 0..self.options.rounds {
                for (portal, region, rates) in [
                    (&portal, size, &mut large),
                    (&md99.portal, SMALL_BYTES, &mut small),
                ] {
                    self.generate(
                        portal,
                        &[],
                        &shape("randwrite32"),
                        region,
                        Length::Time(WARM_UP),
                    )
                    .await?;
                    rates.push(self.round(portal, &[], &shape(name), region).await?.iops);
                }
            }
            self.line(
                figure,
                By::Small,
                median(large),
                "IOPS",
                Some(median(small)),
                (0.6, 0.8),
            );
            self.note(format!(
                "a filled volume of {} GiB, and {} MiB of another",
                size >> 30,
                SMALL_BYTES >> 20
            ));
        }
        Ok(())
    }
}
