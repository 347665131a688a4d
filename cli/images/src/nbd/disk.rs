//! An open volume, snapshot or backup as the NBD server's disk.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use client_block::allocation::Allocation;
use client_block::block::BlockRequest;
use client_nbd::{Context, Disk, Errno, Export, RequestError};
use client_session::api::{Changes, Error, SnapshotHandle, VolumeHandle};
use futures::future::BoxFuture;
use tokio::sync::mpsc;

use super::backup::BackupDisk;

const _: () =
    assert!(client_nbd::MAX_TRANSFER_BYTES as u64 <= client_session::api::MAX_TRANSFER_BYTES);

pub enum Source {
    Volume(VolumeHandle),
    Snapshot {
        handle: SnapshotHandle,
        changes: Option<Changes>,
    },
    Backup(Box<BackupDisk>),
}

impl Source {
    pub fn export(&self, name: &str) -> Export {
        let size_bytes = match self {
            Self::Volume(handle) => handle.size(),
            Self::Snapshot { handle, .. } => handle.size(),
            Self::Backup(backup) => backup.size(),
        };
        Export {
            name: name.into(),
            size_bytes,
            is_read_only: !matches!(self, Self::Volume(_)),
            dirty_bitmap: None,
        }
    }
}

pub struct Served {
    export: Export,
    source: Source,
    ended: mpsc::Sender<Error>,
    read_bytes: AtomicU64,
}

impl Served {
    /// The receiver gets the first error after which no request can succeed.
    pub fn new(export: Export, source: Source) -> (Arc<Self>, mpsc::Receiver<Error>) {
        let (ended, receiver) = mpsc::channel(1);
        (
            Arc::new(Self {
                export,
                source,
                ended,
                read_bytes: AtomicU64::new(0),
            }),
            receiver,
        )
    }

    /// The bytes that clients have read from a snapshot or a backup.
    pub fn read_bytes(&self) -> u64 {
        self.read_bytes.load(Ordering::Relaxed)
    }

    fn count(&self, data: Bytes) -> Vec<Bytes> {
        self.read_bytes
            .fetch_add(data.len() as u64, Ordering::Relaxed);
        vec![data]
    }

    /// Runs the server on the volume's own thread, so that a request crosses no thread. Returns why
    /// it has ended.
    pub async fn beside_volume(
        &self,
        server: impl Future<Output = Option<Error>> + Send + 'static,
    ) -> Option<Error> {
        match &self.source {
            Source::Volume(handle) => handle.run_local(|_| server).await.unwrap_or_else(Some),
            Source::Snapshot { .. } | Source::Backup(_) => server.await,
        }
    }

    /// Protects a backup from pruning until [`Self::close`].
    pub async fn hold(&self) {
        if let Source::Backup(backup) = &self.source {
            backup.hold().take().await;
        }
    }

    /// Flushes a volume and releases its session, or releases a backup's hold.
    pub async fn close(&self) -> Result<(), Error> {
        match &self.source {
            Source::Volume(handle) => handle.close().await,
            Source::Snapshot { .. } => Ok(()),
            Source::Backup(backup) => {
                backup.hold().release().await;
                Ok(())
            }
        }
    }

    fn report(&self, error: Error) -> RequestError {
        let errno = if error == Error::NoSpace {
            Errno::NoSpace
        } else {
            Errno::Io
        };
        let message = error.to_string();
        match error {
            Error::Superseded { .. }
            | Error::Stopped { .. }
            | Error::Closed
            | Error::Thread(_)
            | Error::SnapshotDeleted { .. }
            | Error::SnapshotDamaged { .. } => drop(self.ended.try_send(error)),
            _ => tracing::warn!(%error, "an NBD request failed"),
        }
        RequestError { errno, message }
    }
}

impl Disk for Served {
    fn export(&self) -> &Export {
        &self.export
    }

    fn perform(&self, request: BlockRequest) -> BoxFuture<'_, Result<Vec<Bytes>, RequestError>> {
        Box::pin(async move {
            let result = match (&self.source, request) {
                (Source::Volume(handle), request) => handle.submit(request).await,
                (Source::Snapshot { handle, .. }, BlockRequest::Read { offset, len }) => handle
                    .read(offset, len as usize)
                    .await
                    .map(|data| self.count(data)),
                (Source::Backup(backup), BlockRequest::Read { offset, len }) => {
                    return Ok(self.count(backup.read(offset, len).await?));
                }
                (_, BlockRequest::Flush) => Ok(Vec::new()),
                _ => unreachable!("a read-only export refuses changes"),
            };
            result.map_err(|error| self.report(error))
        })
    }

    fn map(
        &self,
        context: Context,
        bytes: Range<u64>,
    ) -> BoxFuture<'_, Result<Allocation, RequestError>> {
        Box::pin(async move {
            let result = match (&self.source, context) {
                (Source::Volume(handle), Context::Allocation) => handle.allocation(bytes).await,
                (Source::Snapshot { handle, .. }, Context::Allocation) => {
                    handle.allocation(bytes).await
                }
                (Source::Backup(backup), Context::Allocation) => {
                    return backup.allocation(bytes).await;
                }
                (
                    Source::Snapshot {
                        changes: Some(changes),
                        ..
                    },
                    Context::DirtyBitmap,
                ) => changes.within(bytes).await,
                (_, Context::DirtyBitmap) => unreachable!("the export offers no dirty bitmap"),
            };
            result.map_err(|error| self.report(error))
        })
    }
}
