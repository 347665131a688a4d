//! Reads every blob of a backup's volume, and records damage (B6).

use std::collections::BTreeMap;
use std::ops::Range;

use futures::{FutureExt, StreamExt, stream};

use crate::format::page::Pointer;
use crate::restore::{PARALLEL_RUNS, Run, runs};
use crate::tree::ROOT_LEVEL;
use crate::{Error, Progress, Reader, Reply};

/// A report names no more damaged objects than this. All of them are recorded.
const MAX_REPORTED_OBJECTS: usize = 100;

/// The result of [`Reader::verify`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Verification {
    /// The volume's bytes that were read and are intact. Segments of zeroes are not stored, and do
    /// not count.
    pub checked_bytes: u64,
    /// The volume's bytes that cannot be restored. The backup is intact if this is 0.
    pub damaged_bytes: u64,
    /// The missing or damaged objects; 100 at most.
    pub damaged_objects: Vec<String>,
    /// All damage is recorded in the repository, so the next backup uploads that data again.
    pub recorded: bool,
}

struct Verifier<'a> {
    reader: &'a Reader,
    progress: &'a Progress,
    result: Verification,
    /// The first error of each object.
    damage: BTreeMap<String, Error>,
}

impl Reader {
    /// Downloads and checks the whole volume. Damage is a result, and not an error.
    ///
    /// Damage is recorded only at the end, and only if the marker still exists (B6). Pruning
    /// removes a marker before its data, so a pruned pack is never recorded as damaged.
    ///
    /// # Errors
    /// Those of the store.
    pub fn verify<'a>(&'a self, progress: &'a Progress) -> Reply<'a, Verification> {
        Box::pin(async move {
            progress.start(0, self.size());
            let mut verifier = Verifier {
                reader: self,
                progress,
                result: Verification::default(),
                damage: BTreeMap::new(),
            };
            verifier.page(self.tree().root, ROOT_LEVEL, 0).await?;
            let Verifier {
                mut result, damage, ..
            } = verifier;
            if !damage.is_empty() {
                // The objects of a backup that was pruned meanwhile are missing, but not damaged.
                self.blobs
                    .repository
                    .unpruned(self.backup().cluster, self.backup().id)
                    .await?;
            }
            result.recorded = true;
            for error in damage.values() {
                result.recorded &= self.blobs.record_damage(error).await;
            }
            result.damaged_objects = damage.into_keys().take(MAX_REPORTED_OBJECTS).collect();
            progress.reach(self.size());
            Ok(result)
        })
    }
}

impl Verifier<'_> {
    fn page(&mut self, pointer: Option<Pointer>, level: u32, first: u64) -> Reply<'_, ()> {
        Box::pin(async move {
            let reader = self.reader;
            let fanout = reader.tree().fanout();
            let page = match reader.blobs.page(pointer).await {
                Ok(page) => page,
                Err(error) => return self.count(first..first + fanout.pow(level + 1), Err(error)),
            };
            let children: Vec<_> = page
                .present()
                .map(|(at, it)| (first + at * fanout.pow(level), Some(it)))
                .collect();
            if level > 0 {
                for (first, child) in children {
                    self.page(child, level - 1, first).await?;
                }
                return Ok(());
            }
            let progress = self.progress;
            let read = move |Run { segments, blobs }| {
                progress.transfer(blobs.iter().map(|blob| u64::from(blob.len)).sum());
                async move { (segments, reader.blobs.segments(blobs).await) }.boxed()
            };
            let mut reads = stream::iter(runs(children))
                .map(read)
                .buffered(PARALLEL_RUNS);
            while let Some((segments, read)) = reads.next().await {
                match read {
                    Ok(each) => segments
                        .zip(each)
                        .try_for_each(|(at, data)| self.count(at..at + 1, data.map(drop)))?,
                    Err(error) => self.count(segments, Err(error))?,
                }
            }
            Ok(())
        })
    }

    fn count(&mut self, segments: Range<u64>, outcome: Result<(), Error>) -> Result<(), Error> {
        let bytes = self.reader.bytes(segments);
        self.progress.reach(bytes.end);
        let Err(error) = outcome else {
            self.result.checked_bytes += bytes.end - bytes.start;
            return Ok(());
        };
        let Some(object) = error.damaged_object() else {
            return Err(error);
        };
        self.result.damaged_bytes += bytes.end - bytes.start;
        self.damage.entry(object.into()).or_insert(error);
        Ok(())
    }
}
