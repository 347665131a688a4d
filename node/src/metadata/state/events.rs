//! The list of events in the cluster, as raft stores them.

use proto::cluster::*;
use serde::{Deserialize, Serialize};

use super::{Answer, Change, Metadata};

/// A change of this part of the metadata.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EventsCommand {}

impl Metadata {
    pub(super) fn apply_events(&mut self, command: EventsCommand, _: &mut Change) -> Result<Answer, Refusal> {
        match command {}
    }
}
