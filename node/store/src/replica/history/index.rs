//! The index of all versions in the area, ordered by block and generation.
//!
//! Memory holds the first key and the address of every leaf, and a cache of their contents. On the
//! disk, leaves are in no order, and directory pages point to them by number. No page is
//! overwritten (S12): a checkpoint writes the changed leaves, and the directory pages above them,
//! to free slots.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::{Bound, Range, RangeInclusive};

use fixedbitset::FixedBitSet;
use proto_base::assert_rule;
use proto_base::limits::REGION_BLOCKS;

use crate::replica::format::area::{self, DEPTH, FANOUT, Pointer, Version};
use crate::replica::format::layout::PAGE;
use crate::replica::io::disk::{Disk, HistoryIo, Io};
use crate::replica::io::{ById, DiskIo, FileKind, Output};

#[derive(Debug)]
pub(crate) struct Index {
    /// By the lowest key that each may hold. There is always one at 0.
    leaves: BTreeMap<u64, Leaf>,
    /// The pointers to the leaves, and to each level of directory pages.
    directory: [Vec<Pointer>; DEPTH + 1],
    free_numbers: Vec<usize>,
    /// The leaves that have changed since the last checkpoint began.
    dirty: BTreeSet<u64>,
    /// The cached leaves, in the order of eviction.
    cached: VecDeque<u64>,
    /// The keys that waiting requests need. Two requests could otherwise evict each other's leaves
    /// forever.
    pins: ById<u64, RangeInclusive<u64>>,
    /// The regions that may have versions.
    regions: FixedBitSet,
    versions: u64,
    leaf_versions: usize,
}

#[derive(Debug)]
struct Leaf {
    number: usize,
    state: State,
    /// Used since eviction last passed it.
    is_used: bool,
    /// The running checkpoint is writing it.
    is_writing: bool,
}

#[derive(Debug)]
enum State {
    OnDisk,
    /// These requests wait for it.
    Loading(Vec<u64>),
    Cached(Vec<Version>),
}

impl Leaf {
    fn new(number: usize, state: State) -> Self {
        Self {
            number,
            state,
            is_used: true,
            is_writing: false,
        }
    }

    fn versions(&mut self) -> &mut Vec<Version> {
        let State::Cached(versions) = &mut self.state else {
            panic!("leaf {} is not cached", self.number)
        };
        versions
    }
}

fn keys(blocks: &Range<u64>) -> RangeInclusive<u64> {
    blocks.start << 32..=(blocks.end - 1) << 32 | u64::from(u32::MAX)
}

fn region_of(version: &Version) -> usize {
    (u64::from(version.block) / REGION_BLOCKS) as usize
}

/// Creating and opening.
impl Index {
    /// An index without leaves. Add those on the disk, and then call [`Self::opened`].
    pub fn new(directory: [Vec<Pointer>; DEPTH + 1], leaf_versions: usize) -> Self {
        Self {
            leaves: BTreeMap::new(),
            free_numbers: (0..directory[0].len())
                .rev()
                .filter(|number| directory[0][*number].is_null())
                .collect(),
            directory,
            dirty: BTreeSet::new(),
            cached: VecDeque::new(),
            pins: ById::default(),
            regions: FixedBitSet::new(),
            versions: 0,
            leaf_versions,
        }
    }

    /// Notes a leaf that is on the disk. With `rewrite`, one of its copies is damaged.
    pub fn add_leaf(&mut self, number: usize, versions: Vec<Version>, rewrite: bool) {
        for version in versions.iter() {
            self.regions.grow_and_insert(region_of(version));
        }
        self.versions += versions.len() as u64;
        let key = versions[0].key();
        self.leaves.insert(key, Leaf::new(number, State::OnDisk));
        if rewrite {
            self.cache(key, versions, true);
        }
    }

    pub fn opened(&mut self) {
        let (key, leaf) = self
            .leaves
            .pop_first()
            .unwrap_or_else(|| (0, self.new_leaf(Vec::new())));
        if matches!(leaf.state, State::Cached(_)) {
            self.cached.push_back(0);
        }
        self.leaves.insert(0, leaf);
        if self.dirty.remove(&key) {
            self.dirty.insert(0);
        }
    }

    fn new_leaf(&mut self, versions: Vec<Version>) -> Leaf {
        let number = self.free_numbers.pop().unwrap_or_else(|| {
            self.directory[0].push(Pointer::default());
            self.directory[0].len() - 1
        });
        Leaf::new(number, State::Cached(versions))
    }
}

