//! Finds the calls that open a file, or change a directory or an extended attribute, and builds
//! the reply to such a change.

use super::rpc::Message;
use super::xdr::{Reader, Writer};
use super::{op, status};

pub const MAX_HANDLE_BYTES: usize = 128;
/// nfsd executes no more operations of one call. Linux 6.1 and 6.12 stop at 50.
pub const MAX_OPERATIONS: u32 = 200;
const MAX_NAME_BYTES: usize = 255;
/// The second lowest byte of `share_access` that asks for no delegation (§18.16.3).
const WANT_NO_DELEGATION: u8 = 4;
/// Tells the client that the server has restarted (§18.46.3).
const RESTART_RECLAIM_NEEDED: u32 = 0x100;
/// A `change_info4` that is not atomic, so that the client reads the directory again.
const UNKNOWN_CHANGE: [u32; 5] = [0; 5];

pub type SessionId = [u8; 16];
/// The session, the sequence number and the slot. Only a retransmission repeats them (§2.10.6).
pub type RequestId = [u8; 24];
/// Tells the repetition of an exclusive creation from another creation.
pub type Verifier = [u8; 8];

/// An entry of a directory, or an extended attribute of a file.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Name {
    /// The file handle of the directory, or of the attribute's file.
    pub directory: Vec<u8>,
    /// An attribute's name lacks its prefix `user.`.
    pub entry: Vec<u8>,
    pub is_attribute: bool,
}

impl Name {
    /// Refuses what nfsd refuses. The agent looks names up as root, so it must never take a path.
    pub fn new(directory: &[u8], entry: &[u8]) -> Option<Self> {
        let is_path = matches!(entry, b"." | b"..") || entry.contains(&b'/');
        Self::checked(directory, entry, false).filter(|_| !is_path)
    }

    pub fn attribute(file: &[u8], name: &[u8]) -> Option<Self> {
        Self::checked(file, name, true)
    }

    fn checked(directory: &[u8], entry: &[u8], is_attribute: bool) -> Option<Self> {
        let is_too_long = entry.len() > MAX_NAME_BYTES || directory.len() > MAX_HANDLE_BYTES;
        if entry.is_empty() || is_too_long || entry.contains(&0) {
            return None;
        }
        Some(Self {
            directory: directory.to_vec(),
            entry: entry.to_vec(),
            is_attribute,
        })
    }
}

/// A CREATE, LINK, REMOVE, RENAME or REMOVEXATTR, or a SETXATTR that must create its attribute. Each
/// fails if it is executed a second time.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Change {
    pub request: RequestId,
    pub operation: u32,
    /// The name that appears or vanishes. For a RENAME, it is the old name.
    pub name: Name,
}

impl Change {
    pub fn adds_name(&self) -> bool {
        matches!(self.operation, op::CREATE | op::LINK | op::SETXATTR)
    }
}

/// What the relay must know about a call. The default stands for a call that changes no name.
#[derive(Debug, Default)]
pub struct Call {
    pub session: Option<SessionId>,
    /// The names that it may add, replace or remove.
    pub names: Vec<Name>,
    /// Set if the call makes one change, and [`Self::reply`] can answer all its operations.
    pub change: Option<Change>,
    /// The offset and the value of an exclusive OPEN's verifier.
    pub verifier: Option<(usize, Verifier)>,
    /// It changes an extended attribute, which nfsd does not commit before its reply (F5).
    pub needs_commit: bool,
    /// The offsets of the bytes in which its OPENs ask for delegations.
    wants: Vec<usize>,
    /// The offsets of the words in which its COPYs say whether they are synchronous.
    copies: Vec<usize>,
    operations: Vec<u32>,
    highest_slot: u32,
}

/// The file handles of a COMPOUND, where the call itself gives them.
#[derive(Default)]
struct Handles<'a> {
    current: Option<&'a [u8]>,
    saved: Option<&'a [u8]>,
}

impl Call {
    /// Reads operations until it meets an unknown one.
    pub fn parse(message: &Message) -> Self {
        let mut call = Self::default();
        if call.read(message).is_none() || !call.is_answerable() {
            call.change = None;
        }
        call
    }

    fn read(&mut self, message: &Message) -> Option<()> {
        let mut body = message.operations()?;
        let reader = &mut body.reader;
        reader.word().filter(|first| *first == op::SEQUENCE)?;
        let request: RequestId = reader.array()?;
        self.session = request.first_chunk().copied();
        self.highest_slot = reader.word()?;
        reader.skip_words(1)?;
        let mut handles = Handles::default();
        for _ in 1..body.count.min(MAX_OPERATIONS) {
            let operation = reader.word()?;
            if let Some(name) = self.read_operation(operation, reader, &mut handles)? {
                self.change = Some(Change {
                    request,
                    operation,
                    name,
                });
            }
            self.operations.push(operation);
        }
        Some(())
    }

