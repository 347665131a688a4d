//! RPC messages on a TCP connection, and the headers of COMPOUND calls and replies.

use std::io;

use tokio::io::{AsyncRead, AsyncReadExt};

use super::xdr::{Reader, Writer};

/// The most data in one READ or WRITE. Each thread of nfsd keeps a buffer of this size.
pub const MAX_DATA_BYTES: usize = 256 << 10;
/// A longer message from nfsd closes its connection. nfsd's own limit is lower.
const MAX_MESSAGE_BYTES: usize = 2 << 20;
const MARK_BYTES: usize = 4;
const LAST_FRAGMENT: u32 = 1 << 31;
const CALL: u32 = 0;
const REPLY: u32 = 1;
/// The RPC version, and the program, version and procedure of COMPOUND.
const COMPOUND: [u32; 4] = [2, 100_003, 4, 1];
const AUTH_NONE: u32 = 0;
const AUTH_SYS: u32 = 1;
/// The longest host name in AUTH_SYS credentials (RFC 5531, appendix A).
const MAX_HOST_NAME_BYTES: usize = 255;
const NOBODY: u32 = 65_534;
const MINOR_VERSION: u32 = 1;
/// The RPC version, and the program, version and procedure of NULL.
const NULL: [u32; 4] = [2, 100_003, 4, 0];

/// A message as one fragment, behind its record mark.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message(Vec<u8>);

/// The operations of a COMPOUND call, or the results in its reply.
pub struct Body<'a> {
    pub tag: &'a [u8],
    pub count: u32,
    pub reader: Reader<'a>,
}

