//! The two RPC messages that the relay composes itself (RFC 5531).

use std::io;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

const LAST_FRAGMENT: u32 = 1 << 31;
/// The id, CALL, RPC 2, NFS 4, the procedure NULL, and empty credentials and verifier.
const NULL_CALL: [u32; 10] = [1, 0, 2, 100_003, 4, 0, 0, 0, 0, 0];
pub const REPLY: u32 = 1;
pub const ACCEPTED: u32 = 0;
pub const DENIED: u32 = 1;
const AUTH_ERROR: u32 = 1;
const TOO_WEAK: u32 = 5;

/// Whether the server accepts calls on this connection.
pub async fn is_admitted(server: &mut TcpStream) -> io::Result<bool> {
    send(server, &NULL_CALL).await?;
    match receive(server).await? {
        [_, REPLY, status] => Ok(status == ACCEPTED),
        _ => Err(io::Error::other("it is not an NFS server")),
    }
}

/// Makes the client fail the call with `EACCES`.
pub async fn deny(client: &mut TcpStream, id: u32) -> io::Result<()> {
    send(client, &[id, REPLY, DENIED, AUTH_ERROR, TOO_WEAK]).await
}

pub async fn send(stream: &mut TcpStream, words: &[u32]) -> io::Result<()> {
    let mark = LAST_FRAGMENT | size_of_val(words) as u32;
    let mut bytes = mark.to_be_bytes().to_vec();
    for word in words {
        bytes.extend(word.to_be_bytes());
    }
    stream.write_all(&bytes).await
}

/// Returns a message's first words, and discards the rest. Linux sends each message as one fragment.
pub async fn receive(stream: &mut TcpStream) -> io::Result<[u32; 3]> {
    let Some(length) = stream.read_u32().await?.checked_sub(LAST_FRAGMENT) else {
        return Err(io::Error::other("its message is not one RPC fragment"));
    };
    let mut message = stream.take(u64::from(length));
    let mut words = [0; 3];
    for word in &mut words {
        *word = message.read_u32().await?;
    }
    tokio::io::copy(&mut message, &mut tokio::io::sink()).await?;
    Ok(words)
}
