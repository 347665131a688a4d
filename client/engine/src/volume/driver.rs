//! Runs an open volume on its thread.
//!
//! No task sits between an initiator's connection and the state machine. A request steps it
//! directly from `submit`, and a batch of replies steps it from the link that read them. Outgoing
//! frames are queued on the links, whose tasks write them once per wake-up.
//!
//! A panic in a step, or in one of the volume's tasks, ends only this session. The device is then
//! gone, as after a take-over, and [`Volume::run`] returns without an event.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::ops::Range;
use std::pin::pin;
use std::rc::Rc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::Poll;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use proto_base::assert_rule;
use proto_base::catalogue::{Catalogue, Report};
use proto_base::id::{ClusterId, Epoch, NodeId, RegionIndex, ReplicaId, SetVersion, VolumeId};
use proto_base::invariant::{Panic, contain};
use proto_base::limits::BLOCK_SIZE;
use proto_cluster::cluster::{QosOptions, Redefinition, UnverifiedBytes, WritePath};
use proto_cluster::stats::VolumeSample;
use proto_frame::frame::{Header, Reply};
use proto_frame::runtime::busy_poll;
use proto_frame::runtime::workers::{self, Job};
use proto_tls::tls::Tls;
use rustc_hash::FxHashMap;
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::Instant;

use super::counters::{Counted, Counters};
use super::nearby::Surroundings;
use super::session::{Ended, SessionInput, SessionOutput, VolumeSession};
use super::stripe::{Piece, Stripe};
use super::throttle::Submission;
use crate::block::{BlockDevice, BlockRequest, CompletionSink, DeviceInfo, DeviceState};
use crate::clock::{now_ms, now_us};
use crate::crypt::{Encryption, VolumeKey};
use crate::link::{self, LinkConfig, LinkEvents, LinkQueue};
use crate::mirror::{
    Comparison, Congestion, Desired, Event, MirrorConfig, MirrorStatus, REST_TICK_MS, Reach,
    SetDecision, StopReason, TICK_MS,
};
use crate::origin::{self, LinkInput, Source};

/// Interval between status publications.
const STATUS_INTERVAL_MS: u64 = 500;

/// When the completions of a step reach their sinks.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Deliver {
    Now,
    /// The volume's task delivers them, so that a sink is never called from inside its own `submit`
    /// or `abort`.
    Later,
}

/// The configuration of an open volume.
#[derive(Clone, Debug)]
pub struct VolumeConfig {
    pub cluster: ClusterId,
    pub volume: VolumeId,
    pub epoch: Epoch,
    /// The gateway's name.
    pub gateway: String,
    pub device: DeviceInfo,
    pub encryption: Encryption,
    pub stripe: Stripe,
    pub mirrors: Vec<MirrorConfig>,
    /// Required if the volume has ever had a snapshot or an origin. It must have been read from the
    /// leader after the session opened (S1).
    pub catalogue: Option<Arc<Catalogue>>,
    pub write_path: WritePath,
    /// The session is a remote gateway's. It reads ahead, and [`WritePath::Auto`] relays every
    /// write.
    pub remote: bool,
    /// When the session's lease expires, on the clock of [`now_ms`]. The renewal task writes it.
    pub lease_until: Arc<AtomicU64>,
    /// The mirrors' status, published for reports.
    pub status: Arc<Mutex<Vec<MirrorStatus>>>,
}

