//! Reassembles and limits the peer's KeyUpdate messages (RFC 8446 §4.6.3 and §5.1).

use rustls::{Error, InvalidMessage, PeerMisbehaved};

/// The start of a KeyUpdate message. One more byte says whether the peer must update its key too.
pub(super) const KEY_UPDATE: [u8; 4] = [24, 0, 0, 1];
/// The most updates without data between them, as in rustls. One more closes the connection.
const MAX_CONSECUTIVE: u8 = 32;

/// What a handshake record amounts to.
pub(super) enum Update {
    /// The message continues in the next record, under the same key.
    Incomplete,
    Complete {
        wants_reply: bool,
    },
}

#[derive(Default)]
pub(super) struct KeyUpdates {
    /// The length of an incomplete message, which is a prefix of [`KEY_UPDATE`].
    received_bytes: usize,
    consecutive: u8,
}

impl KeyUpdates {
    /// Takes the content of a handshake record. A KeyUpdate must end its record, because the next
    /// byte belongs under the next key.
    pub fn on_handshake(&mut self, content: &[u8]) -> Result<Update, Error> {
        let missing = &KEY_UPDATE[self.received_bytes..];
        if !content.is_empty() && missing.starts_with(content) {
            self.received_bytes += content.len();
            return Ok(Update::Incomplete);
        }
        let wants_reply = match content.strip_prefix(missing) {
            Some([0]) => false,
            Some([1]) => true,
            _ => return Err(InvalidMessage::InvalidKeyUpdate.into()),
        };
        if self.consecutive == MAX_CONSECUTIVE {
            return Err(PeerMisbehaved::TooManyKeyUpdateRequests.into());
        }
        self.consecutive += 1;
        self.received_bytes = 0;
        Ok(Update::Complete { wants_reply })
    }

    /// Notes a data record, which must not interrupt a message.
    #[inline]
    pub fn on_data(&mut self) -> Result<(), Error> {
        if self.received_bytes > 0 {
            return Err(PeerMisbehaved::MessageInterleavedWithHandshakeMessage.into());
        }
        self.consecutive = 0;
        Ok(())
    }
}
