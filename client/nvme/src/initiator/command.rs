//! Commands, completions and statuses.

use std::fmt;

use bytes::Bytes;

use super::Error;

/// The opcode of every Fabrics command.
pub(super) const FABRICS: u8 = 0x7f;
/// The namespace ID that means every namespace.
pub(super) const ALL_NAMESPACES: u32 = u32::MAX;
/// Size of every Identify data structure.
const IDENTIFY_BYTES: u32 = 4096;
/// Force Unit Access, in command dword 12.
const FUA: u32 = 1 << 30;
/// Deallocate, in command dword 12 of Write Zeroes.
const DEALLOCATE: u32 = 1 << 25;

/// The size attribute of a Property Get command.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum PropertySize {
    FourBytes,
    EightBytes,
}

/// An admin, Fabrics or I/O command. A block count must be from 1 to 65,536.
#[derive(Clone, Debug, Default)]
pub struct Command {
    /// The opcode.
    pub opcode: u8,
    /// The FUSE field: 1 in the first command of a fused pair, 2 in the second.
    pub fuse: u8,
    /// The namespace ID, or the type of a Fabrics command.
    pub nsid: u32,
    /// Command dwords 10 to 15.
    pub dwords: [u32; 6],
    /// Data for the controller.
    pub data_out: Bytes,
    /// Bytes expected from the controller; not together with `data_out`.
    pub data_in: u32,
}

impl Command {
    /// A command without data. `dwords` start at command dword 10.
    ///
    /// # Panics
    /// If there are more than six dwords.
    pub fn new(opcode: u8, nsid: u32, dwords: &[u32]) -> Self {
        let mut command = Command {
            opcode,
            nsid,
            ..Command::default()
        };
        command.dwords[..dwords.len()].copy_from_slice(dwords);
        command
    }

    /// Expects `len` bytes.
    #[must_use]
    pub fn input(mut self, len: u32) -> Self {
        self.data_in = len;
        self
    }

    /// Sends these bytes.
    #[must_use]
    pub fn output(mut self, data: impl Into<Bytes>) -> Self {
        self.data_out = data.into();
        self
    }

    fn on_blocks(opcode: u8, nsid: u32, lba: u64, blocks: u32, flags: u32) -> Self {
        Self::new(
            opcode,
            nsid,
            &[
                lba as u32,
                (lba >> 32) as u32,
                flags | (blocks.wrapping_sub(1) & 0xffff),
            ],
        )
    }

    /// Flush.
    pub fn flush(nsid: u32) -> Self {
        Self::new(0x00, nsid, &[])
    }

    /// Write, without its data.
    pub fn write(nsid: u32, lba: u64, blocks: u32, fua: bool) -> Self {
        Self::on_blocks(0x01, nsid, lba, blocks, if fua { FUA } else { 0 })
    }

    /// Read, without its data length.
    pub fn read(nsid: u32, lba: u64, blocks: u32) -> Self {
        Self::on_blocks(0x02, nsid, lba, blocks, 0)
    }

    /// Compare, without its data.
    pub fn compare(nsid: u32, lba: u64, blocks: u32) -> Self {
        Self::on_blocks(0x05, nsid, lba, blocks, 0)
    }

    /// Write Zeroes.
    pub fn write_zeroes(nsid: u32, lba: u64, blocks: u32, deallocate: bool) -> Self {
        Self::on_blocks(
            0x08,
            nsid,
            lba,
            blocks,
            if deallocate { DEALLOCATE } else { 0 },
        )
    }

    /// Dataset Management that deallocates 1 to 256 ranges, each a first block and a block count.
    pub fn deallocate(nsid: u32, ranges: &[(u64, u32)]) -> Self {
        let mut list = Vec::with_capacity(16 * ranges.len());
        for (lba, blocks) in ranges {
            list.extend([0; 4]);
            list.extend(blocks.to_le_bytes());
            list.extend(lba.to_le_bytes());
        }
        Self::new(
            0x09,
            nsid,
            &[(ranges.len() as u32).wrapping_sub(1) & 0xff, 1 << 2],
        )
        .output(list)
    }

    /// Get Log Page. `len` is a positive multiple of 4.
    pub fn log_page(id: u8, nsid: u32, len: u32) -> Self {
        let last_dword = (len / 4).wrapping_sub(1);
        Self::new(
            0x02,
            nsid,
            &[u32::from(id) | (last_dword << 16), last_dword >> 16],
        )
        .input(len)
    }

    /// Identify, for the data structure that `cns` selects.
    pub fn identify(cns: u8, nsid: u32) -> Self {
        Self::new(0x06, nsid, &[cns.into()]).input(IDENTIFY_BYTES)
    }

    /// Set Features.
    pub fn set_feature(id: u8, value: u32) -> Self {
        Self::new(0x09, 0, &[id.into(), value])
    }

    /// Asynchronous Event Request.
    pub fn event_request() -> Self {
        Self::new(0x0c, 0, &[])
    }

    /// Keep Alive.
    pub fn keep_alive() -> Self {
        Self::new(0x18, 0, &[])
    }

    /// Property Set of 4 bytes.
    pub(super) fn set_property(offset: u32, value: u32) -> Self {
        Self::new(FABRICS, 0x00, &[0, offset, value])
    }

    /// Property Get.
    pub(super) fn get_property(offset: u32, size: PropertySize) -> Self {
        let wide = size == PropertySize::EightBytes;
        Self::new(FABRICS, 0x04, &[wide.into(), offset])
    }
}

/// The status field of a completion, without the phase tag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Status(pub u16);

impl Status {
    /// The status code type in bits 8 to 10, and the status code in bits 0 to 7.
    pub fn code(self) -> u16 {
        self.0 & 0x7ff
    }

    /// Whether the command succeeded.
    pub fn is_success(self) -> bool {
        self.code() == 0
    }

    /// Whether Do Not Retry is set.
    pub fn is_final(self) -> bool {
        self.0 & 0x4000 != 0
    }

    /// Whether the status is path related, so that another controller may succeed.
    pub fn is_path_related(self) -> bool {
        self.code() >> 8 == 3
    }

    /// Whether the controller asks for a retry: Command Interrupted or Namespace Not Ready.
    pub fn is_try_again(self) -> bool {
        !self.is_final() && matches!(self.code(), 0x021 | 0x082)
    }
}

impl fmt::Display for Status {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "NVMe status {:#05x}", self.code())?;
        let name = match self.code() {
            0x001 => "invalid opcode",
            0x002 => "invalid field",
            0x006 => "internal error",
            0x00b => "invalid namespace",
            0x020 => "namespace is write protected",
            0x080 => "LBA out of range",
            0x081 => "capacity exceeded",
            0x082 => "namespace not ready",
            0x083 => "reservation conflict",
            0x280 => "write fault",
            0x281 => "unrecovered read error",
            0x285 => "compare failure",
            0x286 => "access denied",
            0x302 => "path inaccessible",
            0x303 => "path in transition",
            _ => return Ok(()),
        };
        write!(f, " ({name})")
    }
}

/// The response to a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Completion {
    /// The status.
    pub status: Status,
    /// Completion dwords 0 and 1.
    pub result: u64,
    /// Data from the controller.
    pub data: Bytes,
}

impl Completion {
    /// Treats any status except success as an error.
    ///
    /// # Errors
    /// [`Error::Status`].
    pub fn checked(self) -> Result<Self, Error> {
        if self.status.is_success() {
            Ok(self)
        } else {
            Err(Error::Status(self.status))
        }
    }
}
