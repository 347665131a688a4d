//! The thread that has a server's own network, mounts and host name. It runs the relay.
//!
//! The namespaces end with the thread. The kernel then stops nfsd and unmounts the volume, even if
//! the agent was killed.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use cli_host::Outcome;
use cli_host::disk::Disk;
use proto_cluster::cluster::ServedShare;
use tokio::net::TcpSocket;
use tokio::runtime::Handle;
use tokio::sync::{oneshot, watch};
use tokio::task::LocalSet;

use super::files::{Files, Mounted};
use super::groups::Groups;
use super::nfsd::{self, Nfsd};
use super::{Server, upkeep};
use crate::relay::Relay;
use crate::relay::ledger::Ledger;
use crate::{Attempt, sys};

const BACKLOG: u32 = 256;

/// It is set once the relay listens.
pub type Usage = watch::Sender<Option<ServedShare>>;

/// `socket` belongs to the host's network. The result arrives once the volume is unmounted.
pub fn spawn(
    server: Arc<Server>,
    disk: Disk,
    socket: TcpSocket,
    usage: Usage,
) -> Outcome<oneshot::Receiver<Outcome>> {
    let (done, ended) = oneshot::channel();
    let thread = std::thread::Builder::new().name("share".into());
    let host = Handle::current();
    let spawned = thread.spawn(move || drop(done.send(run(&server, &disk, socket, &usage, &host))));
    spawned.map(|_| ended).cannot("start a thread")
}

/// The variables end in reverse order: the clients are cut off, nfsd stops, and the volume is
/// unmounted.
fn run(server: &Server, disk: &Disk, socket: TcpSocket, usage: &Usage, host: &Handle) -> Outcome {
    let order = &server.order;
    sys::enter_new_namespaces().cannot("create the server's namespaces")?;
    let mounted = Mounted::new(disk, order.volume)?;
    let files = Files::open(nfsd::fsid(order.volume));
    let ledger = files
        .and_then(|files| Ledger::open(Box::new(files)))
        .cannot("read the record of recent changes")?;
    let mut nfsd = mounted.with_reserve_freed(|| Nfsd::start(order))?;
    let groups = order.options.manage_gids.then(Groups::open).transpose()?;
    let serve_groups = async {
        match &groups {
            Some(groups) => groups.serve(host).await.cannot("tell nfsd a user's groups"),
            None => std::future::pending().await,
        }
    };
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    let runtime = runtime.cannot("start the relay")?;
    let io_error_ms = server.io_error_ms.load(Ordering::Relaxed);
    let tasks = LocalSet::new();
    let ended = tasks.block_on(&runtime, async {
        let listener = socket
            .listen(BACKLOG)
            .cannot(&format!("listen on {}", order.listen))?;
        let relay = Relay::new(
            nfsd::ADDRESS,
            order.clone(),
            server.orders.clone(),
            ledger,
            server.io_error_ms.clone(),
        );
        tokio::select! {
            biased;
            () = server.stopped() => Ok(()),
            failure = relay.run(listener, &server.probe_source) => Err(failure),
            ended = upkeep::run(server, disk, &relay, &mut nfsd, usage) => ended,
            ended = serve_groups => ended,
        }
    });
    drop(tasks);
    server.stop.send_replace(true);
    if server.io_error_ms.load(Ordering::Relaxed) != io_error_ms {
        mounted.abort();
    }
    ended
}
