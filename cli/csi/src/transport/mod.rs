//! The worker's connection to one target, over iSCSI or NVMe/TCP.

mod iscsi;
mod nvme;
mod route;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use cli_api::volumes::Limits;
use cli_host::attach::{any_path, nvme_io_timeout};
use cli_host::disk::{Disk, KernelSession};
use cli_host::iscsiadm::TaggedPortal;
use cli_host::root::Place;
use cli_host::{Failure, Outcome};
use proto_cluster::cluster::{Chap, Protocol, QosOptions};
use uuid::Uuid;

use self::iscsi::Iscsi;
pub use self::iscsi::{forget_records, initiator_name};
use self::nvme::Nvme;
pub use self::route::Route;
use crate::target::{Portal, Target, is_of_volume};

/// Limit for a new size to show after a rescan.
const RESIZE_TIMEOUT: Duration = Duration::from_secs(10);

/// The worker on which the node service runs.
#[derive(Clone, Debug)]
pub struct Host {
    /// Its name in Kubernetes.
    pub node: String,
    /// The driver runs in a container, and must run the host's programs in the host's namespaces.
    pub is_contained: bool,
}

impl Host {
    pub(crate) fn place(&self) -> Place {
        if self.is_contained {
            Place::Container
        } else {
            Place::Host
        }
    }
}

/// The number of a target's sessions or controllers.
#[derive(Clone, Copy, Debug)]
pub struct Paths {
    pub all: usize,
    /// Those that have a connection.
    pub live: usize,
}

#[tonic::async_trait(?Send)]
pub trait Transport {
    /// Logs in at every portal that answers, and returns the device to use. Its I/O waits through
    /// outages.
    async fn connect(&self, target: &Target, chap: Option<&Chap>) -> Outcome<Disk>;

    /// Gives the commands on each path at least `limit`. Only NVMe's default is too short for a
    /// throttled volume.
    async fn raise_io_timeout(&self, _limit: Option<Duration>) -> Outcome {
        Ok(())
    }

    /// The devices that lead to the target. A multipath map precedes its paths.
    fn disks(&self) -> Vec<Disk>;

    /// Whether there is a device, and every path reports this volume's id.
    fn serves(&self, id: Uuid) -> bool;

    fn paths(&self) -> Paths;

    /// The portals of all paths, including those that have lost their connection.
    fn portals(&self) -> Vec<SocketAddr>;

    /// Whether a former gateway has sent a path on to a current one. Only iSCSI has redirects.
    fn is_redirected(&self) -> bool {
        false
    }

    /// Whether the device can gain and lose paths while it is in use.
    fn can_follow(&self) -> bool;

    /// Adds the route's missing paths with the secrets of the existing ones. Once the route has
    /// all its paths, it removes the others.
    async fn follow(&self, route: &Route) -> Outcome;

    /// Makes the kernel read the size again. Returns once the device and all its paths have at
    /// least `min_bytes`.
    async fn grow(&self, min_bytes: u64) -> Outcome;

    /// Fails the I/O that waits for a path, and all later I/O.
    async fn fail_io(&self) -> Outcome;

    /// Ends every session. It refuses while the device is in use.
    async fn disconnect(&self) -> Outcome;
}

/// Prepares the worker to shut down with staged volumes. A failure does not keep a volume from its
/// pods.
pub async fn guard_shutdown(host: &Host) {
    static RETRIES: std::sync::Once = std::sync::Once::new();
    let root = host.place().root();
    if let Err(failure) = cli_host::shutdown::arm(root).await {
        tracing::warn!("the worker may hang if it shuts down with a staged volume: {failure}");
        RETRIES.call_once(|| drop(tokio::spawn(cli_host::shutdown::keep_armed(root, || true))));
    }
}

/// The time that `connect-volume` gives an NVMe command under a volume's limits.
pub fn io_timeout(limits: &Limits) -> Option<Duration> {
    nvme_io_timeout(&QosOptions::from(limits))
}

/// Whether the worker is connected to any target.
pub fn has_connections() -> bool {
    !KernelSession::targets().is_empty() || !cli_host::nvme::subsystems().is_empty()
}

/// The volume names with which the names of the connected targets end.
pub fn connected_volumes() -> BTreeSet<String> {
    KernelSession::targets()
        .into_iter()
        .chain(cli_host::nvme::subsystems())
        .filter_map(|target| Some(target.rsplit_once(':')?.1.to_owned()))
        .filter(|volume| crate::names::is_valid(volume))
        .collect()
}

/// The transport for a target, which need not be connected.
pub fn for_target(host: &Host, target: &Target) -> Box<dyn Transport> {
    match target.protocol {
        Protocol::Iscsi => Box::new(Iscsi::new(host, &target.name)),
        Protocol::Nvme => Box::new(Nvme::new(host, &target.name)),
    }
}

/// The connected targets that bear a volume's name. There are several if other md99 clusters have
/// such a volume too.
pub fn connected(host: &Host, volume: &str) -> Vec<Box<dyn Transport>> {
    let named = |mut names: Vec<String>| {
        names.retain(|name| is_of_volume(name, volume));
        names.sort();
        names.dedup();
        names.into_iter()
    };
    let iscsi = named(KernelSession::targets())
        .map(|name| Box::new(Iscsi::new(host, &name)) as Box<dyn Transport>);
    let nvme = named(cli_host::nvme::subsystems())
        .map(|name| Box::new(Nvme::new(host, &name)) as Box<dyn Transport>);
    iscsi.chain(nvme).collect()
}

/// The transport for a multipath map that has outlived its sessions. No target's name leads to such
/// a map.
pub fn for_empty_map(host: &Host, disk: Disk) -> Option<Box<dyn Transport>> {
    if !disk.is_empty_map() {
        return None;
    }
    Some(Box::new(Iscsi::of_empty_map(host, disk)))
}

/// The portals whose names resolve.
pub async fn resolve(target: &Target) -> Outcome<Vec<TaggedPortal>> {
    let mut portals = Vec::new();
    for Portal { address, tag } in &target.portals {
        let found = tokio::net::lookup_host(address)
            .await
            .ok()
            .and_then(|mut found| found.next());
        portals.push(match found {
            Some(addr) => Ok(TaggedPortal { addr, tag: *tag }),
            None => Err(Failure::new(format!(
                "the portal {address} does not resolve"
            ))),
        });
    }
    let (resolved, failures) = any_path(&target.name, portals)?;
    warn_of_missing_paths(target, &failures);
    Ok(resolved)
}

/// Fails unless every login has succeeded.
fn all_paths(failures: Vec<Failure>) -> Outcome {
    failures.into_iter().next().map_or(Ok(()), Err)
}

/// One path is enough, so that a volume can be staged while a gateway is down.
fn warn_of_missing_paths(target: &Target, failures: &[Failure]) {
    for failure in failures {
        tracing::warn!(
            target_name = target.name,
            "continuing with one path: {failure}"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn io_timeout_follows_the_limits_that_are_set() {
        assert_eq!(
            io_timeout(&Limits {
                burst_ms: 5,
                ..Limits::default()
            }),
            None
        );
        let throttled = Limits {
            write_bandwidth: 4 << 20,
            ..Limits::default()
        };
        assert_eq!(
            io_timeout(&throttled).map(|timeout| timeout.as_secs()),
            Some(30 + 1024)
        );
    }
}
