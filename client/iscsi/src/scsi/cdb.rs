//! Command descriptor blocks: the supported commands, their valid bits and their fields.
//!
//! [`COMMANDS`] is the single table of commands. It is used to refuse unsupported commands, to
//! refuse reserved bits with a field pointer, and to answer REPORT SUPPORTED OPERATION CODES.

use super::be;
use super::sense::Sense;

/// A row of the command table.
#[derive(Debug)]
pub struct Row {
    /// Operation code.
    pub opcode: u8,
    /// Service action, for operation codes that have one in byte 1.
    pub action: Option<u16>,
    /// CDB usage data (SPC-5 §6.34.3): the bits that may be set. Its length is the CDB's.
    pub usage: &'static [u8],
}

const fn row(opcode: u8, usage: &'static [u8]) -> Row {
    Row {
        opcode,
        action: None,
        usage,
    }
}

const fn action(opcode: u8, action: u16, usage: &'static [u8]) -> Row {
    Row {
        opcode,
        action: Some(action),
        usage,
    }
}

const F: u8 = 0xff;

/// Every command that the logical unit supports.
pub const COMMANDS: &[Row] = &[
    row(0x00, &[0x00, 0, 0, 0, 0, 0]),          // TEST UNIT READY
    row(0x03, &[0x03, 1, 0, 0, F, 0]),          // REQUEST SENSE
    row(0x08, &[0x08, 0x1f, F, F, F, 0]),       // READ (6)
    row(0x0a, &[0x0a, 0x1f, F, F, F, 0]),       // WRITE (6)
    row(0x12, &[0x12, 0x01, F, F, F, 0]),       // INQUIRY
    row(0x15, &[0x15, 0x11, 0, 0, F, 0]),       // MODE SELECT (6)
    row(0x16, &[0x16, 0, 0, 0, 0, 0]),          // RESERVE (6)
    row(0x17, &[0x17, 0, 0, 0, 0, 0]),          // RELEASE (6)
    row(0x1a, &[0x1a, 0x08, F, F, F, 0]),       // MODE SENSE (6)
    row(0x1b, &[0x1b, 0x01, 0, 0x0f, 0xf7, 0]), // START STOP UNIT
    row(0x1e, &[0x1e, 0, 0, 0, 0x03, 0]),       // PREVENT ALLOW MEDIUM REMOVAL
    row(0x25, &[0x25, 0x01, F, F, F, F, 0, 0, 0x01, 0]), // READ CAPACITY (10)
    row(0x28, &[0x28, 0x1a, F, F, F, F, 0x3f, F, F, 0]), // READ (10)
    row(0x2a, &[0x2a, 0x1a, F, F, F, F, 0x3f, F, F, 0]), // WRITE (10)
    row(0x2e, &[0x2e, 0x16, F, F, F, F, 0x3f, F, F, 0]), // WRITE AND VERIFY (10)
    row(0x2f, &[0x2f, 0x16, F, F, F, F, 0x3f, F, F, 0]), // VERIFY (10)
    row(0x34, &[0x34, 0x02, F, F, F, F, 0x3f, F, F, 0]), // PRE-FETCH (10)
    row(0x35, &[0x35, 0x06, F, F, F, F, 0x3f, F, F, 0]), // SYNCHRONIZE CACHE (10)
    row(0x37, &[0x37, 0, 0x1f, 0, 0, 0, 0, F, F, 0]), // READ DEFECT DATA (10)
    row(0x41, &[0x41, 0x1e, F, F, F, F, 0x3f, F, F, 0]), // WRITE SAME (10)
    row(0x42, &[0x42, 0x01, 0, 0, 0, 0, 0x3f, F, F, 0]), // UNMAP
    action(0x48, 0x01, &[0x48, 0xa1, 0, 0, 0, 0, 0, F, F, 0]), // SANITIZE: OVERWRITE
    action(0x48, 0x02, &[0x48, 0xa2, 0, 0, 0, 0, 0, 0, 0, 0]), // SANITIZE: BLOCK ERASE
    action(0x48, 0x1f, &[0x48, 0xbf, 0, 0, 0, 0, 0, 0, 0, 0]), // SANITIZE: EXIT FAILURE MODE
    row(0x4d, &[0x4d, 0, F, F, 0, F, F, F, F, 0]), // LOG SENSE
    row(0x55, &[0x55, 0x11, 0, 0, 0, 0, 0, F, F, 0]), // MODE SELECT (10)
    row(0x56, &[0x56, 0, 0, 0, 0, 0, 0, 0, 0, 0]), // RESERVE (10)
    row(0x57, &[0x57, 0, 0, 0, 0, 0, 0, 0, 0, 0]), // RELEASE (10)
    row(0x5a, &[0x5a, 0x18, F, F, 0, 0, 0, F, F, 0]), // MODE SENSE (10)
    action(0x5e, 0x00, &[0x5e, 0x00, 0, 0, 0, 0, 0, F, F, 0]), // PERSISTENT RESERVE IN: READ KEYS
    action(0x5e, 0x01, &[0x5e, 0x01, 0, 0, 0, 0, 0, F, F, 0]), // READ RESERVATION
    action(0x5e, 0x02, &[0x5e, 0x02, 0, 0, 0, 0, 0, F, F, 0]), // REPORT CAPABILITIES
    action(0x5e, 0x03, &[0x5e, 0x03, 0, 0, 0, 0, 0, F, F, 0]), // READ FULL STATUS
    action(0x5f, 0x00, &[0x5f, 0x00, F, 0, 0, F, F, F, F, 0]), // PERSISTENT RESERVE OUT: REGISTER
    action(0x5f, 0x01, &[0x5f, 0x01, F, 0, 0, F, F, F, F, 0]), // RESERVE
    action(0x5f, 0x02, &[0x5f, 0x02, F, 0, 0, F, F, F, F, 0]), // RELEASE
    action(0x5f, 0x03, &[0x5f, 0x03, F, 0, 0, F, F, F, F, 0]), // CLEAR
    action(0x5f, 0x04, &[0x5f, 0x04, F, 0, 0, F, F, F, F, 0]), // PREEMPT
    action(0x5f, 0x05, &[0x5f, 0x05, F, 0, 0, F, F, F, F, 0]), // PREEMPT AND ABORT
    action(0x5f, 0x06, &[0x5f, 0x06, F, 0, 0, F, F, F, F, 0]), // REGISTER AND IGNORE EXISTING KEY
    action(0x5f, 0x07, &[0x5f, 0x07, F, 0, 0, F, F, F, F, 0]), // REGISTER AND MOVE
    action(
        0x83,
        0x00,
        &[0x83, 0x00, 0, 0, 0, 0, 0, 0, 0, 0, F, F, F, F, 0, 0],
    ), // EXTENDED COPY (LID1)
    action(
        0x84,
        0x00,
        &[0x84, 0x00, F, 0, 0, 0, 0, 0, 0, 0, F, F, F, F, 0, 0],
    ), // RECEIVE COPY RESULTS: COPY STATUS
    action(
        0x84,
        0x03,
        &[0x84, 0x03, F, 0, 0, 0, 0, 0, 0, 0, F, F, F, F, 0, 0],
    ), // OPERATING PARAMETERS
    row(
        0x88,
        &[0x88, 0x1a, F, F, F, F, F, F, F, F, F, F, F, F, 0x3f, 0],
    ), // READ (16)
    row(
        0x89,
        &[0x89, 0x1a, F, F, F, F, F, F, F, F, 0, 0, 0, F, 0x3f, 0],
    ), // COMPARE AND WRITE
    row(
        0x8a,
        &[0x8a, 0x1a, F, F, F, F, F, F, F, F, F, F, F, F, 0x3f, 0],
    ), // WRITE (16)
    row(
        0x8b,
        &[0x8b, 0x1a, F, F, F, F, F, F, F, F, F, F, F, F, 0x3f, 0],
    ), // ORWRITE (16)
    row(
        0x8e,
        &[0x8e, 0x16, F, F, F, F, F, F, F, F, F, F, F, F, 0x3f, 0],
    ), // WRITE AND VERIFY (16)
    row(
        0x8f,
        &[0x8f, 0x16, F, F, F, F, F, F, F, F, F, F, F, F, 0x3f, 0],
    ), // VERIFY (16)
    row(
        0x90,
        &[0x90, 0x02, F, F, F, F, F, F, F, F, F, F, F, F, 0x3f, 0],
    ), // PRE-FETCH (16)
    row(
        0x91,
        &[0x91, 0x06, F, F, F, F, F, F, F, F, F, F, F, F, 0x3f, 0],
    ), // SYNCHRONIZE CACHE (16)
    row(
        0x93,
        &[0x93, 0x1f, F, F, F, F, F, F, F, F, F, F, F, F, 0x3f, 0],
    ), // WRITE SAME (16)
    action(
        0x9e,
        0x12,
        &[0x9e, 0x12, F, F, F, F, F, F, F, F, F, F, F, F, 0, 0],
    ), // GET LBA STATUS
    action(
        0x9e,
        0x10,
        &[0x9e, 0x10, F, F, F, F, F, F, F, F, F, F, F, F, 0x01, 0],
    ), // READ CAPACITY (16)
    row(0xa0, &[0xa0, 0, F, 0, 0, 0, F, F, F, F, 0, 0]), // REPORT LUNS
    action(0xa3, 0x0a, &[0xa3, 0x2a, 0, 0, 0, 0, F, F, F, F, 0, 0]), // REPORT TARGET PORT GROUPS
    action(0xa3, 0x0c, &[0xa3, 0x0c, 0x87, F, F, F, F, F, F, F, 0, 0]), // REPORT SUPPORTED OPERATION CODES
    action(0xa3, 0x0d, &[0xa3, 0x0d, 0x80, 0, 0, 0, F, F, F, F, 0, 0]), // REPORT SUPPORTED TASK MANAGEMENT
    row(0xa8, &[0xa8, 0x1a, F, F, F, F, F, F, F, F, 0x3f, 0]),          // READ (12)
    row(0xaa, &[0xaa, 0x1a, F, F, F, F, F, F, F, F, 0x3f, 0]),          // WRITE (12)
    row(0xae, &[0xae, 0x16, F, F, F, F, F, F, F, F, 0x3f, 0]),          // WRITE AND VERIFY (12)
    row(0xaf, &[0xaf, 0x16, F, F, F, F, F, F, F, F, 0x3f, 0]),          // VERIFY (12)
    row(0xb7, &[0xb7, 0x1f, F, F, F, F, F, F, F, F, 0, 0]),             // READ DEFECT DATA (12)
];

