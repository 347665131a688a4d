//! The arbiter's requests in order of arrival, each with a fair lock on its byte range.

use std::collections::VecDeque;
use std::ops::Range;

use crate::IdMap;

/// The mode of a job's lock on its byte range.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum LockMode {
    /// For reads and writes alike, which the device orders itself (R4).
    Shared,
    /// For a read-modify-write cycle, a sanitize operation, or a write that must run alone.
    Exclusive,
}

/// The result of [`Jobs::add`].
pub(super) struct Added {
    pub(super) id: u64,
    /// If false, [`Jobs::remove`] grants the lock later.
    pub(super) has_lock: bool,
}

struct Entry<T> {
    job: T,
    bytes: Range<u64>,
    exclusive: bool,
    /// The number of older jobs whose locks conflict with this one.
    blockers: usize,
}

impl<T> Entry<T> {
    fn conflicts(&self, other: &Self) -> bool {
        (self.exclusive || other.exclusive)
            && self.bytes.start.max(other.bytes.start) < self.bytes.end.min(other.bytes.end)
    }
}

/// Jobs by id. Adding or removing one searches the others only while an exclusive lock exists.
pub(super) struct Jobs<T> {
    entries: IdMap<Entry<T>>,
    last_id: u64,
    exclusive: usize,
}

impl<T> Jobs<T> {
    pub(super) fn new() -> Self {
        Self {
            entries: IdMap::default(),
            last_id: 0,
            exclusive: 0,
        }
    }

    /// Whether any job holds or awaits an exclusive lock. If not, a job with a shared lock never
    /// waits.
    pub(super) fn has_exclusive(&self) -> bool {
        self.exclusive > 0
    }

    /// Adds a job. Its lock waits for every older job that conflicts with it, including waiting
    /// ones, so a stream of writes cannot starve an exclusive lock.
    #[inline]
    pub(super) fn add(&mut self, job: T, bytes: Range<u64>, mode: LockMode) -> Added {
        let exclusive = mode == LockMode::Exclusive;
        let mut entry = Entry {
            job,
            bytes,
            exclusive,
            blockers: 0,
        };
        self.exclusive += usize::from(exclusive);
        if self.exclusive > 0 {
            entry.blockers = self
                .entries
                .values()
                .filter(|older| older.conflicts(&entry))
                .count();
        }
        self.last_id += 1;
        let has_lock = entry.blockers == 0;
        self.entries.insert(self.last_id, entry);
        Added {
            id: self.last_id,
            has_lock,
        }
    }

    /// Removes a job, and appends the ids of the jobs that get their locks to `granted`, oldest
    /// first.
    #[inline]
    pub(super) fn remove(&mut self, id: u64, granted: &mut VecDeque<u64>) -> T {
        let entry = self.entries.remove(id).expect("a job ends once");
        if self.exclusive > 0 {
            let earlier = granted.len();
            for (other_id, other) in self.entries.iter_mut() {
                if other_id > id && other.conflicts(&entry) {
                    other.blockers -= 1;
                    if other.blockers == 0 {
                        granted.push_back(other_id);
                    }
                }
            }
            granted.make_contiguous()[earlier..].sort_unstable();
        }
        self.exclusive -= usize::from(entry.exclusive);
        entry.job
    }

    #[inline]
    pub(super) fn get_mut(&mut self, id: u64) -> Option<&mut T> {
        self.entries.get_mut(id).map(|entry| &mut entry.job)
    }

    /// The ids of the jobs that satisfy `filter`, oldest first.
    pub(super) fn ids(&self, filter: impl Fn(&T) -> bool) -> Vec<u64> {
        self.entries.ids(|entry| filter(&entry.job))
    }
}
