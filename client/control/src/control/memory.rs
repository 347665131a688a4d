//! Remembers the cluster's members from one process to the next. A configuration file lists only
//! the members of the day on which it was written, and it belongs to the operator.
//!
//! A list names its cluster, and a client that starts from a list talks to no other cluster. The
//! configured addresses are always tried too, so a missing, damaged or outdated list is no error.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use proto_base::id::ClusterId;
use proto_base::{address, file};
use proto_cluster::cluster::ClusterView;
use proto_tls::tls::Tls;
use serde::{Deserialize, Serialize};
use tokio::task::JoinHandle;

/// The list's name in a state directory or a credential directory.
const FILE: &str = "members.json";
/// The most configuration files that a command reads to find this host's daemons.
const MAX_CONFIG_FILES: usize = 64;
/// How long a request waits for a new list to be stored. The write goes on after that.
const STORE_TIMEOUT: Duration = Duration::from_secs(2);

/// The contents of a file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct MemberList {
    cluster: ClusterId,
    /// The revision at which the list was learned. It tells which of two lists is newer.
    revision: u64,
    /// The members' control addresses.
    members: Vec<String>,
    /// A gateway's `members` key at that time.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    configured: Vec<String>,
}

impl MemberList {
    /// Returns `None` for a missing, unreadable or damaged file.
    fn read(path: &Path) -> Option<Self> {
        let list: Self = serde_json::from_str(&read_regular_file(path)?).ok()?;
        let is_valid = list.cluster != ClusterId::default()
            && !list.members.is_empty()
            && list.members.iter().all(|it| address::split(it).is_some());
        is_valid.then_some(list)
    }

    fn is_like(&self, other: &Self) -> bool {
        self.cluster == other.cluster
            && self.members == other.members
            && self.configured == other.configured
    }

    fn write(&self, path: &Path) -> io::Result<()> {
        if Self::read(path).is_some_and(|stored| stored.is_like(self)) {
            return Ok(());
        }
        file::replace(path, &serde_json::to_vec_pretty(self)?, 0o644)
    }
}

/// Opening a pipe would block.
fn read_regular_file(path: &Path) -> Option<String> {
    path.is_file().then(|| file::read_text(path).ok())?
}

/// Where a process stores its list.
#[derive(Debug)]
enum Home {
    Daemon {
        file: PathBuf,
        /// See [`MemberList::configured`].
        configured: Vec<String>,
    },
    /// A command uses the first of `files` that it may write, or else the user's `cache`.
    Command {
        files: Vec<PathBuf>,
        cache: Option<PathBuf>,
    },
}

impl Home {
    fn store(&self, list: &MemberList) -> io::Result<()> {
        match self {
            Self::Daemon { file, .. } => list.write(file),
            Self::Command { files, cache } => {
                if files.iter().any(|file| list.write(file).is_ok()) {
                    return Ok(());
                }
                let cache = cache.as_ref().ok_or(io::ErrorKind::PermissionDenied)?;
                cache.parent().map_or(Ok(()), std::fs::create_dir_all)?;
                list.write(cache)
            }
        }
    }
}

#[derive(Debug, Default)]
struct State {
    /// The newest list.
    list: Option<MemberList>,
    /// The addresses that only older files name. A recovery may have made such a list the right one.
    older: Vec<String>,
    /// The newest revision that this process has learned from.
    revision: u64,
    /// Whether `list` has been handed to a write that has not failed.
    is_stored: bool,
    has_warned: bool,
    write: Option<JoinHandle<()>>,
}

#[derive(Debug)]
struct Inner {
    /// `None` if nothing is stored.
    home: Option<Home>,
    /// The only cluster whose members may be learned, if it is known.
    cluster: Option<ClusterId>,
    state: Mutex<State>,
    /// Held during a write, so that an older list never replaces a newer one.
    writing: Mutex<()>,
}

