//! Released functions that the product no longer calls. Each drops the code and the next step of a
//! refusal.

use proto_cluster::cluster::{JoinTokenFault, Refusal, Refused};

use crate::{Answer, Command, Metadata, Proposal};

impl Metadata {
    /// Applies the entry `index`, which the leader of `term` appended. Entries must arrive in
    /// order, once each.
    ///
    /// # Panics
    /// When an index is skipped or repeated.
    pub fn apply(&mut self, index: u64, term: u64, proposal: Proposal) -> Answer {
        self.apply_entry(index, term, proposal).0
    }

    /// Checks that the cluster's level allows `command`.
    ///
    /// # Errors
    /// [`Refusal::Invalid`], which names the level that is needed.
    pub fn admit(&self, command: &Command) -> Result<(), Refusal> {
        Ok(self.check_level(command)?)
    }
}

/// The refusal of a secret that matches no token.
pub fn unknown_token() -> Refusal {
    Refused::from(JoinTokenFault::Unknown).stored()
}