    /// Returns the name of a [`Change`].
    fn read_operation<'a>(
        &mut self,
        operation: u32,
        reader: &mut Reader<'a>,
        handles: &mut Handles<'a>,
    ) -> Option<Option<Name>> {
        let mut changed = None;
        match operation {
            op::PUTFH => handles.current = Some(reader.opaque()?),
            op::PUTROOTFH => handles.current = None,
            op::LOOKUP => {
                reader.opaque()?;
                handles.current = None;
            }
            op::SAVEFH => handles.saved = handles.current,
            op::RESTOREFH => handles.current = handles.saved,
            op::GETFH => {}
            op::GETATTR => reader.skip_bitmap()?,
            op::LINK | op::REMOVE => changed = Some(self.read_name(reader, handles.current)?),
            op::RENAME => {
                changed = Some(self.read_name(reader, handles.saved)?);
                self.read_name(reader, handles.current)?;
            }
            op::CREATE => {
                skip_file_type(reader)?;
                changed = Some(self.read_name(reader, handles.current.take())?);
                skip_attributes(reader)?;
            }
            op::OPEN => self.read_open(reader, handles.current.take())?,
            op::COPY => self.read_copy(reader)?,
            op::SETXATTR => {
                const MUST_CREATE: u32 = 1;
                let mode = reader.word()?;
                let name = self.read_attribute(reader, handles.current)?;
                reader.opaque()?;
                if mode == MUST_CREATE {
                    changed = Some(name);
                }
            }
            op::REMOVEXATTR => changed = Some(self.read_attribute(reader, handles.current)?),
            _ => return None,
        }
        Some(changed)
    }

    fn read_attribute(&mut self, reader: &mut Reader<'_>, file: Option<&[u8]>) -> Option<Name> {
        self.needs_commit = true;
        self.names.push(Name::attribute(file?, reader.opaque()?)?);
        self.names.last().cloned()
    }

    /// Reads a COPY within one server (RFC 7862 §15.2.1).
    fn read_copy(&mut self, reader: &mut Reader<'_>) -> Option<()> {
        // Two state ids, two offsets, the count and `ca_consecutive`.
        reader.skip_words(15)?;
        let synchronous = reader.offset();
        reader.word()?;
        self.copies.push(synchronous);
        reader.word().filter(|servers| *servers == 0).map(drop)
    }

    fn read_name(&mut self, reader: &mut Reader<'_>, directory: Option<&[u8]>) -> Option<Name> {
        self.names.push(Name::new(directory?, reader.opaque()?)?);
        self.names.last().cloned()
    }

    /// Reads an OPEN (§18.16.1) as far as it creates a file by name.
    fn read_open(&mut self, reader: &mut Reader<'_>, directory: Option<&[u8]>) -> Option<()> {
        const OPEN_CREATE: u32 = 1;
        const EXCLUSIVE: u32 = 2;
        const CLAIM_NULL: u32 = 0;
        // The sequence number and `share_access`.
        reader.skip_words(2)?;
        self.wants.push(reader.offset() - 2);
        // `share_deny`, the client's id and the owner.
        reader.skip_words(3)?;
        reader.opaque()?;
        reader.word().filter(|kind| *kind == OPEN_CREATE)?;
        let mode = reader.word()?;
        if mode >= EXCLUSIVE {
            self.verifier = Some((reader.offset(), reader.array()?));
        }
        if mode != EXCLUSIVE {
            skip_attributes(reader)?;
        }
        reader.word().filter(|claim| *claim == CLAIM_NULL)?;
        self.read_name(reader, directory).map(drop)
    }

    /// These are the calls of Linux's client.
    fn is_answerable(&self) -> bool {
        use op::*;
        matches!(
            self.operations[..],
            [PUTFH, REMOVE | SETXATTR | REMOVEXATTR]
                | [PUTFH, SETXATTR | REMOVEXATTR, GETATTR]
                | [PUTFH, CREATE, GETFH, GETATTR]
                | [PUTFH, SAVEFH, PUTFH, RENAME]
                | [PUTFH, SAVEFH, PUTFH, LINK, RESTOREFH, GETATTR]
        )
    }

    /// A client that reclaims its files first could get a delegation, under which it would grant
    /// itself another client's lock (F6).
    pub fn decline_delegations(&self, message: &mut Message) {
        for offset in &self.wants {
            message.patch(*offset, &[WANT_NO_DELEGATION]);
        }
    }

    /// A copy in the background would report the loss of the volume in a callback, which the relay
    /// does not check (F4). nfsd answers a synchronous one after at most 4 MiB.
    pub fn make_copies_synchronous(&self, message: &mut Message) {
        for offset in &self.copies {
            message.patch(*offset, &1_u32.to_be_bytes());
        }
    }

    /// The reply that reports the change as done. `handle` is that of the file that it has created.
    pub fn reply(&self, message: &Message, handle: &[u8]) -> Option<Message> {
        let body = message.operations()?;
        let mut results = Writer::default();
        results
            .words(&[op::SEQUENCE, status::OK])
            .raw(&self.change.as_ref()?.request);
        results.words(&[self.highest_slot, self.highest_slot, RESTART_RECLAIM_NEEDED]);
        for &operation in &self.operations {
            results.words(&[operation, status::OK]);
            match operation {
                op::LINK | op::REMOVE | op::SETXATTR | op::REMOVEXATTR => {
                    results.words(&UNKNOWN_CHANGE)
                }
                op::RENAME => results.words(&UNKNOWN_CHANGE).words(&UNKNOWN_CHANGE),
                // The bitmaps of attributes are empty, so the client asks for them again.
                op::CREATE => results.words(&UNKNOWN_CHANGE).words(&[0]),
                op::GETATTR => results.words(&[0]).opaque(&[]),
                op::GETFH => results.opaque(handle),
                _ => continue,
            };
        }
        Some(Message::new_reply(
            message.call_id()?,
            status::OK,
            body.tag,
            body.count,
            &results,
        ))
    }
}

fn skip_file_type(reader: &mut Reader<'_>) -> Option<()> {
    const BLOCK_DEVICE: u32 = 3;
    const CHARACTER_DEVICE: u32 = 4;
    const SYMBOLIC_LINK: u32 = 5;
    match reader.word()? {
        BLOCK_DEVICE | CHARACTER_DEVICE => reader.skip_words(2),
        SYMBOLIC_LINK => reader.opaque().map(drop),
        _ => Some(()),
    }
}

fn skip_attributes(reader: &mut Reader<'_>) -> Option<()> {
    reader.skip_bitmap()?;
    reader.opaque().map(drop)
}
