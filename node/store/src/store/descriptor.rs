//! The volume descriptor: what is needed to assemble a volume from its replicas alone.
//!
//! It is stored twice: in the header of a container, or in a side file of a layout 3 replica.
//! Integers are little-endian.
//!
//! ```text
//!   0  magic "md99desc"             104  volume size      u64, bytes
//!   8  layout version  u32          112  data offset      u64, bytes
//!  12  zero            u32          120  block size       u32, bytes
//!  16  generation      u64          124  chunk size       u32, bytes
//!  24  cluster         16 bytes     128  stripe width     u32
//!  40  volume          16 bytes     132  stripe position  u32, from 0
//!  56  mirror          16 bytes     136  replicas         u32
//!  72  replica         16 bytes     140  name length      u32, bytes
//!  88  format id       16 bytes     144  name             256 bytes, UTF-8
//!                                   400  logical block    u32, bytes; 0 means 512
//!
//!  4096  length of the keys   u32; 0 for a plain volume
//!  4100  the keys             `EncryptionOptions` as JSON
//! 16380  CRC-32 of bytes 0..16380
//! ```

mod key_slots;

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use bytes::{Buf, BufMut};
use proto_base::id::{ClusterId, MirrorId, ReplicaId, VolumeId};
use proto_base::limits::BLOCK_SIZE;
use proto_cluster::cluster::EncryptionOptions;
use uuid::Uuid;

use super::container::DATA_OFFSET;
use super::medium::Medium;
use crate::replica::{Format, ReplicaIds};

/// Bytes in one copy.
pub const DESCRIPTOR_BYTES: usize = 16 << 10;
/// Offsets of the two copies in a side file.
pub(super) const SIDE_FILE_COPIES: [u64; 2] = [0, DESCRIPTOR_BYTES as u64];

const MAGIC: [u8; 8] = *b"md99desc";
const MAX_NAME_BYTES: usize = 256;
const LOGICAL_BLOCK: usize = 400;
const KEY_SLOTS: usize = 4096;
const CHECKSUM: usize = DESCRIPTOR_BYTES - 4;

const _: () = assert!(proto_cluster::check::MAX_NAME <= MAX_NAME_BYTES);

/// A volume's shape, and the place of one replica's mirror in it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VolumeDescriptor {
    pub name: String,
    /// The size of the whole volume.
    pub size_bytes: u64,
    pub chunk_bytes: u32,
    /// The number of mirrors.
    pub stripe_width: u32,
    /// The index of this replica's mirror, from 0.
    pub stripe_position: u32,
    /// The number of replicas in each mirror.
    pub replicas: u32,
    /// The logical block size that initiators see; 0 means 512.
    pub logical_block_bytes: u32,
    /// The wrapped keys of an encrypted volume.
    pub encryption: EncryptionOptions,
}

/// One copy as it is stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredDescriptor {
    /// Rises with every change; the valid copy with the higher generation counts.
    pub generation: u64,
    pub format: Format,
    pub ids: ReplicaIds,
    pub volume: VolumeDescriptor,
}

impl StoredDescriptor {
    fn encode(&self) -> Vec<u8> {
        let ids = &self.ids;
        let volume = &self.volume;
        let name = &volume.name[..volume.name.floor_char_boundary(MAX_NAME_BYTES)];
        let mut bytes = Vec::with_capacity(DESCRIPTOR_BYTES);
        bytes.put_slice(&MAGIC);
        bytes.put_u32_le(self.format.version());
        bytes.put_u32_le(0);
        bytes.put_u64_le(self.generation);
        for id in [
            ids.cluster.0,
            ids.volume.0,
            ids.mirror.0,
            ids.replica.0,
            self.format.id(),
        ] {
            bytes.put_slice(id.as_bytes());
        }
        bytes.put_u64_le(volume.size_bytes);
        bytes.put_u64_le(if self.format == Format::V3 {
            0
        } else {
            DATA_OFFSET
        });
        bytes.put_u32_le(BLOCK_SIZE as u32);
        bytes.put_u32_le(volume.chunk_bytes);
        bytes.put_u32_le(volume.stripe_width);
        bytes.put_u32_le(volume.stripe_position);
        bytes.put_u32_le(volume.replicas);
        bytes.put_u32_le(name.len() as u32);
        bytes.put_slice(name.as_bytes());
        bytes.resize(LOGICAL_BLOCK, 0);
        bytes.put_u32_le(volume.logical_block_bytes);
        bytes.resize(KEY_SLOTS, 0);
        if volume.encryption.is_encrypted() {
            // The most slots take about 3 KiB.
            let keys = serde_json::to_vec(&volume.encryption).expect("plain values");
            bytes.put_u32_le(keys.len() as u32);
            bytes.put_slice(&keys);
        }
        bytes.resize(CHECKSUM, 0);
        bytes.put_u32_le(crc32fast::hash(&bytes));
        bytes
    }