impl Message {
    /// It is not cancellation safe.
    pub async fn read(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Self> {
        Self::read_up_to(stream, MAX_MESSAGE_BYTES).await
    }

    /// Reads a call, or a reply on the back channel. It fails if the message is longer or shorter
    /// than nfsd allows, and is not cancellation safe.
    pub async fn read_from_client(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Self> {
        let message = Self::read_up_to(stream, MAX_DATA_BYTES + rustix::param::page_size()).await?;
        if message.call_id().is_none() && message.reply_id().is_none() {
            return Err(io::Error::other(
                "the RPC message is neither a call nor a reply",
            ));
        }
        Ok(message)
    }

    async fn read_up_to(
        stream: &mut (impl AsyncRead + Unpin),
        max_bytes: usize,
    ) -> io::Result<Self> {
        let mut bytes = Vec::new();
        loop {
            let mark = stream.read_u32().await?;
            let start = bytes.len().max(MARK_BYTES);
            let end = start + (mark & !LAST_FRAGMENT) as usize;
            if end > MARK_BYTES + max_bytes {
                return Err(io::Error::other("the RPC message is too long"));
            }
            bytes.resize(end, 0);
            stream.read_exact(&mut bytes[start..]).await?;
            if mark & LAST_FRAGMENT != 0 {
                return Ok(Self::marked(bytes));
            }
        }
    }

    fn marked(mut bytes: Vec<u8>) -> Self {
        let mark = LAST_FRAGMENT | (bytes.len() - MARK_BYTES) as u32;
        bytes[..MARK_BYTES].copy_from_slice(&mark.to_be_bytes());
        Self(bytes)
    }

    /// A call by the user `nobody`.
    pub fn new_call(xid: u32, count: u32, operations: &Writer) -> Self {
        // The stamp, the host's name, the user, the group and further groups.
        let mut user = Writer::default();
        user.words(&[0]).opaque(b"md99").words(&[NOBODY, NOBODY, 0]);
        let mut call = Writer(vec![0; MARK_BYTES]);
        call.words(&[xid, CALL]).words(&COMPOUND);
        call.words(&[AUTH_SYS]).opaque(&user.0);
        call.words(&[AUTH_NONE]).opaque(&[]);
        call.opaque(&[])
            .words(&[MINOR_VERSION, count])
            .raw(&operations.0);
        Self::marked(call.0)
    }

    pub fn new_reply(xid: u32, status: u32, tag: &[u8], count: u32, results: &Writer) -> Self {
        let mut reply = Writer(vec![0; MARK_BYTES]);
        // The call was accepted, the verifier is empty, and the procedure has run.
        reply.words(&[xid, REPLY, 0, AUTH_NONE, 0, 0]);
        reply
            .words(&[status])
            .opaque(tag)
            .words(&[count])
            .raw(&results.0);
        Self::marked(reply.0)
    }

    /// The reply to a NULL call, or `None` for any other message.
    pub fn null_reply(&self) -> Option<Self> {
        let (xid, mut reader) = self.header(CALL)?;
        if !NULL.iter().all(|word| reader.word() == Some(*word)) {
            return None;
        }
        let mut reply = Writer(vec![0; MARK_BYTES]);
        reply.words(&[xid, REPLY, 0, AUTH_NONE, 0, 0]);
        Some(Self::marked(reply.0))
    }

    /// The reply that makes a client report "access denied".
    pub fn new_denial(xid: u32) -> Self {
        const DENIED: u32 = 1;
        const AUTH_ERROR: u32 = 1;
        const TOO_WEAK: u32 = 5;
        let mut reply = Writer(vec![0; MARK_BYTES]);
        reply.words(&[xid, REPLY, DENIED, AUTH_ERROR, TOO_WEAK]);
        Self::marked(reply.0)
    }

    pub fn bytes(&self) -> &[u8] {
        &self.0
    }

    /// Overwrites a field at an offset from a [`Body`]'s reader.
    pub fn patch(&mut self, offset: usize, field: &[u8]) {
        self.0[offset..][..field.len()].copy_from_slice(field);
    }

    fn header(&self, direction: u32) -> Option<(u32, Reader<'_>)> {
        let mut reader = Reader::new(&self.0);
        reader.take(MARK_BYTES)?;
        let xid = reader.word()?;
        (reader.word()? == direction).then_some((xid, reader))
    }

    /// The id of a call. On the back channel, the server sends calls and the client replies.
    pub fn call_id(&self) -> Option<u32> {
        Some(self.header(CALL)?.0)
    }

    pub fn reply_id(&self) -> Option<u32> {
        Some(self.header(REPLY)?.0)
    }

    /// Whether a call has AUTH_NONE or AUTH_SYS. nfsd closes the connection of a call that ends
    /// before its credentials, or that tries Kerberos or TLS.
    pub fn has_plain_credentials(&self) -> bool {
        matches!(self.credentials(), Some((AUTH_NONE | AUTH_SYS, _)))
    }

    /// The host name in a call's AUTH_SYS credentials.
    pub(crate) fn host_name(&self) -> Option<&[u8]> {
        let (_, body) = self.credentials().filter(|(kind, _)| *kind == AUTH_SYS)?;
        let mut reader = Reader::new(body);
        // The stamp.
        reader.word()?;
        let name = reader.opaque()?;
        (name.len() <= MAX_HOST_NAME_BYTES).then_some(name)
    }

    /// The kind and the body of a call's credentials.
    fn credentials(&self) -> Option<(u32, &[u8])> {
        let (_, mut reader) = self.header(CALL)?;
        reader.skip_words(COMPOUND.len() as u32)?;
        Some((reader.word()?, reader.opaque()?))
    }

    /// `None` unless it is a COMPOUND call of NFS 4.1 or 4.2.
    pub fn operations(&self) -> Option<Body<'_>> {
        let (_, mut reader) = self.header(CALL)?;
        if !COMPOUND.iter().all(|word| reader.word() == Some(*word)) {
            return None;
        }
        // The credentials and the verifier.
        for _ in 0..2 {
            reader.word()?;
            reader.opaque()?;
        }
        let tag = reader.opaque()?;
        reader.word().filter(|minor| matches!(minor, 1 | 2))?;
        let count = reader.word()?;
        Some(Body { tag, count, reader })
    }

    /// The status and the results of a COMPOUND call that the server has accepted.
    pub fn results(&self) -> Option<(u32, Body<'_>)> {
        let (_, mut reader) = self.header(REPLY)?;
        reader.word().filter(|denial| *denial == 0)?;
        reader.word()?;
        reader.opaque()?;
        reader.word().filter(|error| *error == 0)?;
        let status = reader.word()?;
        let tag = reader.opaque()?;
        let count = reader.word()?;
        Some((status, Body { tag, count, reader }))
    }

    /// Whether a reply's last result is this error of this operation. A COMPOUND ends at its first
    /// error.
    pub(crate) fn ends_with_error(&self, operation: u32, error: u32) -> bool {
        self.0
            .ends_with(&Writer::default().words(&[operation, error]).0)
    }
}
