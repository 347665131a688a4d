//! The systemd units of a client: the login to a volume at boot, and the gateway.

use std::path::Path;
use std::time::Duration;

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

/// A stop of `open-iscsi.service`, which unmounts every idle file system on an iSCSI disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InitiatorStop {
    None,
    Running,
    Finished,
}

impl InitiatorStop {
    fn from_properties(shown: &str, since: Duration) -> Self {
        if shown.lines().any(|it| it == "ActiveState=deactivating") {
            return Self::Running;
        }
        let stopped_us = shown
            .lines()
            .find_map(|it| it.strip_prefix("InactiveEnterTimestampMonotonic="));
        match stopped_us.map(str::parse) {
            Some(Ok(us)) if Duration::from_micros(us) > since => Self::Finished,
            _ => Self::None,
        }
    }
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

    /// Whether open-iscsi has been stopping after `since`, on the monotonic clock.
    pub async fn initiator_stop_since(&self, since: Duration) -> Outcome<InitiatorStop> {
        let properties = "--property=ActiveState,InactiveEnterTimestampMonotonic";
        let args = ["show", properties, "open-iscsi.service"];
        let shown = self.systemctl.run(&args, &[]).await?;
        Ok(InitiatorStop::from_properties(&shown, since))
    }

    /// Whether the mount unit for the absolute path `point` requires this unit.
    pub async fn is_required_by(&self, point: &str) -> Outcome<bool> {
        let args = ["show", "--property=Requires", "--value", point];
        Ok(self.systemctl.run(&args, &[]).await?.contains(&self.name))
    }

    /// Starts or restarts the mount unit for `point`, without waiting for its device. It fails
    /// rather than cancel another job, such as a stop of this unit.
    pub async fn queue_mount_job(&self, verb: &str, point: &str) -> Outcome {
        let args = [verb, "--no-block", "--job-mode=fail", point];
        self.systemctl.run(&args, &[]).await?;
        Ok(())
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_recent_stop_of_open_iscsi_counts() {
        for (state, stopped_us, stop) in [
            ("inactive", 0, InitiatorStop::None),
            ("active", 4_000_000, InitiatorStop::None),
            ("deactivating", 0, InitiatorStop::Running),
            ("active", 6_000_000, InitiatorStop::Finished),
        ] {
            let shown =
                format!("ActiveState={state}\nInactiveEnterTimestampMonotonic={stopped_us}\n");
            let since = Duration::from_secs(5);
            assert_eq!(InitiatorStop::from_properties(&shown, since), stop);
        }
    }
}
