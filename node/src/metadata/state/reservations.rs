//! Persistent reservations, as raft stores them.

use proto::cluster::*;
use serde::{Deserialize, Serialize};

use super::{Answer, Change, Metadata};

/// A change of this part of the metadata.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReservationsCommand {}

impl Metadata {
    pub(super) fn apply_reservations(
        &mut self,
        command: ReservationsCommand,
        _: &mut Change,
    ) -> Result<Answer, Refusal> {
        match command {}
    }
}
