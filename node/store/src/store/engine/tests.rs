use bytes::Bytes;
use proto_base::id::ReplicaId;
use uuid::Uuid;

use super::*;
use crate::replica::FileKind::{Data, Meta};
use crate::replica::layout::Layout;

/// Submits a batch of operations and waits until all have completed.
async fn run_batch(engine: &mut Engine, ios: &[(&Arc<FilePair>, DiskIo)]) {
    for (number, (files, io)) in (0..).zip(ios) {
        engine.submit(number, files, io.clone());
    }
    let waiter = engine.waiter();
    let mut ended = Vec::new();
    let mut left = ios.len();
    while left > 0 {
        engine.kick();
        for (i, sync) in engine.syncs.iter().enumerate() {
            let same = engine.syncs[..i].iter().any(|other| {
                Arc::ptr_eq(&other.files, &sync.files) && other.parts & sync.parts != 0
            });
            assert!(!same, "two syncs of one file at a time");
        }
        engine.sync_here(&mut ended);
        engine.reap(&mut ended);
        if ended.is_empty() {
            let woken = tokio::time::timeout(Duration::from_secs(10), waiter.wait()).await;
            woken.expect("an operation did not complete").unwrap();
        }
        left -= ended.len();
        assert!(ended.drain(..).all(|(_, result)| result.is_ok()));
    }
}

/// A read from an empty pipe stands in for a hung disk.
#[test]
fn a_hung_disk_does_not_block_engine_shutdown() {
    let dir = tempfile::tempdir().unwrap();
    let replica = ReplicaId(Uuid::from_u128(1));
    let pipe = crate::store::file::path(dir.path(), replica, Data);
    assert!(
        std::process::Command::new("mkfifo")
            .arg(&pipe)
            .status()
            .unwrap()
            .success()
    );
    let files = Arc::new(
        FilePair::open(dir.path(), replica, Layout::new(600), true)
            .unwrap()
            .0,
    );
    let (ended, end) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        let _inside = runtime.enter();
        if let Ok(mut engine) = Engine::start(EngineKind::IoUring) {
            engine.submit(
                1,
                &files,
                DiskIo::Read {
                    file: Data,
                    offset: 0,
                    len: 4096,
                },
            );
            engine.kick();
        }
        ended.send(()).unwrap();
    });
    end.recv_timeout(Duration::from_secs(10))
        .expect("dropping the engine hangs");
}

#[tokio::test]
async fn syncs_are_merged_only_when_one_covers_the_other() {
    let dir = tempfile::tempdir().unwrap();
    let [one, two] = [1, 2].map(|n| {
        let replica = ReplicaId(Uuid::from_u128(n));
        let (files, _) = FilePair::open(dir.path(), replica, Layout::new(600), true).unwrap();
        files.size().unwrap();
        Arc::new(files)
    });
    let sync = |file| DiskIo::Sync { file, map: true };
    let write = |file| DiskIo::Write {
        file,
        offset: 0,
        bytes: Bytes::from_static(&[1; 4096]),
    };
    for kind in [EngineKind::Blocking, EngineKind::Auto] {
        let mut engine = Engine::start(kind).unwrap();
        for files in [&one, &two] {
            run_batch(&mut engine, &[(files, write(Meta))]).await;
            assert!(
                !files.data_has_all(),
                "{kind:?}: a write to the meta file is not counted"
            );
            run_batch(&mut engine, &[(files, sync(Data)), (files, sync(Meta))]).await;
            assert!(
                files.data_has_all(),
                "{kind:?}: the meta file was not synced"
            );
        }
        run_batch(&mut engine, &[(&two, write(Data))]).await;
        run_batch(&mut engine, &[(&one, sync(Data)), (&two, sync(Data))]).await;
        assert!(
            two.has_unsynced_at_most(0),
            "{kind:?}: another replica's sync counted for it"
        );
        run_batch(
            &mut engine,
            &[(&one, sync(Data)), (&one, sync(Meta)), (&one, sync(Meta))],
        )
        .await;
    }
}

