//! Finds out what is wrong with a directory pool, and words it for `status` as `CAUSE; next: STEP`.
//!
//! The sentences are stored in raft, so they contain no figure that keeps changing.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use proto::cluster::PoolDetail;
use rustix::fs::Access;

use crate::data::{PoolStat, ReplicaProblem};
use crate::store::FileProblem;

/// A node leaves this file in a pool's directory if it had to create the directory.
pub(super) const CREATED: &str = "md99-created";
/// A file system with less free space cannot take another region.
const FULL_BYTES: u64 = proto::limits::REGION_SIZE;
/// A pool is nearly full when its file system has less than 1/`NEARLY_FULL` of the pool's capacity free.
const NEARLY_FULL: u64 = 20;

/// Whether `path` is the root of another file system than its parent's. Blocks.
pub fn is_mount_point(path: &Path) -> bool {
    matches!((path.metadata(), path.join("..").metadata()), (Ok(own), Ok(parent)) if own.dev() != parent.dev())
}

/// The state of the pool in `dir`. `identity` says whether the right file system is there, and `placed` is the size of
/// its replicas when fully written. Blocks.
pub(super) fn examine(dir: &Path, identity: Result<(), FileProblem>, stat: &PoolStat, placed: u64) -> PoolDetail {
    let (mut detail, path) = (PoolDetail::default(), dir.display());
    if dir.join(CREATED).exists() {
        detail.notes.push(format!(
            "its path did not exist, so the node created it: {path} may be a typo or a missing mount; next: correct \
             `path` or set `require_mount = true`, or accept it with `rm {}`",
            quoted(&dir.join(CREATED))
        ));
    }
    let usable = identity.and_then(|()| {
        let fs = rustix::fs::access(dir, Access::READ_OK | Access::WRITE_OK | Access::EXEC_OK)
            .and_then(|()| rustix::fs::statvfs(dir));
        fs.map_err(|errno| FileProblem::Io { path: dir.to_owned(), source: errno.into() })
    });
    let fs = match usable {
        Ok(fs) => fs,
        Err(problem) => return PoolDetail { closed: true, problems: vec![describe(&problem)], ..detail },
    };
    let (free, growth) = (fs.f_bavail.saturating_mul(fs.f_frsize), placed.saturating_sub(stat.taken));
    let next = format!("next: free space in {path}; `df -h {}` shows how much is left", quoted(dir));
    if free < FULL_BYTES {
        detail.closed = true;
        // Replicas that are fully written need no more space.
        let findings = if growth > 0 { &mut detail.problems } else { &mut detail.notes };
        findings.push(format!("its file system is full; {next}"));
    } else if free < growth.min(stat.capacity / NEARLY_FULL) {
        detail.problems.push(format!("its file system is nearly full, and its replicas can still grow; {next}"));
    } else if fs.f_files > 0 && fs.f_favail == 0 {
        detail.closed = true;
        let next = format!("next: delete other files; `df -i {}` shows how many are left", quoted(dir));
        detail.notes.push(format!("its file system has no free inodes, so it takes no new replicas; {next}"));
    }
    detail
}

/// `what` went wrong, followed by the cause and the next step.
pub(in crate::data) fn explain(what: &str, problem: &ReplicaProblem) -> String {
    match problem {
        ReplicaProblem::Files(problem) => format!("{what}: {}", describe(problem)),
        problem => format!("{what}: {problem}"),
    }
}

/// The cause and the next step.
pub(in crate::data) fn describe(problem: &FileProblem) -> String {
    let dir_of = |path: &Path| quoted(path.parent().unwrap_or(path));
    match problem {
        FileProblem::Io { path, source } => describe_error(path, source),
        FileProblem::NotMountPoint { path } => {
            format!("its disk is not mounted: {problem}; next: run `mount {}`", quoted(path))
        }
        FileProblem::Unmounted { path } => format!(
            "its disk is not mounted, or is new: {} is missing; next: run `mount {}`, or for a new disk `touch {}`",
            path.display(),
            dir_of(path),
            quoted(path)
        ),
        FileProblem::OtherPool { path, found } => format!(
            "its disk is swapped with another: {} says \"{found}\"; next: correct the mounts (`findmnt -T {}`), or \
             empty that file to reuse the disk",
            path.display(),
            dir_of(path)
        ),
        FileProblem::Locked { path } => format!("{problem}; next: find it with `fuser -v {}`", quoted(path)),
        problem => problem.to_string(),
    }
}

fn describe_error(path: &Path, error: &io::Error) -> String {
    // The remedy applies to the whole pool.
    let is_replica = path.file_prefix().and_then(|id| id.to_str()).is_some_and(|id| uuid::Uuid::try_parse(id).is_ok());
    let word = quoted(path.parent().filter(|_| is_replica && path.extension().is_some()).unwrap_or(path));
    let (cause, next) = match error.kind() {
        io::ErrorKind::StorageFull => {
            ("its disk is full", format!("free space; `df -h {word}` shows how much is left"))
        }
        io::ErrorKind::QuotaExceeded => ("its disk quota is full", "raise the quota that `repquota -a` shows".into()),
        io::ErrorKind::ReadOnlyFilesystem => (
            "its file system is read-only",
            format!("look for disk errors with `dmesg`, then remount what `findmnt -T {word}` shows read-write"),
        ),
        io::ErrorKind::PermissionDenied => (
            "the node has no permission to write there",
            format!("run `chown -R {0} {word} && chmod -R u+rwX {word}`", rustix::process::getuid().as_raw()),
        ),
        io::ErrorKind::NotFound | io::ErrorKind::NotADirectory => {
            ("its directory is gone", format!("put it back, or run `mount {word}`"))
        }
        _ => ("its disk fails", format!("look for errors of {word} with `dmesg`")),
    };
    format!("{cause}: {error}; next: {next}")
}

/// A path as one word of a shell command.
fn quoted(path: &Path) -> String {
    let text = path.display().to_string();
    let is_plain = text.chars().all(|c| c.is_ascii_alphanumeric() || "/._-+,:@%".contains(c));
    if is_plain { text } else { format!("'{}'", text.replace('\'', r"'\''")) }
}

#[cfg(test)]
mod tests {
    use rustix::io::Errno;

    use super::*;

    #[test]
    fn each_cause_is_named_with_a_command_in_which_the_path_is_one_word() {
        let path = || std::path::PathBuf::from("/srv/it's; $HOME/file");
        let io = |errno: Errno| FileProblem::Io { path: path(), source: errno.into() };
        for (problem, cause) in [
            (io(Errno::NOSPC), "full"),
            (io(Errno::ROFS), "read-only"),
            (io(Errno::ACCESS), "no permission"),
            (io(Errno::NOENT), "gone"),
            (FileProblem::NotMountPoint { path: path() }, "not mounted"),
            (FileProblem::Unmounted { path: path() }, "not mounted"),
            (FileProblem::OtherPool { path: path(), found: "pool b".into() }, "swapped"),
        ] {
            let sentence = describe(&problem);
            let (what, next) = sentence.rsplit_once("; next: ").unwrap();
            assert!(what.contains(cause) && next.contains(r" '/srv/it'\''s; $HOME"), "{sentence}");
        }
    }

    #[test]
    fn only_the_root_of_a_file_system_is_a_mount_point() {
        assert!(is_mount_point(Path::new("/proc")));
        assert!(!is_mount_point(Path::new("/proc/self")) && !is_mount_point(Path::new("/no/such/path")));
    }
}
