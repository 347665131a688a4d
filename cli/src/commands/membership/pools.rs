//! `cluster add-pool`, `set-pool` and `remove-pool`.

use std::path::Path;

use clap::Args;
use cli_daemon::local_members;
use client_admin::admin::{AddPool, AddedPool, Admin, Change, Differences, Result, state};
use futures::FutureExt;
use proto_base::pool::LVM_KIND;
use proto_cluster::cluster::{Place, Pool, PoolClass, PoolSettings, Role};
use serde_json::json;

use crate::commands::repeat::{self, IfExists, or_none};
use crate::config::Cluster;
use crate::failure::{Failure, Outcome};
use crate::{render, size};

/// Arguments of `add-pool`.
#[derive(Debug, Args)]
pub struct AddArgs {
    /// The storage node; leave it out to use this host's node
    #[arg(required_unless_present = "pool_option")]
    node: Option<String>,
    /// An absolute directory on that node, lvm:VG or lvm:VG/THINPOOL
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
    /// How replicas in a directory are read and written; direct I/O is skipped on tmpfs and where
    /// it is unsupported
    #[arg(long, value_parser = ["buffered", "direct"], default_value = "direct")]
    io: String,
    /// Use the directory only while it is a mount point
    #[arg(long)]
    require_mount: bool,
    /// The kind of its disks: nvme, ssd or hdd; auto detects it
    #[arg(long, default_value_t)]
    class: PoolClass,
    /// Succeed if the node already has this pool with the same parameters
    #[arg(long)]
    if_not_exists: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Arguments of `set-pool`.
#[derive(Debug, Args)]
pub struct SetArgs {
    /// The storage node; it may be down
    node: String,
    /// The pool's name, as `cluster list-pools` prints it; without a disk's number, every disk of a
    /// volume group
    pool: String,
    /// The kind of its disks: nvme, ssd or hdd; auto detects it
    #[arg(long)]
    class: PoolClass,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Arguments of `remove-pool`.
#[derive(Debug, Args)]
pub struct RemoveArgs {
    /// The storage node; it may be down
    node: String,
    /// The pool's name, as `cluster show-node` prints it; for a volume group, without a disk's
    /// number
    pool: String,
    #[command(flatten)]
    if_exists: IfExists,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

impl AddArgs {
    /// The node, if one is named, and the pool. A single argument is the pool.
    fn node_and_pool(&self) -> (Option<&str>, &str) {
        match self.pool.as_deref().or(self.pool_option.as_deref()) {
            Some(pool) => (self.node.as_deref(), pool),
            None => (None, self.node.as_deref().unwrap_or_default()),
        }
    }

