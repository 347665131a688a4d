//! The recovered metadata on its way into a member's raft log.
//!
//! A running member stores it in `recovered.snapshot`, and stops. The next start replaces the log and then deletes the file,
//! so a crash at any point leaves the old log or the new one. The file is the raft term (u64, little-endian), followed by a
//! snapshot.

use std::fs::File;
use std::io::{self, Write};
use std::path::Path;

use crate::control::config::NodeConfig;
use crate::control::daemon::DaemonError;
use crate::control::identity;
use crate::metadata::Metadata;

const FILE: &str = "recovered.snapshot";

/// Stores the metadata durably. Blocks.
///
/// # Errors
/// The directory cannot be written.
pub fn store(dir: &Path, metadata: &Metadata, term: u64) -> io::Result<()> {
    let unfinished = dir.join("recovered.new");
    let mut file = File::create(&unfinished)?;
    file.write_all(&[&term.to_le_bytes()[..], &metadata.encode()].concat())?;
    file.sync_all()?;
    std::fs::rename(unfinished, dir.join(FILE))?;
    File::open(dir)?.sync_all()
}

/// Replaces the member's log if metadata is staged. The member must not be running. Blocks.
///
/// # Errors
/// The staged file is damaged, or the log cannot be replaced.
pub fn apply(config: &NodeConfig) -> Result<(), DaemonError> {
    let path = config.dir.join(FILE);
    let at_path = |source| DaemonError::Dir { path: path.clone(), source };
    let bytes = match std::fs::read(&path) {
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => return Ok(()),
        bytes => bytes.map_err(at_path)?,
    };
    let (term, snapshot) = bytes.split_first_chunk().unwrap_or((&[0; 8], &[]));
    let metadata = Metadata::decode(snapshot).map_err(|bad| at_path(io::Error::other(bad)))?;
    identity::reseed(config, &metadata, u64::from_le_bytes(*term))?;
    tracing::warn!(member = %config.name, revision = metadata.revision(), "replaced the raft log for `recover-cluster`");
    std::fs::remove_file(&path).and_then(|()| File::open(&config.dir)?.sync_all()).map_err(at_path)
}
