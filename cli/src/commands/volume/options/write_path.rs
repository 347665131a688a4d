//! How a volume's writes reach its replicas, in the volume verbs.

use clap::Args;
use proto::cluster::{ClusterStatus, VolumeInfo, VolumeSpec, WritePathChange, WritePathOptions};

use crate::failure::Outcome;

#[derive(Debug, Args)]
#[group(skip)]
pub struct Create {}

impl Create {
    pub fn options(&self, _: &ClusterStatus, _: &VolumeSpec) -> Outcome<WritePathOptions> {
        Ok(WritePathOptions::default())
    }
}

/// Each flag belongs to the group `setting`.
#[derive(Debug, Args)]
#[group(skip)]
pub struct Set {}

impl Set {
    pub fn change(&self, _: &ClusterStatus, _: &VolumeInfo) -> Outcome<WritePathChange> {
        Ok(WritePathChange::default())
    }
}

/// The options in words, one line each.
pub fn describe(_: &VolumeInfo) -> Vec<String> {
    Vec::new()
}
