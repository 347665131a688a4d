//! The temporary access entry that lets `bench` log in to a restricted volume.

use proto_cluster::cluster::{Chap, VolumeInfo};

use crate::config::Cluster;
use crate::failure::Outcome;
use crate::load::Initiator;
use crate::render;
use crate::volume::access;

/// An entry named after this host and process, so that benchmarks can run at the same time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The initiator name.
    pub initiator: String,
    /// The generated credentials.
    pub chap: Chap,
}

#[doc(hidden)]
impl Entry {
    /// Adds the entry if the volume is restricted, and removes those that killed benchmarks on this
    /// host left behind.
    pub async fn add(cluster: &Cluster, volume: &VolumeInfo) -> Outcome<Option<Self>> {
        let host = rustix::system::uname()
            .nodename()
            .to_string_lossy()
            .to_lowercase();
        let host = host.replace(|c: char| !c.is_ascii_alphanumeric() && c != '.', "-");
        let prefix = Initiator::name_in(
            volume.protocol(),
            &format!("iqn.2026-11.io.md99:bench:{host}:"),
        );
        for entry in &volume.access.entries {
            let pid = entry
                .initiator
                .strip_prefix(&prefix)
                .and_then(|pid| pid.parse::<i32>().ok());
            if pid.is_some_and(|pid| procfs::process::Process::new(pid).is_err()) {
                // Another benchmark may have removed it just now.
                let _ = cluster
                    .control
                    .revoke_initiator(volume.id, &entry.initiator)
                    .await;
            }
        }
        let initiator = format!("{prefix}{}", std::process::id());
        Ok(access::admit(cluster, &volume.name, &initiator)
            .await?
            .map(|chap| Self { initiator, chap }))
    }

    /// Removes the entry, or warns.
    pub async fn remove(self, cluster: &Cluster, volume: &VolumeInfo) {
        if crate::remote::OwnGateway::exporting(cluster, volume).is_some() {
            return;
        }
        if let Err(error) = cluster
            .control
            .revoke_initiator(volume.id, &self.initiator)
            .await
        {
            let name = &volume.name;
            let initiator = &self.initiator;
            render::aside(format!(
                "warning: {error}; `cluster revoke-initiator {name} {initiator}` removes the benchmark's entry"
            ));
        }
    }
}
