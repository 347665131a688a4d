//! The volume that each host last had under a target's name. A name can pass to another volume
//! while a host is cut off, and the host then reconnects and repeats its writes without looking at
//! the volume's identity.
//!
//! Such a host is a *stray*: it gets no I/O until it has identified the volume as a new disk. The
//! front end recognises that. Only a record of another volume makes a stray, so a host that no
//! gateway knows is served. The gateways share their records, because a redirect or a floating
//! address can lead a host to any of them.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use proto_base::id::VolumeId;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::table::MAX_ALL_SESSIONS;

/// Most records of a gateway's own sessions. Beyond this, the record with the oldest login is
/// forgotten.
pub const MAX_RECORDS: usize = 2 * MAX_ALL_SESSIONS;
/// Most records from all other gateways together. Beyond this, those that arrived first are
/// forgotten.
pub const MAX_SHARED_RECORDS: usize = 4 * MAX_RECORDS;

/// A host's path to a target.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct HostPath {
    pub target: String,
    /// The initiator name, or the host NQN with the host id.
    pub initiator: String,
    /// Zero for NVMe.
    pub isid: [u8; 6],
    /// The host's address.
    pub address: IpAddr,
    /// The gateway's address, for NVMe. Nothing else may tell two of a host's controllers apart,
    /// and each must identify the volume itself.
    pub portal: Option<IpAddr>,
}

impl HostPath {
    /// Whether a session on `other` may continue a session on this path. qemu reconnects with a new
    /// ISID, and any host may return with a new address.
    fn is_related(&self, other: &Self) -> bool {
        (&self.target, &self.initiator) == (&other.target, &other.initiator)
            && (self.isid == other.isid || self.address == other.address)
    }
}

/// The volume that has a target's name now.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Successor {
    pub volume: VolumeId,
    /// The places where hosts log in to the volume, at gateways that are too old to share their
    /// records. When such a place goes, its sessions may move here.
    pub elsewhere: BTreeSet<String>,
}

/// What became of a session's connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
enum Connection {
    Open,
    /// The host closed it, usually because the program ended.
    Closed,
    /// The gateway ended it, or the host fell silent. The host probably still has the disk.
    #[default]
    CutOff,
}

/// A session that has not logged out.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    path: HostPath,
    /// The volume that the host believes it has.
    volume: VolumeId,
    has_identified: bool,
    /// Set while another volume has the name.
    successor: Option<Successor>,
    #[serde(default)]
    connection: Connection,
    /// The host has come back as a stray, so it is known to be running.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    was_refused: bool,
    /// The session that this one continues, so that the gateway of that session can drop its
    /// record.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    continues: Option<HostPath>,
    /// The gateway that has shared the record. `None` for this gateway's own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    gateway: Option<String>,
}

impl Record {
    fn new(path: &HostPath, volume: VolumeId) -> Self {
        Self {
            path: path.clone(),
            volume,
            has_identified: false,
            successor: None,
            connection: Connection::Open,
            was_refused: false,
            continues: None,
            gateway: None,
        }
    }

    fn is_own(&self) -> bool {
        self.gateway.is_none()
    }

    fn is_own_at(&self, path: &HostPath) -> bool {
        self.is_own() && self.path == *path
    }

    /// The paths whose records at other gateways this one makes obsolete.
    fn replaced_paths(&self) -> impl Iterator<Item = &HostPath> {
        let own_path = (self.connection == Connection::Open).then_some(&self.path);
        own_path.into_iter().chain(&self.continues)
    }
}

/// What a gateway knows about the others.
#[derive(Default)]
struct Peers {
    /// The owner of each iSCSI target.
    owners: BTreeMap<String, String>,
    /// The gateways that are too old to share their records.
    outdated: BTreeSet<String>,
}

impl Peers {
    /// A gateway that has died reports nothing, so only the owner's report of an open connection is
    /// believed.
    fn connection(&self, record: &Record) -> Connection {
        let is_current =
            record.is_own() || record.gateway.as_ref() == self.owners.get(&record.path.target);
        if record.connection == Connection::Open && !is_current {
            Connection::CutOff
        } else {
            record.connection
        }
    }

    /// Ranks records by how likely their hosts are to log in again without identifying the volume.
    fn likelihood(&self, record: &Record) -> u8 {
        let has_disk = record.has_identified || record.was_refused;
        let is_waiting = has_disk && self.connection(record) == Connection::CutOff;
        u8::from(is_waiting) + u8::from(record.was_refused)
    }

