//! The events between two views of the metadata. Commands are not among them, because a view does
//! not show the caller.

use proto_base::id::{NodeId, ReplicaId, VolumeId};
use proto_cluster::cluster::Severity::{Error, Info, Warning};
use proto_cluster::cluster::*;

use super::node_name;

/// Something that happened between two views.
pub(super) enum Change {
    Event(ClusterEvent),
    Replicas(SetChange),
}

/// A volume's replicas on one node have left or entered their in-sync sets.
pub(super) struct SetChange {
    pub volume: VolumeId,
    pub node: NodeId,
    pub has_left: bool,
    /// Each with its mirror's position in the stripe.
    pub replicas: Vec<(usize, ReplicaId)>,
    pub volume_name: String,
    pub node_name: String,
    /// Why they left, as far as is known.
    pub cause: Option<Reason>,
}

impl SetChange {
    pub fn event(mut self) -> ClusterEvent {
        self.replicas.sort_unstable();
        let mirrors: Vec<String> = self
            .replicas
            .iter()
            .map(|(mirror, _)| mirror.to_string())
            .collect();
        let (replica, mirror, is) = if mirrors.len() == 1 {
            ("replica", "mirror", "is")
        } else {
            ("replicas", "mirrors", "are")
        };
        let Self {
            volume_name: volume,
            node_name: node,
            ..
        } = &self;
        let subject = format!(
            "the {replica} of volume {volume} on {node} ({mirror} {})",
            mirrors.join(", ")
        );
        let cause = self.cause.as_ref().map_or(
            "the volume's owner could not use it for a short time",
            |it| &it.cause,
        );
        let (severity, message) = if self.has_left {
            (Warning, format!("{subject} left the in-sync set: {cause}"))
        } else {
            (Info, format!("{subject} {is} in sync again"))
        };
        let event = ClusterEvent::new(severity, EventKind::Replica, message)
            .of_volume(volume)
            .of_node(node);
        ClusterEvent {
            code: self.cause.as_ref().map(|cause| cause.code),
            ..event
        }
    }
}

pub(super) fn between(old: &ClusterView, new: &ClusterView) -> Vec<Change> {
    let mut found: Vec<Change> = members(old, new)
        .chain(installations(old, new))
        .chain(pools(old, new))
        .map(Change::Event)
        .collect();
    found.extend(super::backups::between(old, new).map(Change::Event));
    found.extend(super::trash::between(old, new).map(Change::Event));
    for volume in new
        .volumes
        .iter()
        .filter(|volume| volume.state == VolumeState::Ready)
    {
        let Ok(at) = old
            .volumes
            .binary_search_by_key(&volume.id, |volume| volume.id)
        else {
            continue;
        };
        let before = &old.volumes[at];
        let events = [
            session(before, volume),
            partner(before, volume),
            scrub(before, volume),
            resize(before, volume),
        ]
        .into_iter()
        .flatten();
        let events = events.chain(super::snapshots::between(before, volume));
        found.extend(events.map(|event| Change::Event(event.of_volume(&volume.name))));
        for (index, pair) in before
            .mirrors
            .iter()
            .zip(&volume.mirrors)
            .enumerate()
            .filter(|(_, (a, b))| a != b)
        {
            found.extend(set_changes(new, volume, index, pair).map(Change::Replicas));
            found.extend(repairs(new, volume, index, pair).map(Change::Event));
        }
    }
    found
}

fn members<'a>(
    old: &'a ClusterView,
    new: &'a ClusterView,
) -> impl Iterator<Item = ClusterEvent> + 'a {
    let event = |kind, name: &str, what: &str| {
        ClusterEvent::new(Info, kind, format!("{name} {what}")).of_node(name)
    };
    let joined = new
        .members
        .iter()
        .filter(|member| old.member(member.id).is_none());
    let left = old
        .members
        .iter()
        .filter(|member| new.member(member.id).is_none());
    let gateways = new
        .gateways
        .iter()
        .filter(|gateway| old.gateway(&gateway.name).is_none());
    (joined.map(move |member| {
        event(
            EventKind::Member,
            &member.name,
            &format!("joined as a {}", member.role),
        )
    }))
    .chain(left.map(move |member| event(EventKind::Member, &member.name, "left the cluster")))
    .chain(
        gateways
            .map(move |gateway| event(EventKind::Gateway, &gateway.name, "joined as a gateway")),
    )
}

