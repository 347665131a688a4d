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

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::io::{Read, Write};
    use std::net::{TcpListener, TcpStream};

    use proto_base::id::NodeId;
    use proto_frame::frame::{Header, Reply};
    use tokio::sync::Notify;

    use super::*;
    use crate::link::{LinkConfig, LinkEvents, LinkQueue, run};

    /// Answers the handshake and so many pings. The connection stays open.
    fn answer(listener: &TcpListener, pings: usize) -> TcpStream {
        let (mut socket, _) = listener.accept().unwrap();
        for _ in 0..=pings {
            let mut head = [0; HEADER_LEN];
            socket.read_exact(&mut head).unwrap();
            let header = Header::decode(&head).unwrap();
            socket
                .read_exact(&mut vec![0; header.body_len as usize])
                .unwrap();
            let reply = Reply::Done(header.kind).encode(0, AttachId::default(), header.tag);
            socket.write_all(&reply.head).unwrap();
        }
        socket
    }

    #[derive(Default)]
    struct Events {
        downs: Cell<u32>,
        returned: Notify,
    }

    impl LinkEvents for Events {
        fn up(&self, _: NodeId) {
            if self.downs.get() > 0 {
                self.returned.notify_one();
            }
        }
        fn down(&self, _: NodeId) {
            self.downs.set(self.downs.get() + 1);
        }
        fn replies(&self, _: NodeId, _: &mut Vec<(Header, Reply)>) {}
    }

    #[tokio::test]
    async fn a_silent_link_returns_only_once_its_path_has_carried_a_whole_burst() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let queue = LinkQueue::to(listener.local_addr().unwrap().to_string());
        // The link, a trial of which 1,500 bytes pass, a trial that passes, and the link again.
        let _node = std::thread::spawn(move || {
            [0, 1_500 / HEADER_LEN, PINGS, 0].map(|pings| answer(&listener, pings))
        });
        let config = LinkConfig {
            node: NodeId(1),
            cluster: Default::default(),
            volume: Default::default(),
            name: "gateway".into(),
        };
        let events = Events::default();
        tokio::select! {
            () = run(config, &queue, &events) => unreachable!("a link never ends"),
            () = events.returned.notified() => {}
            () = tokio::time::sleep(Duration::from_secs(60)) => panic!("the link did not return"),
        }
        assert_eq!(events.downs.get(), 2);
    }
}
