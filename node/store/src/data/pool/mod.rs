//! Where a node keeps replicas. Each kind of pool finds, creates and deletes their storage; the
//! [`DataPlane`](super::DataPlane) formats and opens it.

#[doc(hidden)]
pub mod diagnosis;
mod directory;
mod list;
mod lvm;
mod lvm_claim;
mod memory;
#[doc(hidden)]
pub mod ownership;

use std::path::PathBuf;
use std::sync::Arc;

use proto_base::id::ReplicaId;

pub use diagnosis::is_mount_point;
pub(super) use directory::DirectoryPool;
use directory::Mount;
#[doc(hidden)]
pub use directory::create_directory;
pub(super) use list::PoolList;
pub use lvm::{LvmPool, LvmProblem};

use super::{ReplicaProblem, ReplicaSpec};
use crate::lvm::tags::Owner;
use crate::lvm::{Settings, Target};
use crate::store::file::Usage;
use crate::store::{FileProblem, Found, IoMode, MemPool, ReplicaFiles};

/// The space reserved for block maps and file system metadata is a pool's size divided by this.
const METADATA_DIVISOR: u64 = 64;

/// A pool's configuration.
#[derive(Clone, Debug)]
pub struct PoolSpec {
    pub name: String,
    pub place: PoolPlace,
    /// Bytes that replicas may occupy together. With `None`, the file system's space decides.
    pub capacity: Option<u64>,
}

/// Where a pool keeps its replicas.
#[derive(Clone, Debug)]
pub enum PoolPlace {
    /// Files, with direct I/O unless the file system is tmpfs or lacks it.
    Directory(PathBuf),
    /// Files, through the page cache.
    BufferedDirectory(PathBuf),
    /// Files, with direct I/O.
    DirectDirectory(PathBuf),
    /// Files in a directory that is used only while it is a mount point.
    MountPoint(PathBuf, IoMode),
    /// Logical volumes.
    Lvm(Target),
    /// For tests.
    Memory(MemPool),
}

/// A pool's space usage, in bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PoolStat {
    pub name: String,
    /// The space that replicas may occupy together.
    pub capacity: u64,
    /// The unused capacity, limited by the free space on the medium.
    pub free: u64,
    /// The space that replicas occupy.
    pub taken: u64,
}

/// Why a replica's storage is wanted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    /// The replica is new, or its creation was interrupted.
    Create,
    /// The replica has existed. With `may_rebuild`, lost storage is replaced.
    Open { may_rebuild: bool },
}

/// A configured pool and its state.
#[derive(Debug)]
pub(super) struct Pool {
    pub(super) spec: PoolSpec,
    pub(super) backend: Backend,
}

#[derive(Debug)]
pub(super) enum Backend {
    Directory(Arc<DirectoryPool>),
    Lvm(Arc<LvmPool>),
    Memory(MemPool),
}

impl Pool {
    /// Never fails: one failed disk must not keep the other pools, or the node's vote, from the
    /// cluster.
    pub(super) async fn start(spec: PoolSpec, owner: Owner) -> Self {
        let directory = async |path, io, mount| {
            Backend::Directory(Arc::new(
                DirectoryPool::start(&spec.name, path, io, mount, owner).await,
            ))
        };
        let backend = match spec.place.clone() {
            PoolPlace::Directory(path) => directory(path, IoMode::Auto, Mount::Optional).await,
            PoolPlace::BufferedDirectory(path) => {
                directory(path, IoMode::Buffered, Mount::Optional).await
            }
            PoolPlace::DirectDirectory(path) => {
                directory(path, IoMode::Direct, Mount::Optional).await
            }
            PoolPlace::MountPoint(path, io) => directory(path, io, Mount::Required).await,
            PoolPlace::Lvm(target) => {
                let settings = Settings {
                    name: spec.name.clone(),
                    target,
                    owner,
                    capacity: spec.capacity,
                };
                Backend::Lvm(Arc::new(LvmPool::new(settings)))
            }
            PoolPlace::Memory(pool) => Backend::Memory(pool),
        };
        Self { spec, backend }
    }

    /// Lets another pool take this pool's directory.
    pub(super) fn release(&self) {
        if let Backend::Directory(pool) = &self.backend {
            pool.release();
        }
    }

    /// Whether replicas placed in the cluster's pool `name` belong here.
    pub(super) fn serves(&self, name: &str) -> bool {
        match &self.backend {
            Backend::Lvm(pool) => pool.settings().serves(name),
            Backend::Directory(_) | Backend::Memory(_) => self.spec.name == name,
        }
    }

