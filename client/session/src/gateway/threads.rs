//! The threads that run volumes. A volume's links, state machine and hosts' connections share one
//! thread, so a small request crosses no threads between the host's socket and the replicas'
//! sockets.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread;

use proto_base::id::VolumeId;
use proto_cluster::cluster::{ClusterView, Protocol, VolumeInfo};
use tokio::runtime::LocalOptions;
use tokio::sync::mpsc;

/// Spawns a task on the thread that runs it.
type Job = Box<dyn FnOnce() + Send>;

/// The volume threads. They exit when this is dropped.
pub struct Threads {
    senders: Vec<mpsc::UnboundedSender<Job>>,
    next: AtomicUsize,
    /// The turns of the NVMe volumes, whose controllers stay on one thread across volume sessions.
    homes: Mutex<BTreeMap<VolumeId, usize>>,
}

impl Threads {
    pub fn start(threads: Option<usize>) -> io::Result<Self> {
        let count = proto_frame::runtime::workers::configure(threads);
        let senders = (0..count)
            .map(|i| {
                let (sender, jobs) = mpsc::unbounded_channel();
                let (started, start) = std::sync::mpsc::channel();
                thread::Builder::new()
                    .name(format!("volumes-{i}"))
                    .spawn(move || run(jobs, &started))?;
                start.recv().map_err(io::Error::other)??;
                Ok(sender)
            })
            .collect::<io::Result<_>>()?;
        Ok(Self {
            senders,
            next: AtomicUsize::new(0),
            homes: Mutex::default(),
        })
    }

    /// Runs the task of an open volume on the next thread, in round-robin order. A volume with a
    /// partner shares the thread of its front instead, and an NVMe volume that of its controllers.
    pub fn spawn_volume<F: Future + 'static>(
        &self,
        volume: &VolumeInfo,
        task: impl FnOnce() -> F + Send + 'static,
    ) {
        if volume.protocol() == Protocol::Nvme {
            self.spawn_at_home(volume.id, task);
        } else if volume.partner().is_some() {
            self.spawn(volume.id, task);
        } else {
            self.spawn_on(self.next.fetch_add(1, Ordering::Relaxed), task);
        }
    }

    /// Runs a task on the thread that this volume's id selects.
    pub(super) fn spawn<F: Future + 'static>(
        &self,
        volume: VolumeId,
        task: impl FnOnce() -> F + Send + 'static,
    ) {
        self.spawn_on(volume.0.as_bytes()[0].into(), task);
    }

    /// Runs a task on the thread of this volume's earlier tasks. The first task takes the next
    /// thread.
    pub fn spawn_at_home<F: Future + 'static>(
        &self,
        volume: VolumeId,
        task: impl FnOnce() -> F + Send + 'static,
    ) {
        let turn = *self
            .homes()
            .entry(volume)
            .or_insert_with(|| self.next.fetch_add(1, Ordering::Relaxed));
        self.spawn_on(turn, task);
    }

    /// Forgets the home threads of the volumes that no longer exist.
    pub fn forget_deleted(&self, view: &ClusterView) {
        let mut homes = self.homes();
        if !homes.is_empty() {
            let existing: BTreeSet<_> = view.volumes.iter().map(|volume| volume.id).collect();
            homes.retain(|volume, _| existing.contains(volume));
        }
    }

    fn homes(&self) -> MutexGuard<'_, BTreeMap<VolumeId, usize>> {
        self.homes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn spawn_on<F: Future + 'static>(
        &self,
        turn: usize,
        task: impl FnOnce() -> F + Send + 'static,
    ) {
        let job = Box::new(|| drop(tokio::task::spawn_local(task())));
        assert!(
            self.senders[turn % self.senders.len()].send(job).is_ok(),
            "volume threads run as long as the gateway"
        );
    }
}

/// A thread's main function. Reports through `started` whether its runtime could be built.
fn run(mut jobs: mpsc::UnboundedReceiver<Job>, started: &std::sync::mpsc::Sender<io::Result<()>>) {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build_local(LocalOptions::default());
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
