//! Conversion of the messages in `access.proto`.

use super::*;

impl TryFrom<pb::VolumeAccess> for VolumeAccess {
    type Error = BadMessage;
    fn try_from(_: pb::VolumeAccess) -> Checked<Self> {
        Ok(Self {})
    }
}
impl From<VolumeAccess> for pb::VolumeAccess {
    fn from(_: VolumeAccess) -> Self {
        Self {}
    }
}
