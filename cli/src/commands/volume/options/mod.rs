//! The flags of `create-volume` and `set-volume` that stand for a volume's options.

mod encryption;
mod failover;
mod qos;
mod scsi;
mod write_path;

use clap::Args;
use proto::cluster::{ClusterStatus, OptionsChange, Refusal, VolumeInfo, VolumeOptions, VolumeSpec, is_default};
use proto::level::FeatureLevel;

use crate::failure::{Failure, Outcome};

#[derive(Debug, Args)]
#[group(skip)]
pub struct Create {
    #[command(flatten)]
    pub qos: qos::Create,
    #[command(flatten)]
    pub write_path: write_path::Create,
    #[command(flatten)]
    pub scsi: scsi::Create,
    #[command(flatten)]
    pub failover: failover::Create,
    #[command(flatten)]
    pub encryption: encryption::Create,
}

impl Create {
    /// The options for the volume `spec`.
    pub fn options(&self, status: &ClusterStatus, spec: &VolumeSpec) -> Outcome<VolumeOptions> {
        let options = VolumeOptions {
            qos: self.qos.options(status, spec)?,
            write_path: self.write_path.options(status, spec)?,
            scsi: self.scsi.options(status, spec)?,
            failover: self.failover.options(status, spec)?,
            encryption: self.encryption.options(status, spec)?,
        };
        check_level(status, options)
    }
}

#[derive(Debug, Args)]
#[group(skip)]
pub struct Set {
    #[command(flatten)]
    qos: qos::Set,
    #[command(flatten)]
    write_path: write_path::Set,
    #[command(flatten)]
    scsi: scsi::Set,
    #[command(flatten)]
    failover: failover::Set,
    #[command(flatten)]
    encryption: encryption::Set,
}

impl Set {
    /// The change that the flags ask for.
    pub fn change(&self, status: &ClusterStatus, volume: &VolumeInfo) -> Outcome<OptionsChange> {
        let change = OptionsChange {
            qos: self.qos.change(status, volume)?,
            write_path: self.write_path.change(status, volume)?,
            scsi: self.scsi.change(status, volume)?,
            failover: self.failover.change(status, volume)?,
            encryption: self.encryption.change(status, volume)?,
        };
        check_level(status, change)
    }
}

/// An older member would ignore the options instead of refusing them.
pub(super) fn check_level<T: Default + PartialEq>(status: &ClusterStatus, value: T) -> Outcome<T> {
    if !is_default(&value) {
        let allowed = status.view.feature_level.require(FeatureLevel::VOLUME_OPTIONS, "this option");
        allowed.map_err(|refusal: Refusal| Failure::new(refusal.to_string()))?;
    }
    Ok(value)
}

/// A volume's options in words, one line each.
pub fn describe(volume: &VolumeInfo) -> Vec<String> {
    [qos::describe, write_path::describe, scsi::describe, failover::describe, encryption::describe]
        .iter()
        .flat_map(|describe| describe(volume))
        .collect()
}

/// The lines of [`describe`] for the groups of options that `change` touches.
pub fn describe_changed(volume: &VolumeInfo, change: &OptionsChange) -> Vec<String> {
    let groups = [
        (is_default(&change.qos), qos::describe(volume)),
        (is_default(&change.write_path), write_path::describe(volume)),
        (is_default(&change.scsi), scsi::describe(volume)),
        (is_default(&change.failover), failover::describe(volume)),
        (is_default(&change.encryption), encryption::describe(volume)),
    ];
    groups.into_iter().filter(|(unchanged, _)| !unchanged).flat_map(|(_, lines)| lines).collect()
}
