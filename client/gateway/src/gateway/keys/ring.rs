//! Decides which volumes a gateway may serve, from its keys and its own record of encrypted
//! volumes.
//!
//! The servers control the metadata. They could present an encrypted volume as plain, or put
//! another volume under its name, and then read what an initiator writes. The record therefore
//! matches by name as well as by id.

use std::collections::BTreeMap;
use std::sync::Arc;

use client_engine::crypt::{Encryption, VolumeKey};
use proto_base::id::VolumeId;
use proto_cluster::cluster::{KeyId, VolumeInfo};
use serde::{Deserialize, Serialize};

/// A volume that was once unlocked on this gateway.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Known {
    pub volume: VolumeId,
    pub key_id: KeyId,
}

/// The known volumes, by their names in lower case, as in target names.
pub(super) type Record = BTreeMap<String, Known>;

/// The volume that a key unlocks.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::gateway) enum VolumeAge {
    /// It has just been created, so an entry under its name is that of an earlier volume.
    New,
    Existing,
}

/// Why a gateway does not serve a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::gateway) enum Lock {
    NoKey,
    /// The record has another key for this volume, or the metadata has none.
    Disagrees,
    /// The configuration has a key for this volume, but the metadata says that it is plain.
    ConfiguredButPlain,
}

#[derive(Default)]
pub(super) struct Ring {
    pub record: Record,
    /// The names that the configuration unlocks.
    pub configured: Vec<String>,
    /// Each belongs to the record's entry of the same name.
    keys: BTreeMap<String, Arc<VolumeKey>>,
}

impl Ring {
    pub(super) fn new(record: Record, configured: Vec<String>) -> Self {
        Self {
            record,
            configured,
            keys: BTreeMap::new(),
        }
    }

    pub(super) fn decide(&self, volume: &VolumeInfo) -> Result<Encryption, Lock> {
        self.decide_for(&volume.name, volume.id, volume.options.encryption.key_id)
    }

    fn decide_for(
        &self,
        name: &str,
        id: VolumeId,
        key_id: Option<KeyId>,
    ) -> Result<Encryption, Lock> {
        let name = name.to_ascii_lowercase();
        let mut entries = self
            .record
            .iter()
            .filter(|(known_name, known)| **known_name == name || known.volume == id);
        // An invalid name could yield the target name of another volume.
        if proto_cluster::check::check_name("name", &name).is_err()
            || entries.any(|(_, it)| Some(it.key_id) != key_id)
        {
            return Err(Lock::Disagrees);
        }
        match key_id {
            Some(_) => self
                .keys
                .get(&name)
                .cloned()
                .map(Encryption::Key)
                .ok_or(Lock::NoKey),
            None if self
                .configured
                .iter()
                .any(|it| it.eq_ignore_ascii_case(&name)) =>
            {
                Err(Lock::ConfiguredButPlain)
            }
            None => Ok(Encryption::Plain),
        }
    }

    /// The record after an unlock; `None` if the key contradicts it. The key of a new volume
    /// replaces an older entry.
    pub(super) fn recorded(&self, name: &str, known: Known, age: VolumeAge) -> Option<Record> {
        if age == VolumeAge::Existing
            && self.decide_for(name, known.volume, Some(known.key_id)) == Err(Lock::Disagrees)
        {
            return None;
        }
        let mut record = self.record.clone();
        record.insert(name.to_ascii_lowercase(), known);
        Some(record)
    }

    /// Call it once the result of [`Self::recorded`] is in place. A key that is present stays,
    /// since sessions share it.
    pub(super) fn insert(&mut self, name: &str, key: VolumeKey) {
        if self.key(name).is_none_or(|present| **present != key) {
            self.keys.insert(name.to_ascii_lowercase(), key.into());
        }
    }

    pub(super) fn key(&self, name: &str) -> Option<&Arc<VolumeKey>> {
        self.keys.get(&name.to_ascii_lowercase())
    }

