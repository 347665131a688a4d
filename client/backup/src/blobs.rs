//! Reads blobs from one cluster's packs, and follows packs that pruning has compacted (B4).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use futures::{FutureExt, StreamExt, stream};
use proto_base::id::ClusterId;

use crate::cache::Cache;
use crate::evidence::{Proof, pause};
use crate::format::names::{self, DAMAGED, Name};
use crate::format::pack::{self, MAX_TABLE_BYTES, PackId, Table};
use crate::format::page::{Page, Pointer};
use crate::{Error, PARALLEL_REQUESTS, Repository, compute};

/// Pages in memory, of 80 KiB at most.
pub(crate) const CACHED_PAGES: usize = 256;
/// Tables of compacted packs in memory, of about 20 KiB at most.
const CACHED_TABLES: usize = 128;
/// A blob is damaged or missing after this many reads (B15). A download may be bad, and pruning may
/// replace a compacted copy during a read.
const READS: usize = 4;
/// Missing packs that are remembered, so that their further blobs are read only once.
const CACHED_LOSSES: usize = 128;

pub(crate) struct Blobs {
    pub repository: Repository,
    pub cluster: ClusterId,
    pages: Cache<Pointer, Arc<Page>>,
    copies: Cache<PackId, Arc<CompactedCopy>>,
    lost: Cache<PackId, ()>,
    /// Damage has outlasted the pauses between reads, so further reads do not pause.
    has_damage: AtomicBool,
}

struct CompactedCopy {
    path: String,
    table: Table,
}

impl CompactedCopy {
    fn has(&self, run: &[Pointer]) -> bool {
        run.iter()
            .all(|pointer| self.table.contains_key(&pointer.slot))
    }
}

impl Blobs {
    pub fn new(repository: &Repository, cluster: ClusterId) -> Self {
        let pages = Cache::new(CACHED_PAGES);
        let copies = Cache::new(CACHED_TABLES);
        Self {
            repository: repository.clone(),
            cluster,
            pages,
            copies,
            lost: Cache::new(CACHED_LOSSES),
            has_damage: AtomicBool::new(false),
        }
    }

    /// An absent pointer stands for an empty page.
    pub async fn page(&self, pointer: Option<Pointer>) -> Result<Arc<Page>, Error> {
        let Some(pointer) = pointer else {
            return Ok(Arc::default());
        };
        let load = || async {
            let page = Page::decode(&self.read(pointer).await?, self.repository.geometry.fanout);
            page.map(Arc::new)
                .ok_or_else(|| self.damaged(&pointer, "a page is invalid"))
        };
        self.pages
            .cell(pointer)
            .get_or_try_init(load)
            .await
            .cloned()
    }

    pub async fn read(&self, pointer: Pointer) -> Result<Bytes, Error> {
        self.read_run(vec![pointer]).await?.remove(0)
    }

    /// Reads segments as [`Self::read_run`] does, and checks their length.
    pub async fn segments(&self, run: Vec<Pointer>) -> Result<Vec<Result<Bytes, Error>>, Error> {
        let first = run[0];
        let mut segments = self.read_run(run).await?;
        for segment in &mut segments {
            if segment
                .as_ref()
                .is_ok_and(|data| data.len() as u64 != self.repository.geometry.segment_bytes)
            {
                *segment = Err(self.damaged(&first, "a segment has the wrong length"));
            }
        }
        Ok(segments)
    }

    /// Reads adjacent blobs of one pack with one request. Damage to one blob does not affect the
    /// others.
    async fn read_run(&self, run: Vec<Pointer>) -> Result<Vec<Result<Bytes, Error>>, Error> {
        let pack = run[0].pack;
        let mut read = self.read_once(run.clone(), Proof::Unneeded).await;
        for done in 1..=READS {
            let is_suspect = match &read {
                Ok(blobs) => blobs.iter().any(Result::is_err),
                Err(Error::Missing(_)) => !self.lost.cell(pack).initialized(),
                Err(error) => error.is_damage(),
            };
            if !is_suspect || planted!(FirstReadTrusted) {
                return read;
            }
            if done == READS {
                break;
            }
            if done > 1 && !self.has_damage.load(Ordering::Relaxed) {
                pause(self.repository.reread_pause).await;
            }
            self.copies.remove(&pack);
            read = self.read_once(run.clone(), Proof::IfWritable).boxed().await;
        }
        self.has_damage.store(true, Ordering::Relaxed);
        if matches!(read, Err(Error::Missing(_))) {
            _ = self.lost.cell(pack).set(());
        }
        read
    }

