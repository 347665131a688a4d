//! A minimal client that asks for the attributes of the share's root. It opens nothing, so the
//! server keeps no record of it, and no grace period waits for it.

use std::io;

use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

use super::rpc::Message;
use super::xdr::{Reader, Writer};
use super::{op, status};

/// The padding, the sizes of a call, a reply and a cached reply, the operations in a call, the
/// slots, and no RDMA.
const CHANNEL: [u32; 7] = [0, 8192, 8192, 1024, 8, 1, 0];
/// The attributes `type`, `change` and `size`.
const ATTRIBUTES: u32 = 0x1a;

pub struct Probe {
    stream: TcpStream,
    xid: u32,
    session: [u8; 16],
    sequence: u32,
}

impl Probe {
    /// Creates a session, which replaces that of an earlier probe.
    pub async fn open(stream: TcpStream) -> io::Result<Self> {
        let mut probe = Self {
            stream,
            xid: 0,
            session: [0; 16],
            sequence: 0,
        };
        let mut exchange = Writer::default();
        exchange
            .words(&[op::EXCHANGE_ID])
            .raw(&uuid::Uuid::new_v4().as_bytes()[..8]);
        // It has no flags, no protection of its state and no implementation id.
        exchange.opaque(b"md99 probe").words(&[0, 0, 0]);
        let client_and_sequence: [u8; 12] = probe.call(1, &exchange).await?;
        let mut create = Writer::default();
        create
            .words(&[op::CREATE_SESSION])
            .raw(&client_and_sequence)
            .words(&[0]);
        // The unused back channel has the program 0, and AUTH_NONE as its only security.
        create.words(&CHANNEL).words(&CHANNEL).words(&[0, 1, 0]);
        probe.session = probe.call(1, &create).await?;
        Ok(probe)
    }

    pub async fn ask(&mut self) -> io::Result<()> {
        self.sequence = self.sequence.wrapping_add(1);
        let mut ask = Writer::default();
        ask.words(&[op::SEQUENCE])
            .raw(&self.session)
            .words(&[self.sequence, 0, 0, 0]);
        ask.words(&[op::PUTROOTFH, op::GETATTR, 1, ATTRIBUTES]);
        self.call::<0>(3, &ask).await.map(drop)
    }

    /// Returns the start of the first result.
    async fn call<const N: usize>(
        &mut self,
        count: u32,
        operations: &Writer,
    ) -> io::Result<[u8; N]> {
        self.xid = self.xid.wrapping_add(1);
        self.stream
            .write_all(Message::new_call(self.xid, count, operations).bytes())
            .await?;
        let reply = Message::read(&mut self.stream).await?;
        let malformed = || io::Error::other("the reply is malformed");
        let first = |mut reader: Reader<'_>| reader.skip_words(2).and_then(|()| reader.array());
        match reply.results().ok_or_else(malformed)? {
            (status::OK, body) => first(body.reader).ok_or_else(malformed),
            (error, _) => Err(io::Error::other(format!("NFS error {error}"))),
        }
    }
}
