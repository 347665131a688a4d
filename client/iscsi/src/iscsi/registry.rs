//! The state that portals share with the targets' threads: the targets, their access lists and their sessions.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use proto::cluster::{Chap, FLOATING_TAG};
use tokio::sync::{mpsc, oneshot};

use super::access::{Grant, Policy};
use super::conflicts::Conflicts;
use super::login::{Login, Targets, status};
use super::route::Route;
use super::server::LoggedIn;
use super::session::End;
use super::target::Key;
use crate::forward::Initiator;

/// Maximum sessions over all targets. Further logins are refused with "out of resources".
pub const MAX_ALL_SESSIONS: usize = 4096;

/// Targets that may be added soon. Logins to them get "service unavailable" instead of the final "not found".
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ToCome {
    /// The set of targets is not known yet.
    Any,
    /// The targets with these lower-case names.
    These(BTreeSet<String>),
}

impl Default for ToCome {
    fn default() -> Self {
        Self::These(BTreeSet::new())
    }
}

/// A session of any target, from its login until its last command has finished.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SessionInfo {
    /// TargetName.
    pub target: String,
    /// InitiatorName.
    pub initiator: String,
    /// InitiatorAlias, empty if none.
    pub alias: String,
    /// The initiator's address.
    pub peer: SocketAddr,
    pub read_only: bool,
    /// The name that the initiator authenticated with.
    pub chap_user: Option<String>,
    /// Whether the target authenticated itself too.
    pub mutual_chap: bool,
    /// The time of the login.
    pub since: Instant,
    /// Whether the session was revoked or disconnected.
    pub ending: bool,
}

struct Session {
    info: SessionInfo,
    /// Without the credentials.
    grant: Grant,
    end: Option<oneshot::Sender<End>>,
}

impl Session {
    fn end(&mut self, why: End) {
        self.info.ending = true;
        if let Some(end) = self.end.take() {
            // The session may be ending by itself.
            let _ = end.send(why);
        }
    }
}

#[derive(Default)]
struct State {
    targets: BTreeMap<String, mpsc::UnboundedSender<LoggedIn>>,
    /// The targets whose sessions forward their commands. They take precedence, except at a floating address.
    fronts: BTreeMap<String, mpsc::UnboundedSender<LoggedIn>>,
    routes: BTreeMap<String, Route>,
    to_come: ToCome,
    /// By target name. `None` admits any initiator to every target.
    policies: Option<BTreeMap<String, Policy>>,
    /// By TSIH. A discovery session, which has no target, is here only during its login.
    sessions: BTreeMap<u16, Session>,
    last_tsih: u16,
    advertised: Option<String>,
    conflicts: Conflicts,
}

impl State {
    fn receiver(&self, target: &str, tag: u16) -> Option<&mpsc::UnboundedSender<LoggedIn>> {
        self.fronts.get(target).filter(|_| tag != FLOATING_TAG).or(self.targets.get(target))
    }

    fn admit(&self, target: &str, initiator: &str, address: IpAddr) -> Result<Grant, (u16, &'static str)> {
        let Some(policies) = &self.policies else { return Ok(Grant::default()) };
        policies.get(target).ok_or((status::UNAVAILABLE, "the access list is not known yet"))?.admit(initiator, address)
    }
}

/// The available targets and their sessions. Clones share their state.
#[derive(Clone)]
pub struct Registry {
    state: Arc<Mutex<State>>,
    pub(super) portal_group_tag: u16,
}

/// A target session identifying handle, released on drop.
pub(super) struct Tsih {
    registry: Registry,
    tsih: u16,
}

impl Tsih {
    pub(super) fn get(&self) -> u16 {
        self.tsih
    }

    /// Records that this session's login, from `new`, has ended a responsive session from `old`.
    pub(super) fn evicted(&self, target: &str, port: &Key, old: IpAddr, new: IpAddr) {
        let warning = self.registry.state().conflicts.evicted(Instant::now(), target, port, old, new);
        if let Some(warning) = warning {
            tracing::warn!(%target, "{warning}");
        }
    }
}

impl Drop for Tsih {
    fn drop(&mut self) {
        self.registry.state().sessions.remove(&self.tsih);
    }
}