/// Members that a reinstalled host has taken over, or that have begun to run twice.
fn installations<'a>(
    old: &'a ClusterView,
    new: &'a ClusterView,
) -> impl Iterator<Item = ClusterEvent> + 'a {
    new.members
        .iter()
        .filter_map(move |Member { id, name, .. }| {
            let adopted_at = |view: &ClusterView| {
                view.membership
                    .enrolments
                    .iter()
                    .find(|it| it.id == *id)?
                    .adopted_at
            };
            let duplicate =
                |view: &'a ClusterView| view.membership.duplicates.iter().find(|it| it.node == *id);
            let event = match duplicate(new) {
                Some(found) if duplicate(old).is_none() => {
                    let reason = found.reason(new);
                    ClusterEvent::new(Error, EventKind::Member, reason.cause).because(reason.code)
                }
                _ if adopted_at(new) > adopted_at(old) => ClusterEvent::new(
                    Info,
                    EventKind::Member,
                    format!("{name} was reinstalled, and took its pools back"),
                ),
                _ => return None,
            };
            Some(event.of_node(name))
        })
}

/// A problem's wording changes with its figures, so only its beginning and its end are events.
fn pools<'a>(
    old: &'a ClusterView,
    new: &'a ClusterView,
) -> impl Iterator<Item = ClusterEvent> + 'a {
    fn problem(pool: &Pool) -> Option<Reason> {
        pool.detail.as_ref()?.problem_reasons().next()
    }
    new.pools.iter().filter_map(|pool| {
        let before = old
            .pools
            .binary_search_by_key(&(pool.node, &pool.name), |known| (known.node, &known.name));
        let (severity, what, code) = match (
            before.ok().and_then(|at| problem(&old.pools[at])),
            problem(pool),
        ) {
            (None, Some(problem)) => (Warning, format!(": {}", problem.cause), Some(problem.code)),
            (Some(_), None) => (Info, " works again".into(), None),
            _ => return None,
        };
        let node = node_name(new, pool.node);
        let event = ClusterEvent::new(
            severity,
            EventKind::Pool,
            format!("pool {} of {node}{what}", pool.name),
        );
        Some(ClusterEvent {
            code,
            ..event.of_node(&node)
        })
    })
}

/// The end of a resize that ran in the background.
fn resize(old: &VolumeInfo, new: &VolumeInfo) -> Option<ClusterEvent> {
    let wanted = old.resize.wanted.as_ref()?;
    let name = &new.name;
    let size = proto_base::size::show(wanted.size);
    if new.size == wanted.size {
        let message = format!("volume {name} grew to {size}");
        return Some(ClusterEvent::new(Info, EventKind::Repair, message));
    }
    let why = new.resize.failure.as_ref()?;
    let message = format!("volume {name} did not grow to {size}: {why}");
    Some(ClusterEvent::new(Warning, EventKind::Repair, message).because(ReasonCode::ResizeFailed))
}

/// Hosts have no path to a new partner until they connect to it.
fn partner(old: &VolumeInfo, new: &VolumeInfo) -> Option<ClusterEvent> {
    let (lost, successor) = old
        .partner()
        .zip(new.partner())
        .filter(|(_, successor)| !old.is_served_by(successor))?;
    let name = &new.name;
    let message = format!(
        "{successor} replaced {lost} as the partner of volume {name}; repeat `cluster connect-volume {name}` on its hosts"
    );
    Some(ClusterEvent::new(Warning, EventKind::Gateway, message).of_node(successor))
}

fn session(old: &VolumeInfo, new: &VolumeInfo) -> Option<ClusterEvent> {
    let name = &new.name;
    let epoch = new.session.epoch;
    if epoch == old.session.epoch && new.session.state == old.session.state {
        return None;
    }
    let (severity, gateway, what) = match (&new.session.state, old.session.owner()) {
        (SessionState::Open { gateway }, Some(previous)) if !old.is_in_maintenance() => {
            let previous = if previous == gateway.as_str() {
                "its own earlier session"
            } else {
                previous
            };
            (
                Warning,
                gateway,
                format!("took over volume {name} from {previous}"),
            )
        }
        // Each snapshot of a closed volume takes a maintenance session, so a schedule would crowd
        // out all other events.
        (SessionState::Open { .. }, _)
            if new.is_in_maintenance() && new.snapshots.catalogue > 0 =>
        {
            return None;
        }
        // A snapshot or a rollback may also end that session, which then counts as unclean.
        (SessionState::Closed { clean, .. }, _)
            if new.healing.maintenance_epoch == Some(epoch)
                && new.snapshots.catalogue > 0
                && (*clean || new.snapshots.pending.is_some()) =>
        {
            return None;
        }
        (SessionState::Open { gateway }, _) if new.is_in_maintenance() => (
            Info,
            gateway,
            format!("opened volume {name} for maintenance"),
        ),
        (SessionState::Open { gateway }, _) => (Info, gateway, format!("opened volume {name}")),
        (
            SessionState::Closed {
                gateway,
                clean: true,
            },
            _,
        ) => (Info, gateway, format!("closed volume {name}")),
        (SessionState::Closed { gateway, .. }, _) => (
            Warning,
            gateway,
            format!("closed volume {name} with dirty regions"),
        ),
        (SessionState::Never, _) => return None,
    };
    Some(
        ClusterEvent::new(
            severity,
            EventKind::Session,
            format!("{gateway} {what} (epoch {epoch})"),
        )
        .of_node(gateway),
    )
}

