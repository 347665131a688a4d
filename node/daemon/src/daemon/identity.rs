//! A member's directory: its lock, its identity file, and the first raft state of a new member.
//!
//! `member.json` has two versions:
//!
//! ```text
//! 1  {"member": ID, "definition": CLUSTER}                        the definition's members are the voters
//! 2  {"version": 2, "member": ID, "cluster": CLUSTER, "removed": BOOL}   the voters come from the log
//! ```

use std::fs::File;
use std::path::Path;

use node_metadata::state::membership::MembershipCommand;
use node_metadata::{Answer, Command, Metadata, Proposal};
use node_raft::core::Persist;
use node_raft::voter_store::VoterStore;
use proto_base::id::NodeId;
use proto_cluster::cluster::{ClusterDefinition, RequestId};
use proto_cluster::level::FeatureLevel;
use raft::prelude::{HardState, Snapshot};
use rustix::fs::{FlockOperation, flock};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::config::NodeConfig;
use super::{DaemonError, guarded_file, voters};

const FILE: &str = "member.json";
/// The raft log's file in the member's directory.
pub(super) const LOG_FILE: &str = "raft.redb";

/// The owner of a directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    pub member: NodeId,
    /// The cluster, with the members that it had when this member entered it.
    pub definition: ClusterDefinition,
    /// The definition's members may not be the voters, so a member with an empty log must wait for
    /// a leader.
    pub voters_from_log: bool,
    /// The cluster has removed this member.
    pub removed: bool,
}

#[derive(Serialize, Deserialize)]
struct Version1 {
    member: NodeId,
    definition: ClusterDefinition,
}

/// It has no key `definition`, so a program that knows only version 1 refuses it.
#[derive(Serialize, Deserialize)]
struct Version2 {
    version: u32,
    member: NodeId,
    cluster: ClusterDefinition,
    removed: bool,
}

/// Why an identity file cannot be decoded.
#[derive(Debug, thiserror::Error)]
enum DecodeError {
    #[error(transparent)]
    Malformed(#[from] serde_json::Error),
    #[error("has version {0}; install a newer md99")]
    Version(u32),
}

impl Identity {
    /// A member of a cluster whose definition lists the voters.
    pub(super) fn fixed(member: NodeId, definition: ClusterDefinition) -> Self {
        Self {
            member,
            definition,
            voters_from_log: false,
            removed: false,
        }
    }

    fn dynamic(member: NodeId, definition: ClusterDefinition) -> Self {
        Self {
            voters_from_log: true,
            ..Self::fixed(member, definition)
        }
    }

    fn decode(text: &[u8]) -> Result<Self, DecodeError> {
        #[derive(Deserialize)]
        struct Header {
            version: Option<u32>,
        }
        let decoded = match serde_json::from_slice::<Header>(text)?.version {
            None => {
                serde_json::from_slice(text).map(|v: Version1| Self::fixed(v.member, v.definition))
            }
            Some(2) => serde_json::from_slice(text).map(|v: Version2| Self {
                removed: v.removed,
                ..Self::dynamic(v.member, v.cluster)
            }),
            Some(version) => return Err(DecodeError::Version(version)),
        };
        Ok(decoded?)
    }

    fn encode(&self) -> serde_json::Result<Vec<u8>> {
        let Self {
            member,
            definition,
            voters_from_log,
            removed,
        } = self.clone();
        if voters_from_log || removed {
            serde_json::to_vec_pretty(&Version2 {
                version: 2,
                member,
                cluster: definition,
                removed,
            })
        } else {
            serde_json::to_vec_pretty(&Version1 { member, definition })
        }
    }

