//! One data thread, which drives the replica cores of its volumes.
//!
//! The thread works in batches. It passes the requests from all sockets that are ready, or the
//! completed disk operations, to the cores, and executes their outputs. It then submits the new
//! disk operations of all volumes with one system call, and sends each connection's replies with
//! one more.
//!
//! - `command`: messages from other threads;
//! - `cell`: one replica and its life cycle;
//! - `replicas`: the table of replicas, and request routing;
//! - `connections`: the table of connections, and reply batching;
//! - `lanes`: the connections that form one link of a gateway;
//! - `shared`: the requests of several volumes on one connection;
//! - `relay`: relayed writes;
//! - `disk`: disk operations in flight;
//! - `loans` and `mirror_thread`: further threads for the replicas of a busy volume;
//! - `counters`: their statistics;
//! - `appends`: where to allocate file space ahead of a growing log;
//! - `growth`: growing the storage under a paused core;
//! - `sweeps`: the pool space and the turns of a deleted snapshot's sweep;
//! - `turns`: the requests that wait for a disk's background budget.

mod appends;
mod cell;
mod command;
mod connections;
mod counters;
mod disk;
mod growth;
#[doc(hidden)]
pub mod lanes;
mod loans;
mod mirror_thread;
mod relay;
mod replicas;
mod shared;
mod sweeps;
mod turns;

use std::cell::RefCell;
use std::rc::Rc;
use std::time::{Duration, Instant};

use proto_base::id::{AttachId, ClusterId, Incarnation, ReplicaId, VolumeId};
use proto_base::invariant::{Panic, contain};
use proto_base::limits::{BLOCK_SIZE, MAX_MIRROR_SIZE};
use proto_frame::flow::COPYING_TAG;
use proto_frame::frame::{Header, Kind, Reply, Request};
use proto_frame::runtime::busy_poll;
use proto_frame::runtime::wakeup::LocalNotify;
use proto_frame::runtime::wire::Wire;
use proto_tls::tls::Peer;
use tokio::sync::{Notify, mpsc, oneshot, watch};

pub(super) use self::cell::ReplicaCell;
use self::command::OpenWaiter;
pub(super) use self::command::{Command, Failed, Hello, How};
use self::connections::Connections;
use self::disk::DiskQueue;
use self::lanes::Lane;
use self::loans::Loans;
pub(super) use self::mirror_thread::{Inbox, MirrorThread};
use self::replicas::Replicas;
pub(super) use self::sweeps::Sweeps;
use super::budget::is_foreground;
use super::channel::{self, Conn, RequestKey};
use super::forward::Forwarders;
use super::matcher::Matcher;
use super::peer::Peers;
use super::plane::ReplicaSpec;
use super::shared_budget::Budgets;
use super::{Trust, now_ms, thread_of};
use crate::replica::{ConnId, CopyError, CopyToken, DiskIo, FileKind, FileLengths, Input, Output};
use crate::store::{Engine, EngineWaiter, ReplicaFiles};

/// The interval of the cores' timer ticks.
const TICK: Duration = Duration::from_millis(500);
/// Buffers that were unused for this many ticks are freed.
const RELEASE_TICKS: u32 = 2;
/// Traffic other than pings renews the liveness of all attaches on its connection at most this
/// often.
const LIVENESS_INTERVAL_MS: u64 = 400;
/// How long a shutdown waits for requests in flight and for the final syncs.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);
/// A lent replica may be waiting for LVM, so the final flushes begin after this time in any case.
const LOAN_DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// The shortest time slice for hashing.
const BACKGROUND_TURN: Duration = Duration::from_micros(100);
/// A slice for hashing lasts at least the time since the previous one divided by this. Without that
/// share, a busy thread would hash so slowly that the gateway would evict a healthy replica.
const FOREGROUND_SHARES: u32 = 8;

/// Why a replica is closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CloseKind {
    Ordinary,
    /// The replica has a tombstone.
    Retire,
}

