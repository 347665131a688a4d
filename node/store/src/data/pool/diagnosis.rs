//! Finds out what is wrong with a directory pool, and gives it a code, a cause and a next step.
//!
//! The sentences are stored in raft, so they contain no figure that keeps changing.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use proto_cluster::cluster::ReasonCode::*;
use proto_cluster::cluster::{PoolDetail, Reason};
use rustix::fs::Access;

use crate::data::{PoolStat, ReplicaProblem};
use crate::store::FileProblem;

/// A node leaves this file in a pool's directory if it had to create the directory.
pub(super) const CREATED: &str = "md99-created";
/// A file system with less free space cannot take another region.
const FULL_BYTES: u64 = proto_base::limits::REGION_SIZE;
/// A pool is nearly full when its file system has less than 1/`NEARLY_FULL` of the pool's capacity
/// free.
const NEARLY_FULL: u64 = 20;

/// Whether `path` is the root of another file system than its parent's. Blocks.
pub fn is_mount_point(path: &Path) -> bool {
    matches!((path.metadata(), path.join("..").metadata()), (Ok(own), Ok(parent)) if own.dev() != parent.dev())
}

/// The state of the pool in `dir`. `identity` says whether the right file system is there, and
/// `placed` is the size of its replicas when fully written. Blocks.
pub(super) fn examine(
    dir: &Path,
    identity: Result<(), FileProblem>,
    stat: &PoolStat,
    placed: u64,
) -> PoolDetail {
    let mut detail = PoolDetail::default();
    let path = dir.display();
    if dir.join(CREATED).exists() {
        let cause = format!(
            "its path did not exist, so the node created it: {path} may be a typo or a missing mount"
        );
        let marker = quoted(&dir.join(CREATED));
        let next = format!(
            "correct `path` or set `require_mount = true`, or accept it with `rm {marker}`"
        );
        detail.add_note(Reason::new(PoolPathCreated, cause).with_next(next));
    }
    let usable = identity.and_then(|()| {
        let fs = rustix::fs::access(dir, Access::READ_OK | Access::WRITE_OK | Access::EXEC_OK)
            .and_then(|()| rustix::fs::statvfs(dir));
        fs.map_err(|errno| FileProblem::Io {
            path: dir.to_owned(),
            source: errno.into(),
        })
    });
    let fs = match usable {
        Ok(fs) => fs,
        Err(problem) => {
            detail.add_problem(describe(&problem));
            return PoolDetail {
                closed: true,
                ..detail
            };
        }
    };
    let size = fs.f_blocks.saturating_mul(fs.f_frsize);
    if size < stat.capacity {
        detail.physical_bytes = size;
    }
    let free = fs.f_bavail.saturating_mul(fs.f_frsize);
    let growth = placed.saturating_sub(stat.taken);
    let next = format!(
        "free space in {path}; `df -h {}` shows how much is left",
        quoted(dir)
    );
    if free < FULL_BYTES {
        detail.closed = true;
        let full = Reason::new(PoolFull, "its file system is full").with_next(next);
        // Replicas that are fully written need no more space.
        if growth > 0 {
            detail.add_problem(full)
        } else {
            detail.add_note(full)
        }
    } else if free < growth.min(stat.capacity / NEARLY_FULL) {
        let cause = "its file system is nearly full, and its replicas can still grow";
        detail.add_problem(Reason::new(PoolNearlyFull, cause).with_next(next));
    } else if fs.f_files > 0 && fs.f_favail == 0 {
        detail.closed = true;
        let cause = "its file system has no free inodes, so it takes no new replicas";
        let next = format!(
            "delete other files; `df -i {}` shows how many are left",
            quoted(dir)
        );
        detail.add_note(Reason::new(PoolNoInodes, cause).with_next(next));
    } else if free < crate::container::reserve_bytes(dir, size) {
        let cause = "its file system has less free space than the chart's storage.reservedPercent, \
                     so the kubelet may soon evict pods";
        detail.add_note(Reason::new(PoolNearlyFull, cause).with_next(next));
    }
    detail
}

/// `what` went wrong, followed by the cause and the next step.
pub fn explain(what: &str, problem: &ReplicaProblem) -> Reason {
    let reason = match problem {
        ReplicaProblem::Files(problem) => describe(problem),
        problem => Reason::new(ReplicaFaulted, problem.to_string()),
    };
    Reason {
        cause: format!("{what}: {}", reason.cause),
        ..reason
    }
}

