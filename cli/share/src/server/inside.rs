//! The thread that has a server's own network, mounts and host name. It starts nfsd and the relay.
//!
//! The namespaces end with the thread. The kernel then stops nfsd and unmounts the volume, even if
//! the agent was killed.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use cli_host::Outcome;
use cli_host::disk::Disk;
use client_gateway::gateway::shares::Order;
use proto_cluster::cluster::ServedShare;
use tokio::net::TcpSocket;
use tokio::runtime::Handle;
use tokio::sync::{oneshot, watch};

use super::files::{BASE, Files, Mounted};
use super::groups::Groups;
use super::nfsd::{self, Nfsd};
use super::{Server, upkeep};
use crate::process::RelayProcess;
use crate::relay::ledger::Store;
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
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    let runtime = runtime.cannot("start the server's thread")?;
    let mut nfsd;
    let mut relay = {
        let _context = runtime.enter();
        start_relay(order, &socket).cannot("start the NFS relay")?
    };
    let has_ledger = runtime.block_on(async {
        tokio::select! {
            biased;
            () = server.stopped() => Ok(false),
            opened = relay.await_ledger() => opened.map(|()| true),
        }
    });
    if !has_ledger? {
        return Ok(());
    }
    nfsd = mounted.with_reserve_freed(|| Nfsd::start(order))?;
    let groups = order.options.manage_gids.then(Groups::open).transpose()?;
    let serve_groups = async {
        match &groups {
            Some(groups) => groups.serve(host).await.cannot("tell nfsd a user's groups"),
            None => std::future::pending().await,
        }
    };
    let io_error_ms = server.io_error_ms.load(Ordering::Relaxed);
    let ended = runtime.block_on(async {
        // The relay keeps the socket open.
        let listener = socket.listen(BACKLOG);
        drop(listener.cannot(&format!("listen on {}", order.listen))?);
        tokio::select! {
            biased;
            ended = relay.run(server, nfsd::ADDRESS) => ended,
            () = server.stopped() => Ok(()),
            ended = upkeep::run(server, disk, &mut nfsd, usage) => ended,
            ended = serve_groups => ended,
        }
    });
    drop(relay);
    server.stop.send_replace(true);
    if server.io_error_ms.load(Ordering::Relaxed) != io_error_ms {
        mounted.abort();
    }
    ended
}

fn start_relay(order: &Order, socket: &TcpSocket) -> io::Result<RelayProcess> {
    let files: Arc<dyn Store> = Arc::new(Files::open(nfsd::fsid(order.volume))?);
    let root = format!("{BASE}/relay");
    std::fs::create_dir(&root)?;
    RelayProcess::start(&root, socket, &files)
}
