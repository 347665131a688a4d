//! The relay's side: it follows the agent's instructions, and reports its state.

use std::io::{self, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use cli_host::Outcome;
use client_gateway::gateway::shares::Connection;
use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::LocalSet;
use tokio::time::timeout;

use super::confine::confine;
use super::store::{CHANNELS, RemoteStore};
use super::{DESCRIPTORS, Instruction, RelayReport};
use crate::Attempt;
use crate::relay::ledger::Ledger;
use crate::relay::{ProbeSource, Relay};

/// Interval between looks at the relay's state.
const REPORT_INTERVAL: Duration = Duration::from_millis(500);

/// This process, once it has given up its privileges.
pub struct ConfinedRelay {
    agent: UnixStream,
    clients: OwnedFd,
    channels: Vec<UnixStream>,
}

impl ConfinedRelay {
    /// Call it before the process starts a thread.
    pub fn new() -> Outcome<Self> {
        let relay = Self::receive().cannot("get a relay's sockets from the share agent")?;
        let _ = rustix::thread::set_name(c"md99-nfs-relay");
        confine().cannot("drop the NFS relay's privileges")?;
        Ok(relay)
    }

    fn receive() -> io::Result<Self> {
        let agent = io::stdin().as_fd().try_clone_to_owned()?;
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(DESCRIPTORS))];
        let mut ancillary = RecvAncillaryBuffer::new(&mut space);
        let mut byte = [0];
        let data = &mut [IoSliceMut::new(&mut byte)];
        recvmsg(&agent, data, &mut ancillary, RecvFlags::empty())?;
        let mut descriptors = Vec::new();
        if let Some(RecvAncillaryMessage::ScmRights(received)) = ancillary.drain().next() {
            descriptors.extend(received);
        }
        if descriptors.len() != DESCRIPTORS {
            return Err(io::ErrorKind::InvalidData.into());
        }
        Ok(Self {
            agent: agent.into(),
            clients: descriptors.remove(0),
            channels: descriptors.into_iter().map(UnixStream::from).collect(),
        })
    }

    /// Relays until the server must restart, or the agent has gone.
    pub fn run(self) -> Outcome {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .max_blocking_threads(CHANNELS)
            .enable_all()
            .build();
        let runtime = runtime.cannot("start the NFS relay")?;
        let ledger = Ledger::open(Box::new(RemoteStore::new(self.channels)))
            .cannot("read the record of recent changes")?;
        let ended = LocalSet::new().block_on(&runtime, relay(self.agent, self.clients, ledger));
        // A call to the store may wait for the volume.
        runtime.shutdown_background();
        ended.cannot("talk to the share agent")
    }
}

async fn next_instruction(connection: &mut Connection) -> io::Result<Instruction> {
    let instruction = connection.receive().await?.pop();
    instruction.ok_or_else(|| io::ErrorKind::InvalidData.into())
}

async fn relay(agent: UnixStream, clients: OwnedFd, ledger: Ledger) -> io::Result<()> {
    agent.set_nonblocking(true)?;
    let (mut connection, mut sender) = Connection::of(agent.try_into()?);
    sender.send(&[RelayReport::default()]).await?;
    let mut instruction = next_instruction(&mut connection).await?;
    let listener = TcpListener::from_std(clients.into())?;
    let orders = watch::Sender::new(instruction.order.clone());
    let io_error_ms = Arc::new(AtomicU64::new(instruction.io_error_ms));
    let relay = Relay::new(
        instruction.nfsd,
        instruction.mounted.clone(),
        orders.subscribe(),
        ledger,
        io_error_ms.clone(),
    );
    let probe_source = ProbeSource::default();
    let announced = watch::Sender::new(None);
    let failure = watch::Sender::new(None);
    let follow = async {
        loop {
            orders.send_replace(instruction.order);
            // The relay admits each source once.
            if *announced.borrow() != instruction.probe {
                *probe_source.lock().unwrap_or_else(PoisonError::into_inner) = instruction.probe;
                announced.send_replace(instruction.probe);
            }
            instruction = next_instruction(&mut connection).await?;
        }
    };
    let serve = async {
        failure.send_replace(Some(relay.run(listener, &probe_source).await.message));
        std::future::pending().await
    };
    let report = async {
        let mut announced = announced.subscribe();
        let mut failure = failure.subscribe();
        let mut last = RelayReport::default();
        while last.failure.is_none() {
            let either = async {
                tokio::select! {
                    _ = announced.changed() => {}
                    _ = failure.changed() => {}
                }
            };
            let _ = timeout(REPORT_INTERVAL, either).await;
            let report = RelayReport {
                connections: relay.connections(),
                clients: relay.clients(),
                has_hung_call: relay.has_hung_call(),
                probe: *announced.borrow(),
                io_error_ms: io_error_ms.load(Ordering::Relaxed),
                failure: failure.borrow().clone(),
            };
            if report != last {
                sender.send(&[&report]).await?;
                last = report;
            }
        }
        Ok(())
    };
    tokio::select! {
        biased;
        ended = follow => ended,
        ended = serve => ended,
        ended = report => ended,
    }
}
