//! Encrypted volumes. The history checks their plaintext, and the checks of the disks expect
//! ciphertext.

use bytes::Bytes;
use client::crypt::{Cipher, Encryption, KEY_BYTES, VolumeKey, Xts};
use proto::id::VolumeId;
use proto::limits::BLOCK_SIZE;

use super::Model;
use crate::history::BLOCK_SECTORS;

impl Model {
    /// Each volume has its own key, which depends only on the seed. A clone has that of its origin.
    fn key(&self, volume: VolumeId) -> Option<VolumeKey> {
        let volume = self.volume(volume).key_of;
        let bytes: [u8; KEY_BYTES] = std::array::from_fn(|i| volume.to_bytes()[i % 16] ^ i as u8);
        self.is_encrypted
            .then(|| VolumeKey::from_bytes(&bytes).expect("the halves differ"))
    }

    pub(crate) fn encryption(&self, volume: VolumeId) -> Encryption {
        self.key(volume)
            .map_or(Encryption::Plain, |key| Encryption::Key(key.into()))
    }

    /// What the replicas must hold after `data` has been written at this block of the volume.
    pub(crate) fn as_stored(&self, volume: VolumeId, block: u64, data: Bytes) -> Bytes {
        let Some(key) = self.key(volume) else {
            return data;
        };
        let mut stored = vec![0; data.len()];
        Xts::encrypting(&key).apply(block * BLOCK_SECTORS, &data, &mut stored);
        stored.into()
    }

    /// What an initiator reads at this block of the volume if the replicas hold `stored`.
    pub(super) fn as_plain(&self, volume: VolumeId, block: u64, stored: &Bytes) -> Bytes {
        self.key(volume).map_or_else(
            || stored.clone(),
            |key| Cipher::new(key.into()).decrypt(block * BLOCK_SIZE, stored),
        )
    }
}