    pub(super) fn remove(&mut self, name: &str) -> Option<Arc<VolumeKey>> {
        self.keys.remove(&name.to_ascii_lowercase())
    }

    /// Drops the key of a deleted volume, under every name that it has had. A restored copy or a
    /// clone has the same key, and may have taken such a name: the key stays where `is_needed` says
    /// so. Returns whether a key was dropped.
    pub(super) fn wipe(
        &mut self,
        volume: VolumeId,
        last_name: &str,
        key_id: Option<KeyId>,
        is_needed: &dyn Fn(&str, KeyId) -> bool,
    ) -> bool {
        let before = self.keys.len();
        self.keys.retain(|name, key| {
            let is_own = name.eq_ignore_ascii_case(last_name)
                || self.record.get(name).is_some_and(|it| it.volume == volume);
            !is_own || Some(key.id()) != key_id || is_needed(name, key.id())
        });
        self.keys.len() < before
    }
}

#[cfg(test)]
mod tests {
    use proto_cluster::cluster::Hex;

    use super::*;

    #[test]
    fn deleted_volume_loses_its_key_under_an_earlier_name_but_its_restored_copy_does_not() {
        let key = VolumeKey::generate();
        let id = VolumeId::default();
        let key_id = Some(key.id());
        let mut ring = Ring::default();
        ring.record = ring
            .recorded(
                "db",
                Known {
                    volume: id,
                    key_id: key.id(),
                },
                VolumeAge::New,
            )
            .unwrap();
        ring.insert("db", key);
        assert!(!ring.wipe(id, "db", key_id, &|name, _| name == "db"));
        assert!(!ring.wipe(VolumeId(uuid::Uuid::max()), "clone", key_id, &|_, _| false));
        assert!(ring.wipe(id, "renamed", key_id, &|_, _| false));
        assert!(ring.key("db").is_none());
    }

    #[test]
    fn metadata_that_disagrees_with_the_record_is_refused() {
        let key = VolumeKey::generate();
        let id = VolumeId::default();
        let other_id = VolumeId(uuid::Uuid::max());
        let key_id = Some(key.id());
        let other_key = Some(Hex([9; 32]));
        let mut ring = Ring::new(Record::new(), vec!["Auto".into()]);
        ring.record = ring
            .recorded(
                "Backup",
                Known {
                    volume: id,
                    key_id: key.id(),
                },
                VolumeAge::Existing,
            )
            .unwrap();
        assert_eq!(ring.decide_for("Backup", id, key_id), Err(Lock::NoKey));
        ring.insert("Backup", key);
        assert!(matches!(
            ring.decide_for("Backup", id, key_id),
            Ok(Encryption::Key(_))
        ));
        for (name, id, key_id, expected) in [
            ("Backup", id, None, Err(Lock::Disagrees)),
            ("Backup", id, other_key, Err(Lock::Disagrees)),
            ("bACKUP", other_id, None, Err(Lock::Disagrees)),
            ("md99:backup", other_id, None, Err(Lock::Disagrees)),
            ("renamed", id, None, Err(Lock::Disagrees)),
            ("renamed", id, key_id, Err(Lock::NoKey)),
            ("auto", other_id, None, Err(Lock::ConfiguredButPlain)),
            ("other", other_id, other_key, Err(Lock::NoKey)),
            ("other", other_id, None, Ok(Encryption::Plain)),
        ] {
            assert_eq!(ring.decide_for(name, id, key_id), expected, "{name}");
        }
        let recreated = Known {
            volume: other_id,
            key_id: Hex([9; 32]),
        };
        assert_eq!(
            ring.recorded("backup", recreated.clone(), VolumeAge::Existing),
            None
        );
        assert_eq!(
            ring.recorded("backup", recreated.clone(), VolumeAge::New)
                .unwrap()["backup"],
            recreated
        );
    }
}
