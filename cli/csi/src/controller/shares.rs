//! Attaches and detaches shares. `crate::share` describes how a worker is admitted.

use std::time::Duration;

use cli_api::shares::ChangeShare;
use cli_api::volumes::Volume;
use proto_cluster::cluster::check_labels;
use tokio::time::sleep;
use tonic::Status;

use super::Controller;
use crate::api::Partner;
use crate::names::Worker;
use crate::share::{self, ShareAttachment};
use crate::{Answer, Map, labels};

const EXPORT_POLL_INTERVAL: Duration = Duration::from_secs(2);

impl Controller {
    /// Returns the publish context. The caller holds the volume's lock.
    pub(super) async fn attach_share(
        &self,
        volume: &Volume,
        worker: &Worker,
        secrets: &Map,
        read_only: bool,
    ) -> Answer<Map> {
        let name = volume.name.as_str();
        if let Some(fencer) = &self.watchers.fencer {
            fencer.check_admissible(&worker.node, name).await?;
        }
        let key = self.key_of(volume, secrets).await?;
        self.export_share(volume).await?;
        if let Some(key) = &key {
            self.unlock(volume, &self.api.connection(name).await?, key)
                .await?;
        }
        if volume.labels.contains_key(labels::CONTENTS) {
            self.api.remove_label(name, labels::CONTENTS).await?;
        }
        let volume = self.api.volume(name).await?;
        self.record_client(&volume, worker).await?;
        tracing::info!(volume = name, worker = worker.node, "share attached");
        let attachment = ShareAttachment {
            id: volume.id,
            addresses: volume.share.map(|it| it.addresses).unwrap_or_default(),
            read_only,
        };
        Ok(attachment.context())
    }

    /// Gives the share the gateways that it lacks. Its owner stays, because a move would pause the
    /// pods of every worker.
    async fn export_share(&self, volume: &Volume) -> Answer {
        let name = &volume.name;
        let possible = self.api.connection(name).await?.possible_gateways;
        let wants_partner = possible.len() > 1 && !volume.pinned;
        let is_complete = |it: &Volume| match &it.gateway {
            Some(owner) => it.partner.is_some() || !wants_partner || !possible.contains(owner),
            None => false,
        };
        if is_complete(volume) {
            return Ok(());
        }
        let partner = if wants_partner {
            Partner::Required
        } else {
            Partner::Unchanged
        };
        let mut export = Box::pin(async {
            match &volume.gateway {
                Some(owner) => self.api.export_at(name, owner, partner).await,
                None => self.api.export(name, partner).await,
            }
        });
        // The request has a time limit. It also waits for the NFS server, which is the worker's job.
        loop {
            tokio::select! {
                exported = &mut export => return exported.map(drop),
                () = sleep(EXPORT_POLL_INTERVAL) => {}
            }
            if is_complete(&self.api.volume(name).await?) {
                return Ok(());
            }
        }
    }

    async fn record_client(&self, volume: &Volume, worker: &Worker) -> Answer {
        let name = &volume.name;
        let key = share::client_label(&worker.node);
        if volume.labels.contains_key(&key) {
            return Ok(());
        }
        let mut all = volume.labels.clone();
        all.insert(key.clone(), share::NO_ADDRESS.to_owned());
        if check_labels(&all).is_err() {
            let workers = share::client_labels(volume).count();
            return Err(Status::resource_exhausted(format!(
                "share {name} is attached to {workers} workers, and its labels have no room for another; run the pod on \
                 one of those workers"
            )));
        }
        self.api.set_label(name, &key, share::NO_ADDRESS).await
    }

    /// An empty id stands for every worker. The caller holds the volume's lock.
    pub(super) async fn detach_share(&self, volume: &mut Volume, node_id: &str) -> Answer {
        let own = Worker::parse(node_id).map(|worker| share::client_label(&worker.node));
        let keys: Vec<String> = share::client_labels(volume)
            .filter(|key| node_id.is_empty() || own.as_ref() == Some(*key))
            .cloned()
            .collect();
        for key in keys {
            let addresses = volume.labels.remove(&key).unwrap_or_default();
            let change = ChangeShare {
                revoke: share::revocable(volume, &key, share::addresses_in(&addresses)),
                ..ChangeShare::default()
            };
            if volume.share.is_some() && !change.revoke.is_empty() {
                self.api.change_share(&volume.name, &change).await?;
            }
            self.api.remove_label(&volume.name, &key).await?;
            tracing::info!(volume = volume.name, addresses, "share detached");
        }
        Ok(())
    }
}
