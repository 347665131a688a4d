//! A panic in a session is contained, and discards the state that the session has shared.

use std::net::SocketAddr;

use proto_base::invariant::{contain, is_contained};
use tokio::task::{LocalSet, spawn_local};

use super::*;
use crate::initiator::{Options, Session};
use crate::iscsi::server::{Portal, Registry};
use crate::iscsi::{PORTAL_GROUP_TAG, back, iqn};

const INITIATOR_TIMEOUT: Duration = Duration::from_secs(100);

/// A device on which every request panics in its requester's task.
struct Device {
    state: watch::Sender<DeviceState>,
    was_contained: Cell<bool>,
}

impl Device {
    fn new() -> Rc<Self> {
        Rc::new(Self {
            state: watch::Sender::new(DeviceState {
                power_on: 0,
                own_lost: 0,
                capacity: 0,
                gone: false,
            }),
            was_contained: Cell::new(false),
        })
    }
}

impl BlockDevice for Device {
    fn info(&self) -> DeviceInfo {
        DeviceInfo {
            id: Default::default(),
            name: "tank".into(),
            bytes: 1 << 20,
            chunk: 4096,
            write_cache: true,
        }
    }

    fn submit(&self, _: &Rc<dyn CompletionSink>, _: u64, _: BlockRequest) {
        self.was_contained.set(is_contained());
        panic!("the request fails a check");
    }

    fn abort(&self, _: &Rc<dyn CompletionSink>, _: u64) {}

    fn on_requester_panic(&self) {
        self.state.send_modify(|state| state.gone = true);
    }

    fn watch(&self) -> watch::Receiver<DeviceState> {
        self.state.subscribe()
    }
}

/// Runs `test` with a portal's address, and the logins that arrive there.
async fn with_portal(test: impl AsyncFnOnce(SocketAddr, mpsc::UnboundedReceiver<LoggedIn>)) {
    let run = async {
        let registry = Registry::new(PORTAL_GROUP_TAG);
        let (sender, logins) = mpsc::unbounded_channel();
        registry.add(&iqn("tank"), sender);
        let portal = Portal::bind(([127, 0, 0, 1], 0).into(), registry).unwrap();
        let addr = portal.local_addr().unwrap();
        spawn_local(portal.run(std::future::pending()));
        test(addr, logins).await;
    };
    tokio::time::timeout(Duration::from_secs(100), LocalSet::new().run_until(run))
        .await
        .expect("the test is stuck");
}

async fn connect(portal: SocketAddr) -> Session {
    let options = Options::new(iqn("tank"));
    Session::connect(portal, &options).await.unwrap()
}

#[tokio::test]
async fn a_panic_in_a_connection_ends_the_volumes_session() {
    with_portal(async |portal, logins| {
        let device = Device::new();
        Target::new(iqn("tank"), device.clone()).spawn_sessions(logins);
        assert!(connect(portal).await.read(0, 1).await.is_err());
        assert!(device.was_contained.get() && device.watch().borrow().gone);
    })
    .await;
}

#[tokio::test]
async fn a_panic_in_a_forwarded_session_ends_the_volumes_session() {
    with_portal(async |portal, logins| {
        let device = Device::new();
        let (to_owner, requests) = mpsc::unbounded_channel();
        let (replies, from_owner) = mpsc::unbounded_channel();
        let link = back::Link {
            tag: PORTAL_GROUP_TAG,
            requests,
            replies,
            registry: None,
        };
        let owner = Target::new(iqn("tank"), device.clone());
        owner.limit_silence(Some(INITIATOR_TIMEOUT));
        spawn_local(owner.serve_link(link, Epoch(1), || true));
        let (commands, received) = mpsc::unbounded_channel();
        let (held, released) = oneshot::channel();
        let link = Link {
            requests: to_owner,
            replies: from_owner,
            local: true,
            held,
        };
        assert!(commands.send(FrontCommand::Link(link)).is_ok());
        let state = watch::Sender::new(None);
        let info = device.info();
        spawn_local(run(
            iqn("tank"),
            info,
            INITIATOR_TIMEOUT,
            logins,
            received,
            state,
        ));

        spawn_local(async move { connect(portal).await.read(0, 1).await });
        assert!(
            released.await.is_err(),
            "the link ends with the volume's session"
        );
        assert!(device.was_contained.get() && device.watch().borrow().gone);
    })
    .await;
}

#[tokio::test]
async fn a_panic_at_a_front_drops_its_link_and_its_other_sessions() {
    with_portal(async |portal, mut logins| {
        let front = Front::new(INITIATOR_TIMEOUT);
        let (link, requests) = mpsc::unbounded_channel();
        front.requests.replace(Some(link));
        let target = Target::new(iqn("tank"), Device::new());
        // No owner answers, so this session waits in its first command.
        let other =
            spawn_local(async move { Session::connect(portal, &Options::new(iqn("tank"))).await });
        target.spawn_session(logins.recv().await.unwrap(), Some(front.clone()));
        while front.inboxes.borrow().is_empty() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        let initiator = Initiator {
            name: "iqn.test:failing".into(),
            alias: String::new(),
            isid: [0; 6],
            peer: portal,
            read_only: false,
        };

        let failed = contain(|| {
            let _forwarded = front.login(u64::MAX - 1, initiator, Rc::default());
            panic!("the session fails a check");
        });
        assert!(failed.is_err() && requests.is_closed());
        assert!(other.await.unwrap().is_err());
    })
    .await;
}
