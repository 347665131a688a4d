//! Page-cache generations, which the released names call eras.
//!
//! Within one generation, a process sees everything that earlier
//! processes wrote to a replica's files, whether it was synced or not.
//!
//! A generation ends with a reboot, and with any error after which the kernel may have dropped
//! written data. The kernel reports such an error only once, to one process, and the record of it
//! cannot be kept on the disk that failed. A generation is therefore a random number in a file
//! under `/run`, which is in memory, and deleting that file ends it. The file is named after the
//! meta file's device, inode and creation time, so files restored from a copy start a new
//! generation.
//!
//! With direct I/O the cache in question is the disk's own: it too outlives a killed process, but
//! not a power cut. A block device is named by `device::cache_key`.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

pub use crate::released::Era;

/// Identifies a page-cache generation.
pub(crate) type CacheGeneration = [u8; 16];

/// An unknown generation, in which no unsynced write can be trusted.
pub const UNKNOWN: Era = [0; 16];

/// The kernel's boot id.
pub(super) static BOOT_ID: LazyLock<CacheGeneration> = LazyLock::new(|| {
    const PATH: &str = "/proc/sys/kernel/random/boot_id";
    let id = std::fs::read_to_string(PATH).map_err(|e| e.to_string());
    match id.and_then(|id| uuid::Uuid::parse_str(id.trim()).map_err(|e| e.to_string())) {
        Ok(id) => id.into_bytes(),
        Err(error) => {
            tracing::warn!(%error, "cannot read {PATH}; unflushed writes will not survive if this process is killed");
            UNKNOWN
        }
    }
});

/// Where generations are recorded: under `/run` for a service, otherwise under `$XDG_RUNTIME_DIR`.
static DIR: LazyLock<Option<PathBuf>> = LazyLock::new(|| {
    let of_user = std::env::var_os("XDG_RUNTIME_DIR").map(PathBuf::from);
    let writable = [Some(PathBuf::from("/run")), of_user]
        .into_iter()
        .flatten()
        .map(|dir| dir.join("md99"))
        .find(|dir| {
            // The directory may exist but belong to another user.
            let probe = dir.join(format!(".{}", std::process::id()));
            let written = std::fs::create_dir_all(dir).and_then(|()| std::fs::write(&probe, b""));
            written.and_then(|()| std::fs::remove_file(&probe)).is_ok()
        });
    if writable.is_none() {
        tracing::warn!(
            "cannot create /run/md99 or $XDG_RUNTIME_DIR/md99; unflushed writes will not survive if this process is killed"
        );
    }
    writable
});

pub(super) fn path(key: &str) -> Option<PathBuf> {
    DIR.as_ref().map(|dir| dir.join(key))
}

/// The current generation of the files that `key` identifies. Starts a new one if there is none.
/// The caller must hold the files' lock.
pub(super) fn current(key: &str) -> CacheGeneration {
    let path = path(key);
    if *BOOT_ID == UNKNOWN {
        return UNKNOWN;
    }
    let Some(path) = path else { return UNKNOWN };
    match read_or_create(&path) {
        // The boot id matters where `/run` is on a disk and survives a reboot.
        Ok(number) => (u128::from_le_bytes(number) ^ u128::from_le_bytes(*BOOT_ID)).to_le_bytes(),
        Err(error) => {
            tracing::warn!(path = %path.display(), %error, "unflushed writes will not survive if this process is killed");
            // This process keeps no journal, so the next process must not trust the previous one's.
            end(key);
            UNKNOWN
        }
    }
}

fn read_or_create(path: &Path) -> io::Result<CacheGeneration> {
    match proto_base::file::read(path) {
        Ok(bytes) if bytes.len() == 16 => return Ok(bytes.try_into().expect("sixteen bytes")),
        // A process was killed while it wrote the file.
        Ok(_) => {}
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(error),
    }
    let number = uuid::Uuid::new_v4().into_bytes();
    std::fs::write(path, number)?;
    Ok(number)
}

/// Ends the generation, because unsynced writes may have been lost.
pub(super) fn end(key: &str) {
    let Some(path) = path(key) else { return };
    // The list names its generation, so one that stays does no harm.
    _ = std::fs::remove_file(path.with_file_name(checksums_key(key)));
    match std::fs::remove_file(&path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            tracing::error!(path = %path.display(), %error, "cannot delete this file; the replica may not notice lost writes");
        }
        _ => {}
    }
}

/// Continues a generation in a copy of the files that has all of their writes. If that fails, the
/// copy starts a new one.
pub(super) fn pass_on(key: &str, copy_key: &str) {
    for (from, to) in [
        (key, copy_key),
        (&checksums_key(key), &checksums_key(copy_key)),
    ] {
        if let (Some(from), Some(to)) = (path(from), path(to)) {
            _ = std::fs::rename(from, to);
        }
    }
}

/// The name of the generation's list of unflushed checksums.
pub(super) fn checksums_key(key: &str) -> String {
    format!("{key}.checksums")
}

/// Ends every generation whose key begins with `prefix`.
pub(super) fn end_all(prefix: &str) {
    let entries = DIR
        .iter()
        .filter_map(|dir| std::fs::read_dir(dir).ok())
        .flatten()
        .flatten();
    let keys = entries.filter_map(|entry| entry.file_name().into_string().ok());
    for key in keys.filter(|key| key.starts_with(prefix)) {
        end(&key);
    }
}

/// Skips the calling test otherwise.
#[cfg(test)]
pub(crate) fn has_directory() -> bool {
    oracle::skip::can(DIR.is_some(), "root, or XDG_RUNTIME_DIR")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_generation_lasts_until_it_is_ended() {
        if !has_directory() {
            return;
        }
        let key = format!("test-{}", std::process::id());
        let first = current(&key);
        assert_ne!(first, UNKNOWN);
        assert_eq!(current(&key), first);
        end(&key);
        let second = current(&key);
        assert!(second != first && second != UNKNOWN);
        // A torn file starts a new generation.
        std::fs::write(path(&key).expect("there is a directory"), [1; 7]).expect("it is ours");
        let third = current(&key);
        assert!(third != second && third != UNKNOWN);
        end(&key);
    }

    /// Where `/run` is on a disk, as in some containers, the number survives a reboot but the page
    /// cache does not.
    #[test]
    fn a_generation_depends_on_the_boot_id() {
        if !has_directory() {
            return;
        }
        let key = format!("test-boot-{}", std::process::id());
        let generation = current(&key);
        let number = std::fs::read(path(&key).expect("there is a directory")).expect("it was made");
        assert!(
            generation
                .iter()
                .zip(&number)
                .map(|(byte, number)| byte ^ number)
                .eq(BOOT_ID.iter().copied())
        );
        end(&key);
    }
}
