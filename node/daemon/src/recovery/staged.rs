//! The recovered metadata on its way into a member's raft log.
//!
//! A running member stores it in `recovered.snapshot`, and stops. The next start replaces the log
//! and then deletes the file, so a crash at any point leaves the old log or the new one. The file
//! is the raft term (u64, little-endian), followed by a snapshot.

use std::io;
use std::path::Path;

use node_metadata::Metadata;
use proto_base::file;

use crate::daemon::DaemonError;
use crate::daemon::config::NodeConfig;
use crate::daemon::identity;

const FILE: &str = "recovered.snapshot";
/// Far more than the largest metadata. A larger file is refused.
const MAX_BYTES: u64 = 256 << 20;

/// Stores the metadata durably. Blocks.
///
/// # Errors
/// The directory cannot be written.
pub fn store(dir: &Path, metadata: &Metadata, term: u64) -> io::Result<()> {
    file::replace(
        &dir.join(FILE),
        &[&term.to_le_bytes()[..], &metadata.encode()].concat(),
        0o600,
    )
}

/// Replaces the member's log if metadata is staged. The member must not be running. Blocks.
///
/// # Errors
/// The staged file is damaged, or the log cannot be replaced.
pub fn apply(config: &NodeConfig) -> Result<(), DaemonError> {
    let path = config.dir.join(FILE);
    let at_path = |source| DaemonError::Dir {
        path: path.clone(),
        source,
    };
    let bytes = match file::read_at_most(&path, MAX_BYTES) {
        Err(error)
            if matches!(
                error.kind(),
                io::ErrorKind::NotFound | io::ErrorKind::NotADirectory
            ) =>
        {
            return Ok(());
        }
        bytes => bytes.map_err(at_path)?,
    };
    let (term, snapshot) = bytes.split_first_chunk().unwrap_or((&[0; 8], &[]));
    let metadata = Metadata::decode(snapshot).map_err(|bad| at_path(io::Error::other(bad)))?;
    identity::reseed(config, &metadata, u64::from_le_bytes(*term))?;
    tracing::warn!(member = %config.name, revision = metadata.revision(), "replaced the raft log for `recover-cluster`");
    std::fs::remove_file(&path)
        .and_then(|()| file::sync_parent(&path))
        .map_err(at_path)
}
