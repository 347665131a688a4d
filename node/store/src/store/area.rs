//! A replica's snapshot area: `<replica>.area` beside its container, or a logical volume.
//! Everything here blocks.
//!
//! The open area is a [`FilePair`] of its own, so its reads, writes and syncs take the same paths
//! as the container's.
//!
//! ```text
//! file:    0  the area
//! volume:  0  guard, 1 MiB     1 MiB  the area     then  a guard of 1 MiB
//! ```

use std::fmt::Debug;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use proto_base::pool::footprint::{GUARD, area_margin};
use rustix::fs::FallocateFlags;
use rustix::io::Errno;

use super::file::{self, FilePair, FileProblem, Part};
use super::medium::Medium;
use super::open::{IfMissing, IoMode, open_private};
use super::{container, describe, device};
use crate::replica::history::PoolShare;
use crate::replica::layout::PAGE;
use crate::replica::{DiskData, DiskIo, FileKind};

/// Bytes per write where space is allocated by writing zeroes.
const ZERO_BYTES: u64 = 1 << 20;

/// Manages the logical volume for one replica's area. Every method but the first two may wait for
/// LVM.
pub(crate) trait AreaVolume: Debug + Send + Sync {
    /// Whether the volume takes space only as it is written.
    fn is_thin(&self) -> bool;
    /// The free space of its thin pool, as last reported.
    fn free_bytes(&self) -> u64;
    /// The device of the active volume. `None` only if the volume is known not to exist.
    fn find(&self) -> io::Result<Option<PathBuf>>;
    /// Creates or extends the volume to at least `bytes`, with room to spare where the pool has it.
    /// Returns its device.
    fn reserve(&self, bytes: u64) -> io::Result<PathBuf>;
    /// Removes the volume, if it exists.
    fn remove(&self) -> io::Result<()>;
}

/// The area of one container, whether or not it exists.
#[derive(Debug, Default)]
pub(super) struct Area {
    /// `None` in a directory.
    volume: Option<Box<dyn AreaVolume>>,
    /// The data thread takes this lock, so it is never held during I/O.
    open: Mutex<Option<Arc<FilePair>>>,
    /// Held while the area is opened, extended or removed.
    changing: Mutex<()>,
    /// The least length that the file must have, or the length at which the volume's guards were
    /// erased.
    known_len: AtomicU64,
    /// The length of the open volume, or 0.
    volume_len: AtomicU64,
    is_extending: AtomicBool,
}

impl Area {
    /// The area beside a container in a directory. An existing file is opened at once, so that it
    /// cannot be lost later.
    pub(super) fn in_directory(container: &FilePair) -> Result<Self, FileProblem> {
        let area = Self::default();
        match area.open_file(container, IfMissing::Fail) {
            Ok(_) | Err(FileProblem::Missing { .. }) => Ok(area),
            Err(problem) => Err(problem),
        }
    }

    /// An area in a logical volume, which is looked for when the core first uses it.
    pub(super) fn in_volume(volume: Box<dyn AreaVolume>) -> Self {
        Self {
            volume: Some(volume),
            ..Self::default()
        }
    }

    pub(super) fn opened(&self) -> Option<Arc<FilePair>> {
        self.open.lock().expect("not poisoned").clone()
    }

    /// The least length of an area in a directory. A shorter file has been truncated.
    pub(super) fn least_len(&self) -> u64 {
        self.known_len.load(Ordering::Acquire)
    }

    /// Executes any operation on the area of `container`.
    pub(super) fn execute(
        self: &Arc<Self>,
        container: &FilePair,
        io: &DiskIo,
    ) -> io::Result<DiskData> {
        match *io {
            DiskIo::Provide { offset, len } => self.provide(container, offset, len)?,
            DiskIo::Release { offset, len } => {
                self.find(container)?
                    .map_or(Ok(()), |area| self.release(&area, offset, len))?;
            }
            DiskIo::RemoveArea => self.remove()?,
            _ => {
                let missing = || {
                    io::Error::new(
                        io::ErrorKind::UnexpectedEof,
                        "the snapshot area does not exist",
                    )
                };
                return self.find(container)?.ok_or_else(missing)?.execute(io);
            }
        }
        Ok(DiskData::None)
    }

