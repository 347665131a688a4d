//! The votes, replicas and gateways that I/O needs, and what is left of them after a stop.

use std::collections::BTreeSet;

use proto_base::id::{NodeId, VolumeId};
use proto_cluster::cluster::{
    ClusterStatus, ClusterView, MirrorInfo, Principal, Reason, ReasonCode, VolumeInfo,
};

use super::failover::{is_gateway_up, ready_partner, silent};
use super::{Daemons, Loss, Obstacle};
use crate::observed::ObservedCluster;
use crate::verdict::{HandOverRisk, hand_over_risk};

/// Marks a volume of the CSI driver, whose workers follow a share to its next owner.
const CSI_NAME_LABEL: &str = "csi/name";

/// Everything that a stop is judged by. One value answers for many sets of daemons.
#[derive(Clone, Debug, Default)]
pub struct Dependencies {
    pub voters: Vec<NodeId>,
    /// The previous voters during joint consensus, which need a quorum too.
    pub outgoing: Vec<NodeId>,
    /// See [`ObservedCluster::up`]. A member whose host shuts down does not count.
    pub up: BTreeSet<NodeId>,
    /// The pairs of members between which raft does not work, in both orders.
    pub separated: BTreeSet<(NodeId, NodeId)>,
    pub volumes: Vec<VolumeNeeds>,
}

/// What one volume needs.
#[derive(Clone, Debug)]
pub struct VolumeNeeds {
    pub id: VolumeId,
    pub name: String,
    pub is_share: bool,
    pub has_floating_address: bool,
    /// Whether the volume's hosts find a new owner.
    pub hosts_follow: bool,
    /// The partner's links are so bad that a swap would leave the volume worse off.
    pub is_swap_harmful: bool,
    pub min_in_sync: usize,
    pub mirrors: Vec<MirrorNodes>,
    /// `None` if no gateway offers the volume to hosts.
    pub owner: Option<GatewayPath>,
    pub partner: Option<GatewayPath>,
}

/// The nodes of one mirror's replicas.
#[derive(Clone, Debug)]
pub struct MirrorNodes {
    pub all: Vec<NodeId>,
    pub in_sync: Vec<NodeId>,
}

/// One of a volume's gateways.
#[derive(Clone, Debug)]
pub struct GatewayPath {
    pub gateway: String,
    /// Why it could not serve the volume alone.
    pub obstacle: Option<Obstacle>,
    /// The nodes whose replicas it cannot use.
    pub unreached: BTreeSet<NodeId>,
}

/// A swap of a volume's owner and partner.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HandOver {
    pub volume: VolumeId,
    pub name: String,
    pub owner: String,
    pub partner: String,
    /// False if the volume's hosts wait until the roles are swapped back.
    pub hosts_follow: bool,
}

impl Dependencies {
    /// Reads the leader's status. A stale status has no member that is up, so no stop is safe.
    pub fn of(status: &ClusterStatus) -> Self {
        let view = &status.view;
        let observed = ObservedCluster::of(status);
        let members = view.members.iter().map(|member| member.id);
        let needed = view.volumes.iter().filter(|volume| volume.is_needed());
        let mut up = observed.up.clone();
        for daemon in &view.membership.shutting_down {
            if let Some(id) = daemon.member_id() {
                up.remove(&id);
            }
        }
        Self {
            voters: members.filter(|id| view.is_voter(*id)).collect(),
            outgoing: view.membership.outgoing.clone(),
            volumes: needed
                .map(|volume| VolumeNeeds::of(status, &observed, volume))
                .collect(),
            up,
            separated: observed.separated,
        }
    }

    /// Counts on no partner whose host is in maintenance, because that host may stop at any time.
    #[must_use]
    pub fn without_partners_in_maintenance(mut self, view: &ClusterView) -> Self {
        for partner in self.volumes.iter_mut().filter_map(|it| it.partner.as_mut()) {
            let name = &partner.gateway;
            if view
                .gateway(name)
                .is_some_and(|it| view.is_gateway_in_maintenance(it))
            {
                let cause = format!("its partner {name} is in maintenance");
                let reason = Reason::new(ReasonCode::Maintenance, cause);
                partner.obstacle = Some(Obstacle::Unready(reason));
            }
        }
        self
    }

