//! Histograms whose bucket bounds are the powers of two.

use serde::Serialize;

/// Enough for 2^32 µs, which is over an hour, and for 4 GiB. The last bucket also takes all larger
/// values.
const BUCKETS: usize = 34;

/// A histogram as one thread fills it.
#[derive(Clone, Debug)]
pub struct Buckets {
    counts: [u64; BUCKETS],
    sum: u64,
}

impl Default for Buckets {
    fn default() -> Self {
        Self {
            counts: [0; BUCKETS],
            sum: 0,
        }
    }
}

impl Buckets {
    /// Counts one value.
    #[inline]
    pub fn record(&mut self, value: u64) {
        let bucket = value.saturating_sub(1).bit_width() as usize;
        let count = &mut self.counts[bucket.min(BUCKETS - 1)];
        *count = count.wrapping_add(1);
        self.sum = self.sum.wrapping_add(value);
    }

    /// The current values.
    pub fn sample(&self) -> Histogram {
        let used = self
            .counts
            .iter()
            .rposition(|count| *count > 0)
            .map_or(0, |last| last + 1);
        Histogram {
            counts: self.counts[..used].to_vec(),
            sum: self.sum,
        }
    }
}

/// A sample of [`Buckets`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Histogram {
    /// Entry `i` counts the values above 2^(i-1) and up to 2^i. Entries that are missing at the end
    /// are zero.
    pub counts: Vec<u64>,
    pub sum: u64,
}

impl Histogram {
    /// The number of values.
    pub fn count(&self) -> u64 {
        self.up_to(usize::MAX)
    }

    /// The number of values up to 2^`exponent`.
    pub fn up_to(&self, exponent: usize) -> u64 {
        self.counts
            .iter()
            .take(exponent.saturating_add(1))
            .fold(0, |sum, count| sum.saturating_add(*count))
    }

    /// The exact mean, unless the histogram is empty.
    pub fn mean(&self) -> Option<f64> {
        Some(self.count())
            .filter(|count| *count > 0)
            .map(|count| self.sum as f64 / count as f64)
    }

    /// Estimates the quantile `q`, from 0 to 1, by linear interpolation within its bucket.
    pub fn quantile(&self, q: f64) -> Option<f64> {
        let mut rank = q.clamp(0.0, 1.0) * self.count() as f64;
        for (exponent, count) in (0..).zip(&self.counts).filter(|(_, count)| **count > 0) {
            let count = *count as f64;
            let upper = 2_f64.powi(exponent);
            if rank <= count {
                return Some(upper / 2.0 * (1.0 + rank / count));
            }
            rank -= count;
        }
        None
    }

    /// The values since an `earlier` sample of the same histogram.
    #[must_use]
    pub fn since(&self, earlier: &Self) -> Self {
        let before = earlier.counts.iter().chain(std::iter::repeat(&0));
        let counts = self
            .counts
            .iter()
            .zip(before)
            .map(|(now, before)| now.saturating_sub(*before))
            .collect();
        Self {
            counts,
            sum: self.sum.saturating_sub(earlier.sum),
        }
    }

    /// Adds the values of `other`.
    pub fn merge(&mut self, other: &Self) {
        self.counts
            .resize(self.counts.len().max(other.counts.len()), 0);
        for (count, more) in self.counts.iter_mut().zip(&other.counts) {
            *count = count.saturating_add(*more);
        }
        self.sum = self.sum.saturating_add(other.sum);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(values: &[u64]) -> Histogram {
        let mut buckets = Buckets::default();
        for value in values.iter() {
            buckets.record(*value);
        }
        buckets.sample()
    }

    #[test]
    fn a_bucket_includes_its_upper_bound() {
        let histogram = of(&[0, 1, 2, 4096, 4097, 1 << 50]);
        assert_eq!(
            [0, 1, 11, 12, 13, 32].map(|exponent| histogram.up_to(exponent)),
            [2, 3, 3, 4, 5, 5]
        );
        assert_eq!(histogram.count(), 6);
    }

    #[test]
    fn the_difference_of_two_samples_describes_the_values_between_them() {
        let earlier = of(&[3]);
        let later = of(&[3, 100, 120, 1000, 1020]);
        let mut between = later.since(&earlier);
        assert_eq!(
            (
                between.mean(),
                between.quantile(0.25),
                between.quantile(1.0)
            ),
            (Some(560.0), Some(96.0), Some(1024.0))
        );
        between.merge(&earlier);
        assert_eq!(between, later);
        assert_eq!((of(&[]).mean(), of(&[]).quantile(0.5)), (None, None));
    }
}
