//! `cluster add-pool` and `remove-pool`.

use clap::Args;
use proto::cluster::{ClusterStatus, Pool, PoolSettings};
use proto::id::NodeId;
use serde_json::json;

use super::{failed, find, wait};
use crate::config::Cluster;
use crate::failure::{Failure, Outcome};
use crate::{render, size};

/// Arguments of `add-pool`.
#[derive(Debug, Args)]
pub struct AddArgs {
    /// The storage node
    node: String,
    /// An absolute directory on that node, lvm:VG or lvm:VG/THINPOOL
    #[arg(required_unless_present = "pool_option")]
    pool: Option<String>,
    /// The same as POOL, as `init` and `join` spell it
    #[arg(long = "pool", value_name = "POOL", conflicts_with = "pool")]
    pool_option: Option<String>,
    /// The pool's name [default: the first unused pool-N]
    #[arg(long)]
    name: Option<String>,
    /// Most bytes that replicas may take [default: the size of the file system or thin pool]
    #[arg(long, value_name = "SIZE", value_parser = size::parse)]
    capacity: Option<u64>,
    /// How replicas in a directory are read and written; direct I/O is skipped on tmpfs and where it is unsupported
    #[arg(long, value_parser = ["buffered", "direct"], default_value = "direct")]
    io: String,
    /// Use the directory only while it is a mount point
    #[arg(long)]
    require_mount: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Arguments of `remove-pool`.
#[derive(Debug, Args)]
pub struct RemoveArgs {
    /// The storage node; it may be down
    node: String,
    /// The pool's name, as `cluster show-node` prints it; for a volume group, without a disk's number
    pool: String,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

impl AddArgs {
    fn settings(&self) -> Outcome<PoolSettings> {
        let pool = self.pool.as_deref().or(self.pool_option.as_deref()).unwrap_or_default();
        let (location, lvm) = pool.strip_prefix("lvm:").map_or((pool, false), |target| (target, true));
        if !lvm && !pool.starts_with('/') {
            return Err(Failure::usage(format!("{pool:?} is not a pool"))
                .next("give an absolute directory on the node, lvm:VG or lvm:VG/THINPOOL"));
        }
        if pool.starts_with("/dev/") && !pool.starts_with("/dev/shm/") {
            return Err(Failure::usage(format!("{pool:?} is a device"))
                .next(format!("run `vgcreate VG DEVICE` on {}, and add lvm:VG", self.node)));
        }
        if self.capacity == Some(0) || lvm && self.require_mount {
            return Err(Failure::usage("--capacity must be above 0, and --require-mount is only for a directory"));
        }
        let (direct_io, require_mount) = (!lvm && self.io == "direct", self.require_mount);
        Ok(PoolSettings { location: location.into(), lvm, direct_io, require_mount, capacity: self.capacity })
    }
}

/// The reported pool, or the reported disks of a volume group.
fn parts<'a>(status: &'a ClusterStatus, node: NodeId, name: &str) -> Vec<&'a Pool> {
    status.view.pools.iter().filter(|pool| pool.node == node && pool.configured_name() == name).collect()
}

/// Adds a pool and waits for the node's report. A pool that the node cannot use is removed again.
pub(super) async fn add(cluster: &Cluster, args: AddArgs) -> Outcome {
    let settings = args.settings()?;
    let before = cluster.status(false).await?;
    let (id, node) = (find(&before, &args.node)?.id, &args.node);
    if !before.members.iter().any(|member| member.id == id && member.up) {
        return Err(Failure::new(format!("{node} is down, so it cannot check the pool")).next("start it first"));
    }
    let changes = || before.view.membership.pool_changes.iter().filter(|change| change.node == id);
    let repeated = changes().find(|change| change.added.as_ref() == Some(&settings)).map(|change| change.name.clone());
    let is_unused = |name: &String| parts(&before, id, name).is_empty() && changes().all(|known| known.name != *name);
    let unused = || (1..=u16::MAX).map(|n| format!("pool-{n}")).find(is_unused);
    let name = args.name.clone().or(repeated).or_else(unused).unwrap_or_default();
    let failed = |error| failed(&format!("adding a pool to {node}"), &error);
    cluster.control.add_pool(id, &name, settings).await.map_err(failed)?;
    let (after, is_reported) = wait(cluster, |status| !parts(status, id, &name).is_empty()).await?;
    if !is_reported {
        return Err(Failure::new(format!("{node} has not reported pool {name} yet; a disk may be hung"))
            .next(format!("check `cluster show-node {node}` later, or run `cluster remove-pool {node} {name}`")));
    }
    let pools = parts(&after, id, &name);
    let capacity: u64 = pools.iter().map(|pool| pool.capacity).sum();
    let details = || pools.iter().filter_map(|pool| pool.detail.as_ref());
    let is_unusable = capacity == 0 || details().filter(|detail| detail.closed).count() == pools.len();
    if is_unusable && parts(&before, id, &name).is_empty() {
        cluster.control.remove_pool(id, &name).await.map_err(failed)?;
        let no_space = "its file system is full or promised to other pools; next: free some space, or give --capacity";
        let why = details().flat_map(|detail| &detail.problems).next().map_or(no_space, String::as_str);
        return Err(Failure::new(format!("{node} cannot use the pool, so it was not added: {why}")));
    }
    match args.json {
        true => render::json(&json!({"node": node, "name": name, "capacity": capacity, "pools": pools})),
        false => render::line(format!("pool {name} of {node} is ready, with {}", size::show(capacity))),
    }
    Ok(())
}

/// Removes a pool that holds no replica.
pub(super) async fn remove(cluster: &Cluster, args: RemoveArgs) -> Outcome {
    let RemoveArgs { node, pool, json } = args;
    let id = find(&cluster.status(false).await?, &node)?.id;
    let removed = cluster.control.remove_pool(id, &pool).await;
    removed.map_err(|error| failed(&format!("removing pool {pool}"), &error))?;
    match json {
        true => render::json(&json!({"node": node, "removed": pool})),
        false => {
            render::line(format!("pool {pool} of {node} is removed; its directory or volume group is left as it is"))
        }
    }
    Ok(())
}