impl Registry {
    /// An empty registry for portals of this group; use [`PORTAL_GROUP_TAG`](super::PORTAL_GROUP_TAG).
    pub fn new(portal_group_tag: u16) -> Self {
        Registry { state: Arc::default(), portal_group_tag }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        // Nothing panics under this lock, and the maps would be consistent even then.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds a target, replacing any of the same name. Logged-in connections go to `sender`, and the receiving thread
    /// passes each to [`Target::serve`](super::target::Target::serve). [`MAX_ALL_SESSIONS`] bounds the queue.
    pub fn add(&self, iqn: &str, sender: mpsc::UnboundedSender<LoggedIn>) {
        self.state().targets.insert(iqn.to_lowercase(), sender);
    }

    /// Stops logins to the target registered with `sender`. A newer target of the same name is kept. Existing sessions
    /// continue; see [`Target::close`](super::target::Target::close).
    pub fn remove(&self, iqn: &str, sender: &mpsc::UnboundedSender<LoggedIn>) {
        let (mut state, iqn) = (self.state(), iqn.to_lowercase());
        if state.targets.get(&iqn).is_some_and(|known| known.same_channel(sender)) {
            state.targets.remove(&iqn);
        }
    }

    /// Sends a target's logins to a [front](super::front) instead, or with `None` stops doing so.
    pub fn set_front(&self, iqn: &str, sender: Option<mpsc::UnboundedSender<LoggedIn>>) {
        match sender {
            Some(sender) => self.state().fronts.insert(iqn.to_lowercase(), sender),
            None => self.state().fronts.remove(&iqn.to_lowercase()),
        };
    }

    /// Replaces the routes, which are keyed by target name.
    pub fn route(&self, routes: BTreeMap<String, Route>) {
        self.state().routes = routes;
    }

    /// Sets which targets may be added soon.
    pub fn expect(&self, to_come: ToCome) {
        self.state().to_come = to_come;
    }

    /// Makes SendTargets give `portal` (`host:port`) instead of the local address, for a portal behind NAT.
    pub fn advertise(&self, portal: String) {
        self.state().advertised = Some(portal);
    }

    /// The TargetAddress for a connection to the address `local`.
    pub(super) fn address(&self, local: SocketAddr) -> String {
        self.state().advertised.clone().unwrap_or_else(|| local.to_string())
    }

    /// Current problems with a target's initiators, each as a sentence with the cause and the next step.
    pub fn warnings(&self, iqn: &str) -> Vec<String> {
        self.state().conflicts.warnings(Instant::now(), iqn)
    }

    /// Replaces the access lists, which are keyed by target name, and ends the sessions that they no longer admit. From
    /// the first call on, a target without a list admits no login.
    pub fn restrict(&self, policies: BTreeMap<String, Policy>) {
        let mut state = self.state();
        for session in state.sessions.values_mut() {
            let SessionInfo { target, initiator, peer, .. } = &session.info;
            if policies.get(target).is_some_and(|policy| !policy.keeps(&mut session.grant, initiator, peer.ip())) {
                session.end(End::Revoked);
            }
        }
        state.policies = Some(policies);
    }

    /// The sessions of all targets.
    pub fn sessions(&self) -> Vec<SessionInfo> {
        let state = self.state();
        state.sessions.values().map(|session| &session.info).filter(|info| !info.target.is_empty()).cloned().collect()
    }

    /// Ends an initiator's sessions at a target, and returns them.
    pub fn disconnect(&self, target: &str, initiator: &str) -> Vec<SessionInfo> {
        let mut state = self.state();
        let named = state.sessions.values_mut().filter(|it| it.info.target == target && it.info.initiator == initiator);
        let ended = named.map(|session| {
            session.end(End::Disconnected);
            session.info.clone()
        });
        ended.collect()
    }

    /// Whether the access list allows a nexus that the other gateway has admitted. That gateway's list may be old.
    /// `grant` is `None` for a new login, and is kept between calls.
    pub(super) fn allows_forwarded(&self, target: &str, initiator: &Initiator, grant: &mut Option<Grant>) -> bool {
        let (state, address) = (self.state(), initiator.peer.ip());
        let Some(policy) = state.policies.as_ref().and_then(|all| all.get(target)) else { return true };
        (grant.is_some() || policy.lists(&initiator.name, address))
            && policy.keeps(grant.get_or_insert_with(|| Grant::of(initiator)), &initiator.name, address)
    }

    /// Registers the session of a finished login. The receiver tells when the session has to end.
    pub(super) fn enter(
        &self,
        login: &Login,
        peer: SocketAddr,
    ) -> Result<(Tsih, oneshot::Receiver<End>), (u16, &'static str)> {
        let (identity, (grant, mutual_chap)) = (login.identity(), login.terms());
        let mut state = self.state();
        if state.sessions.len() >= MAX_ALL_SESSIONS {
            return Err((status::OUT_OF_RESOURCES, "too many sessions"));
        }
        // Under one lock with `restrict`, so that a login that overlaps a revocation is either refused or ended.
        if let Some(target) = &identity.target
            && state.admit(target, &identity.initiator, peer.ip())? != *grant
        {
            return Err((status::UNAVAILABLE, "the access list changed during the login"));
        }
        let info = SessionInfo {
            target: identity.target.clone().unwrap_or_default(),
            initiator: identity.initiator.clone(),
            alias: identity.alias.clone(),
            peer,
            read_only: grant.read_only,
            chap_user: grant.chap.as_ref().map(|chap| chap.initiator.user.clone()),
            mutual_chap,
            since: Instant::now(),
            ending: false,
        };
        let mut following = (1..=u16::MAX).map(|step| state.last_tsih.wrapping_add(step));
        let tsih = following.find(|tsih| *tsih != 0 && !state.sessions.contains_key(tsih)).expect("most are free");
        let (end, ended) = oneshot::channel();
        state.sessions.insert(tsih, Session { info, grant: Grant { chap: None, ..grant.clone() }, end: Some(end) });
        state.last_tsih = tsih;
        Ok((Tsih { registry: self.clone(), tsih }, ended))
    }

    pub(super) fn hand_over(&self, name: &str, login: LoggedIn) -> Result<(), Box<LoggedIn>> {
        let sender = self.state().receiver(name, login.portal_group_tag).cloned();
        match sender {
            Some(sender) => sender.send(login).map_err(|e| Box::new(e.0)),
            None => Err(Box::new(login)),
        }
    }
}

impl Targets for Registry {
    fn has_target(&self, name: &str) -> bool {
        self.state().targets.contains_key(name)
    }

