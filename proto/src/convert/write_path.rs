//! Conversion of the messages in `write_path.proto`.

use super::*;

impl TryFrom<pb::WritePathOptions> for WritePathOptions {
    type Error = BadMessage;
    fn try_from(_: pb::WritePathOptions) -> Checked<Self> {
        Ok(Self {})
    }
}
impl From<WritePathOptions> for pb::WritePathOptions {
    fn from(_: WritePathOptions) -> Self {
        Self {}
    }
}

impl TryFrom<pb::WritePathChange> for WritePathChange {
    type Error = BadMessage;
    fn try_from(_: pb::WritePathChange) -> Checked<Self> {
        Ok(Self {})
    }
}
impl From<WritePathChange> for pb::WritePathChange {
    fn from(_: WritePathChange) -> Self {
        Self {}
    }
}
