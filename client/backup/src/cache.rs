//! A small cache that evicts the least recently used entry. Concurrent misses of one key share one
//! load.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

use tokio::sync::OnceCell;

pub(crate) struct Cache<K, V> {
    capacity: usize,
    /// The most recently used entry is last.
    entries: Mutex<VecDeque<(K, Arc<OnceCell<V>>)>>,
}

impl<K: PartialEq, V> Cache<K, V> {
    pub fn new(capacity: usize) -> Self {
        Self {
            capacity,
            entries: Mutex::default(),
        }
    }

    /// The key's cell, which is empty after a miss.
    pub fn cell(&self, key: K) -> Arc<OnceCell<V>> {
        let mut entries = self.entries.lock().expect("no holder of the lock panics");
        let found = entries
            .iter()
            .rposition(|(other, _)| *other == key)
            .and_then(|at| entries.remove(at));
        let cell = found.map(|(_, cell)| cell).unwrap_or_default();
        if entries.len() == self.capacity {
            entries.pop_front();
        }
        entries.push_back((key, cell.clone()));
        cell
    }

    pub fn remove(&self, key: &K) {
        self.entries
            .lock()
            .expect("no holder of the lock panics")
            .retain(|(other, _)| other != key);
    }
}
