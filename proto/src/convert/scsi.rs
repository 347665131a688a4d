//! Conversion of the messages in `scsi.proto`.

use super::*;

impl TryFrom<pb::ScsiOptions> for ScsiOptions {
    type Error = BadMessage;
    fn try_from(_: pb::ScsiOptions) -> Checked<Self> {
        Ok(Self {})
    }
}
impl From<ScsiOptions> for pb::ScsiOptions {
    fn from(_: ScsiOptions) -> Self {
        Self {}
    }
}

impl TryFrom<pb::ScsiChange> for ScsiChange {
    type Error = BadMessage;
    fn try_from(_: pb::ScsiChange) -> Checked<Self> {
        Ok(Self {})
    }
}
impl From<ScsiChange> for pb::ScsiChange {
    fn from(_: ScsiChange) -> Self {
        Self {}
    }
}