    /// The record of another volume that makes a session on `path` a stray. The path's own records
    /// decide. Without one, the likeliest related record does, and a tie admits the session.
    fn find_earlier<'a>(
        &self,
        records: &'a [Record],
        path: &HostPath,
        volume: VolumeId,
    ) -> Option<&'a Record> {
        // An outdated gateway may have the record that admits the session.
        let usable = || {
            records
                .iter()
                .filter(|record| record.is_own() || self.outdated.is_empty())
        };
        let exact = || usable().filter(|record| record.path == *path);
        if let Some(record) = exact().next() {
            return exact()
                .all(|record| record.volume != volume)
                .then_some(record);
        }
        let related = usable().filter(|record| record.path.is_related(path));
        let likeliest =
            related.max_by_key(|record| (self.likelihood(record), record.volume == volume))?;
        (likeliest.volume != volume).then_some(likeliest)
    }
}

/// A gateway's records, oldest first, and those that the other gateways have shared. Clones share
/// their state.
#[derive(Clone, Default)]
pub struct KnownHosts {
    records: watch::Sender<Vec<Record>>,
    /// Taken only while `records` is borrowed, or alone.
    peers: Arc<Mutex<Peers>>,
}

impl KnownHosts {
    fn peers(&self) -> MutexGuard<'_, Peers> {
        self.peers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Loads the records of an earlier process, and returns the receiver from which the gateway
    /// stores them.
    pub fn restore(&self, mut records: Vec<Record>) -> watch::Receiver<Vec<Record>> {
        for record in records
            .iter_mut()
            .filter(|record| record.is_own() && record.connection == Connection::Open)
        {
            record.connection = Connection::CutOff;
        }
        self.records.send_replace(records);
        self.subscribe()
    }

    /// Signals every change of the records.
    pub fn subscribe(&self) -> watch::Receiver<Vec<Record>> {
        self.records.subscribe()
    }

    /// Notes a session to `volume`. Call it once the path's earlier session has ended.
    pub fn enter(&self, path: HostPath, volume: VolumeId) -> Visit {
        let records = self.records.borrow();
        let earlier = self
            .peers()
            .find_earlier(&records, &path, volume)
            .map(|record| record.volume);
        let is_new_path = !records.iter().any(|record| record.path == path);
        drop(records);
        if earlier.is_none() {
            self.record(Record::new(&path, volume));
        }
        Visit {
            hosts: self.clone(),
            path,
            volume,
            earlier: earlier.into(),
            is_new_path,
            is_decided: false.into(),
        }
    }

    /// Adds an open session's record, in place of the records of its path and of the session that
    /// it continues.
    fn record(&self, mut new: Record) {
        self.records.send_modify(|records| {
            let continues = new.continues.clone();
            let is_replaced =
                |old: &mut Record| old.path == new.path || Some(&old.path) == continues.as_ref();
            for old in records.extract_if(.., is_replaced) {
                new.has_identified |= old.has_identified;
                new.continues = new.continues.or(old.continues);
            }
            if records.iter().filter(|record| record.is_own()).count() >= MAX_RECORDS
                && let Some(oldest) = records.iter().position(Record::is_own)
            {
                records.remove(oldest);
            }
            records.push(new);
        });
    }

    fn forget(&self, is_forgotten: impl Fn(&Record) -> bool) {
        self.records.send_if_modified(|records| {
            let count = records.len();
            records.retain(|record| !is_forgotten(record));
            records.len() != count
        });
    }

    /// The records for the other gateways.
    pub fn to_share(&self) -> Vec<Record> {
        let records = self.records.borrow();
        let own = records.iter().filter(|record| record.is_own());
        own.map(|record| Record {
            successor: None,
            ..record.clone()
        })
        .collect()
    }

