use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use client_block::block::{
    BlockDevice, BlockOutcome, BlockRequest, CompletionSink, DeviceInfo, DeviceState,
};
use client_export::access::Policy;
use client_export::table::SessionTable;
use proto_base::invariant::is_contained;
use proto_cluster::cluster::VolumeAccess;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::task::{LocalSet, spawn_local};

use super::{Address, Description, Portal, Registry, Service, Subsystem};
use crate::command::{Status, put};
use crate::controller::Namespace;
use crate::initiator::{Ana, Command, Controller, Error, Options, discover};

const NQN: &str = "nqn.2026-11.io.md99:tank";

/// A device whose requests wait for the test.
struct Device {
    held: RefCell<Vec<(Rc<dyn CompletionSink>, u64)>>,
    state: watch::Sender<DeviceState>,
    /// A request panics in its controller's task, if that panic is contained.
    panics: Cell<bool>,
}

impl Device {
    fn complete_all(&self) {
        for (sink, tag) in self.held.take() {
            sink.complete(tag, BlockOutcome::Done(Vec::new()));
        }
    }
}

impl BlockDevice for Device {
    fn info(&self) -> DeviceInfo {
        DeviceInfo {
            id: uuid::Uuid::from_u128(1),
            name: "tank".into(),
            bytes: 1 << 20,
            chunk: 4096,
            write_cache: true,
        }
    }

    fn submit(&self, sink: &Rc<dyn CompletionSink>, tag: u64, _: BlockRequest) {
        if self.panics.get() && is_contained() {
            panic!("the request fails a check");
        }
        self.held.borrow_mut().push((sink.clone(), tag));
    }

    fn abort(&self, _: &Rc<dyn CompletionSink>, _: u64) {}

    fn on_requester_panic(&self) {
        self.state.send_modify(|state| state.gone = true);
    }

    fn watch(&self) -> watch::Receiver<DeviceState> {
        self.state.subscribe()
    }
}

struct Target {
    device: Rc<Device>,
    table: SessionTable,
    registry: Registry,
    service: Rc<Service>,
    addr: SocketAddr,
}

async fn with_target(power_on: u64, test: impl AsyncFnOnce(Target)) {
    let run = async {
        let state = watch::Sender::new(DeviceState {
            power_on,
            own_lost: 0,
            capacity: 0,
            gone: false,
        });
        let device = Rc::new(Device {
            held: RefCell::default(),
            panics: Cell::new(false),
            state,
        });
        let table = SessionTable::default();
        let registry = Registry::new(table.clone());
        let service = Subsystem::serve_device(&registry, NQN, device.clone());
        let portal = Portal::bind(([127, 0, 0, 1], 0).into(), registry.clone()).unwrap();
        let addr = portal.local_addr().unwrap();
        spawn_local(portal.run(std::future::pending()));
        test(Target {
            device,
            table,
            registry,
            service,
            addr,
        })
        .await;
    };
    tokio::time::timeout(Duration::from_secs(100), LocalSet::new().run_until(run))
        .await
        .expect("the test is stuck");
}