/// The cause and the next step.
pub fn describe(problem: &FileProblem) -> Reason {
    let dir_of = |path: &Path| quoted(path.parent().unwrap_or(path));
    let as_it_is = |code| Reason::new(code, problem.to_string());
    match problem {
        FileProblem::Io { path, source } => describe_error(path, source),
        FileProblem::NotMountPoint { path } => {
            let cause = format!("its disk is not mounted: {problem}");
            Reason::new(PoolNotMounted, cause).with_next(format!("run `mount {}`", quoted(path)))
        }
        FileProblem::Unmounted { path } => {
            let cause = format!("its disk is not mounted, or is new: {} is missing", path.display());
            let next = format!("run `mount {}`, or for a new disk `touch {}`", dir_of(path), quoted(path));
            Reason::new(PoolNotMounted, cause).with_next(next)
        }
        FileProblem::OtherPool { path, found } => {
            let cause = format!("its disk is swapped with another: {} says \"{found}\"", path.display());
            let next =
                format!("correct the mounts (`findmnt -T {}`), or empty that file to reuse the disk", dir_of(path));
            Reason::new(PoolSwapped, cause).with_next(next)
        }
        FileProblem::InUse { .. } => as_it_is(PoolShared).with_next("give each pool a directory of its own"),
        FileProblem::OtherReplicas { path, .. } => as_it_is(PoolShared).with_next(format!(
            "give each pool a directory of its own, or correct the mounts (`findmnt -T {}`); a reinstalled node takes \
             its pools back with `cluster join`",
            quoted(path)
        )),
        FileProblem::DanglingLink { path, .. } => as_it_is(PoolMissing)
            .with_next(format!("mount its disk, or correct the link that `ls -l {}` shows", quoted(path))),
        FileProblem::PrivateTmp { .. } => as_it_is(PoolUnusable).with_next("use a directory such as /srv/md99"),
        FileProblem::InContainer { .. } => as_it_is(PoolUnusable).with_next("add it to the chart's storage.pools"),
        FileProblem::Locked { path } => {
            as_it_is(PoolLocked).with_next(format!("find it with `fuser -v {}`", quoted(path)))
        }
        _ => as_it_is(ReplicaFaulted),
    }
}

fn describe_error(path: &Path, error: &io::Error) -> Reason {
    // The remedy applies to the whole pool.
    let is_replica = path
        .file_prefix()
        .and_then(|id| id.to_str())
        .is_some_and(|id| uuid::Uuid::try_parse(id).is_ok());
    let pool = if is_replica && path.extension().is_some() {
        path.parent().unwrap_or(path)
    } else {
        path
    };
    let word = quoted(pool);
    let (code, cause, next) = match error.kind() {
        io::ErrorKind::StorageFull => (
            PoolFull,
            "its disk is full",
            format!("free space; `df -h {word}` shows how much is left"),
        ),
        io::ErrorKind::QuotaExceeded => (
            PoolFull,
            "its disk quota is full",
            "raise the quota that `repquota -a` shows".into(),
        ),
        io::ErrorKind::ReadOnlyFilesystem => (
            PoolReadOnly,
            "its file system is read-only",
            format!(
                "look for disk errors with `dmesg`, then remount what `findmnt -T {word}` shows read-write"
            ),
        ),
        io::ErrorKind::PermissionDenied => (
            PoolNoPermission,
            "the node has no permission to write there",
            format!(
                "run `chown -R {0} {word} && chmod -R u+rwX {word}`",
                rustix::process::getuid().as_raw()
            ),
        ),
        io::ErrorKind::NotFound | io::ErrorKind::NotADirectory => (
            PoolMissing,
            "its directory is gone",
            format!("put it back, or run `mount {word}`"),
        ),
        _ => (
            DiskFailing,
            "its disk fails",
            format!("look for errors of {word} with `dmesg`"),
        ),
    };
    Reason::new(code, format!("{cause}: {error}")).with_next(next)
}

/// A path as one word of a shell command.
fn quoted(path: &Path) -> String {
    let text = path.display().to_string();
    let is_plain = text
        .chars()
        .all(|c| c.is_ascii_alphanumeric() || "/._-+,:@%".contains(c));
    if is_plain {
        text
    } else {
        format!("'{}'", text.replace('\'', r"'\''"))
    }
}

#[cfg(test)]
mod tests {
    use rustix::io::Errno;

    use super::*;

    #[test]
    fn each_cause_is_named_with_a_command_in_which_the_path_is_one_word() {
        let path = || std::path::PathBuf::from("/srv/it's; $HOME/file");
        let io = |errno: Errno| FileProblem::Io {
            path: path(),
            source: errno.into(),
        };
        for (problem, cause) in [
            (io(Errno::NOSPC), "full"),
            (io(Errno::ROFS), "read-only"),
            (io(Errno::ACCESS), "no permission"),
            (io(Errno::NOENT), "gone"),
            (FileProblem::NotMountPoint { path: path() }, "not mounted"),
            (FileProblem::Unmounted { path: path() }, "not mounted"),
            (
                FileProblem::OtherPool {
                    path: path(),
                    found: "pool b".into(),
                },
                "swapped",
            ),
        ] {
            let reason = describe(&problem);
            let next = reason.next.as_deref().unwrap();
            assert!(
                reason.cause.contains(cause) && next.contains(r" '/srv/it'\''s; $HOME"),
                "{reason}"
            );
        }
    }

    #[test]
    fn only_the_root_of_a_file_system_is_a_mount_point() {
        assert!(is_mount_point(Path::new("/proc")));
        assert!(
            !is_mount_point(Path::new("/proc/self")) && !is_mount_point(Path::new("/no/such/path"))
        );
    }
}
