//! A gateway's session table, with the access lists that admit the sessions. All front ends and
//! threads share it.
//!
//! A *target* is a volume under the name that one front end gives it.
//!
//! A front end awaits [`Freshness::confirm`] before a login. While the lists are stale, no denial
//! is final and no key is checked. A host without a key may still log in, but its session must be
//! admitted again by the current list.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use proto_cluster::cluster::Chap;
use tokio::sync::oneshot;

use crate::Termination;
use crate::access::{Denial, Grant, Policy};
use crate::freshness::{Freshness, Round};
use crate::known_hosts::KnownHosts;

/// Maximum sessions over all targets. Further logins are refused.
pub const MAX_ALL_SESSIONS: usize = 4096;
/// The last eighth of the table admits only targets with fewer sessions than this, so that a few
/// volumes cannot fill it.
const MAX_SESSIONS_WHEN_CROWDED: usize = 4;

/// A session of any target, from its login until its last command has finished.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SessionInfo {
    /// The target's name.
    pub target: String,
    /// The host's name.
    pub initiator: String,
    /// The host's alias, empty if none.
    pub alias: String,
    /// The host's address.
    pub peer: SocketAddr,
    pub read_only: bool,
    /// The name that the host authenticated with.
    pub chap_user: Option<String>,
    /// Whether the target authenticated itself too.
    pub mutual_chap: bool,
    /// The time of the login.
    pub since: Instant,
    /// Whether the session was revoked or disconnected.
    pub ending: bool,
}

/// A login that has passed authentication.
pub struct Candidate<'a> {
    /// `None` for a discovery session, which is not listed.
    pub target: Option<&'a str>,
    pub initiator: &'a str,
    pub alias: &'a str,
    pub peer: SocketAddr,
    /// What [`SessionTable::admit`] returned when the login began.
    pub grant: &'a Grant,
    /// Whether the target authenticated itself too.
    pub is_mutual: bool,
}

struct Row {
    info: SessionInfo,
    /// Without the credentials.
    grant: Grant,
    /// A stale list has admitted the session.
    is_provisional: bool,
    end: Option<oneshot::Sender<Termination>>,
}

impl Row {
    fn end(&mut self, why: Termination) {
        self.info.ending = true;
        if let Some(end) = self.end.take() {
            // The session may be ending by itself.
            let _ = end.send(why);
        }
    }
}

#[derive(Default)]
struct State {
    /// By target name. `None` admits any host to every target.
    policies: Option<BTreeMap<String, Policy>>,
    /// By handle.
    rows: BTreeMap<u16, Row>,
    last_handle: u16,
}

impl State {
    fn admit(
        &self,
        target: &str,
        initiator: &str,
        address: IpAddr,
        is_stale: bool,
    ) -> Result<Grant, Denial> {
        let Some(policies) = &self.policies else {
            return Ok(Grant::default());
        };
        let admitted = policies
            .get(target)
            .ok_or(Denial::ListPending)?
            .admit(initiator, address);
        if is_stale && !needs_no_key(&admitted) {
            Err(Denial::ListStale)
        } else {
            admitted
        }
    }
}

fn needs_no_key(admitted: &Result<Grant, Denial>) -> bool {
    admitted.as_ref().is_ok_and(|grant| grant.chap.is_none())
}

/// The table. Clones share their state.
#[derive(Clone, Default)]
pub struct SessionTable {
    state: Arc<Mutex<State>>,
    freshness: Freshness,
    known_hosts: KnownHosts,
}

/// A session's place in the table, released on drop.
pub struct Handle {
    table: SessionTable,
    number: u16,
}

impl Handle {
    /// A number that no other session of the gateway has, and never 0. It is iSCSI's TSIH.
    pub fn get(&self) -> u16 {
        self.number
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.table.state().rows.remove(&self.number);
    }
}

