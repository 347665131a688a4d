//! Conversion of the messages in `membership.proto`.

use super::*;

impl TryFrom<pb::MembershipView> for MembershipView {
    type Error = BadMessage;
    fn try_from(_: pb::MembershipView) -> Checked<Self> {
        Ok(Self {})
    }
}
impl From<MembershipView> for pb::MembershipView {
    fn from(_: MembershipView) -> Self {
        Self {}
    }
}
