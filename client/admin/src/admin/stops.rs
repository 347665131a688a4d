//! Says what would stop with a member's host, given the hosts that are logged in.

use std::collections::{BTreeMap, BTreeSet};

use client_iscsi::iscsi::server::PROBE_NAME;
use futures::future::{BoxFuture, join_all};
use proto_base::id::NodeId;
use proto_cluster::cluster::ClusterStatus;
use proto_placement::stops::{Daemons, Dependencies, Login, Logins, Loss};

use super::{Admin, state};

#[doc(hidden)]
impl Admin {
    /// For each member, what would stop with its host. The stop is safe if the list is empty.
    pub fn stop_risks<'a>(
        &'a self,
        status: &'a ClusterStatus,
        members: &'a [NodeId],
    ) -> BoxFuture<'a, Vec<Vec<Loss>>> {
        Box::pin(async move {
            let view = &status.view;
            let all = Daemons::on_hosts_of(view, members.iter().copied());
            let logins = self.logins(status, &all).await;
            let needs = Dependencies::of(status).without_partners_in_maintenance(view);
            let risks = |member: &NodeId| {
                needs.losses_of_planned_stop(view, &Daemons::on_hosts_of(view, [*member]), &logins)
            };
            members.iter().map(risks).collect()
        })
    }

    /// Asks each running gateway of the disks that `stopping` serves for its sessions.
    pub(super) async fn logins(&self, status: &ClusterStatus, stopping: &Daemons) -> Logins {
        let view = &status.view;
        let mut targets = BTreeMap::new();
        let mut names = BTreeSet::new();
        for volume in view.volumes.iter().filter(|it| it.share().is_none()) {
            if volume.gateways().any(|it| stopping.gateways.contains(it)) {
                targets.insert(view.target_name(volume), volume.id);
                names.extend(volume.gateways());
            }
        }
        let mut asked = Vec::new();
        for gateway in &view.gateways {
            let name = &gateway.name;
            if names.contains(name.as_str()) && state::may_be_up(status, name) {
                asked.push(async move { (name, self.ask_sessions(gateway, None).await) });
            }
        }
        let mut logins = Logins::default();
        for (gateway, answer) in join_all(asked).await {
            let Ok(answer) = answer else {
                logins.unlisted.insert(gateway.clone());
                continue;
            };
            for session in answer.sessions {
                if let Some(volume) = targets.get(&session.target)
                    && session.initiator != PROBE_NAME
                    && !session.ending
                {
                    logins.listed.insert(Login {
                        volume: *volume,
                        gateway: gateway.clone(),
                        initiator: session.initiator,
                    });
                }
            }
        }
        logins
    }
}
