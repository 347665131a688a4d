//! A volume's limits on IOPS and bandwidth, in the volume verbs.

use clap::Args;
use proto::cluster::{ClusterStatus, QosChange, QosOptions, VolumeInfo, VolumeSpec};

use crate::failure::Outcome;

#[derive(Debug, Args)]
#[group(skip)]
pub struct Create {}

impl Create {
    pub fn options(&self, _: &ClusterStatus, _: &VolumeSpec) -> Outcome<QosOptions> {
        Ok(QosOptions::default())
    }
}

/// Each flag belongs to the group `setting`.
#[derive(Debug, Args)]
#[group(skip)]
pub struct Set {}

impl Set {
    pub fn change(&self, _: &ClusterStatus, _: &VolumeInfo) -> Outcome<QosChange> {
        Ok(QosChange::default())
    }
}

/// The options in words, one line each.
pub fn describe(_: &VolumeInfo) -> Vec<String> {
    Vec::new()
}