    /// Replaces the records that `gateway` has shared. A session that has moved keeps only its
    /// newer record.
    pub fn learn(&self, gateway: &str, mut shared: Vec<Record>) {
        shared.truncate(MAX_RECORDS);
        self.records.send_modify(|records| {
            records.retain(|record| record.gateway.as_deref() != Some(gateway));
            drop_moved(records, &shared);
            drop_moved(&mut shared, records);
            let gateway = Some(gateway.to_owned());
            records.extend(shared.into_iter().map(|it| Record {
                gateway: gateway.clone(),
                successor: None,
                ..it
            }));
            let excess = records
                .iter()
                .filter(|record| !record.is_own())
                .count()
                .saturating_sub(MAX_SHARED_RECORDS);
            records
                .extract_if(.., |record| !record.is_own())
                .take(excess)
                .for_each(drop);
        });
    }

    /// Sets whether `gateway` is too old to share its records. Returns true if that is a change.
    pub fn set_outdated(&self, gateway: &str, is_outdated: bool) -> bool {
        let outdated = &mut self.peers().outdated;
        if is_outdated {
            outdated.insert(gateway.to_owned())
        } else {
            outdated.remove(gateway)
        }
    }

    pub fn is_outdated(&self, gateway: &str) -> bool {
        self.peers().outdated.contains(gateway)
    }

    /// Sets the owner of each iSCSI target.
    pub fn set_owners(&self, owners: BTreeMap<String, String>) {
        self.peers().owners = owners;
    }

    /// Whether exactly this path had an earlier volume of the name. The gateway must not redirect
    /// its login.
    pub fn has_earlier_volume(&self, path: &HostPath) -> bool {
        self.records
            .borrow()
            .iter()
            .any(|record| record.is_own_at(path) && record.successor.is_some())
    }

    /// Applies the volumes whose sessions can move between gateways, by target name. A session that
    /// moves here from an outdated gateway looks like a stray. The records of earlier volumes are
    /// therefore dropped before it can.
    pub fn follow(&self, volumes: &BTreeMap<String, Successor>) {
        self.records.send_if_modified(|records| {
            let mut is_changed = false;
            records.retain_mut(|record| {
                let Some(current) = volumes.get(&record.path.target) else {
                    return true;
                };
                if !record.is_own() {
                    return true;
                }
                let current = Some(current).filter(|current| current.volume != record.volume);
                if record.successor.as_ref() == current {
                    return true;
                }
                is_changed = true;
                let earlier = std::mem::replace(&mut record.successor, current.cloned());
                earlier.zip(current).is_none_or(|(old, new)| {
                    old.volume != new.volume || old.elsewhere.is_subset(&new.elsewhere)
                })
            });
            is_changed
        });
    }
}

/// Drops the records of ended sessions that a record in `others` replaces.
fn drop_moved(records: &mut Vec<Record>, others: &[Record]) {
    let replaced: BTreeSet<&HostPath> = others.iter().flat_map(Record::replaced_paths).collect();
    records
        .retain(|record| record.connection == Connection::Open || !replaced.contains(&record.path));
}

/// Whether a process that starts with the records `stored` would take an entitled session in
/// `current` for a stray.
pub fn would_refuse(stored: &[Record], current: &[Record]) -> bool {
    let mut entitled = current
        .iter()
        .filter(|record| record.is_own() && !record.was_refused);
    entitled.any(|record| {
        Peers::default()
            .find_earlier(stored, &record.path, record.volume)
            .is_some()
    })
}

/// One session's part in the records. Its record stays if the session ends without a word from the
/// host.
pub struct Visit {
    hosts: KnownHosts,
    path: HostPath,
    volume: VolumeId,
    /// The volume that a stray had.
    earlier: Cell<Option<VolumeId>>,
    /// The path had no record, so the session may continue one on a related path.
    is_new_path: bool,
    /// The host has identified the volume, or has used it without that.
    is_decided: Cell<bool>,
}

impl Visit {
    /// Whether the host may take this volume for an earlier one.
    pub fn is_stray(&self) -> bool {
        self.earlier.get().is_some()
    }

    /// Whether [`Self::admits_io`] returns true from now on, and has nothing more to record.
    pub fn is_admitted(&self) -> bool {
        self.is_decided.get() && !self.is_stray()
    }

    /// Call when the host has identified the volume as it does a new disk.
    pub fn identified(&self) {
        self.earlier.set(None);
        self.is_decided.set(true);
        self.hosts.record(Record {
            has_identified: true,
            ..Record::new(&self.path, self.volume)
        });
    }

