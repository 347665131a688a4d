//! The connecting side of the handshake, and the reasons for which a node refuses one.

use std::io;

use proto_base::id::AttachId;
use proto_frame::frame::{Capabilities, Code, FrameError, Kind, Reply, Request};
use proto_frame::runtime::wire::{ReceiveError, Wire};
use tokio::net::TcpStream;

use crate::tls::{Denied, Expect, Peer, Tls, TlsError};

/// Why a node refuses a peer's identity. The reply has a code that every release knows, and this
/// number in `block`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Rejection {
    #[error(
        "it requires TLS; give this process an identity with `cluster join`, or set `tls` in its configuration"
    )]
    Plaintext = 1,
    #[error("this process presented no certificate; give it an identity with `cluster join`")]
    Anonymous = 2,
    #[error(
        "this process's certificate has expired by the node's clock; check the clocks of both hosts"
    )]
    Expired = 3,
    #[error("this process was removed from the cluster; its host must join again with a new token")]
    Removed = 4,
    #[error(
        "this process's certificate is for another role or name; check `name` and `tls` in its configuration"
    )]
    Forbidden = 5,
}

impl Rejection {
    /// The reply to the refused `Hello`.
    pub fn reply(self) -> Reply {
        Reply::Failed {
            kind: Kind::Hello,
            code: Code::Invalid,
            block: self as u64,
        }
    }

    fn of_reply(reply: &Reply) -> Option<Self> {
        let all = [
            Self::Plaintext,
            Self::Anonymous,
            Self::Expired,
            Self::Removed,
            Self::Forbidden,
        ];
        all.into_iter()
            .find(|rejection| rejection.reply() == *reply)
    }
}

impl From<&Denied> for Rejection {
    fn from(denied: &Denied) -> Self {
        match denied {
            Denied::Plaintext => Self::Plaintext,
            Denied::Anonymous => Self::Anonymous,
            Denied::Expired { .. } => Self::Expired,
            Denied::Removed(_) => Self::Removed,
            _ => Self::Forbidden,
        }
    }
}

/// Why a connection to a node was not established.
#[derive(Debug, thiserror::Error)]
pub enum HandshakeError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error(transparent)]
    Receive(#[from] ReceiveError),
    #[error("the node refused the handshake: {0}")]
    Rejected(Rejection),
    #[error("the node refused the handshake: {0:?}")]
    Refused(Code),
}

/// An established connection to a node.
#[derive(Debug)]
pub struct Connected {
    pub wire: Wire,
    /// Close the connection when [`Tls::dismissed`] completes for this peer.
    pub node: Peer,
    pub capabilities: Capabilities,
}

/// Secures a new connection as `tls` requires, checks the node's identity, and exchanges `hello`.
///
/// # Errors
/// [`HandshakeError`]. There is no timeout.
pub async fn handshake(
    socket: TcpStream,
    tls: &Tls,
    expected: &Expect,
    hello: &Request,
) -> Result<Connected, HandshakeError> {
    let (mut greeting, node) = tls.connect_for_frames(socket, expected).await?;
    greeting
        .send(hello.encode(0, AttachId::default(), 0).head)
        .await?;
    let ((header, reply), received) = loop {
        // Under TLS 1.3, this is where a client learns that its certificate was refused.
        let received: Result<(), HandshakeError> =
            greeting.receive().await.map_err(|error| match error {
                ReceiveError::Tls(error) => {
                    TlsError::from(io::Error::new(io::ErrorKind::InvalidData, error)).into()
                }
                ReceiveError::Io(error) if node == Peer::Plaintext => HandshakeError::Io(error),
                ReceiveError::Io(error) => TlsError::from(error).into(),
                other => other.into(),
            });
        // A close_notify follows a refusal, and one read may get both.
        if let Some(reply) = greeting.reader.reply().map_err(ReceiveError::Frame)? {
            break (reply, received);
        }
        received?;
    };
    match reply {
        Reply::Done(Kind::Hello) => {
            received?;
            Ok(Connected {
                wire: greeting.into_wire()?,
                node,
                capabilities: Capabilities::negotiate(&header),
            })
        }
        Reply::Failed { code, .. } => Err(Rejection::of_reply(&reply)
            .map_or(HandshakeError::Refused(code), HandshakeError::Rejected)),
        _ => Err(ReceiveError::Frame(FrameError::Kind(header.kind as u8)).into()),
    }
}
