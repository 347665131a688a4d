//! Finds the users of a disk that leave no trace on it.
//!
//! A guest's qemu opens a raw disk without `O_EXCL`, so neither the kernel nor LVM refuses that
//! disk. Only the descriptors in `/proc` show it. Reading those of other processes needs
//! `CAP_SYS_PTRACE`, and a security module or a container can hide them even so. Such a process may
//! have any disk open, unless the operator has listed it in [`IGNORED_PIDS`]. `disks.sh` has the
//! same check for hosts without md99.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::{AtFlags, CWD, FileType, StatxFlags, statx};
use rustix::io::Errno;

use super::report::Report;
use super::scan::{Numbers, attribute};

/// udev, LVM and `smartctl` open a disk for a moment. It is in use if this many searches say so.
const SEARCHES: u32 = 6;
const SEARCH_INTERVAL: Duration = Duration::from_millis(400);
/// The limit for all searches together.
const TIMEOUT: Duration = Duration::from_secs(30);
/// The ids of hidden processes that use no disk. Like those ids, the file lasts until the reboot.
const IGNORED_PIDS: &str = "run/md99-ignored-pids";
/// A refusal names at most this many hidden processes.
const MAX_NAMED: usize = 8;

/// Why a disk must be left alone.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InUse {
    #[error("{device} is open in {user}")]
    Open { device: String, user: String },
    #[error("{device} may be open in {}, whose files are hidden", named(.processes))]
    Hidden {
        device: String,
        processes: Processes,
    },
    #[error("cannot tell whether a process has {device} open: {why}")]
    Unknown { device: String, why: String },
}

/// The command of each process, by its id.
type Processes = BTreeMap<u32, String>;

fn named(processes: &Processes) -> String {
    let first = processes.iter().take(MAX_NAMED);
    let names: Vec<String> = first.map(|(pid, command)| name(*pid, command)).collect();
    match processes.len() - names.len() {
        0 => names.join(", "),
        more => format!("{} and {more} more", names.join(", ")),
    }
}

fn name(pid: u32, command: &str) -> String {
    format!("process {pid} ({command})")
}

impl InUse {
    pub fn next_step(&self) -> String {
        match self {
            Self::Open { .. } => {
                "choose another disk, or stop its user if the contents are not needed".into()
            }
            Self::Hidden { processes, .. } => {
                let pids = processes.keys().take(MAX_NAMED);
                let pids: Vec<String> = pids.map(u32::to_string).collect();
                format!(
                    "run md99 as root with CAP_SYS_PTRACE; or, if you know that the disk is unused, run \
                     `echo {} >>/{IGNORED_PIDS}` as root on its host, and repeat the command",
                    pids.join(" ")
                )
            }
            Self::Unknown { .. } => {
                "check that md99 can read /proc and /sys, and repeat the command".into()
            }
        }
    }
}

/// What one search has found.
#[derive(Debug, Default)]
struct Users {
    /// The processes and loop devices that have the disk open.
    certain: BTreeSet<String>,
    /// The processes whose descriptors cannot be read.
    hidden: Processes,
}

impl Users {
    fn verdict(mut self, device: String) -> Result<(), InUse> {
        if let Some(user) = self.certain.pop_first() {
            return Err(InUse::Open { device, user });
        }
        if self.hidden.is_empty() {
            return Ok(());
        }
        let processes = self.hidden;
        Err(InUse::Hidden { device, processes })
    }
}

/// The descriptors that count.
#[derive(Clone, Copy, PartialEq)]
enum Access {
    Any,
    Write,
}

/// Checks that no process has a disk open that is about to be overwritten.
pub async fn check_new_disk(device: &str) -> Result<(), InUse> {
    check(device, Access::Any).await
}

/// Checks that no process can write to the disks of a volume group. The host sees the groups on
/// its guests' raw disks too. Monitors may keep a disk of the host's own group open for reading.
pub async fn check_group(report: &Report) -> Result<(), InUse> {
    for device in report.disks.iter().filter_map(|it| it.device.as_deref()) {
        check(device, Access::Write).await?;
    }
    Ok(())
}

async fn check(device: &str, access: Access) -> Result<(), InUse> {
    let path = PathBuf::from(device);
    let search = move || {
        let root = Path::new("/");
        users(root, &numbers_of(root, &path)?, access)
    };
    judge(device, search, SEARCH_INTERVAL, TIMEOUT).await
}

