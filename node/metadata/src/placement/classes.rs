//! Chooses the class of pools for a new volume.

use proto_base::limits::MAX_MIRRORS;
use proto_cluster::cluster::{ClusterView, PoolClass, PoolClasses, Refusal, Refused, VolumeSpec};

use super::{MirrorPlan, Rooms, check_spec, failing, width};
use crate::Metadata;

/// The sets of classes to try, in order: the requested class alone; or else each class from the
/// fastest, then all but hard disks, then all.
fn candidates(wanted: PoolClass, classes: &PoolClasses) -> Vec<Vec<PoolClass>> {
    if wanted != PoolClass::Auto {
        return vec![vec![wanted]];
    }
    let all = Vec::from_iter(classes.in_use());
    let mut sets: Vec<Vec<PoolClass>> = all.iter().map(|class| vec![*class]).collect();
    if all.len() > 2 && all.contains(&PoolClass::Hdd) {
        sets.push(
            all.iter()
                .copied()
                .filter(|class| *class != PoolClass::Hdd)
                .collect(),
        );
    }
    if all.len() != 1 {
        sets.push(all);
    }
    sets
}

fn restricted(rooms: &Rooms, classes: &PoolClasses, set: &[PoolClass]) -> Rooms {
    let mut rooms = rooms.clone();
    for (node, pools) in &mut rooms {
        pools.retain(|pool, _| set.contains(&classes.get(*node, pool).unwrap_or_default()));
    }
    rooms
}

impl Metadata {
    /// Places a volume in the first set of classes that has room. Nodes outside `up` are used only
    /// if the others are too few or too full.
    #[doc(hidden)]
    pub fn place_by_class(
        &self,
        spec: &VolumeSpec,
        all: &Rooms,
        up: &Rooms,
        view: &ClusterView,
    ) -> Result<Vec<MirrorPlan>, Refused> {
        let stripes = if spec.stripes == VolumeSpec::AUTO {
            MAX_MIRRORS as u32
        } else {
            spec.stripes
        };
        check_spec(&VolumeSpec {
            stripes,
            ..spec.clone()
        })?;
        let classes = view.pool_classes();
        let wanted = spec.options.class;
        classes.require(wanted, spec.replicas)?;
        let sets = candidates(wanted, &classes);
        let mut last_refusal = None;
        for rooms in [up, all] {
            for set in &sets {
                match failing::place(spec, &restricted(rooms, &classes, set), view) {
                    Ok(plans) => return Ok(plans),
                    Err(refusal) => last_refusal = Some(refusal),
                }
            }
        }
        for set in &sets {
            let rooms = restricted(all, &classes, set);
            if let Some(plans) = self.place_without_absent(
                &width::preferred(spec, &rooms),
                &rooms,
                up,
                &view.healing,
            ) {
                return Ok(plans);
            }
        }
        let mut refusal = last_refusal.expect("there is at least one set of classes");
        if let Refused::General(Refusal::NoSpace { place, .. }) = &mut refusal {
            place.push_str(&wanted.qualifier());
        }
        Err(refusal)
    }
}
