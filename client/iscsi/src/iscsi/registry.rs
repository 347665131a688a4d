//! The state that portals share with the targets' threads: the targets, their routes, and the
//! session table.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use client_export::Termination;
use client_export::known_hosts::{HostPath, Visit};
use client_export::table::{Candidate, Handle, SessionInfo, SessionTable};
use proto_base::id::VolumeId;
use proto_cluster::cluster::{Chap, FLOATING_TAG, Reason};
use tokio::sync::{mpsc, oneshot};

use super::access::{Grant, Policy, refusal};
use super::conflicts::Conflicts;
use super::login::{Identity, Login, Targets};
use super::route::Route;
use super::server::LoggedIn;
use super::target::InitiatorPort;
use crate::forward::Initiator;

/// Targets that may be added soon. Logins to them get "service unavailable" instead of the final
/// "not found".
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PendingTargets {
    /// The set of targets is not known yet.
    Any,
    /// The targets with these lower-case names.
    These(BTreeSet<String>),
}

impl Default for PendingTargets {
    fn default() -> Self {
        Self::These(BTreeSet::new())
    }
}

#[derive(Default)]
struct State {
    targets: BTreeMap<String, mpsc::UnboundedSender<LoggedIn>>,
    /// The targets whose sessions forward their commands. They take precedence, except at a
    /// floating address.
    fronts: BTreeMap<String, mpsc::UnboundedSender<LoggedIn>>,
    routes: BTreeMap<String, Route>,
    pending: PendingTargets,
    advertised: Option<String>,
    nat_addresses: Vec<IpAddr>,
    conflicts: Conflicts,
}

impl State {
    fn receiver(&self, target: &str, tag: u16) -> Option<&mpsc::UnboundedSender<LoggedIn>> {
        let front = if tag == FLOATING_TAG {
            None
        } else {
            self.fronts.get(target)
        };
        front.or(self.targets.get(target))
    }
}

/// The available targets and their sessions. Clones share their state.
#[derive(Clone)]
pub struct Registry {
    state: Arc<Mutex<State>>,
    pub(super) table: SessionTable,
    pub(super) portal_group_tag: u16,
}

/// A target session identifying handle, released on drop.
pub(super) struct Tsih {
    registry: Registry,
    handle: Handle,
}

impl Tsih {
    pub(super) fn get(&self) -> u16 {
        self.handle.get()
    }

    /// Notes the session among the gateway's known hosts.
    pub(super) fn visit(&self, identity: &Identity, peer: SocketAddr, volume: VolumeId) -> Visit {
        self.registry
            .table
            .known_hosts()
            .enter(host_path(identity, peer), volume)
    }

    /// Records that this session's login, from `new`, has ended a responsive session from `old`.
    pub(super) fn evicted(&self, target: &str, port: &InitiatorPort, old: IpAddr, new: IpAddr) {
        let warning =
            self.registry
                .state()
                .conflicts
                .evicted(Instant::now(), target, port, old, new);
        if let Some(warning) = warning {
            tracing::warn!(%target, "{warning}");
        }
    }
}

impl Registry {
    /// An empty registry for portals of this group; use
    /// [`PORTAL_GROUP_TAG`](super::PORTAL_GROUP_TAG).
    pub fn new(portal_group_tag: u16) -> Self {
        Self::with_table(portal_group_tag, SessionTable::default())
    }

    fn state(&self) -> MutexGuard<'_, State> {
        // Nothing panics under this lock, and the maps would be consistent even then.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds a target, replacing any of the same name. Logged-in connections go to `sender`, and the
    /// receiving thread passes each to [`Target::serve`](super::target::Target::serve). The session
    /// table's size bounds the queue.
    pub fn add(&self, iqn: &str, sender: mpsc::UnboundedSender<LoggedIn>) {
        self.state().targets.insert(iqn.to_lowercase(), sender);
    }