#[derive(Clone, Debug)]
pub(super) struct ShardConfig {
    /// The number of data threads.
    pub(super) threads: usize,
    pub(super) cluster: ClusterId,
    pub(super) trust: Trust,
    pub(super) incarnation: Incarnation,
    pub(super) mirror_threads: Vec<MirrorThread>,
    /// Block-map pages that the thread's replicas may cache together.
    pub(super) map_pages: usize,
    pub(super) sweeps: Sweeps,
    pub(super) budgets: Budgets,
}

/// A completed copy: the source replica, the generation of its core, the copy's token and the
/// result.
pub(super) type CopyEnded = (Rc<ReplicaCell>, u64, CopyToken, Result<(), CopyError>);

/// A handle to the thread's state, for the thread's own tasks.
#[derive(Clone)]
pub(super) struct Shard(Rc<RefCell<Thread>>);

struct Thread {
    me: std::rc::Weak<RefCell<Thread>>,
    config: ShardConfig,
    replicas: Replicas,
    conns: Connections,
    disk: DiskQueue,
    loans: Loans,
    peers: Peers,
    matcher: Matcher,
    forwarders: Forwarders,
    /// A reusable buffer for the cores' outputs.
    out: Vec<Output>,
    /// The cores that have had an input in this batch.
    plugged: Vec<Rc<ReplicaCell>>,
    /// Wakes the task that ends a batch of requests.
    batch_begun: Rc<LocalNotify>,
    /// The connection that the last requests arrived on.
    last_conn: Option<ConnId>,
    ticks: u32,
}

/// Runs a data thread until it is stopped. Needs a `LocalRuntime`.
pub(super) async fn run(
    config: ShardConfig,
    mut commands: mpsc::Receiver<Command>,
    mut stopped: watch::Receiver<bool>,
    engine: Engine,
) {
    let (report_sender, reports) = mpsc::unbounded_channel();
    let waiter = engine.waiter();
    let background_due = Rc::new(Notify::new());
    let batch_begun = Rc::new(LocalNotify::default());
    let shard = Shard(Rc::new_cyclic(|me| {
        RefCell::new(Thread {
            me: me.clone(),
            replicas: Replicas::new(config.map_pages, config.budgets.clone()),
            loans: Loans::new(config.mirror_threads.clone(), report_sender),
            config,
            conns: Connections::default(),
            disk: DiskQueue::new(engine, background_due.clone()),
            peers: Peers::default(),
            matcher: Matcher::default(),
            forwarders: Forwarders::default(),
            out: Vec::new(),
            plugged: Vec::new(),
            batch_begun: batch_begun.clone(),
            last_conn: None,
            ticks: 0,
        })
    }));
    let disks = shard.clone();
    tokio::task::spawn_local(async move {
        loop {
            await_completions(&waiter).await;
            disks.with(Thread::pump);
            busy_poll::answered();
        }
    });
    tokio::task::spawn_local(shard.clone().end_batches(batch_begun));
    tokio::task::spawn_local(shard.clone().run_background(background_due));
    tokio::task::spawn_local(busy_poll::run());
    tokio::task::spawn_local(shard.clone().take_reports(reports));
    let mut tick = tokio::time::interval(TICK);
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            command = commands.recv() => match command {
                Some(command) => shard.with(|thread| thread.command(command)),
                None => return shard.shutdown().await,
            },
            _ = stopped.changed() => return shard.shutdown().await,
            _ = tick.tick(), if !shard.with(|thread| thread.replicas.is_empty()) => shard.with(Thread::tick),
        }
    }
}

async fn await_completions(waiter: &EngineWaiter) {
    if let Err(error) = waiter.wait().await {
        tracing::error!(%error, "cannot wait for disk completions");
        tokio::time::sleep(TICK).await;
    }
}

/// Runs work on one replica's files on another thread, where it may wait for a disk.
async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Panic> {
    tokio::task::spawn_blocking(|| contain(work))
        .await
        .expect("the task catches its panic")
}

impl Shard {
    fn with<T>(&self, f: impl FnOnce(&mut Thread) -> T) -> T {
        f(&mut self.0.borrow_mut())
    }