    /// Makes the identity durable. An up-to-date file is not rewritten, because a member must be
    /// able to start on a full disk.
    pub(super) fn store(&self, dir: &Path) -> Result<(), DaemonError> {
        let path = dir.join(FILE);
        let written = || guarded_file::store(&path, &self.encode()?);
        written().map_err(|source| DaemonError::Dir {
            path: path.clone(),
            source,
        })
    }
}

/// The owner of `dir`, or `None` if it has none yet.
///
/// # Errors
/// The identity file is unreadable or damaged.
pub fn read(dir: &Path) -> Result<Option<Identity>, DaemonError> {
    let path = dir.join(FILE);
    match guarded_file::read(&path) {
        Ok(text) => Identity::decode(&text)
            .map(Some)
            .map_err(|error| DaemonError::Identity {
                path,
                why: error.to_string(),
            }),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(source) => Err(DaemonError::Dir { path, source }),
    }
}

/// The directory's identity, which must be this member's in the `wanted` cluster, and must not have
/// been removed.
fn read_own(
    config: &NodeConfig,
    wanted: Option<&ClusterDefinition>,
) -> Result<Option<Identity>, DaemonError> {
    let Some(found) = read(&config.dir)? else {
        return Ok(None);
    };
    let wanted = wanted.unwrap_or(&found.definition).id;
    if found.member != config.id || found.definition.id != wanted {
        return Err(DaemonError::Foreign {
            dir: config.dir.clone(),
            found: found.definition.id,
            found_member: found.member,
            wanted,
            member: config.id,
        });
    }
    if found.removed {
        return Err(DaemonError::Removed {
            cluster: found.definition.name,
            dir: config.dir.clone(),
        });
    }
    check_listed(config, &found.definition)?;
    Ok(Some(found))
}

/// Checks this member's entry in a definition that may list learners too.
fn check_listed(config: &NodeConfig, definition: &ClusterDefinition) -> Result<(), DaemonError> {
    let members: Vec<_> = definition
        .members
        .iter()
        .filter(|member| member.id == config.id)
        .cloned()
        .collect();
    if members.is_empty() {
        return Err(invalid(
            config,
            format!("cluster {} has no member {}", definition.id, config.id),
        ));
    }
    config
        .fits(&ClusterDefinition {
            members,
            ..definition.clone()
        })
        .map_err(|why| invalid(config, why))
}

fn invalid(config: &NodeConfig, why: impl ToString) -> DaemonError {
    DaemonError::Identity {
        path: config.dir.join(FILE),
        why: why.to_string(),
    }
}

/// The identity from the directory or the configuration. If both have one, they must agree, unless
/// both of the directory's copies are damaged.
pub(super) fn load(config: &NodeConfig) -> Result<Option<Identity>, DaemonError> {
    let log = config.dir.join(LOG_FILE);
    match (load_undamaged(config), &config.cluster) {
        (
            Err(error @ (DaemonError::Identity { .. } | DaemonError::Foreign { .. })),
            Some(cluster),
        ) if guarded_file::may_be_damaged(&config.dir.join(FILE)) && log.exists() => {
            // An intact log names its owner, so this fails in another member's directory.
            VoterStore::open(&log, cluster.id, config.id)?;
            tracing::warn!("{error}; its copy is damaged too, so the configuration replaces both");
            Ok(Some(Identity::fixed(config.id, cluster.clone())))
        }
        (loaded, _) => loaded,
    }
}

fn load_undamaged(config: &NodeConfig) -> Result<Option<Identity>, DaemonError> {
    match (
        read_own(config, config.cluster.as_ref())?,
        config.cluster.clone(),
    ) {
        (None, configured) => {
            Ok(configured.map(|definition| Identity::fixed(config.id, definition)))
        }
        (found, None) => Ok(found),
        // The configuration may change addresses, but not the voters.
        (Some(found), Some(definition))
            if found.voters_from_log || voters(&definition) == voters(&found.definition) =>
        {
            Ok(Some(Identity {
                definition,
                ..found
            }))
        }
        _ => Err(invalid(
            config,
            "the configuration names other voters than the cluster was formed with",
        )),
    }
}

/// Prepares the directory of a member that the cluster has added. `definition` lists the current
/// members. Repeating the call changes nothing.
///
/// # Errors
/// The directory has another owner or cannot be written, or `definition` does not list this member.
pub fn join(config: &NodeConfig, definition: &ClusterDefinition) -> Result<(), DaemonError> {
    check_listed(config, definition)?;
    if read_own(config, Some(definition))?.is_some() {
        return Ok(());
    }
    let _lock = lock(config)?;
    Identity::dynamic(config.id, definition.clone()).store(&config.dir)
}

/// Prepares the directory of the only member of a new cluster. The cluster starts at the highest
/// feature level, with `commands` applied. `host` is the member's host label. Repeating the call
/// changes nothing.
///
/// # Errors
/// As [`join`], or a command is refused.
pub fn found(
    config: &NodeConfig,
    definition: &ClusterDefinition,
    host: Option<String>,
    commands: Vec<Command>,
) -> Result<(), DaemonError> {
    if definition.members.len() != 1 {
        return Err(invalid(
            config,
            "a cluster is founded by exactly one member",
        ));
    }
    check_listed(config, definition)?;
    if read_own(config, Some(definition))?.is_some() {
        return Ok(());
    }
    let machine = first_state(definition, host, commands).map_err(|why| invalid(config, why))?;
    reseed(config, &machine, 1)
}

/// The metadata of a new cluster whose only voter is the definition's member.
///
/// # Errors
/// The refusal of one of `commands`.
pub fn first_state(
    definition: &ClusterDefinition,
    host: Option<String>,
    commands: Vec<Command>,
) -> Result<Metadata, proto_cluster::cluster::Refusal> {
    let node = definition
        .members
        .first()
        .map(|member| member.id)
        .unwrap_or_default();
    let first = [
        Command::Init {
            definition: definition.clone(),
        },
        Command::RaiseFeatureLevel {
            level: FeatureLevel::SUPPORTED,
        },
        Command::Membership(MembershipCommand::Found { node, host }),
    ];
    let mut machine = Metadata::default();
    for (index, command) in (1..).zip(first.into_iter().chain(commands)) {
        let id = Uuid::new_v5(&definition.id.0, format!("founding {index}").as_bytes());
        let proposal = Proposal {
            request: RequestId { id, since: 0 },
            command,
        };
        if let (Answer::Refused(refusal), _) = machine.apply_entry(index, 1, proposal) {
            return Err(refusal);
        }
    }
    Ok(machine)
}

/// The write that replaces a log by a snapshot of `machine` in `term`.
pub fn seed(machine: &Metadata, term: u64) -> Persist {
    let mut snapshot = Snapshot {
        data: machine.encode().into(),
        ..Snapshot::default()
    };
    let metadata = snapshot.mut_metadata();
    metadata.index = machine.applied();
    metadata.term = term;
    metadata.set_conf_state(machine.roster().unwrap_or_default().conf_state());
    let hard_state = HardState {
        term,
        commit: machine.applied(),
        ..HardState::default()
    };
    Persist {
        install: Some(snapshot),
        hard_state: Some(hard_state),
        ..Persist::default()
    }
}

/// Replaces a stopped member's log by a snapshot of `machine` in `term`, and then writes its
/// identity.
///
/// # Errors
/// The member is running, the directory has another owner or cannot be written, or `machine` has no
/// voters of its own.
pub fn reseed(config: &NodeConfig, machine: &Metadata, term: u64) -> Result<(), DaemonError> {
    if !machine.membership().is_dynamic() {
        return Err(invalid(config, "the metadata does not name the voters"));
    }
    let _lock = lock(config)?;
    let definition = machine.view(false).definition();
    let path = config.dir.join(LOG_FILE);
    VoterStore::reseed(&path, definition.id, config.id, seed(machine, term))?;
    // The log's directory entry must be durable before the identity's.
    let synced = File::open(&config.dir).and_then(|dir| dir.sync_all());
    synced.map_err(|source| DaemonError::Dir {
        path: config.dir.clone(),
        source,
    })?;
    Identity::dynamic(config.id, definition).store(&config.dir)
}

/// Locks the directory while the returned file is open. The kernel releases the lock however the
/// process ends.
pub(super) fn lock(config: &NodeConfig) -> Result<File, DaemonError> {
    let at = |path: &Path| {
        let path = path.to_owned();
        move |source| DaemonError::Dir { path, source }
    };
    std::fs::create_dir_all(&config.dir).map_err(at(&config.dir))?;
    let path = config.dir.join("lock");
    let file = File::options()
        .create(true)
        .truncate(false)
        .write(true)
        .open(&path)
        .map_err(at(&path))?;
    match flock(&file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(file),
        Err(rustix::io::Errno::WOULDBLOCK) => Err(DaemonError::Locked {
            dir: config.dir.clone(),
            name: config.name.clone(),
        }),
        Err(errno) => Err(at(&path)(errno.into())),
    }
}

#[cfg(test)]
mod tests {
    use proto_base::id::ClusterId;

