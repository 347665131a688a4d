//! Conversion of the messages in `encryption.proto`.

use super::*;

impl TryFrom<pb::EncryptionOptions> for EncryptionOptions {
    type Error = BadMessage;
    fn try_from(_: pb::EncryptionOptions) -> Checked<Self> {
        Ok(Self {})
    }
}
impl From<EncryptionOptions> for pb::EncryptionOptions {
    fn from(_: EncryptionOptions) -> Self {
        Self {}
    }
}

impl TryFrom<pb::EncryptionChange> for EncryptionChange {
    type Error = BadMessage;
    fn try_from(_: pb::EncryptionChange) -> Checked<Self> {
        Ok(Self {})
    }
}
impl From<EncryptionChange> for pb::EncryptionChange {
    fn from(_: EncryptionChange) -> Self {
        Self {}
    }
}