/// A command from the session's owner to an open volume.
#[derive(Debug)]
#[expect(
    clippy::manual_non_exhaustive,
    reason = "the hidden variant is a command"
)]
pub enum VolumeCommand {
    SetDecided {
        mirror: usize,
        decision: SetDecision,
    },
    /// The session is superseded: drop all requests without completing them (R1).
    Supersede,
    /// A node's data plane is at this `host:port`.
    NodeAt {
        node: NodeId,
        addr: String,
    },
    /// What the metadata asks of each mirror, in stripe order.
    Desire(Vec<Desired>),
    Recover,
    /// Gives a locked volume its key.
    Unlock(Arc<VolumeKey>),
    /// Replaces the limits on IOPS and bandwidth.
    Limit(QosOptions),
    /// Limits the bytes per second that a resync compares.
    LimitResync(Option<u64>),
    WritePath(WritePath),
    #[doc(hidden)]
    Surroundings(Surroundings),
    /// The shortest silence after which a node counts as failed, in milliseconds.
    #[doc(hidden)]
    NodeTimeout(u64),
    /// See [`SessionInput::SkipIdleFlushes`].
    #[doc(hidden)]
    SkipIdleFlushes,
    /// The volume's committed size, and that of each mirror. A size that is not larger is ignored.
    Grow {
        bytes: u64,
        blocks: Vec<u64>,
    },
    Close,
    /// Reads the counters. The sample has no report and no initiators.
    Sample(oneshot::Sender<VolumeSample>),
    Compare {
        mirror: usize,
        region: RegionIndex,
        repair: bool,
        answer: oneshot::Sender<Comparison>,
    },
    /// A committed catalogue. One that is not newer is ignored.
    #[doc(hidden)]
    Catalogue(Arc<Catalogue>),
    /// The answer to [`Report::Ready`].
    #[doc(hidden)]
    Switch {
        version: u64,
    },
    /// The answer to [`Report::Switched`].
    #[doc(hidden)]
    Resume {
        version: u64,
    },
    /// The chain of the volume's origin.
    #[doc(hidden)]
    Sources(Vec<Source>),
    /// The answer to a [`VolumeEvent::Fetch`].
    #[doc(hidden)]
    Fetched(origin::Output),
}

/// An event from an open volume to the session's owner.
#[derive(Debug)]
pub enum VolumeEvent {
    ProposeSet {
        mirror: usize,
        version: SetVersion,
        members: Vec<ReplicaId>,
        awaited: Vec<ReplicaId>,
    },
    ProposeRedefinition {
        mirror: usize,
        version: SetVersion,
        members: Vec<ReplicaId>,
        step: Redefinition,
    },
    Stopped(StopReason),
    Closed {
        clean: bool,
    },
    /// To be repeated until the cluster has answered it.
    #[doc(hidden)]
    Report(Report),
    #[doc(hidden)]
    Fetch(origin::Fetch),
    /// Blocks within these bytes could not be verified, and were given new checksums.
    #[doc(hidden)]
    ChecksumsRecomputed(UnverifiedBytes),
    /// See [`crate::mirror::Output::WithdrawSet`].
    #[doc(hidden)]
    WithdrawSet {
        mirror: usize,
        members: Vec<ReplicaId>,
    },
}

enum Waiter {
    Initiator {
        sink: Rc<dyn CompletionSink>,
        tag: u64,
        counted: Option<Counted>,
    },
    Compare(oneshot::Sender<Comparison>),
}

impl Waiter {
    fn counted(&self) -> Option<Counted> {
        if let Self::Initiator { counted, .. } = self {
            *counted
        } else {
            None
        }
    }
}

struct Inner {
    session: VolumeSession,
    waiters: FxHashMap<u64, Waiter>,
    next_request: u64,
    counters: Counters,
    outputs: Vec<SessionOutput>,
    /// Completions waiting for delivery. Those that arise inside `submit` are delivered by the
    /// volume's task.
    deferred: Vec<(Waiter, Ended)>,
    status_at: u64,
}

/// An open volume; a [`BlockDevice`] for the iSCSI target on the same thread.
pub struct Volume {
    config: VolumeConfig,
    tls: Tls,
    /// The size, which may have grown beyond that in `config`.
    bytes: Cell<u64>,
    inner: RefCell<Inner>,
    /// One for each node that has a replica of the volume.
    links: RefCell<BTreeMap<NodeId, Rc<LinkQueue>>>,
    /// The links to the nodes of a clone's origin, and their events until [`Self::run`] takes them.
    origin_links: RefCell<origin::Links>,
    origin_inputs: Cell<Option<mpsc::UnboundedReceiver<LinkInput>>>,
    jobs: RefCell<FuturesUnordered<Job<Result<SessionInput, Panic>>>>,
    state: watch::Sender<DeviceState>,
    events: mpsc::UnboundedSender<VolumeEvent>,
    wake: Notify,
    /// The volume is idle and ticks slowly until the next input.
    idle: Cell<bool>,
    /// When the volume's task is to release throttled requests; `u64::MAX` if there are none.
    release_at: Cell<u64>,
    node_timeout_ms: Cell<u64>,
    /// The session's state may be inconsistent, so it takes no further step.
    has_panicked: Cell<bool>,
}