    pub(super) fn trust(&self) -> Trust {
        self.with(|thread| thread.config.trust.clone())
    }

    pub(super) fn peers<T>(&self, f: impl FnOnce(&mut Peers) -> T) -> T {
        self.with(|thread| f(&mut thread.peers))
    }

    /// Serves a batch of requests from one connection, in order. An empty batch only shows that the
    /// peer is alive (R1).
    pub(super) fn requests(&self, via: &Rc<Conn>, requests: &mut Vec<(Header, Request)>) {
        self.with(|thread| {
            let now = now_ms();
            let conn = &thread.conns.owner(via);
            let renewal_due = now.saturating_sub(conn.renewed_ms.get()) >= LIVENESS_INTERVAL_MS;
            let work = requests
                .iter()
                .filter(|(_, request)| !matches!(request, Request::Ping))
                .count();
            if renewal_due || work < requests.len() {
                conn.renewed_ms.set(now);
                thread.renew_attaches(conn);
            } else if requests.is_empty() {
                return;
            }
            // A single read from the only active connection has nothing to share a batch with.
            let is_alone = thread.last_conn.replace(via.id) == Some(via.id)
                && matches!(&requests[..], [(header, _)] if header.kind == Kind::Read);
            if via.is_shared() {
                // Its batch has a few requests for each of many replicas, which no loan speeds up.
                thread.loans.on_requests(0);
                for (header, request) in requests.drain(..) {
                    thread.shared_request(now, via, &header, request);
                }
            } else {
                thread.loans.on_requests(work);
                for (header, request) in requests.drain(..) {
                    thread.request(now, conn, (via, 0), &header, request);
                }
            }
            if is_alone {
                thread.pump();
            } else {
                thread.batch_begun.notify_one();
            }
            if work > 0 {
                busy_poll::asked(work as u32);
            }
        });
    }

    /// The runtime queues this task behind the connections that were ready together, so their
    /// requests form one batch.
    async fn end_batches(self, begun: Rc<LocalNotify>) {
        loop {
            begun.notified().await;
            self.with(Thread::pump);
            // An inline sync may have used up the busy-poll period.
            busy_poll::answered();
        }
    }

    /// Removes a connection that has ended.
    pub(super) fn lost(&self, conn: &Rc<Conn>) {
        self.with(|thread| {
            // Its last requests may be in an unfinished batch.
            thread.pump();
            thread.conns.remove(conn.id);
            thread.end_attaches(conn);
            thread.pump();
        });
    }

    /// Tells a volume's gateway that copies are waiting for the network, so that it does not time
    /// them out.
    pub(super) fn copies_are_slow(&self, volume: VolumeId) {
        self.with(|thread| {
            for conn in thread.conns.iter().filter(|conn| conn.volume == volume) {
                conn.signal(COPYING_TAG);
            }
        });
    }

    /// Passes the results of copies to the cores that sent them.
    pub(super) fn copies_ended(&self, ended: Vec<CopyEnded>) {
        if ended.is_empty() {
            return;
        }
        self.with(|thread| {
            for (cell, generation, token, result) in ended {
                if cell.generation() == generation {
                    thread.input(&cell, Input::CopySent { token, result });
                }
            }
            thread.pump();
        });
    }

    /// Starts the reads for hashing, a few in each time slice. Cached data is read and hashed
    /// inline, and a whole region of it would delay every request on this thread by a millisecond.
    async fn run_background(self, due: Rc<Notify>) {
        loop {
            due.notified().await;
            while self.with(|thread| thread.disk.has_background()) {
                let yielded = Instant::now();
                // With few CPUs, requests also wait for other threads.
                std::thread::yield_now();
                tokio::task::yield_now().await;
                self.with(|thread| {
                    thread
                        .background_turn(BACKGROUND_TURN.max(yielded.elapsed() / FOREGROUND_SHARES))
                });
            }
        }
    }

