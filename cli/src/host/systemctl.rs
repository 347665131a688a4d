//! The systemd units of a client: the login to a volume at boot, and the gateway.

use std::path::Path;

use super::tool::Tool;
use crate::failure::Outcome;

const GATEWAY_UNIT: &str = "md99-gateway.service";

fn systemctl() -> Option<Tool> {
    if Path::new("/run/systemd/system").is_dir() {
        Tool::find("systemctl")
    } else {
        None
    }
}

/// Restarts the packaged gateway. Returns false, and does nothing, unless its unit is running or
/// trying to.
pub async fn restart_gateway() -> Outcome<bool> {
    let Some(systemctl) = systemctl() else {
        return Ok(false);
    };
    let state = systemctl
        .run(
            &["show", "--property=ActiveState", "--value", GATEWAY_UNIT],
            &[],
        )
        .await?;
    if !["active", "activating", "failed"].contains(&state.trim()) {
        return Ok(false);
    }
    let restarted = systemctl.run(&["restart", GATEWAY_UNIT], &[]).await;
    restarted.map(|_| true).map_err(|failure| {
        failure
            .next(format!("see `journalctl -u {GATEWAY_UNIT}`"))
            .into()
    })
}

/// Whether systemd is shutting the host down.
pub async fn is_shutting_down() -> bool {
    let Some(systemctl) = systemctl() else {
        return false;
    };
    systemctl
        .run(&["is-system-running"], &[1])
        .await
        .is_ok_and(|state| state.trim() == "stopping")
}

/// One instance of `md99-volume@.service`.
pub struct VolumeUnit {
    systemctl: Tool,
    name: String,
}

impl VolumeUnit {
    /// `None` if this host does not run systemd or lacks the unit file.
    pub async fn find(volume: &str) -> Outcome<Option<Self>> {
        let Some(systemctl) = systemctl() else {
            return Ok(None);
        };
        // Every character of a volume name is valid in a unit name. Like the IQN, the unit ignores
        // case.
        let name = format!("md99-volume@{}.service", volume.to_ascii_lowercase());
        let state = systemctl
            .run(&["show", "--property=LoadState", "--value", &name], &[])
            .await?;
        Ok((state.trim() == "loaded").then_some(Self { systemctl, name }))
    }

    /// The unit's full name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Starts the unit now and at every boot.
    pub async fn enable(&self) -> Outcome {
        Ok(self
            .systemctl
            .run(&["enable", "--now", &self.name], &[])
            .await
            .map(drop)?)
    }

    /// Stops the unit, which also ends its login attempts, and keeps it from starting at boot.
    pub async fn disable(&self) -> Outcome {
        Ok(self
            .systemctl
            .run(&["disable", "--now", &self.name], &[])
            .await
            .map(drop)?)
    }
}
