//! The volume key, and the slots that wrap it.
//!
//! A slot holds the key under AES-256-GCM, with the key's id as associated data. The wrapping key
//! is Argon2id of the secret and a random salt. Each wrapping key encrypts one message, so the
//! nonce is zero.

use std::fmt;

use argon2::{Algorithm, Argon2, Block, Params, Version};
use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use aws_lc_rs::hmac;
use proto_cluster::cluster::{EncryptionOptions, Hex, KdfCost, KeyId, KeySlot};
use zeroize::Zeroizing;

use super::{Secret, randomise};

/// Two AES-256 keys.
pub const KEY_BYTES: usize = 64;

/// Why a key is not available. No message contains a secret.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeyError {
    #[error("the {0} opens no key slot")]
    Wrong(proto_cluster::cluster::SecretKind),
    /// The secret could not be fetched, or is empty or too long.
    #[error("{0}")]
    Unusable(String),
    #[error("Argon2id with {} KiB and {} passes is out of range, or needs more memory than this host has", .0.memory_kib, .0.passes)]
    Cost(KdfCost),
}

/// The key that encrypts a volume. It stays at one address, and is wiped when it is dropped.
pub struct VolumeKey {
    bytes: Box<Zeroizing<[u8; KEY_BYTES]>>,
    id: KeyId,
}

impl VolumeKey {
    /// A new random key.
    pub fn generate() -> Self {
        let mut bytes = Zeroizing::new([0; KEY_BYTES]);
        randomise(&mut *bytes);
        Self::from_bytes(&*bytes).expect("random halves differ")
    }

    /// `None` unless there are [`KEY_BYTES`] whose halves differ, as XTS requires.
    pub fn from_bytes(given: &[u8]) -> Option<Self> {
        if given.len() != KEY_BYTES || given[..KEY_BYTES / 2] == given[KEY_BYTES / 2..] {
            return None;
        }
        let mut bytes = Box::new(Zeroizing::new([0; KEY_BYTES]));
        bytes.copy_from_slice(given);
        let id = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, given), b"md99 key id");
        Some(Self {
            bytes,
            id: Hex(id.as_ref().try_into().ok()?),
        })
    }

    pub fn bytes(&self) -> &[u8; KEY_BYTES] {
        &self.bytes
    }

    pub fn id(&self) -> KeyId {
        self.id
    }

    /// The options of a new volume, whose only slot opens with `secret`. Blocks for the time that
    /// `cost` asks for.
    ///
    /// # Errors
    /// [`KeyError::Cost`].
    pub fn options(&self, secret: &Secret, cost: KdfCost) -> Result<EncryptionOptions, KeyError> {
        Ok(EncryptionOptions {
            key_id: Some(self.id),
            generation: 1,
            slots: vec![self.wrap(0, secret, cost)?],
        })
    }

    /// A slot that opens with `secret`. Blocks.
    ///
    /// # Errors
    /// [`KeyError::Cost`].
    pub fn wrap(&self, number: u32, secret: &Secret, cost: KdfCost) -> Result<KeySlot, KeyError> {
        let mut salt = [0; 32];
        let mut wrapped = [0; 80];
        randomise(&mut salt);
        let wrapping = wrapping_key(secret.bytes(), &salt, cost)?;
        let (key, tag) = wrapped.split_at_mut(KEY_BYTES);
        key.copy_from_slice(self.bytes());
        let sealed = wrapping.seal_in_place_separate_tag(nonce(), Aad::from(self.id.0), key);
        tag.copy_from_slice(sealed.expect("the message is short").as_ref());
        Ok(KeySlot {
            number,
            kind: secret.kind(),
            cost,
            salt: Hex(salt),
            wrapped_key: Hex(wrapped),
        })
    }

    /// The key, from any slot that `secret` opens. Blocks.
    ///
    /// # Errors
    /// [`KeyError::Wrong`], or [`KeyError::Cost`] if a slot could not be tried.
    pub fn recover(keys: &EncryptionOptions, secret: &Secret) -> Result<Self, KeyError> {
        let mut error = KeyError::Wrong(secret.kind());
        let Some(id) = keys.key_id else {
            return Err(error);
        };
        let mut slots: Vec<_> = keys.slots.iter().collect();
        slots.sort_by_key(|slot| (slot.kind != secret.kind(), slot.cost));
        for (spelling, slot) in secret
            .spellings()
            .flat_map(|spelling| slots.iter().map(move |slot| (spelling, slot)))
        {
            let Ok(wrapping) =
                wrapping_key(spelling, &slot.salt.0, slot.cost).map_err(|cost| error = cost)
            else {
                continue;
            };
            let mut buffer = Zeroizing::new(slot.wrapped_key.0);
            let opened = wrapping
                .open_in_place(nonce(), Aad::from(id.0), &mut *buffer)
                .ok();
            if let Some(key) = opened
                .and_then(|bytes| Self::from_bytes(bytes))
                .filter(|key| key.id == id)
            {
                return Ok(key);
            }
        }
        Err(error)
    }
}