    /// Stops taking requests, drains those in flight, and syncs every replica.
    async fn shutdown(&self) {
        if tokio::time::timeout(SHUTDOWN_TIMEOUT, self.drain_and_sync())
            .await
            .is_err()
        {
            tracing::warn!("disk operations are still in flight; stopping anyway");
            // If a sync in flight fails, no process will learn of it.
            self.open_files()
                .iter()
                .for_each(ReplicaFiles::end_cache_generation);
        }
        self.with(|thread| {
            thread.disk.drop_background();
            thread.replicas.close_all();
        });
    }

    async fn drain_and_sync(&self) {
        self.with(|thread| {
            let conns: Vec<_> = thread.conns.iter().cloned().collect();
            for conn in conns {
                thread.end_attaches(&conn);
                conn.close();
            }
            thread.pump();
        });
        let returned = self.wait_until(|thread| thread.loans.is_empty());
        let _ = tokio::time::timeout(LOAN_DRAIN_TIMEOUT, returned).await;
        self.wait_until(|thread| thread.disk.is_idle_except_for_areas())
            .await;
        // Acknowledged writes must survive even if all hosts, including the gateway's, are being
        // shut down.
        self.with(|thread| {
            for cell in thread.replicas.all().iter() {
                thread.input(cell, Input::Ending);
            }
            thread.pump();
        });
        self.wait_until(|thread| thread.disk.is_idle() && thread.loans.is_empty())
            .await;
        // Acknowledged writes are durable by now. This writes the rest, so that the next start
        // finds no writeback error.
        let files = self.open_files();
        // The task fails only by a panic, which has been reported by then.
        let _ = tokio::task::spawn_blocking(move || files.iter().for_each(final_sync)).await;
    }

    async fn wait_until(&self, is_done: fn(&Thread) -> bool) {
        while !self.with(|thread| is_done(thread)) {
            tokio::time::sleep(Duration::from_millis(5)).await;
            self.with(Thread::pump);
        }
    }

    fn open_files(&self) -> Vec<ReplicaFiles> {
        self.with(|thread| {
            thread
                .replicas
                .all()
                .iter()
                .filter_map(|cell| cell.files())
                .collect()
        })
    }
}

fn final_sync(files: &ReplicaFiles) {
    let ReplicaFiles::File(pair) = files else {
        return;
    };
    let area = pair.opened_area().map(|_| FileKind::Area);
    for file in area.into_iter().chain([FileKind::Data, FileKind::Meta]) {
        if let Err(error) = pair.execute(&DiskIo::Sync { file, map: true }) {
            tracing::warn!(path = %pair.path(file).display(), %error, "final sync failed");
            // The kernel will not report the error to the next process, which must not trust the
            // page cache.
            files.end_cache_generation();
        }
    }
}

impl Thread {
    fn shard(&self) -> Shard {
        Shard(self.me.upgrade().expect("the caller holds a handle"))
    }

    /// Processes completions until the thread would have to wait.
    fn pump(&mut self) {
        self.loans.send();
        loop {
            while let Some(cell) = self.plugged.pop() {
                self.input(&cell, Input::Unplug);
            }
            if !self.disk.poll(|| self.conns.flush()) {
                return;
            }
            while let Some((cell, op, result)) = self.disk.next_completion() {
                self.input(&cell, Input::DiskDone { op, result });
                cell.finish_close();
            }
        }
    }

    fn background_turn(&mut self, slice: Duration) {
        let began = Instant::now();
        while self.disk.start_background() {
            self.pump();
            if began.elapsed() >= slice {
                return;
            }
        }
    }

    fn tick(&mut self) {
        let now = now_ms();
        for cell in self.replicas.all() {
            self.follow_sweep(&cell);
            if cell.should_reopen(now) {
                self.reopen(cell);
            } else {
                self.input(&cell, Input::Tick);
            }
        }
        self.tick_matcher(now);
        self.pump();
        self.ticks = self.ticks.wrapping_add(1);
        if self.ticks.is_multiple_of(RELEASE_TICKS) {
            proto_frame::runtime::buffer::release_idle();
        }
    }

