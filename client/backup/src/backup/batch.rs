//! Reads the segments of a batch, and stores those that the repository lacks.

use std::collections::{BTreeSet, HashMap};
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard};

use bytes::Bytes;
use futures::{FutureExt, StreamExt, stream};

use super::adopt::Adopter;
use super::packer::{Edit, Packer};
use crate::blobs::Blobs;
use crate::format::keys::BlobId;
use crate::format::pack::{Compressed, PackId};
use crate::format::page::Pointer;
use crate::interface::read_exactly;
use crate::tree::Tree;
use crate::{Error, Progress, Source, compute, is_zero};

/// The most segments in one read of the source.
const READ_SEGMENTS: u64 = 4;
/// Reads that are in flight or being compressed. It also limits the threads that a job uses.
const PARALLEL_READS: usize = 4;
/// The segments that a job remembers for deduplication, in 43 MiB. The table is emptied when it is
/// full.
const MAX_KNOWN_SEGMENTS: usize = 450_000;
/// Earlier backups fill no more of the table than this.
const MAX_LOADED_SEGMENTS: usize = MAX_KNOWN_SEGMENTS * 2 / 3;
/// The pointers that are loaded for each segment to copy. The time to load them thus follows the
/// size of the change.
const LOADED_PER_SEGMENT: usize = 256;

/// Segments that the job may refer to instead of storing them again.
pub(super) struct Known {
    /// By the start of their ids.
    segments: Mutex<HashMap<[u8; 8], Pointer>>,
    /// The held trees that are not fully loaded, in reverse order.
    unloaded: Vec<UnloadedTree>,
    loaded: usize,
    allowance: usize,
}

struct UnloadedTree {
    root: Pointer,
    next_segment: u64,
}

impl Known {
    pub fn new(held: Vec<Pointer>) -> Self {
        let unloaded = held
            .into_iter()
            .rev()
            .map(|root| UnloadedTree {
                root,
                next_segment: 0,
            })
            .collect();
        Self {
            segments: Mutex::default(),
            unloaded,
            loaded: 0,
            allowance: 0,
        }
    }

    /// Loads more of the held trees before a batch.
    pub async fn load(
        &mut self,
        blobs: &Blobs,
        damaged: &BTreeSet<PackId>,
        batch: &[Range<u64>],
    ) -> Result<(), Error> {
        let segments: u64 = batch.iter().map(|range| range.end - range.start).sum();
        self.allowance =
            MAX_LOADED_SEGMENTS.min(self.allowance + segments as usize * LOADED_PER_SEGMENT);
        while self.loaded < self.allowance
            && let Some(UnloadedTree { root, next_segment }) = self.unloaded.pop()
        {
            let tree = Tree {
                blobs,
                root: Some(root),
            };
            let leaves = match tree.next_difference(tree.empty(), next_segment).await {
                Err(error) if error.is_damage() => None,
                found => found?,
            };
            let Some(leaves) = leaves else { continue };
            for (_, it) in leaves
                .new
                .present()
                .filter(|(_, it)| !damaged.contains(&it.pack))
            {
                self.insert(it);
            }
            self.loaded += tree.fanout() as usize;
            self.unloaded.push(UnloadedTree {
                root,
                next_segment: leaves.first + tree.fanout(),
            });
        }
        Ok(())
    }

    fn table(&self) -> MutexGuard<'_, HashMap<[u8; 8], Pointer>> {
        self.segments.lock().expect("no holder of the lock panics")
    }

    fn get(&self, id: &BlobId) -> Option<Pointer> {
        self.table()
            .get(&id[..8])
            .copied()
            .filter(|pointer| pointer.id == *id)
    }

    fn insert(&self, pointer: Pointer) {
        let mut table = self.table();
        if table.len() == MAX_KNOWN_SEGMENTS {
            table.clear();
        }
        table.insert(std::array::from_fn(|at| pointer.id[at]), pointer);
    }
}

/// Copies the segments of one volume.
pub(super) struct Copier<'a> {
    pub source: &'a dyn Source,
    pub size: u64,
    /// A segment that equals the parent's at the same offset is never stored again, however large
    /// the volume is.
    pub parent: Tree<'a>,
    /// Set if the parent is another cluster's.
    pub adopter: Option<&'a Adopter>,
    pub damaged: &'a BTreeSet<PackId>,
    pub progress: &'a Progress,
    /// The size of the job's finished volumes.
    pub earlier_bytes: u64,
    /// The last leaf of the parent that was unreadable. Its other segments do not request it again.
    pub unreadable_leaf: AtomicU64,
}

