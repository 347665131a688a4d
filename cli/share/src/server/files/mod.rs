//! A share's file system, as its server's thread has mounted it.
//!
//! ```text
//! files/                what clients see
//! server/clients-ID/    nfsdcld's record of the clients that may reclaim their locks
//! server/ledger         the recent changes to directories
//! server/reserve/       room for nfsdcld to start in a full share
//! server/trimmed        its time is that of the last trim
//! ```

#[cfg(test)]
mod tests;

use std::ffi::CString;
use std::fs::{self, File, Permissions};
use std::io::{self, Read};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::time::SystemTime;

use cli_host::Outcome;
use cli_host::disk::Disk;
use proto_base::id::VolumeId;
use rustix::fs::{
    AtFlags, FallocateFlags, IFlags, OFlags, fallocate, getxattr, ioctl_getflags, ioctl_setflags,
    renameat, statvfs, unlinkat,
};

use super::directory::Directory;
use crate::Attempt;
use crate::nfs::call::Name;
use crate::relay::ledger::{BLOCK_BYTES, BLOCKS, Store};
use crate::sys::{self, FileId};

/// Each server has its own tmpfs here.
pub const BASE: &str = "/run/md99-shares";
pub const VOLUME: &str = "/run/md99-shares/volume";
pub const EXPORT: &str = "/run/md99-shares/volume/files";
const FILES: &str = "files";
const UNFINISHED_FILES: &str = "files.new";
const SERVER: &str = "server";
const TRIMMED: &str = "trimmed";
const LEDGER: &str = "ledger";
const LEDGER_BYTES: u64 = (BLOCKS * BLOCK_BYTES) as u64;
const RESERVE: &str = "reserve";
const RESERVE_BYTES: u64 = 1 << 20;
const RESERVE_FILES: u64 = 4;
/// The unit of `st_blocks`.
const SECTOR_BYTES: u64 = 512;

/// A clone is another server, and does not wait for its origin's clients.
fn clients_name(volume: VolumeId) -> String {
    format!("clients-{volume}")
}

pub fn clients_directory(volume: VolumeId) -> String {
    format!("{VOLUME}/{SERVER}/{}", clients_name(volume))
}

fn root() -> io::Result<Directory> {
    File::open(VOLUME).map(Directory)
}

pub fn open_trimmed() -> io::Result<File> {
    root()?
        .directory(SERVER)?
        .provide_file(TRIMMED, OFlags::empty())
}

/// Creates the directory if necessary. No path through this mount follows a link, which also
/// protects nfsdcld (F9). Clients resolve their links themselves.
pub fn mount_at(source: &str, target: &str, kind: &str, options: &str) -> Outcome {
    let flags = libc::MS_NODEV | libc::MS_NOSUID | libc::MS_NOATIME | libc::MS_NOSYMFOLLOW;
    let mounted =
        fs::create_dir_all(target).and_then(|()| sys::mount(source, target, kind, flags, options));
    mounted.cannot(&format!("mount {source}"))
}

/// Dropping it unmounts the volume.
pub struct Mounted(VolumeId);

impl Mounted {
    pub fn new(disk: &Disk, volume: VolumeId) -> Outcome<Self> {
        // The thread has its own mask, and nfsdcld inherits it.
        rustix::process::umask(0o077.into());
        mount_at("tmpfs", BASE, "tmpfs", "size=1m")?;
        mount_at(
            &disk.node().to_string_lossy(),
            VOLUME,
            "ext4",
            "errors=remount-ro",
        )?;
        let mounted = Self(volume);
        let created = root().and_then(|root| create_layout(&root));
        created.cannot("create the share's directories")?;
        Ok(mounted)
    }

    /// An ordinary unmount would empty the journal, which may have the only copy of writes that the
    /// volume has lost (F4).
    pub fn abort(&self) {
        // The file system may have stopped already.
        let _ = File::open(VOLUME).and_then(|root| sys::abort_ext4(&root));
    }