    fn renew_attaches(&mut self, conn: &Conn) {
        let cells: Vec<_> = conn.channels.borrow().values().cloned().collect();
        for cell in cells.iter() {
            self.input(cell, Input::Heard { conn: conn.id });
        }
    }

    fn end_attaches(&mut self, conn: &Conn) {
        conn.turns.borrow_mut().clear();
        for cell in conn.channels.take().values() {
            self.input(cell, Input::ConnectionLost { conn: conn.id });
        }
    }

    /// Serves a request that has arrived on `via`, which is `conn`, one of its lanes, or a shared
    /// link on which it has the `seat`. The header has the channel of `conn`.
    fn request(
        &mut self,
        now: u64,
        conn: &Rc<Conn>,
        (via, seat): (&Rc<Conn>, u32),
        header: &Header,
        request: Request,
    ) {
        let lane = Lane { conn: via.id, seat };
        let Header {
            kind,
            channel,
            tag,
            attach,
            ..
        } = *header;
        let result = match request {
            Request::Ping => Ok(()),
            Request::Lane { link, lane } => match self.conns.join(via, link, lane) {
                Ok(()) => {
                    // The tag tells the gateway which shared link can carry this volume.
                    let thread = thread_of(via.volume, self.config.threads) as u64;
                    return self
                        .conns
                        .reply(via, channel, thread, attach, &Reply::Done(kind));
                }
                refusal => refusal,
            },
            request => match self.replicas.route(conn, channel, &request) {
                Ok(cell) => {
                    if kind.is_answered() {
                        self.conns.on_request(lane, RequestKey::new(channel, tag));
                    }
                    if is_foreground(&request) {
                        cell.budget().on_foreground(now);
                        self.consider_loan(conn.id, &cell);
                    } else if matches!(kind, Kind::Turn | Kind::EndTurn | Kind::ReadSnapshot) {
                        return self.turn_request(conn, cell, header, request);
                    }
                    if Matcher::handles(kind) {
                        return self.relay(conn, via, &cell, header, request);
                    }
                    return self.input(
                        &cell,
                        Input::Request {
                            conn: conn.id,
                            channel,
                            tag,
                            attach,
                            request,
                        },
                    );
                }
                Err(_) if !kind.is_answered() => return,
                Err(code) => Err(code),
            },
        };
        let kind = match kind {
            Kind::ReadSnapshot => Kind::Read,
            Kind::ListChanges => Kind::Allocation,
            kind => kind,
        };
        let reply = result.map_or_else(
            |code| Reply::Failed {
                kind,
                code,
                block: 0,
            },
            |()| Reply::Done(kind),
        );
        self.conns
            .reply(via, lane.channel(channel), tag, attach, &reply);
    }

    fn input(&mut self, cell: &Rc<ReplicaCell>, input: Input) {
        if self.loans.has(cell) {
            return self.pass_on(cell, input);
        }
        if matches!(input, Input::Request { .. } | Input::DiskDone { .. }) && cell.plug() {
            self.plugged.push(cell.clone());
        }
        let mut out = std::mem::take(&mut self.out);
        match cell.step(input, &mut out) {
            Ok(has_suspects) => cell.publish_intactness(has_suspects),
            Err(panic) => self.on_panic(cell, &panic),
        }
        self.execute(cell, &mut out);
        self.out = out;
        self.follow_folds(cell);
    }

    /// Takes a replica out of service after its core has panicked.
    ///
    /// Only that core knew which requests it had yet to answer, so the volume's connections are
    /// closed. The gateway then evicts the replica (R2), and attaches again to any other that the
    /// volume has on this node.
    #[cold]
    fn on_panic(&mut self, cell: &ReplicaCell, panic: &Panic) {
        if !cell.discard_core(panic) {
            return;
        }
        let volume = cell.spec().volume;
        for conn in self.conns.iter().filter(|conn| conn.volume == volume) {
            conn.close();
        }
    }

