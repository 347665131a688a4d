//! The relay on loopback, with a volume in memory. A test plays the client, and either plays nfsd
//! or starts its model.

mod isolation;
mod minor_2;
mod nfsd;

use std::collections::BTreeMap;
use std::sync::MutexGuard;

use futures::FutureExt;
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpSocket, TcpStream};
use tokio::task::{JoinHandle, LocalSet};

use super::ledger::{BLOCK_BYTES, Store};
use super::*;
use crate::decide::tests::order;
use crate::nfs::call::{Call, Change, Name, Verifier};
use crate::nfs::op;
use crate::nfs::rpc::Message;
use crate::nfs::xdr::Writer;

const TIMEOUT_MS: u64 = 60_000;
const SESSION: &[u8; 16] = b"session-of-tests";
const SLOT: u32 = 2;
const DIRECTORY: &[u8] = b"dir";
const HANDLE: &[u8] = b"file";
/// Values of an OPEN's `share_access`.
const READ_WRITE: u32 = 0x3;
const ANY_DELEGATION: u32 = 0x300;
const NO_DELEGATION: u32 = 0x400;

#[derive(Clone, Copy, Debug)]
enum Request {
    Create(u8),
    Link(u8),
    Remove(u8),
    Rename(u8, u8),
    /// An exclusive creation, with its `share_access`.
    Open(u8, u32, Verifier),
}

impl Request {
    fn all(name: u8, other: u8) -> [Self; 5] {
        [
            Self::Create(name),
            Self::Link(name),
            Self::Remove(name),
            Self::Rename(name, other),
            Self::Open(name, READ_WRITE, [1; 8]),
        ]
    }

    /// The call as Linux composes it. `id` is also its sequence number.
    fn call(self, id: u32) -> Message {
        const TYPE_DIRECTORY: u32 = 2;
        const CREATE_EXCLUSIVE: [u32; 2] = [1, 3];
        const NO_ATTRIBUTES: [u32; 2] = [0, 0];
        const CLAIM_NULL: u32 = 0;
        const GET_TYPE: [u32; 3] = [op::GETATTR, 1, 2];
        let mut body = Writer::default();
        body.words(&[op::SEQUENCE]).raw(SESSION);
        body.words(&[id, SLOT, SLOT, 1, op::PUTFH]);
        body.opaque(if matches!(self, Self::Link(_)) {
            HANDLE
        } else {
            DIRECTORY
        });
        let count = match self {
            Self::Create(name) => {
                body.words(&[op::CREATE, TYPE_DIRECTORY]).opaque(&[name]);
                body.words(&NO_ATTRIBUTES);
                body.words(&[op::GETFH]).words(&GET_TYPE);
                5
            }
            Self::Link(name) => {
                body.words(&[op::SAVEFH, op::PUTFH]).opaque(DIRECTORY);
                body.words(&[op::LINK]).opaque(&[name]);
                body.words(&[op::RESTOREFH]).words(&GET_TYPE);
                7
            }
            Self::Remove(name) => {
                body.words(&[op::REMOVE]).opaque(&[name]);
                3
            }
            Self::Rename(from, to) => {
                body.words(&[op::SAVEFH, op::PUTFH]).opaque(DIRECTORY);
                body.words(&[op::RENAME]).opaque(&[from]).opaque(&[to]);
                5
            }
            Self::Open(name, access, verifier) => {
                body.words(&[op::OPEN, 0, access, 0, 0, 0]).opaque(b"owner");
                body.words(&CREATE_EXCLUSIVE).raw(&verifier);
                body.words(&NO_ATTRIBUTES);
                body.words(&[CLAIM_NULL]).opaque(&[name]);
                body.words(&[op::GETFH]).words(&GET_TYPE);
                5
            }
        };
        Message::new_call(id, count, &body)
    }

    fn change(self, id: u32) -> Change {
        Call::parse(&self.call(id)).change.unwrap()
    }
}

/// A call that changes no name.
fn lookup(id: u32) -> Message {
    Message::new_call(id, 1, Writer::default().words(&[op::PUTROOTFH]))
}