/// A range of logical blocks: `count` may be zero.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Extent {
    /// The first logical block address.
    pub lba: u64,
    /// Length in logical blocks.
    pub count: u32,
}

/// What VERIFY compares with (SBC-4 §5.36, BYTCHK).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Check {
    /// 00b: only that the blocks can be read.
    Medium,
    /// 01b: each byte with the data-out buffer.
    Bytes,
    /// 11b: every block with the one block in the data-out buffer.
    OneBlock,
}

/// A command with its fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Command {
    /// TEST UNIT READY.
    TestUnitReady,
    /// REQUEST SENSE.
    RequestSense { descriptor: bool, allocation: u32 },
    /// INQUIRY; `page` if EVPD.
    Inquiry { page: Option<u8>, allocation: u32 },
    /// MODE SENSE; `long` is the 10-byte form.
    ModeSense {
        long: bool,
        no_descriptor: bool,
        long_lba: bool,
        control: u8,
        page: u8,
        subpage: u8,
        allocation: u32,
    },
    /// MODE SELECT; `long` is the 10-byte form.
    ModeSelect {
        long: bool,
        page_format: bool,
        save: bool,
        len: u32,
    },
    /// START STOP UNIT.
    StartStop {
        start: bool,
        load_eject: bool,
        power_condition: u8,
    },
    /// PREVENT ALLOW MEDIUM REMOVAL.
    PreventRemoval,
    /// READ CAPACITY (10).
    ReadCapacity10,
    /// READ CAPACITY (16).
    ReadCapacity16 { allocation: u32 },
    /// GET LBA STATUS.
    GetLbaStatus { lba: u64, allocation: u32 },
    /// READ.
    Read { extent: Extent },
    /// WRITE.
    Write { extent: Extent, fua: bool },
    /// WRITE AND VERIFY.
    WriteVerify { extent: Extent, check: Check },
    /// VERIFY.
    Verify { extent: Extent, check: Check },
    /// SYNCHRONIZE CACHE.
    SynchronizeCache { extent: Extent, immediate: bool },
    /// UNMAP.
    Unmap { len: u32 },
    /// WRITE SAME.
    WriteSame {
        extent: Extent,
        unmap: bool,
        no_data: bool,
    },
    /// REPORT LUNS.
    ReportLuns { select: u8, allocation: u32 },
    /// REPORT SUPPORTED OPERATION CODES.
    ReportOpcodes {
        timeouts: bool,
        options: u8,
        opcode: u8,
        action: u16,
        allocation: u32,
    },
    /// REPORT SUPPORTED TASK MANAGEMENT FUNCTIONS.
    ReportTaskManagement { long: bool, allocation: u32 },
    /// REPORT TARGET PORT GROUPS; `extended` asks for the longer header.
    ReportPortGroups { extended: bool, allocation: u32 },
    /// COMPARE AND WRITE.
    CompareAndWrite { extent: Extent, fua: bool },
    /// ORWRITE.
    OrWrite { extent: Extent, fua: bool },
    /// PRE-FETCH.
    PreFetch { extent: Extent },
    /// READ DEFECT DATA; `long` is the 12-byte form, and `lists` has the requested lists and their
    /// format.
    ReadDefects {
        long: bool,
        lists: u8,
        allocation: u32,
    },
    /// SANITIZE with this service action.
    Sanitize {
        action: u8,
        immediate: bool,
        len: u32,
    },
    /// LOG SENSE, from the parameter code `first`.
    LogSense {
        control: u8,
        page: u8,
        subpage: u8,
        first: u16,
        allocation: u32,
    },
    /// RESERVE.
    Reserve,
    /// RELEASE.
    Release,
    /// PERSISTENT RESERVE IN with this service action.
    ReserveIn { action: u8, allocation: u32 },
    /// PERSISTENT RESERVE OUT with this service action.
    ReserveOut {
        action: u8,
        scope_and_type: u8,
        len: u32,
    },
    /// EXTENDED COPY.
    ExtendedCopy { len: u32 },
    /// RECEIVE COPY RESULTS: the status of the copy with this list identifier.
    CopyStatus { list: u8, allocation: u32 },
    /// RECEIVE COPY RESULTS: the operating parameters.
    CopyParameters { allocation: u32 },
}