enum Content {
    /// `None` for zeroes.
    Stored(Option<Pointer>),
    New(BlobId, Compressed),
}

impl Copier<'_> {
    /// Returns each segment's pointer, and the bytes that were read.
    pub async fn copy(
        &self,
        batch: Vec<Range<u64>>,
        known: &Known,
        packer: &mut Packer<'_>,
    ) -> Result<(Vec<Edit>, u64), Error> {
        let mut pieces = Vec::new();
        for range in batch {
            pieces.extend(
                range
                    .clone()
                    .step_by(READ_SEGMENTS as usize)
                    .map(|at| at..range.end.min(at + READ_SEGMENTS)),
            );
        }
        let mut edits = Vec::new();
        let mut read_bytes = 0;
        let mut reads = stream::iter(pieces)
            .map(|piece| self.read(piece, known).boxed())
            .buffered(PARALLEL_READS);
        while let Some(read) = reads.next().await {
            let (segments, contents) = read?;
            assert_eq!(
                contents.len() as u64,
                segments.end - segments.start,
                "a segment would keep its old pointer"
            );
            let bytes = self.bytes(&segments);
            for (segment, content) in segments.zip(contents) {
                let pointer = match content {
                    Content::Stored(pointer) => pointer,
                    // An equal segment may have been stored while this one was compressed.
                    Content::New(id, blob) => match known.get(&id) {
                        Some(pointer) => Some(pointer),
                        None => {
                            let pointer = packer.add(id, blob).await?;
                            known.insert(pointer);
                            Some(pointer)
                        }
                    },
                };
                edits.push(Edit { segment, pointer });
            }
            read_bytes += bytes.end - bytes.start;
            self.progress.reach(self.earlier_bytes + bytes.end);
        }
        Ok((edits, read_bytes))
    }

    fn segment_bytes(&self) -> u64 {
        self.parent.blobs.repository.geometry.segment_bytes
    }

    fn bytes(&self, segments: &Range<u64>) -> Range<u64> {
        segments.start * self.segment_bytes()..self.size.min(segments.end * self.segment_bytes())
    }

    async fn read(
        &self,
        segments: Range<u64>,
        known: &Known,
    ) -> Result<(Range<u64>, Vec<Content>), Error> {
        let bytes = self.bytes(&segments);
        let segment_bytes = self.segment_bytes() as usize;
        let mut data = read_exactly(self.source, bytes).await?;
        let len = data.len();
        if !len.is_multiple_of(segment_bytes) {
            let mut padded = Vec::from(data);
            padded.resize(len.next_multiple_of(segment_bytes), 0);
            data = Bytes::from(padded);
        }

        let keys = self.parent.blobs.repository.keys.clone();
        let hashed = data.clone();
        let id = move |segment: &[u8]| (!is_zero(segment)).then(|| keys.blob_id(segment));
        let ids: Vec<Option<BlobId>> =
            compute(move || hashed.chunks(segment_bytes).map(id).collect()).await?;
        let mut found = Vec::new();
        for (segment, id) in segments.clone().zip(&ids) {
            found.push(match id {
                Some(id) => self.in_parent(segment, id).await?.or_else(|| known.get(id)),
                None => None,
            });
        }
        let contents = compute(move || {
            let content = |((id, found), segment)| match (id, found) {
                (Some(id), None) => Content::New(id, Compressed::new(segment)),
                _ => Content::Stored(found),
            };
            ids.into_iter()
                .zip(found)
                .zip(data.chunks(segment_bytes))
                .map(content)
                .collect()
        });
        Ok((segments, contents.await?))
    }

    async fn in_parent(&self, segment: u64, id: &BlobId) -> Result<Option<Pointer>, Error> {
        let leaf = segment / self.parent.fanout();
        if self.unreadable_leaf.load(Ordering::Relaxed) == leaf {
            return Ok(None);
        }
        let found = match self.parent.get(segment).await {
            Err(error) if error.is_damage() => {
                self.unreadable_leaf.store(leaf, Ordering::Relaxed);
                None
            }
            found => {
                found?.filter(|pointer| pointer.id == *id && !self.damaged.contains(&pointer.pack))
            }
        };
        let found = match (found, self.adopter) {
            (Some(pointer), Some(adopter)) => adopter.adopt(pointer).await,
            _ => found,
        };
        assert!(
            found.is_none_or(|pointer| pointer.id == *id),
            "a reused blob must have the segment's contents"
        );
        Ok(found)
    }
}
