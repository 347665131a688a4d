//! Gateways that accept no inbound connection, as raft stores them.

use proto::cluster::*;
use serde::{Deserialize, Serialize};

use super::{Answer, Change, Metadata};

/// A change of this part of the metadata.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RemoteCommand {}

impl Metadata {
    pub(super) fn apply_remote(&mut self, command: RemoteCommand, _: &mut Change) -> Result<Answer, Refusal> {
        match command {}
    }
}
