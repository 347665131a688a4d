//! System calls that no dependency wraps safely.
#![expect(unsafe_code, reason = "no dependency wraps these calls safely")]

use std::ffi::{CStr, CString};
use std::fs::File;
use std::io;
use std::net::Ipv4Addr;
use std::os::fd::{AsRawFd, FromRawFd};
use std::os::unix::process::CommandExt;
use std::process::Command;

use libc::{c_int, c_ulong};
use rustix::fs::OFlags;
use rustix::process::{Signal, set_parent_process_death_signal};
use socket2::{Domain, Socket, Type};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::net::TcpSocket;

const FITRIM: libc::Ioctl = 0xc018_5879_u32 as libc::Ioctl;
const EXT4_IOC_SHUTDOWN: libc::Ioctl = 0x8004_587d_u32 as libc::Ioctl;
const MAX_HANDLE_BYTES: usize = 128;

fn checked(result: impl Into<i64>) -> io::Result<c_int> {
    match result.into() {
        ..0 => Err(io::Error::last_os_error()),
        value => Ok(value as c_int),
    }
}

/// Gives this thread its own network, mounts and host name. Threads and processes that it starts
/// share them.
pub fn enter_new_namespaces() -> io::Result<()> {
    let kinds = libc::CLONE_NEWNET | libc::CLONE_NEWNS | libc::CLONE_NEWUTS;
    // SAFETY: the thread keeps its table of file descriptors.
    checked(unsafe { libc::unshare(kinds) })?;
    // The host's unmounts must arrive here, or this copy of its mounts would keep their disks busy.
    mount("none", "/", "", libc::MS_REC | libc::MS_SLAVE, "")?;
    let socket = Socket::new(Domain::IPV4, Type::DGRAM, None)?;
    // SAFETY: zeroes are a valid request, which outlives the call.
    checked(unsafe {
        let mut request: libc::ifreq = std::mem::zeroed();
        request.ifr_name[..2].copy_from_slice(&[b'l' as _, b'o' as _]);
        request.ifr_ifru.ifru_flags = libc::IFF_UP as _;
        libc::ioctl(socket.as_raw_fd(), libc::SIOCSIFFLAGS as _, &request)
    })
    .map(drop)
}

pub fn mount(
    source: &str,
    target: &str,
    kind: &str,
    flags: c_ulong,
    options: &str,
) -> io::Result<()> {
    let source = CString::new(source)?;
    let target = CString::new(target)?;
    let kind = CString::new(kind)?;
    let options = CString::new(options)?;
    // SAFETY: the strings outlive the call.
    checked(unsafe {
        libc::mount(
            source.as_ptr(),
            target.as_ptr(),
            kind.as_ptr(),
            flags,
            options.as_ptr().cast(),
        )
    })
    .map(drop)
}

pub fn unmount(target: &str) -> io::Result<()> {
    let target = CString::new(target)?;
    // SAFETY: the string outlives the call.
    checked(unsafe { libc::umount2(target.as_ptr(), 0) }).map(drop)
}

/// Leaves the choice of the port to `connect`. `bind` would shun the ports of recent connections, so
/// a client that keeps reconnecting could use them all up (F10).
pub fn bind_without_port(socket: &TcpSocket, source: Ipv4Addr) -> io::Result<()> {
    let is_on: c_int = 1;
    // SAFETY: the value has that size, and outlives the call.
    checked(unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            libc::IPPROTO_IP,
            libc::IP_BIND_ADDRESS_NO_PORT,
            (&raw const is_on).cast(),
            size_of::<c_int>() as libc::socklen_t,
        )
    })?;
    socket.bind((source, 0).into())
}

pub fn watch_for_input(file: File) -> io::Result<AsyncFd<File>> {
    // SAFETY: the file owns its descriptor, and never changes it.
    Ok(unsafe { AsyncFd::register_with_interest(file, Interest::READABLE) }?)
}

/// Has the kernel kill the command's process when the thread that starts it ends.
pub fn end_with_this_thread(command: &mut Command) {
    // SAFETY: the closure makes one system call, and does not allocate.
    unsafe { command.pre_exec(|| Ok(set_parent_process_death_signal(Some(Signal::KILL))?)) };
}

/// Discards the free blocks in a range of the file system that holds `file`.
pub fn trim(file: &File, offset: u64, bytes: u64) -> io::Result<()> {
    let shortest_extent = 0;
    let mut range = [offset, bytes, shortest_extent];
    // SAFETY: the array has the layout of `struct fstrim_range`.
    checked(unsafe { libc::ioctl(file.as_raw_fd(), FITRIM, &mut range) }).map(drop)
}

/// Stops the ext4 that holds `file` as a crash would, so that the next mount replays its journal.
pub fn abort_ext4(file: &File) -> io::Result<()> {
    const NO_LOG_FLUSH: u32 = 2;
    // SAFETY: the request reads one `u32`.
    checked(unsafe { libc::ioctl(file.as_raw_fd(), EXT4_IOC_SHUTDOWN, &NO_LOG_FLUSH) }).map(drop)
}

/// A file system's own identifier of a file, as `struct file_handle`.
#[repr(C)]
pub struct FileId {
    length: u32,
    pub kind: c_int,
    bytes: [u8; MAX_HANDLE_BYTES],
}

impl FileId {
    pub fn new(kind: u8, id: &[u8]) -> Option<Self> {
        let mut bytes = [0; MAX_HANDLE_BYTES];
        bytes.get_mut(..id.len())?.copy_from_slice(id);
        Some(Self {
            length: id.len() as u32,
            kind: kind.into(),
            bytes,
        })
    }

    /// Follows no symbolic link.
    pub fn of(directory: &File, name: &CStr) -> io::Result<Self> {
        let mut id = Self {
            length: MAX_HANDLE_BYTES as u32,
            kind: 0,
            bytes: [0; MAX_HANDLE_BYTES],
        };
        let mut mount: c_int = 0;
        // SAFETY: `length` is the room in `bytes`, and all arguments outlive the call.
        checked(unsafe {
            libc::syscall(
                libc::SYS_name_to_handle_at,
                directory.as_raw_fd(),
                name.as_ptr(),
                &raw mut id,
                &raw mut mount,
                0,
            )
        })?;
        Ok(id)
    }

    pub fn bytes(&self) -> &[u8] {
        &self.bytes[..self.length as usize]
    }

    /// Opens the file with this identifier with `O_PATH`, in the file system that holds `within`.
    pub fn locate(&self, within: &File, flags: OFlags) -> io::Result<File> {
        let flags = (flags | OFlags::PATH | OFlags::CLOEXEC).bits();
        // SAFETY: `length` is within `bytes`, and the new descriptor has no other owner.
        unsafe {
            let opened = libc::syscall(
                libc::SYS_open_by_handle_at,
                within.as_raw_fd(),
                &raw const *self,
                flags,
            );
            Ok(File::from_raw_fd(checked(opened)?))
        }
    }
}
