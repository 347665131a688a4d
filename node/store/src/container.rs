//! What a storage pod tells its node through the environment. Configuration keys would keep an
//! earlier release from starting after a rollback.

use std::env;
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};
use std::sync::LazyLock;

/// The directories that outlive the container, in the form of `PATH`. The state directory is first.
pub const HOST_DIRECTORIES: &str = "MD99_HOST_DIRECTORIES";
/// The part of the kubelet's file system that pools leave free.
pub const RESERVE_PERCENT: &str = "MD99_RESERVE_PERCENT";
/// The kubelet mounts this file from its own directory.
const KUBELET_FILE: &str = "/etc/hosts";

static CURRENT: LazyLock<Option<Container>> = LazyLock::new(|| {
    let directories: Vec<PathBuf> = env::split_paths(&env::var_os(HOST_DIRECTORIES)?).collect();
    let percent = env::var(RESERVE_PERCENT).unwrap_or_default();
    Some(Container::new(&directories, percent.parse().unwrap_or(0)))
});

struct Container {
    host_directories: Vec<PathBuf>,
    /// The file systems of the state directory and of the kubelet.
    system_devices: Vec<u64>,
    reserve_percent: u8,
}

impl Container {
    fn new(directories: &[PathBuf], reserve_percent: u8) -> Self {
        let state = directories.first().map(PathBuf::as_path);
        let system = state.into_iter().chain([Path::new(KUBELET_FILE)]);
        Self {
            host_directories: directories.iter().filter_map(|dir| resolve(dir)).collect(),
            system_devices: system.filter_map(device_of).collect(),
            reserve_percent: reserve_percent.min(100),
        }
    }

    fn is_on_host(&self, path: &Path) -> bool {
        resolve(path).is_some_and(|real| {
            self.host_directories
                .iter()
                .any(|dir| real.starts_with(dir))
        })
    }

    fn reserve_bytes(&self, dir: &Path, size_bytes: u64) -> u64 {
        if device_of(dir).is_some_and(|device| self.system_devices.contains(&device)) {
            size_bytes / 100 * u64::from(self.reserve_percent)
        } else {
            0
        }
    }
}

fn device_of(path: &Path) -> Option<u64> {
    Some(path.metadata().ok()?.dev())
}

/// Follows the links in the part of `path` that exists. `None` if the remainder contains `..`.
fn resolve(path: &Path) -> Option<PathBuf> {
    let (existing, real) = path
        .ancestors()
        .find_map(|part| Some((part, part.canonicalize().ok()?)))?;
    let rest = path.strip_prefix(existing).ok()?;
    if rest.components().any(|part| part == Component::ParentDir) {
        return None;
    }
    Some(real.join(rest))
}

/// Whether files at `path` would be deleted with the container. `path` need not exist. Blocks.
pub(crate) fn is_ephemeral(path: &Path) -> bool {
    CURRENT
        .as_ref()
        .is_some_and(|container| !container.is_on_host(path))
}

/// The space that a pool in `dir` leaves free on its file system of `size_bytes`. Blocks.
pub(crate) fn reserve_bytes(dir: &Path, size_bytes: u64) -> u64 {
    CURRENT
        .as_ref()
        .map_or(0, |container| container.reserve_bytes(dir, size_bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_that_leaves_the_hosts_directories_is_not_on_the_host() {
        let root = tempfile::tempdir().unwrap();
        let at = |path: &str| root.path().join(path);
        std::fs::create_dir(at("pool")).unwrap();
        std::os::unix::fs::symlink(root.path(), at("pool/link")).unwrap();
        let container = Container::new(&[at("pool")], 0);
        for inside in ["pool", "pool/new/deeper"] {
            assert!(container.is_on_host(&at(inside)), "{inside}");
        }
        for outside in [
            "pool2",
            "pool/../new",
            "pool/new/../../new",
            "pool/link/new",
        ] {
            assert!(!container.is_on_host(&at(outside)), "{outside}");
        }
    }

    #[test]
    fn reserve_applies_only_to_the_system_disk() {
        let state = tempfile::tempdir().unwrap();
        let container = Container::new(&[state.path().into()], 20);
        assert_eq!(container.reserve_bytes(state.path(), 1000), 200);
        assert_eq!(container.reserve_bytes(Path::new("/proc"), 1000), 0);
    }
}
