use bytes::Bytes;

use super::*;

fn created() -> (tempfile::TempDir, FilePair) {
    let dir = tempfile::tempdir().unwrap();
    let (files, found) =
        FilePair::open(dir.path(), ReplicaId::default(), Layout::new(600), true).unwrap();
    assert!(!found.data && !found.meta);
    files.size().unwrap();
    (dir, files)
}

fn write(files: &FilePair, file: FileKind, offset: u64, fill: u8) {
    let bytes = Bytes::from(vec![fill; 4096]);
    files
        .execute(&DiskIo::Write {
            file,
            offset,
            bytes,
        })
        .unwrap();
}

fn read(files: &FilePair, file: FileKind, offset: u64) -> u8 {
    let Ok(DiskData::Read(bytes)) = files.execute(&DiskIo::Read {
        file,
        offset,
        len: 4096,
    }) else {
        panic!("not read")
    };
    assert_eq!(files.read_cached(file, offset, 4096).unwrap(), bytes);
    bytes[0]
}

#[test]
fn the_block_map_follows_the_data() {
    let (dir, files) = created();
    let layout = Layout::new(600);
    assert_eq!(
        files.lengths().unwrap(),
        FileLengths {
            data: layout.data_len(),
            meta: layout.meta_len()
        }
    );
    for (file, offset, fill) in [
        (FileKind::Data, 0, 1),
        (FileKind::Data, 599 * 4096, 2),
        (FileKind::Meta, 0, 3),
        (FileKind::Meta, layout.map(0) - 4096, 4),
        (FileKind::Meta, layout.map(0), 5),
    ] {
        write(&files, file, offset, fill);
        assert_eq!(read(&files, file, offset), fill);
    }
    let data = std::fs::read(path(dir.path(), ReplicaId::default(), FileKind::Data)).unwrap();
    assert_eq!(
        (data[0], data[599 * 4096], data[600 * 4096], data.len()),
        (1, 2, 5, 601 * 4096)
    );
    // Sizing resets the metadata and preserves the data.
    files.size().unwrap();
    assert_eq!(
        [0, layout.map(0) - 4096, layout.map(0)].map(|at| read(&files, FileKind::Meta, at)),
        [0; 3]
    );
    assert_eq!(read(&files, FileKind::Data, 599 * 4096), 2);
}

#[test]
fn lengths_reveal_a_truncated_file() {
    let (dir, files) = created();
    let layout = Layout::new(600);
    let cut = |file, len| {
        let file = File::options()
            .write(true)
            .open(path(dir.path(), ReplicaId::default(), file))
            .unwrap();
        file.set_len(len).unwrap();
    };
    cut(FileKind::Data, 600 * 4096);
    assert_eq!(
        files.lengths().unwrap(),
        FileLengths {
            data: layout.data_len(),
            meta: layout.map(0)
        }
    );
    cut(FileKind::Data, 9);
    assert_eq!(files.lengths().unwrap().data, 9);
    cut(FileKind::Meta, 4096);
    assert_eq!(files.lengths().unwrap().meta, 4096);
}

#[test]
#[should_panic(expected = "reach past")]
fn a_data_operation_cannot_reach_the_block_map() {
    let (_dir, files) = created();
    let _ = files.execute(&DiskIo::Punch {
        offset: 599 * 4096,
        len: 2 * 4096,
    });
}

/// The physical files that a sync visits, in order.
fn synced(files: &FilePair, file: FileKind) -> Vec<Part> {
    let mut parts = Vec::new();
    let mut next = Some(files.sync_step(file, true));
    while let Some(step) = next {
        parts.push(step.part());
        next = files.step_done(step);
    }
    parts
}