impl Volume {
    /// Creates the volume on this thread. [`Self::run`] starts its links.
    pub fn new(config: VolumeConfig, events: mpsc::UnboundedSender<VolumeEvent>) -> Rc<Self> {
        Self::with_tls(config, events, Tls::default())
    }

    /// Like [`Self::new`], but the links use this identity instead of plaintext.
    pub fn with_tls(
        config: VolumeConfig,
        events: mpsc::UnboundedSender<VolumeEvent>,
        tls: Tls,
    ) -> Rc<Self> {
        let replicas = config.mirrors.iter().flat_map(|m| &m.replicas);
        let links = replicas
            .map(|r| (r.node, Rc::new(LinkQueue::to(r.data_addr.clone()))))
            .collect();
        let (origin_links, origin_inputs) =
            origin::Links::new(config.cluster, config.gateway.clone(), tls.clone());
        let mut session = VolumeSession::new(now_ms(), config.stripe, config.mirrors.clone())
            .after_lease(
                config
                    .mirrors
                    .iter()
                    .map(|mirror| mirror.old_lease_until)
                    .max()
                    .unwrap_or(0),
            )
            .with_encryption(config.encryption.clone())
            .with_workers(workers::exist().then_some(workers::LARGE_BYTES));
        if let Some(catalogue) = &config.catalogue {
            session = session.with_catalogue(catalogue.clone());
        }
        let inner = Inner {
            session: if config.remote {
                session.at_a_distance(config.device.bytes)
            } else {
                session
            },
            waiters: FxHashMap::default(),
            next_request: 1,
            counters: Counters::default(),
            outputs: Vec::new(),
            deferred: Vec::new(),
            status_at: 0,
        };
        let state = watch::Sender::new(DeviceState {
            power_on: 0,
            own_lost: 0,
            capacity: 0,
            gone: false,
        });
        Rc::new(Self {
            bytes: Cell::new(config.device.bytes),
            config,
            tls,
            inner: RefCell::new(inner),
            links: RefCell::new(links),
            origin_links: RefCell::new(origin_links),
            origin_inputs: Cell::new(Some(origin_inputs)),
            jobs: RefCell::default(),
            state,
            events,
            wake: Notify::new(),
            idle: Cell::new(false),
            release_at: Cell::new(u64::MAX),
            node_timeout_ms: Cell::new(link::SILENT_MS),
            has_panicked: Cell::new(false),
        })
    }

    /// Runs the volume's links and clock and executes commands until the session has ended.
    pub async fn run(self: Rc<Self>, mut commands: mpsc::UnboundedReceiver<VolumeCommand>) {
        self.contained(self.serve(&mut commands)).await;
        self.origin_links.borrow_mut().close();
        self.end();
    }

    /// Runs one of the volume's tasks. Its panic ends the session.
    async fn contained(&self, task: impl Future<Output = ()>) {
        let mut task = pin!(task);
        poll_fn(|cx| {
            contain(|| task.as_mut().poll(cx)).unwrap_or_else(|panic| {
                self.on_panic(&panic);
                Poll::Ready(())
            })
        })
        .await
    }

    /// Ends the session as a crash of the gateway would. The outputs of an unfinished step may break
    /// any rule, so none of them reaches a replica or a host.
    #[cold]
    fn on_panic(&self, panic: &dyn std::fmt::Display) {
        tracing::error!(volume = %self.config.device.name, epoch = %self.config.epoch, reason = %panic, "session ended");
        self.has_panicked.set(true);
        self.inner.borrow_mut().deferred.clear();
        self.end();
    }

