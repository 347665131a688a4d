//! Flattening a clone (S11): which ranges of the origin to copy next. The replicas ignore the
//! blocks that the clone has written.
//!
//! ```text
//! ask for the origin's mapped ranges ─► check a range ─► read what is absent ─► fill each of its pieces ─► done
//!                                      (live restores)
//! ```
//!
//! A backup is slow to read, so a live restore (B8) first checks what the volume already has. A new
//! session thus continues where the last one stopped, without any stored position that a forced
//! recovery could make wrong.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use proto_base::limits::REGION_SIZE;
use proto_base::mutant::{self, Mutant};

use crate::allocation::Allocation;

/// The ranges that are copied at once, and their total size. The copies share their flushes.
const MAX_COPIES: usize = 32;
const MAX_BYTES: u64 = 4 << 20;
/// The total size for a backup, whose store has a higher latency.
const MAX_RESTORE_BYTES: u64 = 16 << 20;
/// The checks end after this many absent bytes in a row, which is more than an earlier session can
/// have had in flight.
const CHECKED_GAP_BYTES: u64 = 2 * MAX_RESTORE_BYTES;
/// The pause before another attempt at the damaged ranges of a backup.
const RETRY_DAMAGED_MS: u64 = 20_000;
/// The pause after a failure.
const RETRY_MS: u64 = 5_000;

/// A request for the origin, or with `Check` for the volume's own replicas.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Task {
    Map(Range<u64>),
    Check(Range<u64>),
    Read(Range<u64>),
}

#[derive(Debug)]
struct Running {
    task: Task,
    /// The number of its steps in flight.
    steps: usize,
}

#[derive(Debug)]
pub(super) struct Flatten {
    /// The part of the origin whose mapped ranges are not known yet.
    unknown: Range<u64>,
    to_copy: VecDeque<Range<u64>>,
    /// By id.
    tasks: BTreeMap<u64, Running>,
    resume_at: u64,
    restore: Option<Restore>,
}

/// What only a live restore needs.
#[derive(Debug, Default)]
struct Restore {
    /// Ranges that a check has found absent.
    absent: VecDeque<Range<u64>>,
    /// The absent bytes that checks have found since the last present block.
    gap_bytes: u64,
    /// Ranges that are damaged in the backup. They wait until everything else is copied.
    damaged: Vec<Range<u64>>,
    /// Only damaged ranges are left. They are always checked, because a host may have overwritten
    /// them.
    is_retrying: bool,
}

impl Restore {
    fn checks(&self) -> bool {
        self.is_retrying || self.gap_bytes < CHECKED_GAP_BYTES
    }
}

impl Flatten {
    pub fn new(origin_bytes: u64, is_restore: bool) -> Self {
        let restore = is_restore.then(Restore::default);
        Self {
            unknown: 0..origin_bytes,
            to_copy: VecDeque::new(),
            tasks: BTreeMap::new(),
            resume_at: 0,
            restore,
        }
    }

    pub fn is_done(&self) -> bool {
        self.has_ended_pass()
            && self
                .restore
                .as_ref()
                .is_none_or(|restore| restore.damaged.is_empty())
    }

    fn has_ended_pass(&self) -> bool {
        let has_absent = self
            .restore
            .as_ref()
            .is_some_and(|restore| !restore.absent.is_empty());
        self.unknown.is_empty() && self.to_copy.is_empty() && self.tasks.is_empty() && !has_absent
    }

    /// The offset up to which everything has been copied, apart from the tasks in flight.
    pub fn position(&self) -> u64 {
        self.to_copy.front().unwrap_or(&self.unknown).start
    }

    /// Starts the next task under `id`, if one is due.
    pub fn next_task(&mut self, now: u64, id: u64) -> Option<Task> {
        if self.has_ended_pass()
            && let Some(restore) = self
                .restore
                .as_mut()
                .filter(|restore| !restore.damaged.is_empty())
        {
            self.to_copy.extend(restore.damaged.drain(..));
            restore.is_retrying = true;
            self.resume_at = now + RETRY_DAMAGED_MS;
        }
        let max_bytes = if self.restore.is_some() {
            MAX_RESTORE_BYTES
        } else {
            MAX_BYTES
        };
        let bytes = |running: &Running| match &running.task {
            Task::Check(range) | Task::Read(range) => range.end - range.start,
            Task::Map(_) => max_bytes,
        };
        if now < self.resume_at
            || self.tasks.len() >= MAX_COPIES
            || self.tasks.values().map(bytes).sum::<u64>() >= max_bytes
        {
            return None;
        }
        let task = if let Some(range) = self
            .restore
            .as_mut()
            .and_then(|restore| restore.absent.pop_front())
        {
            Task::Read(range)
        } else if let Some(range) = self.to_copy.pop_front() {
            let end = range.end.min(range.start + REGION_SIZE);
            if end < range.end {
                self.to_copy.push_front(end..range.end);
            }
            let checks = self.restore.as_ref().is_some_and(Restore::checks);
            if checks {
                Task::Check(range.start..end)
            } else {
                Task::Read(range.start..end)
            }
        } else if self.unknown.is_empty() {
            return None;
        } else {
            Task::Map(self.unknown.clone())
        };
        self.tasks.insert(
            id,
            Running {
                task: task.clone(),
                steps: 1,
            },
        );
        Some(task)
    }