async fn until(holds: impl Fn() -> bool) {
    while !holds() {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

impl Target {
    /// Starts a write, and waits until the device holds it.
    async fn hold_write(
        &self,
        controller: &Controller,
    ) -> tokio::task::JoinHandle<Result<(), Error>> {
        let controller = controller.clone();
        let write =
            spawn_local(async move { controller.write(0, Bytes::from(vec![1; 512]), false).await });
        until(|| !self.device.held.borrow().is_empty()).await;
        write
    }

    /// Listens at a second address.
    fn second_portal(&self) -> SocketAddr {
        let portal = Portal::bind(([127, 0, 0, 2], 0).into(), self.registry.clone()).unwrap();
        let addr = portal.local_addr().unwrap();
        spawn_local(portal.run(std::future::pending()));
        addr
    }
}

#[tokio::test]
async fn reconnect_waits_for_the_writes_of_the_earlier_controller() {
    with_target(0, async |target| {
        let addr = target.addr;
        let options = Options::new(NQN);
        let write = target
            .hold_write(&Controller::connect(addr, &options).await.unwrap())
            .await;
        let second = spawn_local(async move { Controller::connect(addr, &options).await });
        assert!(write.await.unwrap().is_err());
        // Another host connects meanwhile, which takes longer than the second controller would
        // need.
        let _other = Controller::connect(addr, &Options::new(NQN)).await.unwrap();
        assert!(!second.is_finished());
        target.device.complete_all();
        second.await.unwrap().unwrap();
    })
    .await;
}

#[tokio::test]
async fn a_panic_in_a_controller_ends_the_volumes_session_and_not_the_subsystem() {
    with_target(0, async |target| {
        let connect = async || Controller::connect(target.addr, &Options::new(NQN)).await;
        let failing = connect().await.unwrap();
        let other = connect().await.unwrap();
        target.device.panics.set(true);
        assert!(
            failing
                .write(0, Bytes::from(vec![1; 512]), false)
                .await
                .is_err()
        );
        assert!(target.device.watch().borrow().gone);
        // No controller outlives the session to which it was attached.
        other.closed().await;
        let next = connect().await.unwrap();
        assert_eq!(next.namespace().ana, Ana::Inaccessible);
    })
    .await;
}

#[tokio::test]
async fn handshake_completes_while_the_earlier_controller_has_a_write() {
    with_target(0, async |target| {
        let options = Options::new(NQN);
        let _write = target
            .hold_write(&Controller::connect(target.addr, &options).await.unwrap())
            .await;
        // An ICReq, and a capsule with a Connect for an admin queue of 32 entries.
        let mut request = vec![0; 128 + 72 + 1024];
        put(&mut request, 0, [0, 0, 128, 0, 128]);
        let capsule = &mut request[128..];
        put(
            capsule,
            0,
            [4, 0, 72, 72, 0x48, 4, 0, 0, 0x7f, 0x40, 0, 0, 1],
        );
        put(capsule, 40, [0, 4, 0, 0, 0, 0, 0, 1]);
        capsule[52] = 31;
        put(capsule, 72, options.host_id);
        put(capsule, 88, [0xff, 0xff]);
        put(capsule, 72 + 256, NQN);
        put(capsule, 72 + 512, &options.host_nqn);
        let mut stream = TcpStream::connect(target.addr).await.unwrap();
        let mut response = [0; 128];
        for (request, len) in [(&request[..128], 128), (&request[128..], 24)] {
            stream.write_all(request).await.unwrap();
            stream.read_exact(&mut response[..len]).await.unwrap();
        }
        assert_eq!((response[0], response[22] >> 1, response[23]), (5, 0, 0));
    })
    .await;
}

#[tokio::test]
async fn second_path_takes_over_once_the_first_has_ended_and_drained() {
    with_target(0, async |target| {
        let options = Options::new(NQN);
        let first = Controller::connect(target.addr, &options).await.unwrap();
        let second = Controller::connect(target.second_portal(), &options)
            .await
            .unwrap();
        let write = target.hold_write(&first).await;
        assert_eq!(
            [first.namespace().ana, second.namespace().ana],
            [Ana::Optimized, Ana::Inaccessible]
        );
        first.shut_down().await.unwrap();
        assert!(write.await.unwrap().is_err());
        assert!(
            second.flush().await.unwrap_err().is_path_error(),
            "the first path's write is still in the device"
        );
        target.device.complete_all();
        second
            .wait_for(|namespace| namespace.ana == Ana::Optimized)
            .await
            .unwrap();
        let write = target.hold_write(&second).await;
        target.device.complete_all();
        write.await.unwrap().unwrap();
    })
    .await;
}

#[tokio::test]
async fn disconnected_controller_is_listed_until_its_write_has_finished() {
    with_target(0, async |target| {
        let options = Options::new(NQN);
        let write = target
            .hold_write(&Controller::connect(target.addr, &options).await.unwrap())
            .await;
        target.table.disconnect(NQN, &options.host_nqn);
        assert!(write.await.unwrap().is_err());
        assert!(target.table.sessions()[0].ending);
        target.device.complete_all();
        until(|| target.table.sessions().is_empty()).await;
    })
    .await;
}

#[tokio::test]
async fn closing_volume_answers_a_write_and_a_superseded_one_does_not() {
    for is_superseded in [false, true] {
        with_target(0, async |target| {
            let controller = Controller::connect(target.addr, &Options::new(NQN))
                .await
                .unwrap();
            let write = target.hold_write(&controller).await;
            let service = target.service.clone();
            let closed = spawn_local(async move { service.close(Duration::from_secs(100)).await });
            // The close begins during this round trip.
            controller.admin(Command::keep_alive()).await.unwrap();
            target.device.complete_all();
            target
                .device
                .state
                .send_modify(|state| state.gone = is_superseded);
            assert_eq!(write.await.unwrap().is_ok(), !is_superseded);
            closed.await.unwrap();
        })
        .await;
    }
}

#[tokio::test]
async fn cache_loss_fails_one_flush_on_any_of_the_queues() {
    with_target(1, async |target| {
        let controller = Controller::connect(
            target.addr,
            &Options {
                io_queues: 2,
                ..Options::new(NQN)
            },
        )
        .await
        .unwrap();
        for expected in [false, true, true] {
            let complete = async {
                until(|| !target.device.held.borrow().is_empty()).await;
                target.device.complete_all();
            };
            assert_eq!(
                tokio::join!(controller.flush(), complete).0.is_ok(),
                expected
            );
        }
    })
    .await;
}

#[tokio::test]
async fn subsystem_that_may_return_is_refused_with_a_retryable_status() {
    with_target(0, async |target| {
        let controller = Controller::connect(target.addr, &Options::new(NQN))
            .await
            .unwrap();
        target.registry.retain(|_| false);
        controller.closed().await;
        for (expected, status) in [
            (None, Status::INVALID_CONNECT.temporary()),
            (
                Some([NQN.to_owned()].into()),
                Status::INVALID_CONNECT.temporary(),
            ),
            (Some([].into()), Status::INVALID_CONNECT),
        ] {
            target.registry.expect(expected);
            let refused = Controller::connect(target.addr, &Options::new(NQN))
                .await
                .unwrap_err();
            assert_eq!(refused, Error::Refused(crate::initiator::Status(status.0)));
        }
    })
    .await;
}

#[tokio::test]
async fn partner_with_stale_metadata_reports_no_size_and_no_lasting_refusal() {
    with_target(0, async |target| {
        const PARTNERED: &str = "nqn.2026-11.io.md99:partnered";
        let describe = |bytes| {
            let id = uuid::Uuid::from_u128(2);
            let stripe_bytes = 4096;
            let namespace = Namespace {
                id,
                bytes,
                block_bytes: 512,
                stripe_bytes,
                write_cache: true,
                read_only: false,
            };
            target.registry.set(
                PARTNERED,
                Description {
                    namespace,
                    tag: 2,
                    is_owner: false,
                    portals: Vec::new(),
                },
            )
        };
        spawn_local(Subsystem::new().listen(describe(1 << 20).unwrap()));
        let options = Options {
            keep_alive: Duration::ZERO,
            ..Options::new(PARTNERED)
        };
        let controller = Controller::connect(target.addr, &options).await.unwrap();

        let freshness = target.table.freshness();
        freshness.enable();
        let identified = controller.admin(Command::identify(0, 1)).await.unwrap();
        assert_eq!(identified.status.0, Status::NAMESPACE_NOT_READY.0);
        let refused = Controller::connect(target.addr, &Options::new("nqn.2026-11.io.md99:new"))
            .await
            .unwrap_err();
        assert!(
            matches!(refused, Error::Refused(status) if !status.is_final()),
            "{refused}"
        );

        describe(2 << 20);
        let run_rounds = async {
            for _ in 0..100 {
                target.table.confirmed(freshness.next_round().await);
            }
        };
        tokio::select! {
            grown = controller.wait_for(|namespace| namespace.blocks == 4096) => {
                assert!(grown.is_ok(), "{grown:?}");
            }
            () = run_rounds => panic!("the host keeps asking"),
        }
    })
    .await;
}

#[tokio::test]
async fn discovery_gives_the_addresses_of_other_gateways_to_the_hosts_that_they_admit() {
    with_target(0, async |target| {
        let foreign = |nqn: &str, restricted| {
            let policy = Policy::new(
                VolumeAccess {
                    restricted,
                    entries: Vec::new(),
                },
                &BTreeMap::new(),
            );
            (
                nqn.to_owned(),
                policy,
                vec![Address {
                    tag: 1,
                    host: Some("localhost".into()),
                    port: Some(4420),
                }],
            )
        };
        target
            .registry
            .set_foreign(vec![foreign("open", false), foreign("closed", true)]);
        let found = discover(target.addr, &Options::new(NQN)).await.unwrap();
        let found: Vec<_> = found
            .iter()
            .map(|it| format!("{} {}:{}", it.subsystem, it.address, it.service))
            .collect();
        assert_eq!(
            found,
            [
                format!("{NQN} {}", target.addr),
                "open 127.0.0.1:4420".to_owned()
            ]
        );
    })
    .await;
}
