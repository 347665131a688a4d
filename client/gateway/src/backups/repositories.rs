//! The repositories that this gateway can open. Each has one private file in the state directory,
//! with its key and its credentials. They arrive through the local socket, never from the cluster
//! (B7).
//!
//! The settings for a new location wait in a second file until raft has recorded the move. A move
//! that is refused or interrupted before that leaves the old location in use.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use client_backup::{Access, CopyRefused, Error, Key, Location, MoveCheck, Repository};
use client_control::control::ViewReceiver;
use client_engine::crypt::forbid_core_dumps;
use proto_base::supervisor::Supervisor;
use proto_cluster::check::check_name;
use proto_cluster::cluster::{Reason, ReasonCode, Refused};
use serde::{Deserialize, Serialize};
use tokio::task::spawn_blocking;
use zeroize::{Zeroize, Zeroizing};

use super::{BackupHost, decide};

/// How long a store may take to answer when a repository is added. The local socket's timeout is
/// longer.
const ADD_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a repository's old location may take to open.
const OLD_LOCATION_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the comparison of two locations may take. It lists every object of both.
pub(crate) const COMPARE_TIMEOUT: Duration = Duration::from_secs(3600);

/// In a storage pod, the directories that outlive the container, in the form of `PATH`.
const HOST_DIRECTORIES: &str = "MD99_HOST_DIRECTORIES";

/// What a gateway expects at the location of a repository that it is given.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum RepositoryIntent {
    /// The repository, unless it is new to the cluster.
    #[default]
    Add,
    /// Possibly nothing, although the cluster has used the repository.
    Recreate,
    /// A whole copy of the repository that the cluster knows at another location or endpoint. A
    /// gateway of md99 0.6.0 would not compare the locks, and refuses this name.
    #[serde(rename = "ComparedMove", alias = "Move")]
    Move,
    /// Any copy of that repository, unless it is seen to lack a lock.
    ForcedMove,
}

impl RepositoryIntent {
    pub fn is_move(self) -> bool {
        matches!(self, Self::Move | Self::ForcedMove)
    }
}

/// Everything that opens a repository, including its secrets.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepositorySettings {
    location: String,
    access: Access,
    /// In hexadecimal.
    key: Option<String>,
}

impl RepositorySettings {
    /// `access` must be [resolved](Access::resolve), because the gateway has another environment.
    pub fn new(location: &Location, access: Access, key: Option<&[u8]>) -> Self {
        Self {
            location: location.to_string(),
            access,
            key: key.map(hex::encode),
        }
    }

    /// What the gateway with the state directory `dir` keeps for the repository of this name at
    /// this location. Only root and the gateway's user may read that. Blocks.
    pub fn stored(dir: &Path, name: &str, location: &str) -> Option<Self> {
        let path = settings_path(dir, name)?;
        forbid_core_dumps();
        [moved_path(&path), path].iter().find_map(|path| {
            let bytes = Zeroizing::new(proto_base::file::read(path).ok()?);
            let settings: Self = serde_json::from_slice(&bytes).ok()?;
            (settings.location == location).then_some(settings)
        })
    }

    pub fn access(&self) -> &Access {
        &self.access
    }

    /// The location and the key.
    pub fn parse(&self) -> Result<(Location, Option<Key>), Error> {
        let decode = |text: &String| {
            let bytes = hex::decode(text)
                .map_err(|_| Error::Invalid("the repository's key is invalid".into()))?;
            Key::new(&Zeroizing::new(bytes))
        };
        Ok((
            self.location.parse()?,
            self.key.as_ref().map(decode).transpose()?,
        ))
    }
}

impl Drop for RepositorySettings {
    fn drop(&mut self) {
        self.key.zeroize();
    }
}

/// Opens repositories by name. Their connections run on the runtime that made them, so each runtime
/// has its own instance.
pub(super) struct Repositories {
    gateway: String,
    dir: Option<PathBuf>,
    views: Arc<OnceLock<ViewReceiver>>,
    /// A handle caches the markers, so it is kept for as long as its settings stay.
    open: Mutex<BTreeMap<String, (RepositorySettings, Repository)>>,
}

impl Repositories {
    pub(super) fn new(
        gateway: String,
        dir: Option<PathBuf>,
        views: Arc<OnceLock<ViewReceiver>>,
    ) -> Self {
        Self {
            gateway,
            dir,
            views,
            open: Mutex::default(),
        }
    }

