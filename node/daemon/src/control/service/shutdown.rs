//! What a daemon tells the cluster about its host's shutdown.

use node_metadata::state::membership::MembershipCommand;

use super::*;

pub(super) fn mark(daemon: Principal, on: bool) -> Command {
    Command::Membership(MembershipCommand::SetShuttingDown { daemon, on })
}

impl Services {
    /// Sets what this member reports about its host's shutdown guard.
    #[doc(hidden)]
    pub fn set_guard_fault(&self, fault: Option<Reason>) {
        self.hosts.guard_fault.send_replace(fault);
    }

    /// Records whether this member's host shuts down. It waits for as long as there is no quorum.
    ///
    /// # Errors
    /// If the member has no cluster, or the cluster's feature level is too low.
    #[doc(hidden)]
    pub async fn set_shutting_down(&self, on: bool) -> Result<(), Refusal> {
        let Some((_, handle)) = self.formed.get() else {
            return Err(Refused::from(NotReady::Unformed).stored());
        };
        let own = Principal::member(self.config.role, self.config.id);
        handle.carry_out(mark(own, on)).await.map(drop)
    }
}
