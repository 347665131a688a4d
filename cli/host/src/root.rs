//! The place of the host's programs and files, which a container does not share.

use std::path::{Path, PathBuf};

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
        let processes = procfs::process::all_processes().into_iter().flatten().flatten();
        // Any user can give a process that name.
        let mut of_root = processes.filter(|process| process.uid().is_ok_and(|uid| uid == 0));
        let daemon = of_root.find(|process| process.stat().is_ok_and(|stat| stat.comm == name && stat.state != 'Z'));
        daemon.map_or(Self::INIT, |process| Self::Of(process.pid))
    }

    /// Where this process finds the root's absolute `path`.
    pub fn path(self, path: impl AsRef<Path>) -> PathBuf {
        let path = path.as_ref();
        match self {
            Self::Own => path.to_owned(),
            Self::Of(pid) => Path::new(&format!("/proc/{pid}/root")).join(path.strip_prefix("/").unwrap_or(path)),
        }
    }
}

/// Where this process runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Place {
    Host,
    /// A container in the host's PID namespace. It must run the host's programs in the host's namespaces.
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

    /// The root of iscsiadm. It must have the version of iscsid, and reaches it through a socket in its network namespace.
    pub fn iscsid_root(self) -> Root {
        match self {
            Self::Host => Root::Own,
            Self::Container => Root::of_daemon("iscsid"),
        }
    }
}
