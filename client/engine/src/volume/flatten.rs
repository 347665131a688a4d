//! Flattening a clone (S11): which ranges of the origin to copy next. The replicas ignore the blocks that the clone has written.
//!
//! ```text
//! ask for the origin's mapped ranges ─► read a range ─► fill each of its pieces ─► done
//! ```

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use proto::limits::REGION_SIZE;

use crate::allocation::Allocation;

/// The ranges that are copied at once, and their total size. The copies share their flushes.
const MAX_COPIES: usize = 32;
const MAX_BYTES: u64 = 4 << 20;
/// The pause after a failure.
const RETRY_MS: u64 = 5_000;

/// A request for the origin's reader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Task {
    Map(Range<u64>),
    Read(Range<u64>),
}

#[derive(Debug)]
pub(super) struct Flatten {
    /// The part of the origin whose mapped ranges are not known yet.
    unknown: Range<u64>,
    to_copy: VecDeque<Range<u64>>,
    /// By id, each with the number of its steps in flight.
    tasks: BTreeMap<u64, (Task, usize)>,
    resume_at: u64,
}

impl Flatten {
    pub fn new(origin_bytes: u64) -> Self {
        Self { unknown: 0..origin_bytes, to_copy: VecDeque::new(), tasks: BTreeMap::new(), resume_at: 0 }
    }

    pub fn is_done(&self) -> bool {
        self.unknown.is_empty() && self.to_copy.is_empty() && self.tasks.is_empty()
    }

    /// The offset up to which everything has been copied, apart from the tasks in flight.
    pub fn position(&self) -> u64 {
        self.to_copy.front().unwrap_or(&self.unknown).start
    }

    /// Starts the next task under `id`, if one is due.
    pub fn next_task(&mut self, now: u64, id: u64) -> Option<Task> {
        let bytes =
            |(task, _): &(Task, usize)| if let Task::Read(range) = task { range.end - range.start } else { MAX_BYTES };
        if now < self.resume_at
            || self.tasks.len() >= MAX_COPIES
            || self.tasks.values().map(bytes).sum::<u64>() >= MAX_BYTES
        {
            return None;
        }
        let task = match self.to_copy.pop_front() {
            Some(range) => {
                let end = range.end.min(range.start + REGION_SIZE);
                if end < range.end {
                    self.to_copy.push_front(end..range.end);
                }
                Task::Read(range.start..end)
            }
            None if self.unknown.is_empty() => return None,
            None => Task::Map(self.unknown.clone()),
        };
        self.tasks.insert(id, (task.clone(), 1));
        Some(task)
    }

    /// The offset of the read with this id.
    pub fn offset_of(&self, id: u64) -> Option<u64> {
        if let (Task::Read(range), _) = self.tasks.get(&id)? { Some(range.start) } else { None }
    }

    pub fn on_mapped(&mut self, id: u64, allocation: &Allocation) {
        if self.tasks.remove(&id).is_none() {
            return;
        }
        for (run, is_mapped) in allocation.runs(self.unknown.start) {
            self.unknown.start = run.end.min(self.unknown.end);
            if is_mapped && run.start < self.unknown.start {
                self.to_copy.push_back(run.start..self.unknown.start);
            }
        }
    }

    /// The data of a read is being written in this many pieces.
    pub fn on_read(&mut self, id: u64, pieces: usize) {
        self.tasks.entry(id).and_modify(|(_, steps)| *steps = pieces);
    }

    pub fn on_filled(&mut self, id: u64) {
        self.tasks.entry(id).and_modify(|(_, steps)| *steps -= 1);
        self.tasks.retain(|_, (_, steps)| *steps > 0);
    }

    /// A step of a task has failed, so all of it is repeated later.
    pub fn on_failed(&mut self, now: u64, id: u64) {
        let Some((task, _)) = self.tasks.remove(&id) else { return };
        self.resume_at = now + RETRY_MS;
        if let Task::Read(range) = task {
            self.to_copy.push_front(range);
        }
    }
}
