//! Detects that another program has removed, replaced or overwritten an open replica's files, and
//! puts removed files back. Everything here blocks.

use std::fs::{File, Metadata};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use rustix::fs::SeekFrom;
use rustix::io::Errno;

use super::cache_generation;
use super::file::{self, FilePair, FileProblem, Part};
use super::medium::Medium;
use super::open::{IfMissing, open_private};
use crate::replica::layout::PAGE;
use crate::replica::superblock::Superblock;
use crate::replica::{DiskData, DiskIo, FileKind};

/// The extension of a copy that is not complete yet.
const PARTIAL: &str = "restoring";
/// The extension of a file that was found in the place of an open replica's file.
const SET_ASIDE: &str = "displaced";
/// Bytes per read of a copy.
const COPY_BYTES: u64 = 1 << 20;
/// A read that overlaps the replica's own write of a superblock may be torn, so a bad result is
/// repeated after this pause.
const REREAD_PAUSE: Duration = Duration::from_millis(50);

/// What another program did to a replica's files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tampering {
    /// A file's path leads nowhere or to another file. The open file is intact.
    Displaced,
    /// The open file itself was truncated, or has an older or foreign superblock.
    Overwritten,
}

/// A file's ctime, in seconds and nanoseconds.
type ChangeTime = (i64, i64);

/// Identifies a file on this host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Inode {
    device: u64,
    number: u64,
}

/// What has been observed of a replica's open files.
#[derive(Debug)]
pub(super) struct Observed {
    /// Of the data file and of the meta file.
    inodes: [Inode; 2],
    /// The files' change times at the last inspection, and the superblock's generation then.
    last: Mutex<([ChangeTime; 2], Option<u64>)>,
    /// Whether a copy has taken the files' place. The lock is held during the copy.
    restored: Mutex<bool>,
    error: Mutex<Option<(Instant, Errno)>>,
    /// The pair in use. A growth replaces it.
    current: Mutex<Weak<FilePair>>,
}

/// Finds a replica's open files at their current size, without keeping them open.
#[derive(Clone, Debug, Default)]
pub struct Watched(Weak<Observed>);

impl Watched {
    /// Whether the files are still open.
    pub fn is_open(&self) -> bool {
        self.0.strong_count() > 0
    }

    /// The files, unless they have been closed.
    pub fn upgrade(&self) -> Option<Arc<FilePair>> {
        self.0
            .upgrade()?
            .current
            .lock()
            .expect("not poisoned")
            .upgrade()
    }
}

impl Observed {
    pub(super) fn new(data: &Metadata, meta: &Metadata) -> Self {
        let inodes = [inode(data), inode(meta)];
        Self {
            inodes,
            last: Default::default(),
            restored: Default::default(),
            error: Default::default(),
            current: Default::default(),
        }
    }

    /// Holds inspections back while the result lives, for changes that would look like tampering.
    pub(super) fn pause(&self) -> impl Sized {
        self.last.lock().expect("not poisoned")
    }

    pub(super) fn failed(&self, error: &io::Error) {
        *self.error.lock().expect("not poisoned") =
            Errno::from_io_error(error).map(|errno| (Instant::now(), errno));
    }
}

fn inode(stat: &Metadata) -> Inode {
    Inode {
        device: stat.dev(),
        number: stat.ino(),
    }
}

fn is_gone(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::NotFound | io::ErrorKind::NotADirectory
    )
}

impl FilePair {
    /// Makes every [`Watched`] of these files find this pair.
    pub fn watch(self: &Arc<Self>) -> Watched {
        *self.observed.current.lock().expect("not poisoned") = Arc::downgrade(self);
        Watched(Arc::downgrade(&self.observed))
    }

    /// The last I/O error on these files, if it is younger than `max_age`.
    pub fn recent_error(&self, max_age: Duration) -> Option<Errno> {
        let error = *self.observed.error.lock().expect("not poisoned");
        let own = error
            .filter(|(at, _)| at.elapsed() < max_age)
            .map(|(_, errno)| errno);
        own.or_else(|| self.opened_area()?.recent_error(max_age))
    }

    /// Each physical file with its path and inode, the data file first.
    fn physical(&self) -> impl Iterator<Item = (&File, PathBuf, Inode)> {
        let parts = [(Part::Data, FileKind::Data), (Part::Meta, FileKind::Meta)]
            .into_iter()
            .zip(self.observed.inodes);
        let count = if self.container().is_some() { 1 } else { 2 };
        parts
            .take(count)
            .map(|((part, kind), inode)| (self.part(part), self.path(kind), inode))
    }

