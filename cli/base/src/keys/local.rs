//! Finds the cluster's gateways on this host by their local sockets, and gives them the keys of
//! volumes and repositories.

use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use client_engine::crypt::VolumeKey;
use client_gateway::gateway::local::{self, Reply, Request, SOCKET_FILE};
use client_gateway::gateway::{RepositoryIntent, RepositorySettings};
use proto_cluster::cluster::{Reason, ReasonCode, VolumeInfo};

use crate::config::Cluster;
use crate::failure::{Failure, Outcome};

/// The state directory of the packaged unit.
const PACKAGED_STATE: &str = "/var/lib/md99/gateway";
/// Lists further state directories, as `PATH` does.
const STATE_VARIABLE: &str = "MD99_GATEWAY_STATE";
/// Further entries of a directory are not searched.
const MAX_ENTRIES: usize = 256;

/// A state directory, and the user that may run the gateway there, besides root and this process's
/// user.
struct Place {
    dir: PathBuf,
    user: u32,
}

impl Place {
    async fn ask(&self, request: &Request) -> std::io::Result<Reply> {
        let own = rustix::process::geteuid().as_raw();
        local::ask(
            &self.dir,
            |user| [0, own, self.user].contains(&user),
            request,
        )
        .await
    }
}

/// The named directories belong to their gateways. Other users may be able to create a directory
/// beside the cluster file, so a gateway there must run as that file's owner.
fn places(cluster_file: &Path) -> Vec<Place> {
    let owner = |path: &Path| path.metadata().map_or(0, |stat| stat.uid());
    let subdirectories = |dir: &Path| {
        let entries = std::fs::read_dir(dir)
            .into_iter()
            .flatten()
            .flatten()
            .take(MAX_ENTRIES);
        entries
            .filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()))
            .map(|it| it.path())
            .collect::<Vec<_>>()
    };
    let listed = std::env::var_os(STATE_VARIABLE).unwrap_or_default();
    let named = std::env::split_paths(&listed)
        .filter(|dir| dir.is_dir())
        .chain([PACKAGED_STATE.into()]);
    let beside = subdirectories(&cluster_file.with_file_name("."));
    let below: Vec<_> = beside.iter().flat_map(|dir| subdirectories(dir)).collect();
    let found = beside
        .into_iter()
        .chain(below)
        .filter(|dir| dir.join(SOCKET_FILE).exists());
    let found = found.map(|dir| Place {
        dir,
        user: owner(cluster_file),
    });
    named
        .map(|dir| Place {
            user: owner(&dir),
            dir,
        })
        .chain(found)
        .collect()
}

/// The options of a request to lock a volume.
#[derive(Clone, Copy, Debug, Default)]
pub struct LockOptions {
    /// Lock the volume even if an initiator is logged in.
    pub force: bool,
    /// Also remove the record that the volume is encrypted.
    pub forget: bool,
}

/// The running gateways of one cluster on this host, with what each knows about one volume.
pub struct LocalGateways {
    volume: String,
    gateways: Vec<(Place, Reply)>,
    /// Why a socket that exists could not be used.
    problem: Option<String>,
}

impl LocalGateways {
    /// Needs no answer from the cluster.
    pub async fn find(cluster: &Cluster, volume: &str) -> Self {
        let mut found = Self {
            volume: volume.into(),
            gateways: Vec::new(),
            problem: None,
        };
        for place in places(&cluster.path) {
            match place
                .ask(&Request::Status {
                    name: volume.into(),
                })
                .await
            {
                Ok(reply)
                    if reply.cluster != Some(cluster.config.id)
                        || found.contains(&reply.gateway) => {}
                Ok(reply) => found.gateways.push((place, reply)),
                Err(error)
                    if matches!(
                        error.kind(),
                        ErrorKind::NotFound | ErrorKind::ConnectionRefused
                    ) => {}
                Err(error) => found.problem = Some(format!(" ({}: {error})", place.dir.display())),
            }
        }
        found
            .gateways
            .sort_by(|(_, a), (_, b)| a.gateway.cmp(&b.gateway));
        found
    }

    /// Keeps only the gateway `wanted`, if one is named. At least one gateway must remain.
    pub fn require(mut self, wanted: Option<&str>) -> Outcome<Self> {
        self.retain(|name| wanted.is_none_or(|wanted| wanted == name));
        if !self.gateways.is_empty() {
            return Ok(self);
        }
        let which = wanted
            .map(|name| format!(" named {name}"))
            .unwrap_or_default();
        let problem = self.problem.unwrap_or_default();
        Err(Failure::new(format!("no gateway{which} of this cluster answers on this host{problem}")).next(format!(
            "keys never cross the network, so run this as root on the gateway's host; {STATE_VARIABLE} names a `state` \
             directory in an unusual place"
        )))
    }

    pub fn retain(&mut self, keep: impl Fn(&str) -> bool) {
        self.gateways.retain(|(_, reply)| keep(&reply.gateway));
    }

