//! An object store in memory. Every request yields first, so that a test can interleave or drop
//! operations.

use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::ops::Range;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::task::Poll;

use bytes::Bytes;

use super::support::Random;
use crate::format::names::is_sentinel;
use crate::store::{Object, Store};
use crate::{Error, Reply};

#[derive(Default)]
pub struct Memory(Mutex<State>);

#[derive(Default)]
pub struct State {
    pub objects: BTreeMap<String, Bytes>,
    /// Failed or abandoned writes and deletions (`None`), which may still take effect.
    pub late: Vec<(String, Option<Bytes>)>,
    /// Reads, writes and deletions of paths with this prefix fail.
    pub failing: Option<String>,
    /// If set, one request in 60 fails.
    pub flaky: Option<Random>,
    /// The number of packs that were copied within the store.
    pub copies: usize,
    /// A write that would exceed this many bytes in total is refused, unless it is empty.
    pub capacity: Option<usize>,
    /// Every write is refused, as by a bucket that is over its quota.
    pub is_over_quota: bool,
    /// The store's clock.
    pub unix_s: u64,
    /// When each object was written.
    written_unix_s: BTreeMap<String, u64>,
    /// The objects that a test has altered.
    pub altered: BTreeSet<String>,
    pub read_bytes: usize,
    /// If set, one listing in 4 is wrong, and one read in 8 of an object that has
    /// not been misread before.
    pub lies: Option<Random>,
    misread: BTreeSet<String>,
    /// An earlier listing of each folder.
    earlier: BTreeMap<String, Vec<Object>>,
    /// Listings omit the paths for which this is true.
    pub unlisted: Option<fn(&str) -> bool>,
}

impl State {
    fn check(&mut self, path: &str) -> Result<(), Error> {
        let failing = self
            .failing
            .as_ref()
            .is_some_and(|prefix| path.starts_with(prefix));
        if failing
            || self
                .flaky
                .as_mut()
                .is_some_and(|random| random.below(60) == 0)
        {
            return Err(Error::Unavailable("injected failure".into()));
        }
        Ok(())
    }

    /// Cuts a listing short, omits its newest objects, or replaces it with an earlier one.
    fn falsify(&mut self, folder: &str, mut objects: Vec<Object>) -> Vec<Object> {
        objects.retain(|object| {
            !self
                .unlisted
                .is_some_and(|is_unlisted| is_unlisted(&object.path))
        });
        let Some(random) = &mut self.lies else {
            return objects;
        };
        match random.below(12) {
            0 => objects.truncate(random.below(objects.len().max(1))),
            1 => {
                let lag_s = random.below(100) as u64;
                objects.retain(|object| object.unix_s + lag_s < self.unix_s);
            }
            2 => return self.earlier.get(folder).cloned().unwrap_or_default(),
            3..=5 => _ = self.earlier.insert(folder.to_owned(), objects.clone()),
            _ => {}
        }
        objects
    }

    /// Denies that the object exists, or alters or shortens its download.
    fn misread(&mut self, path: &str, bytes: Bytes) -> Result<Bytes, Error> {
        let Some(random) = &mut self.lies else {
            return Ok(bytes);
        };
        if bytes.is_empty() || random.below(8) > 0 || !self.misread.insert(path.to_owned()) {
            return Ok(bytes);
        }
        let mut bytes = bytes.to_vec();
        let at = random.below(bytes.len());
        match random.below(3) {
            0 => return Err(Error::Missing(path.into())),
            1 => bytes.truncate(at),
            _ => bytes[at] ^= 1,
        }
        Ok(bytes.into())
    }

    fn apply(&mut self, path: String, bytes: Option<Bytes>) {
        match bytes {
            Some(bytes) => {
                let old = self.objects.insert(path.clone(), bytes.clone());
                // Only the name of a flag matters.
                let may_differ =
                    bytes.len() <= 1 || path.ends_with(".locked") || self.altered.contains(&path);
                assert!(
                    may_differ || old.is_none_or(|old| old == bytes),
                    "{path} was overwritten with other bytes (B1)"
                );
                self.written_unix_s.insert(path, self.unix_s);
            }
            None => _ = self.objects.remove(&path),
        }
    }

    pub fn used_bytes(&self) -> usize {
        self.objects.values().map(Bytes::len).sum()
    }

    fn has_room(&self, len: usize) -> bool {
        !self.is_over_quota
            && (len == 0
                || self
                    .capacity
                    .is_none_or(|capacity| self.used_bytes() + len <= capacity))
    }

