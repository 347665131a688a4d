//! Fuzzes what a share's NFS relay reads.
//!
//! - [`nfs`]: the bytes of a client's connection;
//! - [`ledger`]: the blocks of the ledger, and the changes that follow.

pub mod ledger;
pub mod nfs;

use cli_share::nfs::call::Name;

const MAX_HANDLE_BYTES: usize = 128;
const MAX_NAME_BYTES: usize = 255;

/// The agent looks names up as root, so a name must not lead out of its directory. An
/// attribute's name never becomes a path.
fn assert_is_entry(name: &Name) {
    let entry = &name.entry[..];
    let is_path = entry == b"." || entry == b".." || entry.contains(&b'/');
    assert!(
        (1..=MAX_NAME_BYTES).contains(&entry.len())
            && (name.is_attribute || !is_path)
            && !entry.contains(&0)
            && name.directory.len() <= MAX_HANDLE_BYTES,
        "{name:?} is not an entry of a directory"
    );
}
