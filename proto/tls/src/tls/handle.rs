//! One process identity: its credentials, its mode and its knowledge of the membership.

use std::fmt;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use proto_cluster::cluster::{CaRotation, ClusterView, Principal, TlsMode};
use rustls::{ClientConfig, ServerConfig};
use tokio::sync::watch;

use super::admission::Roster;
use super::credentials::Credentials;
use super::{
    CredentialDir, CredentialError, Denied, Expect, Hash, Identity, LIFETIME_MS, Peer,
    RENEW_AFTER_MS, sha256, unix_ms, verifier,
};

/// How often the certificate of an idle connection is checked for expiry.
const EXPIRY_CHECK: Duration = Duration::from_secs(3600);
/// Interval between checks of a member that the roster does not list yet. A newer revision may show
/// that it was removed.
const UNLISTED_CHECK: Duration = Duration::from_millis(200);

type Result<T, E = CredentialError> = std::result::Result<T, E>;

/// A cheap handle to one identity. The default is plaintext.
///
/// The mode and the certificate change while the process runs, so ask the handle again for each
/// connection.
#[derive(Clone, Default)]
pub struct Tls(Arc<Inner>);

#[derive(Default)]
struct Inner {
    dir: Option<CredentialDir>,
    state: watch::Sender<State>,
    writing: Mutex<()>,
}

#[derive(Clone, Default)]
struct State {
    mode: TlsMode,
    credentials: Option<Arc<Credentials>>,
    /// Used for dialling if there are no credentials.
    anonymous: Option<Arc<ClientConfig>>,
    roster: Roster,
}

impl State {
    /// Whether the trusted CAs differ from those of the newest known rotation.
    fn trust_is_outdated(&self) -> bool {
        let rotation = &self.roster.rotation;
        self.credentials.as_ref().is_some_and(|own| {
            let (oldest, newest) = own.trusted;
            let lacks_successor = newest < rotation.generation
                || (oldest < rotation.generation && !own.has_endorsement);
            (rotation.is_running() && lacks_successor)
                || oldest < rotation.oldest_generation.min(own.identity.generation)
        })
    }

    fn is_behind_rotation(&self) -> bool {
        let rotation = &self.roster.rotation;
        self.trust_is_outdated()
            || self.credentials.as_ref().is_some_and(|own| {
                own.identity.generation < rotation.generation
                    || rotation.pending.contains(&own.identity.principal)
            })
    }
}

impl Tls {
    /// Whether both are clones of one handle, and so have the same identity.
    #[doc(hidden)]
    pub fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    fn new(dir: Option<CredentialDir>, state: State) -> Self {
        Self(Arc::new(Inner {
            dir,
            state: watch::Sender::new(state),
            writing: Mutex::default(),
        }))
    }

    /// The identity in `dir`, with TLS required.
    ///
    /// # Errors
    /// If the directory is incomplete or unreadable.
    pub fn open(dir: impl AsRef<Path>) -> Result<Self> {
        let dir = CredentialDir::new(dir.as_ref());
        let credentials = Some(Arc::new(dir.load()?.ok_or_else(|| dir.incomplete())?));
        Ok(Self::new(
            Some(dir),
            State {
                mode: TlsMode::Required,
                credentials,
                ..State::default()
            },
        ))
    }

    /// Opens the directory that a configuration's `tls` key names. Without the key, this opens
    /// `default` in the mode in which `enable-tls` left it, or in plaintext if that has not run.
    ///
    /// # Errors
    /// As [`Self::open`].
    pub fn configured(key: Option<&Path>, default: &Path) -> Result<Self> {
        if let Some(dir) = key {
            return Self::open(dir);
        }
        let dir = CredentialDir::new(default);
        let state = match (dir.load()?, dir.mode()?) {
            (Some(credentials), mode) => State {
                mode: mode.unwrap_or(TlsMode::Required),
                credentials: Some(Arc::new(credentials)),
                ..State::default()
            },
            (None, None | Some(TlsMode::Accept)) => State::default(),
            (None, Some(_)) => return Err(dir.incomplete()),
        };
        Ok(Self::new(Some(dir), state))
    }

    /// [`Self::configured`] for the configuration file `file`. A relative `key` starts at the
    /// file's directory, and the default is the file's path with the extension `tls`.
    ///
    /// # Errors
    /// As [`Self::open`].
    pub fn beside(file: &Path, key: Option<&Path>) -> Result<Self> {
        let key = key.map(|key| file.parent().unwrap_or(file).join(key));
        Self::configured(key.as_deref(), &file.with_extension("tls"))
    }