    /// Decodes one copy; `None` if it is damaged or of an unknown layout.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (body, checksum) = bytes.split_at_checked(CHECKSUM)?;
        let mut fields = body.strip_prefix(&MAGIC)?;
        if checksum != crc32fast::hash(body).to_le_bytes() {
            return None;
        }
        let version = fields.get_u32_le();
        let _zero = fields.get_u32_le();
        let generation = fields.get_u64_le();
        let [cluster, volume, mirror, replica, format_id] =
            [(); 5].map(|()| Uuid::from_u128(fields.get_u128()));
        let size_bytes = fields.get_u64_le();
        let _data_offset = fields.get_u64_le();
        let [
            _block_bytes,
            chunk_bytes,
            stripe_width,
            stripe_position,
            replicas,
            name_len,
        ] = [(); 6].map(|()| fields.get_u32_le());
        let name = str::from_utf8(fields[..MAX_NAME_BYTES].get(..name_len as usize)?)
            .ok()?
            .to_owned();
        let logical_block_bytes = (&body[LOGICAL_BLOCK..]).get_u32_le();
        let mut keys = &body[KEY_SLOTS..];
        let encryption = match keys.get_u32_le() as usize {
            0 => EncryptionOptions::default(),
            len => serde_json::from_slice(keys.get(..len)?)
                .ok()
                .filter(EncryptionOptions::is_encrypted)?,
        };
        Some(Self {
            generation,
            format: Format::from_stored(version, format_id)?,
            ids: ReplicaIds {
                cluster: ClusterId(cluster),
                volume: VolumeId(volume),
                mirror: MirrorId(mirror),
                replica: ReplicaId(replica),
            },
            volume: VolumeDescriptor {
                name,
                size_bytes,
                chunk_bytes,
                stripe_width,
                stripe_position,
                replicas,
                logical_block_bytes,
                encryption,
            },
        })
    }
}

/// Reads one copy; `None` if it is missing or damaged.
pub(super) fn read(medium: &impl Medium, offset: u64) -> io::Result<Option<StoredDescriptor>> {
    Ok(StoredDescriptor::decode(
        &medium.read_or_zeroes(offset, DESCRIPTOR_BYTES)?,
    ))
}

/// Keeps a growth and a change of keys from updating one descriptor at once. A hung disk holds up
/// no other replica.
fn lock_of(replica: ReplicaId) -> Arc<Mutex<()>> {
    static LOCKS: Mutex<BTreeMap<ReplicaId, Weak<Mutex<()>>>> = Mutex::new(BTreeMap::new());
    let mut locks = LOCKS.lock().unwrap_or_else(PoisonError::into_inner);
    locks.retain(|_, lock| lock.strong_count() > 0);
    let lock = locks
        .get(&replica)
        .and_then(Weak::upgrade)
        .unwrap_or_default();
    locks.insert(replica, Arc::downgrade(&lock));
    lock
}

/// Makes both copies describe `volume`, durably. Writes nothing if they already do. One copy is
/// valid at every moment. Fails if a copy cannot be read, because that copy may hold the only
/// current key slots.
pub(super) fn store(
    medium: &impl Medium,
    offsets: [u64; 2],
    format: Format,
    ids: ReplicaIds,
    volume: &VolumeDescriptor,
) -> io::Result<()> {
    let lock = lock_of(ids.replica);
    let _alone = lock.lock().unwrap_or_else(PoisonError::into_inner);
    let is_ours = |copy: &StoredDescriptor| (copy.format, copy.ids) == (format, ids);
    let read_ours = |offset| read(medium, offset).map(|copy| (copy.filter(is_ours), offset));
    let mut copies = [read_ours(offsets[0])?, read_ours(offsets[1])?];
    copies.sort_by_key(|(copy, _)| copy.as_ref().map(|copy| copy.generation));
    // A node's metadata may be older than the last resize or change of keys.
    let mut volume = volume.clone();
    if let Some(StoredDescriptor { volume: stored, .. }) = &copies[1].0 {
        volume.size_bytes = volume.size_bytes.max(stored.size_bytes);
        if stored.encryption.generation > volume.encryption.generation {
            volume.encryption.clone_from(&stored.encryption);
        }
    }
    let wanted = match copies[1].0.clone() {
        Some(newest) if newest.volume == volume => newest,
        Some(newest) => StoredDescriptor {
            generation: newest.generation.saturating_add(1),
            volume,
            ..newest
        },
        None => StoredDescriptor {
            generation: 1,
            format,
            ids,
            volume,
        },
    };
    for (_, offset) in copies
        .iter()
        .filter(|(copy, _)| copy.as_ref() != Some(&wanted))
    {
        medium.write(*offset, &wanted.encode())?;
        medium.sync()?;
    }
    Ok(())
}
