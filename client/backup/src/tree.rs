//! The tree of pages that maps a volume's segments to blobs.
//!
//! Every tree has the same height, so growing a volume changes no page. Level 0 holds the leaves.
//! An absent pointer stands for zeroes at every level. Backups share their unchanged pages.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use futures::{FutureExt, StreamExt, stream};

use crate::blobs::Blobs;
use crate::format::config::Geometry;
use crate::format::pack::PackId;
use crate::format::page::{Page, Pointer};
use crate::{Error, PARALLEL_REQUESTS, Reply};

pub(crate) const ROOT_LEVEL: u32 = 3;
/// A walk remembers this many pages, in about 35 MiB. It reads further shared pages again.
const MAX_VISITED_PAGES: usize = 900_000;

pub(crate) fn max_volume_bytes(geometry: Geometry) -> u64 {
    geometry.fanout.pow(ROOT_LEVEL + 1) * geometry.segment_bytes
}

#[derive(Clone, Copy)]
pub(crate) struct Tree<'a> {
    pub blobs: &'a Blobs,
    pub root: Option<Pointer>,
}

/// The leaves of two trees at one position.
pub(crate) struct Leaves {
    /// The segment of index 0.
    pub first: u64,
    pub new: Arc<Page>,
    pub old: Arc<Page>,
}

/// The pages that walks have visited.
#[derive(Default)]
pub(crate) struct Visited(HashSet<(PackId, u16)>);

impl<'a> Tree<'a> {
    pub fn fanout(self) -> u64 {
        self.blobs.repository.geometry.fanout
    }

    /// A tree of zeroes.
    pub fn empty(self) -> Self {
        self.at(None)
    }

    fn at(self, root: Option<Pointer>) -> Self {
        Self { root, ..self }
    }

    pub async fn get(self, segment: u64) -> Result<Option<Pointer>, Error> {
        assert!(
            segment < self.fanout().pow(ROOT_LEVEL + 1),
            "a segment beyond the tree would wrap around"
        );
        let mut pointer = self.root;
        for level in (0..=ROOT_LEVEL).rev() {
            pointer = self
                .blobs
                .page(pointer)
                .await?
                .get(segment / self.fanout().pow(level) % self.fanout());
        }
        Ok(pointer)
    }

    /// The first leaf that differs from that of `old`, and that covers segment `from` or later
    /// ones.
    pub async fn next_difference(self, old: Self, from: u64) -> Result<Option<Leaves>, Error> {
        self.descend(old, ROOT_LEVEL, 0, from).await
    }

    fn descend(self, old: Self, level: u32, first: u64, from: u64) -> Reply<'a, Option<Leaves>> {
        Box::pin(async move {
            let span = self.fanout().pow(level);
            if self.root.map(|it| it.id) == old.root.map(|it| it.id)
                || first + span * self.fanout() <= from
            {
                return Ok(None);
            }
            let new_page = self.blobs.page(self.root).await?;
            let old_page = old.blobs.page(old.root).await?;
            if level == 0 {
                return Ok(Some(Leaves {
                    first,
                    new: new_page,
                    old: old_page,
                }));
            }
            for index in from.saturating_sub(first) / span..new_page.end().max(old_page.end()) {
                let new = self.at(new_page.get(index));
                let old = old.at(old_page.get(index));
                if let Some(leaves) = new
                    .descend(old, level - 1, first + index * span, from)
                    .await?
                {
                    return Ok(Some(leaves));
                }
            }
            Ok(None)
        })
    }

    /// Passes every pointer to a page or a segment to `visit`, except those in pages that were
    /// visited before or are damaged. Returns the packs of the damaged pages.
    pub async fn walk(
        self,
        visited: &mut Visited,
        visit: &mut (dyn FnMut(&Pointer) + Send),
    ) -> Result<BTreeMap<PackId, Error>, Error> {
        let mut damage = BTreeMap::new();
        let mut pages: Vec<Pointer> = self.root.into_iter().collect();
        pages.iter().for_each(&mut *visit);
        for level in (0..=ROOT_LEVEL).rev() {
            pages.retain(|page| visited.is_new(page));
            let read = move |page: Pointer| {
                async move { (page.pack, self.blobs.page(Some(page)).await) }.boxed()
            };
            let mut reads = stream::iter(std::mem::take(&mut pages))
                .map(read)
                .buffered(PARALLEL_REQUESTS);
            while let Some((pack, page)) = reads.next().await {
                let page = match page {
                    Err(error) if error.is_damage() => {
                        damage.insert(pack, error);
                        continue;
                    }
                    page => page?,
                };
                for (_, pointer) in page.present() {
                    visit(&pointer);
                    if level > 0 {
                        pages.push(pointer);
                    }
                }
            }
        }
        Ok(damage)
    }
}

impl Visited {
    fn is_new(&mut self, page: &Pointer) -> bool {
        let key = (page.pack, page.slot);
        if self.0.len() < MAX_VISITED_PAGES {
            self.0.insert(key)
        } else {
            !self.0.contains(&key)
        }
    }
}
