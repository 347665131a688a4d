//! The volume that each host last had under a target's name. A name can pass to another volume while a host is cut off, and
//! the host then reconnects and repeats its writes without looking at the volume's identity.
//!
//! Such a host is a *stray*: it gets no I/O until it has identified the volume as a new disk. The front end recognises that.
//! Only a record of another volume makes a stray, so a host that the gateway does not know is served.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use proto::id::VolumeId;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::table::MAX_ALL_SESSIONS;

/// Most records. Beyond this, the record with the oldest login is forgotten.
pub const MAX_RECORDS: usize = 2 * MAX_ALL_SESSIONS;

/// A host's path to a target.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostPath {
    pub target: String,
    /// The initiator name, or the host NQN with the host id.
    pub initiator: String,
    /// Zero for NVMe.
    pub isid: [u8; 6],
    /// The host's address.
    pub address: IpAddr,
    /// The gateway's address, for NVMe. Nothing else may tell two of a host's controllers apart, and each must identify the
    /// volume itself.
    pub portal: Option<IpAddr>,
}

impl HostPath {
    /// Whether a session on `other` may continue a session on this path. qemu reconnects with a new ISID, and any host may
    /// return with a new address.
    fn is_related(&self, other: &Self) -> bool {
        (&self.target, &self.initiator) == (&other.target, &other.initiator)
            && (self.isid == other.isid || self.address == other.address)
    }
}

/// The volume that has a target's name now.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Successor {
    pub volume: VolumeId,
    /// The places outside this gateway where hosts log in to the volume. When one goes, its sessions may move here.
    pub elsewhere: BTreeSet<String>,
}

/// A session that has not logged out.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    path: HostPath,
    volume: VolumeId,
    has_identified: bool,
    /// Set while another volume has the name.
    successor: Option<Successor>,
}

/// A gateway's records, oldest first. Clones share their state.
#[derive(Clone, Default)]
pub struct KnownHosts(watch::Sender<Vec<Record>>);

impl KnownHosts {
    /// Loads the records of an earlier process, and returns the receiver from which the gateway stores them.
    pub fn restore(&self, records: Vec<Record>) -> watch::Receiver<Vec<Record>> {
        self.0.send_replace(records);
        self.0.subscribe()
    }

    /// Notes a session to `volume`. Call it once the path's earlier session has ended.
    pub fn enter(&self, path: HostPath, volume: VolumeId) -> Visit {
        let is_stray = is_stray(&self.0.borrow(), &path, volume);
        if !is_stray {
            self.record(&path, volume, false);
        }
        Visit { hosts: self.clone(), path, volume, is_stray: is_stray.into(), is_refused: false.into() }
    }

    fn record(&self, path: &HostPath, volume: VolumeId, has_identified: bool) {
        self.0.send_modify(|records| {
            let earlier = records.iter().position(|record| record.path == *path).map(|at| records.remove(at));
            let has_identified = has_identified || earlier.is_some_and(|record| record.has_identified);
            if records.len() >= MAX_RECORDS {
                records.remove(0);
            }
            records.push(Record { path: path.clone(), volume, has_identified, successor: None });
        });
    }

    fn forget(&self, is_forgotten: impl Fn(&Record) -> bool) {
        self.0.send_if_modified(|records| {
            let count = records.len();
            records.retain(|record| !is_forgotten(record));
            records.len() != count
        });
    }

    /// Whether exactly this path had an earlier volume of the name. The gateway must not redirect its login.
    pub fn has_earlier_volume(&self, path: &HostPath) -> bool {
        self.0.borrow().iter().any(|record| record.path == *path && record.successor.is_some())
    }

    /// Applies the volumes whose sessions can move between gateways, by target name. A session that moves here has identified
    /// its volume elsewhere, and looks like a stray. The records of earlier volumes are therefore dropped before it can.
    pub fn follow(&self, volumes: &BTreeMap<String, Successor>) {
        self.0.send_if_modified(|records| {
            let mut is_changed = false;
            records.retain_mut(|record| {
                let Some(current) = volumes.get(&record.path.target) else { return true };
                let current = Some(current).filter(|current| current.volume != record.volume);
                if record.successor.as_ref() == current {
                    return true;
                }
                is_changed = true;
                let earlier = std::mem::replace(&mut record.successor, current.cloned());
                earlier
                    .zip(current)
                    .is_none_or(|(old, new)| old.volume != new.volume || old.elsewhere.is_subset(&new.elsewhere))
            });
            is_changed
        });
    }
}

/// The path's own record decides. Without one, the related paths do, unless one of them has reached `volume`.
fn is_stray(records: &[Record], path: &HostPath, volume: VolumeId) -> bool {
    if let Some(own) = records.iter().find(|record| record.path == *path) {
        return own.volume != volume;
    }
    let mut related = records.iter().filter(|record| record.path.is_related(path)).peekable();
    related.peek().is_some() && related.all(|record| record.volume != volume)
}

