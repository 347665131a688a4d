//! Encrypts a session's writes before the stripe splits them, and decrypts its reads after they are
//! joined.

use std::sync::Arc;

use bytes::Bytes;
use proto_cluster::cluster::VolumeInfo;
use proto_frame::runtime::buffer;
use rustc_hash::FxHashMap;

use super::{VolumeKey, Xts};
use crate::block::{BlockOutcome, BlockRequest, SECTOR};

/// How a session treats the volume's contents.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Encryption {
    #[default]
    Plain,
    /// The key is missing. Reads and writes fail, while resyncs, rebuilds and scrubs work as usual.
    Locked,
    Key(Arc<VolumeKey>),
}

impl Encryption {
    /// The treatment of `volume` by an owner that has no key.
    pub fn without_key(volume: &VolumeInfo) -> Self {
        if volume.options.encryption.is_encrypted() {
            Self::Locked
        } else {
            Self::Plain
        }
    }
}

/// Converts between a volume's plaintext and what its replicas store. Offsets and lengths are
/// multiples of 512 bytes.
pub struct Cipher {
    encrypt: Xts,
    decrypt: Xts,
    /// Holding it lets the key's owner tell when its last copy has been wiped.
    key: Arc<VolumeKey>,
}

impl Cipher {
    pub fn new(key: Arc<VolumeKey>) -> Self {
        Self {
            encrypt: Xts::encrypting(&key),
            decrypt: Xts::decrypting(&key),
            key,
        }
    }

    pub fn encrypt(&mut self, offset: u64, plain: &[u8]) -> Bytes {
        let mut stored = buffer::take_filled(plain.len());
        self.encrypt.apply(offset / SECTOR, plain, &mut stored);
        buffer::freeze(stored)
    }

    /// A stored sector of zeroes was never written, or was discarded, and reads as zeroes.
    pub fn decrypt(&mut self, offset: u64, stored: &[u8]) -> Bytes {
        const ZEROES: [u8; SECTOR as usize] = [0; SECTOR as usize];
        let mut plain = buffer::take_filled(stored.len());
        let sectors = stored
            .chunks(ZEROES.len())
            .zip(plain.chunks_mut(ZEROES.len()));
        for ((stored, plain), sector) in sectors.zip(offset / SECTOR..) {
            if stored == ZEROES {
                plain.fill(0)
            } else {
                self.decrypt.apply(sector, stored, plain)
            }
        }
        buffer::freeze(plain)
    }

    /// Decrypts the consecutive pieces of a read.
    pub(crate) fn decrypt_pieces(&mut self, mut offset: u64, pieces: &mut [Bytes]) {
        for piece in pieces {
            *piece = self.decrypt(offset, piece);
            offset += piece.len() as u64;
        }
    }
}

/// The encryption of one session.
pub(crate) enum Layer {
    Plain,
    Locked,
    Keyed {
        cipher: Cipher,
        /// The offset of each read in flight.
        reads: FxHashMap<u64, u64>,
    },
}

impl From<Encryption> for Layer {
    fn from(encryption: Encryption) -> Self {
        match encryption {
            Encryption::Plain => Self::Plain,
            Encryption::Locked => Self::Locked,
            Encryption::Key(key) => Self::Keyed {
                cipher: Cipher::new(key),
                reads: FxHashMap::default(),
            },
        }
    }
}

impl Layer {
    /// Only a locked session takes a key, because it has no read or write in flight.
    pub(crate) fn unlock(&mut self, key: Arc<VolumeKey>) {
        if matches!(self, Self::Locked) {
            *self = Encryption::Key(key).into();
        }
    }

    /// The request to send to the mirrors, or else the outcome with which it ends.
    pub(crate) fn on_submit(
        &mut self,
        id: u64,
        request: BlockRequest,
    ) -> Result<BlockRequest, BlockOutcome> {
        match (self, request) {
            (Self::Plain, request) | (_, request @ BlockRequest::Flush) => Ok(request),
            (Self::Locked, BlockRequest::Read { offset, .. }) => {
                Err(BlockOutcome::Medium { offset })
            }
            (Self::Locked, _) => Err(BlockOutcome::WriteFailed),
            (Self::Keyed { cipher, .. }, BlockRequest::Write { offset, data, fua }) => {
                Ok(BlockRequest::Write {
                    offset,
                    data: cipher.encrypt(offset, &data),
                    fua,
                })
            }
            (Self::Keyed { reads, .. }, request @ BlockRequest::Read { offset, .. }) => {
                reads.insert(id, offset);
                Ok(request)
            }
            (
                Self::Keyed { .. },
                request @ (BlockRequest::Discard { .. } | BlockRequest::WriteZeroes { .. }),
            ) => Ok(request),
        }
    }

    pub(crate) fn key(&self) -> Option<Arc<VolumeKey>> {
        if let Self::Keyed { cipher, .. } = self {
            Some(cipher.key.clone())
        } else {
            None
        }
    }

    /// Leaves the decryption of a read to the caller, and returns its key and offset.
    pub(crate) fn take_read(&mut self, id: u64) -> Option<(Arc<VolumeKey>, u64)> {
        let Self::Keyed { cipher, reads } = self else {
            return None;
        };
        reads.remove(&id).map(|offset| (cipher.key.clone(), offset))
    }

    /// Decrypts the outcome if it is that of a read.
    pub(crate) fn on_ended(&mut self, id: u64, outcome: &mut BlockOutcome) {
        if let Self::Keyed { cipher, reads } = self
            && let (Some(offset), BlockOutcome::Done(pieces)) = (reads.remove(&id), outcome)
        {
            cipher.decrypt_pieces(offset, pieces);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(offset: u64, data: Vec<u8>) -> BlockRequest {
        BlockRequest::Write {
            offset,
            data: data.into(),
            fua: false,
        }
    }

    #[test]
    fn a_read_in_pieces_returns_the_plaintext_and_holes_as_zeroes() {
        let mut layer = Layer::from(Encryption::Key(VolumeKey::generate().into()));
        let plain = [vec![7; 1024], vec![0; 512]].concat();
        let Ok(BlockRequest::Write { data, .. }) = layer.on_submit(1, write(4096, plain.clone()))
        else {
            panic!()
        };
        assert!(
            data[..512] != data[512..1024] && data[..512] != [7; 512] && data[1024..] != [0; 512]
        );
        layer
            .on_submit(
                2,
                BlockRequest::Read {
                    offset: 3584,
                    len: 2048,
                },
            )
            .unwrap();
        let mut outcome = BlockOutcome::Done(vec![
            [&[0; 512], &data[..512]].concat().into(),
            data.slice(512..),
        ]);
        layer.on_ended(2, &mut outcome);
        let BlockOutcome::Done(pieces) = outcome else {
            panic!()
        };
        assert_eq!(pieces.concat(), [vec![0; 512], plain].concat());
    }

    #[test]
    fn a_locked_session_neither_reads_nor_changes_the_volume() {
        let mut layer = Layer::from(Encryption::Locked);
        let read = BlockRequest::Read {
            offset: 0,
            len: 512,
        };
        for request in [
            read.clone(),
            write(0, vec![1; 512]),
            BlockRequest::Discard {
                offset: 0,
                len: 512,
            },
        ] {
            assert!(layer.on_submit(1, request).is_err());
        }
        layer.unlock(VolumeKey::generate().into());
        assert_eq!(layer.on_submit(1, read.clone()), Ok(read));
    }
}
