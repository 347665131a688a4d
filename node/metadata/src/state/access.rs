//! Which initiators may log in to a volume, as raft stores it.

use proto_base::id::VolumeId;
use proto_cluster::cluster::*;
use proto_cluster::level::FeatureLevel;
use serde::{Deserialize, Serialize};

use super::{Answer, Change, Metadata};
use crate::snapshot::BadSnapshot;

/// Most access entries over all volumes, which bounds views and snapshots. A further one is
/// refused.
pub const MAX_ALL_ENTRIES: usize = 2 * super::MAX_VOLUMES;
/// [`MAX_ALL_ENTRIES`] below [`FeatureLevel::MANY_VOLUMES`].
const OLD_MAX_ALL_ENTRIES: usize = 4096;

/// A change of a volume's access list.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AccessCommand {
    /// Adds an entry or replaces the one of its name, and restricts the volume to its list.
    Allow {
        volume: VolumeId,
        entry: AccessEntry,
    },
    /// Removes an entry. The volume stays restricted.
    Revoke { volume: VolumeId, initiator: String },
    /// Like `Allow`, but refused if the list has an entry of another name.
    #[doc(hidden)]
    AllowSole {
        volume: VolumeId,
        entry: AccessEntry,
    },
}

impl AccessCommand {
    #[doc(hidden)]
    pub fn volume(&self) -> VolumeId {
        let (Self::Allow { volume, .. }
        | Self::AllowSole { volume, .. }
        | Self::Revoke { volume, .. }) = self;
        *volume
    }

    pub(crate) fn needed_level(&self) -> FeatureLevel {
        match self {
            Self::AllowSole { .. } => FeatureLevel::EXCLUSIVE_ACCESS,
            Self::Allow { entry, .. } => entry_level(entry),
            Self::Revoke { .. } => FeatureLevel::ACCESS_LISTS,
        }
    }
}

fn entry_level(entry: &AccessEntry) -> FeatureLevel {
    match Protocol::of_name(&entry.initiator) {
        Protocol::Iscsi => FeatureLevel::ACCESS_LISTS,
        Protocol::Nvme => FeatureLevel::NVME,
    }
}

impl Metadata {
    pub(super) fn apply_access(
        &mut self,
        command: AccessCommand,
        change: &mut Change,
    ) -> Result<Answer, Refused> {
        let id = command.volume();
        let volume = self.volumes.live(id)?;
        if let AccessCommand::AllowSole { entry, .. } = &command
            && let Some(other) = volume
                .access
                .entries
                .iter()
                .find(|other| other.initiator != entry.initiator)
        {
            return Err(Refused::volume(
                &volume.name,
                VolumeIs::Granted {
                    initiator: other.initiator.clone(),
                },
            ));
        }
        let most = if self.feature_level >= FeatureLevel::MANY_VOLUMES {
            MAX_ALL_ENTRIES
        } else {
            OLD_MAX_ALL_ENTRIES
        };
        let mut entries = volume.access.entries.clone();
        let name = || volume.name.clone();
        let find = |name: &String| {
            volume
                .access
                .entries
                .binary_search_by(|entry| entry.initiator.cmp(name))
        };
        match command {
            AccessCommand::Allow { entry, .. } | AccessCommand::AllowSole { entry, .. } => {
                entry.check().map_err(|error| BadValue::AccessEntry {
                    volume: name(),
                    error,
                })?;
                match find(&entry.initiator) {
                    Ok(at) => entries[at] = entry,
                    Err(_) if entries.len() >= MAX_ACCESS_ENTRIES => {
                        return Err(OverLimit::AccessEntries {
                            volume: name(),
                            most: MAX_ACCESS_ENTRIES,
                        }
                        .into());
                    }
                    Err(_) if self.access_entries() >= most => {
                        return Err(OverLimit::AllAccessEntries {
                            volume: name(),
                            most,
                        }
                        .into());
                    }
                    Err(at) => entries.insert(at, entry),
                }
            }
            AccessCommand::Revoke { initiator, .. } => {
                entries.remove(
                    find(&initiator).map_err(|_| Conflict::UnknownInitiator { volume: name() })?,
                );
            }
        }
        let has_other_names = entries.len() != volume.access.entries.len();
        let mut changed = volume.clone();
        changed.access = VolumeAccess {
            restricted: true,
            entries,
        };
        if has_other_names {
            super::options::locality::follow_hosts(&mut changed);
        }
        change.set(self.volumes.get_mut(id)?, changed);
        Ok(Answer::Done)
    }

    fn access_entries(&self) -> usize {
        self.volumes
            .iter()
            .map(|volume| volume.access.entries.len())
            .sum()
    }

