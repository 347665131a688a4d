//! The threads that run volumes. A volume's links, state machine and iSCSI connections share one thread, so a request
//! crosses no threads between the initiator's socket and the replicas' sockets.

mod unit;

use std::io;
use std::rc::Rc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use proto::cluster::VolumeInfo;
use proto::id::VolumeId;
use proto::tls::Tls;
use tokio::runtime::LocalOptions;
use tokio::sync::{mpsc, oneshot};

pub(super) use self::unit::UnitLink;
use super::door::Doorway;
use crate::iscsi::server::LoggedIn;
use crate::iscsi::target::{SessionStatus, Target};
use crate::volume::{Volume, VolumeCommand, VolumeConfig, VolumeEvent};

/// How long a closing volume waits for iSCSI commands that have started.
const TARGET_CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// A volume to be opened on a thread.
pub(super) struct Open {
    pub config: VolumeConfig,
    pub tls: Tls,
    pub iqn: String,
    pub unit: UnitLink,
    pub doorway: Doorway,
    /// The volume has a front, and shares its thread.
    pub has_front: bool,
    pub events: mpsc::UnboundedSender<VolumeEvent>,
    pub commands: mpsc::UnboundedReceiver<VolumeCommand>,
    pub logins: mpsc::UnboundedReceiver<LoggedIn>,
    /// Ends the target's sessions gracefully, then closes the volume.
    pub close: oneshot::Receiver<()>,
    pub commander: mpsc::UnboundedSender<VolumeCommand>,
    /// Requests for the list of logged-in initiators.
    pub watchers: mpsc::UnboundedReceiver<oneshot::Sender<Vec<SessionStatus>>>,
    /// Requests to drop all iSCSI connections.
    pub expulsions: mpsc::UnboundedReceiver<()>,
}

/// Spawns a task on the thread that runs it.
type Job = Box<dyn FnOnce() + Send>;

/// The volume threads. They exit when this is dropped.
pub(super) struct Threads {
    senders: Vec<mpsc::UnboundedSender<Job>>,
    next: AtomicUsize,
}

impl Threads {
    pub(super) fn start(threads: Option<usize>) -> io::Result<Self> {
        let available = thread::available_parallelism().map_or(1, usize::from);
        let count = threads.unwrap_or(available.min(4)).max(1);
        let senders = (0..count)
            .map(|i| {
                let (sender, jobs) = mpsc::unbounded_channel();
                let (started, start) = std::sync::mpsc::channel();
                thread::Builder::new().name(format!("volumes-{i}")).spawn(move || run(jobs, &started))?;
                start.recv().map_err(io::Error::other)??;
                Ok(sender)
            })
            .collect::<io::Result<_>>()?;
        Ok(Self { senders, next: AtomicUsize::new(0) })
    }

    /// Opens a volume on the next thread, in round-robin order.
    pub(super) fn open(&self, open: Open) {
        match open.has_front {
            true => self.spawn(open.config.volume, || serve(open)),
            false => self.spawn_on(self.next.fetch_add(1, Ordering::Relaxed), || serve(open)),
        }
    }

    /// Runs the task of an open volume on the next thread, in round-robin order. A volume with a partner shares the thread
    /// of its front instead.
    pub(super) fn spawn_volume<F: Future + 'static>(
        &self,
        volume: &VolumeInfo,
        task: impl FnOnce() -> F + Send + 'static,
    ) {
        if volume.partner().is_some() {
            self.spawn(volume.id, task);
        } else {
            self.spawn_on(self.next.fetch_add(1, Ordering::Relaxed), task);
        }
    }

    /// Runs a task on the thread that this volume's id selects.
    pub(super) fn spawn<F: Future + 'static>(&self, volume: VolumeId, task: impl FnOnce() -> F + Send + 'static) {
        self.spawn_on(volume.0.as_bytes()[0].into(), task);
    }

    fn spawn_on<F: Future + 'static>(&self, turn: usize, task: impl FnOnce() -> F + Send + 'static) {
        let job = Box::new(|| drop(tokio::task::spawn_local(task())));
        assert!(self.senders[turn % self.senders.len()].send(job).is_ok(), "volume threads run as long as the gateway");
    }
}

/// A thread's main function. Reports through `started` whether its runtime could be built.
fn run(mut jobs: mpsc::UnboundedReceiver<Job>, started: &std::sync::mpsc::Sender<io::Result<()>>) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build_local(LocalOptions::default());
    let runtime = match runtime {
        Ok(runtime) => runtime,
        Err(error) => {
            // The starting thread reports the error.
            let _ = started.send(Err(error));
            return;
        }
    };
    let _ = started.send(Ok(()));
    runtime.block_on(async {
        while let Some(job) = jobs.recv().await {
            job();
        }
    });
}

async fn serve(open: Open) {
    let Open {
        config,
        tls,
        iqn,
        unit,
        doorway,
        has_front: _,
        events,
        commands,
        mut logins,
        mut close,
        commander,
        mut watchers,
        mut expulsions,
    } = open;
    let volume = Volume::with_tls(config, events, tls);
    let target = Target::of_unit(iqn, crate::scsi::LogicalUnit::of_export(unit.start(volume.clone())));
    doorway.start(target.clone());
    let mut running = tokio::task::spawn_local(Rc::clone(&volume).run(commands));
    let mut closing = false;
    loop {
        tokio::select! {
            _ = &mut running => return,
            Some(login) = logins.recv() => {
                tokio::task::spawn_local(target.clone().serve(login));
            }
            Some(watcher) = watchers.recv() => {
                // The requester may have gone.
                let _ = watcher.send(target.sessions());
            }
            Some(()) = expulsions.recv() => target.expel(),
            _ = &mut close, if !closing => {
                closing = true;
                let (target, commander) = (target.clone(), commander.clone());
                tokio::task::spawn_local(async move {
                    target.close(TARGET_CLOSE_TIMEOUT).await;
                    let _ = commander.send(VolumeCommand::Close);
                });
            }
        }
    }
}
