//! Gives a directory to one pool among all nodes of this host, whichever path leads to it.
//!
//! The lock is a file in the runtime directory, named after the directory's device, inode and
//! creation time. A lock on the directory itself would keep its file system from being unmounted.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;

use super::{FileProblem, cache_generation, file};

/// An exclusive claim to a directory, until it is dropped or the process ends.
#[derive(Debug)]
pub(crate) struct DirectoryLock {
    key: String,
    file: File,
}

impl DirectoryLock {
    /// Locks the directory that is at `dir` now, for the pool `owner`. `held` is reused if it is
    /// for the same directory. Returns `None` if the directory is missing, or if the runtime
    /// directory is unusable. Blocks.
    pub(crate) fn acquire(
        dir: &Path,
        owner: &str,
        held: Option<Self>,
    ) -> Result<Option<Self>, FileProblem> {
        let Ok(metadata) = dir.metadata() else {
            return Ok(None);
        };
        let key = format!("pool-{}", file::cache_key(&metadata));
        if let Some(held) = held.filter(|held| held.key == key) {
            return Ok(Some(held));
        }
        let Some(path) = cache_generation::path(&key) else {
            return Ok(None);
        };
        let Ok(file) = File::options()
            .create(true)
            .truncate(false)
            .write(true)
            .open(&path)
        else {
            return Ok(None);
        };
        match flock(&file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => {
                // The text is only for another node's error message.
                _ = file
                    .set_len(0)
                    .and_then(|()| file.write_all_at(owner.as_bytes(), 0));
                Ok(Some(Self { key, file }))
            }
            Err(Errno::WOULDBLOCK) => {
                let holder = proto_base::file::read_text(&path)
                    .ok()
                    .filter(|holder| !holder.is_empty());
                let owner = holder
                    .as_deref()
                    .map_or("another pool", str::trim)
                    .to_owned();
                Err(FileProblem::InUse {
                    path: dir.to_owned(),
                    owner,
                })
            }
            Err(_) => Ok(None),
        }
    }
}

impl Drop for DirectoryLock {
    fn drop(&mut self) {
        // A child process shares the descriptor until it calls exec.
        _ = flock(&self.file, FlockOperation::Unlock);
    }
}
