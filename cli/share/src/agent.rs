//! The link to the gateway, and the task that drives each share's [`Keeper`].

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use cli_host::root::Root;
use client_block::clock::now_ms;
use client_gateway::gateway::shares::{Connection, Order, ShareReport};
use futures::future::{BoxFuture, Fuse, FutureExt};
use proto_base::id::VolumeId;
use proto_cluster::cluster::{Reason, ReasonCode};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use crate::decide::{Action, Keeper};
use crate::server::{self, Server};
use crate::{host, reason};

const RECONNECT_DELAY: Duration = Duration::from_millis(500);
/// Interval between reports while nothing changes, and between looks at a lease.
const BEAT: Duration = Duration::from_secs(1);
/// Interval between checks of a host that runs no server for a share.
const HOST_CHECK_MS: u64 = 5_000;

type Reports = watch::Sender<BTreeMap<VolumeId, ShareReport>>;

/// One share's entry in the reports.
#[derive(Clone)]
pub struct Reporter {
    volume: VolumeId,
    reports: Reports,
}

impl Reporter {
    pub fn edit(&self, edit: impl FnOnce(&mut ShareReport)) {
        self.reports.send_if_modified(|reports| {
            let report = reports.entry(self.volume).or_default();
            let before = report.clone();
            report.volume = self.volume;
            edit(report);
            *report != before
        });
    }
}

struct Task {
    /// `None` once the share is no longer this gateway's. The task then stops its server and ends.
    orders: Option<watch::Sender<Order>>,
    handle: JoinHandle<()>,
}

struct Agent {
    root: Root,
    reports: Reports,
    tasks: BTreeMap<VolumeId, Task>,
}

/// Serves the shares of the gateway whose state directory is `dir`, until `stop` completes. `root`
/// has the host's `modprobe`.
pub fn run(dir: PathBuf, root: Root, stop: BoxFuture<'static, ()>) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let mut agent = Agent {
            root,
            reports: Reports::default(),
            tasks: BTreeMap::new(),
        };
        tokio::select! {
            () = agent.follow_gateway(&dir) => {}
            () = stop => {}
        }
        agent.apply(&[]);
        for task in agent.tasks.into_values() {
            let _ = task.handle.await;
        }
    })
}

impl Agent {
    async fn follow_gateway(&mut self, dir: &Path) {
        let mut last_error = None;
        loop {
            if let Err(error) = self.converse(dir).await
                && last_error.replace(error.kind()) != Some(error.kind())
            {
                tracing::info!(dir = %dir.display(), %error, "waiting for the gateway");
            }
            self.apply(&[]);
            sleep(RECONNECT_DELAY).await;
        }
    }

    async fn converse(&mut self, dir: &Path) -> io::Result<()> {
        let (mut connection, mut sender) = Connection::open(dir).await?;
        let (received, mut orders) = watch::channel(Vec::new());
        let mut reports = self.reports.subscribe();
        let receive = async {
            loop {
                received.send_replace(connection.receive().await?);
            }
        };
        let send = async {
            loop {
                let current: Vec<_> = reports.borrow_and_update().values().cloned().collect();
                sender.send(&current).await?;
                tokio::select! {
                    _ = reports.changed() => {}
                    () = sleep(BEAT), if !current.is_empty() => {}
                }
            }
        };
        let apply = async {
            loop {
                self.apply(&orders.borrow_and_update());
                // A share that has returned waits for the end of its earlier task.
                let _ = timeout(BEAT, orders.changed()).await;
            }
        };
        tokio::select! {
            ended = receive => ended,
            ended = send => ended,
            ended = apply => ended,
        }
    }

    fn apply(&mut self, orders: &[Order]) {
        let orders: BTreeMap<_, _> = orders.iter().map(|it| (it.volume, it)).collect();
        self.tasks.retain(|volume, task| {
            if let Some(sender) = task.orders.take_if(|_| !orders.contains_key(volume)) {
                sender.send_modify(|order| order.grant = None);
            }
            !task.handle.is_finished()
        });
        for (volume, order) in orders {
            let task = self.tasks.entry(volume).or_insert_with(|| {
                let (sender, orders) = watch::channel(order.clone());
                let reporter = Reporter {
                    volume,
                    reports: self.reports.clone(),
                };
                Task {
                    orders: Some(sender),
                    handle: tokio::spawn(keep(self.root, orders, reporter)),
                }
            });
            if let Some(sender) = &task.orders {
                sender.send_if_modified(|known| std::mem::replace(known, order.clone()) != *known);
            }
        }
    }
}

/// Runs one share's servers until its orders end.
async fn keep(root: Root, mut orders: watch::Receiver<Order>, reporter: Reporter) {
    let mut keeper = Keeper::default();
    let mut running = Box::pin(Fuse::terminated());
    let mut stop = watch::Sender::new(false);
    let io_error_ms = Arc::default();
    let mut host_fault = None;
    let mut check_at_ms = 0;
    reporter.edit(|_| {});
    while orders.has_changed().is_ok() || !keeper.is_idle() {
        if keeper.is_idle() && now_ms() >= check_at_ms {
            let order = orders.borrow().clone();
            let checked = host::check(root, &order).await;
            host_fault = checked
                .err()
                .map(|it| reason(ReasonCode::ShareHostUnready, it));
            check_at_ms = now_ms() + HOST_CHECK_MS;
        }
        let order = orders.borrow_and_update().clone();
        let share = order.name.clone();
        let is_granted = order.grant.is_some();
        match keeper.step(now_ms(), &order, host_fault.is_none()) {
            Some(Action::Start) => {
                stop = watch::Sender::new(false);
                let server = Server {
                    root,
                    order,
                    orders: orders.clone(),
                    stop: stop.clone(),
                    reporter: reporter.clone(),
                    probe_source: Default::default(),
                    relay: Default::default(),
                    io_error_ms: Arc::clone(&io_error_ms),
                };
                running.set(server::run(Arc::new(server)).fuse());
            }
            Some(Action::Stop) => drop(stop.send_replace(true)),
            None => {}
        }
        if !keeper.is_idle() && *stop.borrow() && keeper.on_stopping(now_ms()) {
            let stuck = Reason::new(
                ReasonCode::ShareHostUnready,
                "its last NFS server has not stopped",
            );
            host_fault = Some(stuck.with_next("see `dmesg` on that host, which may need a reboot"));
        }
        reporter.edit(|report| {
            if !is_granted && !keeper.keeps_failing() {
                report.fault = None;
            }
            let repeated = report.fault.clone().filter(|_| keeper.keeps_failing());
            let repeated = repeated.map(|fault| Reason {
                code: ReasonCode::ShareHostUnready,
                ..fault
            });
            report.host_fault = host_fault.clone().or(repeated);
        });
        tokio::select! {
            biased;
            Ok(()) = orders.changed() => {}
            ended = &mut running => {
                let (blame, failure) = ended.err().map(|it: server::Fault| (it.blame, it.failure)).unzip();
                if keeper.on_ended(now_ms(), blame) && let Some(failure) = failure {
                    tracing::warn!(share, "the share's server has failed: {failure}");
                    let fault = reason(ReasonCode::ShareNotServed, failure);
                    reporter.edit(|report| report.fault = Some(fault));
                } else {
                    tracing::info!(share, "the share's server has stopped");
                }
            }
            () = sleep(BEAT) => {}
        }
    }
    reporter
        .reports
        .send_modify(|reports| drop(reports.remove(&reporter.volume)));
}
