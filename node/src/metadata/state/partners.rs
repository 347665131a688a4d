//! Take-overs between the two gateways of a volume, as raft stores them.

use proto::cluster::*;
use serde::{Deserialize, Serialize};

use super::{Answer, Change, Metadata};

/// A change of this part of the metadata.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PartnersCommand {}

impl Metadata {
    pub(super) fn apply_partners(&mut self, command: PartnersCommand, _: &mut Change) -> Result<Answer, Refusal> {
        match command {}
    }
}
