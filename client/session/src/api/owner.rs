//! The thread that owns one open volume. It runs the I/O, the lease and the control requests on a
//! runtime of its own, so the session is closed properly whatever happens to the caller's futures
//! and runtime.

use std::rc::Rc;
use std::time::Duration;

use client_control::control::ControlClient;
use client_engine::crypt::Encryption;
use client_engine::mirror::StopReason;
use client_engine::owner::{CLOSE_TIMEOUT_MS, HostAction, SessionEnd, Want};
use client_engine::volume::{Volume, VolumeCommand};
use proto_cluster::cluster::ClusterView;
use tokio::runtime::{Builder, LocalOptions};
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::task::{JoinSet, spawn_local};
use tokio::time::timeout;

use super::handle::{LocalVolume, Message, OWN_VOLUME, Shared, VolumeHandle};
use super::opening::{self, OpenRequest, Opened, Purpose};
use super::queue::Queue;
use super::{Client, Error};
use crate::session;
use crate::session::driver::{SessionDriver, SessionUser, VolumeSetup};
use crate::session::lease::{self, Lease};

type OpenReply = oneshot::Sender<Result<VolumeHandle, Error>>;

/// Starts the thread and waits until it has opened the session.
pub(super) async fn spawn(client: Client, request: OpenRequest) -> Result<VolumeHandle, Error> {
    let (reply, handle) = oneshot::channel();
    let thread = move || match Builder::new_current_thread()
        .enable_all()
        .build_local(LocalOptions::default())
    {
        Ok(runtime) => runtime.block_on(run(client, request, reply)),
        Err(error) => drop(reply.send(Err(Error::Thread(error.to_string())))),
    };
    std::thread::Builder::new()
        .name("volume".into())
        .spawn(thread)
        .map_err(|error| Error::Thread(error.to_string()))?;
    handle
        .await
        .map_err(|_| Error::Thread("it panicked".into()))?
}

async fn run(client: Client, request: OpenRequest, reply: OpenReply) {
    let control = client.control();
    let name = client.session_name();
    let opened = opening::open(&client, &control, &name, &request, || reply.is_closed()).await;
    let Opened {
        owner,
        session,
        views,
    } = match opened {
        Ok(opened) => opened,
        Err(error) => return drop(reply.send(Err(error))),
    };
    let (driver, setup) = match SessionDriver::new(&control, name, &session, views).await {
        Ok(started) => started,
        Err(error) => {
            // If this fails too, the lease expires.
            let _ = timeout(
                client.config.deadline,
                session::release(&control, session.volume.id, session.epoch, false),
            )
            .await;
            return drop(reply.send(Err(error.into())));
        }
    };
    let VolumeSetup {
        mut config,
        events,
        commands,
    } = setup;
    let lease = driver.lease.clone();
    config.encryption = request.key.map_or(config.encryption, Encryption::Key);
    if request.purpose == Purpose::Raw {
        config.encryption = Encryption::Plain;
    }
    let (ending, ending_receiver) = watch::channel(None);
    let shared = Shared::new(config.device.clone(), ending_receiver);
    let volume = Volume::with_tls(config, events, control.tls().clone());
    let queue = Queue::new(volume.clone());
    spawn_local(Rc::clone(&queue).retry_deferred());
    let running = spawn_local(volume.run(commands));
    let renewing = spawn_local({
        let control = control.clone();
        let lease = lease.clone();
        async move { lease::renew(&control, &owner, || vec![lease.clone()], &Notify::new()).await }
    });
    let (thread, messages) = mpsc::unbounded_channel();
    // If the caller has cancelled the open, this drops the only handle, which closes the volume.
    drop(reply.send(Ok(VolumeHandle {
        shared: shared.clone(),
        thread,
    })));

    let local = LocalVolume {
        shared,
        queue: queue.clone(),
    };
    let mut handles = Handles {
        control: control.clone(),
        lease,
        local,
        messages,
        tasks: JoinSet::new(),
        want: Want::Open,
    };
    OWN_VOLUME.set(Some(handles.local.clone()));
    let end = driver.run(&mut handles).await;
    OWN_VOLUME.take();
    let Handles {
        lease,
        mut tasks,
        messages,
        ..
    } = handles;
    drop(messages);
    // Releasing the session promises that nothing more is sent under it, so wait for the volume to
    // stop.
    let _ = running.await;
    renewing.abort();
    queue.abandon();
    let mut result = outcome(&end, session.volume.name.clone(), queue.has_lost_writes());
    if end.needs_release() {
        let release = session::release(&control, lease.volume, lease.epoch, end.is_clean());
        result = result.and(timeout(client.config.deadline, release).await.map_err(|_| {
            Error::NoQuorum {
                detail: "the data is flushed, but the session could not be released".into(),
            }
        }));
    }
    ending.send_replace(Some(result));
    while tasks.join_next().await.is_some() {}
}

/// The result that the handles report.
fn outcome(end: &SessionEnd, volume: String, has_lost_writes: bool) -> Result<(), Error> {
    match end {
        SessionEnd::Closed { .. } if has_lost_writes => Err(Error::WritesLost),
        SessionEnd::Closed { .. } => Ok(()),
        SessionEnd::CloseTimedOut | SessionEnd::Unresponsive => Err(Error::CloseTimedOut {
            volume,
            waited: Duration::from_millis(CLOSE_TIMEOUT_MS),
        }),
        SessionEnd::Stopped(StopReason::Superseded | StopReason::Fenced { .. }) => {
            Err(Error::Superseded { volume })
        }
        SessionEnd::Stopped(reason) => Err(Error::Stopped {
            volume,
            reason: reason.to_string(),
        }),
        SessionEnd::Panicked => Err(Error::Thread("it panicked".into())),
    }
}

/// The thread's side of the handles.
struct Handles {
    control: ControlClient,
    lease: Lease,
    local: LocalVolume,
    messages: mpsc::UnboundedReceiver<Message>,
    /// Tasks that handles have started, such as those of [`VolumeHandle::run_local`].
    tasks: JoinSet<()>,
    want: Want,
}

impl SessionUser for Handles {
    fn want(&mut self, _: &ClusterView) -> Want {
        self.want
    }

    /// Passes on the handles' requests until they close the volume.
    async fn changed(&mut self) {
        if self.want == Want::Nothing {
            return std::future::pending().await;
        }
        loop {
            tokio::select! {
                biased;
                Some(_) = self.tasks.join_next() => {}
                message = self.messages.recv() => match message {
                    Some(Message::Submit(submission)) => self.local.queue.start(submission),
                    Some(Message::Run(task)) => drop(self.tasks.spawn_local(task(self.local.clone()))),
                    Some(Message::SetIncomplete(incomplete, reply)) => {
                        let control = self.control.clone();
                        let volume = self.lease.volume;
                        let epoch = self.lease.epoch;
                        self.tasks.spawn_local(async move {
                            let done = control.set_incomplete(volume, Some(epoch), incomplete).await;
                            drop(reply.send(done.map(drop).map_err(Error::from)));
                        });
                    }
                    Some(Message::Close) | None => break,
                },
            }
        }
        self.want = Want::Nothing;
    }

    /// The volume is never exported here, so no other action arises.
    fn apply(&mut self, action: HostAction) {
        if action == HostAction::Close {
            self.local.queue.close();
            let _ = self.lease.commands.send(VolumeCommand::Close);
        }
    }
}
