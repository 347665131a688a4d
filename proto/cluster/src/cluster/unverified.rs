//! The parts of a volume in which a checksum was recomputed, so that nothing proves the data to be
//! what was written.
//!
//! The leader stores them in a label of the volume, which every release from feature level 4 keeps.
//! The operator removes the label after checking the data. A scrub cannot do that, because the new
//! checksums match.

use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;

use super::{Reason, ReasonCode, VolumeInfo};

/// The key of the label whose value is an [`UnverifiedBytes`].
pub const UNVERIFIED_LABEL: &str = "md99/unverified";
/// Most ranges in an [`UnverifiedBytes`]. A further range joins the two nearest ones. This many
/// always fit in a label.
const MAX_RANGES: usize = 6;

/// Ranges of a volume's bytes that contain every block with a recomputed checksum, and possibly
/// other blocks.
///
/// It is written `FIRST-LAST,FIRST-LAST`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UnverifiedBytes {
    /// In ascending order, with a gap between any two.
    ranges: Vec<RangeInclusive<u64>>,
}

impl UnverifiedBytes {
    pub fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }

    /// Adds a range. An empty range changes nothing.
    pub fn insert(&mut self, range: RangeInclusive<u64>) {
        if range.is_empty() {
            return;
        }
        let position = self
            .ranges
            .partition_point(|known| known.start() < range.start());
        self.ranges.insert(position, range);
        while let Some(right) =
            (1..self.ranges.len()).min_by_key(|right| self.distance_before(*right))
        {
            if self.distance_before(right) > 1 && self.ranges.len() <= MAX_RANGES {
                break;
            }
            let removed = self.ranges.remove(right);
            let left = &mut self.ranges[right - 1];
            *left = *left.start()..=*left.end().max(removed.end());
        }
    }

    pub fn merge(&mut self, other: &Self) {
        for range in &other.ranges {
            self.insert(range.clone());
        }
    }

    /// The problem and its remedy, for a text that already names the volume.
    pub fn reason(&self) -> Reason {
        let cause = format!(
            "checksums were recomputed within bytes {self}, so the data there could not be verified"
        );
        Reason::new(ReasonCode::ChecksumRecomputed, cause).with_next(
            "check the file system or the application's data, or restore it from a backup",
        )
    }

    /// It is 0 if the range at `index` overlaps the previous range, and 1 if they are adjacent.
    fn distance_before(&self, index: usize) -> u64 {
        self.ranges[index]
            .start()
            .saturating_sub(*self.ranges[index - 1].end())
    }
}

impl fmt::Display for UnverifiedBytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ranges: Vec<String> = self
            .ranges
            .iter()
            .map(|range| format!("{}-{}", range.start(), range.end()))
            .collect();
        f.write_str(&ranges.join(","))
    }
}

impl FromStr for UnverifiedBytes {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut bytes = Self::default();
        for part in text.split(',') {
            let range = parse_range(part)
                .ok_or("is not a list of byte ranges, such as 0-4095,8192-12287")?;
            bytes.insert(range);
        }
        Ok(bytes)
    }
}

fn parse_range(text: &str) -> Option<RangeInclusive<u64>> {
    let (first, last) = text.split_once('-')?;
    let range = first.parse().ok()?..=last.parse().ok()?;
    if range.is_empty() { None } else { Some(range) }
}

impl VolumeInfo {
    /// The bytes that the operator has yet to check. A label that was edited and cannot be read
    /// covers the whole volume.
    #[doc(hidden)]
    pub fn unverified(&self) -> Option<UnverifiedBytes> {
        let label = self.labels().get(UNVERIFIED_LABEL)?;
        let whole = 0..=self.size.saturating_sub(1);
        Some(label.parse().unwrap_or_else(|_| UnverifiedBytes {
            ranges: vec![whole],
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::{MAX_LABEL_VALUE_BYTES, VolumeOptions};

    fn merged(text: &str) -> String {
        text.parse::<UnverifiedBytes>().unwrap().to_string()
    }

    #[test]
    fn adjacent_and_overlapping_ranges_are_merged() {
        assert_eq!(merged("20-29,0-9,10-14"), "0-14,20-29");
        assert_eq!(merged("5-6,20-29,40-49,0-45"), "0-49");
    }

    #[test]
    fn a_seventh_range_joins_the_nearest_two() {
        assert_eq!(
            merged("0-1,10-11,20-21,30-31,40-41,50-51,33-34"),
            "0-1,10-11,20-21,30-34,40-41,50-51"
        );
    }

    #[test]
    fn any_number_of_ranges_stays_covered_and_fits_in_a_label() {
        let offsets = || (0..5_000_u64).map(|index| u64::MAX - index * 7_919 % 5_003 * 8_192);
        let mut bytes = UnverifiedBytes::default();
        for offset in offsets() {
            bytes.insert(offset..=offset);
        }
        assert!(offsets().all(|offset| bytes.ranges.iter().any(|range| range.contains(&offset))));
        assert_eq!(bytes.ranges.len(), MAX_RANGES);
        assert!(bytes.to_string().len() <= MAX_LABEL_VALUE_BYTES);
    }

    #[test]
    fn malformed_ranges_are_refused() {
        for text in ["", "7", "9-3", "0-1,", "a-b", "0-18446744073709551616"] {
            assert!(text.parse::<UnverifiedBytes>().is_err(), "{text}");
        }
    }

    #[test]
    fn the_label_is_no_difference_from_the_requested_options() {
        let labelled = VolumeOptions {
            labels: [(UNVERIFIED_LABEL.into(), "0-1".into())].into(),
            ..Default::default()
        };
        assert_eq!(
            labelled.differences(&VolumeOptions::default()),
            Vec::<String>::new()
        );
    }
}