impl SessionTable {
    fn state(&self) -> MutexGuard<'_, State> {
        // Nothing panics under this lock, and the maps would be consistent even then.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn freshness(&self) -> &Freshness {
        &self.freshness
    }

    pub fn known_hosts(&self) -> &KnownHosts {
        &self.known_hosts
    }

    /// Ends a round. Call it once the table and the front ends have the revision that the leader
    /// gave in that round.
    pub fn confirmed(&self, round: Round) {
        let mut state = self.state();
        for row in state.rows.values_mut() {
            row.is_provisional = false;
        }
        self.freshness.finish(round);
    }

    /// Replaces the access lists, which are keyed by target name, and ends the sessions that they
    /// no longer admit. From the first call on, a target without a list admits no login.
    ///
    /// A session that logged in while the metadata was stale also ends, unless the new list admits
    /// its login without a key.
    pub fn restrict(&self, policies: BTreeMap<String, Policy>) {
        let mut state = self.state();
        for row in state.rows.values_mut() {
            let SessionInfo {
                target,
                initiator,
                peer,
                ..
            } = &row.info;
            let Some(policy) = policies.get(target) else {
                continue;
            };
            let is_admitted =
                !row.is_provisional || needs_no_key(&policy.admit(initiator, peer.ip()));
            if !is_admitted || !policy.keeps(&mut row.grant, initiator, peer.ip()) {
                row.end(Termination::Revoked);
            }
        }
        state.policies = Some(policies);
    }

    /// The terms on which a host may log in to a target.
    ///
    /// # Errors
    /// Why the host may not log in.
    pub fn admit(&self, target: &str, initiator: &str, address: IpAddr) -> Result<Grant, Denial> {
        self.state()
            .admit(target, initiator, address, self.freshness.is_stale())
    }

    /// Whether discovery shows a target to a host.
    pub fn lists(&self, target: &str, initiator: &str, address: IpAddr) -> bool {
        let state = self.state();
        state.policies.as_ref().is_none_or(|all| {
            all.get(target)
                .is_some_and(|policy| policy.lists(initiator, address))
        })
    }

    /// A host's credentials at all targets that admit it.
    pub fn credentials(&self, initiator: &str, address: IpAddr) -> Vec<Chap> {
        let state = self.state();
        let policies = state.policies.iter().flat_map(BTreeMap::values);
        policies
            .filter_map(|policy| policy.admit(initiator, address).ok()?.chap)
            .collect()
    }

    /// Whether the access list allows a session that is in another gateway's table to continue.
    /// Keep `grant` between calls, because it records the entry that applies.
    pub fn keeps(&self, target: &str, initiator: &str, address: IpAddr, grant: &mut Grant) -> bool {
        let state = self.state();
        let policy = state.policies.as_ref().and_then(|all| all.get(target));
        policy.is_none_or(|policy| policy.keeps(grant, initiator, address))
    }

    /// Adds the session of a finished login. The receiver tells when the session has to end.
    ///
    /// # Errors
    /// The table is full, or the access list no longer gives the host the same terms.
    pub fn enter(
        &self,
        login: &Candidate<'_>,
    ) -> Result<(Handle, oneshot::Receiver<Termination>), Denial> {
        let mut state = self.state();
        let is_crowded = state.rows.len() >= MAX_ALL_SESSIONS - MAX_ALL_SESSIONS / 8;
        let of_target = state
            .rows
            .values()
            .filter(|row| row.info.target == login.target.unwrap_or_default());
        let is_over_share = is_crowded && of_target.count() >= MAX_SESSIONS_WHEN_CROWDED;
        if state.rows.len() >= MAX_ALL_SESSIONS || is_over_share {
            return Err(Denial::TooManySessions);
        }
        let is_stale = self.freshness.is_stale();
        // Under one lock with `restrict`, so that a login that overlaps a revocation is either
        // refused or ended.
        if let Some(target) = login.target
            && state.admit(target, login.initiator, login.peer.ip(), is_stale)? != *login.grant
        {
            return Err(Denial::ListChanged);
        }
        let info = SessionInfo {
            target: login.target.unwrap_or_default().to_owned(),
            initiator: login.initiator.to_owned(),
            alias: login.alias.to_owned(),
            peer: login.peer,
            read_only: login.grant.read_only,
            chap_user: login
                .grant
                .chap
                .as_ref()
                .map(|chap| chap.initiator.user.clone()),
            mutual_chap: login.is_mutual,
            since: Instant::now(),
            ending: false,
        };
        let mut following = (1..=u16::MAX).map(|step| state.last_handle.wrapping_add(step));
        let number = following
            .find(|number| *number != 0 && !state.rows.contains_key(number))
            .expect("most are free");
        let (end, ended) = oneshot::channel();
        let grant = Grant {
            chap: None,
            ..login.grant.clone()
        };
        state.rows.insert(
            number,
            Row {
                info,
                grant,
                is_provisional: is_stale,
                end: Some(end),
            },
        );
        state.last_handle = number;
        Ok((
            Handle {
                table: self.clone(),
                number,
            },
            ended,
        ))
    }

    /// Whether a session has this [`Handle`].
    pub fn contains(&self, handle: u16) -> bool {
        self.state().rows.contains_key(&handle)
    }

    /// The sessions of all targets.
    pub fn sessions(&self) -> Vec<SessionInfo> {
        self.state()
            .rows
            .values()
            .map(|row| &row.info)
            .filter(|info| !info.target.is_empty())
            .cloned()
            .collect()
    }

    /// Ends a host's sessions at a target, and returns them.
    pub fn disconnect(&self, target: &str, initiator: &str) -> Vec<SessionInfo> {
        let mut state = self.state();
        let named = state
            .rows
            .values_mut()
            .filter(|row| row.info.target == target && row.info.initiator == initiator);
        let ended = named.map(|row| {
            row.end(Termination::Disconnected);
            row.info.clone()
        });
        ended.collect()
    }

    /// Like [`Self::lists`], for a login that another gateway has admitted. It stands while no list
    /// is known here.
    pub fn accepts_forwarded(&self, target: &str, initiator: &str, address: IpAddr) -> bool {
        let state = self.state();
        let policy = state.policies.as_ref().and_then(|all| all.get(target));
        policy.is_none_or(|policy| policy.lists(initiator, address))
    }
}