/// Reading.
impl Index {
    pub fn len(&self) -> u64 {
        self.versions
    }

    pub fn leaves(&self) -> usize {
        self.leaves.len()
    }

    pub fn dirty_leaves(&self) -> usize {
        self.dirty.len()
    }

    pub fn may_have(&self, region: u64) -> bool {
        self.regions.contains(region as usize)
    }

    /// The first region from `first` on that may have versions.
    pub fn next_region(&self, first: u64) -> Option<u64> {
        let words = self
            .regions
            .as_slice()
            .iter()
            .enumerate()
            .skip(first as usize / 64);
        let candidates = words
            .filter(|(_, word)| **word != 0)
            .flat_map(|(at, _)| at as u64 * 64..(at as u64 + 1) * 64);
        candidates
            .into_iter()
            .find(|region| *region >= first && self.may_have(*region))
    }

    /// The region is known to have no version.
    pub fn forget_region(&mut self, region: u64) {
        self.regions.remove(region as usize);
    }

    fn leaf_of(&self, key: u64) -> u64 {
        *self
            .leaves
            .range(..=key)
            .next_back()
            .expect("there is a leaf at 0")
            .0
    }

    /// The keys of the leaves that may hold versions of these blocks.
    fn span(&self, blocks: &Range<u64>) -> RangeInclusive<u64> {
        let keys = keys(blocks);
        self.leaf_of(*keys.start())..=*keys.end()
    }

    pub fn leaves_in(&self, blocks: &Range<u64>) -> usize {
        self.leaves.range(self.span(blocks)).count()
    }

    /// The leaves of these blocks that are not cached, with their addresses.
    pub fn missing(&self, blocks: &Range<u64>) -> impl Iterator<Item = (u64, Pointer)> {
        let missing = self
            .leaves
            .range(self.span(blocks))
            .filter(|(_, leaf)| !matches!(leaf.state, State::Cached(_)));
        missing.map(|(key, leaf)| (*key, self.directory[0][leaf.number]))
    }

    /// Returns whether the leaves of these blocks are cached. Otherwise request `id` resumes when
    /// the first missing one is.
    pub fn ready_or_wait(
        &mut self,
        blocks: &Range<u64>,
        id: u64,
        disk: &mut Disk,
        out: &mut Vec<Output>,
    ) -> bool {
        let mut is_ready = true;
        let span = self.span(blocks);
        for (key, leaf) in self.leaves.range_mut(span.clone()) {
            leaf.is_used = true;
            if matches!(leaf.state, State::OnDisk) {
                leaf.state = State::Loading(Vec::new());
                read(*key, self.directory[0][leaf.number], 0, disk, out);
            }
            if let State::Loading(waiters) = &mut leaf.state
                && std::mem::take(&mut is_ready)
                && !waiters.contains(&id)
            {
                waiters.push(id);
            }
        }
        if is_ready {
            self.unpin(id);
        } else {
            self.pins.insert(id, span);
        }
        is_ready
    }

    pub fn unpin(&mut self, id: u64) {
        self.pins.remove(&id);
    }

    /// Takes one copy of a leaf, or `None` if it was unreadable. Returns the requests to resume, or
    /// `None` if both are bad.
    pub fn loaded(
        &mut self,
        key: u64,
        copy: usize,
        page: Option<&[u8]>,
        disk: &mut Disk,
        out: &mut Vec<Output>,
    ) -> Option<Vec<u64>> {
        let pointer = self.directory[0][self.leaves[&key].number];
        match page
            .filter(|page| pointer.matches(page))
            .and_then(area::decode_leaf)
        {
            Some(versions) => Some(self.cache(key, versions, copy > 0)),
            None if copy == 0 => {
                read(key, pointer, 1, disk, out);
                Some(Vec::new())
            }
            None => None,
        }
    }

    /// Caches a leaf, and returns the requests to resume.
    pub fn cache(&mut self, key: u64, versions: Vec<Version>, rewrite: bool) -> Vec<u64> {
        self.cached.push_back(key);
        if rewrite {
            self.dirty.insert(key);
        }
        let leaf = self
            .leaves
            .get_mut(&key)
            .expect("a leaf stays while it is read");
        match std::mem::replace(&mut leaf.state, State::Cached(versions)) {
            State::Loading(waiters) => waiters,
            State::OnDisk => Vec::new(),
            State::Cached(_) => panic!(
                "S12: a copy from the disk replaces the cached leaf {}",
                leaf.number
            ),
        }
    }

