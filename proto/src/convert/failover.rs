//! Conversion of the messages in `failover.proto`.

use super::*;

impl TryFrom<pb::FailoverOptions> for FailoverOptions {
    type Error = BadMessage;
    fn try_from(_: pb::FailoverOptions) -> Checked<Self> {
        Ok(Self {})
    }
}
impl From<FailoverOptions> for pb::FailoverOptions {
    fn from(_: FailoverOptions) -> Self {
        Self {}
    }
}

impl TryFrom<pb::FailoverChange> for FailoverChange {
    type Error = BadMessage;
    fn try_from(_: pb::FailoverChange) -> Checked<Self> {
        Ok(Self {})
    }
}
impl From<FailoverChange> for pb::FailoverChange {
    fn from(_: FailoverChange) -> Self {
        Self {}
    }
}