impl Inner {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Blocks. After a failure, the next view causes another attempt.
    fn store(&self) {
        let _writing = self.writing.lock().unwrap_or_else(PoisonError::into_inner);
        let list = self.state().list.clone();
        let Some((home, list)) = self.home.as_ref().zip(list) else {
            return;
        };
        let Err(error) = home.store(&list) else {
            return;
        };
        let mut state = self.state();
        state.is_stored = false;
        match home {
            Home::Daemon { file, .. } if !state.has_warned => {
                state.has_warned = true;
                tracing::warn!(path = %file.display(), %error, "cannot store the list of members");
            }
            _ => tracing::debug!(%error, "cannot store the list of members"),
        }
    }
}

/// What a process knows about its cluster's members. Clones share it. The default remembers nothing.
#[derive(Clone, Debug, Default)]
pub struct MemberMemory(Option<Arc<Inner>>);

/// The addresses that a new client starts from.
pub(super) struct Recalled {
    pub cluster: ClusterId,
    pub members: Vec<String>,
    /// See [`State::older`].
    pub older: Vec<String>,
}

impl MemberMemory {
    fn new(home: Option<Home>, cluster: Option<ClusterId>, mut lists: Vec<MemberList>) -> Self {
        lists.retain(|list| cluster.is_none_or(|cluster| list.cluster == cluster));
        lists.sort_by_key(|list| list.revision);
        let state = State {
            list: lists.pop(),
            older: lists.into_iter().flat_map(|list| list.members).collect(),
            ..State::default()
        };
        Self(Some(Arc::new(Inner {
            home,
            cluster,
            state: Mutex::new(state),
            writing: Mutex::default(),
        })))
    }

    /// The list in a node's or a witness's directory. The member finds its own peers in its raft
    /// log, and keeps this list for the commands on its host.
    pub fn of_member(dir: &Path) -> Self {
        let home = Home::Daemon {
            file: dir.join(FILE),
            configured: Vec::new(),
        };
        Self::new(Some(home), None, Vec::new())
    }

    /// The list in a gateway's state directory. `cluster` comes from the gateway's certificate.
    /// Without one, only `configured` says which cluster is meant, so a change to it voids the list.
    pub fn of_gateway(state: &Path, cluster: Option<ClusterId>, configured: &[String]) -> Self {
        let file = state.join(FILE);
        let list = MemberList::read(&file)
            .filter(|list| cluster.is_some() || list.configured == configured);
        let home = Home::Daemon {
            file,
            configured: configured.to_vec(),
        };
        Self::new(Some(home), cluster, Vec::from_iter(list))
    }

    /// The lists for the cluster file at `path`: those of earlier commands, and those of this host's
    /// daemons, which have also followed the cluster while no command ran.
    pub fn of_cluster_file(path: &Path, cluster: ClusterId, tls: &Tls) -> Self {
        let (home, lists) = find_lists(path, tls, user_cache(cluster));
        Self::new(Some(home), Some(cluster), lists)
    }

    /// Like [`Self::of_cluster_file`], for a command that must leave the host's files as they are.
    pub fn read_only(path: &Path, cluster: ClusterId, tls: &Tls) -> Self {
        let (_, lists) = find_lists(path, tls, user_cache(cluster));
        Self::new(None, Some(cluster), lists)
    }

    pub(super) fn recall(&self) -> Option<Recalled> {
        let state = self.0.as_ref()?.state();
        state.list.as_ref().map(|list| Recalled {
            cluster: list.cluster,
            members: list.members.clone(),
            older: state.older.clone(),
        })
    }

    /// Whether a list is known, and does not have this address.
    pub(super) fn excludes(&self, addr: &str) -> bool {
        self.recall()
            .is_some_and(|known| known.members.iter().all(|member| member != addr))
    }

