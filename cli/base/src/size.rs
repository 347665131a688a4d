//! Sizes on the command line. [`proto_base::size`] defines their forms.

pub use proto_base::size::{BadSize, parse, parse_blocks, parse_rate, show, show_exactly};

/// Parses a chunk size.
///
/// # Errors
/// Unless the size is a power of two from 4 KiB to 16 MiB.
pub fn parse_chunk(text: &str) -> Result<u32, String> {
    let bytes = parse(text).map_err(|bad| bad.to_string())?;
    match u32::try_from(bytes) {
        Ok(chunk @ 4096..=0x100_0000) if chunk.is_power_of_two() => Ok(chunk),
        _ => Err("the chunk size must be a power of two from 4KiB to 16MiB".into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_chunk_is_a_power_of_two_in_any_form() {
        for chunk in ["256KiB", "256k", "0.25M", "262144"] {
            assert_eq!(parse_chunk(chunk), Ok(256 << 10), "{chunk}");
        }
        for chunk in ["12KiB", "32MiB", "0KiB", "1KiB", "8000", "256KB"] {
            assert!(parse_chunk(chunk).is_err(), "{chunk}");
        }
    }
}
