//! The repositories that this gateway can open. Each has one private file in the state directory,
//! with its key and its credentials. They arrive through the local socket, never from the cluster
//! (B7).

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use client_backup::{Access, Error, Key, Location, Repository};
use client_control::control::ViewReceiver;
use client_engine::crypt::forbid_core_dumps;
use proto_cluster::check::check_name;
use proto_cluster::cluster::{Reason, ReasonCode, Refused};
use serde::{Deserialize, Serialize};
use tokio::task::spawn_blocking;
use zeroize::{Zeroize, Zeroizing};

use super::BackupHost;

/// How long a store may take to answer when a repository is added. The local socket's timeout is
/// longer.
const ADD_TIMEOUT: Duration = Duration::from_secs(30);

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
            return Err(lacking(format!(
                " (it has an earlier repository of that name, at {})",
                settings.location
            )));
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
        let repository = Repository::open(&location, &settings.access, key.as_ref()).await?;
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
    #[error(transparent)]
    Repository(#[from] Error),

    // Correct the host.
    #[error("{cause}")]
    NotWritable { cause: String, location: Location },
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
            (Error::NoRepository(_), Location::Directory(_)) => Self::NotMounted(location),
            (error, _) => Self::Repository(error),
        }
    }
}

impl From<AddError> for Reason {
    fn from(error: AddError) -> Self {
        let reason = Self::new(ReasonCode::Other, error.to_string());
        match error {
            AddError::Timeout(_) => reason.with_next("check the endpoint and the network"),
            AddError::OtherKey => reason.with_next("remove it, and add it again"),
            AddError::NotWritable { location, .. } => reason.with_next(format!(
                "let the gateway's user write to {location}; the packaged unit also needs \
                 `ReadWritePaths={location}` (`systemctl edit md99-gateway`)"
            )),
            AddError::NotMounted(_) => reason.with_next("mount the shared directory here"),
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
) -> Result<Option<String>, AddError> {
    forbid_core_dumps();
    let path = host.repositories.path(name).ok_or(AddError::InvalidName)?;
    let view = host.views.get().ok_or(AddError::Starting)?.borrow();
    view.backups
        .check_repository(name, &settings.location)
        .map_err(AddError::Refused)?;
    let (location, key) = settings.parse()?;
    let known = view.backups.repositories.get(name);
    let opening = async {
        match known {
            // A second host must see the first one's repository, and not an empty directory of the
            // same name.
            Some(_) => Repository::open(&location, &settings.access, key.as_ref()).await,
            None => Repository::create(&location, &settings.access, key.as_ref()).await,
        }
    };
    let opened = tokio::time::timeout(ADD_TIMEOUT, opening)
        .await
        .map_err(|_| AddError::Timeout(location.clone()))?;
    let key_id = opened
        .map_err(|error| AddError::of_opening(error, location))?
        .key_id();
    if known.is_some_and(|known| known.key_id != key_id) {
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
