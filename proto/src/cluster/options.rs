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
}
