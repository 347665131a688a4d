//! Conversion of the JSON documents in `snapshots.proto`, and of a volume's summary.

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::*;

/// Encodes a field that holds a JSON document.
pub fn to_document(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("plain values always serialise")
}

/// Decodes a field that holds a JSON document.
///
/// # Errors
/// The bytes are no such document.
pub fn from_document<T: DeserializeOwned>(field: &'static str, bytes: &[u8]) -> Checked<T> {
    serde_json::from_slice(bytes).map_err(|error| BadMessage::new(field, format!("{:.200}", error.to_string())))
}

pub(super) fn read_summary(bytes: &[u8]) -> Checked<VolumeSnapshots> {
    if bytes.is_empty() { Ok(VolumeSnapshots::default()) } else { from_document("snapshots", bytes) }
}

pub(super) fn write_summary(summary: &VolumeSnapshots) -> Vec<u8> {
    if is_default(summary) { Vec::new() } else { to_document(summary) }
}
