//! The state that portals share with the targets' threads: which targets exist, and which sessions.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use tokio::sync::mpsc;

use super::conflicts::Conflicts;
use super::login::Targets;
use super::server::LoggedIn;
use super::target::Key;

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

#[derive(Default)]
struct State {
    targets: BTreeMap<String, mpsc::UnboundedSender<LoggedIn>>,
    to_come: ToCome,
    sessions: BTreeSet<u16>,
    last_tsih: u16,
    advertised: Option<String>,
    conflicts: Conflicts,
}

/// The available targets and the TSIHs of live sessions. Clones share their state.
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

    /// The names for discovery. They include expected targets, because initiators forget or log out of unlisted ones.
    pub(super) fn names(&self) -> BTreeSet<String> {
        let state = self.state();
        let to_come = match &state.to_come {
            ToCome::Any => None,
            ToCome::These(names) => Some(names),
        };
        state.targets.keys().chain(to_come.into_iter().flatten()).cloned().collect()
    }

    pub(super) fn tsih(&self) -> Option<Tsih> {
        let mut state = self.state();
        if state.sessions.len() >= MAX_ALL_SESSIONS {
            return None;
        }
        loop {
            state.last_tsih = state.last_tsih.wrapping_add(1);
            let tsih = state.last_tsih;
            if tsih != 0 && state.sessions.insert(tsih) {
                drop(state);
                return Some(Tsih { registry: self.clone(), tsih });
            }
        }
    }

    pub(super) fn hand_over(&self, name: &str, login: LoggedIn) -> Result<(), Box<LoggedIn>> {
        let sender = self.state().targets.get(name).cloned();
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
        self.state().sessions.contains(&tsih)
    }
}
