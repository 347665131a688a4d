//! The calls that the relay sends to nfsd for a client. Each has a connection of its own, and no
//! client sees its reply.

use std::io;
use std::time::Duration;

use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use super::Relay;
use super::access::Access;
use crate::nfs::call::SessionId;
use crate::nfs::rpc::Message;
use crate::nfs::xdr::Writer;
use crate::nfs::{op, status};

const RENEWAL_TIMEOUT: Duration = Duration::from_secs(2);
const REPEAT_INTERVAL: Duration = Duration::from_millis(200);
/// If nfsd closes this many new connections over a call, it refuses that call unread.
const MAX_CLOSED: u32 = 3;

/// Renews the lease of a session's client, and changes nothing else (F6). nfsd renews a lease once
/// it has found the session, even if it then refuses the slot.
pub async fn renew_lease(relay: &Relay, session: SessionId) -> io::Result<()> {
    const MISSING_SLOT: u32 = u32::MAX;
    let mut sequence = Writer::default();
    sequence.words(&[op::SEQUENCE]).raw(&session);
    sequence.words(&[0, MISSING_SLOT, 0, 0]);
    let call = Message::new_call(0, 1, &sequence);
    let _only_renewal = relay.renewal.lock().await;
    let renew = async { exchange(relay, relay.connect(Access::Read).await?, &call).await };
    timeout(RENEWAL_TIMEOUT, renew).await?.map(drop)
}

/// Waits for the end of a call whose connection nfsd has closed, and returns its status (F7). A
/// thread of nfsd may still be executing it. The session's slot makes sure that it runs only once.
/// Its client must have the right to write.
pub async fn repeat(relay: &Relay, call: &Message) -> io::Result<Option<u32>> {
    let _turn = relay.turns.acquire().await;
    let mut closed = 0;
    let status = loop {
        relay.check_lease()?;
        if closed == MAX_CLOSED {
            break None;
        }
        if let Ok(nfsd) = relay.connect(Access::Write).await {
            match exchange(relay, nfsd, call).await {
                Ok(reply) if is_slot_busy(&reply) => {}
                Ok(reply) => break reply.results().map(|(status, _)| status),
                Err(_) => closed += 1,
            }
        }
        sleep(REPEAT_INTERVAL).await;
    };
    // The lost reply may have been an error that nfsd has not cached (F4).
    relay.check_error(status.unwrap_or(status::OK)).await?;
    Ok(status)
}

async fn exchange(relay: &Relay, mut nfsd: TcpStream, call: &Message) -> io::Result<Message> {
    relay.check_lease()?;
    nfsd.write_all(call.bytes()).await?;
    Message::read(&mut nfsd).await
}

/// The answer to the retransmission of a call that is still running (RFC 8881 §2.10.6.2).
fn is_slot_busy(reply: &Message) -> bool {
    reply.results().is_some_and(|(_, mut body)| {
        body.reader.word() == Some(op::SEQUENCE) && body.reader.word() == Some(status::DELAY)
    })
}
