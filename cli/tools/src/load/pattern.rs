//! Sector contents, derived from (seed, sector, version). Any sector that is read identifies its
//! address and the write that produced it.
//!
//! ```text
//!  0  mark     u32  derived from the seed
//!  4  version  u32
//!  8  sector   u64
//! 16  numbers drawn from (seed, sector, version)
//! ```

use client_block::block::SECTOR;

const LEN: usize = SECTOR as usize;
const HEAD: usize = 16;

/// The decoded contents of a sector.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Content {
    /// All zeroes.
    Zero,
    /// The intact data of this write.
    Version(u32),
    /// Intact data of another sector.
    Elsewhere {
        /// The sector that the data was written to.
        sector: u64,
        /// The write that produced it.
        version: u32,
    },
    /// This version's header with a damaged body.
    Torn(u32),
    /// Data that this load did not write.
    Foreign,
}

impl std::fmt::Display for Content {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Zero => f.write_str("zeroes"),
            Self::Version(version) => write!(f, "version {version}"),
            Self::Elsewhere { sector, version } => {
                write!(f, "version {version} of sector {sector}")
            }
            Self::Torn(version) => write!(f, "a damaged version {version}"),
            Self::Foreign => f.write_str("bytes that were never written"),
        }
    }
}

/// The SplitMix64 finaliser. Volumes keep this pattern across versions, so it must not depend on a
/// library's generator.
fn mix(mut z: u64) -> u64 {
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

fn mark(seed: u64) -> u32 {
    mix(seed ^ 0x6d64_3939) as u32 | 1
}

fn body(seed: u64, sector: u64, version: u32) -> impl Iterator<Item = [u8; 8]> {
    let base = mix(seed ^ mix(sector ^ u64::from(version) << 40));
    (1u64..).map(move |index| {
        mix(base.wrapping_add(index.wrapping_mul(0x9e37_79b9_7f4a_7c15))).to_le_bytes()
    })
}

/// Fills one sector.
///
/// # Panics
/// If `out` is not one sector long.
pub fn fill(seed: u64, sector: u64, version: u32, out: &mut [u8]) {
    assert_eq!(out.len(), LEN, "a sector");
    out[..4].copy_from_slice(&mark(seed).to_le_bytes());
    out[4..8].copy_from_slice(&version.to_le_bytes());
    out[8..16].copy_from_slice(&sector.to_le_bytes());
    for (word, bytes) in out[HEAD..]
        .as_chunks_mut::<8>()
        .0
        .iter_mut()
        .zip(body(seed, sector, version))
    {
        *word = bytes;
    }
}

/// Decodes a sector.
///
/// # Panics
/// If `bytes` is not one sector long.
pub fn read(seed: u64, sector: u64, bytes: &[u8]) -> Content {
    assert_eq!(bytes.len(), LEN, "a sector");
    let u32_at =
        |at: usize| u32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]]);
    if bytes[..4] != mark(seed).to_le_bytes() {
        return if bytes.iter().all(|b| *b == 0) {
            Content::Zero
        } else {
            Content::Foreign
        };
    }
    let version = u32_at(4);
    let belongs = u64::from(u32_at(8)) | u64::from(u32_at(12)) << 32;
    if !bytes[HEAD..]
        .as_chunks::<8>()
        .0
        .iter()
        .zip(body(seed, belongs, version))
        .all(|(word, expected)| *word == expected)
    {
        return Content::Torn(version);
    }
    if belongs == sector {
        Content::Version(version)
    } else {
        Content::Elsewhere {
            sector: belongs,
            version,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sector_identifies_its_address_and_version() {
        let mut bytes = [0; LEN];
        assert_eq!(read(1, 7, &bytes), Content::Zero);
        fill(1, 7, 5, &mut bytes);
        assert_eq!(read(1, 7, &bytes), Content::Version(5));
        assert_eq!(
            read(1, 8, &bytes),
            Content::Elsewhere {
                sector: 7,
                version: 5
            }
        );
        assert_eq!(read(2, 7, &bytes), Content::Foreign, "another run's");
        bytes[511] ^= 1;
        assert_eq!(read(1, 7, &bytes), Content::Torn(5));
    }
}