#[tokio::test]
async fn queued_operations_start_when_others_complete() {
    let dir = tempfile::tempdir().unwrap();
    let (files, _) = FilePair::open(
        dir.path(),
        ReplicaId(Uuid::from_u128(1)),
        Layout::new(600),
        true,
    )
    .unwrap();
    files.size().unwrap();
    let files = Arc::new(files);
    let read = |block: u64| {
        (
            &files,
            DiskIo::Read {
                file: Data,
                offset: block * 4096,
                len: 4096,
            },
        )
    };
    let reads: Vec<_> = (0..600).map(read).collect();
    for kind in [EngineKind::Blocking, EngineKind::Auto] {
        run_batch(&mut Engine::start(kind).unwrap(), &reads).await;
    }
}

/// The kernel reports a writeback error to only one of two concurrent syncs.
#[tokio::test]
async fn r9_no_inline_sync_while_another_sync_is_in_flight() {
    let dir = tempfile::tempdir().unwrap();
    let (files, _) = FilePair::open(
        dir.path(),
        ReplicaId(Uuid::from_u128(1)),
        Layout::new(600),
        true,
    )
    .unwrap();
    files.size().unwrap();
    let files = Arc::new(files);
    let sync = |file| DiskIo::Sync { file, map: true };
    for kind in [EngineKind::Blocking, EngineKind::Auto] {
        let mut engine = Engine::start(kind).unwrap();
        let mut ended = Vec::new();
        run_batch(&mut engine, &[(&files, sync(Data)), (&files, sync(Meta))]).await;
        engine.submit(7, &files, sync(Meta));
        engine.kick();
        // These two are merged, and would otherwise run inline.
        engine.submit(8, &files, sync(Data));
        engine.submit(9, &files, sync(Meta));
        engine.kick();
        engine.sync_here(&mut ended);
        assert!(
            ended.is_empty(),
            "{kind:?}: two syncs of one file at a time"
        );
        let waiter = engine.waiter();
        while ended.len() < 3 {
            let woken = tokio::time::timeout(Duration::from_secs(10), waiter.wait()).await;
            woken.expect("a sync did not complete").unwrap();
            engine.reap(&mut ended);
            engine.kick();
        }
    }
}

/// The kernel may still use the buffer, and no other process may open the files meanwhile (R1).
#[test]
fn buffers_and_locks_of_a_hung_operation_are_leaked() {
    let dir = tempfile::tempdir().unwrap();
    let replica = ReplicaId(Uuid::from_u128(1));
    let pipe = crate::store::file::path(dir.path(), replica, Data);
    assert!(
        std::process::Command::new("mkfifo")
            .arg(&pipe)
            .status()
            .unwrap()
            .success()
    );
    let files = Arc::new(
        FilePair::open(dir.path(), replica, Layout::new(600), true)
            .unwrap()
            .0,
    );
    let left = Arc::downgrade(&files);
    let thread = std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        let _inside = runtime.enter();
        let Ok(mut engine) = Engine::start(EngineKind::IoUring) else {
            return false;
        };
        engine.submit(
            1,
            &files,
            DiskIo::Read {
                file: Data,
                offset: 0,
                len: 4096,
            },
        );
        engine.kick();
        true
    });
    let has_a_ring = thread.join().unwrap();
    assert!(
        !has_a_ring || left.upgrade().is_some(),
        "the operation's buffer and files were dropped"
    );
}

/// An inline sync on one disk would delay the replicas on the others.
#[tokio::test]
async fn no_inline_sync_with_replicas_on_several_disks() {
    let dir = tempfile::tempdir().unwrap();
    let (files, _) = FilePair::open(
        dir.path(),
        ReplicaId(Uuid::from_u128(1)),
        Layout::new(600),
        true,
    )
    .unwrap();
    files.size().unwrap();
    let files = Arc::new(files);
    let sync = |file| DiskIo::Sync { file, map: true };
    let mut engine = Engine::start(EngineKind::Blocking).unwrap();
    let mut ended = Vec::new();
    run_batch(&mut engine, &[(&files, sync(Data)), (&files, sync(Meta))]).await;
    // As if the engine had synced a replica on another disk.
    engine.disk = Disk::One(files.device() + 1);
    engine.submit(7, &files, sync(Data));
    engine.submit(8, &files, sync(Meta));
    engine.kick();
    engine.sync_here(&mut ended);
    assert!(ended.is_empty(), "the sync ran inline");
}

