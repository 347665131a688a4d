//! Conversion of the messages in `qos.proto`.

use super::*;

impl TryFrom<pb::QosOptions> for QosOptions {
    type Error = BadMessage;
    fn try_from(_: pb::QosOptions) -> Checked<Self> {
        Ok(Self {})
    }
}
impl From<QosOptions> for pb::QosOptions {
    fn from(_: QosOptions) -> Self {
        Self {}
    }
}

impl TryFrom<pb::QosChange> for QosChange {
    type Error = BadMessage;
    fn try_from(_: pb::QosChange) -> Checked<Self> {
        Ok(Self {})
    }
}
impl From<QosChange> for pb::QosChange {
    fn from(_: QosChange) -> Self {
        Self {}
    }
}