    /// nfsdcld writes to its database when nfsd starts. A full share must start too, or no client
    /// could delete a file.
    pub fn with_reserve_freed<T>(&self, start: impl FnOnce() -> Outcome<T>) -> Outcome<T> {
        let prepare = || {
            let server = root()?.directory(SERVER)?;
            let space = statvfs(VOLUME)?;
            if space.f_bavail * space.f_frsize < RESERVE_BYTES || space.f_ffree < RESERVE_FILES {
                free_reserve(&server);
                server.0.sync_all()?;
            }
            provide_clients(&server, self.0).map(|()| server)
        };
        let server = prepare().cannot("create the record of clients")?;
        let started = start();
        if let Err(error) = create_reserve(&server) {
            tracing::warn!(%error, "the share has no room for its whole reserve");
        }
        started
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        if let Err(error) = sys::unmount(VOLUME) {
            tracing::warn!(%error, "cannot unmount a share's volume; the next server replays its journal");
        }
    }
}

/// Repeating it after a crash is harmless. The exported directory appears last.
fn create_layout(root: &Directory) -> io::Result<()> {
    let has_files = match root.directory(FILES) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => false,
        opened => opened.map(|_| true)?,
    };
    let server = root.provide_directory(SERVER)?;
    // SQLite commits by unlinking its journal, and does not sync the directory afterwards (F5).
    // New directories inherit the flag.
    let flags = ioctl_getflags(&server.0)?;
    if !flags.contains(IFlags::DIRSYNC) {
        ioctl_setflags(&server.0, flags | IFlags::DIRSYNC)?;
    }
    provide_ledger(&server)?;
    if has_files {
        return Ok(());
    }
    server.provide_file(TRIMMED, OFlags::empty())?;
    // A squashed root could not give its users a directory, so all may create one.
    let unfinished = root.provide_directory(UNFINISHED_FILES)?;
    unfinished
        .0
        .set_permissions(Permissions::from_mode(0o777))?;
    renameat(&root.0, UNFINISHED_FILES, &root.0, FILES)?;
    root.0.sync_all()
}

/// Gives the ledger its size, and keeps its entries. All its blocks are written, so that a later
/// write needs neither space nor the journal.
fn provide_ledger(server: &Directory) -> io::Result<()> {
    let ledger = server.provide_file(LEDGER, OFlags::empty())?;
    let found = ledger.metadata()?;
    if found.len() == LEDGER_BYTES && found.blocks() >= LEDGER_BYTES / SECTOR_BYTES {
        return Ok(());
    }
    ledger.set_len(LEDGER_BYTES)?;
    ledger.write_all_at(&read_blocks(&ledger)?, 0)?;
    ledger.sync_all()
}

fn read_blocks(ledger: &File) -> io::Result<Vec<u8>> {
    let mut blocks = Vec::with_capacity(BLOCKS * BLOCK_BYTES);
    ledger.take(LEDGER_BYTES).read_to_end(&mut blocks)?;
    Ok(blocks)
}

/// SQLite resolves links itself, whatever the mount's flags say.
fn provide_clients(server: &Directory, volume: VolumeId) -> io::Result<()> {
    server
        .provide_directory(&clients_name(volume))?
        .remove_special_files()
}

fn create_reserve(server: &Directory) -> io::Result<()> {
    let reserve = server.provide_directory(RESERVE)?;
    for number in 0..RESERVE_FILES {
        let file = reserve.provide_file(&number.to_string(), OFlags::empty())?;
        fallocate(
            file,
            FallocateFlags::empty(),
            0,
            RESERVE_BYTES / RESERVE_FILES,
        )?;
    }
    Ok(())
}

