//! The messages between a gateway and its share agent. Each is one line of JSON with the sender's
//! whole state: a list of [`Order`] or a list of [`ShareReport`].

use std::fs::File;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use ipnet::IpNet;
use proto_base::id::{Epoch, VolumeId};
use proto_cluster::cluster::{Reason, ServedShare, ShareOptions, ShareStep};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};

use crate::gateway::local::socket_in;

pub(super) const SOCKET_FILE: &str = "shares.sock";
/// A longer message ends the connection.
const MAX_MESSAGE_BYTES: u64 = 16 << 20;

/// A share of which the gateway is the owner or the partner.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Order {
    pub volume: VolumeId,
    pub name: String,
    pub options: ShareOptions,
    pub floating_ip: Option<IpNet>,
    /// A command moves the address, so a cloud's network may answer for it.
    pub has_floating_command: bool,
    /// Where the server accepts clients.
    pub listen: SocketAddr,
    /// The gateway serves only its own host, whatever the cluster says.
    pub is_portal_private: bool,
    /// The gateway's own NVMe/TCP portal.
    pub portal: SocketAddr,
    pub subsystem: String,
    /// Set while this host is to serve the share.
    pub grant: Option<Grant>,
}

impl Order {
    /// The step that raft must record before the server admits a client.
    pub fn missing_step(&self) -> Option<ShareStep> {
        let checked_ip = self.floating_ip.map(|ip| ip.addr());
        let is_missing = self.options.is_blank || self.options.checked_ip != checked_ip;
        is_missing.then_some(ShareStep::Prepared { checked_ip })
    }
}

/// The right to serve a share.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    pub epoch: Epoch,
    /// The end of the session's lease, in milliseconds of boot time.
    pub lease_until_ms: u64,
    /// The latest end of an earlier session's lease, on the same clock; 0 after a clean close.
    pub old_lease_until_ms: u64,
    /// The host NQN that may connect. The commands of all earlier mounts have ended.
    pub admitted: Option<String>,
}

/// The agent's state for one share.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShareReport {
    pub volume: VolumeId,
    /// Set from before the agent connects to the volume until it has disconnected.
    pub mount: Option<Mount>,
    /// Why this host cannot run a server.
    pub host_fault: Option<Reason>,
    /// Why the last server has failed.
    pub fault: Option<Reason>,
}

/// One mount of a share's volume, and its server.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mount {
    pub epoch: Epoch,
    pub host_nqn: String,
    /// A DH-HMAC-CHAP key, if the kernel can authenticate.
    pub key: Option<String>,
    /// The server waits until raft has recorded this.
    pub step: Option<ShareStep>,
    pub served: Option<ServedShare>,
    pub clients: Vec<IpAddr>,
    pub warnings: Vec<Reason>,
}

/// The receiving half of the socket.
pub struct Connection(BufReader<OwnedReadHalf>);

/// The sending half of the socket.
pub struct Sender(OwnedWriteHalf);

impl Connection {
    /// Connects to the gateway whose state directory is `dir`.
    pub async fn open(dir: &Path) -> io::Result<(Self, Sender)> {
        let dir = File::open(dir)?;
        UnixStream::connect(socket_in(&dir, SOCKET_FILE))
            .await
            .map(Self::of)
    }

    pub fn of(stream: UnixStream) -> (Self, Sender) {
        let (reader, writer) = stream.into_split();
        (Self(BufReader::new(reader)), Sender(writer))
    }

    /// It is not cancellation safe.
    pub async fn receive<T: DeserializeOwned>(&mut self) -> io::Result<Vec<T>> {
        let mut line = Vec::new();
        let mut reader = (&mut self.0).take(MAX_MESSAGE_BYTES);
        if reader.read_until(b'\n', &mut line).await? == 0 {
            return Err(io::ErrorKind::ConnectionAborted.into());
        }
        // The parser's own error could quote a key.
        serde_json::from_slice(&line)
            .map_err(|_| io::Error::other("the message is incomplete, or of another version"))
    }
}

impl Sender {
    pub async fn send(&mut self, state: &[impl Serialize]) -> io::Result<()> {
        let mut line = serde_json::to_vec(state)?;
        line.push(b'\n');
        self.0.write_all(&line).await
    }
}
