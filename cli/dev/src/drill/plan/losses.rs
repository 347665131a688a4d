//! Asks [`proto_placement::stops`] what a drill's victims would stop.

use proto_base::id::{NodeId, VolumeId};
use proto_placement::stops::{Daemons, Dependencies, GatewayPath, Loss, MirrorNodes, VolumeNeeds};

use crate::dev::layout::Kind;
use crate::drill::facts::{Daemon, Facts, Volume};

/// The facts have names instead of ids, so the ids in the result mean nothing.
pub(super) fn of(facts: &Facts, affected: &[&Daemon]) -> Vec<Loss> {
    let members = facts.daemons.iter().filter(|it| it.kind != Kind::Gateway);
    let names: Vec<&String> = members.map(|member| &member.name).collect();
    let id = |name: &String| Some(NodeId(names.iter().position(|it| *it == name)? as u64));
    let nodes = |mirror: &Vec<String>| MirrorNodes {
        all: mirror.iter().filter_map(id).collect(),
        in_sync: mirror.iter().filter_map(id).collect(),
    };
    let needs = |volume: &Volume| VolumeNeeds {
        id: VolumeId::default(),
        name: volume.name.clone(),
        is_share: false,
        has_floating_address: false,
        hosts_follow: true,
        is_swap_harmful: false,
        min_in_sync: volume.min_in_sync,
        mirrors: volume.mirrors.iter().map(nodes).collect(),
        owner: volume.gateway.as_deref().map(GatewayPath::sound),
        partner: volume.partner.as_deref().map(GatewayPath::sound),
    };
    let voters = names
        .iter()
        .copied()
        .filter(|it| !facts.learners.contains(it));
    let dependencies = Dependencies {
        voters: voters.filter_map(id).collect(),
        up: names.iter().copied().filter_map(id).collect(),
        volumes: facts
            .volumes
            .iter()
            .chain([&facts.scratch])
            .map(needs)
            .collect(),
        ..Dependencies::default()
    };
    let mut stopping = Daemons::default();
    for daemon in affected {
        if daemon.kind == Kind::Gateway {
            stopping.gateways.insert(daemon.name.clone());
        } else {
            stopping.members.extend(id(&daemon.name));
        }
    }
    dependencies.losses(&stopping)
}