    fn settings(&self) -> Outcome<PoolSettings> {
        let (node, pool) = self.node_and_pool();
        let (location, lvm) = pool
            .strip_prefix("lvm:")
            .map_or((pool, false), |target| (target, true));
        if !lvm && !pool.starts_with('/') {
            return Err(Failure::usage(format!("{pool:?} is not a pool"))
                .next("give an absolute directory on the node, lvm:VG or lvm:VG/THINPOOL"));
        }
        if pool.starts_with("/dev/") && !pool.starts_with("/dev/shm/") {
            return Err(
                Failure::usage(format!("{pool:?} is a device")).next(format!(
                    "run `vgcreate VG DEVICE` on {}, and add lvm:VG",
                    node.unwrap_or("this host")
                )),
            );
        }
        if self.capacity == Some(0) || lvm && self.require_mount {
            return Err(Failure::usage(
                "--capacity must be above 0, and --require-mount is only for a directory",
            ));
        }
        let direct_io = !lvm && self.io == "direct";
        let require_mount = self.require_mount;
        Ok(PoolSettings {
            location: location.into(),
            lvm,
            direct_io,
            require_mount,
            capacity: self.capacity,
        })
    }
}

/// The name of this host's only storage node.
async fn local_node(cluster: &Cluster) -> Outcome<String> {
    let members = local_members::current(cluster).await?.into_iter();
    let mut nodes: Vec<String> = members
        .filter(|(_, it)| it.role == Role::Node)
        .map(|(_, it)| it.name)
        .collect();
    nodes.dedup();
    let cause = match nodes.as_slice() {
        [node] => return Ok(node.clone()),
        [] => format!(
            "there is no readable configuration of a storage node beside {}",
            cluster.path.display()
        ),
        _ => format!("this host has several storage nodes: {}", nodes.join(", ")),
    };
    Err(Failure::usage(cause).next("name the node, as in `cluster add-pool NODE POOL`"))
}

pub(super) async fn add(cluster: &Cluster, args: AddArgs) -> Outcome {
    let settings = args.settings()?;
    let node = match args.node_and_pool() {
        (Some(node), _) => node.to_owned(),
        (None, _) => local_node(cluster).await?,
    };
    let request = AddPool {
        node: node.clone(),
        name: args.name,
        settings,
    };
    let admin = cluster.admin();
    let mut added = None;
    let create = async {
        added = Some(admin.add_pool_of_class(request.clone(), args.class).await?);
        Ok(())
    };
    let find_existing = || existing(&admin, &request, args.class).boxed();
    let existing = repeat::create(args.if_not_exists, find_existing, create).await?;
    let created = existing.is_none();
    let AddedPool {
        name,
        capacity_bytes,
        parts,
    } = existing.or(added).expect("the pool was found or added");
    if !created {
        repeat::note_existing(&format!("pool {name} of {node}"));
    }
    if args.json {
        render::json(
            &json!({"node": node, "name": name, "capacity": capacity_bytes, "pools": parts, "created": created}),
        );
    } else if created {
        render::line(format!(
            "pool {name} of {node} is ready, with {}",
            size::show(capacity_bytes)
        ));
    }
    Ok(())
}

/// The pool that has the request's name or its location, once its node has reported it.
async fn existing(admin: &Admin, request: &AddPool, class: PoolClass) -> Result<Option<AddedPool>> {
    let wanted = &request.settings;
    let view = admin.status().await?.view;
    let node = state::member(&view, &request.node)?.id;
    let changes = view.membership.pool_changes.iter();
    let added = changes.filter(|it| it.node == node).filter_map(|it| {
        let settings = it.added.as_ref()?;
        Some((it.name.as_str(), settings.location.as_str(), Some(settings)))
    });
    let reported = view.pools.iter().filter(|it| it.node == node);
    let reported = reported.map(|it| (it.configured_name(), location_of(it), None));
    let is_wanted_location = |location: &str| Path::new(location) == Path::new(&wanted.location);
    let Some((name, location, settings)) = added.chain(reported).find(|(name, location, _)| {
        request.name.as_deref() == Some(name) || is_wanted_location(location)
    }) else {
        return Ok(None);
    };

    let mut all = Differences::default();
    all.compare("the name", name, request.name.as_deref().unwrap_or(name));
    all.require(
        is_wanted_location(location),
        &format!("it is at {location}"),
    );
    let mut classes = view.membership.pool_classes.iter();
    let assigned = classes.find(|it| it.node == node && it.pool == name);
    all.compare(
        "the class",
        assigned.map_or(PoolClass::Auto, |it| it.class),
        class,
    );
    if let Some(found) = settings {
        let capacity = |it: &PoolSettings| or_none(it.capacity, size::show_exactly);
        all.compare("--capacity", capacity(found), capacity(wanted));
        all.require(found.direct_io == wanted.direct_io, "it has another --io");
        all.require(
            found.require_mount == wanted.require_mount,
            "it differs in --require-mount",
        );
    } else {
        let is_plain =
            wanted.capacity.is_none() && !wanted.require_mount && wanted.direct_io != wanted.lvm;
        all.require(
            is_plain,
            "its --capacity, --io and --require-mount are in the node's configuration, and cannot be compared",
        );
    }
    all.refuse(&format!("pool {name} of {}", request.node))?;

    let status = admin
        .wait_applied(Change::PoolAdded { node, pool: name })
        .await?;
    let mut parts = status.view.pools;
    parts.retain(|it| it.node == node && it.configured_name() == name);
    Ok(Some(AddedPool {
        name: name.to_owned(),
        capacity_bytes: parts.iter().map(|it| it.capacity).sum(),
        parts,
    }))
}

/// A disk of a volume group is reported as `VG:DEVICE`.
fn location_of(pool: &Pool) -> &str {
    match pool.path.split_once(':') {
        Some((group, _)) if pool.kind == LVM_KIND => group,
        _ => &pool.path,
    }
}

pub(super) async fn set(admin: &Admin, args: SetArgs) -> Outcome {
    let SetArgs {
        node,
        pool,
        class,
        json,
    } = args;
    admin.set_pool_class(&node, &pool, class).await?;
    let view = admin.status().await?.view;
    let place = Place {
        node: state::member(&view, &node)?.id,
        pool: Some(pool),
    };
    let mut documents = Vec::new();
    for pool in view
        .pools
        .iter()
        .filter(|pool| place.covers(pool.node, &pool.name))
    {
        let class = view.pool_class(pool).name();
        documents.push(json!({"name": pool.name, "class": class}));
        if !json {
            let words = class.map_or("no class".to_owned(), |class| format!("class {class}"));
            render::line(format!("pool {} of {node} has {words}", pool.name));
        }
    }
    if json {
        render::json(&json!({"node": node, "pools": documents}));
    }
    Ok(())
}

pub(super) async fn remove(admin: &Admin, args: RemoveArgs) -> Outcome {
    let RemoveArgs { node, pool, .. } = &args;
    let Some(()) = args.if_exists.found(admin.remove_pool(node, pool).await)? else {
        return Ok(());
    };
    if args.json {
        render::json(&json!({"node": node, "removed": pool}));
    } else {
        render::line(format!(
            "pool {pool} of {node} is removed; its directory or volume group is left as it is"
        ));
    }
    Ok(())
}
