//! Reads snapshots. A reader needs no session, so the volume stays in use, and any number of
//! readers may work at once (S8).
//!
//! - `handle`: the caller's side of an open snapshot;
//! - `changes`: the list of blocks that differ between two snapshots;
//! - `thread`: runs the reader and its links, and follows the metadata.

mod changes;
mod handle;
mod thread;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use client_engine::crypt::VolumeKey;
use proto_base::catalogue::{Catalogue, Origin};
use proto_cluster::cluster::ClusterView;

pub use self::changes::Changes;
pub use self::handle::SnapshotHandle;
use self::thread::{ReaderThread, Subject};
use super::{Client, Error, opening};

/// How long a request waits for a mirror of which no replica serves anything.
const READ_TIMEOUT: Duration = Duration::from_secs(30);
/// The same for [`Client::snapshot_usage`], whose callers can do without the result.
const USAGE_TIMEOUT: Duration = Duration::from_secs(5);

impl Client {
    /// Opens a snapshot for reading, while its volume stays in use. An encrypted volume needs its
    /// `key`.
    ///
    /// # Errors
    /// [`Error::UnknownVolume`], [`Error::UnknownSnapshot`], [`Error::SnapshotDamaged`],
    /// [`Error::Locked`], [`Error::KeyMismatch`] or [`Error::NoQuorum`].
    pub async fn open_snapshot(
        &self,
        volume: &str,
        snapshot: &str,
        key: Option<Arc<VolumeKey>>,
    ) -> Result<SnapshotHandle, Error> {
        let (view, catalogue) = self.read_catalogue(volume).await?;
        opening::check_key(opening::find(&view, volume)?, key.as_deref())?;
        self.start_reader(view, catalogue, volume, snapshot, key)
            .await
    }

    /// Like [`open_snapshot`](Self::open_snapshot), but reads the bytes as the replicas store them.
    /// An encrypted volume needs no key, and reads as ciphertext in which unwritten sectors are
    /// zeroes.
    ///
    /// # Errors
    /// As for [`open_snapshot`](Self::open_snapshot), except those about keys.
    pub async fn open_snapshot_raw(
        &self,
        volume: &str,
        snapshot: &str,
    ) -> Result<SnapshotHandle, Error> {
        let (view, catalogue) = self.read_catalogue(volume).await?;
        self.start_reader(view, catalogue, volume, snapshot, None)
            .await
    }

    /// For each snapshot of a volume, by name: the bytes that deleting it alone would free on one
    /// replica of every mirror.
    ///
    /// # Errors
    /// [`Error::UnknownVolume`], [`Error::NoQuorum`], or [`Error::SnapshotUnreachable`] after 5
    /// seconds without a reply.
    pub async fn snapshot_usage(&self, volume: &str) -> Result<BTreeMap<String, u64>, Error> {
        let (view, catalogue) = self.read_catalogue(volume).await?;
        if catalogue.snapshots().next().is_none() {
            return Ok(BTreeMap::new());
        }
        let info = opening::find(&view, volume)?;
        let top = Origin {
            volume: info.id,
            layer: catalogue.head().id(),
            size: info.size,
            flatten: false,
        };
        let subject = Subject {
            name: volume.into(),
            top,
            snapshot_version: None,
            timeout: USAGE_TIMEOUT,
            is_background: false,
        };
        let bytes = ReaderThread::spawn(self, view, subject)
            .await?
            .measure()
            .await?;
        let snapshots = catalogue.snapshots();
        Ok(snapshots
            .map(|(layer, it)| {
                (
                    it.name.clone(),
                    bytes.get(&layer.id()).copied().unwrap_or(0),
                )
            })
            .collect())
    }

    async fn read_catalogue(&self, volume: &str) -> Result<(ClusterView, Catalogue), Error> {
        let control = self.control();
        let view = self.status(&control).await?.view;
        let info = opening::find(&view, volume)?;
        // A cluster below feature level 4 cannot be asked.
        let catalogue = match info.snapshots.catalogue {
            0 => Catalogue::default(),
            _ => control.catalogue(info.id).await?,
        };
        Ok((view, catalogue))
    }

    async fn start_reader(
        &self,
        view: ClusterView,
        catalogue: Catalogue,
        volume: &str,
        snapshot: &str,
        key: Option<Arc<VolumeKey>>,
    ) -> Result<SnapshotHandle, Error> {
        let (layer, size) = handle::find(&catalogue, volume, snapshot)?;
        let top = Origin {
            volume: opening::find(&view, volume)?.id,
            layer,
            size,
            flatten: false,
        };
        let name = format!("{volume}@{snapshot}");
        let subject = Subject {
            name,
            top,
            snapshot_version: Some(catalogue.version),
            timeout: READ_TIMEOUT,
            is_background: self.job.is_some(),
        };
        let thread = ReaderThread::spawn(self, view, subject).await?;
        Ok(SnapshotHandle {
            volume: volume.into(),
            catalogue: catalogue.into(),
            key,
            thread,
        })
    }
}