fn reply(id: u32, status: u32) -> Message {
    Message::new_reply(id, status, &[], 0, &Writer::default())
}

/// A volume with one directory, whose names have one byte.
#[derive(Clone, Default)]
struct Image {
    names: BTreeSet<u8>,
    ledger: BTreeMap<usize, Vec<u8>>,
    /// The writes to the ledger since the last commit. A crash may lose any of them.
    unflushed: Vec<(usize, Vec<u8>)>,
    /// The ids of the calls that have taken effect.
    executed: BTreeSet<u32>,
}

#[derive(Default)]
struct History {
    now: Image,
    /// The image after each write.
    steps: Vec<Image>,
    is_lost: bool,
    /// Writes wait while it is set.
    is_stalled: bool,
}

#[derive(Clone, Default)]
struct Memory(Arc<Mutex<History>>);

impl Memory {
    fn with(names: &[u8]) -> Self {
        let memory = Self::default();
        memory.history().now.names.extend(names);
        memory
    }

    fn after_crash(mut image: Image, mut survives: impl FnMut() -> bool) -> Self {
        image
            .ledger
            .extend(image.unflushed.drain(..).filter(|_| survives()));
        let memory = Self::default();
        memory.history().now = image;
        memory
    }

    /// A copy without the unflushed writes.
    fn crashed(&self) -> Self {
        Self::after_crash(self.history().now.clone(), || false)
    }