    /// Call before a command that uses the volume. Returns false for a stray, and logs its first
    /// refusal.
    pub fn admits_io(&self) -> bool {
        if self.is_decided.replace(true) {
            return !self.is_stray();
        }
        let Some(earlier) = self.earlier.get() else {
            if let Some(continues) =
                self.predecessor(|record| record.volume == self.volume && record.has_identified)
            {
                self.hosts.record(Record {
                    continues: Some(continues),
                    ..Record::new(&self.path, self.volume)
                });
            }
            return true;
        };
        // The record that made this session a stray stays, because it may belong to a host that is
        // still frozen.
        let continues = self.predecessor(|record| record.volume == earlier && record.was_refused);
        self.hosts.record(Record {
            continues,
            was_refused: true,
            ..Record::new(&self.path, earlier)
        });
        let HostPath {
            target,
            initiator,
            address,
            ..
        } = &self.path;
        tracing::warn!(
            target = target.as_str(), initiator, %address,
            "refusing I/O: the host was using an earlier volume of this name; disconnect the host, and connect it again"
        );
        false
    }

    /// The latest selected session that has ended, and that this one may continue under a new ISID
    /// or address.
    fn predecessor(&self, is_selected: impl Fn(&Record) -> bool) -> Option<HostPath> {
        if !self.is_new_path {
            return None;
        }
        let records = self.hosts.records.borrow();
        let peers = self.hosts.peers();
        let mut related = records
            .iter()
            .filter(|record| record.path.is_related(&self.path) && is_selected(record));
        related
            .rfind(|record| peers.connection(record) != Connection::Open)
            .map(|record| record.path.clone())
    }

    /// Call when the host has logged out.
    pub fn logged_out(&self) {
        self.hosts.forget(|record| record.is_own_at(&self.path));
    }

    /// Call when the host has closed its connection. A program that has never identified a volume
    /// would not do so after its next login either, so it is forgotten.
    pub fn closed(&self) {
        self.hosts
            .forget(|record| record.is_own_at(&self.path) && !record.has_identified);
        self.end(Connection::Closed);
    }

    fn end(&self, connection: Connection) {
        self.hosts.records.send_if_modified(|records| {
            let is_open = |record: &&mut Record| {
                record.is_own_at(&self.path) && record.connection == Connection::Open
            };
            let Some(record) = records.iter_mut().find(is_open) else {
                return false;
            };
            record.connection = connection;
            true
        });
    }
}

impl Drop for Visit {
    fn drop(&mut self) {
        self.end(Connection::CutOff);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn path(isid: u8, address: u8) -> HostPath {
        let address = [10, 0, 0, address].into();
        HostPath {
            target: "tank".into(),
            initiator: "a".into(),
            isid: [isid; 6],
            address,
            portal: None,
        }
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
            (
                HostPath {
                    initiator: "b".into(),
                    ..path(1, 1)
                },
                2,
                false,
            ),
            (
                HostPath {
                    target: "other".into(),
                    ..path(1, 1)
                },
                2,
                false,
            ),
        ] {
            assert_eq!(
                cut_off().enter(path.clone(), volume(number)).is_stray(),
                expected,
                "{path:?}, {number}"
            );
        }
    }

    #[test]
    fn identification_admits_later_sessions_but_not_the_one_that_was_cut_off() {
        let hosts = cut_off();
        hosts.enter(path(2, 1), volume(2)).identified();
        assert_eq!(
            [3, 2, 1].map(|isid| hosts.enter(path(isid, 1), volume(2)).is_stray()),
            [false, false, true]
        );
    }

    #[test]
    fn identification_at_one_of_the_gateways_addresses_does_not_admit_the_path_to_another() {
        let hosts = KnownHosts::default();
        let to = |portal: u8| HostPath {
            portal: Some([10, 0, 1, portal].into()),
            ..path(0, 1)
        };
        hosts.enter(to(1), volume(1));
        hosts.enter(to(2), volume(1));
        hosts.enter(to(1), volume(2)).identified();
        assert_eq!(
            [1, 2].map(|portal| hosts.enter(to(portal), volume(2)).is_stray()),
            [false, true]
        );
    }

    #[test]
    fn record_ends_with_a_logout_and_outlives_a_closed_connection_only_after_an_identification() {
        let hosts = cut_off();
        let is_stray = |hosts: &KnownHosts| hosts.enter(path(1, 1), volume(2)).is_stray();
        hosts.enter(path(1, 1), volume(1)).closed();
        assert!(is_stray(&hosts));
        hosts.enter(path(1, 1), volume(1)).logged_out();
        hosts.enter(path(1, 1), volume(1)).closed();
        assert!(!is_stray(&hosts));
    }