async fn judge(
    device: &str,
    search: impl Fn() -> io::Result<Users> + Send + 'static,
    interval: Duration,
    timeout: Duration,
) -> Result<(), InUse> {
    let last = tokio::task::spawn_blocking(move || {
        let mut users = search()?;
        for _ in 1..SEARCHES {
            if users.certain.is_empty() && users.hidden.is_empty() {
                break;
            }
            std::thread::sleep(interval);
            users = search()?;
        }
        io::Result::Ok(users)
    });
    let device = device.to_owned();
    let why = match tokio::time::timeout(timeout, last).await {
        Ok(Ok(Ok(users))) => return users.verdict(device),
        Ok(Ok(Err(error))) => error.to_string(),
        Ok(Err(error)) => error.to_string(),
        Err(_) => format!("the search has not ended after {} s", timeout.as_secs()),
    };
    Err(InUse::Unknown { device, why })
}

/// The number of a device, and for a partition also that of its disk.
fn numbers_of(root: &Path, device: &Path) -> io::Result<Numbers> {
    let own = block_number(device)?.ok_or_else(|| io::Error::other("it is not a block device"))?;
    let dir = root.join("sys/dev/block").join(&own);
    let mut numbers = Numbers::from([own]);
    if dir.join("partition").exists() {
        let disk = attribute(&dir, "../dev");
        numbers.insert(disk.ok_or_else(|| io::Error::other("sysfs does not name its disk"))?);
    }
    Ok(numbers)
}

/// Takes cached attributes, because the file may be on a network file system whose server is down.
fn block_number(path: &Path) -> io::Result<Option<String>> {
    let stat = statx(CWD, path, AtFlags::STATX_DONT_SYNC, StatxFlags::TYPE)?;
    let is_block = FileType::from_raw_mode(stat.stx_mode.into()) == FileType::BlockDevice;
    Ok(is_block.then(|| format!("{}:{}", stat.stx_rdev_major, stat.stx_rdev_minor)))
}

/// The processes and loop devices that have one of these devices open, on the host whose `/proc`
/// and `/sys` are under `root`. Devices are compared by number, because a container has its own
/// nodes.
fn users(root: &Path, numbers: &Numbers, access: Access) -> io::Result<Users> {
    let is_wanted =
        |path: &Path| matches!(block_number(path), Ok(Some(number)) if numbers.contains(&number));
    let ignored = proto_base::typed::read(root.join(IGNORED_PIDS)).unwrap_or_default();
    let mut users = Users::default();
    let mut has_seen_a_file = false;
    for process in entries(&root.join("proc"))? {
        let id = process.file_name().unwrap_or_default().to_string_lossy();
        let Ok(pid) = id.parse::<u32>() else {
            continue;
        };
        let command = || {
            let command = attribute(&process, "comm").unwrap_or_default();
            proto_base::text::printable(&command)
        };
        let Ok(descriptors) = descriptors(&process) else {
            if may_have_files(&process) && !ignored.split_whitespace().any(|it| it == id) {
                users.hidden.insert(pid, command());
            }
            continue;
        };
        has_seen_a_file |= !descriptors.is_empty();
        let counts = |it: &PathBuf| is_wanted(it) && (access == Access::Any || may_write(it));
        if descriptors.iter().any(counts) {
            users.certain.insert(name(pid, &command()));
        }
    }
    if !has_seen_a_file {
        return Err(io::Error::other("/proc lists no open file"));
    }
    for device in entries(&root.join("sys/block"))? {
        if attribute(&device, "loop/backing_file").is_some_and(|file| is_wanted(Path::new(&file))) {
            let name = device.file_name().unwrap_or_default().to_string_lossy();
            users.certain.insert(format!("loop device {name}"));
        }
    }
    Ok(users)
}

/// The links to a process's open files. Once its first thread has ended, only the others list them.
fn descriptors(process: &Path) -> io::Result<Vec<PathBuf>> {
    let mut links = entries(&process.join("fd"))?;
    if links.is_empty() {
        for thread in entries(&process.join("task"))? {
            links.append(&mut entries(&thread.join("fd"))?);
        }
    }
    // A link that can be read but not followed leads to FUSE or NFS, and not to a disk.
    for link in &links {
        unless_gone(link, fs::read_link(link))?;
    }
    Ok(links)
}

