//! What counts as proof of an absence (B14) and of damage (B15).
//!
//! A listing may be cut short, or be older than the last writes. A *sentinel* is a new object that
//! sorts last in its folder, so a listing that has it is neither.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::{FutureExt, StreamExt, stream};
use proto_base::id::ClusterId;

use crate::format::names::{self, Name};
use crate::store::Object;
use crate::{Error, PARALLEL_REQUESTS, Reply, Repository};

/// A folder is listed this often before its listing counts as unreliable.
const LISTINGS: u32 = 9;
/// The pause after the first of those listings. It doubles each time, to about 25 s in all.
const FIRST_PAUSE: Duration = Duration::from_millis(100);
/// A sentinel of this age by the store's clock belongs to a process that has crashed.
pub(crate) const SENTINEL_SECONDS: u64 = 3600;

/// The pause before a late read of damage in S3, so that a server's fault can pass (B15).
pub(crate) const REREAD_PAUSE: Duration = Duration::from_secs(3);

/// The simulation has no runtime, and does not wait.
pub(crate) async fn pause(time: Duration) {
    if !time.is_zero() && tokio::runtime::Handle::try_current().is_ok() {
        tokio::time::sleep(time).await;
    }
}

/// How far a listing must be proven.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Proof {
    /// The caller concludes nothing from an absence.
    Unneeded,
    /// The caller deletes nothing, and must work with read-only credentials.
    IfWritable,
    /// Only a store without room for an empty object is excused, because it must still be emptied.
    Required,
}

/// Reads a second time before it reports damage or an absence (B15).
pub(crate) async fn read_twice<T, F: Future<Output = Result<T, Error>>>(
    read: impl Fn() -> F,
) -> Result<T, Error> {
    match read().await {
        Err(error) if error.is_damage() && !planted!(FirstReadTrusted) => {}
        first => return first,
    }
    read().await
}

impl Repository {
    /// The objects below a folder.
    pub(crate) fn list_folder<'a>(
        &'a self,
        folder: &'a str,
        proof: Proof,
    ) -> Reply<'a, Vec<Object>> {
        if proof == Proof::Unneeded || !self.writes_sentinels || planted!(ListingTrusted) {
            return self.store.list(folder);
        }
        Box::pin(async move {
            let sentinel = names::sentinel(folder, self.unique_number());
            let is_written = match self.put_even_if_full(&sentinel).await {
                Err(Error::Denied(_)) if proof == Proof::IfWritable => false,
                // Another process has removed the empty directory.
                Err(Error::Missing(_)) => {
                    return Err(Error::Unavailable(format!("folder {folder} is changing")));
                }
                written => written?,
            };
            if !is_written {
                return self.store.list(folder).await;
            }
            let listed = self.list_through(folder, &sentinel).await;
            // A later listing removes a sentinel that stays.
            _ = self.store.delete(&sentinel).await;
            listed
        })
    }

    /// Lists the folder until the sentinel appears, and removes abandoned sentinels.
    async fn list_through(&self, folder: &str, sentinel: &str) -> Result<Vec<Object>, Error> {
        for attempt in 0..LISTINGS {
            if attempt > 0 {
                pause(FIRST_PAUSE * (1 << (attempt - 1))).await;
            }
            let listed = self.store.list(folder).await?;
            let (sentinels, objects): (Vec<Object>, Vec<Object>) = listed
                .into_iter()
                .partition(|it| names::is_sentinel(&it.path));
            let Some(own) = sentinels.iter().find(|it| it.path == sentinel) else {
                continue;
            };
            for other in &sentinels {
                let is_abandoned = other.unix_s.saturating_add(SENTINEL_SECONDS) < own.unix_s;
                if is_abandoned && self.store.delete(&other.path).await.is_err() {
                    break;
                }
            }
            return Ok(objects);
        }
        Err(Error::UnreliableListing(folder.to_owned()))
    }

    /// Those of the objects that exist. It asks for each by its name, and uses no listing.
    pub(crate) async fn existing(
        &self,
        cluster: ClusterId,
        names: BTreeSet<Name>,
    ) -> Result<BTreeSet<Name>, Error> {
        let ask = |name: Name| async move { (name, self.exists(cluster, name).await) }.boxed();
        let mut answers = stream::iter(names).map(ask).buffered(PARALLEL_REQUESTS);
        let mut found = BTreeSet::new();
        while let Some((name, exists)) = answers.next().await {
            if exists? && !planted!(AbsenceUnconfirmed) {
                found.insert(name);
            }
        }
        Ok(found)
    }
}
