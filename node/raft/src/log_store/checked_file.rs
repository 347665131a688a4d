//! The file under redb, which keeps redb from using a page that it has not verified.
//!
//! redb verifies its checksums only when it opens a file that was not closed. At other times it
//! panics on a damaged page, or copies the damage into a new page with a valid checksum. So every
//! file appears as not closed, and a page that is read again must be as it was last seen.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::ops::Bound;
use std::sync::{Mutex, MutexGuard, PoisonError};

use redb::backends::FileBackend;
use redb::{BackendError, DatabaseError, StorageBackend};

const PAGE_BYTES: usize = 4096;
/// The offset of the flags in the header of redb's file format 3, and two of those flags.
const FLAGS_OFFSET: usize = 9;
const RECOVERY_REQUIRED: u8 = 2;
const TWO_PHASE_COMMIT: u8 = 4;

#[derive(Debug)]
pub(super) struct CheckedFile {
    file: FileBackend,
    /// The checksum of each page that was read or written, by its offset. The header has none.
    checksums: Mutex<BTreeMap<u64, u32>>,
}

/// The offsets and checksums of the pages in `bytes`. redb transfers whole pages, except for the
/// header.
fn pages(offset: u64, bytes: &[u8]) -> impl Iterator<Item = (u64, u32)> {
    let offsets = (offset..).step_by(PAGE_BYTES);
    let (pages, _) = bytes.as_chunks::<PAGE_BYTES>();
    let checksums = pages.iter().map(|page| crc32fast::hash(page));
    offsets.zip(checksums).filter(|(offset, _)| *offset > 0)
}

impl CheckedFile {
    pub fn new(file: File) -> Result<Self, DatabaseError> {
        Ok(Self {
            file: FileBackend::new(file)?,
            checksums: Mutex::default(),
        })
    }

    fn checksums(&self) -> MutexGuard<'_, BTreeMap<u64, u32>> {
        self.checksums
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}

impl StorageBackend for CheckedFile {
    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.file.read(offset, out)?;
        if offset == 0
            && let Some(flags) = out.get_mut(FLAGS_OFFSET)
        {
            *flags = (*flags | RECOVERY_REQUIRED) & !TWO_PHASE_COMMIT;
        }
        let mut known = self.checksums();
        for (offset, checksum) in pages(offset, out) {
            if *known.entry(offset).or_insert(checksum) != checksum {
                let why = format!("the page at byte {offset} has changed on the disk");
                return Err(io::Error::new(io::ErrorKind::InvalidData, why));
            }
        }
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.checksums().retain(|offset, _| *offset < len);
        self.file.set_len(len)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.checksums().extend(pages(offset, data));
        self.file.write(offset, data)
    }

    fn close(&self) -> io::Result<()> {
        self.file.close()
    }

    fn try_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.file.try_lock_range(start, end)
    }

    fn try_lock_shared_range(
        &self,
        start: Bound<u64>,
        end: Bound<u64>,
    ) -> Result<bool, BackendError> {
        self.file.try_lock_shared_range(start, end)
    }

    fn lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.file.lock_range(start, end)
    }

    fn lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.file.lock_shared_range(start, end)
    }

    fn unlock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.file.unlock_range(start, end)
    }

    fn query_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.file.query_lock_range(start, end)
    }
}