/// A kernel thread, a zombie and a process that is ending have no memory, and use no descriptor.
fn may_have_files(process: &Path) -> bool {
    let may_have_memory = |thread: &PathBuf| {
        let path = thread.join("status");
        match unless_gone(&path, proto_base::file::read(&path)) {
            Ok(status) => String::from_utf8_lossy(&status.unwrap_or_default()).contains("VmSize:"),
            Err(_) => true,
        }
    };
    match entries(&process.join("task")) {
        Ok(threads) => threads.iter().any(may_have_memory),
        Err(_) => true,
    }
}

/// The mode of a descriptor's link tells how the file was opened.
fn may_write(descriptor: &Path) -> bool {
    let link = descriptor.symlink_metadata();
    link.is_ok_and(|link| link.mode() & 0o200 != 0)
}

/// A directory that has disappeared is empty.
fn entries(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let listed = fs::read_dir(dir).and_then(|list| list.map(|entry| Ok(entry?.path())).collect());
    Ok(unless_gone(dir, listed)?.unwrap_or_default())
}

/// Processes end and close files during the search. The kernel denies access to the descriptors of
/// a process that has just ended, so the path is tested again.
fn unless_gone<T>(path: &Path, result: io::Result<T>) -> io::Result<Option<T>> {
    let is_gone = |error: &io::Error| {
        matches!(
            Errno::from_io_error(error),
            Some(Errno::NOENT | Errno::SRCH)
        )
    };
    match result {
        Ok(value) => Ok(Some(value)),
        Err(error) if is_gone(&error) => Ok(None),
        Err(_) if path.symlink_metadata().is_err_and(|error| is_gone(&error)) => Ok(None),
        Err(error) => Err(io::Error::other(format!("{}: {error}", path.display()))),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;
    use std::sync::atomic::{AtomicU32, Ordering};
    use std::sync::mpsc;

    use rustix::fs::{Mode, makedev, mknodat};

    use super::*;

    /// A directory that stands for a host. Its device nodes are never opened.
    struct Host(tempfile::TempDir);

    impl Host {
        fn new() -> Option<Self> {
            let host = Self(tempfile::tempdir().unwrap());
            for (name, minor) in [("disk", 0), ("alias", 0), ("part", 1), ("spare", 16)] {
                let number = makedev(240, minor);
                let kind = FileType::BlockDevice;
                if mknodat(CWD, host.path(name), kind, Mode::empty(), number).is_err() {
                    oracle::skip::skip("root");
                    return None;
                }
            }
            host.write("proc/7/comm", "qemu\n");
            host.link("proc/7/fd/0", "proc/7/comm");
            Some(host)
        }

        fn path(&self, name: &str) -> PathBuf {
            let path = self.0.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            path
        }

        fn write(&self, name: &str, text: &str) {
            fs::write(self.path(name), text).unwrap();
        }

        fn link(&self, name: &str, target: &str) {
            symlink(self.path(target), self.path(name)).unwrap();
        }

        fn search(&self, device: &str) -> io::Result<Users> {
            let numbers = numbers_of(self.0.path(), &self.path(device))?;
            users(self.0.path(), &numbers, Access::Any)
        }

        fn users_of(&self, device: &str) -> io::Result<Vec<String>> {
            Ok(Vec::from_iter(self.search(device)?.certain))
        }

        fn verdict(&self) -> Result<(), InUse> {
            self.search("disk").unwrap().verdict("/dev/sdb".into())
        }

        fn hide_process_8(&self, status: &str) {
            self.write("proc/8/comm", "init\n");
            self.write("proc/8/task/8/status", status);
            self.write("proc/8/fd/3", "cannot be read as a link");
        }
    }

    #[test]
    fn a_disk_is_in_use_under_any_name_and_with_its_partitions() {
        let Some(host) = Host::new() else { return };
        host.link("proc/7/fd/9", "alias");
        host.write("sys/block/sdb/dev", "240:0\n");
        host.write("sys/block/sdb/sdb1/partition", "1\n");
        host.link("sys/dev/block/240:1", "sys/block/sdb/sdb1");
        for device in ["disk", "part"] {
            assert_eq!(host.users_of(device).unwrap(), ["process 7 (qemu)"]);
        }
        assert!(host.users_of("spare").unwrap().is_empty());
        let spare = host.path("spare");
        host.write("sys/block/loop3/loop/backing_file", spare.to_str().unwrap());
        assert_eq!(host.users_of("spare").unwrap(), ["loop device loop3"]);
    }

    #[test]
    fn a_process_keeps_its_disk_after_its_first_thread_has_ended() {
        let Some(host) = Host::new() else { return };
        host.write("proc/8/comm", "guest\n");
        host.link("proc/8/task/9/fd/3", "disk");
        assert_eq!(host.users_of("disk").unwrap(), ["process 8 (guest)"]);
    }

    #[test]
    fn a_hidden_process_refuses_the_disk_until_the_operator_lists_it() {
        let Some(host) = Host::new() else { return };
        host.hide_process_8("VmSize: 4 kB\n");
        host.write(IGNORED_PIDS, "88\n");
        let refusal = host.verdict().unwrap_err();
        assert_eq!(
            refusal.to_string(),
            "/dev/sdb may be open in process 8 (init), whose files are hidden"
        );
        let step = refusal.next_step();
        assert!(step.contains("`echo 8 >>/run/md99-ignored-pids`"), "{step}");
        host.write(IGNORED_PIDS, "88\n7 8\n");
        assert_eq!(host.verdict(), Ok(()));

        // The list does not excuse a process that is seen to have the disk open.
        host.link("proc/7/fd/9", "disk");
        assert!(matches!(host.verdict(), Err(InUse::Open { .. })));
    }

    #[test]
    fn a_hidden_zombie_counts_only_while_one_of_its_threads_runs() {
        let Some(host) = Host::new() else { return };
        host.hide_process_8("State: Z (zombie)\n");
        assert_eq!(host.verdict(), Ok(()));
        host.write("proc/8/task/9/status", "VmSize: 4 kB\n");
        assert!(matches!(host.verdict(), Err(InUse::Hidden { .. })));
    }

    #[test]
    fn an_empty_list_of_descriptors_proves_nothing() {
        let Some(host) = Host::new() else { return };
        host.write("proc/8/comm", "has ended\n");
        assert_eq!(host.verdict(), Ok(()));
        fs::remove_dir_all(host.path("proc")).unwrap();
        let error = host.users_of("disk").unwrap_err().to_string();
        assert_eq!(error, "/proc lists no open file");
    }

    #[test]
    fn a_reader_is_told_from_a_writer() {
        use std::os::fd::AsRawFd;

        let writer = tempfile::NamedTempFile::new().unwrap();
        let reader = fs::File::open(writer.path()).unwrap();
        let writes = |fd: i32| may_write(Path::new(&format!("/proc/self/fd/{fd}")));
        assert!(writes(writer.as_raw_fd()) && !writes(reader.as_raw_fd()));
    }

    #[tokio::test]
    async fn only_a_lasting_user_counts() {
        for (found_times, is_refused) in [(0, false), (SEARCHES - 1, false), (SEARCHES, true)] {
            let searches = AtomicU32::new(0);
            let search = move || {
                // A script may pass the disk from one short process to the next.
                let count = searches.fetch_add(1, Ordering::Relaxed);
                let mut users = Users::default();
                if count < found_times {
                    users.certain.insert(name(count, "dd"));
                }
                Ok(users)
            };
            let verdict = judge("/dev/sdb", search, Duration::ZERO, TIMEOUT).await;
            assert_eq!(verdict.is_err(), is_refused, "{found_times}");
        }
    }

    #[tokio::test]
    async fn a_search_that_fails_or_hangs_refuses_the_disk() {
        let fails = || Err(io::Error::other("denied"));
        let verdict = judge("/dev/sdb", fails, Duration::ZERO, TIMEOUT).await;
        assert!(matches!(verdict, Err(InUse::Unknown { .. })), "{verdict:?}");

        let (_release, released) = mpsc::channel::<()>();
        let hangs = move || {
            _ = released.recv();
            Ok(Users::default())
        };
        let verdict = judge("/dev/sdb", hangs, Duration::ZERO, Duration::from_millis(10)).await;
        assert!(matches!(verdict, Err(InUse::Unknown { .. })), "{verdict:?}");
    }
}