    /// Stops logins to the target registered with `sender`. A newer target of the same name is
    /// kept. Existing sessions continue; see [`Target::close`](super::target::Target::close).
    pub fn remove(&self, iqn: &str, sender: &mpsc::UnboundedSender<LoggedIn>) {
        let mut state = self.state();
        let iqn = iqn.to_lowercase();
        if state
            .targets
            .get(&iqn)
            .is_some_and(|known| known.same_channel(sender))
        {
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
    pub fn expect(&self, pending: PendingTargets) {
        self.state().pending = pending;
    }

    /// Makes SendTargets give `portal` (`host:port`) instead of the local address, for a portal
    /// behind NAT.
    pub fn advertise(&self, portal: String) {
        self.state().advertised = Some(portal);
    }

    /// The TargetAddress for a connection to the address `local`.
    pub(super) fn address(&self, local: SocketAddr) -> String {
        self.state()
            .advertised
            .clone()
            .unwrap_or_else(|| local.to_string())
    }

    /// Current problems with a target's initiators, each as a sentence with the cause and the next
    /// step.
    pub fn warnings(&self, iqn: &str) -> Vec<String> {
        self.warning_reasons(iqn)
            .into_iter()
            .map(String::from)
            .collect()
    }

    /// Replaces the access lists, which are keyed by target name, and ends the sessions that they
    /// no longer admit. From the first call on, a target without a list admits no login.
    pub fn restrict(&self, policies: BTreeMap<String, Policy>) {
        self.table.restrict(policies);
    }

    /// The sessions of all targets.
    pub fn sessions(&self) -> Vec<SessionInfo> {
        self.table.sessions()
    }

    /// Ends an initiator's sessions at a target, and returns them.
    pub fn disconnect(&self, target: &str, initiator: &str) -> Vec<SessionInfo> {
        self.table.disconnect(target, initiator)
    }

    /// Whether the access list allows a nexus that the other gateway has admitted. That gateway's
    /// list may be old. `grant` is `None` for a new login, and is kept between calls.
    pub(super) fn allows_forwarded(
        &self,
        target: &str,
        initiator: &Initiator,
        grant: &mut Option<Grant>,
    ) -> bool {
        let name = &initiator.name;
        let address = initiator.peer.ip();
        (grant.is_some() || self.table.accepts_forwarded(target, name, address))
            && self.table.keeps(
                target,
                name,
                address,
                grant.get_or_insert_with(|| forwarded_grant(initiator)),
            )
    }

    /// Registers the session of a finished login. The receiver tells when the session has to end.
    pub(super) fn enter(
        &self,
        login: &Login,
        peer: SocketAddr,
    ) -> Result<(Tsih, oneshot::Receiver<Termination>), (u16, &'static str)> {
        let identity = login.identity();
        let grant = login.grant();
        let is_mutual = login.is_mutual();
        let candidate = Candidate {
            target: identity.target.as_deref(),
            initiator: &identity.initiator,
            alias: &identity.alias,
            peer,
            grant,
            is_mutual,
        };
        let (handle, ended) = self.table.enter(&candidate).map_err(refusal)?;
        Ok((
            Tsih {
                registry: self.clone(),
                handle,
            },
            ended,
        ))
    }

    pub(super) fn hand_over(&self, name: &str, login: LoggedIn) -> Result<(), Box<LoggedIn>> {
        let sender = self.state().receiver(name, login.portal_group_tag).cloned();
        match sender {
            Some(sender) => sender.send(login).map_err(|e| Box::new(e.0)),
            None => Err(Box::new(login)),
        }
    }
}

#[doc(hidden)]
impl Registry {
    /// Like [`Self::new`], with a session table that other front ends share.
    pub fn with_table(portal_group_tag: u16, table: SessionTable) -> Self {
        Registry {
            state: Arc::default(),
            table,
            portal_group_tag,
        }
    }

    /// Sets the local addresses to which a cloud translates floating addresses. A login at any of
    /// them belongs to the floating portal group, if its target has one.
    pub fn set_nat_addresses(&self, addresses: Vec<IpAddr>) {
        self.state().nat_addresses = addresses;
    }

    /// Like [`Self::warnings`], with their codes.
    pub fn warning_reasons(&self, iqn: &str) -> Vec<Reason> {
        self.state().conflicts.warnings(Instant::now(), iqn)
    }
}

impl Targets for Registry {
    fn has_target(&self, name: &str) -> bool {
        self.state().targets.contains_key(name)
    }

    fn are_known(&self) -> bool {
        !self.table.freshness().is_stale() && self.state().pending != PendingTargets::Any
    }

    fn may_come(&self, name: &str) -> bool {
        let is_stale = self.table.freshness().is_stale();
        match &self.state().pending {
            PendingTargets::Any => true,
            PendingTargets::These(names) => is_stale || names.contains(name),
        }
    }

    fn has_session(&self, tsih: u16) -> bool {
        self.table.contains(tsih)
    }
}

/// The path of a normal session.
pub(super) fn host_path(
    Identity {
        initiator,
        isid,
        target,
        ..
    }: &Identity,
    peer: SocketAddr,
) -> HostPath {
    let target = target.clone().unwrap_or_default();
    HostPath {
        target,
        initiator: initiator.clone(),
        isid: *isid,
        address: peer.ip(),
        portal: None,
    }
}

/// The terms on which the other gateway has admitted an initiator.
pub(super) fn forwarded_grant(initiator: &Initiator) -> Grant {
    Grant {
        read_only: initiator.read_only,
        ..Grant::default()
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
    /// The names that discovery lists for an initiator. They include expected targets, because
    /// initiators forget or log out of unlisted ones. A floating address lists only its own target,
    /// because it moves with that one. A NAT address lists every target that it may stand for.
    pub(super) fn names(&self, initiator: &str) -> BTreeSet<String> {
        let state = self.registry.state();
        let pending = match &state.pending {
            PendingTargets::Any => None,
            PendingTargets::These(names) => Some(names),
        };
        let is_floating = |route: &Route| {
            route
                .floating_at(self.local.ip(), &state.nat_addresses)
                .is_some()
        };
        let lists_all = !state.routes.values().any(is_floating);
        let is_listed = |name: &&String| {
            (lists_all || state.routes.get(*name).is_some_and(is_floating))
                && self.registry.table.lists(name, initiator, self.peer)
        };
        let names = state
            .targets
            .keys()
            .chain(state.fronts.keys())
            .chain(pending.into_iter().flatten());
        names.filter(is_listed).cloned().collect()
    }

    /// A target's floating address, if this connection came through it.
    fn floating_address(&self, target: &str) -> Option<IpAddr> {
        let state = self.registry.state();
        state
            .routes
            .get(target)?
            .floating_at(self.local.ip(), &state.nat_addresses)
    }

    /// A target's TargetAddress values: this portal's, and then the other gateway's.
    pub(super) fn addresses(&self, target: &str) -> Vec<String> {
        let tag = self
            .portal_group(target)
            .unwrap_or(self.registry.portal_group_tag);
        if let Some(floating) = self.floating_address(target) {
            return vec![format!(
                "{},{tag}",
                SocketAddr::new(floating, self.local.port())
            )];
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
        let state = self.registry.state();
        state
            .routes
            .get(target)?
            .tag(self.local.ip(), &state.nat_addresses)
    }

    fn redirect(&self, target: &str) -> Option<String> {
        self.registry
            .state()
            .routes
            .get(target)?
            .redirect(self.local)
            .map(str::to_owned)
    }

    fn has_session(&self, tsih: u16) -> bool {
        self.registry.has_session(tsih)
    }

    fn admit(&self, target: &str, initiator: &str) -> Result<Grant, (u16, &'static str)> {
        self.registry
            .table
            .admit(target, initiator, self.peer)
            .map_err(refusal)
    }

    fn credentials(&self, initiator: &str) -> Vec<Chap> {
        self.registry.table.credentials(initiator, self.peer)
    }
}