    async fn serve(self: &Rc<Self>, commands: &mut mpsc::UnboundedReceiver<VolumeCommand>) {
        let blocks = self
            .config
            .mirrors
            .iter()
            .map(|mirror| mirror.blocks)
            .collect();
        self.step(
            SessionInput::Grow {
                bytes: self.bytes.get(),
                blocks,
            },
            Deliver::Now,
        );
        self.step(
            SessionInput::WritePath(self.config.write_path),
            Deliver::Now,
        );
        // The link tasks hold references to the volume. Dropping this set on return ends them.
        let mut links = JoinSet::new();
        let mut linked = BTreeMap::new();
        self.run_links(&mut links, &mut linked);
        links.spawn_local(busy_poll::run());
        let mut origin_inputs = self.origin_inputs.take().expect("a volume runs once");
        let mut tick = pin!(tokio::time::sleep(Duration::from_millis(TICK_MS)));
        while !self.state.borrow().gone {
            let release_at = self.release_at.get();
            let release = async {
                tokio::time::sleep(Duration::from_millis(release_at.saturating_sub(now_ms()))).await
            };
            tokio::select! {
                () = release, if release_at < u64::MAX => self.step(SessionInput::Release, Deliver::Now),
                command = commands.recv() => match command {
                    // Only a decision adds or removes a replica.
                    Some(command @ VolumeCommand::SetDecided { .. }) => {
                        self.command(command);
                        self.run_links(&mut links, &mut linked);
                    }
                    Some(command) => self.command(command),
                    None => break,
                },
                Some(input) = origin_inputs.recv() => {
                    busy_poll::answered();
                    self.step(SessionInput::Origin(input), Deliver::Now);
                }
                Some(worked) = poll_fn(|cx| self.jobs.borrow_mut().poll_next_unpin(cx)) => match worked {
                    Ok(input) => self.step(input, Deliver::Now),
                    Err(panic) => self.on_panic(&panic),
                },
                () = &mut tick => {
                    self.step(SessionInput::Tick, Deliver::Now);
                    self.publish_status();
                    let idle = self.inner.borrow().session.at_rest();
                    self.idle.set(idle);
                    // Idle volumes tick at the same moments, so that they share a wake-up.
                    let pause = Duration::from_millis(if idle { REST_TICK_MS - now_ms() % REST_TICK_MS } else { TICK_MS });
                    tick.as_mut().reset(Instant::now() + pause);
                }
                () = self.wake.notified() => {
                    self.deliver_deferred();
                    if !self.idle.get() {
                        // The volume is no longer idle, so shorten the long tick.
                        let soon = Instant::now() + Duration::from_millis(TICK_MS);
                        if tick.deadline() > soon {
                            tick.as_mut().reset(soon);
                        }
                    }
                }
            }
        }
    }

    /// Starts a task for each new link, and ends the tasks of the links that are gone.
    fn run_links(
        self: &Rc<Self>,
        tasks: &mut JoinSet<()>,
        running: &mut BTreeMap<NodeId, AbortHandle>,
    ) {
        let links = self.links.borrow();
        for (_, task) in running.extract_if(.., |node, _| !links.contains_key(node)) {
            task.abort();
        }
        while tasks.try_join_next().is_some() {}
        for (node, queue) in links.iter() {
            if running.contains_key(node) {
                continue;
            }
            let config = LinkConfig {
                node: *node,
                cluster: self.config.cluster,
                volume: self.config.volume,
                name: self.config.gateway.clone(),
            };
            let volume = self.clone();
            let queue = queue.clone();
            running.insert(
                *node,
                tasks.spawn_local(async move {
                    let link = link::run_as(&volume.tls, config, &queue, &*volume);
                    volume.contained(link).await
                }),
            );
        }
    }

    /// The status of each mirror.
    pub fn status(&self) -> Vec<MirrorStatus> {
        self.inner.borrow().session.status()
    }

