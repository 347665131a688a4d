//! Which initiators may log in to a volume, as raft stores it.

use proto::cluster::*;
use serde::{Deserialize, Serialize};

use super::{Answer, Change, Metadata};

/// A change of this part of the metadata.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AccessCommand {}

/// This part of the metadata.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessState {}

impl Metadata {
    pub(super) fn apply_access(&mut self, command: AccessCommand, _: &mut Change) -> Result<Answer, Refusal> {
        match command {}
    }

    /// Checks this part of a decoded snapshot.
    pub(in crate::metadata) fn check_access(&self) -> Result<(), String> {
        Ok(())
    }
}
