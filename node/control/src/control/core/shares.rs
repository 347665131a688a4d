//! Keeps a share's settings from gateways that would ignore them.

use super::*;

impl ControlCore {
    /// Refuses a setting that one of the share's gateways lacks. The leader would stop renewing such
    /// an owner's lease, but until its end a read-only share would stay writable.
    pub(super) fn check_share_gateways(&self, command: &Command) -> Result<(), Refused> {
        let Command::ChangeOptions { volume, change } = command else {
            return Ok(());
        };
        let Some(before) = self.machine.volumes().get(volume) else {
            return Ok(());
        };
        let needed = change.share.needed_level();
        // The metadata refuses what the cluster's level lacks.
        if needed <= FeatureLevel::SHARES || needed > self.machine.feature_level() {
            return Ok(());
        }
        let mut after = before.clone();
        after.options = before.options.changed(change);
        if after.gateway_level() <= before.gateway_level() {
            return Ok(());
        }
        let owner = before.session.owner();
        let owner = owner.filter(|owner| !is_library_client(owner));
        if let Some(owner) = owner.filter(|owner| self.versions.gateway(owner).is_none()) {
            return Err(NotReady::GatewayVersionUnknown {
                gateway: owner.to_owned(),
                volume: before.name.clone(),
            }
            .into());
        }
        for gateway in before.gateways().chain(owner) {
            if let Some(software) = self.versions.gateway(gateway) {
                after.check_gateway(gateway, software)?;
            }
        }
        Ok(())
    }
}