impl PartialEq for VolumeKey {
    fn eq(&self, other: &Self) -> bool {
        self.id == other.id
    }
}

impl Eq for VolumeKey {}

impl fmt::Debug for VolumeKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("VolumeKey(..)")
    }
}

fn nonce() -> Nonce {
    Nonce::assume_unique_for_key([0; 12])
}

fn wrapping_key(secret: &[u8], salt: &[u8], cost: KdfCost) -> Result<LessSafeKey, KeyError> {
    if !cost.is_valid() {
        return Err(KeyError::Cost(cost));
    }
    let params =
        Params::new(cost.memory_kib, cost.passes, 1, Some(32)).map_err(|_| KeyError::Cost(cost))?;
    // The library would not wipe its own memory, whose last block determines the result.
    let mut memory = Zeroizing::new(Vec::new());
    memory
        .try_reserve_exact(params.block_count())
        .map_err(|_| KeyError::Cost(cost))?;
    memory.resize(params.block_count(), Block::default());
    let mut key = Zeroizing::new([0; 32]);
    Argon2::new(Algorithm::Argon2id, Version::V0x13, params)
        .hash_password_into_with_memory(secret, salt, &mut *key, &mut memory[..])
        .map_err(|_| KeyError::Cost(cost))?;
    Ok(LessSafeKey::new(
        UnboundKey::new(&AES_256_GCM, &*key).expect("the key has 32 bytes"),
    ))
}

#[cfg(test)]
mod tests {
    use proto_cluster::cluster::SecretKind;

    use super::*;

    const COST: KdfCost = KdfCost {
        memory_kib: 64,
        passes: 1,
    };

    fn passphrase(text: &str) -> Secret {
        Secret::passphrase(text.to_owned()).unwrap()
    }

    #[test]
    fn only_the_secret_of_an_intact_slot_yields_the_key() {
        let key = VolumeKey::generate();
        let mut keys = key.options(&passphrase("one"), COST).unwrap();
        keys.slots
            .push(key.wrap(1, &passphrase("two"), COST).unwrap());
        let recover = |keys: &EncryptionOptions, text| {
            VolumeKey::recover(keys, &passphrase(text)).map(|key| key.id)
        };
        let wrong = Err(KeyError::Wrong(SecretKind::Passphrase));
        assert_eq!(
            ["one", "two", "three"].map(|text| recover(&keys, text)),
            [Ok(key.id), Ok(key.id), wrong.clone()]
        );
        assert_eq!(
            recover(
                &EncryptionOptions {
                    key_id: Some(Hex([0; 32])),
                    ..keys.clone()
                },
                "one"
            ),
            wrong
        );
        keys.slots[0].wrapped_key.0[0] ^= 1;
        assert_eq!(recover(&keys, "one"), wrong);
        keys.slots[0].cost.memory_kib = u32::MAX;
        assert_eq!(
            [recover(&keys, "one"), recover(&keys, "two")],
            [Err(KeyError::Cost(keys.slots[0].cost)), Ok(key.id)]
        );
    }

    /// The slot was computed with Python's `cryptography` package, from the description in the
    /// manual.
    #[test]
    fn a_stored_slot_still_opens() {
        let keys = serde_json::from_str(include_str!("../../../../tests/fixtures/key-slots.json"))
            .unwrap();
        let key = VolumeKey::recover(&keys, &passphrase("correct horse")).unwrap();
        assert_eq!(*key.bytes(), std::array::from_fn(|i| i as u8));
    }
}
