//! Other programs remove, replace or overwrite an open replica's files.

use std::fs;
use std::path::Path;

use super::rig::*;
use crate::replica::FileKind;
use crate::store::*;

const BLOCKS: u64 = 1000;

/// Runs `test` on an open replica of each layout and I/O mode, with ones in block 5. Its last
/// argument reopens the replica.
fn for_each_kind(test: impl Fn(&Path, Replica, &dyn Fn() -> Replica)) {
    for layout in [LayoutVersion::V3, LayoutVersion::V4] {
        for io in [IoMode::Buffered, IoMode::Direct] {
            let dir = tempfile::tempdir().unwrap();
            let spec = spec(BLOCKS);
            let open = |create| {
                Replica::start(
                    open_in_directory(dir.path(), &spec, io, create).unwrap(),
                    &spec,
                )
                .unwrap()
            };
            let mut replica = open(Some(layout));
            replica.write(5, 1, 1);
            assert_eq!(replica.files.inspect(), None, "{layout:?} {io:?}");
            test(dir.path(), replica, &|| open(None));
        }
    }
}

#[test]
fn deleted_files_are_restored_with_later_writes_and_their_page_cache_generation() {
    for_each_kind(|dir, mut replica, reopen| {
        let generation = cache_generation::current(replica.files.cache_key());
        for entry in fs::read_dir(dir).unwrap() {
            fs::remove_file(entry.unwrap().path()).unwrap();
        }
        replica.write(900, 1, 2);
        assert_eq!(
            (replica.files.inspect(), replica.files.was_deleted_here()),
            (Some(Tampering::Displaced), true)
        );
        replica.files.restore().unwrap();
        drop(replica);
        let mut replica = reopen();
        assert_eq!([5, 6, 900].map(|block| replica.read(block)), [1, 0, 2]);
        assert_eq!(
            cache_generation::current(replica.files.cache_key()),
            generation
        );
        cache_generation::end(replica.files.cache_key());
    });
}

#[test]
fn a_file_that_took_the_place_of_the_data_is_kept_aside() {
    for_each_kind(|dir, replica, reopen| {
        let path = replica.files.path(FileKind::Data);
        fs::write(dir.join("other"), "other").unwrap();
        fs::rename(dir.join("other"), &path).unwrap();
        assert_eq!(replica.files.inspect(), Some(Tampering::Displaced));
        replica.files.restore().unwrap();
        drop(replica);
        assert_eq!(reopen().read(5), 1);
        assert_eq!(
            fs::read(path.with_added_extension("displaced")).unwrap(),
            b"other"
        );
    });
}

#[test]
fn an_older_copy_or_a_truncation_counts_as_overwritten() {
    for_each_kind(|_, replica, reopen| {
        let meta = replica.files.path(FileKind::Meta);
        let older = fs::read(&meta).unwrap();
        drop(replica);
        let replica = reopen();
        assert_eq!(replica.files.inspect(), None);
        // File times are as coarse as the kernel's tick.
        std::thread::sleep(std::time::Duration::from_millis(20));
        overwrite(&meta, 0, &older);
        assert_eq!(replica.files.inspect(), Some(Tampering::Overwritten));
        drop(replica);
        let replica = reopen();
        fs::File::create(replica.files.path(FileKind::Data)).unwrap();
        assert_eq!(replica.files.inspect(), Some(Tampering::Overwritten));
    });
}
