//! An object store in memory. Every request yields first, so that a test can interleave or drop operations.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::ops::Range;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::task::Poll;

use bytes::Bytes;

use super::support::Random;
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
}

impl State {
    fn check(&mut self, path: &str) -> Result<(), Error> {
        let failing = self.failing.as_ref().is_some_and(|prefix| path.starts_with(prefix));
        if failing || self.flaky.as_mut().is_some_and(|random| random.below(60) == 0) {
            return Err(Error::Unavailable("injected failure".into()));
        }
        Ok(())
    }

    fn apply(&mut self, path: String, bytes: Option<Bytes>) {
        match bytes {
            Some(bytes) => {
                let old = self.objects.insert(path.clone(), bytes.clone());
                assert!(old.is_none_or(|old| old == bytes), "{path} was overwritten with other bytes (B1)");
            }
            None => _ = self.objects.remove(&path),
        }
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
        self.state().objects.iter().filter(|(path, _)| is_pack(path)).map(|(_, bytes)| bytes.len()).sum()
    }

    /// Runs `check` while no request fails.
    pub fn reliably<T>(&self, check: impl FnOnce() -> T) -> T {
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
            let bytes = state.objects.get(path).ok_or_else(|| Error::Missing(path.into()))?;
            Ok(bytes.slice(bytes.len().min(range.start as usize)..bytes.len().min(range.end as usize)))
        })
    }

    fn list<'a>(&'a self, folder: &'a str) -> Reply<'a, Vec<Object>> {
        Box::pin(async move {
            yield_once().await;
            let mut state = self.state();
            state.check("")?;
            let prefix = format!("{folder}/");
            let listed = state.objects.iter().filter(|(path, _)| path.starts_with(&prefix));
            Ok(listed.map(|(path, bytes)| Object { path: path.clone(), size: bytes.len() as u64, unix_s: 0 }).collect())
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
