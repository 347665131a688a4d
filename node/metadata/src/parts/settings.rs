//! The cluster's settings by key. The prefix of the target names is one of them.

use std::collections::BTreeMap;

use proto_cluster::cluster::{Conflict, IqnPrefix, OverLimit, Refused};

use super::Change;

/// Most settings. A new key is then refused.
pub const MAX_SETTINGS: usize = 256;
const IQN_PREFIX: &str = "iqn-prefix";

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Settings {
    by_key: BTreeMap<String, String>,
}

impl Settings {
    pub(crate) fn restore(stored: Vec<(String, String)>) -> Self {
        Self {
            by_key: stored.into_iter().collect(),
        }
    }

    pub(crate) fn stored(&self) -> Vec<(String, String)> {
        self.by_key.clone().into_iter().collect()
    }

    pub(crate) fn set(
        &mut self,
        key: String,
        value: Option<String>,
        change: &mut Change,
    ) -> Result<(), Refused> {
        if !self.by_key.contains_key(&key) && self.by_key.len() >= MAX_SETTINGS {
            return Err(OverLimit::Settings { most: MAX_SETTINGS }.into());
        }
        let before = match value.clone() {
            Some(value) => self.by_key.insert(key, value),
            None => self.by_key.remove(&key),
        };
        change.mark_if(before != value);
        Ok(())
    }

    pub(crate) fn trash_ms(&self) -> u64 {
        self.by_key
            .get(proto_cluster::cluster::TRASH_SETTING)
            .and_then(|ms| ms.parse().ok())
            .unwrap_or(0)
    }

    pub(crate) fn iqn_prefix(&self) -> IqnPrefix {
        self.by_key
            .get(IQN_PREFIX)
            .and_then(|prefix| prefix.parse().ok())
            .unwrap_or_default()
    }

    pub(crate) fn set_iqn_prefix(
        &mut self,
        prefix: IqnPrefix,
        has_volumes: bool,
        change: &mut Change,
    ) -> Result<(), Refused> {
        let current = self.iqn_prefix();
        if prefix != current && has_volumes {
            return Err(Conflict::IqnPrefixInUse { current }.into());
        }
        self.set(IQN_PREFIX.into(), Some(prefix.to_string()), change)
    }
}