    fn execute(&mut self, cell: &Rc<ReplicaCell>, out: &mut Vec<Output>) {
        for output in out.drain(..) {
            match output {
                Output::Reply {
                    conn,
                    channel,
                    tag,
                    attach,
                    mut reply,
                } => {
                    if let Reply::Attached(info) = &mut reply {
                        info.grants_turns = true;
                    }
                    if let Some(conn) = self.conns.get(conn) {
                        // Only a reader has no attach.
                        if attach == AttachId::default() {
                            conn.end_turn(RequestKey::new(channel, tag), None);
                        }
                        self.conns.reply(&conn, channel, tag, attach, &reply);
                    }
                }
                Output::Disk { op, io } => self.disk.submit(cell, op, io),
                Output::SendCopy { to, token, request } => {
                    let cluster = self.config.cluster;
                    let volume = cell.spec().volume;
                    let shard = self.shard();
                    let generation = cell.generation();
                    if !self.peers.send(
                        &shard, cluster, volume, cell, generation, to, token, request,
                    ) {
                        let cell = cell.clone();
                        tokio::task::spawn_local(async move {
                            shard.copies_ended(vec![(
                                cell,
                                generation,
                                token,
                                Err(CopyError::Unreachable),
                            )]);
                        });
                    }
                }
                Output::Grow {
                    blocks,
                    volume_bytes,
                } => self.grow(cell.clone(), blocks, volume_bytes),
                Output::CloseConnection { conn, reason } => {
                    if let Some(conn) = self.conns.get(conn) {
                        let spec = cell.spec();
                        tracing::warn!(volume = %spec.volume, replica = %spec.replica, peer = %conn.name, %reason,
                            "connection closed");
                        conn.close();
                    }
                }
                Output::Opened(report) => cell.opened(&report),
                Output::OpenFailed(error) => cell.open_failed(error),
                Output::Faulted(reason) => cell.faulted(reason),
                Output::EraOver => cell.core_files().end_cache_generation(),
                Output::Notice(notice) => cell.log(notice),
            }
        }
    }

    /// Restarts a faulted replica from what is on its disk. Dropping a large page cache takes
    /// seconds, so another thread does it.
    fn reopen(&self, cell: Rc<ReplicaCell>) {
        let shard = self.shard();
        let files = cell.files().expect("a faulted replica keeps its files");
        cell.io_started();
        tokio::task::spawn_local(async move {
            let dropped = run_blocking(move || {
                files.drop_cache();
                // The fault may have interrupted a growth.
                let files = files
                    .at_stored_size(MAX_MIRROR_SIZE / BLOCK_SIZE)
                    .map_err(std::io::Error::other)?;
                files.lengths().map(|lengths| (files, lengths))
            });
            let found = dropped
                .await
                .unwrap_or_else(|panic| Err(std::io::Error::other(panic)));
            shard.with(|thread| thread.cache_dropped(&cell, found));
        });
    }

    fn cache_dropped(
        &mut self,
        cell: &Rc<ReplicaCell>,
        found: std::io::Result<(ReplicaFiles, FileLengths)>,
    ) {
        cell.io_completed();
        if !cell.is_faulted() {
            return cell.finish_close();
        }
        match found {
            Ok((files, lengths)) => {
                cell.replace_files(files);
                self.start(cell, How::Open, lengths);
            }
            Err(error) => {
                tracing::warn!(replica = %cell.spec().replica, %error, "cannot get the size of the replica's files");
                cell.refuse(error.to_string());
            }
        }
        self.pump();
    }

    fn start(&mut self, cell: &Rc<ReplicaCell>, how: How, lengths: FileLengths) {
        let cache_pages = self.replicas.cache_share();
        match cell.start(how, lengths, self.config.incarnation, cache_pages) {
            Ok(mut out) => self.execute(cell, &mut out),
            Err(panic) => self.on_panic(cell, &panic),
        }
    }

