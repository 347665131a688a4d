//! Fills packs while earlier ones upload, and writes the pages of a changed tree.

use bytes::Bytes;
use futures::{FutureExt, StreamExt, stream};
use tokio::sync::mpsc;

use crate::blobs::Blobs;
use crate::format::keys::BlobId;
use crate::format::names::Name;
use crate::format::pack::{Compressed, MAX_PACK_BYTES, PackBuilder, PackId};
use crate::format::page::{Page, Pointer};
use crate::tree::ROOT_LEVEL;
use crate::{BackupId, Error, Progress, Reply};

/// Uploads in flight. One more pack may wait, and one more is being filled.
const PARALLEL_UPLOADS: usize = 3;

/// A segment's new pointer.
pub(super) struct Edit {
    pub segment: u64,
    /// `None` for zeroes.
    pub pointer: Option<Pointer>,
}

pub(super) struct Packer<'a> {
    blobs: &'a Blobs,
    job: BackupId,
    open: Option<PackBuilder>,
    full: mpsc::Sender<(PackId, Vec<u8>)>,
    stored_bytes: u64,
}

impl<'a> Packer<'a> {
    /// The returned future uploads the packs. It completes when the packer is finished and all of
    /// them are durable.
    pub fn new(blobs: &'a Blobs, job: BackupId, progress: &'a Progress) -> (Self, Reply<'a, ()>) {
        let (full, mut queue) = mpsc::channel(1);
        let upload = move |(pack, bytes): (PackId, Vec<u8>)| {
            async move {
                let len = bytes.len() as u64;
                blobs
                    .repository
                    .store
                    .put(&Name::Pack(pack).path(blobs.cluster), Bytes::from(bytes))
                    .await?;
                progress.transfer(len);
                Ok::<(), Error>(())
            }
            .boxed()
        };
        let packs = stream::poll_fn(move |context| queue.poll_recv(context));
        let mut uploads = packs.map(upload).buffer_unordered(PARALLEL_UPLOADS).boxed();
        let uploads = async move {
            while let Some(uploaded) = uploads.next().await {
                if !planted!(FailedUploadIgnored) {
                    uploaded?;
                }
            }
            Ok(())
        };
        (
            Self {
                blobs,
                job,
                open: None,
                full,
                stored_bytes: 0,
            },
            uploads.boxed(),
        )
    }

    pub fn stored_bytes(&self) -> u64 {
        self.stored_bytes
    }

    pub async fn add(&mut self, id: BlobId, blob: Compressed) -> Result<Pointer, Error> {
        let repository = &self.blobs.repository;
        let pack_bytes = repository.geometry.pack_bytes;
        let start = || {
            PackBuilder::new(
                &repository.keys,
                PackId::new(self.job, repository.unique_number()),
                pack_bytes,
            )
        };
        let pack = self.open.get_or_insert_with(start);
        let pointer = pack.add(id, blob);
        self.stored_bytes += u64::from(pointer.len);
        if pack.is_full(pack_bytes) {
            self.upload().await?;
        }
        Ok(pointer)
    }

    pub async fn add_plaintext(&mut self, plaintext: &[u8]) -> Result<Pointer, Error> {
        self.add(
            self.blobs.repository.keys.blob_id(plaintext),
            Compressed::new(plaintext),
        )
        .await
    }

    async fn upload(&mut self) -> Result<(), Error> {
        let Some(pack) = self.open.take() else {
            return Ok(());
        };
        let (id, bytes) = pack.finish();
        assert!(
            bytes.len() as u64 <= MAX_PACK_BYTES,
            "a copy of a larger pack would be truncated"
        );
        self.full
            .send((id, bytes))
            .await
            .map_err(|_| Error::transient("the upload has stopped"))
    }

    pub async fn finish(mut self) -> Result<(), Error> {
        self.upload().await
    }

    /// Applies ascending edits to a tree whose pages are durable. Returns the new root.
    pub async fn edit_tree(
        &mut self,
        root: Option<Pointer>,
        edits: &[Edit],
    ) -> Result<Option<Pointer>, Error> {
        let segments = self.blobs.repository.geometry.fanout.pow(ROOT_LEVEL + 1);
        assert!(
            edits.is_sorted_by(|a, b| a.segment < b.segment),
            "edits of one page must be adjacent and distinct"
        );
        assert!(
            edits.last().is_none_or(|last| last.segment < segments),
            "an edit beyond the tree would wrap around"
        );
        self.edit_page(root, ROOT_LEVEL, edits).await
    }

    fn edit_page<'b>(
        &'b mut self,
        old: Option<Pointer>,
        level: u32,
        edits: &'b [Edit],
    ) -> Reply<'b, Option<Pointer>> {
        Box::pin(async move {
            if edits.is_empty() {
                return Ok(old);
            }
            let fanout = self.blobs.repository.geometry.fanout;
            let span = fanout.pow(level);
            let old_page = self.blobs.page(old).await?;
            let mut page = Page::clone(&old_page);
            let children: Vec<&[Edit]> = edits
                .chunk_by(|a, b| a.segment / span == b.segment / span)
                .collect();
            for edits in children {
                let index = edits[0].segment / span % fanout;
                let child = if level == 0 {
                    edits[0].pointer
                } else {
                    self.edit_page(page.get(index), level - 1, edits).await?
                };
                page.set(index, child);
            }
            let bytes = page.encode();
            if bytes == old_page.encode() {
                return Ok(old);
            }
            if bytes.is_empty() {
                return Ok(None);
            }
            self.add_plaintext(&bytes).await.map(Some)
        })
    }
}
