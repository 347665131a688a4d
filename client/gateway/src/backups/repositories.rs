//! The repositories that this gateway can open. Each has one private file in the state directory,
//! with its key and its credentials. They arrive through the local socket, never from the cluster
//! (B7).

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use client_backup::{Access, Error, Key, Location, Repository};
use client_control::control::ViewReceiver;
use client_engine::crypt::forbid_core_dumps;
use proto_base::supervisor::Supervisor;
use proto_cluster::check::check_name;
use proto_cluster::cluster::{ClusterView, Reason, ReasonCode, Refused};
use serde::{Deserialize, Serialize};
use tokio::task::spawn_blocking;
use zeroize::{Zeroize, Zeroizing};

use super::{BackupHost, decide};

/// How long a store may take to answer when a repository is added. The local socket's timeout is
/// longer.
const ADD_TIMEOUT: Duration = Duration::from_secs(30);

/// A repository's old location counts as lost if it does not open in this time.
const OLD_LOCATION_TIMEOUT: Duration = Duration::from_secs(10);
/// If comparing the packs of two locations takes longer, it is left to the verification that follows
/// a move.
const PACKS_TIMEOUT: Duration = Duration::from_secs(15);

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
    /// The repository that the cluster knows at another location or endpoint.
    Move,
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

    fn parse(&self) -> Result<(Location, Option<Key>), Error> {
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
        check_name("repository name", name).ok()?;
        Some(self.dir.as_ref()?.join(format!("repository-{name}.json")))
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
        let bytes = spawn_blocking(move || proto_base::file::read(path))
            .await
            .map_err(Error::transient)?;
        let bytes = Zeroizing::new(
            bytes.map_err(|error| lacking(format!(" (cannot read its file: {error})")))?,
        );
        // The parser's own error could quote a secret.
        let settings: RepositorySettings =
            serde_json::from_slice(&bytes).map_err(|_| lacking(" (its file is damaged)".into()))?;
        // The name may have been removed and reused while this gateway was down.
        let view = self.views.get().map(|views| views.borrow());
        if view.is_some_and(|view| {
            view.backups
                .repositories
                .get(name)
                .is_some_and(|it| it.location != settings.location)
        }) {
            // A move reaches the gateway a moment before it reaches the cluster.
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
        if let Some(Err(error)) = self
            .path(name)
            .filter(|path| path.exists())
            .map(std::fs::remove_file)
        {
            tracing::warn!(repository = name, %error, "cannot remove the key and the credentials");
        }
    }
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

/// Creates or opens a repository, and then stores its settings. Returns the id of its key.
pub(crate) async fn add_repository(
    host: &BackupHost,
    name: &str,
    settings: &RepositorySettings,
    intent: RepositoryIntent,
) -> Result<Option<String>, AddError> {
    forbid_core_dumps();
    let path = host.repositories.path(name).ok_or(AddError::InvalidName)?;
    let view = host.views.get().ok_or(AddError::Starting)?.borrow();
    let allowed = if intent == RepositoryIntent::Move {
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
            RepositoryIntent::Move => check_moved(host, &view, name, open.await?).await,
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
    let key_id = opened
        .map_err(|error| AddError::of_opening(error, location))?
        .key_id();
    if has_other_key {
        return Err(AddError::OtherKey);
    }
    let text = Zeroizing::new(serde_json::to_vec(settings).expect("plain values"));
    let write = move || {
        proto_base::file::replace(&path, &text, 0o600)
            .map_err(|error| AddError::Settings { path, error })
    };
    spawn_blocking(write).await.map_err(Error::transient)??;
    host.repository_asked.send_replace(());
    Ok(key_id)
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

/// Returns `new` if it is the repository that the cluster knows as `name`.
async fn check_moved(
    host: &BackupHost,
    view: &ClusterView,
    name: &str,
    new: Repository,
) -> Result<Repository, Error> {
    let old = tokio::time::timeout(OLD_LOCATION_TIMEOUT, host.repositories.open(name)).await;
    let old = old.ok().and_then(Result::ok);
    new.check_same(view.id, &decide::known_backups(view, name), old.as_ref())
        .await?;
    if let Some(old) = &old
        && let Ok(compared) = tokio::time::timeout(PACKS_TIMEOUT, new.check_packs_of(old)).await
    {
        compared?;
    }
    Ok(new)
}
