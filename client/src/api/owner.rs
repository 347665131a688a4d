//! The thread that owns one open volume. It runs the I/O, the lease and the control requests on a runtime of its own,
//! so the session is closed properly whatever happens to the caller's futures and runtime.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use proto::cluster::OpenedSession;
use tokio::runtime::{Builder, LocalOptions};
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::task::{JoinSet, spawn_local};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::admission::{self, Admission, Facts};
use super::handle::{LocalVolume, Message, Shared, VolumeHandle};
use super::queue::Queue;
use super::{Client, Error};
use crate::control::{ControlClient, ViewReceiver};
use crate::crypt::{Encryption, VolumeKey};
use crate::gateway::lease::{self, Lease};
use crate::gateway::session::{self, MetadataFollower};
use crate::mirror::StopReason;
use crate::volume::{Volume, VolumeCommand, VolumeEvent};

/// Time in which every live owner and gateway reaches the leader: three renewal periods and a margin.
const ADMISSION_WAIT: Duration = Duration::from_millis(3_500);
/// Interval between status reads during that time.
const ADMISSION_POLL: Duration = Duration::from_millis(250);
/// Deadline for a clean close. After it, the next session has to reconcile the volume.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(20);

type OpenReply = oneshot::Sender<Result<VolumeHandle, Error>>;

/// Starts the thread and waits until it has opened the session.
pub(super) async fn spawn(client: Client, name: &str, key: Option<Arc<VolumeKey>>) -> Result<VolumeHandle, Error> {
    let (reply, handle) = oneshot::channel();
    let name = name.to_owned();
    let thread = move || match Builder::new_current_thread().enable_all().build_local(LocalOptions::default()) {
        Ok(runtime) => runtime.block_on(run(client, name, key, reply)),
        Err(error) => drop(reply.send(Err(Error::Thread(error.to_string())))),
    };
    std::thread::Builder::new()
        .name("volume".into())
        .spawn(thread)
        .map_err(|error| Error::Thread(error.to_string()))?;
    handle.await.map_err(|_| Error::Thread("it panicked".into()))?
}

async fn run(client: Client, name: String, key: Option<Arc<VolumeKey>>, reply: OpenReply) {
    // A control client's connections run on the runtime that made them, so this thread needs its own.
    let control = ControlClient::new(client.config.clone());
    let (gateway, opened, views) = match open(&client, &control, &name, key.as_deref(), &reply).await {
        Ok(session) => session,
        Err(error) => return drop(reply.send(Err(error))),
    };
    let (event_sender, events) = mpsc::unbounded_channel();
    let (commands, command_receiver) = mpsc::unbounded_channel();
    let lease = Lease::new(opened.volume.id, opened.epoch, commands);
    let owner_name = format!("client-{}", std::process::id());
    let mut config = session::volume_config(owner_name, &views.borrow(), &opened, &lease.until, &lease.status);
    config.encryption = key.map_or(config.encryption, Encryption::Key);
    let (ending, ending_receiver) = watch::channel(None);
    let shared = Shared::new(config.device.clone(), ending_receiver);
    let volume = Volume::with_tls(config, event_sender, control.tls().clone());
    let queue = Queue::new(volume.clone());
    spawn_local(Rc::clone(&queue).retry_deferred());
    let running = spawn_local(volume.run(command_receiver));
    let renewing = spawn_local({
        let (control, lease) = (control.clone(), lease.clone());
        async move { lease::renew(&control, &gateway, || vec![lease.clone()], &Notify::new()).await }
    });
    let (thread, messages) = mpsc::unbounded_channel();
    // If the caller has cancelled the open, this drops the only handle, which closes the volume.
    drop(reply.send(Ok(VolumeHandle { shared: shared.clone(), thread })));

    let local = LocalVolume { shared, queue: queue.clone() };
    let mut owner = Owner { control, opened, lease, local, tasks: JoinSet::new() };
    let end = owner.serve(messages, events, views).await;
    // Releasing the session promises that nothing more is sent under it, so stop the volume first.
    let _ = owner.lease.commands.send(VolumeCommand::Supersede);
    let _ = running.await;
    renewing.abort();
    queue.abandon();
    ending.send_replace(Some(owner.finish(end, client.config.deadline).await));
    while owner.tasks.join_next().await.is_some() {}
}