    /// The physical files of the replica and of `area`, which is its open snapshot area.
    fn physical_with<'a>(
        &'a self,
        area: Option<&'a Self>,
    ) -> impl Iterator<Item = (&'a File, PathBuf, Inode)> {
        self.physical()
            .chain(area.into_iter().flat_map(Self::physical))
    }

    fn inspect_area(&self) -> Option<Tampering> {
        let state = self.area.as_ref()?;
        let area = state.opened()?;
        let least_len = state.least_len();
        let found = match area.path(FileKind::Area).metadata() {
            Ok(stat) if inode(&stat) != area.observed.inodes[0] => Tampering::Displaced,
            Ok(stat) if stat.len() < least_len => Tampering::Overwritten,
            Err(error) if is_gone(&error) => Tampering::Displaced,
            _ => return None,
        };
        // The replica itself may have removed the area meanwhile.
        state
            .opened()
            .is_some_and(|now| Arc::ptr_eq(&now, &area))
            .then_some(found)
    }

    /// Checks the files of an open replica in a directory. Unchanged files cost one `stat` each. An
    /// error, such as a directory that may not be searched, proves nothing and counts as no
    /// finding.
    pub fn inspect(&self) -> Option<Tampering> {
        match (self.inspect_own_files(), self.inspect_area()) {
            // A displaced file must be restored before anything closes it.
            (_, Some(Tampering::Displaced)) => Some(Tampering::Displaced),
            (own, area) => own.or(area),
        }
    }

    fn inspect_own_files(&self) -> Option<Tampering> {
        let mut changed = [(0, 0); 2];
        for ((_, path, known), changed) in self.physical().zip(&mut changed) {
            match path.metadata() {
                Ok(stat) if inode(&stat) == known => *changed = (stat.ctime(), stat.ctime_nsec()),
                Ok(_) => return Some(Tampering::Displaced),
                Err(error) => return is_gone(&error).then_some(Tampering::Displaced),
            }
        }
        let mut last = self.observed.last.lock().expect("not poisoned");
        if last.0 == changed {
            return None;
        }
        let lengths = self.lengths().ok()?;
        let layout = self.layout();
        if lengths.data < layout.data_len() || lengths.meta < layout.meta_len() {
            return Some(Tampering::Overwritten);
        }
        let is_current = |generation: Option<u64>| generation.is_some() && generation >= last.1;
        let mut generation = self.generation().ok()?;
        if !is_current(generation) {
            std::thread::sleep(REREAD_PAUSE);
            generation = self.generation().ok()?;
        }
        if !is_current(generation) {
            return Some(Tampering::Overwritten);
        }
        *last = (changed, generation);
        None
    }

    /// The highest generation of this replica's superblocks on disk.
    fn generation(&self) -> io::Result<Option<u64>> {
        let mut highest = None;
        for offset in [0, PAGE] {
            if let DiskData::Read(page) = self.execute(&DiskIo::Read {
                file: FileKind::Meta,
                offset,
                len: PAGE as u32,
            })? {
                let copy = Superblock::decode(&page)
                    .ok()
                    .filter(|copy| copy.ids.replica == self.replica());
                highest = highest.max(copy.map(|copy| copy.generation));
            }
        }
        Ok(highest)
    }

    /// When the open data file or the snapshot area last changed.
    pub fn changed_at(&self) -> Option<(i64, i64)> {
        let own = self
            .part(Part::Data)
            .metadata()
            .ok()
            .map(|stat| (stat.ctime(), stat.ctime_nsec()));
        own.max(self.opened_area().and_then(|area| area.changed_at()))
    }

    /// Whether a file was deleted from the file system that holds the pool's path. If so, the pool
    /// is not merely unmounted or moved.
    pub fn was_deleted_here(&self) -> bool {
        let here = self.dir().ancestors().find_map(|dir| dir.metadata().ok());
        let is_deleted = |file: &File| file.metadata().is_ok_and(|stat| stat.nlink() == 0);
        let area = self.opened_area();
        self.physical_with(area.as_deref()).any(|(file, _, inode)| {
            is_deleted(file) && here.as_ref().is_some_and(|h| h.dev() == inode.device)
        })
    }

    /// Whether a path no longer leads to its open file. The snapshot area does not count.
    pub(super) fn is_displaced(&self) -> bool {
        self.displaced(None).next().is_some()
    }

    fn displaced<'a>(
        &'a self,
        area: Option<&'a Self>,
    ) -> impl Iterator<Item = (&'a File, PathBuf)> {
        let all = self
            .physical_with(area)
            .filter(|(_, path, known)| !path.metadata().is_ok_and(|stat| inode(&stat) == *known));
        all.map(|(file, path, _)| (file, path))
    }

    /// Checks that the pool's directory can take a copy of the displaced files.
    ///
    /// # Errors
    /// [`FileProblem`], which names the directory.
    pub fn check_restorable(&self) -> Result<(), FileProblem> {
        let check = || {
            rustix::fs::access(self.dir(), rustix::fs::Access::WRITE_OK)?;
            let fs = rustix::fs::statvfs(self.dir())?;
            let area = self.opened_area();
            let blocks = self
                .displaced(area.as_deref())
                .map(|(file, _)| Ok(file.metadata()?.blocks()))
                .sum::<io::Result<u64>>()?;
            if blocks * 512 > fs.f_bavail * fs.f_frsize {
                Err(Errno::NOSPC.into())
            } else {
                Ok(())
            }
        };
        check().map_err(|source| FileProblem::Io {
            path: self.dir().to_owned(),
            source,
        })
    }

    /// Durably copies the displaced files of a closed replica back to their paths, once. The copy
    /// has every write that the open files had, so it inherits their page-cache generation, and
    /// reopening it is like restarting a process.
    ///
    /// # Errors
    /// [`FileProblem`]. The open files are unchanged.
    pub fn restore(&self) -> Result<(), FileProblem> {
        let mut restored = self.observed.restored.lock().expect("not poisoned");
        if *restored {
            return Ok(());
        }
        self.check_restorable()?;
        let area = self.opened_area();
        if self
            .physical_with(area.as_deref())
            .any(|(file, ..)| file.sync_data().is_err())
        {
            cache_generation::end(self.cache_key());
            self.drop_cache();
        }
        let displaced: Vec<_> = self.displaced(area.as_deref()).collect();
        let put_back = || {
            displaced.iter().try_for_each(|(file, path)| {
                copy_sparse(file, &path.with_added_extension(PARTIAL))
            })?;
            for (_, path) in &displaced {
                set_aside(path)?;
                std::fs::rename(path.with_added_extension(PARTIAL), path)?;
            }
            self.path(FileKind::Meta).metadata()
        };
        let meta = put_back().map_err(|source| {
            discard_partial_copies(self.dir());
            FileProblem::Io {
                path: self.path(FileKind::Data),
                source,
            }
        })?;
        file::sync_dir(self.dir())?;
        cache_generation::pass_on(self.cache_key(), &file::cache_key(&meta));
        *restored = true;
        Ok(())
    }

    /// Gives up a closed replica's displaced files, so that the next open recreates the replica.
    ///
    /// # Errors
    /// [`FileProblem`], which names the file.
    pub fn abandon(&self) -> Result<(), FileProblem> {
        let area = self.opened_area();
        for (_, path) in self.displaced(area.as_deref()) {
            set_aside(&path).map_err(|source| FileProblem::Io { path, source })?;
        }
        cache_generation::end(self.cache_key());
        file::delete(self.dir(), self.replica()).map(drop)
    }
}

