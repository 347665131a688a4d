//! The prefix of the cluster's target names. It is stored among the settings.

use proto::cluster::{IqnPrefix, Refusal};

use super::{Answer, Change, Metadata};

const SETTING: &str = "iqn-prefix";

impl Metadata {
    pub(super) fn iqn_prefix(&self) -> IqnPrefix {
        self.settings.get(SETTING).and_then(|prefix| prefix.parse().ok()).unwrap_or_default()
    }

    pub(super) fn set_iqn_prefix(&mut self, prefix: IqnPrefix, change: &mut Change) -> Result<Answer, Refusal> {
        let current = self.iqn_prefix();
        if prefix != current && !self.volumes.is_empty() {
            return Err(Refusal::invalid("IQN prefix", format!("is {current}, and cannot change while volumes exist")));
        }
        self.change_setting(SETTING.into(), Some(prefix.to_string()), change)
    }
}