#[test]
fn a_sync_covers_every_write_that_completed_before_it() {
    use Part::{Data, Meta};
    let (_dir, files) = created();
    let map = Layout::new(600).map(0);
    assert!(!files.data_has_all());
    assert_eq!(
        synced(&files, FileKind::Meta),
        [Meta, Data],
        "an earlier process may have written to both"
    );
    assert!(files.data_has_all());
    write(&files, FileKind::Meta, map, 1);
    assert!(files.data_has_all());
    assert_eq!(synced(&files, FileKind::Meta), [Data]);
    write(&files, FileKind::Meta, map, 2);
    write(&files, FileKind::Meta, 0, 2);
    assert!(!files.data_has_all());
    assert_eq!(
        synced(&files, FileKind::Data),
        [Data],
        "this covers the map too"
    );
    assert_eq!(synced(&files, FileKind::Meta), [Meta]);
    // A sync does not cover writes that complete while it runs.
    let step = files.sync_step(FileKind::Meta, true);
    write(&files, FileKind::Meta, 0, 3);
    let data = files.sync_step(FileKind::Data, false);
    write(&files, FileKind::Meta, map, 3);
    assert!(files.step_done(data).is_none() && files.step_done(step).is_none());
    assert!(!files.data_has_all());
    assert_eq!(synced(&files, FileKind::Meta), [Meta, Data]);
    // A failed sync covers nothing.
    write(&files, FileKind::Meta, map, 4);
    let _ = files.sync_step(FileKind::Meta, true);
    // A sync of bitmaps and superblocks does not wait for the block map or the data.
    write(&files, FileKind::Meta, 0, 4);
    let step = files.sync_step(FileKind::Meta, false);
    assert_eq!(step.part(), Meta);
    assert!(files.step_done(step).is_none());
    assert_eq!(synced(&files, FileKind::Meta), [Data]);
}

/// ext4 reuses the inode number of a deleted file.
#[test]
fn files_restored_from_a_copy_have_a_new_generation_key() {
    let (dir, files) = created();
    let meta = files.path(FileKind::Meta);
    let copy = dir.path().join("copy");
    std::fs::copy(&meta, &copy).unwrap();
    std::fs::remove_file(&meta).unwrap();
    std::fs::copy(&copy, &meta).unwrap();
    assert_ne!(
        cache_key(&std::fs::metadata(&meta).unwrap()),
        files.cache_key()
    );
}

/// `fstat` fails on xfs once the file system has shut down.
#[test]
fn the_generation_key_survives_a_file_system_shutdown() {
    let (_dir, mut files) = created();
    let key = files.cache_key().to_owned();
    files.meta = File::open("/dev/null").unwrap();
    assert_eq!(files.cache_key(), key);
}

/// Syncing `/dev/null` fails.
#[tokio::test]
async fn a_sync_fails_if_any_of_its_steps_fails() {
    use crate::store::{Engine, EngineKind};
    for kind in [EngineKind::Blocking, EngineKind::Auto] {
        let (_dir, mut files) = created();
        files.meta = File::open("/dev/null").unwrap();
        let mut engine = Engine::start(kind).unwrap();
        let mut ended = Vec::new();
        let waiter = engine.waiter();
        engine.submit(
            1,
            &std::sync::Arc::new(files),
            DiskIo::Sync {
                file: FileKind::Meta,
                map: true,
            },
        );
        engine.kick();
        while ended.is_empty() {
            let woken =
                tokio::time::timeout(std::time::Duration::from_secs(10), waiter.wait()).await;
            woken.expect("the sync did not complete").unwrap();
            engine.reap(&mut ended);
        }
        assert!(ended[0].1.is_err(), "{kind:?}");
    }
}

/// The kernel returns a short read.
#[test]
fn a_partly_cached_read_is_a_cache_miss() {
    let (_dir, files) = created();
    for block in [598, 599] {
        write(&files, FileKind::Data, block * 4096, 1);
    }
    files.data.set_len(599 * 4096).unwrap();
    assert!(
        files
            .read_cached(FileKind::Data, 598 * 4096, 2 * 4096)
            .is_none()
    );
}

#[test]
fn an_exceeded_quota_counts_as_no_space() {
    for error in [Errno::NOSPC, Errno::DQUOT] {
        assert_eq!(
            crate::store::disk_error(&error.into()),
            crate::replica::DiskError::NoSpace
        );
    }
}

#[tokio::test]
async fn a_read_past_the_end_of_a_truncated_file_fails() {
    use crate::store::{Engine, EngineKind};
    for kind in [EngineKind::Blocking, EngineKind::Auto] {
        let (_dir, files) = created();
        files.data.set_len(599 * 4096).unwrap();
        let mut engine = Engine::start(kind).unwrap();
        let mut ended = Vec::new();
        let waiter = engine.waiter();
        let until = Instant::now() + Duration::from_secs(10);
        let read = DiskIo::Read {
            file: FileKind::Data,
            offset: 598 * 4096,
            len: 2 * 4096,
        };
        engine.submit(1, &std::sync::Arc::new(files), read);
        engine.kick();
        while ended.is_empty() {
            assert!(
                Instant::now() < until,
                "{kind:?}: the read is resubmitted endlessly"
            );
            let woken = tokio::time::timeout(Duration::from_secs(10), waiter.wait()).await;
            woken.expect("the read did not complete").unwrap();
            engine.reap(&mut ended);
        }
        assert!(ended[0].1.is_err(), "{kind:?}");
    }
}
