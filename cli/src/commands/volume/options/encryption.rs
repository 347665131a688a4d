//! A volume's encryption and its wrapped keys, in the volume verbs.

use clap::Args;
use proto::cluster::{ClusterStatus, EncryptionChange, EncryptionOptions, VolumeInfo, VolumeSpec};

use crate::failure::Outcome;

#[derive(Debug, Args)]
#[group(skip)]
pub struct Create {}

impl Create {
    pub fn options(&self, _: &ClusterStatus, _: &VolumeSpec) -> Outcome<EncryptionOptions> {
        Ok(EncryptionOptions::default())
    }
}

/// Each flag belongs to the group `setting`.
#[derive(Debug, Args)]
#[group(skip)]
pub struct Set {}

impl Set {
    pub fn change(&self, _: &ClusterStatus, _: &VolumeInfo) -> Outcome<EncryptionChange> {
        Ok(EncryptionChange::default())
    }
}

/// The options in words, one line each.
pub fn describe(_: &VolumeInfo) -> Vec<String> {
    Vec::new()
}
