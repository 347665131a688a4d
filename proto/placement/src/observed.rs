//! What the leader knows at one moment, in the form that the scheduler's decisions need.

use std::collections::{BTreeMap, BTreeSet};

use proto_base::id::{MirrorId, NodeId, ReplicaId, VolumeId};
use proto_base::limits::LEASE_MS;
use proto_cluster::cluster::*;
use proto_cluster::level::FeatureLevel;

use crate::reachability::{is_cut_off_for_data, separated_members};
use crate::verdict::{Verdicts, judge};

/// The metadata, and the liveness that only the leader knows.
#[derive(Clone, Debug)]
pub struct ObservedCluster<'a> {
    pub view: &'a ClusterView,
    /// The leader's wall clock. It times only the scrubs.
    pub unix_ms: u64,
    /// The members that keep up with the log, less the nodes that cannot be reached for data.
    pub up: BTreeSet<NodeId>,
    /// The pairs of members between which raft does not work, in both orders.
    #[doc(hidden)]
    pub separated: BTreeSet<(NodeId, NodeId)>,
    /// The hosts whose links are at fault.
    #[doc(hidden)]
    pub verdicts: Verdicts,
    /// The gateways that the leader hears, and whether each supports changes of a mirror's
    /// definition.
    pub gateways: BTreeMap<String, bool>,
    /// The gateways that cannot open a volume that has a catalogue.
    #[doc(hidden)]
    pub below_snapshots: BTreeSet<String>,
    /// The open sessions that renew their lease, with the replicas' conditions as they last
    /// reported them.
    pub sessions: BTreeMap<VolumeId, BTreeMap<ReplicaId, ReplicaCondition>>,
    /// The mirrors for which those sessions report blocked regions (R10).
    #[doc(hidden)]
    pub blocked: BTreeSet<MirrorId>,
}

/// A replica's state, from its session's report or else from the metadata.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Presence {
    /// Its node or disk is gone, or it has not been created.
    Absent,
    /// It is being resynchronised, or waits for a session to do that.
    Behind,
    InSync,
}

impl<'a> ObservedCluster<'a> {
    /// Reads the leader's status.
    pub fn of(status: &'a ClusterStatus) -> Self {
        let is_recent =
            |heard_unix_ms: u64| status.now_unix_ms.saturating_sub(heard_unix_ms) < LEASE_MS;
        let gateways = status
            .gateways
            .iter()
            .filter(|gateway| gateway.heard_unix_ms.is_some_and(is_recent));
        let is_able = |gateway: &GatewayStatus| {
            gateway
                .software
                .iter()
                .any(|it| it.level >= FeatureLevel::HEALING)
        };
        let is_old = |it: &&GatewayStatus| {
            it.software
                .iter()
                .all(|it| it.level < FeatureLevel::SNAPSHOTS)
        };
        let open = status
            .view
            .volumes
            .iter()
            .filter(|volume| volume.session.owner().is_some());
        let sessions = open
            .filter_map(|volume| status.session(volume))
            .filter(|it| is_recent(it.heard_unix_ms));
        let conditions = |session: &SessionStatus| {
            let replicas = session
                .report
                .mirrors
                .iter()
                .flat_map(|mirror| &mirror.replicas);
            replicas
                .map(|report| (report.replica, report.condition))
                .collect()
        };
        Self {
            view: &status.view,
            unix_ms: status.now_unix_ms,
            up: status
                .members
                .iter()
                .filter(|member| member.up)
                .map(|member| member.id)
                .filter(|id| !is_cut_off_for_data(&status.view, &status.network, *id))
                .collect(),
            separated: separated_members(&status.network),
            verdicts: judge(&status.view, &status.network),
            gateways: gateways
                .map(|gateway| (gateway.name.clone(), is_able(gateway)))
                .collect(),
            below_snapshots: status
                .gateways
                .iter()
                .filter(is_old)
                .map(|gateway| gateway.name.clone())
                .collect(),
            blocked: sessions
                .clone()
                .flat_map(|session| &session.report.mirrors)
                .filter(|mirror| mirror.waiting_code == Some(ReasonCode::RegionsBlocked))
                .map(|mirror| mirror.mirror)
                .collect(),
            sessions: sessions
                .map(|session| (session.volume, conditions(session)))
                .collect(),
        }
    }

    /// The state of one of the mirror's replicas.
    pub fn presence(
        &self,
        volume: &VolumeInfo,
        mirror: &MirrorInfo,
        replica: &ReplicaInfo,
    ) -> Presence {
        match self
            .sessions
            .get(&volume.id)
            .and_then(|reported| reported.get(&replica.id))
        {
            Some(ReplicaCondition::Missing | ReplicaCondition::Refused) => Presence::Absent,
            None if !replica.ready || !self.up.contains(&replica.node) => Presence::Absent,
            Some(ReplicaCondition::InSync) | None if mirror.is_in_sync(replica.id) => {
                Presence::InSync
            }
            _ => Presence::Behind,
        }
    }

    /// Whether the replica can never rejoin, because its layout cannot hold the volume's snapshots
    /// (S7).
    pub(crate) fn has_old_layout(&self, volume: &VolumeInfo, replica: &ReplicaInfo) -> bool {
        let reported = self
            .sessions
            .get(&volume.id)
            .and_then(|reported| reported.get(&replica.id));
        volume.snapshots.layers > 0 && reported == Some(&ReplicaCondition::Refused)
    }

