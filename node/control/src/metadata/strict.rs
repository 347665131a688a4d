//! JSON decoding that refuses unknown fields. A member that dropped a field would diverge from the members that
//! understand it.

use serde::de::{DeserializeOwned, Error};

/// Decodes `json`, which must contain only fields that `T` knows, at any depth.
pub(super) fn from_json<T: DeserializeOwned>(json: &[u8]) -> serde_json::Result<T> {
    let mut deserializer = serde_json::Deserializer::from_slice(json);
    let mut unknown = None;
    let value = serde_ignored::deserialize(&mut deserializer, |path| {
        unknown.get_or_insert_with(|| path.to_string());
    })?;
    deserializer.end()?;
    match unknown {
        Some(path) => Err(Error::custom(format!("unknown field {path:.200}"))),
        None => Ok(value),
    }
}
