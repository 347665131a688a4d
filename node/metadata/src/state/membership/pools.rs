//! Pools that are added to or removed from a running node. The node applies these changes to its
//! configured pools.

use std::path::{Component, Path};

use proto_base::id::NodeId;
use proto_base::pool::target::Target;
use proto_base::pool::{LVM_KIND, disk_number};
use proto_cluster::check::check_name;
use proto_cluster::cluster::*;

use crate::state::{Change, MAX_POOLS, Metadata};

/// Longest name of an added pool. The rest of a name's length is for the number of a disk.
const MAX_POOL_NAME: usize = 48;
/// Most classes that are set on one node: one for each disk, and one for its volume group. A
/// further one is refused.
const MAX_ASSIGNED_CLASSES: usize = 2 * MAX_POOLS;

impl Metadata {
    pub(super) fn add_pool(
        &mut self,
        node: NodeId,
        name: String,
        settings: PoolSettings,
        change: &mut Change,
    ) -> Result<(), Refused> {
        check_pool(&name, &settings)?;
        let member = self.members.require(node)?;
        let owner = || member.name.clone();
        if member.role != Role::Node || self.members.is_leaving(node) {
            return Err(MemberRefusal::TakesNoPool {
                node: owner(),
                pool: name,
            }
            .into());
        }
        let changes = || self.members.pool_changes(node);
        if changes().any(|known| known.name == name && known.added.as_ref() == Some(&settings)) {
            return Ok(());
        }
        let added = changes().filter_map(|known| {
            Some((known.name.as_str(), known.added.as_ref()?.location.as_str()))
        });
        let reported = self.pools_of(node).map(|pool| match pool.kind.as_str() {
            LVM_KIND => (
                pool.configured_name(),
                pool.path.split(':').next().unwrap_or_default(),
            ),
            _ => (pool.name.as_str(), pool.path.as_str()),
        });
        for (other, location) in added.chain(reported) {
            if other == name {
                return Err(MemberRefusal::PoolExists {
                    node: owner(),
                    pool: name,
                }
                .into());
            }
            if Path::new(location) == Path::new(&settings.location) {
                return Err(MemberRefusal::LocationInUse {
                    node: owner(),
                    pool: name,
                    other: other.to_string(),
                    location: location.to_string(),
                }
                .into());
            }
        }
        if self
            .pools_of(node)
            .count()
            .max(changes().filter(|known| known.name != name).count())
            >= MAX_POOLS
        {
            return Err(OverLimit::Pools {
                node: owner(),
                pool: name,
                most: MAX_POOLS,
            }
            .into());
        }
        self.members.set_pool_change(
            PoolChange {
                node,
                name,
                added: Some(settings),
            },
            change,
        );
        Ok(())
    }

    pub(super) fn remove_pool(
        &mut self,
        node: NodeId,
        name: String,
        change: &mut Change,
    ) -> Result<(), Refused> {
        let owner = &self.members.require(node)?.name;
        let parts: Vec<String> = self
            .pools_of(node)
            .filter(|pool| pool.configured_name() == name)
            .map(|pool| pool.name.clone())
            .collect();
        if parts.is_empty()
            && self
                .members
                .pool_change(node, &name)
                .is_none_or(|known| known.added.is_none())
        {
            let Some(disk) = self.pools.get(node, &name) else {
                return Err(Refused::not_found(
                    ObjectKind::Pool,
                    format!("{name} on {owner}"),
                ));
            };
            let pool = disk.configured_name().to_owned();
            return Err(MemberRefusal::DiskOfPool {
                node: owner.clone(),
                disk: name,
                pool,
            }
            .into());
        }
        // A volume group that the node cannot read is reported without its disks.
        let listed: Vec<String> = self.pools_of(node).map(|pool| pool.name.clone()).collect();
        let is_unlisted_disk =
            |pool: &String| disk_number(&name, pool).is_some() && !listed.contains(pool);
        let is_here = |replica: &ReplicaInfo| {
            replica.node == node
                && (replica.pool == name
                    || parts.contains(&replica.pool)
                    || is_unlisted_disk(&replica.pool))
        };
        self.volumes.check_vacant(owner, Some(&name), is_here)?;
        self.purge_from(&is_here, change);
        self.volumes.drop_tombstones(is_here, change);
        self.pools.remove(node, |pool| parts.contains(&pool.name));
        self.members.assign_class(
            AssignedClass {
                node,
                pool: name.clone(),
                class: PoolClass::Auto,
            },
            change,
        );
        self.members.set_pool_change(
            PoolChange {
                node,
                name,
                added: None,
            },
            change,
        );
        Ok(())
    }

    /// The pool may be one that its node has yet to open.
    pub(super) fn set_pool_class(
        &mut self,
        new: AssignedClass,
        change: &mut Change,
    ) -> Result<(), Refused> {
        let node = new.node;
        let name = new.pool.as_str();
        let owner = &self.members.require(node)?.name;
        let assigned = || {
            self.members
                .view()
                .pool_classes
                .iter()
                .filter(|known| known.node == node)
        };
        let is_assigned = assigned().any(|known| known.pool == name);
        let exists = self
            .pools_of(node)
            .any(|pool| pool.name == name || pool.configured_name() == name)
            || self
                .members
                .pool_change(node, name)
                .is_some_and(|known| known.added.is_some());
        if !exists && !is_assigned {
            return Err(Refused::not_found(
                ObjectKind::Pool,
                format!("{name} on {owner}"),
            ));
        }
        if !is_assigned
            && new.class != PoolClass::Auto
            && assigned().count() >= MAX_ASSIGNED_CLASSES
        {
            return Err(OverLimit::AssignedClasses {
                node: owner.clone(),
                pool: name.to_owned(),
                most: MAX_ASSIGNED_CLASSES,
            }
            .into());
        }
        self.members.assign_class(new, change);
        Ok(())
    }
}

fn check_pool(name: &str, settings: &PoolSettings) -> Result<(), Refused> {
    check_name("pool name", name)?;
    if name.len() > MAX_POOL_NAME
        || name
            .rsplit_once('.')
            .is_some_and(|(_, end)| end.parse::<u32>().is_ok())
    {
        return Err(BadValue::PoolName {
            most: MAX_POOL_NAME,
        }
        .into());
    }
    let PoolSettings {
        location,
        lvm,
        capacity,
        ..
    } = settings;
    if *lvm {
        let target: Target = location.parse().map_err(|_| BadValue::LvmLocation {
            location: location.clone(),
        })?;
        if capacity.is_some() && target.thin_pool().is_none() {
            return Err(BadValue::CapacityOfVolumeGroup.into());
        }
        return Ok(());
    }
    let path = Path::new(location);
    let is_plain = !path.components().any(|part| part == Component::ParentDir)
        && !location.contains(char::is_control);
    if path.is_absolute() && path.parent().is_some() && is_plain {
        Ok(())
    } else {
        Err(BadValue::DirectoryLocation {
            location: location.clone(),
        }
        .into())
    }
}
