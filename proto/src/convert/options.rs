//! Conversion of the messages in `options.proto`.

use super::*;

impl TryFrom<pb::VolumeOptions> for VolumeOptions {
    type Error = BadMessage;
    fn try_from(pb: pb::VolumeOptions) -> Checked<Self> {
        Ok(Self {
            qos: optional(pb.qos)?,
            write_path: optional(pb.write_path)?,
            scsi: optional(pb.scsi)?,
            failover: optional(pb.failover)?,
            encryption: optional(pb.encryption)?,
        })
    }
}
impl From<VolumeOptions> for pb::VolumeOptions {
    fn from(value: VolumeOptions) -> Self {
        Self {
            qos: unless_default(value.qos),
            write_path: unless_default(value.write_path),
            scsi: unless_default(value.scsi),
            failover: unless_default(value.failover),
            encryption: unless_default(value.encryption),
        }
    }
}

impl TryFrom<pb::OptionsChange> for OptionsChange {
    type Error = BadMessage;
    fn try_from(pb: pb::OptionsChange) -> Checked<Self> {
        Ok(Self {
            qos: optional(pb.qos)?,
            write_path: optional(pb.write_path)?,
            scsi: optional(pb.scsi)?,
            failover: optional(pb.failover)?,
            encryption: optional(pb.encryption)?,
        })
    }
}
impl From<OptionsChange> for pb::OptionsChange {
    fn from(value: OptionsChange) -> Self {
        Self {
            qos: unless_default(value.qos),
            write_path: unless_default(value.write_path),
            scsi: unless_default(value.scsi),
            failover: unless_default(value.failover),
            encryption: unless_default(value.encryption),
        }
    }
}

/// Converts a message whose absence stands for the default value.
pub fn optional<P, T: Default + TryFrom<P, Error = BadMessage>>(message: Option<P>) -> Checked<T> {
    message.map_or_else(|| Ok(T::default()), T::try_from)
}

/// The inverse of [`optional`].
pub fn unless_default<P, T: Default + PartialEq + Into<P>>(value: T) -> Option<P> {
    (!is_default(&value)).then(|| value.into())
}