fn scrub(old: &VolumeInfo, new: &VolumeInfo) -> Option<ClusterEvent> {
    if new.healing.last_scrub == old.healing.last_scrub {
        return None;
    }
    let scrub = new.healing.last_scrub.as_ref()?;
    let Scrub {
        damaged, repaired, ..
    } = *scrub;
    let event = |severity, found: &str| {
        ClusterEvent::new(
            severity,
            EventKind::Repair,
            format!("a scrub of volume {} found {found}", new.name),
        )
    };
    let found = format!("{damaged} damaged blocks and repaired {repaired}");
    Some(match damaged {
        0 => event(Info, "no damage"),
        _ if repaired < damaged => event(Error, &found).because(ReasonCode::BlocksDamaged),
        _ => event(Warning, &found).because(ReasonCode::BlocksRepaired),
    })
}

/// The replicas that left or entered the in-sync set. Those that a planned change removes or adds
/// are left to [`repairs`].
fn set_changes<'a>(
    view: &'a ClusterView,
    volume: &'a VolumeInfo,
    index: usize,
    (old, new): (&'a MirrorInfo, &'a MirrorInfo),
) -> impl Iterator<Item = SetChange> + 'a {
    new.replicas.iter().filter_map(move |replica| {
        // The first set has every replica that was created in time.
        let was_in_sync =
            old.is_in_sync(replica.id) || old.in_sync.version.0 == 0 && new.in_sync.version.0 > 0;
        let is_planned = [old, new]
            .into_iter()
            .filter_map(|mirror| mirror.healing.change)
            .any(|change| {
                let is_replaced = change.add.is_none_or(|added| new.is_in_sync(added));
                change.add == Some(replica.id) && !was_in_sync
                    || change.remove == Some(replica.id) && is_replaced
            });
        (was_in_sync != new.is_in_sync(replica.id) && !is_planned).then(|| SetChange {
            volume: volume.id,
            node: replica.node,
            has_left: was_in_sync,
            replicas: vec![(index, replica.id)],
            volume_name: volume.name.clone(),
            node_name: node_name(view, replica.node),
            cause: None,
        })
    })
}

/// The end and the beginning of planned changes of a mirror's definition.
fn repairs(
    view: &ClusterView,
    volume: &VolumeInfo,
    index: usize,
    (old, new): (&MirrorInfo, &MirrorInfo),
) -> impl Iterator<Item = ClusterEvent> {
    let describe = |change: MirrorChange, outcome: &str| {
        let find = |id: Option<ReplicaId>| {
            old.placed()
                .chain(new.placed())
                .find(|replica| Some(replica.id) == id)
        };
        let from = find(change.remove);
        let to = find(change.add);
        let places = [("from", from), ("to", to)]
            .into_iter()
            .filter_map(|(word, replica)| {
                replica.map(|replica| {
                    format!(" {word} {}/{}", node_name(view, replica.node), replica.pool)
                })
            });
        let name = &volume.name;
        let cause = change.cause;
        let places = places.collect::<String>();
        let message = format!("volume {name}, mirror {index}: {cause}{places} {outcome}");
        let event = ClusterEvent::new(Info, EventKind::Repair, message).of_volume(name);
        ClusterEvent {
            node: to.or(from).map(|replica| node_name(view, replica.node)),
            ..event
        }
    };
    let before = old.healing.change;
    let after = new.healing.change;
    let ended = before.filter(|_| before != after).map(|change| {
        let is_done = change.add.is_none_or(|id| new.is_in_sync(id))
            && change.remove.is_none_or(|id| new.replica(id).is_none());
        describe(change, if is_done { "finished" } else { "was abandoned" })
    });
    ended.into_iter().chain(
        after
            .filter(|_| before != after)
            .map(|change| describe(change, "started")),
    )
}