    /// The versions of these blocks, whose leaves must be cached.
    pub fn versions(
        &self,
        blocks: &Range<u64>,
    ) -> impl DoubleEndedIterator<Item = &Version> + use<'_> {
        let (first, last) = keys(blocks).into_inner();
        self.leaves
            .range(self.span(blocks))
            .flat_map(move |(_, leaf)| {
                let State::Cached(versions) = &leaf.state else {
                    panic!("leaf {} is not cached", leaf.number)
                };
                &versions[versions.partition_point(|v| v.key() < first)
                    ..versions.partition_point(|v| v.key() <= last)]
            })
    }

    /// Evicts unchanged leaves while more than `limit` are cached.
    pub fn shrink(&mut self, limit: usize) {
        // Changed leaves are limited on their own. The rounds are bounded, because this runs after
        // every batch of inputs.
        for _ in 0..64 {
            if self.cached.len() <= limit + self.dirty.len() {
                return;
            }
            let key = self.cached.pop_front().expect("it is not empty");
            let Some(leaf) = self
                .leaves
                .get_mut(&key)
                .filter(|leaf| matches!(leaf.state, State::Cached(_)))
            else {
                continue;
            };
            let is_needed =
                std::mem::take(&mut leaf.is_used) || leaf.is_writing || self.dirty.contains(&key);
            if is_needed
                || self.directory[0][leaf.number].is_null()
                || self.pins.values().any(|pin| pin.contains(&key))
            {
                self.cached.push_back(key);
            } else {
                leaf.state = State::OnDisk;
            }
        }
    }
}

fn read(key: u64, pointer: Pointer, copy: usize, disk: &mut Disk, out: &mut Vec<Output>) {
    let read = DiskIo::Read {
        file: FileKind::Area,
        offset: u64::from(pointer.slots[copy]) * PAGE,
        len: PAGE as u32,
    };
    disk.submit(Io::History(HistoryIo::Leaf { key, copy }), read, out);
}

/// Changing.
impl Index {
    /// Adds, replaces or removes a version, whose leaf must be cached. Returns the version that had
    /// its key.
    pub fn apply(&mut self, record: Version) -> Option<Version> {
        let key = self.leaf_of(record.key());
        self.dirty.insert(key);
        let versions = self.leaves.get_mut(&key).expect("found above").versions();
        let at = match (
            versions.binary_search_by_key(&record.key(), Version::key),
            record.slot,
        ) {
            (Ok(at), Version::GONE) => {
                self.versions -= 1;
                return Some(versions.remove(at));
            }
            (Ok(at), _) => return Some(std::mem::replace(&mut versions[at], record)),
            (Err(_), Version::GONE) => return None,
            (Err(at), _) => at,
        };
        versions.insert(at, record);
        self.versions += 1;
        self.regions.grow_and_insert(region_of(&record));
        if versions.len() > self.leaf_versions {
            // Sequential writes leave the leaves nearly full.
            let upper = versions.split_off(if at + 1 == versions.len() {
                at * 7 / 8
            } else {
                versions.len() / 2
            });
            let key = upper[0].key();
            let leaf = self.new_leaf(upper);
            self.leaves.insert(key, leaf);
            self.dirty.insert(key);
            self.cached.push_back(key);
        }
        None
    }

    /// Counts each leaf of these blocks as changed if one of its slots `is_misplaced`. The leaves
    /// must be cached. Returns whether that has added any.
    pub fn rewrite(&mut self, blocks: &Range<u64>, is_misplaced: impl Fn(u32) -> bool) -> bool {
        let before = self.dirty.len();
        for (key, leaf) in self.leaves.range(self.span(blocks)) {
            let pointer = self.directory[0][leaf.number];
            if !pointer.is_null() && pointer.slots.into_iter().any(&is_misplaced) {
                self.dirty.insert(*key);
            }
        }
        self.dirty.len() > before
    }

    /// The slots that a checkpoint of this many changed leaves takes at most.
    pub fn cost(&self, leaves: usize) -> u64 {
        let above = |level: &Vec<Pointer>| leaves.min(level.len() + 1 + leaves / FANOUT);
        2 * (leaves + self.directory[1..].iter().map(above).sum::<usize>()) as u64
    }