    fn history(&self) -> MutexGuard<'_, History> {
        self.0.lock().unwrap()
    }

    fn wait_out_stall(&self) {
        for _ in 0..TIMEOUT_MS {
            if !self.history().is_stalled {
                break;
            }
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    fn ledger(&self) -> Ledger {
        Ledger::open(Box::new(self.clone())).unwrap()
    }

    /// Commits a change as nfsd does, and returns its status.
    fn execute(&self, request: Request, id: u32) -> u32 {
        const NOENT: u32 = 2;
        const EXIST: u32 = 17;
        let mut history = self.history();
        let History { now, steps, .. } = &mut *history;
        let (has_changed, error) = match request {
            Request::Create(name) | Request::Link(name) | Request::Open(name, ..) => {
                (now.names.insert(name), EXIST)
            }
            Request::Remove(name) | Request::Rename(name, _) => (now.names.remove(&name), NOENT),
        };
        if !has_changed {
            return error;
        }
        if let Request::Rename(_, to) = request {
            now.names.insert(to);
        }
        now.ledger.extend(now.unflushed.drain(..));
        now.executed.insert(id);
        steps.push(now.clone());
        status::OK
    }
}

impl Store for Memory {
    fn look_up(&self, name: &Name) -> io::Result<Option<Vec<u8>>> {
        let exists =
            name.directory == DIRECTORY && self.history().now.names.contains(&name.entry[0]);
        Ok(exists.then(|| HANDLE.to_vec()))
    }

    fn read_ledger(&self) -> io::Result<Vec<u8>> {
        let mut blocks = Vec::new();
        for (index, block) in &self.history().now.ledger {
            blocks.resize(index * BLOCK_BYTES, 0);
            blocks.extend(block);
        }
        Ok(blocks)
    }

    fn write_ledger(&self, index: usize, block: &[u8]) -> io::Result<()> {
        self.wait_out_stall();
        let mut history = self.history();
        history.now.unflushed.push((index, block.to_vec()));
        let image = history.now.clone();
        history.steps.push(image);
        Ok(())
    }

    fn prove_writable(&self) -> io::Result<()> {
        self.wait_out_stall();
        if self.history().is_lost {
            return Err(io::ErrorKind::ReadOnlyFilesystem.into());
        }
        Ok(())
    }
}

struct Rig {
    address: SocketAddr,
    nfsd: TcpListener,
    probe: ProbeSource,
    orders: watch::Sender<Order>,
    relay: JoinHandle<Failure>,
}

impl Rig {
    async fn start(memory: &Memory) -> Self {
        Self::remembering(memory, Arc::default()).await
    }

    async fn remembering(memory: &Memory, io_error_ms: Arc<AtomicU64>) -> Self {
        let nfsd = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let orders = watch::Sender::new(order(1, now_ms() + TIMEOUT_MS));
        let relay = Relay::new(
            nfsd.local_addr().unwrap(),
            order(1, 0),
            orders.subscribe(),
            memory.ledger(),
            io_error_ms,
        );
        let probe = ProbeSource::default();
        Self {
            address: listener.local_addr().unwrap(),
            nfsd,
            probe: probe.clone(),
            orders,
            relay: tokio::task::spawn_local(async move { relay.run(listener, &probe).await }),
        }
    }

    /// Enters as the probe, which needs no privileged port.
    async fn dial(&self) -> TcpStream {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(SocketAddr::new(self.address.ip(), 0)).unwrap();
        *self.probe.lock().unwrap() = Some(socket.local_addr().unwrap());
        socket.connect(self.address).await.unwrap()
    }

    async fn connect(&self) -> Ends {
        Ends {
            client: self.dial().await,
            nfsd: self.nfsd.accept().await.unwrap().0,
        }
    }

    async fn fails_with(self, words: &str) {
        let cause = self.relay.await.unwrap().message;
        assert!(cause.contains(words), "{cause}");
    }
}

/// The two ends of a relayed connection.
struct Ends {
    client: TcpStream,
    nfsd: TcpStream,
}

impl Ends {
    /// Returns what reaches nfsd.
    async fn call(&mut self, call: &Message) -> Option<Message> {
        self.client.write_all(call.bytes()).await.unwrap();
        Message::read(&mut self.nfsd).await.ok()
    }

    /// Returns true if the reply reaches the client, and false if its connection ends.
    async fn reply(&mut self, id: u32, status: u32) -> bool {
        let sent = reply(id, status);
        self.nfsd.write_all(sent.bytes()).await.unwrap();
        let Ok(received) = Message::read(&mut self.client).await else {
            return false;
        };
        assert_eq!(received, sent);
        true
    }
}

async fn ask(client: &mut TcpStream, call: &Message) -> Message {
    client.write_all(call.bytes()).await.unwrap();
    Message::read(client).await.unwrap()
}

fn run(test: impl Future<Output = ()>) {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    LocalSet::new().block_on(&runtime, async {
        tokio::time::timeout(Duration::from_millis(TIMEOUT_MS), test)
            .await
            .expect("the relay hangs");
    });
}

/// Sends each request on its own connection at once. nfsd delays them, and refuses some.
async fn race(memory: &Memory, requests: &[(u32, Request)], random: &mut fastrand::Rng) {
    let rig = Rig::start(memory).await;
    let mut racers = Vec::new();
    for &(id, request) in requests {
        let mut ends = rig.connect().await;
        let delay = Duration::from_millis(random.u64(0..3));
        let is_refused = random.u8(0..4) == 0;
        racers.push(async move {
            ends.call(&request.call(id)).await.unwrap();
            tokio::time::sleep(delay).await;
            let status = if is_refused {
                status::DELAY
            } else {
                memory.execute(request, id)
            };
            assert!(ends.reply(id, status).await);
        });
    }
    futures::future::join_all(racers).await;
}

#[test]
fn crash_at_any_step_leaves_exactly_the_executed_changes_done() {
    const RACERS: u32 = 10;
    let mut names = *b"abc";
    let mut done = 0;
    for seed in 0..24 {
        let mut random = fastrand::Rng::with_seed(seed);
        let mut requests = Vec::new();
        for id in 0..RACERS {
            random.shuffle(&mut names);
            requests.push((id, random.choice(Request::all(names[0], names[1])).unwrap()));
        }
        let memory = Memory::with(b"ab");
        run(race(&memory, &requests, &mut random));
        requests.retain(|(_, request)| !matches!(request, Request::Open(..)));
        let steps = std::mem::take(&mut memory.history().steps);
        for (step, image) in steps.into_iter().enumerate() {
            let executed = image.executed.clone();
            let next = Memory::after_crash(image, || random.bool());
            let second = next.ledger();
            // The verdicts must outlast further changes and another crash.
            for name in names {
                if next.execute(Request::Remove(name), RACERS) != status::OK {
                    next.execute(Request::Create(name), RACERS);
                }
            }
            let third = next.crashed().ledger();
            for &(id, request) in &requests {
                let verdicts =
                    [&second, &third].map(|it| it.done_earlier(&request.change(id)).is_some());
                assert_eq!(
                    verdicts,
                    [executed.contains(&id); 2],
                    "seed {seed}, step {step}, call {id}: {request:?}"
                );
                done += usize::from(verdicts[0]);
            }
        }
    }
    assert!(done > 100, "only {done} verdicts were about executed calls");
}

#[test]
fn next_relay_answers_a_retransmitted_rename_but_not_a_new_one() {
    const RESTART_RECLAIM_NEEDED: u32 = 0x100;
    run(async {
        let rename = Request::Rename(b'a', b'b');
        let memory = Memory::with(b"a");
        let first = Rig::start(&memory).await;
        let mut interrupted = first.connect().await;
        interrupted.call(&rename.call(1)).await.unwrap();
        assert_eq!(memory.execute(rename, 1), status::OK);

        let next = Rig::start(&memory.crashed()).await;
        let mut ends = next.connect().await;
        ends.client.write_all(rename.call(1).bytes()).await.unwrap();
        assert_eq!(ends.call(&rename.call(2)).await, Some(rename.call(2)));
        let mut results = Writer::default();
        results.words(&[op::SEQUENCE, status::OK]).raw(SESSION);
        results.words(&[1, SLOT, SLOT, SLOT, RESTART_RECLAIM_NEEDED]);
        for operation in [op::PUTFH, op::SAVEFH, op::PUTFH, op::RENAME] {
            results.words(&[operation, status::OK]);
        }
        // The `change_info4` of both directories.
        results.words(&[0; 10]);
        assert_eq!(
            Message::read(&mut ends.client).await.unwrap(),
            Message::new_reply(1, status::OK, &[], 5, &results)
        );
    });
}

#[test]
fn interrupted_creation_keeps_its_verifier_until_it_has_a_result() {
    run(async {
        let rig = Rig::start(&Memory::default()).await;
        let mut ends = rig.connect().await;
        for (sent, name, passed, status) in [
            (1u8, b'a', 1, status::BADSESSION),
            (2, b'a', 1, status::GRACE),
            (3, b'b', 3, status::OK),
            (4, b'a', 1, status::OK),
            (5, b'a', 5, status::OK),
        ] {
            let id = u32::from(sent);
            let open = |verifier: u8| {
                Request::Open(name, READ_WRITE | NO_DELEGATION, [verifier; 8]).call(id)
            };
            assert_eq!(
                ends.call(&open(sent)).await,
                Some(open(passed)),
                "call {id}"
            );
            assert!(ends.reply(id, status).await);
        }
    });
}

#[test]
fn clients_behind_one_address_keep_their_own_verifiers() {
    const HOST_NAME_OFFSET: usize = 44;
    run(async {
        let rig = Rig::start(&Memory::default()).await;
        let mut ends = rig.connect().await;
        for (sent, host, passed, status) in [
            (1u8, b"left", 1, status::BADSESSION),
            (2, b"next", 2, status::BADSESSION),
            (3, b"next", 2, status::OK),
            (4, b"left", 1, status::OK),
        ] {
            let id = u32::from(sent);
            let open = |verifier: u8| {
                let request = Request::Open(b'a', READ_WRITE | NO_DELEGATION, [verifier; 8]);
                let mut call = request.call(id);
                call.patch(HOST_NAME_OFFSET, host);
                assert_eq!(call.host_name(), Some(&host[..]));
                call
            };
            let received = ends.call(&open(sent)).await;
            assert_eq!(received, Some(open(passed)), "call {id}");
            assert!(ends.reply(id, status).await);
        }
    });
}

#[test]
fn creation_and_reclaim_decline_delegations() {
    const NO_CREATE: u32 = 0;
    const CLAIM_PREVIOUS: [u32; 2] = [1, 0];
    let create = |want: u32| Request::Open(b'a', READ_WRITE | want, [1; 8]).call(1);
    let reclaim = |want: u32| {
        let mut body = Writer::default();
        body.words(&[op::SEQUENCE]).raw(SESSION);
        body.words(&[2, SLOT, SLOT, 1, op::PUTFH]).opaque(HANDLE);
        body.words(&[op::OPEN, 0, READ_WRITE | want, 0, 0, 0]);
        body.opaque(b"owner").words(&[NO_CREATE]);
        Message::new_call(2, 3, body.words(&CLAIM_PREVIOUS))
    };
    run(async {
        let rig = Rig::start(&Memory::default()).await;
        let mut ends = rig.connect().await;
        assert_eq!(
            ends.call(&create(ANY_DELEGATION)).await,
            Some(create(NO_DELEGATION))
        );
        assert_eq!(ends.call(&reclaim(0)).await, Some(reclaim(NO_DELEGATION)));
    });
}

#[test]
fn no_reply_passes_after_the_lease() {
    run(async {
        let rig = Rig::start(&Memory::default()).await;
        let mut ends = rig.connect().await;
        ends.call(&lookup(1)).await.unwrap();
        rig.orders.send_replace(order(1, 0));
        assert!(!ends.reply(1, status::OK).await);
        rig.fails_with("lease").await;
    });
}

#[test]
fn no_call_passes_under_the_lease_of_a_later_session() {
    run(async {
        let rig = Rig::start(&Memory::default()).await;
        let mut ends = rig.connect().await;
        rig.orders.send_replace(order(2, now_ms() + TIMEOUT_MS));
        assert_eq!(ends.call(&lookup(1)).await, None);
        rig.fails_with("lease").await;
    });
}

#[test]
fn no_call_passes_without_a_grant() {
    run(async {
        let rig = Rig::start(&Memory::default()).await;
        let mut ends = rig.connect().await;
        rig.orders.send_modify(|order| order.grant = None);
        assert_eq!(ends.call(&lookup(1)).await, None);
        rig.fails_with("lease").await;
    });
}

#[test]
fn first_io_error_restarts_the_server_and_the_next_reaches_the_client() {
    run(async {
        let io_error_ms = Arc::new(AtomicU64::new(0));
        let first = Rig::remembering(&Memory::default(), io_error_ms.clone()).await;
        let mut ends = first.connect().await;
        ends.call(&lookup(1)).await.unwrap();
        assert!(!ends.reply(1, status::IO).await);
        first.fails_with("I/O error").await;

        let next = Rig::remembering(&Memory::default(), io_error_ms).await;
        let mut ends = next.connect().await;
        ends.call(&lookup(1)).await.unwrap();
        assert!(ends.reply(1, status::IO).await);
    });
}

#[test]
fn errors_reach_the_client_only_while_the_volume_is_writable() {
    for error in [
        status::NOSPC,
        status::ROFS,
        status::STALE,
        status::SERVERFAULT,
    ] {
        run(async {
            let memory = Memory::default();
            let rig = Rig::start(&memory).await;
            let mut ends = rig.connect().await;
            ends.call(&lookup(1)).await.unwrap();
            assert!(ends.reply(1, error).await, "{error}");
            memory.history().is_lost = true;
            ends.call(&lookup(2)).await.unwrap();
            assert!(!ends.reply(2, error).await, "{error}");
            rig.fails_with("has stopped").await;
        });
    }
}

#[test]
fn client_needs_a_listed_address_and_beyond_null_a_privileged_port() {
    const ACCEPTED: [u8; 20] = *b"\0\0\0\x01\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0";
    const PROCEDURE_OFFSET: usize = 24;
    let mut null = lookup(1);
    null.patch(PROCEDURE_OFFSET, &[0; 4]);
    run(async {
        let memory = Memory::default();
        let rig = Rig::start(&memory).await;
        let mut client = TcpStream::connect(rig.address).await.unwrap();
        client.write_all(lookup(1).bytes()).await.unwrap();
        assert_eq!(
            Message::read(&mut client).await.unwrap(),
            Message::new_denial(1)
        );
        assert_eq!(ask(&mut client, &null).await, Message::new_denial(1));

        rig.orders.send_modify(|order| {
            order.options.allow.insert("127.0.0.0/24".parse().unwrap());
        });
        let mut client = TcpStream::connect(rig.address).await.unwrap();
        assert_eq!(ask(&mut client, &null).await.bytes()[8..], ACCEPTED);
        assert_eq!(ask(&mut client, &lookup(1)).await, Message::new_denial(1));
    });
}

#[test]
fn reader_reaches_the_read_only_export_until_its_access_changes() {
    run(async {
        let memory = Memory::with(b"a");
        let rig = Rig::start(&memory).await;
        rig.orders.send_modify(|order| {
            order.options.allow.insert("127.0.0.0/24".parse().unwrap());
            order.options.any_port = true;
        });
        for (read_only, source, entries) in [(true, [127, 0, 0, 2], 0), (false, [127, 0, 0, 1], 1)]
        {
            rig.orders
                .send_modify(|it| it.options.read_only = read_only);
            let client = TcpStream::connect(rig.address).await.unwrap();
            let (nfsd, relay) = rig.nfsd.accept().await.unwrap();
            assert_eq!(relay.ip(), IpAddr::from(source));
            let mut ends = Ends { client, nfsd };
            ends.call(&Request::Remove(b'a').call(1)).await.unwrap();
            assert_eq!(memory.history().now.unflushed.len(), entries);
            rig.orders
                .send_modify(|it| it.options.read_only = !read_only);
            assert!(Message::read(&mut ends.client).await.is_err());
        }
    });
}

/// Treats the bytes behind a record mark as the relay does. Returns true if they are a change.
fn inspect(body: &[u8]) -> bool {
    const LAST_FRAGMENT: u32 = 1 << 31;
    let mut record = Writer::default();
    record.words(&[LAST_FRAGMENT | body.len() as u32]).raw(body);
    let mut message = Message::read(&mut record.0.as_slice())
        .now_or_never()
        .unwrap()
        .unwrap();
    let call = Call::parse(&message);
    call.decline_delegations(&mut message);
    call.make_copies_synchronous(&mut message);
    if let Some((offset, verifier)) = call.verifier {
        message.patch(offset, &verifier);
    }
    for name in &call.names {
        assert!(
            !matches!(&name.entry[..], b"" | b"." | b"/" | b"\0"),
            "{name:?}"
        );
    }
    call.reply(&message, HANDLE).is_some()
}

#[test]
fn truncated_and_mutated_calls_never_panic() {
    for request in Request::all(b'a', b'b') {
        let call = request.call(1);
        let body = &call.bytes()[4..];
        assert_eq!(inspect(body), !matches!(request, Request::Open(..)));
        for offset in 0..body.len() {
            assert!(!inspect(&body[..offset]), "{request:?} up to {offset}");
            // The small values include every operation that the relay knows.
            for byte in (0..64).chain([0x7f, 0x80, 0xff]) {
                let mut mutated = body.to_vec();
                mutated[offset] = byte;
                inspect(&mutated);
            }
        }
    }
}

#[test]
fn ledger_block_of_version_1_is_written_and_read() {
    let mut block = b"\x42\xdf\x27\x69\0\0\0\x01\0\0\0\0\0\0\0\0\0\0\0\x01\
        session-of-tests\0\0\0\x07\0\0\0\x02\0\0\0\x06\
        \0\0\0\x03dir\0\0\0\0\x01a\0\0\0\0\0\0\x04file"
        .to_vec();
    block.resize(BLOCK_BYTES, 0);
    let create = Request::Create(b'a');
    let memory = Memory::default();
    let ledger = memory.ledger();
    let mut entry = ledger.begin(create.change(7)).unwrap().unwrap();
    memory.execute(create, 7);
    ledger.finish(&mut entry).unwrap();
    assert_eq!(memory.history().now.unflushed, [(0, block.clone())]);

    let memory = Memory::default();
    memory.history().now.ledger.insert(0, block.clone());
    assert_eq!(
        memory.ledger().done_earlier(&create.change(7)),
        Some(HANDLE)
    );
    block[BLOCK_BYTES - 1] = 1;
    memory.history().now.ledger.insert(0, block);
    assert_eq!(memory.ledger().done_earlier(&create.change(7)), None);
}