    /// See [`super::what_stops`]. The quorum comes first. A volume is listed only if a stopping
    /// daemon has one of its replicas or serves it.
    pub fn losses(&self, stopping: &Daemons) -> Vec<Loss> {
        self.judge(stopping, |volume| volume.gateway_loss(stopping))
    }

    pub(super) fn judge(
        &self,
        stopping: &Daemons,
        gateway_loss: impl Fn(&VolumeNeeds) -> Option<Loss>,
    ) -> Vec<Loss> {
        let mut losses = Vec::new();
        losses.extend(
            self.quorum_loss(&self.voters, stopping)
                .or_else(|| self.quorum_loss(&self.outgoing, stopping)),
        );
        for volume in &self.volumes {
            losses.extend(self.replica_loss(volume, stopping));
            losses.extend(gateway_loss(volume));
        }
        losses
    }

    /// See [`super::hand_overs`].
    pub fn hand_overs(&self, stopping: &Daemons) -> Vec<HandOver> {
        let hand_over = |volume: &VolumeNeeds| {
            let owner = volume.owner.as_ref().filter(|it| it.stops_with(stopping))?;
            let partner = volume.successor(stopping).filter(|_| !owner.is_locked())?;
            (!volume.is_swap_harmful).then(|| HandOver {
                volume: volume.id,
                name: volume.name.clone(),
                owner: owner.gateway.clone(),
                partner: partner.gateway.clone(),
                hosts_follow: volume.hosts_follow,
            })
        };
        self.volumes.iter().filter_map(hand_over).collect()
    }

    fn survives(&self, node: NodeId, stopping: &Daemons) -> bool {
        self.up.contains(&node) && !stopping.members.contains(&node)
    }

    fn quorum_loss(&self, voters: &[NodeId], stopping: &Daemons) -> Option<Loss> {
        let others = || voters.iter().filter(|id| self.survives(**id, stopping));
        // The next leader needs a working link to each voter of its quorum.
        let reached_by = |leader: &NodeId| {
            others()
                .filter(|id| !self.separated.contains(&(*leader, **id)))
                .count()
        };
        let left = others().map(reached_by).max().unwrap_or(0);
        let voters = voters.len();
        (voters > 0 && 2 * left <= voters).then_some(Loss::Quorum { left, voters })
    }

    /// Only the replicas that the next owner reaches count.
    fn replica_loss(&self, volume: &VolumeNeeds, stopping: &Daemons) -> Option<Loss> {
        let successor = volume.successor(stopping);
        let next_owner = successor.or(volume.owner.as_ref());
        let is_usable = |node: &&NodeId| {
            self.survives(**node, stopping)
                && next_owner.is_none_or(|it| !it.unreached.contains(node))
        };
        let is_lost = |node: &NodeId| {
            stopping.members.contains(node)
                || successor.is_some_and(|it| it.unreached.contains(node))
        };
        let affected = volume
            .mirrors
            .iter()
            .filter(|it| it.all.iter().any(is_lost));
        let left = affected
            .map(|mirror| mirror.in_sync.iter().filter(is_usable).count())
            .min()?;
        let needed = volume.min_in_sync.max(1);
        (left < needed).then(|| Loss::Replicas {
            volume: volume.id,
            name: volume.name.clone(),
            left,
            needed,
        })
    }
}

