//! The threads that run volumes. A volume's links, state machine and iSCSI connections share one thread, so a request
//! crosses no threads between the initiator's socket and the replicas' sockets.

mod unit;

use std::io;
use std::rc::Rc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use proto::tls::Tls;
use tokio::runtime::LocalOptions;
use tokio::sync::{mpsc, oneshot};

pub(super) use self::unit::UnitLink;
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

/// The volume threads. They exit when this is dropped.
pub(super) struct Threads {
    senders: Vec<mpsc::UnboundedSender<Open>>,
    next: AtomicUsize,
}

impl Threads {
    pub(super) fn start(threads: Option<usize>) -> io::Result<Self> {
        let available = thread::available_parallelism().map_or(1, usize::from);
        let count = threads.unwrap_or(available.min(4)).max(1);
        let senders = (0..count)
            .map(|i| {
                let (sender, opens) = mpsc::unbounded_channel();
                let (started, start) = std::sync::mpsc::channel();
                thread::Builder::new().name(format!("volumes-{i}")).spawn(move || run(opens, &started))?;
                start.recv().map_err(io::Error::other)??;
                Ok(sender)
            })
            .collect::<io::Result<_>>()?;
        Ok(Self { senders, next: AtomicUsize::new(0) })
    }

    /// Opens a volume on the next thread, in round-robin order.
    pub(super) fn open(&self, open: Open) {
        let turn = self.next.fetch_add(1, Ordering::Relaxed) % self.senders.len();
        assert!(self.senders[turn].send(open).is_ok(), "volume threads run as long as the gateway");
    }
}

/// A thread's main function. Reports through `started` whether its runtime could be built.
fn run(mut opens: mpsc::UnboundedReceiver<Open>, started: &std::sync::mpsc::Sender<io::Result<()>>) {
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
        while let Some(open) = opens.recv().await {
            tokio::task::spawn_local(serve(open));
        }
    });
}

async fn serve(open: Open) {
    let Open {
        config,
        tls,
        iqn,
        unit,
        events,
        commands,
        mut logins,
        mut close,
        commander,
        mut watchers,
        mut expulsions,
    } = open;
    let volume = Volume::with_tls(config, events, tls);
    let target = Target::of_unit(iqn, unit.start(volume.clone()));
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
