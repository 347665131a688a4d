//! The thread that runs one [`Reader`] and its links. It follows the metadata, and ends when its
//! last handle is dropped.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use client_block::allocation::Allocation;
use client_block::clock::now_ms;
use client_control::control::{ControlClient, ViewReceiver};
use client_engine::mirror::TICK_MS;
use client_engine::origin::{self, Input, LinkInput, LinkOutput, Links, Output, ReadError, Reader};
use futures::future::{Fuse, FusedFuture, FutureExt};
use proto_base::catalogue::{Catalogue, Origin};
use proto_base::id::Generation;
use proto_cluster::cluster::{ClusterView, VolumeState};
use tokio::runtime::{Builder, LocalOptions};
use tokio::sync::{mpsc, oneshot};
use tokio::time::MissedTickBehavior;

use crate::api::{Client, Error};

/// Interval between the checks for stalled and cancelled requests, and between attempts to read the
/// catalogue.
const REVIEW_INTERVAL: Duration = Duration::from_millis(500);

/// What a thread reads.
#[derive(Debug)]
pub(super) struct Subject {
    /// For errors.
    pub name: String,
    pub top: Origin,
    /// A catalogue version that has a snapshot for `top`. `None` if the thread only measures the
    /// volume.
    pub snapshot_version: Option<u64>,
    /// How long a request waits for a mirror that serves nothing.
    pub timeout: Duration,
    /// The reads wait for their disks' background budgets.
    pub is_background: bool,
}

type Reply = oneshot::Sender<Result<Output, Error>>;

/// Builds the reader's input for a request id.
type Request = Box<dyn FnOnce(u64) -> Input + Send>;

/// A handle of the thread. The callers' futures bound the number of requests, and the reader the
/// number in flight (R11).
#[derive(Clone, Debug)]
pub(super) struct ReaderThread {
    subject: Arc<Subject>,
    requests: mpsc::UnboundedSender<(Request, Reply)>,
}

impl ReaderThread {
    /// `view` comes from the leader, and has the subject's volume.
    pub(super) async fn spawn(
        client: &Client,
        view: ClusterView,
        subject: Subject,
    ) -> Result<Self, Error> {
        let (requests, receiver) = mpsc::unbounded_channel();
        let (started, result) = oneshot::channel();
        let handle = Self {
            subject: Arc::new(subject),
            requests,
        };
        let control = client.control();
        let subject = handle.subject.clone();
        let name = client.session_name();
        let run = move || {
            let runtime = match Builder::new_current_thread()
                .enable_all()
                .build_local(LocalOptions::default())
            {
                Ok(runtime) => runtime,
                Err(error) => return drop(started.send(Err(Error::Thread(error.to_string())))),
            };
            runtime.block_on(async {
                let views = match control.watch().await {
                    Ok(views) => views,
                    Err(error) => return drop(started.send(Err(error.into()))),
                };
                drop(started.send(Ok(())));
                let (mut driver, link_inputs) = Driver::new(subject, name, &view, &control);
                driver.follow(&view);
                driver.run(&control, views, receiver, link_inputs).await;
            });
        };
        let spawned = std::thread::Builder::new()
            .name("snapshot".into())
            .spawn(run);
        spawned.map_err(|error| Error::Thread(error.to_string()))?;
        result.await.map_err(|_| panicked())?.map(|()| handle)
    }

    pub(super) fn subject(&self) -> &Subject {
        &self.subject
    }

    /// Reads at most 1 MiB of whole blocks.
    pub(super) async fn read(&self, offset: u64, len: u32) -> Result<Bytes, Error> {
        let output = self
            .ask(Box::new(move |id| Input::Read { id, offset, len }))
            .await?;
        let Output::Read { result, .. } = output else {
            unreachable!("an output has its request's kind")
        };
        result.map_err(|error| self.error(error))
    }

    /// See [`Input::survey`].
    pub(super) async fn survey(
        &self,
        bytes: Range<u64>,
        old: Option<(Generation, u64)>,
    ) -> Result<Allocation, Error> {
        let output = self
            .ask(Box::new(move |id| Input::survey(id, bytes, old)))
            .await?;
        let Output::Mapped { result, .. } = output else {
            unreachable!("an output has its request's kind")
        };
        result.map_err(|error| self.error(error))
    }

    pub(super) async fn measure(&self) -> Result<BTreeMap<Generation, u64>, Error> {
        let output = self.ask(Box::new(|id| Input::Measure { id })).await?;
        let Output::Measured { result, .. } = output else {
            unreachable!("an output has its request's kind")
        };
        result.map_err(|error| self.error(error))
    }

    async fn ask(&self, request: Request) -> Result<Output, Error> {
        let (reply, result) = oneshot::channel();
        drop(self.requests.send((request, reply)));
        result.await.map_err(|_| panicked())?
    }

    fn error(&self, error: ReadError) -> Error {
        let snapshot = self.subject.name.clone();
        match error {
            ReadError::Medium { offset } => Error::SnapshotMedium { snapshot, offset },
            ReadError::Deleted => Error::SnapshotDeleted { snapshot },
        }
    }
}

fn panicked() -> Error {
    Error::Thread("it panicked".into())
}

struct Driver {
    subject: Arc<Subject>,
    reader: Reader,
    links: Links,
    waiters: BTreeMap<u64, Reply>,
    last_id: u64,
    /// The revision of the newest view, and the catalogue version in it.
    revision: u64,
    newest_version: u64,
    /// The newest catalogue version that is known to have the snapshot.
    checked_version: u64,
    /// Why every request fails from now on.
    failure: Option<Error>,
}

