//! Appends cached log records through the page cache, in a container that otherwise uses direct
//! I/O. The next sync then writes many records with one disk operation (W3).
//!
//! Mixing the two kinds of I/O is safe under these conditions:
//!
//! - A page of the cache is one page of the log, and the core never has two writes of a page in
//!   flight. Before a direct write, the kernel writes back and drops the cached page.
//! - Only the data thread itself writes here. This descriptor does not hold the replica's lock, so
//!   no write through it may outlive the process (R1).
//! - A sync of the container covers these pages, whichever descriptor it uses.

use std::fs::File;
use std::os::fd::AsRawFd;
use std::sync::OnceLock;

use super::file::is_on_ext4_or_xfs;
use crate::replica::layout::PAGE;

/// The largest write that is cached. A larger one fills the log, and must find out at once whether
/// the pool has space.
pub(super) const MAX_CACHED_BYTES: usize = 512 << 10;

/// A second descriptor of the container, without `O_DIRECT`. The first cached record opens it.
#[derive(Debug, Default)]
pub(super) struct LogCache(OnceLock<Option<File>>);

impl LogCache {
    /// `None` if the records must use direct I/O too.
    pub(super) fn open(&self, container: &File, is_device: bool) -> Option<&File> {
        let reopen = || {
            let is_suitable = is_device || is_on_ext4_or_xfs(container);
            if !is_suitable || rustix::param::page_size() as u64 != PAGE {
                return None;
            }
            let path = format!("/proc/self/fd/{}", container.as_raw_fd());
            File::options().write(true).open(path).ok()
        };
        self.0.get_or_init(reopen).as_ref()
    }

    pub(super) fn opened(&self) -> Option<&File> {
        self.0.get()?.as_ref()
    }
}