    pub fn names(&self) -> Vec<&str> {
        self.gateways
            .iter()
            .map(|(_, reply)| reply.gateway.as_str())
            .collect()
    }

    pub fn contains(&self, gateway: &str) -> bool {
        self.names().contains(&gateway)
    }

    pub fn any_locked(&self) -> bool {
        self.gateways.iter().any(|(_, reply)| !reply.unlocked)
    }

    /// Whether a gateway has recorded the volume as encrypted.
    pub fn is_recorded(&self) -> bool {
        self.gateways
            .iter()
            .any(|(_, reply)| reply.recorded.is_some())
    }

    /// Refuses metadata that disagrees with a gateway's record.
    pub fn check_record(&self, volume: &VolumeInfo) -> Outcome {
        let name = &self.volume;
        let key_id = volume.options.encryption.key_id;
        match self
            .gateways
            .iter()
            .find(|(_, reply)| reply.recorded.is_some() && reply.recorded != key_id)
        {
            None => Ok(()),
            Some((_, Reply { gateway, .. })) => {
                let claim = if key_id.is_some() {
                    "has another key"
                } else {
                    "is not encrypted"
                };
                Err(Failure::new(format!(
                    "the cluster says that volume {name} {claim}, which disagrees with {gateway}'s record"
                ))
                .next(format!(
                    "if you have recreated the volume, run `cluster lock-volume {name} --forget`; otherwise distrust \
                         the servers"
                )))
            }
        }
    }

    /// Gives each gateway the key. `is_new` says that this command has generated it.
    pub async fn unlock(&self, volume: &VolumeInfo, key: &VolumeKey, is_new: bool) -> Outcome {
        let request = Request::Unlock {
            name: self.volume.clone(),
            volume: volume.id,
            key: key.into(),
            is_new,
        };
        self.tell("unlocking", &request).await
    }

    /// Returns once each gateway has wiped the key.
    pub async fn lock(&self, options: LockOptions) -> Outcome {
        let LockOptions { force, forget } = options;
        self.tell(
            "locking",
            &Request::Lock {
                name: self.volume.clone(),
                force,
                forget,
            },
        )
        .await
    }

    /// Locks the volume after its use, except where the configuration unlocks it for unattended
    /// use.
    pub async fn lock_after_use(mut self) -> Outcome {
        self.gateways
            .retain(|(_, reply)| reply.unlocked && !reply.configured);
        self.lock(LockOptions::default()).await
    }

    /// Removes the key and the record of a volume that has been deleted, so that its name can be
    /// used again.
    pub async fn forget(mut self, deleted: &VolumeInfo) -> Outcome {
        self.gateways
            .retain(|(_, reply)| reply.recorded == deleted.options.encryption.key_id);
        self.lock(LockOptions {
            force: true,
            forget: true,
        })
        .await
    }

    /// The gateways that keep settings for the repository whose name was given to [`Self::find`],
    /// with those settings. Blocks.
    pub fn repository_settings(&self, location: &str) -> Vec<(&str, RepositorySettings)> {
        let stored = self.gateways.iter().filter_map(|(place, reply)| {
            let settings = RepositorySettings::stored(&place.dir, &self.volume, location)?;
            Some((reply.gateway.as_str(), settings))
        });
        stored.collect()
    }

    /// Has each gateway open the repository whose name was given to [`Self::find`]. Returns the id
    /// of its key.
    pub async fn add_repository(
        &self,
        settings: RepositorySettings,
        intent: RepositoryIntent,
    ) -> Outcome<Option<String>> {
        let request = Request::AddRepository {
            name: self.volume.clone(),
            settings: Box::new(settings),
            intent,
        };
        let doing = if intent.is_move() {
            "moving repository"
        } else {
            "adding repository"
        };
        Ok(self
            .ask_all(doing, &request)
            .await?
            .and_then(|reply| reply.repository_key))
    }

    async fn tell(&self, doing: &str, request: &Request) -> Outcome {
        self.ask_all(&format!("{doing} volume"), request)
            .await
            .map(drop)
    }

    /// Returns the last gateway's reply.
    async fn ask_all(&self, doing: &str, request: &Request) -> Outcome<Option<Reply>> {
        let mut last = None;
        for (place, Reply { gateway, .. }) in &self.gateways {
            let answer = place.ask(request).await;
            let lost = |error: &std::io::Error| {
                Some(Reason::new(ReasonCode::Unanswered, error.to_string()))
            };
            if let Some(Reason { cause, next, .. }) =
                answer.as_ref().map_or_else(lost, Reply::failure)
            {
                let failure = match next {
                    Some(next) => Failure::new(cause).next(next),
                    // A repository's errors end with their own advice.
                    None if matches!(request, Request::AddRepository { .. }) => Failure::new(cause),
                    None => Failure::new(cause).next(format!("see {gateway}'s log")),
                };
                return Err(failure.while_doing(&format!("{doing} {} on {gateway}", self.volume)));
            }
            last = answer.ok();
        }
        Ok(last)
    }
}
