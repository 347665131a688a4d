//! Encodes the hosts' commands. The opcodes and offsets are repeated here, so that host and target
//! share no mistake.

use bytes::Bytes;
use client_nvme::command::{self, Submission};

use crate::pair::path::{Command, ReserveAction};

pub(super) const ANA_LOG: u8 = 0x0c;
const SECTOR_BYTES: usize = 512;
const LOG_BYTES: usize = 64;
/// RTYPE of a Write Exclusive Registrants Only reservation.
const REGISTRANTS_ONLY: u32 = 3;

/// A command for namespace 1 that transfers `bytes`. `dwords` begin with dword 10.
fn encode(opcode: u8, id: u16, bytes: usize, dwords: &[u32]) -> command::Command {
    let mut entry = [0; 64];
    entry[0] = opcode;
    entry[4] = 1;
    entry[2..4].copy_from_slice(&id.to_le_bytes());
    entry[32..36].copy_from_slice(&(bytes as u32).to_le_bytes());
    for (field, dword) in entry[40..].chunks_mut(4).zip(dwords) {
        field.copy_from_slice(&dword.to_le_bytes());
    }
    command::Command(entry)
}

fn without_data(opcode: u8, id: u16, bytes: usize, dwords: &[u32]) -> Submission {
    Submission::new(encode(opcode, id, bytes, dwords), Bytes::new())
}

fn with_data(opcode: u8, id: u16, dword: u32, data: Vec<u8>) -> Submission {
    Submission::new(encode(opcode, id, data.len(), &[dword]), data.into())
}

/// Property Set of CC.EN.
pub(super) fn enable(id: u16) -> Submission {
    let mut submission = without_data(0x7f, id, 0, &[0, 0x14, 1]);
    submission.command.0[4] = 0;
    submission
}

/// Set Features, for the notices of namespace changes and of ANA changes.
pub(super) fn enable_notices(id: u16) -> Submission {
    without_data(0x09, id, 0, &[0x0b, 1 << 8 | 1 << 11])
}

pub(super) fn event_request(id: u16) -> Submission {
    without_data(0x0c, id, 0, &[])
}

pub(super) fn keep_alive(id: u16) -> Submission {
    without_data(0x18, id, 0, &[])
}

pub(super) fn get_log(id: u16, page: u8) -> Submission {
    without_data(
        0x02,
        id,
        LOG_BYTES,
        &[(LOG_BYTES as u32 / 4 - 1) << 16 | u32::from(page)],
    )
}

/// Whether an ANA log shows its first group as Optimized.
pub(super) fn is_optimised(log: &[u8]) -> bool {
    log[32] & 0xf == 1
}

/// A command for an I/O queue. The Compare of a fused operation has the id before `id`.
pub(super) fn io(id: u16, command: Command) -> Submission {
    match command {
        Command::Read { sector } => without_data(0x02, id, SECTOR_BYTES, &[sector.into()]),
        Command::Write { sector, data } => with_data(0x01, id, sector.into(), data),
        Command::CompareAndWrite {
            sector,
            expected,
            data,
        } => {
            let mut compare = with_data(0x05, id.wrapping_sub(1), sector.into(), expected);
            let mut write = with_data(0x01, id, sector.into(), data);
            compare.command.0[1] = 1;
            write.command.0[1] = 2;
            Submission {
                fused: Some(Box::new((write.command, write.data))),
                ..compare
            }
        }
        Command::Reserve {
            action,
            key,
            other_key,
        } => {
            let (opcode, dword) = match action {
                ReserveAction::Register => (0x0d, 0),
                ReserveAction::Acquire => (0x11, REGISTRANTS_ONLY << 8),
                ReserveAction::PreemptAndAbort => (0x11, REGISTRANTS_ONLY << 8 | 2),
            };
            with_data(
                opcode,
                id,
                dword,
                [key, other_key].map(u64::to_le_bytes).concat(),
            )
        }
    }
}