/// Any part of the reserve may be missing. Other entries stay.
fn free_reserve(server: &Directory) {
    if let Ok(reserve) = server.directory(RESERVE) {
        for number in 0..RESERVE_FILES {
            let _ = unlinkat(&reserve.0, number.to_string(), AtFlags::empty());
        }
    }
    let _ = unlinkat(&server.0, RESERVE, AtFlags::REMOVEDIR);
}

#[repr(C, align(4096))]
struct Aligned([u8; BLOCK_BYTES]);

/// What the relay needs of the file system.
pub struct Files {
    export: File,
    server: Directory,
    ledger: File,
    fsid: u32,
}

impl Files {
    pub fn open(fsid: u32) -> io::Result<Self> {
        let root = root()?;
        let server = root.directory(SERVER)?;
        Ok(Self {
            export: root.directory(FILES)?.0,
            ledger: server.provide_file(LEDGER, OFlags::DIRECT)?,
            server,
            fsid,
        })
    }

    /// The start of nfsd's file handles: version 1, no authentication, a numbered export, the kind
    /// of the file's id, and that number. Clients keep handles, so the kernel never changes this.
    fn handle_header(&self, kind: u8) -> Vec<u8> {
        [[1, 0, 1, kind], self.fsid.to_ne_bytes()].concat()
    }

    /// The result only stands for the file, so even a FIFO or a link is safe to open.
    fn locate(&self, handle: &[u8], flags: OFlags) -> io::Result<File> {
        const ROOT: u8 = 0;
        let foreign = || io::Error::from(io::ErrorKind::InvalidInput);
        let kind = *handle.get(3).ok_or_else(foreign)?;
        let id = handle
            .strip_prefix(&self.handle_header(kind)[..])
            .ok_or_else(foreign)?;
        if kind == ROOT {
            return self.export.try_clone();
        }
        FileId::new(kind, id)
            .ok_or_else(foreign)?
            .locate(&self.export, flags)
    }

    fn look_up_entry(&self, name: &Name) -> io::Result<Vec<u8>> {
        let directory = self.locate(&name.directory, OFlags::DIRECTORY)?;
        let id = FileId::of(&directory, &CString::new(name.entry.clone())?)?;
        Ok([&self.handle_header(id.kind as u8), id.bytes()].concat())
    }

    fn look_up_attribute(&self, name: &Name) -> io::Result<()> {
        let file = self.locate(&name.directory, OFlags::empty())?;
        // `fgetxattr` refuses such a descriptor. This path ends at the file, even if that is a link.
        let path = format!("/proc/thread-self/fd/{}", file.as_raw_fd());
        let attribute = [&b"user."[..], &name.entry].concat();
        getxattr(path, attribute, &mut [0_u8; 0])?;
        Ok(())
    }
}

impl Store for Files {
    fn look_up(&self, name: &Name) -> io::Result<Option<Vec<u8>>> {
        let found = if name.is_attribute {
            self.look_up_attribute(name).map(|()| Vec::new())
        } else {
            self.look_up_entry(name)
        };
        match found {
            Ok(handle) => Ok(Some(handle)),
            Err(error)
                if matches!(
                    error.raw_os_error(),
                    Some(libc::ENOENT | libc::ESTALE | libc::ENODATA)
                ) =>
            {
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    fn read_ledger(&self) -> io::Result<Vec<u8>> {
        read_blocks(&self.server.provide_file(LEDGER, OFlags::empty())?)
    }

    /// ext4 flushes the volume's cache before it commits its journal, so a direct write suffices.
    fn write_ledger(&self, index: usize, block: &[u8]) -> io::Result<()> {
        let mut aligned = Aligned([0; BLOCK_BYTES]);
        aligned.0.copy_from_slice(block);
        self.ledger
            .write_all_at(&aligned.0, (index * BLOCK_BYTES) as u64)
    }

    fn prove_writable(&self) -> io::Result<()> {
        self.ledger.set_modified(SystemTime::now())?;
        self.ledger.sync_all()
    }
}
