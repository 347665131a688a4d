//! The pools of a running node.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use super::Pool;

/// A list that only grows, so that a request may borrow a pool while another is added or closed. A
/// closed pool stays allocated, but holds no file and runs no task.
#[derive(Debug, Default)]
pub(in crate::data) struct PoolList {
    first: OnceLock<Box<Entry>>,
}

#[derive(Debug)]
struct Entry {
    pool: Pool,
    is_closed: AtomicBool,
    rest: PoolList,
}

impl PoolList {
    fn entries(&self) -> impl Iterator<Item = &Entry> {
        std::iter::successors(self.first.get(), |entry| entry.rest.first.get()).map(Box::as_ref)
    }

    /// The open pools, in the order in which they were added.
    pub(in crate::data) fn iter(&self) -> impl Iterator<Item = &Pool> {
        self.entries()
            .filter(|entry| !entry.is_closed.load(Ordering::Acquire))
            .map(|entry| &entry.pool)
    }

    pub(in crate::data) fn push(&self, pool: Pool) {
        let mut entry = Box::new(Entry {
            pool,
            is_closed: AtomicBool::new(false),
            rest: Self::default(),
        });
        // `set` fails only if another thread has appended in between.
        while let Err(returned) = self
            .entries()
            .last()
            .map_or(self, |last| &last.rest)
            .first
            .set(entry)
        {
            entry = returned;
        }
    }

    pub(in crate::data) fn close(&self, name: &str) {
        for entry in self.entries().filter(|entry| entry.pool.spec.name == name) {
            entry.is_closed.store(true, Ordering::Release);
            entry.pool.release();
        }
    }
}
