//! The place of the host's programs and files, which a container does not share.

use std::path::{Path, PathBuf};

use rustix::fs::{StatVfsMountFlags, statvfs};

/// Most symbolic links that a path may pass, as in Linux. Further ones are not followed.
const MAX_LINKS: usize = 40;

/// A root file system with its mount, network and IPC namespaces.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Root {
    /// Those of this process.
    #[default]
    Own,
    /// Those of another process. A container needs the host's PID namespace to name it.
    Of(i32),
}

impl Root {
    /// The namespaces of the host's init process.
    pub const INIT: Self = Self::Of(1);

    /// The namespaces of the running daemon `name`, or those of init, which starts it on demand.
    pub fn of_daemon(name: &str) -> Self {
        let processes = procfs::process::all_processes()
            .into_iter()
            .flatten()
            .flatten();
        // Any user can give a process that name.
        let mut of_root = processes.filter(|process| process.uid().is_ok_and(|uid| uid == 0));
        let daemon = of_root.find(|process| {
            process
                .stat()
                .is_ok_and(|stat| stat.comm == name && stat.state != 'Z')
        });
        daemon.map_or(Self::INIT, |process| Self::Of(process.pid))
    }

    /// Where this process finds the root's absolute `path`.
    pub fn path(self, path: impl AsRef<Path>) -> PathBuf {
        let path = path.as_ref();
        match self {
            Self::Own => path.to_owned(),
            Self::Of(pid) => Path::new(&format!("/proc/{pid}/root")).join(path.trim_prefix("/")),
        }
    }

    /// The absolute `path` without symbolic links, as the root's mount table has it. It need not
    /// exist.
    ///
    /// The kernel would resolve an absolute link under [`Self::path`] in this process's root
    /// instead.
    pub fn resolve(self, path: &Path) -> PathBuf {
        let reversed = |path: &Path| path.iter().rev().map(PathBuf::from).collect::<Vec<_>>();
        let mut real = PathBuf::new();
        let mut rest = reversed(path);
        let mut links = 0;
        while let Some(part) = rest.pop() {
            if part == Path::new("..") {
                real.pop();
                continue;
            }
            real.push(&part);
            // The root itself is a link in /proc.
            if part.is_relative()
                && links < MAX_LINKS
                && let Ok(target) = self.path(&real).read_link()
            {
                links += 1;
                real.pop();
                rest.extend(reversed(&target));
            }
        }
        real
    }

    /// Whether `dir` is on a read-only mount, or would be if it existed.
    pub(crate) fn is_read_only(self, dir: &str) -> bool {
        let found = Path::new(dir)
            .ancestors()
            .find_map(|dir| statvfs(self.path(dir)).ok());
        found.is_some_and(|found| found.f_flag.contains(StatVfsMountFlags::RDONLY))
    }
}

/// Where this process runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Place {
    Host,
    /// A container in the host's PID namespace. It must run the host's programs in the host's
    /// namespaces.
    Container,
}

impl Place {
    /// The root of the host's programs.
    pub fn root(self) -> Root {
        match self {
            Self::Host => Root::Own,
            Self::Container => Root::INIT,
        }
    }

    /// The root of iscsiadm. It must have the version of iscsid, and reaches it through a socket in
    /// its network namespace.
    pub fn iscsid_root(self) -> Root {
        match self {
            Self::Host => Root::Own,
            Self::Container => Root::of_daemon("iscsid"),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn links_are_resolved_in_the_root_and_a_loop_ends() {
        let temporary = tempfile::tempdir().unwrap();
        let dir = temporary.path().canonicalize().unwrap();
        std::fs::create_dir(dir.join("data")).unwrap();
        symlink(dir.join("data"), dir.join("absolute")).unwrap();
        symlink("../absolute", dir.join("data/relative")).unwrap();
        symlink("loop", dir.join("loop")).unwrap();
        let root = Root::Of(std::process::id().cast_signed());
        assert_eq!(
            root.resolve(&dir.join("absolute/relative/missing")),
            dir.join("data/missing")
        );
        assert_eq!(root.resolve(&dir.join("loop")), dir.join("loop"));
    }
}
