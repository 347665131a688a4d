//! Learns at once when another program has written, removed or renamed a file in a pool's
//! directory.
//!
//! An older copy of a busy replica shows only until the replica next writes its superblock, so
//! polling could miss it.

use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;

use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// An inotify instance, unless the host's limit on them is reached.
#[derive(Clone)]
pub(super) struct Writers(Option<Arc<AsyncFd<OwnedFd>>>);

impl Writers {
    #[expect(unsafe_code, reason = "tokio has no safe way to register a descriptor")]
    pub(super) fn new() -> Self {
        let events = inotify::init(CreateFlags::NONBLOCK | CreateFlags::CLOEXEC).ok();
        // SAFETY: an `OwnedFd` is its descriptor for as long as it lives, and the `AsyncFd` owns
        // it.
        let register =
            |events| unsafe { AsyncFd::register_with_interest(events, Interest::READABLE) }.ok();
        Self(events.and_then(register).map(Arc::new))
    }

    /// Watches the directory that is at `dir` now, if there is one. Returns whether it is watched.
    /// Blocks.
    pub(super) fn watch(&self, dir: &Path) -> bool {
        let changes =
            WatchFlags::CLOSE_WRITE | WatchFlags::DELETE | WatchFlags::MOVE | WatchFlags::MOVE_SELF;
        self.0
            .as_ref()
            .is_some_and(|events| inotify::add_watch(events.get_ref(), dir, changes).is_ok())
    }

    /// Completes when a file has been removed, renamed, or closed after writing. The node keeps its
    /// own files open.
    pub(super) async fn changed(&self) {
        if let Some(events) = &self.0
            && let Ok(mut ready) = events.readable().await
        {
            while rustix::io::read(events.get_ref(), &mut [0_u8; 4096]).is_ok() {}
            return ready.clear_ready();
        }
        std::future::pending().await
    }
}
