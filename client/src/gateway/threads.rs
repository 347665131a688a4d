//! The threads that run volumes. A volume's links, state machine and hosts' connections share one thread, so a request
//! crosses no threads between the host's socket and the replicas' sockets.

use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

use proto::cluster::VolumeInfo;
use proto::id::VolumeId;
use tokio::runtime::LocalOptions;
use tokio::sync::mpsc;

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