    fn change(&self) -> MutexGuard<'_, ()> {
        self.changing.lock().expect("not poisoned")
    }

    fn find(&self, container: &FilePair) -> io::Result<Option<Arc<FilePair>>> {
        let (None, Some(volume)) = (self.opened(), &self.volume) else {
            return Ok(self.opened());
        };
        let _alone = self.change();
        match self.opened() {
            None => volume
                .find()?
                .map(|path| self.open_volume(container, &path))
                .transpose(),
            opened => Ok(opened),
        }
    }

    fn open_file(
        &self,
        container: &FilePair,
        if_missing: IfMissing,
    ) -> Result<Arc<FilePair>, FileProblem> {
        let path = file::path(container.dir(), container.replica(), FileKind::Area);
        let problem = |source| FileProblem::opening(&path, source);
        let opened = open_private(&path, if_missing).map_err(problem)?;
        file::lock(&opened, &path)?;
        let second = File::open(&path).map_err(problem)?;
        let mut area = container
            .open_area(opened, second, &path, 0)
            .map_err(problem)?;
        area.set_io_mode(if container.is_direct() {
            IoMode::Direct
        } else {
            IoMode::Buffered
        })?;
        self.known_len
            .store(area.container_len().map_err(problem)?, Ordering::Release);
        Ok(self.keep(area))
    }

    fn open_volume(&self, container: &FilePair, path: &Path) -> io::Result<Arc<FilePair>> {
        let opened = device::open_exclusive(path).map_err(io::Error::other)?;
        let second = opened.try_clone()?;
        let mut area = container.open_area(opened, second, path, GUARD)?;
        area.set_io_mode(IoMode::Direct).map_err(io::Error::other)?;
        self.volume_len
            .store(area.container_len()?, Ordering::Release);
        Ok(self.keep(area))
    }

    fn keep(&self, area: FilePair) -> Arc<FilePair> {
        self.open
            .lock()
            .expect("not poisoned")
            .insert(Arc::new(area))
            .clone()
    }

    fn provide(self: &Arc<Self>, container: &FilePair, offset: u64, len: u64) -> io::Result<()> {
        let Some(volume) = &self.volume else {
            return self.provide_in_file(container, offset, len);
        };
        let needed = offset + len + 2 * GUARD;
        let area = match self.opened() {
            Some(area) if needed <= self.least_len() => area,
            _ => self.extend_now(volume.as_ref(), container, needed)?,
        };
        if volume.is_thin() {
            let allocated =
                write_zeroes(&area, offset, len).and_then(|()| area.part(Part::Meta).sync_data());
            return allocated.inspect_err(|_| _ = self.release(&area, offset, len));
        }
        if self.least_len() < needed + area_margin(needed) {
            self.extend_ahead(area, needed);
        }
        Ok(())
    }

    fn provide_in_file(&self, container: &FilePair, offset: u64, len: u64) -> io::Result<()> {
        let _alone = self.change();
        let area = match self.opened() {
            Some(area) => area,
            // The pool may have been unmounted, and the area must not be created in its mount
            // point.
            None if container.is_displaced() => {
                return Err(io::Error::other("the replica's file has been displaced"));
            }
            None => self
                .open_file(container, IfMissing::Create)
                .map_err(into_io)?,
        };
        let allocate =
            || rustix::fs::fallocate(area.part(Part::Data), FallocateFlags::empty(), offset, len);
        let allocated = match rustix::io::retry_on_intr(allocate) {
            Err(Errno::OPNOTSUPP) => write_zeroes(&area, offset, len),
            other => other.map_err(io::Error::from),
        };
        // A failed allocation may have taken all that the file system had left.
        allocated.inspect_err(|_| _ = self.release(&area, offset, len))?;
        // The kernel reports a writeback error once per open file description, and the core's sync
        // must get it (R9).
        area.part(Part::Meta).sync_all()?;
        self.known_len.fetch_max(offset + len, Ordering::AcqRel);
        // An open file without a directory is still usable, and is about to be restored.
        if area.is_displaced() {
            Ok(())
        } else {
            file::sync_dir(container.dir()).map_err(into_io)
        }
    }

    /// Opens the volume with a length of at least `needed` bytes.
    fn extend_now(
        &self,
        volume: &dyn AreaVolume,
        container: &FilePair,
        needed: u64,
    ) -> io::Result<Arc<FilePair>> {
        let _alone = self.change();
        let area = match self.opened() {
            Some(area) if area.container_len()? >= needed => area,
            Some(area) => volume.reserve(needed).map(|_| area)?,
            None => self.open_volume(container, &volume.reserve(needed)?)?,
        };
        self.erase_guards(&area)?;
        if self.least_len() < needed {
            return Err(io::Error::other("the device is shorter than LVM reports"));
        }
        Ok(area)
    }

    /// Extends the volume on another thread, so that no write has to wait for `lvextend`.
    fn extend_ahead(self: &Arc<Self>, area: Arc<FilePair>, needed: u64) {
        if self.is_extending.swap(true, Ordering::AcqRel) {
            return;
        }
        // The area may be removed before the thread starts, and must then stay removed.
        let this = self.clone();
        let area = Arc::downgrade(&area);
        let extend = move || {
            let _alone = this.change();
            if let (Some(volume), Some(area)) = (&this.volume, area.upgrade())
                && let Err(error) = volume
                    .reserve(needed)
                    .and_then(|_| this.erase_guards(&area))
            {
                tracing::warn!(path = %area.path(FileKind::Area).display(), %error, "cannot extend the snapshot area");
            }
            this.is_extending.store(false, Ordering::Release);
        };
        if std::thread::Builder::new()
            .name("md99-area".into())
            .spawn(extend)
            .is_err()
        {
            self.is_extending.store(false, Ordering::Release);
        }
    }

    /// Erases the signatures that new extents may have brought to the ends of the volume. Needs the
    /// `changing` lock.
    fn erase_guards(&self, area: &FilePair) -> io::Result<()> {
        let device = area.part(Part::Meta);
        let len = area.container_len()?;
        if len != self.least_len() && len >= 2 * GUARD {
            device.write_zeroes(0, GUARD)?;
            container::wipe_guard(device, len)?;
            device.sync()?;
            self.known_len.store(len, Ordering::Release);
            self.volume_len.store(len, Ordering::Release);
        }
        Ok(())
    }

    fn release(&self, area: &FilePair, offset: u64, len: u64) -> io::Result<()> {
        if self.volume.as_ref().is_some_and(|volume| !volume.is_thin()) {
            return Ok(());
        }
        match area.execute(&DiskIo::Punch { offset, len }) {
            Err(error) if error.kind() != io::ErrorKind::Unsupported => Err(error),
            _ => Ok(()),
        }
    }

    fn remove(&self) -> io::Result<()> {
        let _alone = self.change();
        let area = self.open.lock().expect("not poisoned").take();
        self.known_len.store(0, Ordering::Release);
        self.volume_len.store(0, Ordering::Release);
        if let Some(volume) = &self.volume {
            drop(area);
            return volume.remove();
        }
        // A file that has taken the area's place belongs to another program.
        let Some(area) = area.filter(|area| !area.is_displaced()) else {
            return Ok(());
        };
        if let Err(error) = std::fs::remove_file(area.path(FileKind::Area)) {
            *self.open.lock().expect("not poisoned") = Some(area);
            return Err(error);
        }
        file::sync_dir(area.dir()).map_err(into_io)
    }
}

