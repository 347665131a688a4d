//! Sizes as people write them, in options and in configuration files.
//!
//! `K`, `Ki` and `KiB` are binary, as in LVM and qemu, and so on up to `P`. `KB` is decimal, as on
//! a disk's label. A number without a unit counts bytes. Case does not matter.

use std::fmt;

use serde::Deserializer;
use serde::de::{self, Unexpected, Visitor};

use crate::limits::BLOCK_SIZE;

/// The unit prefixes, each 1024 or 1000 times the previous one.
const PREFIXES: &str = "KMGTP";
/// Most digits in a number. It keeps the arithmetic within 128 bits.
const MAX_DIGITS: usize = 22;

/// Why a size is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadSize {
    /// The number makes no sense as bytes, so the unit was probably forgotten.
    #[error("a number without a unit counts bytes; add a unit, such as {digits}M or {digits}G")]
    NoUnit {
        /// The number as given.
        digits: String,
    },
    /// The unit is not recognised.
    #[error(
        "unknown unit {unit:?}: use K, M, G, T or P (binary, also written Gi or GiB), or KB to PB (decimal)"
    )]
    UnknownUnit {
        /// The unit as given.
        unit: String,
    },
    /// The number is neither an integer nor a decimal fraction.
    #[error("{number:?} is not a positive number; write a size such as 10G or 1.5T")]
    NotWhole {
        /// The number as given.
        number: String,
    },
    /// The size is zero.
    #[error("the size must not be zero")]
    Zero,
    /// Does not fit in 64 bits.
    #[error("the size is too large")]
    TooLarge,
    /// A whole number of KiB is not a multiple of the block size.
    #[error(
        "{bytes} bytes is not a multiple of the block size, {BLOCK_SIZE} bytes; the next multiple is {}K",
        bytes.div_ceil(BLOCK_SIZE) * (BLOCK_SIZE >> 10)
    )]
    NotBlocks {
        /// The size as given, in bytes.
        bytes: u64,
    },
}

/// Splits a size into its number and its unit.
fn split(text: &str) -> (&str, &str) {
    let text = text.trim();
    let (number, unit) = text.split_at(text.find(char::is_alphabetic).unwrap_or(text.len()));
    (number.trim_end(), unit)
}

/// A unit's bytes, and the multiple to which sizes in that unit are rounded up.
fn scale(unit: &str) -> Option<(u128, u128)> {
    let unit = unit.to_ascii_uppercase();
    if matches!(unit.as_str(), "" | "B") {
        return Some((1, 1));
    }
    let (prefix, suffix) = unit.split_at_checked(1)?;
    let power = PREFIXES.find(prefix)? as u32 + 1;
    match suffix {
        "" | "I" | "IB" => Some((1024u128.pow(power), 1)),
        "B" => Some((1000u128.pow(power), BLOCK_SIZE.into())),
        _ => None,
    }
}

/// Parses a size such as `75G` or `1.5TiB` into bytes. A decimal size such as `10GB` is rounded up
/// to a block.
///
/// # Errors
/// [`BadSize`].
pub fn parse(text: &str) -> Result<u64, BadSize> {
    let (number, unit) = split(text);
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let digits = format!("{whole}{fraction}");
    if digits.is_empty() || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return Err(BadSize::NotWhole {
            number: if number.is_empty() { unit } else { number }.into(),
        });
    }
    let (scale, step) = scale(unit).ok_or_else(|| BadSize::UnknownUnit { unit: unit.into() })?;
    if scale == 1 && !fraction.is_empty() {
        return Err(BadSize::NoUnit {
            digits: number.into(),
        });
    }
    if digits.len() > MAX_DIGITS {
        return Err(BadSize::TooLarge);
    }
    let mantissa = digits.parse::<u128>().map_err(|_| BadSize::TooLarge)?;
    match (mantissa * scale)
        .div_ceil(10u128.pow(fraction.len() as u32))
        .next_multiple_of(step)
    {
        0 => Err(BadSize::Zero),
        bytes => u64::try_from(bytes).map_err(|_| BadSize::TooLarge),
    }
}

/// Parses the size of a volume or pool, and rounds plain bytes and fractions up to a block.
///
/// # Errors
/// [`BadSize`].
pub fn parse_blocks(text: &str) -> Result<u64, BadSize> {
    let bytes = parse(text)?;
    let (number, unit) = split(text);
    if unit.is_empty() && bytes < BLOCK_SIZE {
        return Err(BadSize::NoUnit {
            digits: number.into(),
        });
    }
    if unit.starts_with(['k', 'K']) && !number.contains('.') && !bytes.is_multiple_of(BLOCK_SIZE) {
        return Err(BadSize::NotBlocks { bytes });
    }
    bytes
        .checked_next_multiple_of(BLOCK_SIZE)
        .ok_or(BadSize::TooLarge)
}