    #[test]
    fn record_is_dropped_once_sessions_may_move_here() {
        let hosts = cut_off();
        for (number, elsewhere, is_kept) in [
            (2, "b", true),
            (2, "b c", true),
            (3, "c", true),
            (3, "", false),
        ] {
            let elsewhere = elsewhere.split_whitespace().map(str::to_owned).collect();
            hosts.follow(
                &[(
                    "tank".to_owned(),
                    Successor {
                        volume: volume(number),
                        elsewhere,
                    },
                )]
                .into(),
            );
            assert_eq!(
                hosts.has_earlier_volume(&path(1, 1)),
                is_kept,
                "volume {number}"
            );
        }
        assert!(!hosts.enter(path(1, 1), volume(3)).is_stray());
    }

    fn share(from: &KnownHosts, name: &str, to: &KnownHosts) {
        to.learn(name, from.to_share());
    }

    fn running(hosts: &KnownHosts, isid: u8, number: u8) -> Visit {
        let visit = hosts.enter(path(isid, 1), volume(number));
        visit.identified();
        visit
    }

    #[test]
    fn new_isid_continues_the_session_that_is_likeliest_to_return() {
        use Connection::{Closed, CutOff, Open};
        for (old, new, is_stray) in [
            (CutOff, Open, true),
            (CutOff, Closed, true),
            (CutOff, CutOff, false),
            (Closed, Open, false),
            (Closed, Closed, false),
            (Closed, CutOff, false),
        ] {
            let hosts = KnownHosts::default();
            running(&hosts, 1, 1).end(old);
            let guest = running(&hosts, 2, 2);
            guest.end(new);
            assert_eq!(
                hosts.enter(path(3, 1), volume(2)).is_stray(),
                is_stray,
                "{old:?}, {new:?}"
            );
        }
    }

    #[test]
    fn session_that_was_cut_off_admits_only_one_successor() {
        let hosts = cut_off();
        drop(running(&hosts, 2, 2));
        let reconnected = hosts.enter(path(3, 1), volume(2));
        assert!(reconnected.admits_io());
        assert!(hosts.enter(path(4, 1), volume(2)).is_stray());
        drop(reconnected);
        assert!(
            hosts.enter(path(5, 1), volume(2)).admits_io(),
            "the successor can reconnect in turn"
        );
    }

    #[test]
    fn stray_that_is_running_is_not_admitted_in_place_of_a_host_that_was_cut_off_with_it() {
        let hosts = cut_off();
        let guest = running(&hosts, 2, 2);
        assert!(!hosts.enter(path(3, 1), volume(2)).admits_io());
        drop(guest);
        let stray = hosts.enter(path(4, 1), volume(2));
        assert!(!stray.admits_io());
        stray.logged_out();
        assert!(hosts.enter(path(5, 1), volume(2)).admits_io());
    }

    #[test]
    fn gateway_that_never_served_the_host_knows_it_unless_a_gateway_is_outdated() {
        let other = KnownHosts::default();
        share(&cut_off(), "a", &other);
        assert_eq!(
            [1, 2].map(|isid| other.enter(path(isid, 1), volume(2)).is_stray()),
            [true, true]
        );
        assert_eq!(other.to_share(), []);
        other.set_outdated("c", true);
        assert!(!other.enter(path(1, 1), volume(2)).is_stray());
    }

    #[test]
    fn session_moves_here_once_its_gateway_is_no_longer_the_owner() {
        let here = cut_off();
        let there = KnownHosts::default();
        let guest = running(&there, 2, 2);
        share(&there, "b", &here);
        here.set_owners([("tank".to_owned(), "b".to_owned())].into());
        assert!(here.enter(path(3, 1), volume(2)).is_stray());
        here.set_owners([("tank".to_owned(), "a".to_owned())].into());
        let moved = here.enter(path(4, 1), volume(2));
        assert!(moved.admits_io());
        drop(guest);
        share(&there, "b", &here);
        assert!(
            here.enter(path(5, 1), volume(2)).is_stray(),
            "the record of the moved session does not return"
        );
        share(&here, "a", &there);
        assert_eq!(there.to_share(), []);
    }
}