    /// The replicas that are in sync and reachable.
    pub fn copies<'m>(&self, volume: &VolumeInfo, mirror: &'m MirrorInfo) -> Vec<&'m ReplicaInfo> {
        mirror
            .replicas
            .iter()
            .filter(|r| self.presence(volume, mirror, r) == Presence::InSync)
            .collect()
    }

    /// Whether every replica of the mirror is in sync, and no change is planned.
    pub fn is_settled(&self, volume: &VolumeInfo, mirror: &MirrorInfo) -> bool {
        mirror.healing.change.is_none()
            && self.copies(volume, mirror).len() == mirror.replicas.len()
    }

    /// Whether new replicas may be placed on the node now.
    pub fn takes_replicas(&self, node: NodeId) -> bool {
        self.up.contains(&node) && !self.view.healing.maintenance.contains(&node)
    }

    /// The nodes whose absence holds all automatic rebuilds: at least two, and over a third of the
    /// storage nodes.
    ///
    /// So many failures at once are more likely a network or power fault, and rebuilding would fill
    /// the other nodes.
    pub fn outage(&self) -> Vec<NodeId> {
        let healing = &self.view.healing;
        let needed = mirrors(self.view).filter(|(volume, _)| !volume.lifecycle.reclaimable);
        let holders: BTreeSet<NodeId> = needed
            .flat_map(|(_, m)| &m.replicas)
            .map(|r| r.node)
            .collect();
        let nodes = self
            .view
            .members
            .iter()
            .filter(|member| member.role == Role::Node)
            .map(|member| member.id);
        let counted: Vec<NodeId> = nodes
            .filter(|node| self.up.contains(node) || holders.contains(node))
            .collect();
        let is_drained = |node| healing.drain_of(node, "").is_some();
        let is_expected = |node: &NodeId| healing.maintenance.contains(node) || is_drained(*node);
        let down: Vec<NodeId> = counted
            .iter()
            .copied()
            .filter(|n| !self.up.contains(n) && !is_expected(n))
            .collect();
        if down.len() >= 2 && 3 * down.len() > counted.len() {
            down
        } else {
            Vec::new()
        }
    }

    /// The gateways that may open the volume for maintenance, on the best connected hosts. A remote
    /// gateway is the last resort, and only for a volume that it was the last to open.
    pub fn caretakers(&self, volume: &VolumeInfo) -> Vec<&String> {
        let able = self
            .gateways
            .iter()
            .filter(|(_, able)| **able)
            .map(|(name, _)| name);
        let able = able.filter(|name| {
            volume.snapshots.catalogue == 0 || !self.below_snapshots.contains(*name)
        });
        // A live restore needs the key of its repository (B7).
        let restore = volume.snapshots.restore.as_ref();
        let repository = restore.and_then(|restore| {
            self.view
                .backups
                .repositories
                .get(&restore.backup.repository)
        });
        let able = able.filter(|name| repository.is_none_or(|it| it.gateways.contains(*name)));
        let (mut remote, mut near): (Vec<_>, Vec<_>) =
            able.partition(|name| self.view.is_remote(name));
        self.verdicts.keep_best_gateways(&mut near);
        remote.retain(|name| match &volume.session.state {
            SessionState::Open { gateway } | SessionState::Closed { gateway, .. } => {
                gateway == *name
            }
            SessionState::Never => false,
        });
        if near.is_empty() { remote } else { near }
    }

    /// Why no gateway can change or scrub the volume, if none can.
    pub fn gateway_obstacle(&self, volume: &VolumeInfo) -> Option<String> {
        let owner = if self.sessions.contains_key(&volume.id) {
            volume.session.owner()
        } else {
            None
        };
        match owner
            .or(volume.export.as_deref())
            .map(|name| (name, self.gateways.get(name)))
        {
            Some((_, Some(true))) => None,
            Some((name, Some(false))) => Some(format!("gateway {name} must be upgraded first")),
            Some((name, None)) if is_library_client(name) => None,
            Some((name, None)) => Some(format!("gateway {name} is down")),
            None if !self.caretakers(volume).is_empty() => None,
            None => Some("no up-to-date gateway is running".to_owned()),
        }
    }

    /// Why the mirror's definition cannot change now, if it cannot.
    pub fn obstacle(&self, volume: &VolumeInfo, mirror: &MirrorInfo) -> Option<String> {
        if self.blocked.contains(&mirror.id) {
            return Some("blocked regions are waiting for a replica".to_owned());
        }
        if self.copies(volume, mirror).is_empty() {
            return Some("no in-sync replica is reachable".to_owned());
        }
        self.gateway_obstacle(volume)
    }
}

/// The volumes that can be opened.
pub fn volumes(view: &ClusterView) -> impl Iterator<Item = &VolumeInfo> {
    view.volumes
        .iter()
        .filter(|volume| volume.state == VolumeState::Ready)
}

/// The mirrors of those volumes.
pub fn mirrors(view: &ClusterView) -> impl Iterator<Item = (&VolumeInfo, &MirrorInfo)> {
    volumes(view).flat_map(|volume| volume.mirrors.iter().map(move |mirror| (volume, mirror)))
}