    /// The offset of the read with this id.
    pub fn offset_of(&self, id: u64) -> Option<u64> {
        if let Task::Read(range) = &self.tasks.get(&id)?.task {
            Some(range.start)
        } else {
            None
        }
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

    /// A check, or the writing of a read's data, has this many pieces.
    pub fn on_split(&mut self, id: u64, pieces: usize) {
        self.tasks
            .entry(id)
            .and_modify(|running| running.steps = pieces);
    }

    pub fn on_filled(&mut self, id: u64) {
        self.tasks
            .entry(id)
            .and_modify(|running| running.steps -= 1);
        self.tasks.retain(|_, running| running.steps > 0);
    }

    /// One piece of a check has ended. The volume may lack these ranges of it.
    pub fn on_checked(&mut self, id: u64, missing: &[Range<u64>]) {
        let Some(restore) = &mut self.restore else {
            return;
        };
        if !self.tasks.contains_key(&id) {
            return;
        }
        if restore.checks() && missing.len() != 1 {
            restore.gap_bytes = 0;
        }
        restore.gap_bytes += missing
            .iter()
            .map(|range| range.end - range.start)
            .sum::<u64>();
        restore.absent.extend(missing.iter().cloned());
        self.on_filled(id);
    }

    /// A read has found damage. Returns whether it was put off, so that the rest of a backup is
    /// restored first.
    pub fn postpone(&mut self, id: u64) -> bool {
        let Some(restore) = &mut self.restore else {
            return false;
        };
        if let Some(running) = self.tasks.remove(&id)
            && let Task::Read(range) = running.task
            && !mutant::is(Mutant::RestoreSkipsDamage)
        {
            restore.damaged.push(range);
        }
        true
    }

    /// A step of a task has failed, so all of it is repeated later.
    pub fn on_failed(&mut self, now: u64, id: u64) {
        let Some(Running { task, .. }) = self.tasks.remove(&id) else {
            return;
        };
        self.resume_at = now + RETRY_MS;
        if let Task::Read(range) = task {
            self.to_copy.push_front(range);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// Runs a restore until it waits, and returns the offsets in MiB that it has checked, and those
    /// that it has read.
    fn run(
        flatten: &mut Flatten,
        now: u64,
        is_present: fn(u64) -> bool,
        damaged: Option<u64>,
    ) -> [Vec<u64>; 2] {
        let mut checked = Vec::new();
        let mut read = Vec::new();
        for id in 0..1_000 {
            match flatten.next_task(now, id) {
                None => break,
                Some(Task::Map(range)) => flatten.on_mapped(
                    id,
                    &Allocation {
                        ends: vec![range.end],
                    },
                ),
                Some(Task::Check(range)) => {
                    checked.push(range.start / MIB);
                    let missing = Some(range).filter(|range| !is_present(range.start / MIB));
                    flatten.on_checked(id, missing.as_slice());
                }
                Some(Task::Read(range)) if Some(range.start / MIB) == damaged => {
                    assert!(flatten.postpone(id))
                }
                Some(Task::Read(range)) => {
                    read.push(range.start / MIB);
                    flatten.on_filled(id);
                }
            }
        }
        [checked, read]
    }

    #[test]
    fn resumed_restore_reads_only_what_is_absent_and_stops_checking_after_a_long_gap() {
        let mut flatten = Flatten::new(200 * MIB, true);
        let [checked, read] = run(&mut flatten, 0, |mib| mib < 100 && mib != 90, None);
        assert_eq!(checked, Vec::from_iter(0..132));
        assert_eq!(read, Vec::from_iter([90].into_iter().chain(100..200)));
        assert!(flatten.is_done());
    }

    #[test]
    fn damaged_range_delays_no_other_and_ends_when_a_host_overwrites_it() {
        let mut flatten = Flatten::new(100 * MIB, true);
        let [_, read] = run(&mut flatten, 0, |_| false, Some(50));
        assert!(read.len() == 99 && !flatten.is_done());
        assert_eq!(
            run(&mut flatten, RETRY_DAMAGED_MS, |_| false, Some(50)),
            [vec![50], vec![]]
        );
        assert!(!flatten.is_done());
        assert_eq!(
            run(&mut flatten, 2 * RETRY_DAMAGED_MS, |_| true, Some(50)),
            [vec![50], vec![]]
        );
        assert!(flatten.is_done());
    }
}