    async fn read_once(
        &self,
        run: Vec<Pointer>,
        proof: Proof,
    ) -> Result<Vec<Result<Bytes, Error>>, Error> {
        assert!(
            run.is_sorted_by(Pointer::precedes),
            "the blobs of a run must be adjacent"
        );
        let len = run.iter().map(|pointer| u64::from(pointer.len)).sum();
        let (path, sealed) = self.fetch(&run, len, proof).await?;
        let keys = self.repository.keys.clone();
        compute(move || {
            let mut rest = &sealed[..];
            let open = |pointer: &Pointer| {
                let blob;
                (blob, rest) = rest.split_at(rest.len().min(pointer.len as usize));
                pack::open_blob(&keys, pointer, blob)
                    .map(Bytes::from)
                    .map_err(|cause| Error::damaged(&path, cause))
            };
            run.iter().map(open).collect()
        })
        .await
    }

    /// Reads the `len` bytes of a run. Returns the object's path too.
    ///
    /// Tries the original pack unless it is known to be compacted, and then its copies (B4).
    /// Pruning stores a copy before it deletes the object that the copy replaces. If the chosen
    /// copy disappears too, another read therefore finds its successor.
    async fn fetch(
        &self,
        run: &[Pointer],
        len: u64,
        proof: Proof,
    ) -> Result<(String, Bytes), Error> {
        let first = run[0];
        let store = &self.repository.store;
        let original = Name::Pack(first.pack).path(self.cluster);
        if !self.copies.cell(first.pack).initialized() {
            match store
                .get(
                    &original,
                    u64::from(first.offset)..u64::from(first.offset) + len,
                )
                .await
            {
                Err(Error::Missing(_)) if !planted!(CopiesIgnored) => {}
                read => return Ok((original, read?)),
            }
        }

        let read = async {
            let cell = self.copies.cell(first.pack);
            let mut copy = cell
                .get_or_try_init(|| self.find_copy(run, proof))
                .await?
                .clone();
            if !copy.has(run) {
                self.copies.remove(&first.pack);
                copy = self.find_copy(run, proof).await?;
            }
            let start = copy.table[&first.slot].start;
            Ok((
                copy.path.clone(),
                store.get(&copy.path, start..start + len).await?,
            ))
        };
        match read.await {
            Err(Error::Missing(_)) => {
                self.copies.remove(&first.pack);
                Err(Error::Missing(original))
            }
            read => read,
        }
    }

    /// The smallest copy that has the whole run. Pruning keeps the smallest. An add-only copy of
    /// the repository also has the larger ones, which deleted backups need.
    async fn find_copy(&self, run: &[Pointer], proof: Proof) -> Result<Arc<CompactedCopy>, Error> {
        let store = &self.repository.store;
        let folder = names::copies(self.cluster, run[0].pack);
        let mut objects = self.repository.list_folder(&folder, proof).await?;
        objects.retain(|object| object.size > 0 && Name::parse(&object.path).is_some());
        objects.sort_by(|a, b| (a.size, &a.path).cmp(&(b.size, &b.path)));
        let mut error = Error::Missing(folder);
        for object in objects {
            let tail = store
                .get(
                    &object.path,
                    object.size.saturating_sub(MAX_TABLE_BYTES)..object.size,
                )
                .await?;
            let Some(table) = pack::read_table(&tail, object.size) else {
                error = Error::damaged(object.path, "its table is invalid");
                continue;
            };
            let copy = CompactedCopy {
                path: object.path,
                table,
            };
            if copy.has(run) {
                return Ok(Arc::new(copy));
            }
            error = Error::damaged(copy.path, "it lacks a blob");
        }
        Err(error)
    }

    pub fn damaged(&self, pointer: &Pointer, cause: &str) -> Error {
        Error::damaged(Name::Pack(pointer.pack).path(self.cluster), cause)
    }

    /// The packs that are recorded as damaged.
    pub async fn damaged_packs(&self) -> Result<BTreeSet<PackId>, Error> {
        let pack = |(name, _)| match name {
            Name::Damaged(pack) if !planted!(DamagedPackReused) => Some(pack),
            _ => None,
        };
        Ok(self
            .repository
            .objects(DAMAGED, self.cluster)
            .await?
            .into_iter()
            .filter_map(pack)
            .collect())
    }

    /// Tells later backups not to use these packs (B6). A full store records nothing.
    pub async fn record_damaged_packs(&self, packs: &BTreeSet<PackId>) -> Result<(), Error> {
        let names: Vec<Name> = packs.iter().map(|pack| Name::Damaged(*pack)).collect();
        let put = |name: Name| {
            self.repository
                .put_flag_if_writable(self.cluster, name)
                .boxed()
        };
        let mut puts = stream::iter(names).map(put).buffered(PARALLEL_REQUESTS);
        while let Some(written) = puts.next().await {
            written?;
        }
        Ok(())
    }

    /// Tells later backups not to use the pack that `error` names (B6). Returns false if that
    /// failed.
    pub async fn record_damage(&self, error: &Error) -> bool {
        match error.damaged_object().and_then(Name::parse) {
            Some((cluster, Name::Pack(pack) | Name::Compacted(pack, _))) => self
                .repository
                .put_flag(cluster, Name::Damaged(pack))
                .await
                .is_ok(),
            _ => false,
        }
    }
}