#[tokio::test]
async fn no_inline_write_to_a_file_with_replicas_on_several_disks() {
    let dir = tempfile::tempdir().unwrap();
    let replica = ReplicaId(Uuid::from_u128(1));
    let (files, _) = FilePair::open(dir.path(), replica, Layout::new(600), true).unwrap();
    files.size().unwrap();
    let is_inline_after = |device| {
        let mut engine = Engine::start(EngineKind::Blocking).unwrap();
        engine.disk = Disk::One(device);
        engine.write_inline(&files, Data, 0, &[7; 4096]).is_some()
    };
    assert!(is_inline_after(files.device()));
    assert!(!is_inline_after(files.device() + 1));
}

/// A read from an empty pipe stands in for a hung disk.
#[tokio::test]
async fn hung_replicas_do_not_block_the_ring_for_a_healthy_one() {
    let Ok(mut engine) = Engine::start(EngineKind::IoUring) else {
        return oracle::skip::skip("io_uring");
    };
    let dir = tempfile::tempdir().unwrap();
    let replica = |n| ReplicaId(Uuid::from_u128(n));
    let open = |n| {
        Arc::new(
            FilePair::open(dir.path(), replica(n), Layout::new(600), true)
                .unwrap()
                .0,
        )
    };
    let read = DiskIo::Read {
        file: Data,
        offset: 0,
        len: 4096,
    };
    let healthy = open(0);
    healthy.size().unwrap();
    // The ring is full after eleven of them.
    for hung in 1..=12 {
        let pipe = crate::store::file::path(dir.path(), replica(hung), Data);
        assert!(
            std::process::Command::new("mkfifo")
                .arg(&pipe)
                .status()
                .unwrap()
                .success()
        );
        let files = open(hung);
        let first = hung as u64 * 10_000;
        for i in 1..=1024 {
            engine.submit(first + i, &files, read.clone());
        }
        engine.submit(first, &healthy, read.clone());
        engine.kick();
        let waiter = engine.waiter();
        let mut ended = Vec::<Finished>::new();
        let completed = async {
            while !ended
                .iter()
                .any(|(number, result)| *number == first && result.is_ok())
            {
                waiter.wait().await.unwrap();
                engine.reap(&mut ended);
            }
        };
        tokio::time::timeout(Duration::from_secs(60), completed)
            .await
            .expect("the healthy replica is served");
    }
}

/// A write buffer whose `drop` blocks simulates a hung disk for the blocking backend.
#[tokio::test]
async fn a_hung_disk_takes_no_threads_from_another_disk() {
    struct Stuck(std::sync::mpsc::Receiver<()>);
    impl AsRef<[u8]> for Stuck {
        fn as_ref(&self) -> &[u8] {
            &[0; 4096]
        }
    }
    impl Drop for Stuck {
        fn drop(&mut self) {
            // Blocks until the sender is dropped.
            let _ = self.0.recv();
        }
    }
    let dirs = [
        tempfile::tempdir().unwrap(),
        tempfile::tempdir_in("/dev/shm").unwrap(),
    ];
    let [bad, good] = [0, 1].map(|i: usize| {
        let replica = ReplicaId(Uuid::from_u128(1));
        let (files, _) = FilePair::open(dirs[i].path(), replica, Layout::new(600), true).unwrap();
        files.size().unwrap();
        Arc::new(files)
    });
    assert_ne!(bad.device(), good.device(), "two disks are needed");
    let mut engine = Engine::start(EngineKind::Blocking).unwrap();
    let mut ended = Vec::new();
    let mut hangs = Vec::new();
    for block in 0..64 {
        let (until, stuck) = std::sync::mpsc::channel();
        hangs.push(until);
        let bytes = Bytes::from_owner(Stuck(stuck));
        engine.submit(
            block,
            &bad,
            DiskIo::Write {
                file: Data,
                offset: block * 4096,
                bytes,
            },
        );
    }
    engine.submit(
        64,
        &good,
        DiskIo::Read {
            file: Data,
            offset: 0,
            len: 4096,
        },
    );
    engine.kick();
    let waiter = engine.waiter();
    let woken = tokio::time::timeout(Duration::from_secs(10), waiter.wait()).await;
    drop(hangs);
    woken.expect("the read waits for the hung disk").unwrap();
    engine.reap(&mut ended);
    assert!(
        ended
            .iter()
            .any(|(number, result)| *number == 64 && result.is_ok())
    );
}