    fn are_known(&self) -> bool {
        self.state().to_come != ToCome::Any
    }

    fn may_come(&self, name: &str) -> bool {
        match &self.state().to_come {
            ToCome::Any => true,
            ToCome::These(names) => names.contains(name),
        }
    }

    fn has_session(&self, tsih: u16) -> bool {
        self.state().sessions.contains_key(&tsih)
    }
}

impl Grant {
    pub(super) fn of(initiator: &Initiator) -> Self {
        Self { read_only: initiator.read_only, ..Self::default() }
    }
}

/// The registry as one connection sees it.
pub(super) struct SeenFrom<'a> {
    pub(super) registry: &'a Registry,
    pub(super) peer: IpAddr,
    /// The address that the initiator connected to.
    pub(super) local: SocketAddr,
}

impl SeenFrom<'_> {
    /// The names that discovery lists for an initiator. They include expected targets, because initiators forget or log
    /// out of unlisted ones. A floating address lists only its own target, because it moves with that one.
    pub(super) fn names(&self, initiator: &str) -> BTreeSet<String> {
        let state = self.registry.state();
        let to_come = match &state.to_come {
            ToCome::Any => None,
            ToCome::These(names) => Some(names),
        };
        let floating = state.routes.iter().find(|(_, route)| route.tag(self.local.ip()) == Some(FLOATING_TAG));
        let is_listed = |name: &&String| {
            floating.is_none_or(|(only, _)| only == *name)
                && state
                    .policies
                    .as_ref()
                    .is_none_or(|all| all.get(*name).is_some_and(|it| it.lists(initiator, self.peer)))
        };
        let names = state.targets.keys().chain(state.fronts.keys()).chain(to_come.into_iter().flatten());
        names.filter(is_listed).cloned().collect()
    }

    /// A target's TargetAddress values: this portal's, and then the other gateway's.
    pub(super) fn addresses(&self, target: &str) -> Vec<String> {
        let tag = self.portal_group(target).unwrap_or(self.registry.portal_group_tag);
        if tag == FLOATING_TAG {
            return vec![format!("{},{tag}", self.local)];
        }
        let mut addresses = vec![format!("{},{tag}", self.registry.address(self.local))];
        if let Some(Route::Here { other, .. }) = self.registry.state().routes.get(target) {
            addresses.extend(other.clone());
        }
        addresses
    }
}

impl Targets for SeenFrom<'_> {
    fn has_target(&self, name: &str) -> bool {
        let tag = self.portal_group(name).unwrap_or_default();
        self.registry.state().receiver(name, tag).is_some()
    }

    fn are_known(&self) -> bool {
        self.registry.are_known()
    }

    fn may_come(&self, name: &str) -> bool {
        self.registry.may_come(name)
    }

    fn portal_group(&self, target: &str) -> Option<u16> {
        self.registry.state().routes.get(target)?.tag(self.local.ip())
    }

    fn redirect(&self, target: &str) -> Option<String> {
        self.registry.state().routes.get(target)?.redirect(self.local).map(str::to_owned)
    }

    fn has_session(&self, tsih: u16) -> bool {
        self.registry.has_session(tsih)
    }

    fn admit(&self, target: &str, initiator: &str) -> Result<Grant, (u16, &'static str)> {
        self.registry.state().admit(target, initiator, self.peer)
    }

    fn credentials(&self, initiator: &str) -> Vec<Chap> {
        let state = self.registry.state();
        let policies = state.policies.iter().flat_map(BTreeMap::values);
        policies.filter_map(|policy| policy.admit(initiator, self.peer).ok()?.chap).collect()
    }
}