/// Parses bytes per second: a size, optionally followed by `/s`.
///
/// # Errors
/// [`BadSize`].
pub fn parse_rate(text: &str) -> Result<u64, BadSize> {
    parse(text.trim().strip_suffix("/s").unwrap_or(text))
}

/// Formats a size: exactly if its largest unit divides it, otherwise with one decimal.
pub fn show(bytes: u64) -> String {
    let power = (bytes.max(1).ilog2() as usize / 10).min(PREFIXES.len());
    if power == 0 {
        return format!("{bytes} B");
    }
    let prefix = &PREFIXES[power - 1..power];
    let scale = 1u64 << (10 * power);
    if bytes.is_multiple_of(scale) {
        format!("{} {prefix}iB", bytes / scale)
    } else {
        format!("{:.1} {prefix}iB", bytes as f64 / scale as f64)
    }
}

/// Like [`show`], followed by the bytes if that figure is rounded.
pub fn show_exactly(bytes: u64) -> String {
    let shown = show(bytes);
    if parse(&shown) == Ok(bytes) || bytes == 0 {
        shown
    } else {
        format!("{shown} ({bytes} bytes)")
    }
}

/// Deserializes an optional size from an integer of bytes or from a string with a unit. Use it with
/// `#[serde(default, deserialize_with = "proto_base::size::optional")]`.
///
/// # Errors
/// If the value is not a size.
pub fn optional<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<u64>, D::Error> {
    struct Size;

    impl<'de> Visitor<'de> for Size {
        type Value = Option<u64>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a size such as \"100G\", or a number of bytes")
        }
        fn visit_none<E: de::Error>(self) -> Result<Self::Value, E> {
            Ok(None)
        }
        fn visit_some<D: Deserializer<'de>>(
            self,
            deserializer: D,
        ) -> Result<Self::Value, D::Error> {
            deserializer.deserialize_any(self)
        }
        fn visit_u64<E: de::Error>(self, bytes: u64) -> Result<Self::Value, E> {
            Ok(Some(bytes))
        }
        fn visit_i64<E: de::Error>(self, bytes: i64) -> Result<Self::Value, E> {
            u64::try_from(bytes)
                .map(Some)
                .map_err(|_| E::invalid_value(Unexpected::Signed(bytes), &self))
        }
        fn visit_str<E: de::Error>(self, text: &str) -> Result<Self::Value, E> {
            parse(text).map(Some).map_err(E::custom)
        }
    }

    deserializer.deserialize_option(Size)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_accepted_in_their_usual_forms() {
        for text in [
            "10G",
            "10g",
            "10Gi",
            "10GiB",
            " 10 gib ",
            "10240M",
            "10737418240",
            "10737418240B",
            "10.0G",
        ] {
            assert_eq!(parse_blocks(text), Ok(10 << 30), "{text}");
        }
        for (text, bytes) in [
            ("1.5T", 3 << 39),
            (".5k", 512),
            ("512", 512),
            ("1P", 1 << 50),
            ("4kB", 4096),
        ] {
            assert_eq!(parse(text), Ok(bytes), "{text}");
        }
        assert_eq!(parse_rate("100MiB/s"), Ok(100 << 20));
    }

    #[test]
    fn decimal_sizes_fractions_and_bytes_are_rounded_up_to_a_block() {
        for (text, bytes) in [
            ("10GB", 10_000_003_072),
            ("10000000000", 10_000_003_072),
            ("1.1G", 1_181_118_464),
        ] {
            assert_eq!(parse_blocks(text), Ok(bytes), "{text}");
        }
    }

    #[test]
    fn an_invalid_size_is_refused_with_its_cause() {
        for (text, says) in [
            ("0", "zero"),
            ("0.0G", "zero"),
            ("17", "17G"),
            ("1.5", "1.5G"),
            ("6KiB", "8K"),
            ("-1G", "positive number"),
            ("1,5G", "positive number"),
            ("1.2.3G", "positive number"),
            ("", "positive number"),
            ("GiB", "positive number"),
            ("2Gbit", "unknown unit"),
            ("1e9", "unknown unit"),
            ("2é", "unknown unit"),
            ("99999999999T", "too large"),
            ("18446744073709551615", "too large"),
            ("9999999999999999999999P", "too large"),
            ("99999999999999999999999999999999999999P", "too large"),
        ] {
            let error = parse_blocks(text).unwrap_err().to_string();
            assert!(error.contains(says), "{text}: {error}");
        }
    }

    #[test]
    fn sizes_are_shown_in_the_largest_unit() {
        for (bytes, text) in [
            (0, "0 B"),
            (512, "512 B"),
            (4096, "4 KiB"),
            (5 << 20, "5 MiB"),
            (7 << 29, "3.5 GiB"),
        ] {
            assert_eq!(
                (show(bytes), show_exactly(bytes)),
                (text.into(), text.into())
            );
        }
        assert_eq!(show_exactly(10_000_003_072), "9.3 GiB (10000003072 bytes)");
    }
}