    /// Opens a replica's storage exclusively, and creates it if `purpose` allows.
    pub(super) async fn files(
        &self,
        spec: &ReplicaSpec,
        purpose: Purpose,
    ) -> Result<(ReplicaFiles, Found), ReplicaProblem> {
        let (files, found) = match &self.backend {
            Backend::Directory(pool) => pool.files(spec, purpose).await?,
            Backend::Lvm(pool) => pool.files(spec, purpose).await?,
            Backend::Memory(pool) => return Ok(memory::files(pool, spec.replica, purpose)?),
        };
        Ok((ReplicaFiles::File(files.into()), found))
    }

    /// Durably deletes the storage of a closed replica. `created`: the replica has existed.
    pub(super) async fn delete(
        &self,
        replica: ReplicaId,
        created: bool,
    ) -> Result<(), ReplicaProblem> {
        match &self.backend {
            Backend::Directory(pool) => pool.delete(replica, created).await?,
            Backend::Lvm(pool) => pool.delete(replica).await?,
            Backend::Memory(pool) => pool.delete(replica),
        }
        Ok(())
    }
}

/// Measures the directory and memory pools. A pool that cannot be measured has nothing free.
pub(super) async fn measure(pools: &PoolList) -> Vec<PoolStat> {
    let mut measured = Vec::new();
    for pool in pools.iter().collect::<Vec<_>>() {
        let usage = match &pool.backend {
            Backend::Directory(directory) => directory.usage().await,
            Backend::Memory(_) => Some(Usage {
                device: 0,
                free: u64::MAX,
                taken: 0,
            }),
            Backend::Lvm(_) => continue,
        };
        measured.push((&pool.spec, usage));
    }
    let stat = |(pool, usage): &(&PoolSpec, Option<Usage>)| {
        let name = pool.name.clone();
        let Some(Usage {
            device,
            free,
            taken,
        }) = *usage
        else {
            return PoolStat {
                name,
                capacity: 0,
                free: 0,
                taken: 0,
            };
        };
        let capacity = pool
            .capacity
            .unwrap_or_else(|| part_of(device, free, &measured));
        PoolStat {
            name,
            capacity,
            free: free.min(capacity.saturating_sub(taken)),
            taken,
        }
    };
    measured.iter().map(stat).collect()
}

/// The capacity of a pool that has none configured. Such pools share their file system equally,
/// however full each is. The other pools' configured capacities and the reserve for metadata are
/// deducted first.
fn part_of(device: u64, free: u64, measured: &[(&PoolSpec, Option<Usage>)]) -> u64 {
    let mut room = free;
    let mut promised = 0_u64;
    let mut sharing = 0;
    for (pool, usage) in measured {
        let Some(usage) = usage.as_ref().filter(|usage| usage.device == device) else {
            continue;
        };
        room = room.saturating_add(usage.taken);
        promised = promised.saturating_add(pool.capacity.unwrap_or(0));
        sharing += u64::from(pool.capacity.is_none());
    }
    let part = room.saturating_sub(promised) / sharing.max(1);
    part - part / METADATA_DIVISOR
}

/// Runs disk I/O away from the async threads.
pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, FileProblem> + Send + 'static,
) -> Result<T, ReplicaProblem> {
    match tokio::task::spawn_blocking(work).await {
        Ok(result) => Ok(result?),
        Err(_) => Err(ReplicaProblem::Stopping),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pools_on_one_file_system_do_not_overcommit_it() {
        let spec = |capacity| PoolSpec {
            name: "a".into(),
            place: PoolPlace::Memory(MemPool::default()),
            capacity,
        };
        let open = spec(None);
        let limited = spec(Some(64_000));
        let pool = |taken| {
            Some(Usage {
                device: 7,
                free: 128_000 - taken,
                taken,
            })
        };
        let part = |taken, free| {
            let elsewhere = Some(Usage {
                device: 8,
                free: 1 << 40,
                taken: 9,
            });
            part_of(
                7,
                free,
                &[
                    (&open, pool(taken)),
                    (&open, pool(0)),
                    (&limited, pool(0)),
                    (&open, elsewhere),
                ],
            )
        };
        // Half of what the third leaves, less a 64th.
        assert_eq!(part(0, 128_000), 31_500);
        assert_eq!(part(30_000, 98_000), 31_500);
    }
}
