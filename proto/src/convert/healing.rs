//! Conversion of the messages in `healing.proto`.

use super::*;

impl TryFrom<pb::HealingView> for HealingView {
    type Error = BadMessage;
    fn try_from(_: pb::HealingView) -> Checked<Self> {
        Ok(Self {})
    }
}
impl From<HealingView> for pb::HealingView {
    fn from(_: HealingView) -> Self {
        Self {}
    }
}