    /// Completes one of the failed requests, if there is any.
    pub fn complete_late(&mut self, random: &mut Random) {
        if !self.late.is_empty() {
            let (path, bytes) = self.late.swap_remove(random.below(self.late.len()));
            self.apply(path, bytes);
        }
    }
}

/// A write or a deletion. Unless it is answered, it may take effect at any later time.
struct InFlight<'a>(&'a Memory, Option<(String, Option<Bytes>)>);

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        if let Some(request) = self.1.take() {
            self.0.state().late.push(request);
        }
    }
}

impl Memory {
    pub fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The size of all packs and compacted copies.
    pub fn pack_bytes(&self) -> usize {
        let is_pack = |path: &str| path.starts_with("packs/") || path.starts_with("compacted/");
        self.state()
            .objects
            .iter()
            .filter(|(path, _)| is_pack(path) && !is_sentinel(path))
            .map(|(_, bytes)| bytes.len())
            .sum()
    }

    /// The paths that start with this prefix.
    pub fn paths(&self, prefix: &str) -> Vec<String> {
        self.state()
            .objects
            .keys()
            .filter(|path| path.starts_with(prefix))
            .cloned()
            .collect()
    }

    /// Replaces an object, as damage would.
    pub fn alter(&self, path: &str, bytes: Bytes) {
        let mut state = self.state();
        state.altered.insert(path.into());
        state.objects.insert(path.into(), bytes);
    }

    /// Runs `check` while every request gets a true answer.
    pub fn reliably<T>(&self, check: impl FnOnce() -> T) -> T {
        let lies = self.state().lies.take();
        let result = self.without_failures(check);
        self.state().lies = lies;
        result
    }

    /// Runs `check` while no request fails.
    pub fn without_failures<T>(&self, check: impl FnOnce() -> T) -> T {
        let flaky = self.state().flaky.take();
        let result = check();
        self.state().flaky = flaky;
        result
    }

    async fn change(&self, path: &str, bytes: Option<Bytes>) -> Result<(), Error> {
        let mut request = InFlight(self, Some((path.into(), bytes)));
        yield_once().await;
        self.state().check(path)?;
        let (path, bytes) = request.1.take().unwrap();
        if bytes
            .as_ref()
            .is_some_and(|bytes| !self.state().has_room(bytes.len()))
        {
            return Err(Error::Full("injected".into()));
        }
        self.state().apply(path.clone(), bytes);
        // The reply may be lost too.
        yield_once().await;
        self.state().check(&path)
    }
}

pub async fn yield_once() {
    let mut yielded = false;
    poll_fn(|context| {
        if std::mem::replace(&mut yielded, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

impl Store for Memory {
    fn put<'a>(&'a self, path: &'a str, bytes: Bytes) -> Reply<'a, ()> {
        Box::pin(self.change(path, Some(bytes)))
    }

    fn get<'a>(&'a self, path: &'a str, range: Range<u64>) -> Reply<'a, Bytes> {
        Box::pin(async move {
            yield_once().await;
            let mut state = self.state();
            state.check(path)?;
            let bytes = state
                .objects
                .get(path)
                .ok_or_else(|| Error::Missing(path.into()))?;
            let bytes = bytes
                .slice(bytes.len().min(range.start as usize)..bytes.len().min(range.end as usize));
            state.read_bytes += bytes.len();
            state.misread(path, bytes)
        })
    }

    fn list<'a>(&'a self, folder: &'a str) -> Reply<'a, Vec<Object>> {
        Box::pin(async move {
            yield_once().await;
            let mut state = self.state();
            state.check("")?;
            let prefix = format!("{folder}/");
            let listed = state
                .objects
                .iter()
                .filter(|(path, _)| path.starts_with(&prefix));
            let object = |(path, bytes): (&String, &Bytes)| {
                let unix_s = state.written_unix_s.get(path).copied().unwrap_or(0);
                Object {
                    path: path.clone(),
                    size: bytes.len() as u64,
                    unix_s,
                }
            };
            let objects = listed.map(object).collect();
            Ok(state.falsify(folder, objects))
        })
    }

    fn delete<'a>(&'a self, path: &'a str) -> Reply<'a, ()> {
        Box::pin(self.change(path, None))
    }

    fn copy<'a>(&'a self, from: &'a str, to: &'a str) -> Reply<'a, ()> {
        Box::pin(async move {
            self.put(to, self.get(from, 0..u64::MAX).await?).await?;
            self.state().copies += 1;
            Ok(())
        })
    }
}