    /// The volume's counters since the session began.
    pub fn sample(&self) -> VolumeSample {
        let throttle = self.inner.borrow().session.throttling(now_ms());
        let counted =
            self.inner
                .borrow()
                .counters
                .sample(now_us(), throttle.waiting, &self.status());
        let VolumeConfig {
            volume,
            epoch,
            ref device,
            ..
        } = self.config;
        VolumeSample {
            volume,
            epoch,
            name: device.name.clone(),
            size: self.bytes.get(),
            throttle,
            ..counted
        }
    }

    fn publish_status(&self) {
        let now = now_ms();
        let mut inner = self.inner.borrow_mut();
        let is_due = now >= inner.status_at;
        if is_due {
            inner.status_at = (now + 1).next_multiple_of(STATUS_INTERVAL_MS);
            proto_frame::runtime::buffer::release_idle();
        }
        let mut status = self
            .config
            .status
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        // Commands wait for the report that a volume serves, so that change is published at once.
        let mut mirrors = status.iter().zip(inner.session.mirrors());
        if is_due || mirrors.any(|(known, mirror)| known.waits.is_some() && mirror.at_rest()) {
            *status = inner.session.status();
        }
    }

    fn command(&self, command: VolumeCommand) {
        match command {
            VolumeCommand::SetDecided { mirror, decision } => {
                self.step(SessionInput::SetDecided { mirror, decision }, Deliver::Now);
            }
            VolumeCommand::Supersede => {
                self.end();
                let _ = self
                    .events
                    .send(VolumeEvent::Stopped(StopReason::Superseded));
            }
            VolumeCommand::NodeAt { node, addr } => {
                if self
                    .links
                    .borrow()
                    .get(&node)
                    .is_some_and(|link| link.node_at(&addr))
                {
                    self.step(SessionInput::Moved { node, addr }, Deliver::Now);
                }
            }
            VolumeCommand::Limit(limits) => self.step(SessionInput::Limit(limits), Deliver::Now),
            VolumeCommand::LimitResync(limit) => {
                self.step(SessionInput::LimitResync(limit), Deliver::Now)
            }
            VolumeCommand::WritePath(path) => {
                self.step(SessionInput::WritePath(path), Deliver::Now)
            }
            VolumeCommand::Surroundings(surroundings) => {
                self.step(SessionInput::Surroundings(surroundings), Deliver::Now)
            }
            VolumeCommand::NodeTimeout(timeout_ms) => self.node_timeout_ms.set(timeout_ms),
            VolumeCommand::SkipIdleFlushes => {
                self.step(SessionInput::SkipIdleFlushes, Deliver::Now)
            }
            VolumeCommand::Desire(desired) => {
                self.step(SessionInput::Desire(desired), Deliver::Now)
            }
            VolumeCommand::Grow { bytes, blocks } if bytes > self.bytes.get() => {
                tracing::info!(volume = %self.config.device.name, bytes, "volume has grown");
                self.step(SessionInput::Grow { bytes, blocks }, Deliver::Now);
                self.bytes.set(bytes);
                self.state.send_modify(|s| s.capacity += 1);
            }
            VolumeCommand::Grow { .. } => {}
            VolumeCommand::Unlock(key) => self.step(SessionInput::Unlock(key), Deliver::Now),
            VolumeCommand::Catalogue(catalogue) => {
                self.step(SessionInput::Catalogue(catalogue), Deliver::Now)
            }
            VolumeCommand::Switch { version } => {
                self.step(SessionInput::Switch { version }, Deliver::Now)
            }
            VolumeCommand::Resume { version } => {
                self.step(SessionInput::Resume { version }, Deliver::Now)
            }
            VolumeCommand::Sources(sources) => {
                self.step(SessionInput::Sources(sources), Deliver::Now)
            }
            VolumeCommand::Fetched(answer) => {
                self.step(SessionInput::Fetched(answer), Deliver::Now)
            }
            VolumeCommand::Recover => self.step(SessionInput::Recover, Deliver::Now),
            VolumeCommand::Close => self.step(SessionInput::Close, Deliver::Now),
            VolumeCommand::Sample(answer) => _ = answer.send(self.sample()),
            VolumeCommand::Compare {
                mirror,
                region,
                repair,
                answer,
            } => {
                let id = self.register(Waiter::Compare(answer));
                self.step(
                    SessionInput::Compare {
                        id,
                        mirror,
                        region,
                        repair,
                    },
                    Deliver::Now,
                );
            }
        }
    }