    /// Takes the members from a current view, and stores them in the background if they are new.
    /// It needs a Tokio runtime.
    pub fn learn(&self, view: &ClusterView) {
        let Some(inner) = &self.0 else { return };
        let is_ours =
            view.id != ClusterId::default() && inner.cluster.is_none_or(|id| id == view.id);
        let mut state = inner.state();
        if !is_ours || view.stale || view.members.is_empty() || view.revision < state.revision {
            return;
        }
        state.revision = view.revision;
        state.older.clear();
        let members = view.members.iter().map(|it| it.control_addr.clone());
        let list = MemberList {
            cluster: view.id,
            revision: view.revision,
            members: members.collect(),
            configured: match &inner.home {
                Some(Home::Daemon { configured, .. }) => configured.clone(),
                _ => Vec::new(),
            },
        };
        if state.is_stored && state.list.as_ref().is_some_and(|old| old.is_like(&list)) {
            return;
        }
        state.list = Some(list);
        state.is_stored = true;
        let inner = inner.clone();
        state.write = Some(tokio::task::spawn_blocking(move || inner.store()));
    }

    /// Waits for the last write, because a command may be about to exit.
    pub(super) async fn stored(&self) {
        let write = self.0.as_ref().and_then(|inner| inner.state().write.take());
        if let Some(write) = write {
            let _ = tokio::time::timeout(STORE_TIMEOUT, write).await;
        }
    }
}

fn user_cache(cluster: ClusterId) -> Option<PathBuf> {
    let dir = |name| {
        std::env::var_os(name)
            .map(PathBuf::from)
            .filter(|dir| dir.is_absolute())
    };
    let cache = dir("XDG_CACHE_HOME").or_else(|| Some(dir("HOME")?.join(".cache")))?;
    Some(cache.join(format!("md99/{cluster}.{FILE}")))
}

/// Where commands with the cluster file `path` store their list, and every list that they can read.
fn find_lists(path: &Path, tls: &Tls, cache: Option<PathBuf>) -> (Home, Vec<MemberList>) {
    let mut files = Vec::new();
    // Nothing belongs beside `/dev/stdin`.
    if !path.starts_with("/dev") || path.starts_with("/dev/shm") {
        files.push(path.with_extension(FILE));
    }
    // The dashboard's unit may write only there.
    if let (Some(dir), Some(_)) = (tls.dir(), tls.identity()) {
        files.push(dir.path().join(FILE));
    }
    let of_daemons = daemon_lists(path);
    let all = files.iter().chain(&cache).chain(&of_daemons);
    let lists = all.filter_map(|file| MemberList::read(file)).collect();
    (Home::Command { files, cache }, lists)
}

/// The lists of the daemons whose configuration is beside the cluster file.
fn daemon_lists(cluster_file: &Path) -> Vec<PathBuf> {
    /// The keys that locate the state directory of a member or a gateway.
    #[derive(Deserialize)]
    struct Keys {
        dir: Option<PathBuf>,
        state: Option<PathBuf>,
        tls: Option<PathBuf>,
    }
    let list_of = |config: PathBuf| {
        let keys: Keys = toml::from_str(&read_regular_file(&config)?).ok()?;
        let joined = keys.tls.filter(|tls| tls.ends_with("gateway/tls"));
        let dir = match (keys.dir.or(keys.state), joined) {
            (Some(dir), _) => dir,
            (None, Some(tls)) => tls.parent()?.to_owned(),
            _ if config == Path::new("/etc/md99/gateway.toml") => "/var/lib/md99/gateway".into(),
            _ => config.with_extension("state"),
        };
        Some(dir.join(FILE))
    };
    let entries = std::fs::read_dir(cluster_file.with_file_name("."));
    entries
        .into_iter()
        .flatten()
        .filter_map(|entry| Some(entry.ok()?.path()))
        .filter(|path| path.extension().is_some_and(|it| it == "toml"))
        .take(MAX_CONFIG_FILES)
        .filter_map(list_of)
        .collect()
}

/// The order in which a client tries addresses. Those of `others` that are not members' may belong to
/// hosts that are gone, and each then costs a timeout. They therefore alternate with the members.
pub(super) fn alternate(members: &[String], others: &[String]) -> Vec<String> {
    let mut spare = Vec::new();
    for addr in others {
        if !members.contains(addr) && !spare.contains(addr) {
            spare.push(addr.clone());
        }
    }
    let mut spare = spare.into_iter();
    let mut order = Vec::new();
    for member in members {
        order.push(member.clone());
        order.extend(spare.next());
    }
    order.extend(spare);
    order
}

#[cfg(test)]
mod tests;
