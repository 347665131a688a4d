//! Replicas that a data thread lends to the mirror threads.

use std::collections::BTreeSet;
use std::sync::{Mutex, mpsc};

use super::*;

/// Requests that are sent together.
const BURST: u64 = 6;

/// The replica with this number belongs to the mirror at that position.
fn at_position(position: u32) -> ReplicaSpec {
    let mut spec = spec(position.into());
    spec.descriptor.stripe_width = 5;
    spec.descriptor.stripe_position = position;
    spec
}

fn thread_name() -> String {
    std::thread::current().name().unwrap().to_owned()
}

impl Client {
    /// Writes the first blocks, each with its own request, in one segment.
    fn send_burst(&mut self, seed: u64) {
        let mut bytes = Vec::new();
        for block in 0..BURST {
            self.tag += 1;
            let frame = write(block, &pattern(1, seed + block)).encode(1, self.attach, self.tag);
            bytes.extend_from_slice(&frame.head);
            bytes.extend_from_slice(&frame.payload);
        }
        self.stream.write_all(&bytes).unwrap();
    }

    fn await_burst(&mut self) {
        for _ in 0..BURST {
            assert_eq!(self.receive().unwrap().1, Reply::Done(Kind::Write));
        }
    }

    fn assert_burst(&mut self, seed: u64) {
        for block in 0..BURST {
            assert_eq!(self.bytes(block, 1).unwrap(), pattern(1, seed + block));
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn five_mirrors_use_five_threads_for_bursts_and_one_for_single_requests() {
    let pool = MemPool::default();
    let config = DataConfig {
        threads: Some(4),
        ..config(PoolPlace::Memory(pool.clone()), EngineKind::Blocking, 1)
    };
    let plane = DataPlane::start(config).await.unwrap();
    let mut clients = Vec::new();
    for position in 0..5 {
        plane.create_replica(at_position(position)).await.unwrap();
        clients.push(Client::attached(&plane, position.into(), attach_id(1, 1)).0);
    }
    let threads = Arc::new(Mutex::new(BTreeSet::new()));
    let seen = threads.clone();
    pool.set_fault(Some(Arc::new(move |_| {
        seen.lock().unwrap().insert(thread_name());
        None
    })));
    for client in &mut clients {
        client.done(write(0, &pattern(1, 0)));
    }
    assert_eq!(threads.lock().unwrap().len(), 1);
    for client in &mut clients {
        client.send_burst(7);
        client.await_burst();
        client.assert_burst(7);
    }
    assert_eq!(threads.lock().unwrap().len(), 5);
}

/// A replica whose burst has stopped in a disk operation on a mirror thread. The sender decides
/// that operation's result.
async fn stopped_in_a_loan() -> (DataPlane, Client, mpsc::Sender<Option<DiskError>>) {
    let pool = MemPool::default();
    let plane = start_in(PoolPlace::Memory(pool.clone()), EngineKind::Blocking, 1).await;
    plane.create_replica(at_position(1)).await.unwrap();
    let (mut client, _) = Client::attached(&plane, 1, attach_id(1, 1));
    let (stopped, has_stopped) = mpsc::channel();
    let (resume, result) = mpsc::channel();
    let result = Mutex::new(Some(result));
    pool.set_fault(Some(Arc::new(move |io| {
        let is_sync = matches!(io, DiskIo::Sync { .. });
        let result = result.lock().unwrap().take_if(|_| is_sync)?;
        stopped.send(thread_name()).unwrap();
        result.recv().unwrap_or_default()
    })));
    client.send_burst(1);
    let thread = has_stopped.recv_timeout(Duration::from_secs(10)).unwrap();
    assert!(thread.starts_with("md99-mirror"), "{thread}");
    (plane, client, resume)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r1_a_new_attach_waits_for_a_lent_replica_and_fences_the_old_one() {
    let (plane, mut old, resume) = stopped_in_a_loan().await;
    let mut new = Client::gateway(&plane);
    new.attach = attach_id(2, 1);
    new.send(&Request::Attach {
        replica: ReplicaId(id(1)),
        mirror: MirrorId(id(3)),
        lease_ms: 60_000,
        set: SetView::default(),
    });
    new.done(Request::Ping);
    old.send_burst(100);
    old.done(Request::Ping);
    drop(resume);
    assert!(matches!(new.receive().unwrap().1, Reply::Attached(_)));
    new.assert_burst(1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deletion_waits_for_the_operations_of_a_lent_replica() {
    let (plane, mut client, resume) = stopped_in_a_loan().await;
    let spec = at_position(1);
    let mut deletion = Box::pin(plane.delete_replica(spec.volume, spec.replica, "p", true));
    let early = tokio::time::timeout(Duration::from_millis(100), &mut deletion).await;
    assert!(early.is_err());
    assert!(client.receive().is_err(), "the connection is closed");
    drop(resume);
    deletion.await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r2_a_lent_replica_faults_at_a_failed_sync_and_reopens() {
    let (plane, mut client, resume) = stopped_in_a_loan().await;
    resume.send(Some(DiskError::Io)).unwrap();
    for _ in 0..BURST {
        assert_eq!(code(client.receive().unwrap().1), Code::Faulted);
    }
    let reopens = (2..400).any(|number| {
        std::thread::sleep(Duration::from_millis(50));
        matches!(client.attach(1, attach_id(1, number)), Reply::Attached(_))
    });
    assert!(reopens);
    client.send_burst(2);
    client.await_burst();
    client.assert_burst(2);
    plane.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bursts_and_single_writes_in_turn_survive_a_restart() {
    for engine in ENGINES {
        let dir = tempfile::tempdir().unwrap();
        let plane = start(dir.path(), engine).await;
        plane.create_replica(at_position(1)).await.unwrap();
        let (mut client, _) = Client::attached(&plane, 1, attach_id(1, 1));
        for seed in 1..=20 {
            client.done(write(0, &pattern(1, 0)));
            client.send_burst(seed);
            client.await_burst();
        }
        plane.shutdown().await;

        let again = start_in(PoolPlace::Directory(dir.path().to_owned()), engine, 2).await;
        again.open_replica(at_position(1), || false).await.unwrap();
        Client::attached(&again, 1, attach_id(1, 2))
            .0
            .assert_burst(20);
    }
}
