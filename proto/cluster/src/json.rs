//! The JSON decoder of the metadata, both as raft stores it and as gRPC messages carry it.
//!
//! serde compiles a type's decoder once for each deserializer type. Strict and lenient decoding
//! therefore share one.

use serde::Serialize;
use serde::de::{DeserializeOwned, Error};

use crate::check::{BadMessage, Checked};
use crate::cluster::{ApiToken, BackupJob, Backups, Notifier, SnapshotDocument};

fn decode<T: DeserializeOwned>(
    json: &[u8],
    on_unknown: &mut dyn FnMut(serde_ignored::Path),
) -> serde_json::Result<T> {
    let mut deserializer = serde_json::Deserializer::from_slice(json);
    let value = serde_ignored::deserialize(&mut deserializer, on_unknown)?;
    deserializer.end()?;
    Ok(value)
}

/// Decodes a raft entry or snapshot. A member that dropped a field would diverge from the members
/// that understand it.
///
/// # Errors
/// The JSON is invalid, or has a field that `T` does not know, at any depth.
pub fn from_stored<T: DeserializeOwned>(json: &[u8]) -> serde_json::Result<T> {
    let mut unknown = None;
    let value = decode(json, &mut |path| {
        unknown.get_or_insert_with(|| path.to_string());
    })?;
    match unknown {
        Some(path) => Err(Error::custom(format!("unknown field {path:.200}"))),
        None => Ok(value),
    }
}

/// Encodes a message's field that holds a JSON document.
pub fn to_document(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("plain values always serialise")
}

/// Decodes a message's field that holds a JSON document. It ignores unknown fields, which a later
/// release may send.
///
/// # Errors
/// The bytes are no such document.
pub fn from_document<T: DeserializeOwned>(field: &'static str, bytes: &[u8]) -> Checked<T> {
    decode(bytes, &mut |_| {})
        .map_err(|error| BadMessage::new(field, format!("{:.200}", error.to_string())))
}

/// A large part of a view. Its decoder is compiled in this crate, so `proto_grpc` and
/// `node_metadata` share the code.
pub trait Document: Sized {
    /// See [`from_document`].
    fn from_document(field: &'static str, bytes: &[u8]) -> Checked<Self>;
}

macro_rules! documents {
    ($($type:ty),*) => {$(
        impl Document for $type {
            fn from_document(field: &'static str, bytes: &[u8]) -> Checked<Self> {
                from_document(field, bytes)
            }
        }
    )*};
}
documents!(
    ApiToken,
    Backups,
    Notifier,
    SnapshotDocument,
    Vec<(usize, BackupJob)>
);

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, PartialEq, serde::Deserialize)]
    struct Known {
        size: u64,
    }

    #[test]
    fn only_stored_json_refuses_an_unknown_field() {
        let json = br#"[{"size": 1, "later": true}]"#;
        assert_eq!(from_document("list", json), Ok(vec![Known { size: 1 }]));
        assert_eq!(
            from_stored::<Vec<Known>>(json).unwrap_err().to_string(),
            "unknown field 0.later"
        );
    }

    #[test]
    fn trailing_bytes_are_refused() {
        assert!(from_document::<Known>("known", br#"{"size": 1} 2"#).is_err());
    }
}
