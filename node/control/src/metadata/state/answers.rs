//! Remembered answers, which make each request apply exactly once (R2).
//!
//! The answers to the last [`MAX_ANSWERS`] requests are kept by request id, and a repeated request gets its first
//! answer. Beyond that limit the oldest answer is forgotten and its index recorded. A request that is based on an
//! earlier revision might be the forgotten one, so it is refused with [`Refusal::Forgotten`]. [`Refusal::Rejudge`] is
//! not a final answer and is not remembered.

use proto::cluster::*;
use proto::id::*;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::Metadata;

/// Most answers remembered. The oldest is then forgotten. In practice they take at most about 2 MiB.
pub const MAX_ANSWERS: usize = 8192;

/// The result of applying a command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Answer {
    /// The command succeeded and has no result.
    Done,
    /// This volume was created or changed.
    Volume(VolumeId),
    /// A session was opened.
    Opened {
        volume: VolumeId,
        /// The new session's epoch.
        epoch: Epoch,
        /// How the previous session ended.
        previous: PreviousSession,
        /// Every older lease had already expired.
        old_ended: bool,
    },
    /// The new in-sync set.
    Set(InSyncSet),
    /// The command was refused.
    Refused(Refusal),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::metadata) struct Remembered {
    pub(in crate::metadata) id: Uuid,
    pub(in crate::metadata) index: u64,
    pub(in crate::metadata) answer: Answer,
}

impl Metadata {
    /// The remembered answer to a request.
    pub fn answer(&self, request: RequestId) -> Option<&Answer> {
        self.answers.get(&request.id)
    }

    pub(super) fn remember(&mut self, id: Uuid, index: u64, answer: Answer) {
        self.answers.insert(id, answer);
        self.answer_order.push_back((id, index));
        while self.answer_order.len() > MAX_ANSWERS {
            if let Some((oldest, index)) = self.answer_order.pop_front() {
                self.answers.remove(&oldest);
                self.forgotten = index;
            }
        }
    }
}