    /// Starts an initiator's request, unless the device is gone.
    fn begin(
        &self,
        now_us: u64,
        sink: &Rc<dyn CompletionSink>,
        tag: u64,
        counted: Option<Counted>,
        input: impl FnOnce(u64) -> SessionInput,
    ) {
        let Some(id) = self.accept(sink, tag, counted) else {
            return;
        };
        self.step_at(now_us, input(id), Deliver::Later);
    }

    /// Registers an initiator's request and returns its id, unless the device is gone.
    fn accept(
        &self,
        sink: &Rc<dyn CompletionSink>,
        tag: u64,
        counted: Option<Counted>,
    ) -> Option<u64> {
        if self.state.borrow().gone {
            return None;
        }
        busy_poll::asked(1);
        Some(self.register(Waiter::Initiator {
            sink: sink.clone(),
            tag,
            counted,
        }))
    }

    fn register(&self, waiter: Waiter) -> u64 {
        let mut inner = self.inner.borrow_mut();
        let id = inner.next_request;
        inner.next_request += 1;
        inner.waiters.insert(id, waiter);
        id
    }

    /// Marks the device as gone and drops all requests without completing them.
    fn end(&self) {
        self.state.send_modify(|s| s.gone = true);
        self.inner.borrow_mut().waiters.clear();
        self.wake.notify_one();
    }

    fn step(&self, input: SessionInput, deliver: Deliver) {
        self.step_at(now_us(), input, deliver);
    }

    fn step_at(&self, now_us: u64, input: SessionInput, deliver: Deliver) {
        self.run_steps(now_us, deliver, |session, lease_until, outputs| {
            session.step(now_us / 1_000, lease_until, input, outputs)
        });
    }

    /// Takes one or more steps of the session, and applies their outputs. `steps` also gets the end
    /// of the lease. `now_us` must have been read after the inputs arrived (R3).
    #[inline]
    fn run_steps(
        &self,
        now_us: u64,
        deliver: Deliver,
        steps: impl FnOnce(&mut VolumeSession, u64, &mut Vec<SessionOutput>),
    ) {
        if self.has_panicked.get() {
            return;
        }
        if self.idle.replace(false) {
            self.wake.notify_one();
        }
        let lease_until = self.config.lease_until.load(Ordering::Acquire);
        let stepped = contain(|| {
            let mut guard = self.inner.borrow_mut();
            let inner = &mut *guard;
            steps(&mut inner.session, lease_until, &mut inner.outputs);
            self.apply_outputs(inner, now_us, lease_until);
            guard
        });
        match stepped {
            Ok(inner) => self.deliver(inner, deliver),
            Err(panic) => self.on_panic(&panic),
        }
    }