/// Whether a command of unknown outcome may be sent again. A second COMPARE AND WRITE, for example,
/// would compare against the data of the first.
pub fn is_repeatable(cdb: &[u8; 16]) -> bool {
    !matches!(cdb[0], 0x48 | 0x5f | 0x83 | 0x89 | 0x8b)
}

/// Whether a command is a RESERVE. Its reservation ends with the nexus, and is not passed to the
/// volume's next owner.
pub fn is_reserve(cdb: &[u8; 16]) -> bool {
    matches!(cdb[0], 0x16 | 0x56)
}

/// For each operation code, the index of its first row in [`COMMANDS`], or the table's length if it
/// has none.
static FIRST_ROW: [u8; 256] = {
    assert!(COMMANDS.len() < 256);
    let mut first = [COMMANDS.len() as u8; 256];
    let mut index = COMMANDS.len();
    while index > 0 {
        index -= 1;
        first[COMMANDS[index].opcode as usize] = index as u8;
    }
    first
};

/// For each row of [`COMMANDS`], the bits that must be zero after the operation code.
static RESERVED_BITS: [[u8; 16]; COMMANDS.len()] = {
    let mut reserved = [[0; 16]; COMMANDS.len()];
    let mut index = 0;
    while index < COMMANDS.len() {
        let usage = COMMANDS[index].usage;
        let mut at = 1;
        while at < usage.len() {
            reserved[index][at] = !usage[at];
            at += 1;
        }
        index += 1;
    }
    reserved
};

