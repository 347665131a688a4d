//! The classes of pools, which keep fast and slow disks apart. They need feature level 5.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;

use proto_base::id::NodeId;
use serde::{Deserialize, Serialize};

use super::{ClusterView, Conflict, Pool, Refused, ReplicaInfo, VolumeInfo};

/// A kind of disk. The fastest sorts first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PoolClass {
    Nvme,
    Ssd,
    /// No class. As a setting, it leaves the choice to the cluster. As a pool's class, it means an
    /// unknown kind of disk.
    #[default]
    Auto,
    Hdd,
}

impl PoolClass {
    /// `None` for [`Self::Auto`].
    pub fn name(self) -> Option<&'static str> {
        match self {
            Self::Nvme => Some("nvme"),
            Self::Ssd => Some("ssd"),
            Self::Auto => None,
            Self::Hdd => Some("hdd"),
        }
    }

    /// The words that restrict a pool or a size to this class, with a leading space. Empty for
    /// [`Self::Auto`].
    pub fn qualifier(self) -> String {
        self.name()
            .map(|name| format!(" of class {name}"))
            .unwrap_or_default()
    }
}

impl fmt::Display for PoolClass {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name().unwrap_or("auto"))
    }
}

impl FromStr for PoolClass {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "nvme" => Ok(Self::Nvme),
            "ssd" => Ok(Self::Ssd),
            "auto" => Ok(Self::Auto),
            "hdd" => Ok(Self::Hdd),
            _ => Err("unknown class; expected nvme, ssd, hdd or auto"),
        }
    }
}

/// A class that an operator has set. It overrides the detected class.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AssignedClass {
    pub node: NodeId,
    /// A pool, a volume group or one disk of a volume group.
    pub pool: String,
    pub class: PoolClass,
}

impl Pool {
    /// The class that the pool's node has detected.
    #[doc(hidden)]
    pub fn detected_class(&self) -> PoolClass {
        self.detail
            .as_ref()
            .map(|detail| detail.class)
            .unwrap_or_default()
    }
}

#[doc(hidden)]
impl ClusterView {
    /// The class that was set for the pool, or else for its volume group, or else the detected
    /// class.
    pub fn pool_class(&self, pool: &Pool) -> PoolClass {
        let assigned = |name: &str| {
            self.membership
                .pool_classes
                .iter()
                .find(|it| it.node == pool.node && it.pool == name)
                .map(|it| it.class)
        };
        assigned(&pool.name)
            .or_else(|| assigned(pool.configured_name()))
            .unwrap_or_else(|| pool.detected_class())
    }

    pub fn pool_classes(&self) -> PoolClasses<'_> {
        PoolClasses(
            self.pools
                .iter()
                .map(|pool| ((pool.node, pool.name.as_str()), self.pool_class(pool)))
                .collect(),
        )
    }
}

/// The class of every pool in a view.
#[derive(Debug)]
pub struct PoolClasses<'a>(BTreeMap<(NodeId, &'a str), PoolClass>);

impl PoolClasses<'_> {
    /// `None` if the node does not report the pool.
    pub fn get(&self, node: NodeId, pool: &str) -> Option<PoolClass> {
        self.0.get(&(node, pool)).copied()
    }

    /// The classes that some pool has, fastest first.
    pub fn in_use(&self) -> BTreeSet<PoolClass> {
        self.0.values().copied().collect()
    }

    /// The number of the volume's replicas in each class.
    pub fn counts(&self, volume: &VolumeInfo) -> BTreeMap<PoolClass, usize> {
        let mut counts = BTreeMap::new();
        let replicas = volume.mirrors.iter().flat_map(|mirror| &mirror.replicas);
        for class in replicas.filter_map(|replica| self.get(replica.node, &replica.pool)) {
            *counts.entry(class).or_default() += 1;
        }
        counts
    }

    /// The class that the volume asks for, or else the class of most of its replicas.
    pub fn home(&self, volume: &VolumeInfo) -> PoolClass {
        if volume.options.class != PoolClass::Auto {
            return volume.options.class;
        }
        let most = self
            .counts(volume)
            .into_iter()
            .min_by_key(|(_, count)| Reverse(*count));
        most.map(|(class, _)| class).unwrap_or_default()
    }

    /// Whether the volume asks for a class, and the replica is in another.
    pub fn is_misplaced(&self, volume: &VolumeInfo, replica: &ReplicaInfo) -> bool {
        let wanted = volume.options.class;
        wanted != PoolClass::Auto
            && self
                .get(replica.node, &replica.pool)
                .is_some_and(|class| class != wanted)
    }

    /// Describes a volume whose replicas are in several classes, as in
    /// `2 replicas on ssd, 1 on hdd`.
    pub fn mixture(&self, volume: &VolumeInfo) -> Option<String> {
        let counts = self.counts(volume);
        let parts = counts.iter().enumerate().map(|(index, (class, count))| {
            let noun = match (index, count) {
                (0, 1) => " replica",
                (0, _) => " replicas",
                _ => "",
            };
            format!(
                "{count}{noun} on {}",
                class.name().unwrap_or("pools without a class")
            )
        });
        (counts.len() > 1).then(|| parts.collect::<Vec<_>>().join(", "))
    }

    /// Checks that enough nodes have a pool of `class` to hold a mirror.
    ///
    /// # Errors
    /// A refusal with the number of nodes.
    pub fn require(&self, class: PoolClass, replicas: u32) -> Result<(), Refused> {
        let pools = self.0.iter().filter(|(_, found)| **found == class);
        let nodes = pools
            .map(|((node, _), _)| *node)
            .collect::<BTreeSet<_>>()
            .len();
        if class == PoolClass::Auto || nodes >= replicas as usize {
            return Ok(());
        }
        Err(Conflict::TooFewNodesOfClass {
            class,
            replicas,
            nodes,
        }
        .into())
    }
}