/// Whether a process that starts with the records `stored` would take a session in `current` for a stray.
pub fn would_refuse(stored: &[Record], current: &[Record]) -> bool {
    current.iter().any(|record| is_stray(stored, &record.path, record.volume))
}

/// One session's part in the records. Its record stays if the session ends without a word from the host.
pub struct Visit {
    hosts: KnownHosts,
    path: HostPath,
    volume: VolumeId,
    is_stray: Cell<bool>,
    is_refused: Cell<bool>,
}

impl Visit {
    /// Whether the host may take this volume for an earlier one.
    pub fn is_stray(&self) -> bool {
        self.is_stray.get()
    }

    /// Call when the host has identified the volume as it does a new disk.
    pub fn identified(&self) {
        self.is_stray.set(false);
        self.hosts.record(&self.path, self.volume, true);
    }

    /// Call when the session is denied I/O. The first call logs that.
    pub fn refused(&self) {
        if !self.is_refused.replace(true) {
            let HostPath { target, initiator, address, .. } = &self.path;
            tracing::warn!(
                target = target.as_str(), initiator, %address,
                "refusing I/O: the host was using an earlier volume of this name; disconnect the host, and connect it again"
            );
        }
    }

    /// Call when the host has logged out.
    pub fn logged_out(&self) {
        self.hosts.forget(|record| record.path == self.path);
    }

    /// Call when the host has closed its connection. A program that has never identified a volume would not do so after its
    /// next login either, so it is forgotten.
    pub fn closed(&self) {
        self.hosts.forget(|record| record.path == self.path && !record.has_identified);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn path(isid: u8, address: u8) -> HostPath {
        let address = [10, 0, 0, address].into();
        HostPath { target: "tank".into(), initiator: "a".into(), isid: [isid; 6], address, portal: None }
    }

    fn volume(number: u8) -> VolumeId {
        VolumeId::from_bytes([number; 16])
    }

    /// The path `(1, 1)` has identified volume 1, and was cut off.
    fn cut_off() -> KnownHosts {
        let hosts = KnownHosts::default();
        hosts.enter(path(1, 1), volume(1)).identified();
        hosts
    }

    #[test]
    fn only_a_host_that_had_another_volume_is_a_stray() {
        for (path, number, expected) in [
            (path(1, 1), 1, false),
            (path(2, 1), 1, false),
            (path(1, 1), 2, true),
            (path(2, 1), 2, true),
            (path(1, 2), 2, true),
            (path(2, 2), 2, false),
            (HostPath { initiator: "b".into(), ..path(1, 1) }, 2, false),
            (HostPath { target: "other".into(), ..path(1, 1) }, 2, false),
        ] {
            assert_eq!(cut_off().enter(path.clone(), volume(number)).is_stray(), expected, "{path:?}, {number}");
        }
    }

    #[test]
    fn identification_admits_later_sessions_but_not_the_one_that_was_cut_off() {
        let hosts = cut_off();
        hosts.enter(path(2, 1), volume(2)).identified();
        assert_eq!([3, 2, 1].map(|isid| hosts.enter(path(isid, 1), volume(2)).is_stray()), [false, false, true]);
    }

    #[test]
    fn identification_at_one_of_the_gateways_addresses_does_not_admit_the_path_to_another() {
        let hosts = KnownHosts::default();
        let to = |portal: u8| HostPath { portal: Some([10, 0, 1, portal].into()), ..path(0, 1) };
        hosts.enter(to(1), volume(1));
        hosts.enter(to(2), volume(1));
        hosts.enter(to(1), volume(2)).identified();
        assert_eq!([1, 2].map(|portal| hosts.enter(to(portal), volume(2)).is_stray()), [false, true]);
    }

    #[test]
    fn record_ends_with_a_logout_and_outlives_a_closed_connection_only_after_an_identification() {
        let (hosts, is_stray) = (cut_off(), |hosts: &KnownHosts| hosts.enter(path(1, 1), volume(2)).is_stray());
        hosts.enter(path(1, 1), volume(1)).closed();
        assert!(is_stray(&hosts));
        hosts.enter(path(1, 1), volume(1)).logged_out();
        hosts.enter(path(1, 1), volume(1)).closed();
        assert!(!is_stray(&hosts));
    }

    #[test]
    fn record_is_dropped_once_sessions_may_move_here() {
        let hosts = cut_off();
        for (number, elsewhere, is_kept) in [(2, "b", true), (2, "b c", true), (3, "c", true), (3, "", false)] {
            let elsewhere = elsewhere.split_whitespace().map(str::to_owned).collect();
            hosts.follow(&[("tank".to_owned(), Successor { volume: volume(number), elsewhere })].into());
            assert_eq!(hosts.has_earlier_volume(&path(1, 1)), is_kept, "volume {number}");
        }
        assert!(!hosts.enter(path(1, 1), volume(3)).is_stray());
    }
}