fn row_index(opcode: u8, service_action: u16) -> Option<usize> {
    let first = usize::from(FIRST_ROW[usize::from(opcode)]);
    let is_match =
        |row: &Row| row.opcode == opcode && row.action.is_none_or(|a| a == service_action);
    COMMANDS[first..]
        .iter()
        .position(is_match)
        .map(|skipped| first + skipped)
}

/// The row of a CDB's operation code and service action.
pub fn find(opcode: u8, service_action: u16) -> Option<&'static Row> {
    row_index(opcode, service_action).map(|index| &COMMANDS[index])
}

/// The bits that are set in a CDB although its row reserves them.
#[inline]
fn invalid_bits(cdb: &[u8; 16], index: usize) -> u128 {
    u128::from_le_bytes(*cdb) & u128::from_le_bytes(RESERVED_BITS[index])
}

impl Command {
    /// Like [`Self::parse`], for a valid READ or WRITE of 10 or 16 bytes only.
    #[inline]
    pub(super) fn parse_transfer(cdb: &[u8; 16]) -> Option<Command> {
        let extent = match cdb[0] {
            0x28 | 0x2a => Extent {
                lba: be(cdb, 2, 4),
                count: be(cdb, 7, 2) as u32,
            },
            0x88 | 0x8a => Extent {
                lba: be(cdb, 2, 8),
                count: be(cdb, 10, 4) as u32,
            },
            _ => return None,
        };
        if invalid_bits(cdb, usize::from(FIRST_ROW[usize::from(cdb[0])])) != 0 {
            return None;
        }
        Some(match cdb[0] {
            0x28 | 0x88 => Command::Read { extent },
            _ => Command::Write {
                extent,
                fua: cdb[1] & 8 != 0,
            },
        })
    }

