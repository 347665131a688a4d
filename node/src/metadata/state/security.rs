//! The TLS mode, certificates and join tokens, as raft stores it.

use proto::cluster::*;
use serde::{Deserialize, Serialize};

use super::{Answer, Change, Metadata};

/// A change of this part of the metadata.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SecurityCommand {}

/// This part of the metadata.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecurityState {}

impl Metadata {
    pub(super) fn apply_security(&mut self, command: SecurityCommand, _: &mut Change) -> Result<Answer, Refusal> {
        match command {}
    }

    pub(super) fn security_view(&self) -> SecurityView {
        SecurityView::default()
    }

    /// Checks this part of a decoded snapshot.
    pub(in crate::metadata) fn check_security(&self) -> Result<(), String> {
        Ok(())
    }
}
