//! Commands, completions and status codes, as the NVMe specifications lay them out. All integers
//! are little-endian.

use bytes::Bytes;

/// The opcode of all Fabrics commands, whose type is in byte 4.
const FABRICS: u8 = 0x7f;

/// Types of Fabrics commands.
pub(crate) mod fabrics {
    pub const PROPERTY_SET: u8 = 0x00;
    pub const CONNECT: u8 = 0x01;
    pub const PROPERTY_GET: u8 = 0x04;
    pub const AUTHENTICATION_SEND: u8 = 0x05;
    pub const AUTHENTICATION_RECEIVE: u8 = 0x06;
}

/// The `N` bytes at offset `at`. The caller has checked the length.
pub(crate) fn field<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
    *bytes[at..]
        .first_chunk()
        .expect("the caller has checked the length")
}

/// Stores `value` at offset `at`.
pub(crate) fn put(bytes: &mut [u8], at: usize, value: impl AsRef<[u8]>) {
    let value = value.as_ref();
    bytes[at..at + value.len()].copy_from_slice(value);
}

/// A submission queue entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Command(pub [u8; 64]);

/// A command's part in a fused operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fuse {
    None,
    First,
    Second,
    Reserved,
}

impl Command {
    pub fn opcode(&self) -> u8 {
        self.0[0]
    }

    pub fn id(&self) -> u16 {
        self.word(2)
    }

    /// The length of the data transfer in bytes, from the SGL descriptor.
    pub fn transfer_bytes(&self) -> usize {
        self.dword(8) as usize
    }

    pub(crate) fn fuse(&self) -> Fuse {
        [Fuse::None, Fuse::First, Fuse::Second, Fuse::Reserved][usize::from(self.0[1] & 3)]
    }

    pub(crate) fn namespace(&self) -> u32 {
        self.dword(1)
    }

    /// The type of a Fabrics command.
    pub(crate) fn fabrics(&self) -> Option<u8> {
        (self.opcode() == FABRICS).then_some(self.0[4])
    }

    /// Whether data moves from the host to the controller.
    pub(crate) fn sends_data(&self) -> bool {
        self.fabrics().unwrap_or(self.opcode()) & 1 == 1
    }

    /// The 16 bits at a byte offset.
    pub(crate) fn word(&self, at: usize) -> u16 {
        u16::from_le_bytes(field(&self.0, at))
    }

    /// The command dword with this number.
    pub(crate) fn dword(&self, number: usize) -> u32 {
        u32::from_le_bytes(field(&self.0, 4 * number))
    }

    /// The command dword with this number, and the next one.
    pub(crate) fn qword(&self, number: usize) -> u64 {
        u64::from_le_bytes(field(&self.0, 4 * number))
    }
}

/// A command with all the data that the host sends for it.
#[derive(Clone, Debug)]
pub struct Submission {
    pub command: Command,
    pub data: Bytes,
    /// The second command of a fused operation, with its data.
    pub fused: Option<Box<(Command, Bytes)>>,
}

impl Submission {
    pub fn new(command: Command, data: Bytes) -> Self {
        Self {
            command,
            data,
            fused: None,
        }
    }

    /// The id of its command, or of both commands of a fused operation.
    pub(crate) fn ids(&self) -> impl Iterator<Item = u16> + use<> {
        std::iter::once(self.command.id()).chain(self.fused.as_ref().map(|fused| fused.0.id()))
    }
}

/// A status field without the phase tag: the code in bits 0 to 7, its type in bits 8 to 10, and Do
/// Not Retry in bit 14.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Status(pub u16);

impl Status {
    pub const DO_NOT_RETRY: u16 = 0x4000;

    pub const SUCCESS: Self = Self(0);
    pub const INVALID_OPCODE: Self = Self::fatal(0x01);
    pub const INVALID_FIELD: Self = Self::fatal(0x02);
    pub const INTERNAL_ERROR: Self = Self::fatal(0x06);
    pub const FAILED_FUSED: Self = Self::fatal(0x09);
    pub const MISSING_FUSED: Self = Self::fatal(0x0a);
    pub const INVALID_NAMESPACE: Self = Self::fatal(0x0b);
    pub const SEQUENCE_ERROR: Self = Self::fatal(0x0c);
    pub const INVALID_SGL_LENGTH: Self = Self::fatal(0x0f);
    pub const INVALID_SGL_TYPE: Self = Self::fatal(0x11);
    pub const INVALID_SGL_OFFSET: Self = Self::fatal(0x16);
    pub const INCONSISTENT_HOST_ID: Self = Self::fatal(0x18);
    pub const PREEMPTED: Self = Self::fatal(0x1b);
    pub const SANITIZE_FAILED: Self = Self::fatal(0x1c);
    pub const SANITIZING: Self = Self(0x1d);
    pub const WRITE_PROTECTED: Self = Self::fatal(0x20);
    pub const TRANSIENT_TRANSPORT_ERROR: Self = Self(0x22);
    pub const LBA_OUT_OF_RANGE: Self = Self::fatal(0x80);
    pub const CAPACITY_EXCEEDED: Self = Self::fatal(0x81);
    pub const NAMESPACE_NOT_READY: Self = Self(0x82);
    pub const RESERVATION_CONFLICT: Self = Self::fatal(0x83);
    pub const TOO_MANY_EVENT_REQUESTS: Self = Self::fatal(0x105);
    pub const INVALID_LOG_PAGE: Self = Self::fatal(0x109);
    pub const NOT_SAVEABLE: Self = Self::fatal(0x10d);
    pub const NOT_CHANGEABLE: Self = Self::fatal(0x10e);
    pub const INCOMPATIBLE_FORMAT: Self = Self::fatal(0x180);
    pub const CONTROLLER_BUSY: Self = Self(0x181);
    pub const INVALID_CONNECT: Self = Self::fatal(0x182);
    pub const INVALID_HOST: Self = Self::fatal(0x184);
    pub const AUTHENTICATION_REQUIRED: Self = Self::fatal(0x191);
    pub const WRITE_FAULT: Self = Self::fatal(0x280);
    pub const UNRECOVERED_READ: Self = Self::fatal(0x281);
    pub const COMPARE_FAILURE: Self = Self::fatal(0x285);
    pub const INACCESSIBLE: Self = Self(0x302);

    const fn fatal(code: u16) -> Self {
        Self(code | Self::DO_NOT_RETRY)
    }

    /// The same status without Do Not Retry.
    #[must_use]
    pub const fn temporary(self) -> Self {
        Self(self.0 & !Self::DO_NOT_RETRY)
    }
}

/// The end of a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Completion {
    pub id: u16,
    pub status: Status,
    /// Dwords 0 and 1 of the completion queue entry.
    pub result: u64,
    /// The data for the host, in order.
    pub data: Vec<Bytes>,
}

impl Completion {
    pub fn new(id: u16, status: Status) -> Self {
        Self {
            id,
            status,
            result: 0,
            data: Vec::new(),
        }
    }

    pub(crate) fn with_result(id: u16, result: u64) -> Self {
        Self {
            result,
            ..Self::new(id, Status::SUCCESS)
        }
    }

    /// A success with exactly as much data as the command's SGL describes, because hosts reject a
    /// short transfer.
    pub(crate) fn with_page(command: &Command, mut page: Vec<u8>) -> Self {
        page.resize(command.transfer_bytes(), 0);
        Self {
            data: vec![page.into()],
            ..Self::new(command.id(), Status::SUCCESS)
        }
    }
}