    /// Checks the access lists of a decoded snapshot.
    pub(crate) fn check_access(&self) -> Result<(), BadSnapshot> {
        for volume in self.volumes.iter() {
            let VolumeAccess {
                restricted,
                entries,
            } = &volume.access;
            let is_valid = entries.len() <= if *restricted { MAX_ACCESS_ENTRIES } else { 0 }
                && entries.is_sorted_by(|a, b| a.initiator < b.initiator)
                && entries
                    .iter()
                    .all(|entry| entry.check().is_ok() && entry_level(entry) <= self.feature_level)
                && (!restricted || self.feature_level >= FeatureLevel::ACCESS_LISTS);
            if !is_valid {
                return Err(BadSnapshot::senseless(format!(
                    "volume {}: invalid access list",
                    volume.id
                )));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use proto_cluster::level::Software;
    use uuid::Uuid;

    use super::*;
    use crate::state::tests::{Bench, VOLUME};
    use crate::{Command, Proposal};

    fn bench() -> Bench {
        let mut bench = Bench::ready();
        bench.ok(Command::RaiseFeatureLevel {
            level: FeatureLevel::ACCESS_LISTS,
        });
        bench
    }

    fn allow(name: &str, read_only: bool) -> Command {
        let entry = AccessEntry {
            initiator: name.into(),
            read_only,
            ..AccessEntry::default()
        };
        Command::Access(AccessCommand::Allow {
            volume: VOLUME,
            entry,
        })
    }

    fn revoke(name: &str) -> Command {
        Command::Access(AccessCommand::Revoke {
            volume: VOLUME,
            initiator: name.into(),
        })
    }

    fn refusal(bench: &mut Bench, command: Command) -> String {
        let machine = &mut bench.machine;
        let request = RequestId {
            id: Uuid::new_v4(),
            since: 0,
        };
        let before = machine.volumes.clone();
        let Answer::Refused(why) =
            machine.apply(machine.applied + 1, 1, Proposal { request, command })
        else {
            panic!("accepted")
        };
        assert_eq!(machine.volumes, before);
        why.to_string()
    }

    #[test]
    fn volume_stays_restricted_without_entries_and_refuses_old_gateways() {
        let mut bench = bench();
        let admits_old = |bench: &Bench| {
            bench.machine.volumes[&VOLUME].admit_gateway("a", &Software::unreported())
        };
        assert!(
            refusal(&mut bench, revoke("iqn.a")).contains("no such entry")
                && admits_old(&bench).is_ok()
        );
        for command in [
            allow("iqn.b", false),
            allow("iqn.a", false),
            allow("iqn.b", true),
            revoke("iqn.a"),
        ] {
            bench.ok(command);
        }
        assert!(matches!(
            bench.machine.volumes[&VOLUME].access.entries[..],
            [AccessEntry {
                read_only: true,
                ..
            }]
        ));
        bench.ok(revoke("iqn.b"));
        assert_eq!(
            bench.machine.volumes[&VOLUME].access,
            VolumeAccess {
                restricted: true,
                entries: vec![]
            }
        );
        assert!(admits_old(&bench).is_err());
    }

    #[test]
    fn invalid_early_and_excess_entries_are_refused() {
        assert!(refusal(&mut Bench::ready(), allow("iqn.a", false)).contains("finish-upgrade"));
        let mut bench = bench();
        assert!(refusal(&mut bench, allow("iqn.A", false)).contains("lower case"));
        for n in 0..MAX_ACCESS_ENTRIES {
            bench.ok(allow(&format!("iqn.{n}"), false));
        }
        assert!(refusal(&mut bench, allow("iqn.a", false)).contains("revoke one"));
        bench.ok(allow("iqn.0", true));
    }

    #[test]
    fn exclusive_grant_is_refused_while_another_initiator_is_listed() {
        let sole = |name: &str| {
            let entry = AccessEntry {
                initiator: name.into(),
                ..AccessEntry::default()
            };
            Command::Access(AccessCommand::AllowSole {
                volume: VOLUME,
                entry,
            })
        };
        let mut bench = bench();
        for early in [sole("iqn.a"), allow("nqn.a", false)] {
            assert!(refusal(&mut bench, early).contains("feature level 4"));
        }
        bench.ok(Command::RaiseFeatureLevel {
            level: FeatureLevel::EXCLUSIVE_ACCESS,
        });
        bench.ok(sole("iqn.a"));
        bench.ok(sole("iqn.a"));
        assert_eq!(
            refusal(&mut bench, sole("nqn.b")),
            "volume tank is already granted to iqn.a"
        );
        bench.ok(revoke("iqn.a"));
        bench.ok(sole("nqn.b"));
    }

    #[test]
    fn stored_entry_is_read_and_survives_a_snapshot() {
        let stored = concat!(
            "\x03",
            r#"{"request":{"id":"00000000-0000-0000-0000-000000000001","since":0},"command":{"Access":{"Allow":{"#,
            r#""volume":"00000000-0000-0000-0000-000000000001","entry":{"initiator":"iqn.a","#,
            r#""networks":["10.0.0.0/8"],"read_only":true,"#,
            r#""chap":{"user":"u","mutual_user":"t","generated":false,"sealed":"00"}}}}}}"#
        );
        let proposal = Proposal::decode(stored.as_bytes()).unwrap();
        assert_eq!(proposal.encode().unwrap(), stored.as_bytes());
        let mut bench = bench();
        bench.ok(proposal.command);
        assert_eq!(
            Metadata::decode(&bench.machine.encode()).unwrap(),
            bench.machine
        );
        bench
            .machine
            .volumes
            .get_mut(VOLUME)
            .unwrap()
            .access
            .restricted = false;
        assert!(
            Metadata::decode(&bench.machine.encode()).is_err(),
            "its entries would not be enforced"
        );
    }
}
