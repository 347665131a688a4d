//! Keeps an open session in step with the gateway's keys.

use client_engine::crypt::Encryption;
use client_engine::volume::VolumeCommand;
use proto_cluster::cluster::VolumeInfo;
use tokio::sync::{mpsc, watch};

use super::Keys;
use crate::gateway::decide::Want;

pub(in crate::gateway) struct SessionKey<'a> {
    keys: &'a Keys,
    volume: &'a VolumeInfo,
    /// What the session uses.
    pub encryption: Encryption,
    changed: watch::Receiver<()>,
}

impl<'a> SessionKey<'a> {
    pub(in crate::gateway) fn new(keys: &'a Keys, volume: &'a VolumeInfo) -> Self {
        Self {
            changed: keys.watch(),
            encryption: keys.encryption(volume),
            keys,
            volume,
        }
    }

    /// Passes a new key to the session, and limits what is wanted of it. A locked volume stays
    /// open, so that it is resynchronised and scrubbed, but is not offered. A session that must
    /// give up its key closes.
    pub(in crate::gateway) fn limit(
        &mut self,
        wanted: Want,
        commands: &mpsc::UnboundedSender<VolumeCommand>,
    ) -> Want {
        let current = self.keys.encryption(self.volume);
        if let (Encryption::Locked, Encryption::Key(key)) = (&self.encryption, &current) {
            let _ = commands.send(VolumeCommand::Unlock(key.clone()));
            self.encryption = current.clone();
        }
        match wanted {
            _ if current != self.encryption => Want::Nothing,
            Want::Export if current == Encryption::Locked => Want::Open,
            wanted => wanted,
        }
    }

    /// Waits until any volume is locked or unlocked.
    pub(in crate::gateway) async fn changed(&mut self) {
        self.changed.changed().await.expect("the keys outlive this");
    }
}