    /// A client without a certificate, which trusts only the CA with this hash.
    pub fn anonymous(ca: Hash) -> Self {
        let anonymous =
            Some(verifier::client_config(vec![ca], None).expect("the provider supports TLS 1.3"));
        Self::new(
            None,
            State {
                mode: TlsMode::Required,
                anonymous,
                ..State::default()
            },
        )
    }

    /// A detached copy that requires TLS, whatever this handle's mode is.
    #[must_use]
    pub fn insisting(&self) -> Self {
        Self::new(
            None,
            State {
                mode: TlsMode::Required,
                ..self.state().clone()
            },
        )
    }

    fn state(&self) -> watch::Ref<'_, State> {
        self.0.state.borrow()
    }

    pub fn mode(&self) -> TlsMode {
        self.state().mode
    }

    pub fn dir(&self) -> Option<&CredentialDir> {
        self.0.dir.as_ref()
    }

    pub fn identity(&self) -> Option<Identity> {
        self.state()
            .credentials
            .as_ref()
            .map(|credentials| credentials.identity.clone())
    }

    /// Whether `dir` still has the certificates that are in use. Blocks.
    pub(super) fn is_stored_in(&self, dir: &CredentialDir) -> bool {
        let credentials = self.state().credentials.clone();
        credentials.is_some_and(|known| dir.holds(&known).unwrap_or(false))
    }

    pub fn principal(&self) -> Option<Principal> {
        self.identity().map(|identity| identity.principal)
    }

    /// SHA-256 of the CA's certificate.
    pub fn ca_hash(&self) -> Option<Hash> {
        self.state()
            .credentials
            .as_ref()
            .map(|credentials| sha256(&credentials.ca))
    }

    /// The configuration for a new outgoing connection; `None` means plaintext. After the
    /// handshake, the caller must call [`Self::check_server`].
    pub fn client_config(&self) -> Option<Arc<ClientConfig>> {
        let state = self.state();
        let config = state
            .credentials
            .as_ref()
            .map(|credentials| &credentials.client)
            .or(state.anonymous.as_ref());
        if state.mode >= TlsMode::Dial {
            config.cloned()
        } else {
            None
        }
    }

    /// The configuration for an incoming handshake; `None` in mode [`TlsMode::Off`]. After the
    /// handshake, the caller must call [`Self::admit`].
    pub fn server_config(&self) -> Option<Arc<ServerConfig>> {
        self.state()
            .credentials
            .as_ref()
            .map(|credentials| credentials.server.clone())
    }

    /// Learns the membership from a view of this identity's cluster. Older views are ignored.
    pub fn observe(&self, view: &ClusterView) {
        self.0.state.send_if_modified(|state| {
            let is_ours = state
                .credentials
                .as_ref()
                .is_none_or(|own| own.identity.cluster == view.id);
            // A notification wakes every connection of the process.
            is_ours
                && view.revision > state.roster.revision
                && state.roster.advance(Roster::of(view))
        });
    }

    /// Checks that a peer may be served at all. Its role is a separate question.
    ///
    /// # Errors
    /// For plaintext where TLS is required, a missing or expired certificate, and a removed
    /// identity.
    pub fn admit(&self, peer: &Peer) -> Result<(), Denied> {
        let state = self.state();
        state.roster.admit(state.mode, peer, unix_ms())
    }

    /// Checks the server that a new connection has reached.
    ///
    /// # Errors
    /// As [`Self::admit`], and if the server is not the expected one.
    pub fn check_server(&self, peer: &Peer, expected: &Expect) -> Result<(), Denied> {
        self.admit(peer)?;
        match peer.principal().filter(|found| !expected.is_met_by(found)) {
            Some(found) => Err(Denied::WrongServer {
                expected: expected.clone(),
                found: found.clone(),
            }),
            None => Ok(()),
        }
    }

    /// Completes when [`Self::admit`] refuses `peer`. Cancellation safe.
    pub async fn dismissed(&self, peer: &Peer) -> Denied {
        let mut changes = self.0.state.subscribe();
        loop {
            if let Err(denied) = self.admit(peer) {
                return denied;
            }
            let is_unlisted =
                matches!(peer, Peer::Known(identity) if self.state().roster.is_unlisted(identity));
            let _ = tokio::time::timeout(
                if is_unlisted {
                    UNLISTED_CHECK
                } else {
                    EXPIRY_CHECK
                },
                changes.changed(),
            )
            .await;
        }
    }

    /// Completes once the mode is at least `mode`.
    pub async fn reached(&self, mode: TlsMode) {
        let _ = self
            .0
            .state
            .subscribe()
            .wait_for(|state| state.mode >= mode)
            .await;
    }

    /// Whether the certificate is old enough to be renewed.
    pub fn is_due_for_renewal(&self) -> bool {
        self.identity()
            .is_some_and(|own| own.expires_unix_ms < unix_ms() + LIFETIME_MS - RENEW_AFTER_MS)
    }

    /// Completes once [`Self::is_behind_rotation`] holds.
    pub(super) async fn behind_rotation(&self) {
        let _ = self
            .0
            .state
            .subscribe()
            .wait_for(|state| self.dir().is_some() && state.is_behind_rotation())
            .await;
    }

    /// The newest known rotation.
    pub(super) fn rotation(&self) -> CaRotation {
        self.state().roster.rotation.clone()
    }

    /// Stores the CAs that the newest known rotation accepts, and reads the directory again. It
    /// blocks.
    pub(super) fn follow_rotation(&self) -> Result<()> {
        let is_outdated = self.state().trust_is_outdated();
        if is_outdated {
            let (dir, _lock) = self.lock_dir()?;
            dir.follow(&self.rotation())?;
        }
        self.reload()
    }

    /// Reads the directory again, which another process may have moved to a new CA. It blocks.
    pub(super) fn reload(&self) -> Result<()> {
        let (dir, _lock) = self.lock_dir()?;
        let new = dir.load()?.ok_or_else(|| dir.incomplete())?;
        self.0.state.send_if_modified(|state| {
            let is_news = state.credentials.as_ref().is_some_and(|old| {
                old.identity.principal == new.identity.principal
                    && old.identity.cluster == new.identity.cluster
                    && (&old.identity, old.trusted, old.has_endorsement)
                        != (&new.identity, new.trusted, new.has_endorsement)
            });
            if is_news {
                state.credentials = Some(Arc::new(new));
            }
            is_news
        });
        Ok(())
    }

    /// Gives exclusive use of the directory within this process. The methods below take the lock
    /// themselves.
    ///
    /// # Errors
    /// If this handle has no directory.
    pub fn lock_dir(&self) -> Result<(&CredentialDir, MutexGuard<'_, ()>)> {
        let why =
            "this process has no credential directory; set `tls` in its configuration".to_owned();
        let dir = self.dir().ok_or(CredentialError {
            path: "tls".into(),
            why,
        })?;
        Ok((
            dir,
            self.0
                .writing
                .lock()
                .unwrap_or_else(PoisonError::into_inner),
        ))
    }

    /// Stores a first or a renewed certificate, and uses it for new connections. The mode becomes
    /// at least [`TlsMode::Accept`].
    ///
    /// # Errors
    /// See [`CredentialDir::install`].
    pub fn install(&self, ca: &[u8], certificate: &[u8]) -> Result<()> {
        let (dir, _lock) = self.lock_dir()?;
        let mode = self.mode().max(TlsMode::Accept);
        dir.install_in_mode(ca, certificate, Some(mode))?;
        let credentials = Some(Arc::new(dir.load()?.ok_or_else(|| dir.incomplete())?));
        self.0
            .state
            .send_modify(|state| (state.mode, state.credentials) = (mode, credentials));
        Ok(())
    }

    /// Raises the mode durably. A lower mode than the current one changes nothing.
    ///
    /// # Errors
    /// If there is no certificate yet, or the directory cannot be written.
    pub fn raise_mode(&self, mode: TlsMode) -> Result<()> {
        let (dir, _lock) = self.lock_dir()?;
        self.identity().ok_or_else(|| dir.incomplete())?;
        if mode > self.mode() {
            dir.write_mode(mode)?;
            self.0.state.send_modify(|state| state.mode = mode);
        }
        Ok(())
    }
}

#[doc(hidden)]
impl Tls {
    /// Whether a rotation of the CA needs something from this identity. [`Self::renew_if_due`] does
    /// it.
    pub fn is_behind_rotation(&self) -> bool {
        self.dir().is_some() && self.state().is_behind_rotation()
    }

    /// The generation of the newest trusted CA.
    pub fn newest_generation(&self) -> u32 {
        self.state()
            .credentials
            .as_ref()
            .map_or(0, |own| own.trusted.1)
    }

    /// Completes once a CA after `generation` is trusted.
    pub async fn trusts_newer_than(&self, generation: u32) {
        let is_newer = |state: &State| {
            state
                .credentials
                .as_ref()
                .is_some_and(|own| own.trusted.1 > generation)
        };
        let _ = self.0.state.subscribe().wait_for(is_newer).await;
    }
}

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tls")
            .field("mode", &self.mode())
            .field("principal", &self.principal())
            .finish()
    }
}
