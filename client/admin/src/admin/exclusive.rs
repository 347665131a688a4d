//! Opens a volume through the client library, while no initiator can use it.
//!
//! From feature level 4 the volume is borrowed: its export stays, and the cluster returns it to its
//! gateway even if this process is killed. Below that level it is unexported, and only this process
//! can export it again.

use std::cell::Cell;
use std::sync::Arc;

use client_engine::crypt::VolumeKey;
use client_session::api::{self, Client, VolumeHandle};
use futures::future::BoxFuture;
use proto_cluster::cluster::{ClusterView, VolumeInfo};
use proto_cluster::level::FeatureLevel;

use super::{Admin, Change, Error, ErrorKind, Event, Notice, Result, Warning, state};

/// The caller's requests to end an operation in an orderly way.
pub trait Interrupt {
    /// Completes with the cause of the next request, such as `SIGTERM`.
    fn next(&mut self) -> BoxFuture<'_, &'static str>;
}

/// Runs `work` until it ends or is interrupted.
///
/// # Errors
/// Those of `work`, or [`ErrorKind::Interrupted`].
pub async fn unless_interrupted<T, E: From<Error>>(
    interrupt: &mut dyn Interrupt,
    work: impl Future<Output = std::result::Result<T, E>>,
) -> std::result::Result<T, E> {
    tokio::select! {
        // The same signal may have ended a pipe's producer, which must not pass for the end of the
        // image.
        biased;
        cause = interrupt.next() => Err(ErrorKind::Interrupted.error(format!("interrupted by {cause}")).into()),
        result = Box::pin(work) => result,
    }
}

impl Admin {
    /// Runs `work`, which only reads, while no initiator can use the volume. The volume is served
    /// again afterwards.
    ///
    /// # Errors
    /// If the volume cannot be opened, or `work` fails or is interrupted.
    pub async fn read_exclusively<T, E: From<Error> + From<api::Error>>(
        &self,
        view: &ClusterView,
        volume: &VolumeInfo,
        key: Option<Arc<VolumeKey>>,
        interrupt: &mut dyn Interrupt,
        work: impl AsyncFnOnce(&VolumeHandle) -> std::result::Result<T, E>,
    ) -> std::result::Result<T, E> {
        Exclusive::new(self, view, volume, key)
            .run(None, interrupt, work)
            .await
    }
}

/// How far an operation has changed a volume's contents.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Written {
    Nothing,
    Part,
    All,
}

/// One operation's exclusive use of a volume.
pub(super) struct Exclusive<'a> {
    admin: &'a Admin,
    volume: &'a VolumeInfo,
    key: Option<Arc<VolumeKey>>,
    can_borrow: bool,
    written: Cell<Written>,
}

impl<'a> Exclusive<'a> {
    pub fn new(
        admin: &'a Admin,
        view: &ClusterView,
        volume: &'a VolumeInfo,
        key: Option<Arc<VolumeKey>>,
    ) -> Self {
        let can_borrow = view.feature_level >= FeatureLevel::LIBRARY_SESSIONS;
        Self {
            admin,
            volume,
            key,
            can_borrow,
            written: Cell::new(Written::Nothing),
        }
    }

    pub fn written(&self) -> Written {
        self.written.get()
    }

    /// Whether the cluster marks the volume as incomplete while it is partly written.
    pub fn marks_incomplete(&self) -> bool {
        self.can_borrow
    }

    /// Runs `work`, which writes an image. The volume is not served again unless all of it has
    /// become durable. `new_export` is the gateway for a volume that has none yet.
    pub async fn write<T, E: From<Error> + From<api::Error>>(
        &self,
        new_export: Option<&str>,
        interrupt: &mut dyn Interrupt,
        work: impl AsyncFnOnce(&VolumeHandle) -> std::result::Result<T, E>,
    ) -> std::result::Result<T, E> {
        let write = async |handle: &VolumeHandle| {
            self.written.set(Written::Part);
            if self.can_borrow {
                handle.set_incomplete(true).await?;
                // The mark withholds the export, and no step is left for which this process must
                // survive.
                if let Some(gateway) = new_export {
                    self.export(gateway).await?;
                }
            }
            let result = work(handle).await?;
            handle.flush().await?;
            if self.can_borrow {
                handle.set_incomplete(false).await?;
            }
            self.written.set(Written::All);
            Ok::<T, E>(result)
        };
        self.run(new_export, interrupt, write).await
    }

    /// Closes the volume and hands it to its gateway, even if `work` fails or is interrupted.
    async fn run<T, E: From<Error> + From<api::Error>>(
        &self,
        new_export: Option<&str>,
        interrupt: &mut dyn Interrupt,
        work: impl AsyncFnOnce(&VolumeHandle) -> std::result::Result<T, E>,
    ) -> std::result::Result<T, E> {
        let name = &self.volume.name;
        let mut opened = None;
        let run = async {
            let client = Client::from_control(&self.admin.control).await?;
            if self.volume.export.is_some() {
                self.admin.emit(Event::Notice(Notice::Borrowed {
                    volume: name.clone(),
                }));
                if !self.can_borrow {
                    self.admin.unexport_volume(self.volume).await?;
                }
            }
            work(opened.insert(client.borrow_volume(name, self.key.clone()).await?)).await
        };
        let result = unless_interrupted(interrupt, run).await;
        let closed = match opened {
            Some(handle) => handle.close().await.map_err(E::from),
            None => Ok(()),
        };
        let gateway = match self.written() {
            Written::Nothing => self.volume.export.as_deref(),
            Written::Part => None,
            Written::All => new_export.or(self.volume.export.as_deref()),
        };
        if let Some(gateway) = gateway {
            let exported = if self.can_borrow {
                Ok(())
            } else {
                self.export(gateway).await
            };
            let served = match exported {
                Ok(()) => unless_interrupted(interrupt, self.wait_resumed()).await,
                Err(error) => Err(error.next(format!("run `cluster export-volume {name}`"))),
            };
            if let Err(cause) = served {
                self.admin.emit(Event::Warning(Warning::NotResumed {
                    volume: name.clone(),
                    cause,
                }));
            }
        }
        result.and_then(|result| closed.map(|()| result))
    }

    async fn export(&self, gateway: &str) -> Result {
        let exported = self
            .admin
            .control
            .export_volume(self.volume.id, Some(gateway))
            .await;
        exported.map(drop).map_err(|error| {
            Error::control(&format!("exporting volume {}", self.volume.name), &error)
        })
    }

    /// Waits until the volume is served, if it can be. An operator may have changed its export
    /// meanwhile.
    async fn wait_resumed(&self) -> Result {
        let status = self.admin.status().await?;
        let volume = status
            .view
            .volume(self.volume.id)
            .filter(|volume| !volume.is_withheld());
        match volume
            .and_then(|volume| volume.export.as_deref())
            .filter(|gateway| state::is_up(&status, gateway))
        {
            Some(gateway) => self
                .admin
                .applied(Change::Exported {
                    volume: &self.volume.name,
                    gateway,
                })
                .await
                .map(drop),
            None => Ok(()),
        }
    }
}
