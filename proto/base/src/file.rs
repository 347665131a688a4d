//! Small files: reads with a limit, and atomic replacement. Every function blocks.

use std::fs::{self, File, Permissions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::Path;

/// The largest configuration, identity or state file. A larger file is refused.
pub const MAX_BYTES: u64 = 1 << 20;

/// Reads a file of at most [`MAX_BYTES`].
pub fn read(path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
    read_at_most(path, MAX_BYTES)
}

/// Reads a UTF-8 file of at most [`MAX_BYTES`].
pub fn read_text(path: impl AsRef<Path>) -> io::Result<String> {
    String::from_utf8(read(path)?)
        .map_err(|_| io::Error::new(io::ErrorKind::InvalidData, "it is not UTF-8 text"))
}

/// Reads a file, a pipe or a device. More than `limit_bytes` is an error of kind `FileTooLarge`.
pub fn read_at_most(path: impl AsRef<Path>, limit_bytes: u64) -> io::Result<Vec<u8>> {
    let file = File::open(path)?;
    let expected_bytes = file.metadata()?.len();
    read_rest(file, expected_bytes, limit_bytes)
}

pub(crate) fn read_rest(
    source: impl Read,
    expected_bytes: u64,
    limit_bytes: u64,
) -> io::Result<Vec<u8>> {
    // A buffer that never grows leaves no copy of a secret behind.
    let mut bytes = Vec::with_capacity(expected_bytes.min(limit_bytes).min(MAX_BYTES) as usize + 1);
    source.take(limit_bytes + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > limit_bytes {
        let why = format!("it is larger than {}", crate::size::show(limit_bytes));
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, why));
    }
    Ok(bytes)
}

/// Replaces a file atomically and durably. The file gets exactly `mode`, whatever the umask is.
///
/// Root does not take a file from a daemon: the file keeps its owner, and in a private directory it
/// belongs to the directory's owner.
pub fn replace(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    replace_via(&path.with_extension("new"), path, bytes, mode)
}

/// [`replace`] with a temporary file of the caller's choice, which must be on the same file system.
pub fn replace_via(temporary: &Path, path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    let write = || {
        // A leftover may have another owner, or be a link that the directory's owner has planted.
        _ = fs::remove_file(temporary);
        let mut file = File::options()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(temporary)?;
        if rustix::process::geteuid().is_root() {
            let private_dir = fs::metadata(parent(path))
                .ok()
                .filter(|dir| dir.mode() & 0o077 == 0);
            if let Some(model) = private_dir.or_else(|| fs::symlink_metadata(path).ok()) {
                fchown(&file, Some(model.uid()), Some(model.gid()))?;
            }
        }
        file.set_permissions(Permissions::from_mode(mode))?;
        file.write_all(bytes)?;
        file.sync_all()?;
        fs::rename(temporary, path)
    };
    write().inspect_err(|_| _ = fs::remove_file(temporary))?;
    sync_parent(path)
}

/// Makes the creation, renaming or removal of `path` durable.
pub fn sync_parent(path: &Path) -> io::Result<()> {
    File::open(parent(path))?.sync_all()
}

fn parent(path: &Path) -> &Path {
    path.parent()
        .filter(|dir| !dir.as_os_str().is_empty())
        .unwrap_or(Path::new("."))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{chown, symlink};

    use super::*;

    #[test]
    fn a_read_stops_at_its_limit() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        fs::write(&path, [b'x'; 1024]).unwrap();
        assert_eq!(read_at_most(&path, 1024).unwrap().len(), 1024);
        assert_eq!(
            read_at_most(&path, 1023).unwrap_err().kind(),
            io::ErrorKind::FileTooLarge
        );
        assert_eq!(
            read_text("/dev/zero").unwrap_err().to_string(),
            "it is larger than 1 MiB"
        );
    }

    #[test]
    fn a_replacement_has_its_mode_and_follows_no_leftover_link() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file.toml");
        let other = dir.path().join("other");
        fs::write(&other, "other").unwrap();
        symlink(&other, path.with_extension("new")).unwrap();
        replace(&path, b"new", 0o666).unwrap();
        assert_eq!(
            (read_text(&path).unwrap(), read_text(&other).unwrap()),
            ("new".into(), "other".into())
        );
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o666);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2);
    }

    #[test]
    fn root_leaves_a_daemon_its_files() {
        let dir = tempfile::tempdir().unwrap();
        let old = dir.path().join("old");
        let new = dir.path().join("new");
        fs::set_permissions(dir.path(), Permissions::from_mode(0o755)).unwrap();
        fs::write(&old, "old").unwrap();
        if chown(&old, Some(999), Some(998)).is_err() {
            return oracle::skip::skip("root");
        }
        let owner = |path| {
            fs::metadata(path)
                .map(|file| (file.uid(), file.gid()))
                .unwrap()
        };
        replace(&old, b"renewed", 0o600).unwrap();
        assert_eq!(owner(&old), (999, 998));

        chown(dir.path(), Some(997), Some(996)).unwrap();
        fs::set_permissions(dir.path(), Permissions::from_mode(0o700)).unwrap();
        replace(&new, b"key", 0o600).unwrap();
        assert_eq!(owner(&new), (997, 996));
    }
}
