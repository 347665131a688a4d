//! Conversion of the messages in `security.proto`.

use super::*;

impl TryFrom<pb::SecurityView> for SecurityView {
    type Error = BadMessage;
    fn try_from(_: pb::SecurityView) -> Checked<Self> {
        Ok(Self {})
    }
}
impl From<SecurityView> for pb::SecurityView {
    fn from(_: SecurityView) -> Self {
        Self {}
    }
}
