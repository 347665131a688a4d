//! The NFS relay's own process, which has no privileges (F12). The agent starts one for each server.
//!
//! - here: the messages between the two, each of which has its sender's whole state;
//! - `parent`: the agent's side;
//! - `child`: the relay's side;
//! - `confine`: what the relay gives up before it reads a client's bytes;
//! - `store`: lets the relay use the few files that it needs, through the agent.
//!
//! The child's standard input is a socket. Its first message carries the descriptors of the
//! clients' socket and of the store's channels. Lines of JSON follow.

mod child;
mod confine;
mod parent;
mod store;

use std::net::{IpAddr, SocketAddr};

use client_gateway::gateway::shares::Order;
use serde::{Deserialize, Serialize};

pub use self::child::ConfinedRelay;
pub use self::parent::RelayProcess;

/// The flag of `cluster shares` that makes it a relay.
const FLAG: &str = "--relay";
/// The clients' socket, and the channels.
const DESCRIPTORS: usize = 1 + store::CHANNELS;

/// What the agent tells the relay. The first one follows `listen` on the clients' socket.
#[derive(Serialize, Deserialize)]
struct Instruction {
    /// The order under which the volume was mounted.
    mounted: Order,
    order: Order,
    nfsd: SocketAddr,
    /// The source of the probe's next connection.
    probe: Option<SocketAddr>,
    /// Until when I/O errors are passed on, as earlier relays have left it.
    io_error_ms: u64,
}

/// What the relay tells the agent, which treats it as input. The first one says that the ledger is
/// open.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RelayReport {
    pub connections: usize,
    pub clients: Vec<IpAddr>,
    /// nfsd has not answered a client's call for a long time.
    pub has_hung_call: bool,
    /// The source from which the probe may connect.
    pub probe: Option<SocketAddr>,
    io_error_ms: u64,
    /// Why the server must restart.
    failure: Option<String>,
}
