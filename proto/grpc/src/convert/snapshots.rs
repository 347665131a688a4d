//! Conversion of the summary of a volume's snapshots.

use super::*;

pub(super) fn read_summary(bytes: &[u8]) -> Checked<SnapshotDocument> {
    if bytes.is_empty() {
        Ok(SnapshotDocument::default())
    } else {
        SnapshotDocument::from_document("snapshots", bytes)
    }
}

pub(super) fn write_summary(summary: &SnapshotDocument) -> Vec<u8> {
    if is_default(summary) {
        Vec::new()
    } else {
        to_document(summary)
    }
}
