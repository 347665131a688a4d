//! A session that panics ends, and its thread goes on.

use proto_base::id::MirrorId;
use tokio::runtime::{Builder, LocalOptions};
use tokio::task::{JoinHandle, spawn_local};
use uuid::Uuid;

use super::*;
use crate::block::BlockOutcome;
use crate::mirror::ReplicaDef;

const BYTES: u64 = 8 << 20;

#[derive(Default)]
struct Sink(RefCell<Vec<BlockOutcome>>);

impl CompletionSink for Sink {
    fn complete(&self, _: u64, outcome: BlockOutcome) {
        self.0.borrow_mut().push(outcome);
    }
}

/// An open volume whose only node never answers.
struct Rig {
    volume: Rc<Volume>,
    commands: mpsc::UnboundedSender<VolumeCommand>,
    events: mpsc::UnboundedReceiver<VolumeEvent>,
    running: JoinHandle<()>,
    sink: Rc<Sink>,
    _node: std::net::TcpListener,
}

impl Rig {
    fn open() -> Self {
        let node = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let id = Uuid::new_v4();
        let mirror = MirrorConfig {
            mirror: MirrorId(id),
            epoch: Epoch(1),
            blocks: BYTES / BLOCK_SIZE,
            chunk_blocks: 16,
            replicas: vec![ReplicaDef {
                replica: ReplicaId(id),
                node: NodeId(1),
                data_addr: node.local_addr().unwrap().to_string(),
            }],
            version: SetVersion(1),
            members: vec![ReplicaId(id)],
            awaited: Vec::new(),
            min_in_sync: 1,
            write_cache: true,
            old_lease_until: 0,
            lease_ms: proto_base::limits::LEASE_MS,
            hash_seed: [7; 32],
        };
        let config = VolumeConfig {
            cluster: ClusterId(id),
            volume: VolumeId(id),
            epoch: Epoch(1),
            gateway: "test".to_owned(),
            device: DeviceInfo {
                id,
                name: "tank".to_owned(),
                bytes: BYTES,
                chunk: 65536,
                write_cache: true,
            },
            encryption: Encryption::Plain,
            stripe: Stripe {
                chunk: 65536,
                width: 1,
            },
            mirrors: vec![mirror],
            catalogue: None,
            write_path: WritePath::Auto,
            remote: false,
            lease_until: Arc::new(u64::MAX.into()),
            status: Arc::default(),
        };
        let (event_sender, events) = mpsc::unbounded_channel();
        let (commands, received) = mpsc::unbounded_channel();
        let volume = Volume::new(config, event_sender);
        Self {
            running: spawn_local(volume.clone().run(received)),
            volume,
            commands,
            events,
            sink: Rc::default(),
            _node: node,
        }
    }

    fn read(&self, tag: u64, offset: u64) {
        let sink: Rc<dyn CompletionSink> = self.sink.clone();
        self.volume
            .submit(&sink, tag, BlockRequest::Read { offset, len: 4096 });
    }

    async fn sample(&self) -> VolumeSample {
        let (answer, sample) = oneshot::channel();
        self.commands.send(VolumeCommand::Sample(answer)).unwrap();
        sample.await.unwrap()
    }
}

/// Breaks one of two volumes on a thread, each with a read in flight.
fn assert_only_one_session_ends(cause_panic: impl FnOnce(&Rig)) {
    let runtime = Builder::new_current_thread()
        .enable_all()
        .build_local(LocalOptions::default());
    runtime.unwrap().block_on(async {
        let mut failing = Rig::open();
        let other = Rig::open();
        for rig in [&failing, &other] {
            rig.read(1, 0);
            rig.sample().await;
        }
        cause_panic(&failing);
        (&mut failing.running)
            .await
            .expect("the panic is contained");
        failing.read(3, 0);

        assert!(failing.volume.watch().borrow().gone);
        assert!(failing.sink.0.borrow().is_empty(), "no request is answered");
        // The owner takes this for a panic, and releases the session as unclean.
        assert!(failing.commands.is_closed() && failing.events.try_recv().is_err());
        assert!(!other.volume.watch().borrow().gone);
        assert_eq!(other.sample().await.size, BYTES);
    });
}

#[test]
fn a_panic_in_a_hosts_request_ends_only_its_session() {
    assert_only_one_session_ends(|rig| rig.read(2, BYTES));
}

#[test]
fn a_panic_in_a_hosts_connection_ends_only_its_session() {
    assert_only_one_session_ends(|rig| rig.volume.on_requester_panic());
}

#[test]
fn a_panic_in_the_volumes_task_ends_only_its_session() {
    assert_only_one_session_ends(|rig| {
        let command = VolumeCommand::SetDecided {
            mirror: 1,
            decision: SetDecision::Superseded,
        };
        rig.commands.send(command).unwrap();
    });
}
