//! The agent's side: it starts the relay, passes the orders on, and checks the reports.

use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use cli_host::{Failure, Outcome};
use client_gateway::gateway::shares::{Connection, Sender};
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};
use tokio::net::TcpSocket;

use super::{DESCRIPTORS, FLAG, Instruction, RelayReport, store};
use crate::relay::MAX_CONNECTIONS;
use crate::relay::ledger::Store;
use crate::server::Server;
use crate::{Attempt, sys};

/// The relay gets no other variables.
const VARIABLES: [&str; 5] = [
    "LD_LIBRARY_PATH",
    "MD99_LOG",
    "MD99_LOG_FORMAT",
    "NO_COLOR",
    "RUST_BACKTRACE",
];
/// The rest of a failure's cause is dropped.
const MAX_CAUSE_CHARS: usize = 300;

/// Dropping it kills the relay, which closes the clients' connections (F4).
pub struct RelayProcess {
    child: Child,
    connection: Connection,
    sender: Sender,
}

impl RelayProcess {
    /// Starts a relay in this thread's namespaces, which ends with this thread. `root` is an empty
    /// directory. The runtime's blocking threads serve the store until the relay ends.
    pub fn start(root: &str, clients: &TcpSocket, files: &Arc<dyn Store>) -> io::Result<Self> {
        let (own, input) = UnixStream::pair()?;
        let mut channels = Vec::new();
        for _ in 0..store::CHANNELS {
            let (near, far) = UnixStream::pair()?;
            let files = files.clone();
            tokio::task::spawn_blocking(move || store::serve(&*files, &near));
            channels.push(far);
        }
        send_descriptors(&own, clients, &channels)?;
        own.set_nonblocking(true)?;
        let (connection, sender) = Connection::of(own.try_into()?);
        // This is the agent's own program, even after an upgrade. Its arguments configure the log.
        let mut command = Command::new("/proc/self/exe");
        let mut arguments = std::env::args_os();
        command.arg0(arguments.next().unwrap_or_default());
        command.args(arguments).arg(FLAG).env_clear();
        command.envs(std::env::vars_os().filter(|(name, _)| VARIABLES.iter().any(|it| name == it)));
        command.stdin(OwnedFd::from(input)).stdout(Stdio::null());
        // A terminal's Ctrl-C must reach only the agent.
        command.current_dir(root).process_group(0);
        sys::end_with_this_thread(&mut command);
        Ok(Self {
            child: command.spawn()?,
            connection,
            sender,
        })
    }

    /// Waits until the relay has finished the ledger's entries (F7).
    pub async fn await_ledger(&mut self) -> Outcome {
        next_report(&mut self.connection).await.map(drop)
    }

    /// Lets the relay accept clients. Returns only if the server must restart.
    pub async fn run(&mut self, server: &Server, nfsd: SocketAddr) -> Outcome {
        let instruct = async {
            let mut orders = server.orders.clone();
            let mut probe = server.probe_source.subscribe();
            loop {
                let instruction = Instruction {
                    mounted: server.order.clone(),
                    order: orders.borrow_and_update().clone(),
                    nfsd,
                    probe: *probe.borrow_and_update(),
                    io_error_ms: server.io_error_ms.load(Ordering::Relaxed),
                };
                // The relay's last report may say why it has ended.
                let _ = self.sender.send(&[instruction]).await;
                tokio::select! {
                    Ok(()) = orders.changed() => {}
                    changed = probe.changed() => changed.cannot("watch the probe")?,
                }
            }
        };
        let listen = async {
            loop {
                let mut report = next_report(&mut self.connection).await?;
                server
                    .io_error_ms
                    .fetch_max(report.io_error_ms, Ordering::Relaxed);
                if let Some(cause) = &report.failure {
                    let cause: String = cause.chars().take(MAX_CAUSE_CHARS).collect();
                    return Err(Failure::new(proto_base::text::printable(&cause)));
                }
                report.connections = report.connections.min(MAX_CONNECTIONS);
                report.clients.truncate(MAX_CONNECTIONS);
                server.relay.send_replace(report);
            }
        };
        tokio::select! {
            ended = listen => ended,
            ended = instruct => ended,
        }
    }
}

impl Drop for RelayProcess {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

async fn next_report(connection: &mut Connection) -> Outcome<RelayReport> {
    let reports = connection.receive().await.unwrap_or_default();
    reports
        .into_iter()
        .next()
        .ok_or_else(|| Failure::new("its NFS relay has ended").next("see the share agent's log"))
}

fn send_descriptors(
    to: &UnixStream,
    clients: &TcpSocket,
    channels: &[UnixStream],
) -> io::Result<()> {
    let mut descriptors = vec![clients.as_fd()];
    descriptors.extend(channels.iter().map(AsFd::as_fd));
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(DESCRIPTORS))];
    let mut ancillary = SendAncillaryBuffer::new(&mut space);
    ancillary.push(SendAncillaryMessage::ScmRights(&descriptors));
    sendmsg(
        to,
        &[IoSlice::new(&[0])],
        &mut ancillary,
        SendFlags::empty(),
    )?;
    Ok(())
}