    /// Parses a CDB.
    ///
    /// # Errors
    /// The sense for an unsupported operation code, or for an undefined bit or value.
    pub fn parse(cdb: &[u8; 16]) -> Result<Command, Sense> {
        let opcode = cdb[0];
        let index = match row_index(opcode, u16::from(cdb[1] & 0x1f)) {
            Some(index) => index,
            // A known operation code with an unknown service action (SPC-5 §6.34.2).
            None if COMMANDS.iter().any(|row| row.opcode == opcode) => {
                return Err(Sense::in_cdb(1));
            }
            None => return Err(Sense::INVALID_OPCODE),
        };
        let invalid_bits = invalid_bits(cdb, index);
        if invalid_bits != 0 {
            return Err(Sense::in_cdb((invalid_bits.trailing_zeros() / 8) as u16));
        }
        let short = |at: usize| u32::from(cdb[at]);
        let u16_at = |at| be(cdb, at, 2) as u32;
        let u32_at = |at| be(cdb, at, 4) as u32;
        // The positions of the LBA and the count depend on the CDB's size.
        let extent = match COMMANDS[index].usage.len() {
            6 => Extent {
                lba: be(cdb, 1, 3) & 0x1f_ffff,
                count: if cdb[4] == 0 { 256 } else { short(4) },
            },
            10 => Extent {
                lba: be(cdb, 2, 4),
                count: u16_at(7),
            },
            12 => Extent {
                lba: be(cdb, 2, 4),
                count: u32_at(6),
            },
            _ => Extent {
                lba: be(cdb, 2, 8),
                count: u32_at(10),
            },
        };
        let check = match cdb[1] >> 1 & 3 {
            0 => Ok(Check::Medium),
            1 => Ok(Check::Bytes),
            3 => Ok(Check::OneBlock),
            _ => Err(Sense::in_cdb(1)),
        };
        Ok(match opcode {
            0x00 => Command::TestUnitReady,
            0x03 => Command::RequestSense {
                descriptor: cdb[1] & 1 != 0,
                allocation: short(4),
            },
            0x08 | 0x28 | 0x88 | 0xa8 => Command::Read { extent },
            0x0a => Command::Write { extent, fua: false },
            0x2a | 0x8a | 0xaa => Command::Write {
                extent,
                fua: cdb[1] & 8 != 0,
            },
            0x2e | 0x8e | 0xae => Command::WriteVerify {
                extent,
                check: check.and_then(|c| {
                    if c == Check::OneBlock {
                        Err(Sense::in_cdb(1))
                    } else {
                        Ok(c)
                    }
                })?,
            },
            0x2f | 0x8f | 0xaf => Command::Verify {
                extent,
                check: check?,
            },
            0x12 => {
                let page = (cdb[1] & 1 != 0).then_some(cdb[2]);
                if page.is_none() && cdb[2] != 0 {
                    return Err(Sense::in_cdb(2));
                }
                Command::Inquiry {
                    page,
                    allocation: u16_at(3),
                }
            }
            0x15 | 0x55 => Command::ModeSelect {
                long: opcode == 0x55,
                page_format: cdb[1] & 0x10 != 0,
                save: cdb[1] & 1 != 0,
                len: if opcode == 0x55 { u16_at(7) } else { short(4) },
            },
            0x1a | 0x5a => Command::ModeSense {
                long: opcode == 0x5a,
                no_descriptor: cdb[1] & 8 != 0,
                long_lba: cdb[1] & 0x10 != 0,
                control: cdb[2] >> 6,
                page: cdb[2] & 0x3f,
                subpage: cdb[3],
                allocation: if opcode == 0x5a { u16_at(7) } else { short(4) },
            },
            0x1b => Command::StartStop {
                start: cdb[4] & 1 != 0,
                load_eject: cdb[4] & 2 != 0,
                power_condition: cdb[4] >> 4,
            },
            0x1e => Command::PreventRemoval,
            0x25 => {
                // PMI and LBA are obsolete (SBC-4); without PMI the LBA must still be zero.
                if cdb[8] & 1 == 0 && extent.lba != 0 {
                    return Err(Sense::in_cdb(2));
                }
                Command::ReadCapacity10
            }
            0x35 | 0x91 => Command::SynchronizeCache {
                extent,
                immediate: cdb[1] & 2 != 0,
            },
            0x41 | 0x93 => {
                // LBDATA and PBDATA are obsolete and refused; ANCHOR is not supported (VPD B2h).
                if cdb[1] & 0x16 != 0 {
                    return Err(Sense::in_cdb(1));
                }
                let no_data = opcode == 0x93 && cdb[1] & 1 != 0;
                Command::WriteSame {
                    extent,
                    unmap: cdb[1] & 8 != 0,
                    no_data,
                }
            }
            0x42 => {
                if cdb[1] & 1 != 0 {
                    return Err(Sense::in_cdb(1)); // ANCHOR
                }
                Command::Unmap { len: u16_at(7) }
            }
            0x9e if cdb[1] & 0x1f == 0x12 => Command::GetLbaStatus {
                lba: extent.lba,
                allocation: extent.count,
            },
            0x9e => Command::ReadCapacity16 {
                allocation: u32_at(10),
            },
            0xa0 => Command::ReportLuns {
                select: cdb[2],
                allocation: u32_at(6),
            },
            0x16 | 0x56 => Command::Reserve,
            0x17 | 0x57 => Command::Release,
            0x34 | 0x90 => Command::PreFetch { extent },
            0x37 => Command::ReadDefects {
                long: false,
                lists: cdb[2],
                allocation: u16_at(7),
            },
            0xb7 => Command::ReadDefects {
                long: true,
                lists: cdb[1],
                allocation: u32_at(6),
            },
            0x48 => Command::Sanitize {
                action: cdb[1] & 0x1f,
                immediate: cdb[1] & 0x80 != 0,
                len: u16_at(7),
            },
            0x4d => Command::LogSense {
                control: cdb[2] >> 6,
                page: cdb[2] & 0x3f,
                subpage: cdb[3],
                first: u16_at(5) as u16,
                allocation: u16_at(7),
            },
            0x5e => Command::ReserveIn {
                action: cdb[1],
                allocation: u16_at(7),
            },
            0x5f => Command::ReserveOut {
                action: cdb[1],
                scope_and_type: cdb[2],
                len: u32_at(5),
            },
            0x83 => Command::ExtendedCopy { len: u32_at(10) },
            0x84 if cdb[1] == 0 => Command::CopyStatus {
                list: cdb[2],
                allocation: u32_at(10),
            },
            0x84 => Command::CopyParameters {
                allocation: u32_at(10),
            },
            0x89 => Command::CompareAndWrite {
                extent,
                fua: cdb[1] & 8 != 0,
            },
            0x8b => Command::OrWrite {
                extent,
                fua: cdb[1] & 8 != 0,
            },
            0xa3 if cdb[1] & 0x1f == 0x0a => Command::ReportPortGroups {
                extended: cdb[1] & 0x20 != 0,
                allocation: u32_at(6),
            },
            0xa3 if cdb[1] & 0x1f == 0x0c => Command::ReportOpcodes {
                timeouts: cdb[2] & 0x80 != 0,
                options: cdb[2] & 7,
                opcode: cdb[3],
                action: u16_at(4) as u16,
                allocation: u32_at(6),
            },
            0xa3 => Command::ReportTaskManagement {
                long: cdb[2] & 0x80 != 0,
                allocation: u32_at(6),
            },
            _ => unreachable!("opcode {opcode:#04x} is in the table and not in the match"),
        })
    }
}

#[cfg(test)]
mod tests;
