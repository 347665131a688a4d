//! Opens a volume through the client library, while no initiator can use it.
//!
//! From feature level 4 the volume is borrowed: its export stays, and the cluster returns it to its gateway even if this
//! process is killed. Below that level it is unexported, and only this process can export it again.

use std::cell::Cell;
use std::sync::Arc;

use client::crypt::VolumeKey;
use client::{Client, VolumeHandle};
use proto::cluster::{ClusterView, VolumeInfo};
use proto::level::FeatureLevel;

use super::Interrupts;
use crate::config::Cluster;
use crate::failure::{Failure, Outcome};
use crate::volume::{close, wait_served};
use crate::{gateway, render};

/// How far a command has changed a volume's contents.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Written {
    Nothing,
    Part,
    All,
}

/// One command's exclusive use of a volume.
pub struct Exclusive<'a> {
    cluster: &'a Cluster,
    volume: &'a VolumeInfo,
    key: Option<Arc<VolumeKey>>,
    can_borrow: bool,
    written: Cell<Written>,
}

impl<'a> Exclusive<'a> {
    pub fn new(cluster: &'a Cluster, view: &ClusterView, volume: &'a VolumeInfo, key: Option<Arc<VolumeKey>>) -> Self {
        let can_borrow = view.feature_level >= FeatureLevel::LIBRARY_SESSIONS;
        Self { cluster, volume, key, can_borrow, written: Cell::new(Written::Nothing) }
    }

    pub fn written(&self) -> Written {
        self.written.get()
    }

    /// The command that serves the volume after an unfinished write.
    pub fn accept_command(&self) -> String {
        format!("cluster export-volume {}{}", self.volume.name, if self.can_borrow { " --force" } else { "" })
    }

    /// Runs `work`, which only reads.
    pub async fn read<T>(&self, work: impl AsyncFnOnce(&VolumeHandle) -> Outcome<T>) -> Outcome<T> {
        self.run(None, work).await
    }

    /// Runs `work`, which writes an image. The volume is not served again unless all of it has become durable.
    /// `new_export` is the gateway for a volume that has none yet.
    pub async fn write<T>(
        &self,
        new_export: Option<&str>,
        work: impl AsyncFnOnce(&VolumeHandle) -> Outcome<T>,
    ) -> Outcome<T> {
        let write = async |handle: &VolumeHandle| {
            self.written.set(Written::Part);
            if self.can_borrow {
                handle.set_incomplete(true).await?;
                // The mark withholds the export, and no step is left for which this process must survive.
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
            Ok(result)
        };
        self.run(new_export, write).await
    }

    /// Closes the volume and hands it to its gateway, even if `work` fails or a signal arrives.
    async fn run<T>(
        &self,
        new_export: Option<&str>,
        work: impl AsyncFnOnce(&VolumeHandle) -> Outcome<T>,
    ) -> Outcome<T> {
        let (name, mut interrupts, mut opened) = (&self.volume.name, Interrupts::catch()?, None);
        let run = async {
            let client = Client::from_config_file(&self.cluster.path).await?;
            if self.volume.export.is_some() {
                render::aside(format!("volume {name} is not served until this command ends"));
                if !self.can_borrow {
                    close(self.cluster, self.volume).await?;
                }
            }
            work(opened.insert(client.borrow_volume(name, self.key.clone()).await?)).await
        };
        let result = interrupts.during(run).await;
        let closed = match opened {
            Some(handle) => handle.close().await.map_err(Failure::from),
            None => Ok(()),
        };
        let gateway = match self.written() {
            Written::Nothing => self.volume.export.as_deref(),
            Written::Part => None,
            Written::All => new_export.or(self.volume.export.as_deref()),
        };
        if let Some(gateway) = gateway {
            let exported = if self.can_borrow { Ok(()) } else { self.export(gateway).await };
            let served = match exported {
                Ok(()) => interrupts.during(self.wait_resumed()).await,
                Err(failure) => Err(failure.next(format!("run `cluster export-volume {name}`"))),
            };
            if let Err(failure) = served {
                render::aside(format!("warning: volume {name} is not served yet: {failure}"));
            }
        }
        result.and_then(|result| closed.map(|()| result))
    }

    async fn export(&self, gateway: &str) -> Outcome {
        let exported = self.cluster.control.export_volume(self.volume.id, Some(gateway)).await;
        exported.map(drop).map_err(|error| Failure::control(&format!("exporting volume {}", self.volume.name), &error))
    }

    /// Waits until the volume is served, if it can be. An operator may have changed its export meanwhile.
    async fn wait_resumed(&self) -> Outcome {
        let status = self.cluster.status(false).await?;
        let volume = status.view.volume(self.volume.id).filter(|volume| !volume.is_withheld());
        match volume.and_then(|volume| volume.export.as_deref()).filter(|gateway| gateway::is_up(&status, gateway)) {
            Some(gateway) => wait_served(self.cluster, &self.volume.name, gateway).await,
            None => Ok(()),
        }
    }
}
