//! Remembered answers, which make each request apply exactly once (R2).
//!
//! The answers to the last [`MAX_ANSWERS`] requests are kept by request id, and a repeated request
//! gets its first answer. Beyond that limit the oldest answer is forgotten and its index recorded.
//! A request that is based on an earlier revision might be the forgotten one, so it is refused with
//! [`Refusal::Forgotten`]. [`Refusal::Rejudge`] is not a final answer and is not remembered.

use std::collections::{BTreeMap, VecDeque};

use proto_base::id::*;
use proto_cluster::cluster::*;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// Most answers remembered. The oldest is then forgotten. In practice they take at most about 2
/// MiB.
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
pub(crate) struct Remembered {
    pub(crate) id: Uuid,
    pub(crate) index: u64,
    pub(crate) answer: Answer,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Answers {
    by_request: BTreeMap<Uuid, Answer>,
    /// The same request ids with their log indexes, oldest first.
    order: VecDeque<(Uuid, u64)>,
    /// Log index of the newest forgotten answer, or 0 if there is none.
    forgotten: u64,
}

impl Answers {
    /// The inverse of [`Self::stored`].
    pub(crate) fn restore(stored: Vec<Remembered>, forgotten: u64) -> Self {
        let order = stored.iter().map(|known| (known.id, known.index)).collect();
        Self {
            by_request: stored
                .into_iter()
                .map(|known| (known.id, known.answer))
                .collect(),
            order,
            forgotten,
        }
    }

    /// The answers, oldest first, and the log index of the newest forgotten one.
    pub(crate) fn stored(&self) -> (Vec<Remembered>, u64) {
        let stored = |&(id, index): &(Uuid, u64)| {
            Some(Remembered {
                id,
                index,
                answer: self.by_request.get(&id)?.clone(),
            })
        };
        (
            self.order.iter().filter_map(stored).collect(),
            self.forgotten,
        )
    }

    pub(crate) fn get(&self, request: RequestId) -> Option<&Answer> {
        self.by_request.get(&request.id)
    }

    /// The answer to a request that has been applied, or may have been. `None` if the request is
    /// certainly new.
    pub(crate) fn recall(&self, request: RequestId) -> Option<Answer> {
        if let Some(answer) = self.get(request) {
            return Some(answer.clone());
        }
        (request.since < self.forgotten).then_some(Answer::Refused(Refusal::Forgotten {
            revision: self.forgotten,
        }))
    }

    /// Remembers the answer that the entry `index` got, if that answer is final.
    pub(crate) fn remember(&mut self, request: RequestId, index: u64, answer: &Answer) {
        if matches!(answer, Answer::Refused(Refusal::Rejudge { .. })) {
            return;
        }
        self.by_request.insert(request.id, answer.clone());
        self.order.push_back((request.id, index));
        while self.order.len() > MAX_ANSWERS {
            if let Some((oldest, index)) = self.order.pop_front() {
                self.by_request.remove(&oldest);
                self.forgotten = index;
            }
        }
    }
}
