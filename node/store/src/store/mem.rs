//! Replica files in memory with fault injection, for tests.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use proto_base::id::ReplicaId;

use super::cache_generation::CacheGeneration;
use crate::replica::history::CATALOGUE_COPY_BYTES;
use crate::replica::layout::Layout;
use crate::replica::{DiskData, DiskError, DiskIo, FileKind, FileLengths};

/// Decides which operations fail.
pub type Fault = Arc<dyn Fn(&DiskIo) -> Option<DiskError> + Send + Sync>;

/// A pool in memory. Like a directory, it outlives the data plane that uses it.
#[derive(Clone, Default)]
pub struct MemPool {
    replicas: Arc<Mutex<BTreeMap<ReplicaId, Arc<MemFiles>>>>,
    fault: Arc<Mutex<Option<Fault>>>,
}

impl std::fmt::Debug for MemPool {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("MemPool")
            .field("replicas", &self.replicas)
            .finish_non_exhaustive()
    }
}

impl MemPool {
    /// Sets the hook that is called before every operation. With `None`, no operation fails.
    pub fn set_fault(&self, fault: Option<Fault>) {
        *self.fault.lock().expect("not poisoned") = fault;
    }

    /// The replica's files. With `create`, missing files are created.
    pub fn open(&self, replica: ReplicaId, create: bool) -> Option<Arc<MemFiles>> {
        let mut replicas = self.replicas.lock().expect("not poisoned");
        if create {
            let fault = self.fault.clone();
            let cache_generation = AtomicU64::new(1);
            let new = || {
                Arc::new(MemFiles {
                    data: Default::default(),
                    meta: Default::default(),
                    catalogue: Default::default(),
                    area: Default::default(),
                    cache_generation,
                    fault,
                })
            };
            return Some(replicas.entry(replica).or_insert_with(new).clone());
        }
        replicas.get(&replica).cloned()
    }

    pub fn delete(&self, replica: ReplicaId) {
        self.replicas.lock().expect("not poisoned").remove(&replica);
    }
}

/// A replica's files in memory.
pub struct MemFiles {
    data: Mutex<Vec<u8>>,
    meta: Mutex<Vec<u8>>,
    /// Empty until it is first used.
    catalogue: Mutex<Vec<u8>>,
    area: Mutex<Vec<u8>>,
    cache_generation: AtomicU64,
    fault: Arc<Mutex<Option<Fault>>>,
}

impl std::fmt::Debug for MemFiles {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("MemFiles")
            .field("lengths", &self.lengths())
            .finish_non_exhaustive()
    }
}

impl MemFiles {
    fn file(&self, file: FileKind) -> std::sync::MutexGuard<'_, Vec<u8>> {
        match file {
            FileKind::Data => self.data.lock(),
            FileKind::Meta | FileKind::Log => self.meta.lock(),
            FileKind::Catalogue => self.catalogue.lock(),
            FileKind::Area => self.area.lock(),
        }
        .expect("not poisoned")
    }

    /// Sets the files to the layout's lengths. With `wipe`, the meta file reads as zeroes.
    pub fn size(&self, layout: &Layout, wipe: bool) {
        if wipe {
            self.file(FileKind::Meta).clear();
            self.file(FileKind::Catalogue).clear();
        }
        self.file(FileKind::Meta)
            .resize(layout.meta_len() as usize, 0);
        self.file(FileKind::Data)
            .resize(layout.data_len() as usize, 0);
    }

    /// The current lengths of the two files.
    pub fn lengths(&self) -> FileLengths {
        FileLengths {
            data: self.file(FileKind::Data).len() as u64,
            meta: self.file(FileKind::Meta).len() as u64,
        }
    }

    /// See [`super::cache_generation`].
    pub(crate) fn cache_generation(&self) -> CacheGeneration {
        u128::from(self.cache_generation.load(Ordering::Relaxed)).to_le_bytes()
    }

    /// See [`super::cache_generation`].
    pub(crate) fn end_cache_generation(&self) {
        self.cache_generation.fetch_add(1, Ordering::Relaxed);
    }

    /// Changes a file's bytes, to simulate corruption.
    pub fn damage(&self, file: FileKind, change: impl FnOnce(&mut Vec<u8>)) {
        change(&mut self.file(file));
    }

    /// Executes an operation.
    ///
    /// # Errors
    /// The injected error, or an I/O error for a range past the end of a file.
    pub fn execute(&self, io: &DiskIo) -> Result<DiskData, DiskError> {
        let fault = self.fault.lock().expect("not poisoned").clone();
        if let Some(error) = fault.and_then(|fault| fault(io)) {
            return Err(error);
        }
        let addressed = super::describe(io).file;
        if addressed == FileKind::Catalogue {
            self.file(addressed)
                .resize(2 * CATALOGUE_COPY_BYTES as usize, 0);
        }
        let past_end = if addressed == FileKind::Area {
            DiskError::Missing
        } else {
            DiskError::Io
        };
        match io {
            DiskIo::Read { file, offset, len } => {
                let file = self.file(*file);
                let range = *offset as usize..*offset as usize + *len as usize;
                file.get(range)
                    .map(|bytes| DiskData::Read(bytes.to_vec()))
                    .ok_or(past_end)
            }
            DiskIo::Write {
                file,
                offset,
                bytes,
            } => {
                let mut file = self.file(*file);
                let range = *offset as usize..*offset as usize + bytes.len();
                file.get_mut(range).ok_or(past_end)?.copy_from_slice(bytes);
                Ok(DiskData::None)
            }
            DiskIo::Punch { offset, len } | DiskIo::Release { offset, len } => {
                let mut file = self.file(addressed);
                let range = *offset as usize..(*offset + *len) as usize;
                file.get_mut(range).ok_or(DiskError::Io)?.fill(0);
                Ok(DiskData::None)
            }
            DiskIo::Provide { offset, len } => {
                let mut area = self.file(FileKind::Area);
                let end = area.len().max((*offset + *len) as usize);
                area.resize(end, 0);
                Ok(DiskData::None)
            }
            DiskIo::RemoveArea => {
                *self.file(FileKind::Area) = Vec::new();
                Ok(DiskData::None)
            }
            DiskIo::Sync { .. } => Ok(DiskData::None),
            // These files have layout 3, which has no write log.
            DiskIo::Commit { .. } => Err(DiskError::Io),
        }
    }
}