    use super::*;
    use crate::daemon::config::tests::GOOD;

    const CLUSTER: &str = r#"{"id": "00000000-0000-0000-0000-00000000004d", "name": "test", "members": [
        {"id": 1, "name": "node-1", "role": "node", "control_addr": "127.0.0.1:1", "data_addr": "127.0.0.1:2"}]}"#;

    #[test]
    fn both_versions_of_the_identity_file_are_read() {
        let fixed = Identity::fixed(NodeId(1), serde_json::from_str(CLUSTER).unwrap());
        let removed = Identity {
            voters_from_log: true,
            removed: true,
            ..fixed.clone()
        };
        for (stored, identity) in [
            (
                format!(r#"{{"member": 1, "definition": {CLUSTER}}}"#),
                fixed,
            ),
            (
                format!(r#"{{"version": 2, "member": 1, "cluster": {CLUSTER}, "removed": true}}"#),
                removed,
            ),
        ] {
            assert_eq!(Identity::decode(stored.as_bytes()).unwrap(), identity);
            assert_eq!(
                Identity::decode(&identity.encode().unwrap()).unwrap(),
                identity
            );
        }
        assert!(
            Identity::decode(br#"{"version": 3}"#)
                .unwrap_err()
                .to_string()
                .contains("newer")
        );
    }

    #[test]
    fn founding_again_keeps_the_directory_and_refuses_another_cluster() {
        let dir = tempfile::tempdir().unwrap();
        let config = NodeConfig {
            dir: dir.path().into(),
            ..NodeConfig::parse(GOOD).unwrap()
        };
        let definition: ClusterDefinition = serde_json::from_str(CLUSTER).unwrap();
        found(&config, &definition, None, Vec::new()).unwrap();
        // A founder that has lost its log must not become the sole voter again.
        std::fs::remove_file(dir.path().join(LOG_FILE)).unwrap();
        found(&config, &definition, None, Vec::new()).unwrap();
        assert!(!dir.path().join(LOG_FILE).exists());
        let other = ClusterDefinition {
            id: ClusterId::default(),
            ..definition
        };
        assert!(matches!(
            found(&config, &other, None, Vec::new()),
            Err(DaemonError::Foreign { .. })
        ));
        assert!(matches!(
            join(&config, &other),
            Err(DaemonError::Foreign { .. })
        ));
    }

    /// A directory that member 1 has used, and its configuration, which defines the cluster.
    fn used_directory() -> (tempfile::TempDir, NodeConfig) {
        let dir = tempfile::tempdir().unwrap();
        let cluster: ClusterDefinition = serde_json::from_str(CLUSTER).unwrap();
        VoterStore::open(&dir.path().join(LOG_FILE), cluster.id, NodeId(1)).unwrap();
        let config = NodeConfig {
            dir: dir.path().into(),
            cluster: Some(cluster),
            ..NodeConfig::parse(GOOD).unwrap()
        };
        load(&config).unwrap().unwrap().store(dir.path()).unwrap();
        (dir, config)
    }

    fn replace_in(path: &Path, old: &str, new: &str) {
        let text = std::fs::read_to_string(path).unwrap();
        assert!(text.contains(old));
        std::fs::write(path, text.replace(old, new)).unwrap();
    }

    #[test]
    fn the_configuration_replaces_two_damaged_copies() {
        for (old, new) in [("{", "["), ("4d", "4e"), ("\"id\": 1", "\"id\": 3")] {
            let (dir, mut config) = used_directory();
            let intact = load(&config).unwrap();
            replace_in(&dir.path().join(FILE), old, new);
            replace_in(&dir.path().join("member.json.copy"), "test", "tesu");
            assert_eq!(load(&config).unwrap(), intact);
            // The damage is no excuse for taking another cluster's directory.
            config.cluster.as_mut().unwrap().id = ClusterId::default();
            assert!(matches!(load(&config), Err(DaemonError::Log(_))));
        }
    }

    #[test]
    fn a_damaged_copy_lets_no_configuration_change_the_voters() {
        let (dir, mut config) = used_directory();
        replace_in(&dir.path().join("member.json.copy"), "test", "tesu");
        let members = &mut config.cluster.as_mut().unwrap().members;
        members.push(members[0].clone());
        members[1].id = NodeId(2);
        let error = load(&config).unwrap_err().to_string();
        assert!(error.contains("other voters"), "{error}");
    }
}