impl VolumeNeeds {
    fn of(status: &ClusterStatus, observed: &ObservedCluster<'_>, volume: &VolumeInfo) -> Self {
        let nodes = |mirror: &MirrorInfo| MirrorNodes {
            all: mirror.replicas.iter().map(|it| it.node).collect(),
            in_sync: Vec::from_iter(observed.copies(volume, mirror).iter().map(|it| it.node)),
        };
        let path = |gateway: &str, obstacle| {
            let members = status.view.members.iter().map(|member| member.id);
            GatewayPath {
                gateway: gateway.to_owned(),
                obstacle,
                unreached: members
                    .filter(|node| status.network.data_fault(gateway, *node).is_some())
                    .collect(),
            }
        };
        let is_locked = status
            .session(volume)
            .is_some_and(|session| session.report.locked.is_some());
        let is_offered = !volume.is_withheld();
        let owner = volume.export.as_deref().filter(|_| is_offered).map(|name| {
            let obstacle = if is_gateway_up(status, name) {
                is_locked.then(|| Obstacle::Locked(name.to_owned()))
            } else {
                Some(Obstacle::Unready(silent("owner", name)))
            };
            path(name, obstacle)
        });
        let risk = volume
            .partner()
            .and_then(|name| hand_over_risk(&status.view, &status.network, volume, name));
        let marks = &status.view.membership.shutting_down;
        let partner = volume.partner().filter(|_| is_offered).map(|name| {
            let obstacle = if volume.snapshots.restore.is_some() {
                Some(Obstacle::LiveRestore)
            } else if let Some(risk @ HandOverRisk::Unreachable { .. }) = &risk {
                Some(Obstacle::Unready(Reason::new(
                    ReasonCode::LinkBroken,
                    risk.to_string(),
                )))
            } else if let Err(reason) = ready_partner(status, volume) {
                Some(Obstacle::Unready(reason))
            } else if marks.contains(&Principal::Gateway(name.to_owned())) {
                let cause = format!("the host of its partner {name} is shutting down");
                Some(Obstacle::Unready(Reason::new(
                    ReasonCode::ShuttingDown,
                    cause,
                )))
            } else {
                None
            };
            path(name, obstacle)
        });
        let has_floating_address = volume.options.failover.floating_ip.is_some();
        Self {
            id: volume.id,
            name: volume.name.clone(),
            is_share: volume.share().is_some(),
            has_floating_address,
            hosts_follow: volume.share().is_none()
                || has_floating_address
                || volume.options.labels.contains_key(CSI_NAME_LABEL),
            is_swap_harmful: risk.is_some(),
            min_in_sync: volume.min_in_sync as usize,
            mirrors: volume.mirrors.iter().map(nodes).collect(),
            owner,
            partner,
        }
    }

    /// The partner, if the stop makes it the owner.
    fn successor(&self, stopping: &Daemons) -> Option<&GatewayPath> {
        let is_vacant = !self.owner.as_ref()?.serves_without(stopping);
        let partner = self.partner.as_ref()?;
        (is_vacant && partner.serves_without(stopping)).then_some(partner)
    }

    pub(super) fn gateway_loss(&self, stopping: &Daemons) -> Option<Loss> {
        let owner = self.owner.as_ref()?;
        let partner = self.partner.as_ref();
        let (lost, obstacle) = if owner.stops_with(stopping) && !owner.is_locked() {
            let obstacle = match partner {
                None => Obstacle::NoPartner,
                Some(it) if it.stops_with(stopping) => Obstacle::StopsToo(it.gateway.clone()),
                Some(it) if it.obstacle.is_some() || self.hosts_follow => it.obstacle.clone()?,
                Some(_) => Obstacle::NoFloatingAddress,
            };
            (owner, obstacle)
        } else {
            // The partner is needed only while it is about to take over.
            let partner = partner.filter(|it| it.stops_with(stopping))?;
            (partner, owner.obstacle.clone()?)
        };
        Some(self.loss(lost, obstacle))
    }

    pub(super) fn paths(&self) -> impl Iterator<Item = &GatewayPath> {
        self.owner.iter().chain(&self.partner)
    }

    pub(super) fn loss(&self, lost: &GatewayPath, obstacle: Obstacle) -> Loss {
        Loss::Gateways {
            volume: self.id,
            name: self.name.clone(),
            is_share: self.is_share,
            gateway: lost.gateway.clone(),
            obstacle,
        }
    }
}

impl GatewayPath {
    /// A gateway without faults.
    pub fn sound(gateway: &str) -> Self {
        Self {
            gateway: gateway.to_owned(),
            obstacle: None,
            unreached: BTreeSet::new(),
        }
    }

    pub(super) fn stops_with(&self, stopping: &Daemons) -> bool {
        stopping.gateways.contains(&self.gateway)
    }

    fn is_locked(&self) -> bool {
        matches!(self.obstacle, Some(Obstacle::Locked(_)))
    }

    fn serves_without(&self, stopping: &Daemons) -> bool {
        self.obstacle.is_none() && !self.stops_with(stopping)
    }
}
