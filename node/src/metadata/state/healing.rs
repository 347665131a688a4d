//! Rebuilds, replica moves and their settings, as raft stores it.

use proto::cluster::*;
use serde::{Deserialize, Serialize};

use super::{Answer, Change, Metadata};

/// A change of this part of the metadata.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HealingCommand {}

/// This part of the metadata.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HealingState {}

impl Metadata {
    pub(super) fn apply_healing(&mut self, command: HealingCommand, _: &mut Change) -> Result<Answer, Refusal> {
        match command {}
    }

    pub(super) fn healing_view(&self) -> HealingView {
        HealingView::default()
    }

    /// Checks this part of a decoded snapshot.
    pub(in crate::metadata) fn check_healing(&self) -> Result<(), String> {
        Ok(())
    }
}