#[cfg(test)]
mod tests {
    use proto_cluster::cluster::{AccessEntry, VolumeAccess};

    use super::*;

    fn restrict(table: &SessionTable, initiator: &str, read_only: bool) {
        let entries = vec![AccessEntry {
            initiator: initiator.into(),
            read_only,
            ..AccessEntry::default()
        }];
        let policy = Policy::new(
            VolumeAccess {
                restricted: true,
                entries,
            },
            &BTreeMap::new(),
        );
        table.restrict([("tank".to_owned(), policy)].into());
    }

    #[test]
    fn stale_list_denies_no_host_for_good() {
        let table = SessionTable::default();
        let address = IpAddr::from([10, 0, 0, 1]);
        restrict(&table, "a", false);
        let round = table.freshness().turn_stale();
        assert_eq!(table.admit("tank", "b", address), Err(Denial::ListStale));
        table.confirmed(round);
        assert_eq!(table.admit("tank", "b", address), Err(Denial::Unlisted));
    }

    #[test]
    fn session_that_a_stale_list_admitted_does_not_outlive_the_introduction_of_a_list() {
        for is_confirmed in [false, true] {
            let table = SessionTable::default();
            let peer = SocketAddr::from(([10, 0, 0, 1], 1));
            table.restrict([("tank".to_owned(), Policy::default())].into());
            let round = table.freshness().turn_stale();
            let grant = table.admit("tank", "a", peer.ip()).unwrap();
            let login = Candidate {
                target: Some("tank"),
                initiator: "a",
                alias: "",
                peer,
                grant: &grant,
                is_mutual: false,
            };
            let (_handle, mut ended) = table.enter(&login).unwrap();
            if is_confirmed {
                table.confirmed(round);
            }
            restrict(&table, "b", false);
            assert_eq!(ended.try_recv().is_ok(), !is_confirmed);
        }
    }

    #[test]
    fn login_that_overlaps_a_change_of_its_entry_is_refused_or_ended() {
        let table = SessionTable::default();
        let peer = SocketAddr::from(([10, 0, 0, 1], 1));
        restrict(&table, "a", false);
        let grant = table.admit("tank", "a", peer.ip()).unwrap();
        let login = Candidate {
            target: Some("tank"),
            initiator: "a",
            alias: "",
            peer,
            grant: &grant,
            is_mutual: false,
        };
        let (handle, mut ended) = table.enter(&login).unwrap();
        restrict(&table, "a", true);
        assert_eq!(ended.try_recv(), Ok(Termination::Revoked));
        assert_eq!(table.enter(&login).err(), Some(Denial::ListChanged));
        restrict(&table, "b", false);
        assert_eq!(table.enter(&login).err(), Some(Denial::Unlisted));
        assert!(
            table.sessions()[0].ending,
            "the session is listed until its commands have finished"
        );
        drop(handle);
        assert_eq!(table.sessions(), []);
    }
}
