//! The volume descriptor: what is needed to assemble a volume from its replicas alone.
//!
//! It is stored twice: in the header of a container, or in a side file of a layout 3 replica. Integers are little-endian.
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
//!
//!  4096  reserved for key slots   16380  CRC-32 of bytes 0..16380
//! ```

use std::io;

use bytes::{Buf, BufMut};
use proto::id::{ClusterId, MirrorId, ReplicaId, VolumeId};
use proto::limits::BLOCK_SIZE;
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
const KEY_SLOTS: usize = 4096;
const CHECKSUM: usize = DESCRIPTOR_BYTES - 4;

const _: () = assert!(proto::convert::MAX_NAME <= MAX_NAME_BYTES);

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
}

/// One copy as it is stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredDescriptor {
    /// Rises with every change; the valid copy with the higher generation counts.
    pub generation: u64,
    pub format: Format,
    pub ids: ReplicaIds,
    pub volume: VolumeDescriptor,
    /// The reserved area, which updates preserve.
    key_slots: Vec<u8>,
}

impl StoredDescriptor {
    fn encode(&self) -> Vec<u8> {
        let (ids, volume) = (&self.ids, &self.volume);
        let name = &volume.name[..volume.name.floor_char_boundary(MAX_NAME_BYTES)];
        let mut bytes = Vec::with_capacity(DESCRIPTOR_BYTES);
        bytes.put_slice(&MAGIC);
        bytes.put_u32_le(self.format.version());
        bytes.put_u32_le(0);
        bytes.put_u64_le(self.generation);
        for id in [ids.cluster.0, ids.volume.0, ids.mirror.0, ids.replica.0, self.format.id()] {
            bytes.put_slice(id.as_bytes());
        }
        bytes.put_u64_le(volume.size_bytes);
        bytes.put_u64_le(if self.format == Format::V3 { 0 } else { DATA_OFFSET });
        bytes.put_u32_le(BLOCK_SIZE as u32);
        bytes.put_u32_le(volume.chunk_bytes);
        bytes.put_u32_le(volume.stripe_width);
        bytes.put_u32_le(volume.stripe_position);
        bytes.put_u32_le(volume.replicas);
        bytes.put_u32_le(name.len() as u32);
        bytes.put_slice(name.as_bytes());
        bytes.resize(KEY_SLOTS, 0);
        bytes.put_slice(&self.key_slots);
        bytes.resize(CHECKSUM, 0);
        bytes.put_u32_le(crc32fast::hash(&bytes));
        bytes
    }

    /// Decodes one copy; `None` if it is damaged or of an unknown layout.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (body, checksum) = bytes.split_at_checked(CHECKSUM)?;
        let mut fields = body.strip_prefix(&MAGIC).filter(|_| checksum == crc32fast::hash(body).to_le_bytes())?;
        let (version, _zero, generation) = (fields.get_u32_le(), fields.get_u32_le(), fields.get_u64_le());
        let [cluster, volume, mirror, replica, format_id] = [(); 5].map(|()| Uuid::from_u128(fields.get_u128()));
        let (size_bytes, _data_offset) = (fields.get_u64_le(), fields.get_u64_le());
        let [_block_bytes, chunk_bytes, stripe_width, stripe_position, replicas, name_len] =
            [(); 6].map(|()| fields.get_u32_le());
        let name = str::from_utf8(fields[..MAX_NAME_BYTES].get(..name_len as usize)?).ok()?.to_owned();
        Some(Self {
            generation,
            format: Format::from_stored(version, format_id)?,
            ids: ReplicaIds {
                cluster: ClusterId(cluster),
                volume: VolumeId(volume),
                mirror: MirrorId(mirror),
                replica: ReplicaId(replica),
            },
            volume: VolumeDescriptor { name, size_bytes, chunk_bytes, stripe_width, stripe_position, replicas },
            key_slots: body[KEY_SLOTS..].to_vec(),
        })
    }
}

/// Reads one copy; `None` if it is missing or damaged.
pub(super) fn read(medium: &impl Medium, offset: u64) -> io::Result<Option<StoredDescriptor>> {
    Ok(StoredDescriptor::decode(&medium.read_or_zeroes(offset, DESCRIPTOR_BYTES)?))
}

/// Makes both copies describe `volume`, durably. Writes nothing if they already do. One copy is valid at every moment.
/// Fails if a copy cannot be read, because that copy may hold the only current key slots.
pub(super) fn store(
    medium: &impl Medium,
    offsets: [u64; 2],
    format: Format,
    ids: ReplicaIds,
    volume: &VolumeDescriptor,
) -> io::Result<()> {
    let is_ours = |copy: &StoredDescriptor| (copy.format, copy.ids) == (format, ids);
    let read_ours = |offset| read(medium, offset).map(|copy| (copy.filter(is_ours), offset));
    let mut copies = [read_ours(offsets[0])?, read_ours(offsets[1])?];
    copies.sort_by_key(|(copy, _)| copy.as_ref().map(|copy| copy.generation));
    // A volume never shrinks, but a node's metadata may be older than the last resize.
    let stored_size = copies[1].0.as_ref().map_or(0, |newest| newest.volume.size_bytes);
    let volume = VolumeDescriptor { size_bytes: volume.size_bytes.max(stored_size), ..volume.clone() };
    let wanted = match copies[1].0.clone() {
        Some(newest) if newest.volume == volume => newest,
        Some(newest) => StoredDescriptor { generation: newest.generation.saturating_add(1), volume, ..newest },
        None => StoredDescriptor { generation: 1, format, ids, volume, key_slots: Vec::new() },
    };
    for (_, offset) in copies.iter().filter(|(copy, _)| copy.as_ref() != Some(&wanted)) {
        medium.write(*offset, &wanted.encode())?;
        medium.sync()?;
    }
    Ok(())
}
