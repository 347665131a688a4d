//! The options of a volume. Any value other than the default needs feature level 3.

use serde::{Deserialize, Serialize};

use super::*;

/// The options of a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeOptions {
    #[serde(default, skip_serializing_if = "is_default")]
    pub qos: QosOptions,
    #[serde(default, skip_serializing_if = "is_default")]
    pub write_path: WritePathOptions,
    #[serde(default, skip_serializing_if = "is_default")]
    pub scsi: ScsiOptions,
    #[serde(default, skip_serializing_if = "is_default")]
    pub failover: FailoverOptions,
    #[serde(default, skip_serializing_if = "is_default")]
    pub encryption: EncryptionOptions,
    /// Needs feature level 4.
    #[doc(hidden)]
    #[serde(default, skip_serializing_if = "is_default")]
    pub labels: Labels,
    /// Needs feature level 4.
    #[doc(hidden)]
    #[serde(default, skip_serializing_if = "is_default")]
    pub protocol: Protocol,
    /// Only in a [`VolumeSpec`]: the volume starts with an empty access list, even on a cluster without TLS. Needs
    /// feature level 4.
    #[doc(hidden)]
    #[serde(default, skip_serializing_if = "is_default")]
    pub restricted: bool,
    /// Needs feature level 4.
    #[doc(hidden)]
    #[serde(default, skip_serializing_if = "is_default")]
    pub links: LinkOptions,
}

/// Changes of a volume's options, which are applied together or not at all. The default changes nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OptionsChange {
    #[serde(default, skip_serializing_if = "is_default")]
    pub qos: QosChange,
    #[serde(default, skip_serializing_if = "is_default")]
    pub write_path: WritePathChange,
    #[serde(default, skip_serializing_if = "is_default")]
    pub scsi: ScsiChange,
    #[serde(default, skip_serializing_if = "is_default")]
    pub failover: FailoverChange,
    #[serde(default, skip_serializing_if = "is_default")]
    pub encryption: EncryptionChange,
    /// Needs feature level 4.
    #[doc(hidden)]
    #[serde(default, skip_serializing_if = "is_default")]
    pub labels: LabelsChange,
    /// Needs feature level 4, and a volume that no gateway serves at the moment.
    #[doc(hidden)]
    #[serde(default, skip_serializing_if = "is_default")]
    pub protocol: Option<Protocol>,
    /// From now on, only the initiators on the access list may log in. Needs feature level 4.
    #[doc(hidden)]
    #[serde(default, skip_serializing_if = "is_default")]
    pub restrict: bool,
    /// Needs feature level 4.
    #[doc(hidden)]
    #[serde(default, skip_serializing_if = "is_default")]
    pub links: LinkChange,
}

impl VolumeOptions {
    /// The lowest feature level that has every option that is set.
    #[doc(hidden)]
    pub fn needed_level(&self) -> FeatureLevel {
        let levels = [
            (self.protocol != Protocol::Iscsi, FeatureLevel::NVME),
            (self.restricted, FeatureLevel::EXCLUSIVE_ACCESS),
            (!is_default(&self.links), FeatureLevel::LINK_OPTIONS),
            (!self.labels.is_empty(), FeatureLevel::LABELS),
            (!is_default(self), FeatureLevel::VOLUME_OPTIONS),
        ];
        highest_used(levels)
    }
}

impl OptionsChange {
    /// The lowest feature level that has every change that is set.
    #[doc(hidden)]
    pub fn needed_level(&self) -> FeatureLevel {
        let levels = [
            (self.protocol.is_some(), FeatureLevel::NVME),
            (self.restrict, FeatureLevel::EXCLUSIVE_ACCESS),
            (!is_default(&self.links), FeatureLevel::LINK_OPTIONS),
            (!is_default(&self.labels), FeatureLevel::LABELS),
            (true, FeatureLevel::VOLUME_OPTIONS),
        ];
        highest_used(levels)
    }
}

fn highest_used(levels: [(bool, FeatureLevel); 5]) -> FeatureLevel {
    levels.into_iter().filter(|(is_used, _)| *is_used).map(|(_, level)| level).max().unwrap_or_default()
}
