//! The object `config`, which identifies a repository's format and key.
//!
//! It depends only on the key and the format, so two clusters that write it at once write the same
//! bytes.

use serde::{Deserialize, Serialize};

use super::keys::Keys;
use super::names::CONFIG;
use crate::Error;

/// The format of a new repository.
pub(crate) const FORMAT: u32 = 1;
/// The format of a repository that may have locks, which md99 0.4.0 would ignore (B13). It is the
/// newest.
pub(crate) const LOCKED_FORMAT: u32 = 2;
/// A longer `config` is refused.
pub(crate) const MAX_CONFIG_BYTES: u64 = 64 << 10;

/// The sizes of a repository's parts. Only tests use others than [`Geometry::STANDARD`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct Geometry {
    pub segment_bytes: u64,
    /// Pointers per page.
    pub fanout: u64,
    /// A pack is uploaded once it has this size.
    pub pack_bytes: usize,
}

impl Geometry {
    pub const STANDARD: Self = Self {
        segment_bytes: 256 << 10,
        fanout: 1024,
        pack_bytes: 16 << 20,
    };
}

#[derive(Serialize, Deserialize)]
struct Config {
    format: u32,
    key_id: Option<String>,
}

pub(crate) fn encode(keys: &Keys, format: u32) -> Vec<u8> {
    let config = Config {
        format,
        key_id: keys.id(),
    };
    serde_json::to_vec(&config).expect("a number and a string are valid JSON")
}

/// Checks that this program can open the repository with `keys`.
pub(crate) fn check(bytes: &[u8], keys: &Keys) -> Result<(), Error> {
    #[derive(Deserialize)]
    struct Version {
        format: u32,
    }
    let invalid = |_| {
        Error::Invalid(format!(
            "object {CONFIG} is damaged, or is not md99's; if this is a repository, delete that object and add the repository again"
        ))
    };
    let Version { format } = serde_json::from_slice(bytes).map_err(invalid)?;
    if format > LOCKED_FORMAT {
        return Err(Error::NewerFormat(format));
    }
    let config: Config = serde_json::from_slice(bytes).map_err(invalid)?;
    match (config.key_id, keys.id()) {
        (Some(_), None) => Err(Error::KeyNeeded),
        (None, Some(_)) => Err(Error::KeyUnexpected),
        (stored, given) if stored != given => Err(Error::WrongKey),
        _ => Ok(()),
    }
}
