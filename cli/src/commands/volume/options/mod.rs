//! The flags of `create-volume` and `set-volume` that stand for a volume's options.

mod encryption;
mod failover;
mod links;
pub(super) mod protocol;
mod qos;
mod scsi;
mod write_path;

use clap::Args;
use proto::cluster::{OptionsChange, Protocol, VolumeInfo, VolumeOptions, is_default};

use crate::commands::labels;
use crate::failure::Outcome;

#[derive(Debug, Args)]
#[group(skip)]
pub struct Create {
    /// How hosts reach it: iSCSI or NVMe/TCP
    #[arg(long, default_value = "iscsi", value_parser = protocol::parser())]
    protocol: Protocol,
    #[command(flatten)]
    pub qos: qos::Create,
    #[command(flatten)]
    pub write_path: write_path::Create,
    #[command(flatten)]
    links: links::Create,
    #[command(flatten)]
    pub scsi: scsi::Create,
    #[command(flatten)]
    pub failover: failover::Create,
    #[command(flatten)]
    pub encryption: encryption::Create,
    #[command(flatten)]
    labels: labels::New,
}

impl Create {
    /// The options of a new volume. Its key slots are added once the other flags have been checked.
    pub fn options(&self) -> Outcome<VolumeOptions> {
        Ok(VolumeOptions {
            qos: self.qos.options()?,
            write_path: self.write_path.options(),
            links: self.links.options(),
            scsi: self.scsi.options(),
            failover: self.failover.options(),
            labels: self.labels.labels()?,
            protocol: self.protocol,
            ..Default::default()
        })
    }
}

// A volume's encryption is fixed, and its key slots have verbs of their own.
#[derive(Debug, Args)]
#[group(skip)]
pub struct Set {
    #[command(flatten)]
    qos: qos::Set,
    #[command(flatten)]
    write_path: write_path::Set,
    #[command(flatten)]
    links: links::Set,
    #[command(flatten)]
    scsi: scsi::Set,
    #[command(flatten)]
    failover: failover::Set,
}

impl Set {
    /// The change that the flags ask for.
    pub fn change(&self, volume: &VolumeInfo) -> Outcome<OptionsChange> {
        Ok(OptionsChange {
            qos: self.qos.change(volume)?,
            write_path: self.write_path.change(),
            links: self.links.change(),
            scsi: self.scsi.change(),
            failover: self.failover.change(),
            ..Default::default()
        })
    }
}

/// A volume's options in words, one line each.
pub fn describe(volume: &VolumeInfo) -> Vec<String> {
    [
        qos::describe,
        write_path::describe,
        links::describe,
        scsi::describe,
        failover::describe,
        encryption::describe,
        label_lines,
    ]
    .iter()
    .flat_map(|describe| describe(volume))
    .collect()
}

fn label_lines(volume: &VolumeInfo) -> Vec<String> {
    volume.labels().iter().map(|(key, value)| format!("{:<12} {key}={value}", "label")).collect()
}

/// The lines of [`describe`] for the groups of options that `change` touches.
pub fn describe_changed(volume: &VolumeInfo, change: &OptionsChange) -> Vec<String> {
    let groups = [
        (is_default(&change.qos), qos::describe(volume)),
        (is_default(&change.write_path), write_path::describe(volume)),
        (is_default(&change.links), links::describe(volume)),
        (is_default(&change.scsi), scsi::describe(volume)),
        (is_default(&change.failover), failover::describe(volume)),
        (is_default(&change.labels), label_lines(volume)),
    ];
    groups.into_iter().filter(|(unchanged, _)| !unchanged).flat_map(|(_, lines)| lines).collect()
}
