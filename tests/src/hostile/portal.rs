//! A portal with one target behind a real socket, as the gateway runs it. It covers what the
//! `iscsi` target omits: the drivers' loops and discovery. It is slower, and not deterministic,
//! because the kernel splits the stream.

use std::cell::RefCell;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use client::block::{BlockDevice, BlockRequest, CompletionSink, DeviceInfo, DeviceState};
use client::iscsi::server::{LoggedIn, Portal, Registry};
use client::iscsi::target::Target;
use client::iscsi::{PORTAL_GROUP_TAG, iqn};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, watch};
use tokio::task::{LocalSet, spawn_local};

use super::iscsi;
use super::source::{Seen, Source};
use super::unit::{self, Unit};
use oracle::rng::Rng;

/// A session, and the sockets' buffers.
pub const MEMORY: usize = iscsi::MEMORY + (4 << 20);
/// The initiator disconnects after reading this many bytes.
const MOST_ANSWERED: usize = 16 << 20;
/// Bytes of the answer that are examined.
const MOST_KEPT: usize = 16 << 10;
/// Timeout for a connection to close after its initiator has gone. It is long because the machine
/// may be busy.
const STUCK: Duration = Duration::from_secs(100);

struct Device {
    unit: Rc<RefCell<Unit>>,
    state: watch::Sender<DeviceState>,
}

impl BlockDevice for Device {
    fn info(&self) -> DeviceInfo {
        unit::info()
    }
    fn submit(&self, sink: &Rc<dyn CompletionSink>, tag: u64, request: BlockRequest) {
        let sink = sink.clone();
        let unit = self.unit.clone();
        spawn_local(async move {
            let outcome = unit.borrow_mut().perform(&request);
            sink.complete(tag, outcome);
        });
    }
    fn abort(&self, _: &Rc<dyn CompletionSink>, _: u64) {}
    fn watch(&self) -> watch::Receiver<DeviceState> {
        self.state.subscribe()
    }
}

/// An in-memory device that completes each request in a task of its own.
pub(super) fn device() -> Rc<dyn BlockDevice> {
    Rc::new(Device {
        unit: Rc::new(RefCell::new(Unit::new())),
        state: watch::Sender::new(unit::state()),
    })
}

/// Sends the stream of an input in random pieces, reads until the connection closes, and returns
/// the answer's start.
pub(super) async fn exchange(addr: SocketAddr, input: &[u8]) -> Vec<u8> {
    let mut source = Source::new(input);
    let mut rng = Rng::new(source.u8().into());
    let mut socket = TcpStream::connect(addr).await.expect("loopback connects");
    // Close with a reset, because thousands of connections in TIME_WAIT would use up the ports.
    socket.set_zero_linger().expect("a socket option");
    let mut kept = Vec::new();
    let mut keep =
        |bytes: &[u8]| kept.extend_from_slice(&bytes[..bytes.len().min(MOST_KEPT - kept.len())]);
    let mut answered = 0;
    let mut buffer = vec![0; 64 << 10];
    let mut rest = source.rest();
    while !rest.is_empty() {
        let (piece, after) = rest.split_at(rng.between(1, rest.len() as u64) as usize);
        rest = after;
        if socket.write_all(piece).await.is_err() {
            break;
        }
        while let Ok(n @ 1..) = socket.try_read(&mut buffer) {
            keep(&buffer[..n]);
            answered += n;
        }
        tokio::task::yield_now().await;
    }
    let _ = socket.shutdown().await;
    while answered < MOST_ANSWERED
        && let Ok(n @ 1..) = socket.read(&mut buffer).await
    {
        keep(&buffer[..n]);
        answered += n;
    }
    kept
}

/// Runs a conversation with its local tasks.
pub(super) fn run_to_end(conversation: impl Future<Output = ()>) {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("a runtime");
    let ended = LocalSet::new().block_on(&runtime, async {
        tokio::time::timeout(STUCK, conversation).await
    });
    assert!(ended.is_ok(), "the connection does not end");
}

async fn converse(input: &[u8], seen: &mut Seen) {
    let target = Target::new(iqn("tank"), device());
    let registry = Registry::new(PORTAL_GROUP_TAG);
    let (sender, mut logins) = mpsc::unbounded_channel::<LoggedIn>();
    registry.add(&iqn("tank"), sender);
    let portal = Portal::bind("127.0.0.1:0".parse().expect("an address"), registry)
        .expect("loopback has ports");
    let addr = portal.local_addr().expect("bound");
    let portal = spawn_local(portal.run(std::future::pending()));
    let serving = {
        let target = target.clone();
        spawn_local(async move {
            while let Some(login) = logins.recv().await {
                spawn_local(target.clone().serve(login));
            }
        })
    };
    let answer = exchange(addr, input).await;
    seen.note(answer.get(..2));
    seen.note(answer.len().min(4096));
    // Wait until the session has ended, which includes its device requests.
    while !target.sessions().is_empty() {
        tokio::task::yield_now().await;
    }
    portal.abort();
    serving.abort();
}

/// Input format: a seed for splitting, then the stream.
pub fn run(input: &[u8], seen: &mut Seen) {
    run_to_end(converse(input, seen));
}

/// Streams that start with a login and have correct sequence numbers.
pub fn seeds() -> Vec<Vec<u8>> {
    iscsi::whole_streams()
        .into_iter()
        .zip(0..)
        .map(|(stream, cuts)| [vec![cuts], stream].concat())
        .collect()
}

pub fn records(input: &[u8]) -> Vec<usize> {
    iscsi::starts(input.get(1..).unwrap_or_default())
        .into_iter()
        .map(|at| at + 1)
        .collect()
}
