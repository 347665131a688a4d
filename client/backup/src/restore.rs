//! Writes a backup's volume to a destination.

use std::ops::Range;

use futures::{FutureExt, StreamExt, future, stream};

use crate::Reply;
use crate::format::keys::BlobId;
use crate::format::page::Pointer;
use crate::interface::read_exactly;
use crate::tree::Leaves;
use crate::{Destination, Error, PARALLEL_REQUESTS, Progress, Reader, Source, compute, is_zero};

/// The most segments that one request downloads.
const RUN_SEGMENTS: usize = 16;
/// Downloads in flight. Each takes twice the size of its segments in memory.
pub(crate) const PARALLEL_RUNS: usize = 6;
/// A checkpoint follows once this fraction of a leaf's segments has been written, which is 64 MiB.
const CHECKPOINTS_PER_LEAF: u64 = 4;

/// What the destination holds before a restore.
#[derive(Clone, Copy)]
pub enum Base<'a> {
    Zeroes,
    /// An earlier backup in the same repository, followed by zeroes. Any cluster may have made it.
    Backup(&'a Reader),
    /// Anything. The source reads the destination, so that equal segments are not downloaded.
    Unknown(&'a dyn Source),
}

/// The segments of one leaf that a restore must write.
struct LeafChanges {
    /// The segment after the leaf.
    end: u64,
    /// Each segment with its pointer, which is `None` for zeroes.
    changes: Vec<(u64, Option<Pointer>)>,
}

/// Consecutive segments that are either zeroes, or adjacent blobs of one pack.
pub(crate) struct Run {
    pub segments: Range<u64>,
    /// Empty for zeroes.
    pub blobs: Vec<Pointer>,
}

/// Groups ascending segments into runs.
pub(crate) fn runs(segments: impl IntoIterator<Item = (u64, Option<Pointer>)>) -> Vec<Run> {
    let mut runs: Vec<Run> = Vec::new();
    for (segment, pointer) in segments {
        let continues = |run: &&mut Run| {
            let adjacent = match (run.blobs.last(), &pointer) {
                (Some(last), Some(next)) => last.precedes(next) && run.blobs.len() < RUN_SEGMENTS,
                (last, next) => last.is_none() && next.is_none(),
            };
            adjacent && run.segments.end == segment
        };
        match runs.last_mut().filter(continues) {
            Some(run) => {
                run.segments.end += 1;
                run.blobs.extend(pointer);
            }
            None => runs.push(Run {
                segments: segment..segment + 1,
                blobs: pointer.into_iter().collect(),
            }),
        }
    }
    runs
}

impl Reader {
    /// Writes the segments that differ from `base`, up to the backup's size. `from` is 0, or the
    /// last checkpoint of an earlier attempt with the same backup and base.
    ///
    /// Runs are written concurrently, but their results are taken in ascending order. Every write
    /// below a checkpoint has therefore completed, and an attempt after a crash can start there.
    ///
    /// # Errors
    /// [`Error::Damaged`], [`Error::Missing`], and those of the store and the destination. The
    /// destination is then incomplete.
    pub fn restore<'a>(
        &'a self,
        base: Base<'a>,
        from: u64,
        destination: &'a dyn Destination,
        progress: &'a Progress,
    ) -> Reply<'a, ()> {
        Box::pin(async move {
            let size = self.size();
            let fanout = self.tree().fanout();
            let end = size.div_ceil(self.segment_bytes());
            let mut next = from / self.segment_bytes();
            let mut unrecorded = 0;
            progress.start(from.min(size), size);
            while next < end {
                let LeafChanges {
                    end: leaf_end,
                    changes,
                } = self.next_changes(base, next..end).await?;
                assert!(
                    changes.iter().all(|(at, _)| (next..leaf_end).contains(at)),
                    "a change lies outside its leaf"
                );
                next = leaf_end;
                let writes = stream::iter(runs(changes));
                let mut writes = writes
                    .map(|run| self.write(run, destination, progress).boxed())
                    .buffered(PARALLEL_RUNS);
                while let Some(written) = writes.next().await {
                    let written = written?;
                    let offset = self.bytes(written.clone()).end;
                    progress.reach(offset);
                    unrecorded += written.end - written.start;
                    if unrecorded >= fanout.div_ceil(CHECKPOINTS_PER_LEAF) && offset < size {
                        unrecorded = 0;
                        destination.checkpoint(offset).await?;
                    }
                }
                progress.reach(self.bytes(0..next).end);
            }
            destination.checkpoint(size).await
        })
    }

    /// The bytes of these segments that lie within the volume.
    pub(crate) fn bytes(&self, segments: Range<u64>) -> Range<u64> {
        let offset = |segment: u64| {
            segment
                .saturating_mul(self.segment_bytes())
                .min(self.size())
        };
        offset(segments.start)..offset(segments.end)
    }

    /// The segments to write in the next leaf that may have any.
    async fn next_changes(&self, base: Base<'_>, rest: Range<u64>) -> Result<LeafChanges, Error> {
        let tree = self.tree();
        let old = match base {
            Base::Zeroes => tree.empty(),
            Base::Backup(reader) => reader.tree(),
            Base::Unknown(source) => {
                let end = rest
                    .end
                    .min((rest.start / tree.fanout() + 1) * tree.fanout());
                let ids = stream::iter(rest.start..end);
                let mut ids = ids
                    .map(|segment| self.hash(source, segment).boxed())
                    .buffered(PARALLEL_REQUESTS);
                let mut changes = Vec::new();
                for segment in rest.start..end {
                    let old = ids.next().await.transpose()?.flatten();
                    let new = tree.get(segment).await?;
                    if old != new.map(|it| it.id) {
                        changes.push((segment, new));
                    }
                }
                return Ok(LeafChanges { end, changes });
            }
        };
        let Some(Leaves { first, new, old }) = tree.next_difference(old, rest.start).await? else {
            return Ok(LeafChanges {
                end: rest.end,
                changes: Vec::new(),
            });
        };
        let end = rest.end.min(first + tree.fanout());
        let differs = |segment: &u64| {
            new.get(segment - first).map(|it| it.id) != old.get(segment - first).map(|it| it.id)
        };
        let changes = (rest.start.max(first)..end)
            .filter(differs)
            .map(|segment| (segment, new.get(segment - first)));
        Ok(LeafChanges {
            end,
            changes: changes.collect(),
        })
    }

    /// The id of a segment of `source`; `None` for zeroes.
    async fn hash(&self, source: &dyn Source, segment: u64) -> Result<Option<BlobId>, Error> {
        let bytes = self.bytes(segment..segment + 1);
        let mut data = Vec::from(read_exactly(source, bytes).await?);
        data.resize(self.segment_bytes() as usize, 0);
        let keys = self.blobs.repository.keys.clone();
        compute(move || (!is_zero(&data)).then(|| keys.blob_id(&data))).await
    }

    async fn write(
        &self,
        run: Run,
        destination: &dyn Destination,
        progress: &Progress,
    ) -> Result<Range<u64>, Error> {
        if run.blobs.is_empty() {
            destination.zero(self.bytes(run.segments.clone())).await?;
            return Ok(run.segments);
        }
        let stored_bytes = run.blobs.iter().map(|blob| u64::from(blob.len)).sum();
        let segments = self.blobs.segments(run.blobs).await?;
        assert_eq!(
            segments.len() as u64,
            run.segments.end - run.segments.start,
            "each segment has one blob"
        );
        progress.transfer(stored_bytes);
        let mut writes = Vec::new();
        for (segment, data) in run.segments.clone().zip(segments) {
            let bytes = self.bytes(segment..segment + 1);
            writes.push(destination.write(
                bytes.start,
                data?.slice(..(bytes.end - bytes.start) as usize),
            ));
        }
        future::try_join_all(writes).await?;
        Ok(run.segments)
    }
}