    /// An instance for another runtime.
    pub(super) fn unopened(&self) -> Self {
        Self::new(self.gateway.clone(), self.dir.clone(), self.views.clone())
    }

    fn handles(&self) -> MutexGuard<'_, BTreeMap<String, (RepositorySettings, Repository)>> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn path(&self, name: &str) -> Option<PathBuf> {
        settings_path(self.dir.as_ref()?, name)
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.path(name).is_some_and(|path| path.exists())
    }

    async fn settings(&self, name: &str) -> Result<RepositorySettings, Error> {
        let lacking = |why: String| {
            let gateway = &self.gateway;
            Error::Invalid(format!(
                "{gateway} lacks repository {name}{why}; run `cluster add-repository` on its host"
            ))
        };
        let path = self
            .path(name)
            .filter(|path| path.exists())
            .ok_or_else(|| lacking(String::new()))?;
        forbid_core_dumps();
        let view = self.views.get().map(|views| views.borrow());
        let location = view.and_then(|view| {
            let known = view.backups.repositories.get(name)?;
            Some(known.location.clone())
        });
        let wanted = location.clone();
        let bytes = spawn_blocking(move || read_settings(&path, wanted.as_deref()))
            .await
            .map_err(Error::transient)?;
        let bytes = Zeroizing::new(
            bytes.map_err(|error| lacking(format!(" (cannot read its file: {error})")))?,
        );
        // The parser's own error could quote a secret.
        let settings: RepositorySettings =
            serde_json::from_slice(&bytes).map_err(|_| lacking(" (its file is damaged)".into()))?;
        // The name may have been removed and reused while this gateway was down.
        if location.is_some_and(|location| location != settings.location) {
            // This gateway's view may be behind the cluster's.
            return Err(Error::transient(lacking(format!(
                " (it has a repository of that name at {})",
                settings.location
            ))));
        }
        Ok(settings)
    }

    /// Checks that the repository exists and that the key fits, with one request.
    pub(super) async fn open(&self, name: &str) -> Result<Repository, Error> {
        let settings = self.settings(name).await?;
        let known = self
            .handles()
            .get(name)
            .filter(|(known, _)| *known == settings)
            .map(|(_, it)| it.clone());
        if let Some(repository) = known {
            match repository.check_config().await {
                Ok(()) => return Ok(repository),
                Err(error) if error.is_transient() => return Err(error),
                // Opening it again names the cause.
                Err(_) => drop(self.handles().remove(name)),
            }
        }
        let (location, key) = settings.parse()?;
        let opened = Repository::open(&location, &settings.access, key.as_ref()).await;
        let repository = opened.map_err(|error| of_known(name, error))?;
        self.handles()
            .insert(name.to_owned(), (settings, repository.clone()));
        Ok(repository)
    }

    /// Removes the secrets of a repository that the cluster has removed.
    pub(super) fn forget(&self, name: &str) {
        self.handles().remove(name);
        let Some(path) = self.path(name) else { return };
        for path in [moved_path(&path), path] {
            if let Err(error) = remove_if_present(&path) {
                tracing::warn!(repository = name, %error, "cannot remove the key and the credentials");
            }
        }
    }
}

fn settings_path(dir: &Path, name: &str) -> Option<PathBuf> {
    check_name("repository name", name).ok()?;
    Some(dir.join(format!("repository-{name}.json")))
}

/// Where the settings wait that replace those in `path` once the cluster has moved.
fn moved_path(path: &Path) -> PathBuf {
    path.with_extension("moved")
}

fn remove_if_present(path: &Path) -> io::Result<()> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

/// Reads a repository's file. It first completes a move to `location`, which is where the cluster
/// has the repository. Blocks.
fn read_settings(path: &Path, location: Option<&str>) -> io::Result<Vec<u8>> {
    let moved = moved_path(path);
    if let Ok(bytes) = proto_base::file::read(&moved).map(Zeroizing::new)
        && let Ok(settings) = serde_json::from_slice::<RepositorySettings>(&bytes)
        && Some(settings.location.as_str()) == location
    {
        match std::fs::rename(&moved, path) {
            // Another thread has renamed it.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            renamed => renamed?,
        }
    }
    proto_base::file::read(path)
}

/// Stores a repository's settings. They wait for the move if the `current` ones are for another
/// location. Blocks.
fn write_settings(
    path: &Path,
    settings: &RepositorySettings,
    current: Option<&RepositorySettings>,
) -> io::Result<()> {
    let text = Zeroizing::new(serde_json::to_vec(settings).expect("plain values"));
    if current.is_some_and(|current| current.location != settings.location) {
        return proto_base::file::replace(&moved_path(path), &text, 0o600);
    }
    remove_if_present(&moved_path(path))?;
    proto_base::file::replace(path, &text, 0o600)
}

