//! A volume's encryption and its wrapped keys. Nothing here reveals a key without one of the user's
//! secrets.

use std::fmt;
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

/// Slots of one volume. Adding another is refused.
pub const MAX_KEY_SLOTS: u32 = 8;

/// A fixed number of bytes, which JSON shows in hexadecimal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Hex<const N: usize>(pub [u8; N]);

impl<const N: usize> TryFrom<String> for Hex<N> {
    type Error = hex::FromHexError;
    fn try_from(text: String) -> Result<Self, Self::Error> {
        let mut bytes = [0; N];
        hex::decode_to_slice(text, &mut bytes).map(|()| Self(bytes))
    }
}

impl<const N: usize> From<Hex<N>> for String {
    fn from(bytes: Hex<N>) -> Self {
        hex::encode(bytes.0)
    }
}

/// Identifies a volume key. It is a one-way function of the key.
pub type KeyId = Hex<32>;

/// A volume's encryption and its wrapped keys. The default is a plain volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EncryptionOptions {
    /// Set for an encrypted volume. It never changes.
    pub key_id: Option<KeyId>,
    /// Rises with every change of the slots, so that the newest of several copies is known.
    pub generation: u64,
    /// In ascending order of their numbers.
    pub slots: Vec<KeySlot>,
}

impl EncryptionOptions {
    /// Whether the replicas hold ciphertext.
    pub fn is_encrypted(&self) -> bool {
        self.key_id.is_some()
    }

    /// The lowest slot number that is not in use.
    pub fn free_slot(&self) -> Option<u32> {
        (0..MAX_KEY_SLOTS).find(|number| self.slots.iter().all(|slot| slot.number != *number))
    }
}

/// Where the secret of a slot came from. A file's path or a command is never stored, because the
/// servers could change it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SecretKind {
    Passphrase,
    KeyFile,
    Command,
}

impl fmt::Display for SecretKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Passphrase => "passphrase",
            Self::KeyFile => "key file",
            Self::Command => "key command",
        })
    }
}

/// The parameters of Argon2id, which always uses one lane.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct KdfCost {
    pub memory_kib: u32,
    pub passes: u32,
}

impl KdfCost {
    /// The upper limits bound the work that the servers' metadata can ask of a client.
    pub const MEMORY_KIB: RangeInclusive<u32> = 64..=4 << 20;
    pub const PASSES: RangeInclusive<u32> = 1..=64;

    /// Whether both parameters are within their limits.
    pub fn is_valid(self) -> bool {
        Self::MEMORY_KIB.contains(&self.memory_kib) && Self::PASSES.contains(&self.passes)
    }
}

/// The volume key, wrapped by one secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeySlot {
    /// Below [`MAX_KEY_SLOTS`].
    pub number: u32,
    pub kind: SecretKind,
    pub cost: KdfCost,
    pub salt: Hex<32>,
    /// The 64 bytes of the key under AES-256-GCM, and the tag.
    pub wrapped_key: Hex<80>,
}

/// A change of [`EncryptionOptions`]. The default changes nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EncryptionChange {
    /// The generation that the caller has seen. The change is refused if the slots have changed
    /// since.
    pub generation: u64,
    pub add: Option<KeySlot>,
    /// The number of a slot to remove, which happens first.
    pub remove: Option<u32>,
}
