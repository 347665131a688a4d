//! Creates and opens a repository.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use proto_base::id::ClusterId;

use crate::evidence::{Proof, REREAD_PAUSE, read_twice};
use crate::format::config::{self, Geometry, MAX_CONFIG_BYTES};
use crate::format::keys::Keys;
use crate::format::names::{self, CONFIG, Name};
use crate::store::{self, Object, Paced, Store};
use crate::{Access, Backup, BackupId, Error, Key, Listing, Location};

/// Under a bandwidth limit, a pack holds about one second of traffic, but no less than this.
const MIN_PACK_BYTES: usize = 512 << 10;

/// The markers that the last listing found. Markers never change, so they are read once.
pub(crate) type Markers = BTreeMap<(ClusterId, BackupId), Arc<Backup>>;

/// Backups with what is known of their markers.
pub(crate) type Identified = BTreeMap<(ClusterId, BackupId), Option<Arc<Backup>>>;

/// An open repository. Clones share its connections and its cache of markers.
#[derive(Clone)]
pub struct Repository {
    pub(crate) store: Arc<dyn Store>,
    pub(crate) keys: Arc<Keys>,
    pub(crate) geometry: Geometry,
    pub(crate) markers: Arc<Mutex<Markers>>,
    /// What the checkpoints say about the damaged markers that the last listing found.
    pub(crate) identified: Arc<Mutex<Identified>>,
    pub(crate) writes_sentinels: bool,
    pub(crate) reread_pause: Duration,
    /// For messages.
    pub(crate) location: String,
    /// Starts at a random value, so that no two processes use one number.
    next_number: Arc<AtomicU64>,
}

impl Repository {
    /// Opens an existing repository, with one request.
    ///
    /// # Errors
    /// [`Error::NoRepository`], the errors about keys, credentials and formats, and those of the
    /// store.
    pub async fn open(
        location: &Location,
        access: &Access,
        key: Option<&Key>,
    ) -> Result<Self, Error> {
        let repository = Self::connect(location, access, key).await?;
        repository.check_config().await?;
        Ok(repository)
    }

    /// Opens a repository, and creates it first if there is none. The bucket, or the directory's
    /// parent, must exist.
    ///
    /// # Errors
    /// As for [`Self::open`].
    pub async fn create(
        location: &Location,
        access: &Access,
        key: Option<&Key>,
    ) -> Result<Self, Error> {
        let repository = Self::connect(location, access, key).await?;
        match repository.check_config().await {
            Err(Error::NoRepository(_)) if !matches!(location, Location::Past(..)) => {}
            checked => return checked.map(|()| repository),
        }
        // A repository that has lost its `config` must not get one for another key.
        let listing = match repository.list().await {
            Err(Error::Unavailable(_)) if location.is_directory() => Listing::default(),
            listing => listing?,
        };
        if listing.backups.is_empty() && !listing.unreadable.is_empty() {
            return Err(if key.is_some() {
                Error::WrongKey
            } else {
                Error::KeyNeeded
            });
        }
        let has_locks = !listing.backups.is_empty() && !repository.locks().await?.is_empty();
        let format = if has_locks {
            config::LOCKED_FORMAT
        } else {
            config::FORMAT
        };
        repository
            .store
            .put(CONFIG, config::encode(&repository.keys, format).into())
            .await?;
        repository.check_config().await?;
        Ok(repository)
    }

    async fn connect(
        location: &Location,
        access: &Access,
        key: Option<&Key>,
    ) -> Result<Self, Error> {
        let place = location.clone();
        let access = access.clone();
        let store = crate::compute(move || store::connect(&place, &access)).await??;
        Ok(Self {
            location: location.to_string(),
            reread_pause: if location.is_directory() {
                Duration::ZERO
            } else {
                REREAD_PAUSE
            },
            ..Self::new(store, key, Geometry::STANDARD, store::random())
        })
    }

    pub(crate) fn new(
        store: Arc<dyn Store>,
        key: Option<&Key>,
        geometry: Geometry,
        random: u64,
    ) -> Self {
        let keys = Arc::new(Keys::derive(key));
        Self {
            store,
            keys,
            geometry,
            markers: Arc::default(),
            identified: Arc::default(),
            writes_sentinels: true,
            reread_pause: Duration::ZERO,
            location: String::new(),
            next_number: Arc::new(random.into()),
        }
    }