/// The error of opening a repository that the cluster has used at this location.
fn of_known(name: &str, error: Error) -> Error {
    match error {
        Error::NoRepository(location) => Error::Vanished {
            name: name.to_owned(),
            location,
        },
        other => other,
    }
}

/// Why a gateway has not added a repository.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AddError {
    // Try again later.
    #[error("the gateway has not reached the cluster yet")]
    Starting,
    #[error("{0} does not answer")]
    Timeout(Location),

    // Correct the request.
    #[error("the repository's name is invalid")]
    InvalidName,
    #[error("{0}")]
    Refused(Refused),
    #[error("the repository has another key than before")]
    OtherKey,
    #[error("{0} is inside the pod's container, so its backups would be lost with the pod")]
    InContainer(Location),
    #[error(transparent)]
    Repository(#[from] Error),
    #[error(transparent)]
    Copy(#[from] CopyRefused),

    // Correct the host.
    #[error("{cause}")]
    NotWritable { cause: String, location: Location },
    #[error("{0} holds no repository")]
    NotCopied(Location),
    #[error("{0} holds no repository on this host")]
    NotMounted(Location),
    #[error("cannot write {}: {error}", path.display())]
    Settings { path: PathBuf, error: io::Error },
}

impl AddError {
    fn of_opening(error: Error, location: Location) -> Self {
        match (error, &location) {
            (Error::Denied(cause) | Error::Unavailable(cause), Location::Directory(_)) => {
                Self::NotWritable { cause, location }
            }
            (Error::Vanished { .. }, Location::Directory(_)) => Self::NotMounted(location),
            (Error::NoRepository(_), _) => Self::NotCopied(location),
            (error, _) => Self::Repository(error),
        }
    }
}

impl From<AddError> for Reason {
    fn from(error: AddError) -> Self {
        const USE_S3: &str = "use an S3 repository, which every storage pod can reach";
        let reason = Self::new(ReasonCode::Other, error.to_string());
        match error {
            AddError::Timeout(_) => reason.with_next("check the endpoint and the network"),
            AddError::OtherKey => reason.with_next("remove it, and add it again"),
            AddError::InContainer(_) => reason.with_next(USE_S3),
            AddError::NotWritable { .. } if Supervisor::current() != Supervisor::Systemd => {
                reason.with_next(USE_S3)
            }
            AddError::NotWritable { location, .. } => reason.with_next(format!(
                "let the gateway's user write to {location}; the packaged unit also needs \
                 `ReadWritePaths={location}` (`systemctl edit md99-gateway`)"
            )),
            AddError::NotMounted(_) => reason.with_next(
                "mount the shared directory here; if its contents are lost, add --recreate",
            ),
            AddError::NotCopied(_) => {
                reason.with_next("check the location, or copy the repository there first")
            }
            AddError::Copy(refusal) => reason.with_next(after_refused_copy(&refusal)),
            AddError::Settings { .. } => Self {
                code: ReasonCode::StateUnwritable,
                ..reason
            },
            AddError::Starting
            | AddError::InvalidName
            | AddError::Refused(_)
            | AddError::Repository(_) => reason,
        }
    }
}

fn after_refused_copy(refusal: &CopyRefused) -> &'static str {
    match refusal {
        CopyRefused::OldUnreadable(_) | CopyRefused::TimedOut => {
            "repair the store, and repeat this; if the old one is gone for good, `cluster move-repository --force` \
             moves without comparing backups, packs, locks and holds"
        }
        CopyRefused::OldEmpty => {
            "mount the old location, and repeat this; if you have moved its files or lost them, use \
             `cluster move-repository --force`"
        }
        CopyRefused::CopyUnreadable(_) => "repair the store, and repeat this",
        CopyRefused::Lacks(_) | CopyRefused::Differs(_) | CopyRefused::Deleted(_) => {
            "copy the repository again while no job uses it; if the original is lost or damaged, \
             `cluster move-repository --force` gives up whatever the copy lacks"
        }
        CopyRefused::LosesLock(_) => "copy the repository again",
        CopyRefused::Unrelated => "check the location, or add it under another name",
    }
}