    /// Writes the changed pages, level by level, and returns the new top. `store` takes consecutive
    /// pages and returns their addresses. The slots of the replaced pages are added to `freed`.
    pub fn checkpoint(
        &mut self,
        mut store: impl FnMut(Vec<u8>) -> Vec<Pointer>,
        freed: &mut Vec<u32>,
    ) -> Pointer {
        let removed = self.merge_leaves();
        let mut replace = |level: &mut Vec<Pointer>, at: usize, new: Pointer| {
            level.resize(level.len().max(at + 1), Pointer::default());
            let old = std::mem::replace(&mut level[at], new);
            if !old.is_null() {
                freed.extend(old.slots);
            }
        };
        let mut bytes = Vec::new();
        let mut written = Vec::new();
        let mut changed = BTreeSet::new();
        for key in std::mem::take(&mut self.dirty) {
            self.assert_ordered(key);
            let leaf = self.leaves.get_mut(&key).expect("a changed leaf exists");
            if leaf.versions().is_empty() {
                replace(&mut self.directory[0], leaf.number, Pointer::default());
                changed.insert(leaf.number / FANOUT);
            } else {
                area::encode_leaf(&mut bytes, leaf.versions());
                leaf.is_writing = true;
                written.push(leaf.number);
            }
        }
        for number in removed {
            replace(&mut self.directory[0], number, Pointer::default());
            changed.insert(number / FANOUT);
            self.free_numbers.push(number);
        }
        for (level, directory) in self.directory.iter_mut().enumerate() {
            for (at, pointer) in written.drain(..).zip(store(std::mem::take(&mut bytes))) {
                replace(directory, at, pointer);
                changed.insert(at / FANOUT);
            }
            if level == DEPTH {
                break;
            }
            for page in std::mem::take(&mut changed) {
                let pointers = &directory[page * FANOUT..];
                area::encode_directory(&mut bytes, &pointers[..pointers.len().min(FANOUT)]);
                written.push(page);
            }
        }
        self.directory[DEPTH].first().copied().unwrap_or_default()
    }

    /// A lookup would miss a version that is out of order, and return an older one. Opening refuses
    /// such a leaf.
    fn assert_ordered(&mut self, key: u64) {
        let next = self
            .leaves
            .range((Bound::Excluded(key), Bound::Unbounded))
            .next()
            .map(|(next, _)| *next);
        let versions = self
            .leaves
            .get_mut(&key)
            .expect("a changed leaf exists")
            .versions();
        let is_ordered = versions.first().is_none_or(|first| first.key() >= key)
            && versions
                .iter()
                .map(Version::key)
                .chain(next)
                .is_sorted_by(|a, b| a < b);
        assert_rule!(
            S12,
            is_ordered,
            "the leaf at {key:#x} is unsorted or overlaps a neighbour"
        );
    }

    /// Joins changed leaves that are empty or small with their predecessors. Returns the numbers of
    /// those that are gone.
    fn merge_leaves(&mut self) -> Vec<usize> {
        let mut removed = Vec::new();
        for key in self.dirty.clone().into_iter().filter(|key| *key > 0) {
            let len = self
                .leaves
                .get_mut(&key)
                .expect("a changed leaf exists")
                .versions()
                .len();
            let before = self.leaf_of(key - 1);
            let has_room = self.dirty.contains(&before)
                && len
                    + self
                        .leaves
                        .get_mut(&before)
                        .expect("found above")
                        .versions()
                        .len()
                    <= self.leaf_versions / 2;
            if len > 0 && !has_room {
                continue;
            }
            let mut leaf = self.leaves.remove(&key).expect("found above");
            if len > 0 {
                self.leaves
                    .get_mut(&before)
                    .expect("found above")
                    .versions()
                    .append(leaf.versions());
            }
            self.dirty.remove(&key);
            removed.push(leaf.number);
        }
        removed
    }

    /// The checkpoint's pages are on the disk.
    pub fn written(&mut self) {
        for key in &self.cached {
            self.leaves
                .entry(*key)
                .and_modify(|leaf| leaf.is_writing = false);
        }
    }

    /// The slots of all index pages.
    pub fn page_slots(&self) -> impl Iterator<Item = u32> {
        self.directory
            .iter()
            .flatten()
            .filter(|pointer| !pointer.is_null())
            .flat_map(|pointer| pointer.slots)
    }
}