    /// Checks, with one request, that the repository still exists and has this key and a known
    /// format.
    ///
    /// # Errors
    /// As for [`Self::open`].
    pub async fn check_config(&self) -> Result<(), Error> {
        match self.read_config().await {
            // B15: one bad download looks like a wrong key.
            Err(error) if !error.is_transient() => self.read_config().await,
            checked => checked,
        }
    }

    async fn read_config(&self) -> Result<(), Error> {
        match self.store.get(CONFIG, 0..MAX_CONFIG_BYTES).await {
            Err(Error::Missing(_)) => Err(Error::NoRepository(self.location.clone())),
            read => config::check(&read?, &self.keys),
        }
    }

    /// A public fingerprint of the key; `None` if the repository has no key.
    pub fn key_id(&self) -> Option<String> {
        self.keys.id()
    }

    /// The [`Self::key_id`] of any repository that has this key.
    pub fn id_of_key(key: Option<&Key>) -> Option<String> {
        Keys::derive(key).id()
    }

    /// A handle for a program that only reads. It cannot prove a listing (B14).
    #[must_use]
    pub fn without_sentinels(self) -> Self {
        Self {
            writes_sentinels: false,
            ..self
        }
    }

    /// A handle whose uploads and downloads together average at most this many bytes per second.
    /// `None` and 0 add no limit.
    #[must_use]
    pub fn with_limit(&self, bytes_per_second: Option<u64>) -> Self {
        let mut limited = self.clone();
        if let Some(limit) = bytes_per_second.filter(|limit| *limit > 0) {
            limited.store = Arc::new(Paced::new(self.store.clone(), limit));
            limited.geometry.pack_bytes = self
                .geometry
                .pack_bytes
                .min((limit as usize).max(MIN_PACK_BYTES));
        }
        limited
    }

    /// A number for a new object's name (B1).
    pub(crate) fn unique_number(&self) -> u64 {
        self.next_number.fetch_add(1, Ordering::Relaxed)
    }

    /// Writes an object whose name is all that matters. Some stores mishandle empty objects, so it
    /// has one byte.
    pub(crate) async fn put_flag(&self, cluster: ClusterId, name: Name) -> Result<(), Error> {
        self.store
            .put(&name.path(cluster), Bytes::from_static(b"\n"))
            .await
    }

    /// Returns false if the store is read-only or full.
    pub(crate) async fn put_flag_if_writable(
        &self,
        cluster: ClusterId,
        name: Name,
    ) -> Result<bool, Error> {
        match self.put_flag(cluster, name).await {
            Err(Error::Denied(_) | Error::Full(_)) => Ok(false),
            written => written.map(|()| true),
        }
    }

    /// Returns false if the store has no room for it.
    pub(crate) async fn put_tombstone(
        &self,
        cluster: ClusterId,
        id: BackupId,
    ) -> Result<bool, Error> {
        self.put_even_if_full(&Name::Tombstone(id).path(cluster))
            .await
    }

    /// Writes a flag. A full store gets an empty one, for which a file system needs no block.
    /// Returns false if that fails too.
    pub(crate) async fn put_even_if_full(&self, path: &str) -> Result<bool, Error> {
        match self.store.put(path, Bytes::from_static(b"\n")).await {
            Err(Error::Full(_)) => {}
            written => return written.map(|()| true),
        }
        match self.store.put(path, Bytes::new()).await {
            // The store may drop an empty object, or have an earlier one.
            Ok(()) | Err(Error::Full(_)) => self.has(path).await,
            Err(error) => Err(error),
        }
    }

    pub(crate) async fn exists(&self, cluster: ClusterId, name: Name) -> Result<bool, Error> {
        self.has(&name.path(cluster)).await
    }

    async fn has(&self, path: &str) -> Result<bool, Error> {
        match read_twice(|| self.store.get(path, 0..1)).await {
            Err(Error::Missing(_)) => Ok(false),
            found => found.map(|_| true),
        }
    }

    /// One cluster's objects of one kind.
    pub(crate) async fn objects(
        &self,
        kind: &str,
        cluster: ClusterId,
    ) -> Result<Vec<(Name, Object)>, Error> {
        self.proven_objects(kind, cluster, Proof::Unneeded).await
    }

    /// Like [`Self::objects`], for a caller that acts on an absence (B14).
    pub(crate) async fn proven_objects(
        &self,
        kind: &str,
        cluster: ClusterId,
        proof: Proof,
    ) -> Result<Vec<(Name, Object)>, Error> {
        let objects = self
            .list_folder(&names::folder(kind, cluster), proof)
            .await?;
        Ok(objects
            .into_iter()
            .filter_map(|object| Some((Name::parse(&object.path)?.1, object)))
            .collect())
    }
}
