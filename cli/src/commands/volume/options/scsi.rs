//! How a volume appears as a SCSI logical unit, in the volume verbs.

use clap::Args;
use proto::cluster::{ClusterStatus, ScsiChange, ScsiOptions, VolumeInfo, VolumeSpec};

use crate::failure::Outcome;

#[derive(Debug, Args)]
#[group(skip)]
pub struct Create {}

impl Create {
    pub fn options(&self, _: &ClusterStatus, _: &VolumeSpec) -> Outcome<ScsiOptions> {
        Ok(ScsiOptions::default())
    }
}

/// Each flag belongs to the group `setting`.
#[derive(Debug, Args)]
#[group(skip)]
pub struct Set {}

impl Set {
    pub fn change(&self, _: &ClusterStatus, _: &VolumeInfo) -> Outcome<ScsiChange> {
        Ok(ScsiChange::default())
    }
}

/// The options in words, one line each.
pub fn describe(_: &VolumeInfo) -> Vec<String> {
    Vec::new()
}