    fn command(&mut self, command: Command) {
        // In an unfinished batch, a replica's operations in flight do not show whether it is idle.
        self.pump();
        match command {
            Command::Adopt {
                wire,
                hello,
                identity,
            } => self.adopt(wire, hello, identity),
            Command::Open {
                spec,
                files,
                how,
                done,
            } => self.open(spec, files, how, done),
            Command::Refuse { spec, reason } => {
                self.replicas.get_or_add(spec).set_refusal_reason(reason)
            }
            Command::Status { replica, done } => {
                _ = done.send(self.replicas.get(replica).map(|cell| cell.status()))
            }
            Command::Convert { replica, done } => {
                if let Some(cell) = self.replicas.get(replica).cloned() {
                    cell.convert();
                    self.input(&cell, Input::Tick);
                }
                let _ = done.send(());
            }
            Command::ConversionState { replica, done } => {
                let cell = self.replicas.get(replica);
                let _ = done.send(cell.and_then(|cell| cell.conversion_state()));
            }
            Command::List { done } => {
                _ = done.send(
                    self.replicas
                        .all()
                        .iter()
                        .map(|cell| cell.status())
                        .collect(),
                )
            }
            Command::Sample { done } => _ = done.send(self.replicas.sample()),
            Command::Close { replica, done } => self.close(replica, CloseKind::Ordinary, done),
            Command::Retire { replica, done } => self.close(replica, CloseKind::Retire, done),
            #[cfg(test)]
            Command::Input {
                replica,
                input,
                done,
            } => {
                let cell = self.replicas.get(replica).expect("it exists").clone();
                let is_lent = self.loans.has(&cell);
                self.input(&cell, *input);
                let _ = done.send(is_lent);
            }
        }
        self.pump();
    }

    fn adopt(&mut self, wire: Wire, hello: Hello, identity: Peer) {
        let (incoming, outgoing) = match wire.split(now_ms()) {
            Ok(halves) => halves,
            Err(error) => {
                return tracing::warn!(%error, "cannot move a connection to its data thread");
            }
        };
        let tag = hello.tag;
        if let Some(conn) = self.conns.add(hello, outgoing) {
            self.conns.reply(
                &conn,
                0,
                tag,
                AttachId::default(),
                &Reply::Done(Kind::Hello),
            );
            tokio::task::spawn_local(channel::serve(self.shard(), conn, incoming, identity));
        }
    }

    fn open(&mut self, spec: ReplicaSpec, files: ReplicaFiles, how: How, done: OpenWaiter) {
        let cell = self.replicas.get_or_add(spec);
        if cell.has_io_in_flight() {
            // A failed open still has operations in flight. The caller retries.
            let _ = done.send(Err(Failed::Closed));
            return;
        }
        match files.lengths() {
            Ok(lengths) => {
                cell.set_files(files, done);
                self.start(&cell, how, lengths);
                self.replicas.rebalance_cache();
            }
            Err(error) => {
                cell.refuse(error.to_string());
                let _ = done.send(Err(Failed::Closed));
            }
        }
    }

    fn close(&mut self, replica: ReplicaId, kind: CloseKind, done: oneshot::Sender<()>) {
        let Some(cell) = self.replicas.remove(replica) else {
            let _ = done.send(());
            return;
        };
        cell.begin_close(done);
        if self.loans.has(&cell) {
            // The mirror thread learns of the close with its next input.
            self.pass_on(&cell, Input::Ending);
        }
        // Requests in flight will get no reply, so their connections are closed. Nothing waits for
        // an idle replica that has left its mirror, and closing would evict the volume's other
        // replicas on this node.
        let is_unused = kind == CloseKind::Retire && !cell.has_io_in_flight();
        for conn in self.conns.iter() {
            let has_read = conn.read_replicas.borrow_mut().remove(&replica);
            if is_unused {
                conn.channels
                    .borrow_mut()
                    .retain(|_, known| !Rc::ptr_eq(known, &cell));
            } else if has_read
                || conn
                    .channels
                    .borrow()
                    .values()
                    .any(|known| Rc::ptr_eq(known, &cell))
            {
                conn.close();
            }
        }
        cell.finish_close();
        self.replicas.rebalance_cache();
    }
}
