//! Judges a planned stop. A host in maintenance may stop at any time, so no answer counts on it.

use proto_cluster::cluster::ClusterView;

use super::{Daemons, Dependencies, Logins, Loss};

impl Dependencies {
    /// Like [`Self::losses_of_hosts`]. If that finds no loss, it judges again without the votes and
    /// replicas of the other hosts that are in maintenance.
    pub fn losses_of_planned_stop(
        &self,
        view: &ClusterView,
        stopping: &Daemons,
        logins: &Logins,
    ) -> Vec<Loss> {
        let losses = self.losses_of_hosts(stopping, logins);
        let mut others = view.healing.maintenance.clone();
        others.retain(|id| self.up.contains(id) && !stopping.members.contains(id));
        if !losses.is_empty() || others.is_empty() {
            return losses;
        }
        let members: Vec<String> = others
            .iter()
            .filter_map(|id| Some(view.member(*id)?.name.clone()))
            .collect();
        let gone = Daemons::on_hosts_of(view, others).members;
        let mut later = self.clone();
        later.up.retain(|id| !gone.contains(id));
        later
            .losses_of_hosts(stopping, logins)
            .into_iter()
            .map(|loss| Loss::WithMaintenance {
                members: members.clone(),
                loss: Box::new(loss),
            })
            .collect()
    }
}
