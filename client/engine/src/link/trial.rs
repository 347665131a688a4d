//! Tries a path with full-size packets. A path with a wrong MTU passes the handshake and the pings,
//! so its replicas would rejoin, and stall the next large write again.

use std::time::Duration;

use proto_base::id::AttachId;
use proto_frame::frame::{FrameReader, HEADER_LEN, Outgoing, Request};
use proto_frame::runtime::wire::Wire;

use super::task::LinkError;
use crate::clock::now_ms;

/// Together they exceed a jumbo frame, and so do their replies. Every release answers pings.
const PINGS: usize = (10 << 10) / HEADER_LEN;
/// Differs from the tags of a node's unsolicited replies.
const TAG: u64 = 1 << 32;

/// Sends a burst of pings and waits for all replies. Fails after `silence` without any.
pub(super) async fn carry_large_packets(wire: Wire, silence: Duration) -> Result<(), LinkError> {
    let (mut incoming, outgoing) = wire.split(now_ms())?;
    let mut frames = Outgoing::default();
    for _ in 0..PINGS {
        frames.push(Request::Ping.encode(0, AttachId::default(), TAG));
    }
    let mut replies = Vec::new();
    let mut answered = 0;
    let mut deadline = tokio::time::Instant::now() + silence;
    while answered < PINGS {
        outgoing.send(now_ms(), &mut frames)?;
        tokio::select! {
            biased;
            received = incoming.receive(FrameReader::reply, &mut replies) => {
                received?;
                answered += replies.drain(..).filter(|(header, _)| header.tag == TAG).count();
                deadline = tokio::time::Instant::now() + silence;
            }
            () = tokio::time::sleep_until(deadline) => return Err(LinkError::LargePacketsLost),
            () = outgoing.ready() => {}
        }
    }
    Ok(())
}