impl FilePair {
    /// Keeps this container's area in a logical volume.
    pub(crate) fn set_area_volume(&mut self, volume: Box<dyn AreaVolume>) {
        self.area = Some(Arc::new(Area::in_volume(volume)));
    }

    /// The snapshot area, if it is open.
    pub(crate) fn opened_area(&self) -> Option<Arc<Self>> {
        self.area.as_ref()?.opened()
    }

    /// Whether these files must pass `io` on to their area.
    pub(super) fn is_for_area(&self, io: &DiskIo) -> bool {
        describe(io).file == FileKind::Area && !self.is_area()
    }

    /// The open area, if `io` reads, writes or syncs it.
    pub(super) fn area_for(&self, io: &DiskIo) -> Option<Arc<Self>> {
        let is_transfer = matches!(
            io,
            DiskIo::Read { .. } | DiskIo::Write { .. } | DiskIo::Sync { .. }
        );
        if is_transfer && self.is_for_area(io) {
            self.opened_area()
        } else {
            None
        }
    }

    /// How much of the pool this replica's sweep may hold, as one of `sweeps` (S9).
    pub(crate) fn pool_share(&self, sweeps: u64) -> io::Result<PoolShare> {
        Ok(
            match self.area.as_ref().and_then(|area| area.volume.as_ref()) {
                Some(volume) if volume.is_thin() => PoolShare::of(
                    volume.free_bytes(),
                    device::thin_chunk_bytes(self.device()),
                    sweeps,
                ),
                Some(_) => PoolShare::UNLIMITED,
                None => {
                    let fs = rustix::fs::fstatvfs(self.part(Part::Data))?;
                    // A tmpfs without a limit reports no blocks at all.
                    if fs.f_blocks == 0 {
                        PoolShare::UNLIMITED
                    } else {
                        PoolShare::of(fs.f_bavail * fs.f_frsize, PAGE, sweeps)
                    }
                }
            },
        )
    }

    /// The bytes that an area in a thick logical volume can use without being extended;
    /// otherwise 0. Does not block.
    pub(crate) fn reserved_area_bytes(&self) -> u64 {
        let thick = self
            .area
            .as_ref()
            .filter(|area| area.volume.as_ref().is_some_and(|volume| !volume.is_thin()));
        thick.map_or(0, |area| {
            area.volume_len
                .load(Ordering::Acquire)
                .saturating_sub(2 * GUARD)
        })
    }
}

fn write_zeroes(area: &FilePair, offset: u64, len: u64) -> io::Result<()> {
    let (file, start) = area.place(FileKind::Area, offset, len);
    (0..len)
        .step_by(ZERO_BYTES as usize)
        .try_for_each(|done| file.write_zeroes(start + done, ZERO_BYTES.min(len - done)))
}

/// Keeps the error number, which tells a full file system from a failing one.
fn into_io(problem: FileProblem) -> io::Error {
    match problem {
        FileProblem::Io { source, .. } => source,
        other => io::Error::other(other),
    }
}