/// Opens the session. Returns the gateway whose name it uses, the session, and a watch on the metadata.
async fn open(
    client: &Client,
    control: &ControlClient,
    name: &str,
    key: Option<&VolumeKey>,
    reply: &OpenReply,
) -> Result<(String, OpenedSession, ViewReceiver), Error> {
    let mut status = client.status(control).await?;
    let wait_until = Instant::now() + ADMISSION_WAIT;
    let (volume, gateway) = loop {
        let volume = status.view.volume_named(name).ok_or_else(|| Error::UnknownVolume { volume: name.into() })?;
        match key.map(VolumeKey::id) {
            id if id == volume.options.encryption.key_id => {}
            Some(_) => return Err(Error::KeyMismatch { volume: name.into() }),
            None => return Err(Error::Locked { volume: name.into() }),
        }
        if let Admission::Open(gateway) =
            admission::decide(Facts::gather(&status, volume), Instant::now() >= wait_until)?
        {
            break (volume.id, gateway);
        }
        sleep(ADMISSION_POLL).await;
        status = client.status(control).await?;
    };
    let views = control.watch().await?;
    if reply.is_closed() {
        // Opening now could supersede the caller's next attempt.
        return Err(Error::Closed);
    }
    let opened = session::open(control, volume, &gateway).await?;
    Ok((gateway, opened, views))
}

enum End {
    Closed { clean: bool },
    CloseTimedOut,
    Stopped(StopReason),
    Panicked,
}

struct Owner {
    control: ControlClient,
    opened: OpenedSession,
    lease: Lease,
    local: LocalVolume,
    /// Tasks of [`VolumeHandle::run_local`].
    tasks: JoinSet<()>,
}

impl Owner {
    /// Passes requests to the volume and its proposals to the cluster, until the session ends.
    async fn serve(
        &mut self,
        mut messages: mpsc::UnboundedReceiver<Message>,
        mut events: mpsc::UnboundedReceiver<VolumeEvent>,
        mut views: ViewReceiver,
    ) -> End {
        let commands = &self.lease.commands;
        let mut follower = MetadataFollower::new(&self.lease);
        follower.apply(&self.control, &views.borrow_and_update());
        let mut close_by = None;
        loop {
            tokio::select! {
                biased;
                Some(event) = events.recv() => match event {
                    VolumeEvent::ProposeSet { mirror, version, members, awaited } => {
                        session::propose_set(&self.control, &self.opened, mirror, version, members, awaited, commands);
                    }
                    VolumeEvent::ProposeRedefinition { mirror, version, members, step } => {
                        let step = session::Proposal::Redefinition(step);
                        session::propose(&self.control, &self.opened, mirror, version, members, step, commands);
                    }
                    VolumeEvent::Closed { clean } => return End::Closed { clean },
                    VolumeEvent::Stopped(reason) => return End::Stopped(reason),
                },
                // The volume's task ends without an event only if it panics.
                () = commands.closed() => return End::Panicked,
                () = views.changed() => follower.apply(&self.control, &views.borrow_and_update()),
                () = async { sleep_until(close_by.expect("checked below")).await }, if close_by.is_some() => {
                    return End::CloseTimedOut;
                }
                Some(_) = self.tasks.join_next() => {}
                message = messages.recv(), if close_by.is_none() => match message {
                    Some(Message::Submit(submission)) => self.local.queue.start(submission),
                    Some(Message::Run(task)) => drop(self.tasks.spawn_local(task(self.local.clone()))),
                    Some(Message::Close) | None => {
                        self.local.queue.close();
                        let _ = commands.send(VolumeCommand::Close);
                        close_by = Some(Instant::now() + CLOSE_TIMEOUT);
                    }
                },
            }
        }
    }

    /// Releases the session if it is still ours, and returns the result that the handles report.
    async fn finish(&self, end: End, deadline: Duration) -> Result<(), Error> {
        let volume = self.opened.volume.name.clone();
        let clean = matches!(end, End::Closed { clean: true });
        let result = match end {
            End::Stopped(StopReason::Superseded | StopReason::Fenced { .. }) => {
                return Err(Error::Superseded { volume });
            }
            End::Stopped(reason) => Err(Error::Stopped { volume, reason: reason.to_string() }),
            End::Panicked => Err(Error::Thread("it panicked".into())),
            End::CloseTimedOut => Err(Error::CloseTimedOut { volume, waited: CLOSE_TIMEOUT }),
            End::Closed { .. } if self.local.queue.has_lost_writes() => Err(Error::WritesLost),
            End::Closed { .. } => Ok(()),
        };
        let released = timeout(deadline, session::release(&self.control, self.lease.volume, self.lease.epoch, clean));
        let released = released.await.map_err(|_| Error::NoQuorum {
            detail: "the data is flushed, but the session could not be released".into(),
        });
        result.and(released)
    }
}
