//! A session's tasks and their admission. Tasks start in order, subject to their task attribute
//! (RFC 7143 §11.3.1) and to the session's [`MEMORY`] limit.

use std::collections::VecDeque;

use client_export::IdMap;

use super::MEMORY;
use crate::iscsi::task::{Phase, Task};

/// Task attributes (§11.3.1). All other values are treated as SIMPLE.
const ORDERED: u8 = 2;
const HEAD_OF_QUEUE: u8 = 3;

/// What the admitted tasks and the unsent responses hold.
#[derive(Default)]
struct Usage {
    /// Number of admitted tasks.
    admitted: u32,
    /// Number of admitted ORDERED tasks.
    ordered: u32,
    /// Bytes charged against [`MEMORY`], by admitted tasks and by unsent responses.
    memory_bytes: u64,
}

impl Usage {
    /// Admits a task and returns true, if memory and ORDERED tasks allow it.
    #[inline]
    fn admit(&mut self, task: &mut Task) -> bool {
        let blocked = match task.command.attribute {
            HEAD_OF_QUEUE => false,
            ORDERED => self.admitted > 0,
            _ => self.ordered > 0,
        };
        let full =
            task.memory > 0 && self.memory_bytes > 0 && self.memory_bytes + task.memory > MEMORY;
        if blocked || full {
            return false;
        }
        self.memory_bytes += task.memory;
        self.ordered += u32::from(task.command.attribute == ORDERED);
        self.admitted += 1;
        task.phase = Phase::Collecting;
        true
    }
}

/// The memory that a response holds until the socket has taken it.
struct UnsentCharge {
    /// The response's end position in the output stream.
    end: u64,
    bytes: u64,
}

/// Tasks by their tag, which also identifies their requests to the device.
#[derive(Default)]
pub(super) struct TaskSet {
    tasks: IdMap<Task>,
    by_itt: IdMap<u64>,
    /// Tasks that have not been admitted, in admission order.
    waiting: VecDeque<u64>,
    usage: Usage,
    /// Oldest first.
    unsent: VecDeque<UnsentCharge>,
}

impl TaskSet {
    pub(super) fn len(&self) -> usize {
        self.tasks.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.tasks.is_empty()
    }

    /// The tag of the task with this initiator task tag.
    pub(super) fn find(&self, itt: u32) -> Option<u64> {
        self.by_itt.get(itt.into()).copied()
    }

    pub(super) fn get_mut(&mut self, tag: u64) -> Option<&mut Task> {
        self.tasks.get_mut(tag)
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Task> {
        self.tasks.iter_mut().map(|(_, task)| task)
    }

    /// The tags of the tasks that satisfy `filter`, oldest first.
    pub(super) fn tags(&self, filter: impl Fn(&Task) -> bool) -> Vec<u64> {
        self.tasks.ids(filter)
    }

    /// Adds a task. It waits for admission, unless [`try_admit`](Self::try_admit) has admitted it.
    #[inline]
    pub(super) fn insert(&mut self, tag: u64, task: Task) {
        match task.command.attribute {
            _ if task.is_admitted() => {}
            HEAD_OF_QUEUE => self.waiting.push_front(tag),
            _ => self.waiting.push_back(tag),
        }
        self.by_itt.insert(task.command.itt.into(), tag);
        self.tasks.insert(tag, task);
    }

    /// Admits a new task before its insertion, if no task is waiting and it need not wait itself.
    #[inline]
    pub(super) fn try_admit(&mut self, task: &mut Task) -> bool {
        self.waiting.is_empty() && self.usage.admit(task)
    }

    /// Admits the first waiting task, if memory and ORDERED tasks allow it, and returns its tag.
    #[inline]
    pub(super) fn admit_next(&mut self) -> Option<u64> {
        let &tag = self.waiting.front()?;
        let task = self.tasks.get_mut(tag).expect("a waiting task exists");
        if self.usage.admit(task) {
            self.waiting.pop_front()
        } else {
            None
        }
    }

    /// Prevents the tasks that are waiting now from being admitted. The caller must remove them.
    pub(super) fn cancel_waiting(&mut self) {
        self.waiting.clear();
    }

    /// Removes a task and releases its memory.
    #[inline]
    pub(super) fn remove(&mut self, tag: u64) -> Task {
        let task = self.tasks.remove(tag).expect("a task is removed once");
        self.by_itt.remove(task.command.itt.into());
        if task.is_admitted() {
            self.usage.admitted -= 1;
            self.usage.memory_bytes -= task.memory;
            self.usage.ordered -= u32::from(task.command.attribute == ORDERED);
        } else {
            self.waiting.retain(|&waiting| waiting != tag);
        }
        task
    }

    /// Charges `bytes` of response data until the output stream has been sent up to position `end`.
    pub(super) fn charge_unsent(&mut self, end: u64, bytes: u64) {
        self.usage.memory_bytes += bytes;
        self.unsent.push_back(UnsentCharge { end, bytes });
    }

    /// Releases the memory of responses that end at or before position `sent`. Returns whether
    /// there were any.
    pub(super) fn release_sent(&mut self, sent: u64) -> bool {
        let before = self.unsent.len();
        while let Some(&UnsentCharge { end, bytes }) = self.unsent.front()
            && end <= sent
        {
            self.usage.memory_bytes -= bytes;
            self.unsent.pop_front();
        }
        self.unsent.len() < before
    }
}