/// Keeps a file that another program put at `path`.
fn set_aside(path: &Path) -> io::Result<()> {
    let aside = path.with_added_extension(SET_ASIDE);
    match std::fs::rename(path, &aside) {
        Ok(()) => {
            tracing::warn!(path = %aside.display(), "kept a file that had taken an open replica's place")
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(error),
    }
    Ok(())
}

/// Frees the space of copies that were interrupted.
pub fn discard_partial_copies(dir: &Path) {
    let paths = std::fs::read_dir(dir)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path());
    let is_ours = |path: &PathBuf| {
        let id = path.file_prefix().and_then(|id| id.to_str());
        path.extension().is_some_and(|end| end == PARTIAL)
            && id.is_some_and(|id| uuid::Uuid::try_parse(id).is_ok())
    };
    for path in paths.filter(is_ours) {
        _ = std::fs::remove_file(path);
    }
}

/// Copies the allocated pages of `from`, which may be open for direct I/O, and syncs the copy.
fn copy_sparse(from: &File, to: &Path) -> io::Result<()> {
    let to = open_private(to, IfMissing::Create)?;
    let len = from.metadata()?.len();
    to.set_len(0)?;
    to.set_len(len)?;
    let mut at = 0;
    let end = len / PAGE * PAGE;
    while at < end {
        let data = match rustix::fs::seek(from, SeekFrom::Data(at)) {
            Err(Errno::NXIO) => break,
            data => data?,
        };
        let hole = rustix::fs::seek(from, SeekFrom::Hole(data))?
            .next_multiple_of(PAGE)
            .min(end);
        for offset in (data / PAGE * PAGE..hole).step_by(COPY_BYTES as usize) {
            to.write_all_at(
                &Medium::read(from, offset, COPY_BYTES.min(hole - offset) as usize)?,
                offset,
            )?;
        }
        at = hole;
    }
    to.sync_all()
}