impl Driver {
    fn new(
        subject: Arc<Subject>,
        name: String,
        view: &ClusterView,
        control: &ControlClient,
    ) -> (Self, mpsc::UnboundedReceiver<LinkInput>) {
        let (links, link_inputs) = Links::new(view.id, name, control.tls().clone());
        let driver = Self {
            checked_version: subject.snapshot_version.unwrap_or(u64::MAX),
            subject,
            reader: Reader::default(),
            links,
            waiters: BTreeMap::new(),
            last_id: 0,
            revision: 0,
            newest_version: 0,
            failure: None,
        };
        (driver, link_inputs)
    }

    async fn run(
        mut self,
        control: &ControlClient,
        mut views: ViewReceiver,
        mut requests: mpsc::UnboundedReceiver<(Request, Reply)>,
        mut link_inputs: mpsc::UnboundedReceiver<LinkInput>,
    ) {
        let mut tick = tokio::time::interval(Duration::from_millis(TICK_MS));
        let mut review = tokio::time::interval(REVIEW_INTERVAL);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        review.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut fetching = Box::pin(Fuse::terminated());
        // Time counts only while this process runs, so that a suspended reader does not blame the
        // replicas.
        let mut reviewed_at = now_ms();
        let mut running_since = now_ms();
        self.follow(&views.borrow_and_update());
        loop {
            tokio::select! {
                            Some(input) = link_inputs.recv() => self.step(Input::Link(input)),
                            request = requests.recv() => match request {
                                Some((request, reply)) => self.submit(request, reply),
                                None => return,
                            },
                            () = views.changed() => self.follow(&views.borrow_and_update()),
                            _ = tick.tick(), if !self.reader.is_idle() => self.step(Input::Tick),
                            _ = review.tick() => {
                                let now = now_ms();
                                if now > std::mem::replace(&mut reviewed_at, now) + 4 * REVIEW_INTERVAL.as_millis() as u64 {
                                    running_since = now;
                                }
                                self.review(now, running_since);
                                if self.failure.is_none() && self.newest_version > self.checked_version && fetching.is_terminated() {
                                    fetching.set(control.catalogue(self.subject.top.volume).fuse());
                                }
                            }
                            fetched = &mut fetching => {
            for catalogue in fetched.iter() {
            self.check(catalogue);
            }
            }
                        }
        }
    }

    fn submit(&mut self, request: Request, reply: Reply) {
        if let Some(failure) = &self.failure {
            return drop(reply.send(Err(failure.clone())));
        }
        self.last_id += 1;
        self.waiters.insert(self.last_id, reply);
        self.step(request(self.last_id));
    }

    fn step(&mut self, input: Input) {
        let mut outputs = Vec::new();
        self.reader.step(now_ms(), input, &mut outputs);
        for output in outputs {
            match output {
                Output::Link(LinkOutput::Send {
                    volume,
                    node,
                    tag,
                    request,
                }) if self.subject.is_background => {
                    let request = request.in_background();
                    self.links.apply(LinkOutput::Send {
                        volume,
                        node,
                        tag,
                        request,
                    });
                }
                Output::Link(output) => self.links.apply(output),
                Output::Read { id, .. }
                | Output::Mapped { id, .. }
                | Output::Measured { id, .. } => {
                    if let Some(reply) = self.waiters.remove(&id) {
                        drop(reply.send(Ok(output)));
                    }
                }
            }
        }
    }

    /// A member's first views may be older than the leader's, with which the snapshot was opened.
    fn follow(&mut self, view: &ClusterView) {
        if view.revision < self.revision || self.failure.is_some() {
            return;
        }
        self.revision = view.revision;
        let Some(volume) = view
            .volume(self.subject.top.volume)
            .filter(|it| it.state != VolumeState::Deleting)
        else {
            return self.fail(Error::SnapshotDeleted {
                snapshot: self.subject.name.clone(),
            });
        };
        self.newest_version = volume.snapshots.catalogue;
        let mut sources = origin::sources(view, self.subject.top);
        if self.subject.snapshot_version.is_none() {
            // A measurement needs no origin.
            sources.truncate(1);
        }
        self.step(Input::Sources(sources));
    }

    /// The replicas alone do not show a deletion while they are down, or while clones keep the
    /// snapshot's layer.
    fn check(&mut self, catalogue: &Catalogue) {
        let snapshot = self.subject.name.clone();
        match catalogue
            .layer(self.subject.top.layer)
            .filter(|layer| layer.snapshot.is_some())
        {
            None => self.fail(Error::SnapshotDeleted { snapshot }),
            Some(layer) if layer.damaged => self.fail(Error::SnapshotDamaged { snapshot }),
            Some(_) => self.checked_version = catalogue.version,
        }
    }

    /// Ends the requests that their callers have dropped, and those that have waited too long.
    fn review(&mut self, now: u64, running_since: u64) {
        let waited = self.subject.timeout;
        let since = now
            .checked_sub(waited.as_millis() as u64)
            .filter(|since| *since >= running_since);
        let stalled = since
            .map(|since| self.reader.stalled(since))
            .unwrap_or_default();
        let error = Error::SnapshotUnreachable {
            snapshot: self.subject.name.clone(),
            waited,
        };
        self.end_if(&error, |id, reply| {
            reply.is_closed() || stalled.contains(&id)
        });
        proto_frame::runtime::buffer::release_idle();
    }

    fn fail(&mut self, error: Error) {
        self.end_if(&error, |_, _| true);
        self.failure = Some(error);
        self.step(Input::Sources(Vec::new()));
    }

    fn end_if(&mut self, error: &Error, ends: impl Fn(u64, &Reply) -> bool) {
        let ended: Vec<_> = self
            .waiters
            .extract_if(.., |id, reply| ends(*id, reply))
            .collect();
        for (id, reply) in ended {
            drop(reply.send(Err(error.clone())));
            self.step(Input::Cancel { id });
        }
    }
}
