//! The record of recent changes to directories (F7). nfsd keeps its replies in memory, so the next
//! server would execute a retransmitted rename again, and report that its source is missing.
//!
//! The file is a ring of 4 KiB blocks. Each holds a CRC-32 of its remainder, and then these fields
//! in XDR, padded with zeroes:
//!
//! ```text
//! version | number, 8 bytes | state | request id, 24 bytes | operation | directory | name | new handle
//! ```
//!
//! Version 1 describes an entry of a directory. Version 2 describes an extended attribute, and has
//! its file in place of the directory. Only NFS 4.2 writes it, which needs feature level 7.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::nfs::call::{Change, MAX_HANDLE_BYTES, Name};
use crate::nfs::xdr::{Reader, Writer};

pub const BLOCK_BYTES: usize = 4096;
/// A change is forgotten after this many further ones.
pub const BLOCKS: usize = 1024;
const ENTRY_VERSION: u32 = 1;
const ATTRIBUTE_VERSION: u32 = 2;
const CRC_BYTES: usize = 4;

/// The share's file system.
pub trait Store: Send + Sync {
    /// The file handle of an entry, or `None` if the entry or its directory does not exist. An
    /// attribute that exists has an empty handle.
    fn look_up(&self, name: &Name) -> io::Result<Option<Vec<u8>>>;
    fn read_ledger(&self) -> io::Result<Vec<u8>>;
    /// The block must become durable no later than any change that follows.
    fn write_ledger(&self, index: usize, block: &[u8]) -> io::Result<()>;
    /// Fails if the file system can no longer commit a change.
    fn prove_writable(&self) -> io::Result<()>;
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    /// The name was as the change needs it, and no other call could touch it.
    Begun = 0,
    Done = 1,
    Failed = 2,
}

pub struct Entry {
    number: u64,
    state: State,
    change: Change,
    handle: Vec<u8>,
}

impl Entry {
    fn index(&self) -> usize {
        (self.number % BLOCKS as u64) as usize
    }

    fn encode(&self) -> Vec<u8> {
        let Change {
            request,
            operation,
            name,
        } = &self.change;
        let mut block = Writer(vec![0; CRC_BYTES]);
        let version = if name.is_attribute {
            ATTRIBUTE_VERSION
        } else {
            ENTRY_VERSION
        };
        block.words(&[version]).raw(&self.number.to_be_bytes());
        block
            .words(&[self.state as u32])
            .raw(request)
            .words(&[*operation]);
        block
            .opaque(&name.directory)
            .opaque(&name.entry)
            .opaque(&self.handle);
        let mut block = block.0;
        block.resize(BLOCK_BYTES, 0);
        let crc = crc32fast::hash(&block[CRC_BYTES..]);
        block[..CRC_BYTES].copy_from_slice(&crc.to_be_bytes());
        block
    }

    /// A valid checksum does not prove that an agent wrote the block.
    fn decode(block: &[u8]) -> Option<Self> {
        let mut reader = Reader::new(block);
        let crc = reader.word()?;
        let name = match reader.word()? {
            ENTRY_VERSION => Name::new,
            ATTRIBUTE_VERSION => Name::attribute,
            _ => return None,
        };
        if crc != crc32fast::hash(&block[CRC_BYTES..]) {
            return None;
        }
        Some(Self {
            number: u64::from_be_bytes(reader.array()?),
            state: *[State::Begun, State::Done, State::Failed].get(reader.word()? as usize)?,
            change: Change {
                request: reader.array()?,
                operation: reader.word()?,
                name: name(reader.opaque()?, reader.opaque()?)?,
            },
            handle: reader
                .opaque()
                .filter(|it| it.len() <= MAX_HANDLE_BYTES)?
                .to_vec(),
        })
    }
}

/// Its methods wait for the volume, except for [`Self::done_earlier`].
pub struct Ledger {
    pub store: Box<dyn Store>,
    next: AtomicU64,
    /// The changes of earlier servers, with the handles of the files that they created.
    done: BTreeMap<Change, Vec<u8>>,
}

impl Ledger {
    /// Finishes the entries that the last server had begun. Call it before any client is admitted.
    pub fn open(store: Box<dyn Store>) -> io::Result<Self> {
        let blocks = store.read_ledger()?;
        let mut ledger = Self {
            store,
            next: AtomicU64::new(0),
            done: BTreeMap::new(),
        };
        for (index, block) in blocks.chunks(BLOCK_BYTES).enumerate() {
            // The verdict on a misplaced entry would overwrite another entry at every start.
            let Some(mut entry) = Entry::decode(block).filter(|it| it.index() == index) else {
                continue;
            };
            ledger
                .next
                .fetch_max(entry.number.wrapping_add(1), Ordering::Relaxed);
            if entry.state == State::Begun {
                ledger.finish(&mut entry)?;
            }
            if entry.state == State::Done {
                ledger.done.insert(entry.change, entry.handle);
            }
        }
        Ok(ledger)
    }

    /// If an earlier server has made this change, returns the handle of any file that it created.
    pub fn done_earlier(&self, change: &Change) -> Option<&[u8]> {
        self.done.get(change).map(Vec::as_slice)
    }

    /// Records a change before nfsd gets it, unless it is bound to fail. The caller keeps other
    /// calls off its names until it has called [`Self::finish`].
    pub fn begin(&self, change: Change) -> io::Result<Option<Entry>> {
        // nfsd meets the same error, and reports it.
        let Ok(found) = self.store.look_up(&change.name) else {
            return Ok(None);
        };
        if found.is_some() == change.adds_name() {
            return Ok(None);
        }
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        let entry = Entry {
            number,
            state: State::Begun,
            change,
            handle: Vec::new(),
        };
        self.write(&entry).map(|()| Some(entry))
    }

    /// Records whether the name has changed. nfsd must have committed or refused the change.
    pub fn finish(&self, entry: &mut Entry) -> io::Result<()> {
        match self.store.look_up(&entry.change.name) {
            Ok(found) if found.is_some() == entry.change.adds_name() => {
                entry.state = State::Done;
                entry.handle = found.unwrap_or_default();
            }
            // Without proof, a retransmission goes to nfsd.
            _ => entry.state = State::Failed,
        }
        self.write(entry)
    }

    fn write(&self, entry: &Entry) -> io::Result<()> {
        self.store.write_ledger(entry.index(), &entry.encode())
    }
}