/// Creates, opens or compares a repository, and then stores its settings. Returns the id of its key.
pub(crate) async fn add_repository(
    host: &BackupHost,
    name: &str,
    settings: &RepositorySettings,
    intent: RepositoryIntent,
) -> Result<Option<String>, AddError> {
    forbid_core_dumps();
    let path = host.repositories.path(name).ok_or(AddError::InvalidName)?;
    let view = host.views.get().ok_or(AddError::Starting)?.borrow();
    let allowed = if intent.is_move() {
        view.backups.check_move(name, &settings.location)
    } else {
        view.backups.check_repository(name, &settings.location)
    };
    allowed.map_err(AddError::Refused)?;
    let (location, key) = settings.parse()?;
    if let Location::Directory(dir) = location.clone()
        && spawn_blocking(move || is_in_container(&dir))
            .await
            .map_err(Error::transient)?
    {
        return Err(AddError::InContainer(location));
    }
    let known = view.backups.repositories.get(name);
    let has_other_key =
        known.is_some_and(|known| known.key_id != Repository::id_of_key(key.as_ref()));
    if has_other_key && intent == RepositoryIntent::Recreate {
        return Err(AddError::OtherKey);
    }
    let opening = async {
        let open = Repository::open(&location, &settings.access, key.as_ref());
        match intent {
            RepositoryIntent::Move | RepositoryIntent::ForcedMove => open.await,
            // A second host must see the first one's repository, and not an empty directory of the
            // same name.
            RepositoryIntent::Add if known.is_some() => {
                open.await.map_err(|error| of_known(name, error))
            }
            _ => Repository::create(&location, &settings.access, key.as_ref()).await,
        }
    };
    let opened = tokio::time::timeout(ADD_TIMEOUT, opening)
        .await
        .map_err(|_| AddError::Timeout(location.clone()))?;
    let repository = opened.map_err(|error| AddError::of_opening(error, location))?;
    if has_other_key {
        return Err(AddError::OtherKey);
    }
    let current = host.repositories.settings(name).await.ok();
    // Another endpoint may be another store, although the location is the same.
    let changes_endpoint = intent == RepositoryIntent::Add
        && known.is_some_and(|known| known.gateways.contains(&host.gateway))
        && current
            .as_ref()
            .is_some_and(|current| !current.access.has_endpoint_of(&settings.access));
    if intent.is_move() || changes_endpoint {
        let check = MoveCheck {
            cluster: view.id,
            known: decide::known_backups(&view, name),
            force: intent == RepositoryIntent::ForcedMove,
            old_timeout: OLD_LOCATION_TIMEOUT,
            timeout: COMPARE_TIMEOUT,
        };
        let old = Box::pin(host.repositories.open(name));
        repository.check_copy(old, &check).await?;
    }
    let settings = settings.clone();
    let write = move || {
        write_settings(&path, &settings, current.as_ref())
            .map_err(|error| AddError::Settings { path, error })
    };
    spawn_blocking(write).await.map_err(Error::transient)??;
    host.repository_asked.send_replace(());
    Ok(repository.key_id())
}

/// Whether `dir` would be deleted with a storage pod. It need not exist, and contains no `..`. Blocks.
fn is_in_container(dir: &Path) -> bool {
    let Some(on_host) = std::env::var_os(HOST_DIRECTORIES) else {
        return false;
    };
    let existing = dir.ancestors().find_map(|part| part.canonicalize().ok());
    let existing = existing.unwrap_or_default();
    !std::env::split_paths(&on_host)
        .filter_map(|host_dir| host_dir.canonicalize().ok())
        .any(|host_dir| existing.starts_with(host_dir))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_settings_stay_in_use_until_the_cluster_has_moved() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("repository-nas.json");
        let [old, new] = ["/old", "/new"]
            .map(|at| RepositorySettings::new(&at.parse().unwrap(), Access::default(), None));
        let in_use = |location| {
            let bytes = read_settings(&path, Some(location)).unwrap();
            serde_json::from_slice::<RepositorySettings>(&bytes).unwrap()
        };
        write_settings(&path, &old, None).unwrap();
        write_settings(&path, &new, Some(&old)).unwrap();
        assert!(in_use("/old") == old);
        assert!(in_use("/new") == new);
        assert_eq!(dir.path().read_dir().unwrap().count(), 1);

        write_settings(&path, &old, Some(&new)).unwrap();
        write_settings(&path, &new, Some(&new)).unwrap();
        assert!(in_use("/old") == new, "an abandoned move is forgotten");
    }
}