    fn apply_outputs(&self, inner: &mut Inner, now_us: u64, lease_until: u64) {
        for output in inner.outputs.drain(..) {
            match output {
                SessionOutput::Send {
                    node,
                    channel,
                    attach,
                    tag,
                    request,
                } => {
                    self.links.borrow()[&node].push_request(request, channel, attach, tag);
                }
                SessionOutput::Ended { id, ended } => {
                    assert_rule!(R3, now_us / 1_000 < lease_until, "a reply needs a lease");
                    if let Some(waiter) = inner.waiters.remove(&id) {
                        inner.counters.end(now_us, waiter.counted(), &ended);
                        inner.deferred.push((waiter, ended));
                    }
                }
                SessionOutput::ProposeSet {
                    mirror,
                    version,
                    members,
                    awaited,
                } => {
                    let _ = self.events.send(VolumeEvent::ProposeSet {
                        mirror,
                        version,
                        members,
                        awaited,
                    });
                }
                SessionOutput::WithdrawSet {
                    mirror, members, ..
                } => {
                    _ = self
                        .events
                        .send(VolumeEvent::WithdrawSet { mirror, members })
                }
                SessionOutput::ProposeRedefinition {
                    mirror,
                    version,
                    members,
                    step,
                } => {
                    let _ = self.events.send(VolumeEvent::ProposeRedefinition {
                        mirror,
                        version,
                        members,
                        step,
                    });
                }
                SessionOutput::Connect { node, addr } => {
                    self.links
                        .borrow_mut()
                        .insert(node, Rc::new(LinkQueue::to(addr)));
                }
                SessionOutput::Disconnect { node } => _ = self.links.borrow_mut().remove(&node),
                SessionOutput::Report(report) => _ = self.events.send(VolumeEvent::Report(report)),
                SessionOutput::Fetch(fetch) => _ = self.events.send(VolumeEvent::Fetch(fetch)),
                SessionOutput::Work { id, work } => {
                    let run = move || SessionInput::Worked {
                        id,
                        pieces: work.run(),
                    };
                    self.jobs.borrow().push(workers::spawn(|| contain(run)));
                    self.wake.notify_one();
                }
                SessionOutput::Origin(output) => self.origin_links.borrow_mut().apply(output),
                SessionOutput::PowerOn { own, .. } => self.state.send_modify(|s| {
                    s.power_on += 1;
                    if own {
                        s.own_lost = s.power_on;
                    }
                }),
                SessionOutput::Stop(reason) => {
                    tracing::error!(volume = %self.config.device.name, epoch = %self.config.epoch, %reason, "session ended");
                    inner.deferred.clear();
                    inner.waiters.clear();
                    self.state.send_modify(|s| s.gone = true);
                    let _ = self.events.send(VolumeEvent::Stopped(reason));
                    self.wake.notify_one();
                }
                SessionOutput::Closed { clean } => {
                    let _ = self.events.send(VolumeEvent::Closed { clean });
                }
                SessionOutput::Log { mirror, event } => {
                    if let Event::BadBlock { replica, .. } = event {
                        inner.counters.damaged(replica);
                    }
                    self.log(mirror, &event);
                }
            }
        }
        let release_at = inner.session.release_at().unwrap_or(u64::MAX);
        if release_at < self.release_at.replace(release_at) {
            self.wake.notify_one();
        }
    }

    fn log(&self, mirror: usize, event: &Event) {
        let volume = &self.config.device.name;
        let epoch = self.config.epoch;
        match event {
            Event::ChecksumRecomputed { block, count, .. } => {
                let piece = Piece {
                    mirror,
                    offset: block.0 * BLOCK_SIZE,
                    len: u64::from(*count) * BLOCK_SIZE,
                };
                let mut bytes = UnverifiedBytes::default();
                for range in self.config.stripe.volume_ranges(piece, self.bytes.get()) {
                    bytes.insert(range);
                }
                tracing::warn!(volume, %epoch, mirror, volume_bytes = %bytes, "checksum recomputed: {event}");
                if !bytes.is_empty() {
                    let _ = self.events.send(VolumeEvent::ChecksumsRecomputed(bytes));
                }
            }
            Event::Lost { .. }
            | Event::SetLost { .. }
            | Event::BadBlock { .. }
            | Event::Restamped { .. }
            | Event::Distrusted { .. }
            | Event::AreaFailed { .. } => {
                tracing::warn!(volume, %epoch, mirror, "{event}");
            }
            _ => tracing::info!(volume, %epoch, mirror, "{event}"),
        }
    }

    fn deliver(&self, mut inner: std::cell::RefMut<'_, Inner>, when: Deliver) {
        if inner.deferred.is_empty() {
            return;
        }
        if when == Deliver::Later {
            self.wake.notify_one();
            return;
        }
        let mut completions = std::mem::take(&mut inner.deferred);
        drop(inner);
        for (waiter, ended) in completions.drain(..) {
            match (waiter, ended) {
                (Waiter::Initiator { sink, tag, .. }, Ended::Block(outcome)) => {
                    sink.complete(tag, outcome)
                }
                (Waiter::Compare(answer), Ended::Compared(comparison)) => {
                    let _ = answer.send(comparison);
                }
                (Waiter::Compare(_), Ended::Block(_)) => {}
                (Waiter::Initiator { .. }, Ended::Compared(_)) => {
                    unreachable!("initiators do not compare")
                }
            }
        }
        // The list's memory is reused, unless a sink has caused further completions.
        let mut inner = self.inner.borrow_mut();
        if inner.deferred.is_empty() {
            inner.deferred = completions;
        }
    }

