//! Voters, failure domains and changes of membership, as raft stores it.

use proto::cluster::*;
use serde::{Deserialize, Serialize};

use super::{Answer, Change, Metadata};

/// A change of this part of the metadata.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MembershipCommand {}

/// This part of the metadata.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MembershipState {}

impl Metadata {
    pub(super) fn apply_membership(&mut self, command: MembershipCommand, _: &mut Change) -> Result<Answer, Refusal> {
        match command {}
    }

    pub(super) fn membership_view(&self) -> MembershipView {
        MembershipView::default()
    }

    /// Checks this part of a decoded snapshot.
    pub(in crate::metadata) fn check_membership(&self) -> Result<(), String> {
        Ok(())
    }
}
