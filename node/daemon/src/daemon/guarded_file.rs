//! A small file that survives damage. `NAME.copy` lies beside it, and holds the BLAKE3 hash of the
//! contents in hexadecimal, a newline, and the contents. An intact copy counts, and is written first.

use std::io;
use std::path::{Path, PathBuf};

use proto_base::file;

const MODE: u32 = 0o644;

fn copy_path(path: &Path) -> PathBuf {
    path.with_added_extension("copy")
}

fn with_hash(contents: &[u8]) -> Vec<u8> {
    [blake3::hash(contents).to_hex().as_bytes(), b"\n", contents].concat()
}

fn intact_copy(path: &Path) -> Option<Vec<u8>> {
    let copy = file::read(copy_path(path)).ok()?;
    let contents = copy.get(2 * blake3::OUT_LEN + 1..)?;
    (with_hash(contents) == copy).then(|| contents.to_vec())
}

/// A file that has been deleted stays missing, whatever its copy holds.
pub(super) fn read(path: &Path) -> io::Result<Vec<u8>> {
    match file::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Err(error),
        result => intact_copy(path).map_or(result, Ok),
    }
}

/// Returns true if the copy is damaged, and what is left of it does not vouch for the file.
pub(super) fn may_be_damaged(path: &Path) -> bool {
    let Ok(copy) = file::read(copy_path(path)) else {
        return false;
    };
    let agrees = |contents: Vec<u8>| {
        let hash = blake3::hash(&contents).to_hex();
        // Two zeroed files are equal too.
        let is_repeated =
            copy.get(hash.len() + 1..) == Some(&contents) && contents.iter().any(|byte| *byte != 0);
        copy.starts_with(hash.as_bytes()) || is_repeated
    };
    intact_copy(path).is_none() && !file::read(path).is_ok_and(agrees)
}

/// Makes `contents` durable. If they are unchanged this succeeds on a full disk too.
pub(super) fn store(path: &Path, contents: &[u8]) -> io::Result<()> {
    let is_stored = file::read(path).is_ok_and(|old| old == contents);
    let old_copy = intact_copy(path);
    if old_copy.as_deref() != Some(contents) {
        let written = file::replace(&copy_path(path), &with_hash(contents), MODE);
        if !is_stored || old_copy.is_some() {
            written?;
        }
    }
    if is_stored {
        file::sync_parent(path)
    } else {
        file::replace(path, contents, MODE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_zeroed_copy_does_not_vouch_for_a_zeroed_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("member.json");
        store(&path, b"{}").unwrap();
        assert!(!may_be_damaged(&path));
        for file in [path.clone(), copy_path(&path)] {
            let length = std::fs::read(&file).unwrap().len();
            std::fs::write(&file, vec![0; length]).unwrap();
        }
        assert!(may_be_damaged(&path));
    }

    #[test]
    fn a_flipped_bit_in_either_file_changes_nothing_and_is_repaired() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("member.json");
        store(&path, b"{}").unwrap();
        for damaged in [path.clone(), copy_path(&path)] {
            let good = std::fs::read(&damaged).unwrap();
            for byte in [0, good.len() - 1] {
                let mut bad = good.clone();
                bad[byte] ^= 1;
                std::fs::write(&damaged, bad).unwrap();
                assert_eq!(read(&path).unwrap(), b"{}");
                store(&path, b"{}").unwrap();
                assert_eq!(std::fs::read(&damaged).unwrap(), good);
            }
        }
        std::fs::remove_file(&path).unwrap();
        assert_eq!(read(&path).unwrap_err().kind(), io::ErrorKind::NotFound);
    }
}