    fn deliver_deferred(&self) {
        self.deliver(self.inner.borrow_mut(), Deliver::Now);
    }
}

impl LinkEvents for Volume {
    fn node_timeout_ms(&self) -> u64 {
        self.node_timeout_ms.get()
    }

    fn up(&self, node: NodeId) {
        self.step(SessionInput::LinkUp { node }, Deliver::Now);
    }

    fn down(&self, node: NodeId) {
        self.step(SessionInput::LinkDown { node }, Deliver::Now);
    }

    fn congested(&self, node: NodeId, congestion: Congestion) {
        self.step(SessionInput::Congested { node, congestion }, Deliver::Now);
    }

    fn reach(&self, node: NodeId, reach: Reach) {
        let reach = if self.config.remote && reach != Reach::DirectOnly {
            Reach::Slow
        } else {
            reach
        };
        self.step(SessionInput::Reach { node, reach }, Deliver::Now);
    }

    fn replies(&self, node: NodeId, replies: &mut Vec<(Header, Reply)>) {
        busy_poll::answered();
        let now_us = now_us();
        let replies = replies.drain(..);
        self.run_steps(now_us, Deliver::Now, |session, lease_until, outputs| {
            for (header, reply) in replies {
                session.step_reply(now_us / 1_000, lease_until, node, &header, reply, outputs);
            }
        });
    }
}

impl BlockDevice for Volume {
    fn info(&self) -> DeviceInfo {
        DeviceInfo {
            bytes: self.bytes.get(),
            ..self.config.device.clone()
        }
    }

    fn submit(&self, sink: &Rc<dyn CompletionSink>, tag: u64, request: BlockRequest) {
        let now_us = now_us();
        let counted = self.inner.borrow_mut().counters.begin(|| now_us, &request);
        let Some(id) = self.accept(sink, tag, Some(counted)) else {
            return;
        };
        let submission = Submission {
            id,
            requester: sink.requester(tag),
            request,
        };
        self.run_steps(now_us, Deliver::Later, |session, lease_until, outputs| {
            session.step_submit(now_us / 1_000, lease_until, submission, outputs)
        });
    }

    fn confirm(&self, sink: &Rc<dyn CompletionSink>, tag: u64) {
        let now_us = now_us();
        let counted = self
            .inner
            .borrow_mut()
            .counters
            .begin(|| now_us, &BlockRequest::Flush);
        self.begin(now_us, sink, tag, Some(counted), |id| {
            SessionInput::Confirm { id }
        });
    }

    fn query_allocation(&self, sink: &Rc<dyn CompletionSink>, tag: u64, bytes: Range<u64>) {
        self.begin(now_us(), sink, tag, None, |id| SessionInput::Allocation {
            id,
            bytes,
        });
    }

    fn on_requester_panic(&self) {
        self.on_panic(&"an internal check failed in a host's connection");
    }

    fn stripe_bytes(&self) -> u64 {
        self.config.stripe.chunk * self.config.stripe.width
    }

    fn abort(&self, sink: &Rc<dyn CompletionSink>, tag: u64) {
        let id_if_meant = |(id, waiter): (&u64, &Waiter)| match waiter {
            Waiter::Initiator {
                sink: s, tag: t, ..
            } if *t == tag && Rc::ptr_eq(s, sink) => Some(*id),
            _ => None,
        };
        let found = self
            .inner
            .borrow()
            .waiters
            .iter()
            .filter_map(id_if_meant)
            .min();
        if let Some(id) = found {
            self.step(SessionInput::Abort { id }, Deliver::Later);
        }
    }

    fn watch(&self) -> watch::Receiver<DeviceState> {
        self.state.subscribe()
    }
}

#[cfg(test)]
mod tests;
