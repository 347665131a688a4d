//! The file under `/run/md99` in which a replica lists the checksums of its unflushed writes. It is
//! mapped, so listing a write costs no system call, and the kernel keeps the pages when the process
//! is killed.

#![expect(unsafe_code, reason = "a shared mapping has no safe interface")]

use std::fs::File;
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::ptr::NonNull;
use std::sync::atomic::AtomicU32;
use std::sync::{Arc, Once};

use rustix::fs::FallocateFlags;
use rustix::mm::{MapFlags, ProtFlags};

use super::cache_generation;
use crate::replica::{CHECKSUM_MEMORY_WORDS, ChecksumMemory};

const BYTES: usize = CHECKSUM_MEMORY_WORDS * size_of::<AtomicU32>();

struct Mapping(NonNull<AtomicU32>);

// SAFETY: the mapping belongs to no thread, and is accessed only through atomics.
unsafe impl Send for Mapping {}
// SAFETY: as above.
unsafe impl Sync for Mapping {}

impl AsRef<[AtomicU32]> for Mapping {
    fn as_ref(&self) -> &[AtomicU32] {
        // SAFETY: `map` has mapped this many bytes at a page boundary, until `drop`. Any bits are a
        // valid `AtomicU32`.
        unsafe { std::slice::from_raw_parts(self.0.as_ptr(), CHECKSUM_MEMORY_WORDS) }
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: this is the range that `map` has mapped, and no slice of it outlives `self`.
        _ = unsafe { rustix::mm::munmap(self.0.as_ptr().cast(), BYTES) };
    }
}

fn map(path: &Path) -> io::Result<Mapping> {
    let file = File::options()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .open(path)?;
    let space = rustix::fs::fstatvfs(&file)?;
    // The host's other services need `/run` too. A large file system is a disk, as in some
    // containers.
    let is_scarce =
        space.f_bavail < space.f_blocks / 4 && space.f_bavail * space.f_frsize < 1 << 30;
    if is_scarce && file.metadata()?.len() == 0 {
        return Err(io::Error::new(
            io::ErrorKind::StorageFull,
            "less than a quarter of its file system is free",
        ));
    }
    // A store to a page without space would end the process with SIGBUS.
    rustix::fs::fallocate(&file, FallocateFlags::empty(), 0, BYTES as u64)?;
    let access = ProtFlags::READ | ProtFlags::WRITE;
    // SAFETY: the kernel chooses an unused address, and the file has the whole length.
    let start = unsafe {
        rustix::mm::mmap(
            std::ptr::null_mut(),
            BYTES,
            access,
            MapFlags::SHARED,
            &file,
            0,
        )
    }?;
    Ok(Mapping(
        NonNull::new(start.cast()).expect("the kernel maps nothing at address 0"),
    ))
}

/// The memory of the replica whose files `key` identifies. The caller must hold the files' lock.
pub(super) fn open(key: &str) -> Option<ChecksumMemory> {
    let path = cache_generation::path(&cache_generation::checksums_key(key))?;
    match map(&path) {
        Ok(mapping) => Some(Arc::new(mapping)),
        Err(error) => {
            static WARNING: Once = Once::new();
            WARNING.call_once(|| {
                tracing::warn!(
                    path = %path.display(), %error,
                    "cannot list unflushed checksums; if this process is killed, they are lost \
                     as in a power cut"
                );
            });
            // This process lists nothing, so the next one must not rely on an earlier list.
            _ = std::fs::remove_file(&path);
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering::Relaxed;

    use super::*;

    #[test]
    fn the_memory_lasts_as_long_as_its_generation() {
        if !cache_generation::has_directory() {
            return;
        }
        let key = format!("test-memory-{}", std::process::id());
        let last = |memory: ChecksumMemory, value| {
            (*memory).as_ref()[CHECKSUM_MEMORY_WORDS - 1].swap(value, Relaxed)
        };
        assert_eq!(last(open(&key).unwrap(), 7), 0);
        assert_eq!(last(open(&key).unwrap(), 8), 7);
        cache_generation::end(&key);
        assert_eq!(last(open(&key).unwrap(), 9), 0);
        cache_generation::end(&key);
    }
}
