//! Identify data and log pages.

use super::command::{ALL_NAMESPACES, Command};
use super::connection::Handle;
use super::{Error, le16, le32, le64, text};

/// The largest ANA log that is read.
const MAX_ANA_LOG: u64 = 1 << 20;
/// The largest transfer that is assumed of a controller without a limit.
const MAX_TRANSFER_SHIFT: u32 = 24;
/// The most discovery log entries that are read.
const MAX_RECORDS: u64 = 8191;
/// Size of the discovery log's header, and of each entry.
const RECORD_LEN: usize = 1024;
/// Bytes of the discovery log per command. Every controller can transfer one page.
const DISCOVERY_PIECE: usize = 4096;
/// Attempts to read a discovery log that keeps changing.
const DISCOVERY_ATTEMPTS: usize = 10;

/// The fields of Identify Controller that the initiator uses.
#[derive(Clone, Debug)]
pub struct Identity {
    /// CNTLID.
    pub controller_id: u16,
    /// The most bytes that one command may transfer.
    pub max_transfer: usize,
    /// The most data in an I/O command's capsule.
    pub in_capsule: usize,
    /// MAXCMD; 0 if the controller does not state it.
    pub(super) max_commands: u16,
    /// OAES.
    pub(super) events: u32,
    /// `None` without ANA reporting.
    ana_log_len: Option<u32>,
}

impl Identity {
    /// `page_shift` is the binary logarithm of the controller's smallest page size.
    pub(super) async fn read(admin: &Handle, page_shift: u32) -> Result<Self, Error> {
        let data = admin.checked(Command::identify(0x01, 0)).await?.data;
        let transfer_shift = if data[77] == 0 {
            MAX_TRANSFER_SHIFT
        } else {
            page_shift + u32::from(data[77])
        };
        let ana_log_len = 16 + 32 * u64::from(le32(&data, 348)) + 4 * u64::from(le32(&data, 540));
        Ok(Self {
            controller_id: le16(&data, 78),
            max_transfer: 1 << transfer_shift.min(MAX_TRANSFER_SHIFT),
            // The initiator does not support an in-capsule data offset.
            in_capsule: if le16(&data, 1800) == 0 {
                (le32(&data, 1792) as usize * 16).saturating_sub(64)
            } else {
                0
            },
            max_commands: le16(&data, 514),
            events: le32(&data, 92),
            ana_log_len: (data[76] & (1 << 3) != 0).then_some(ana_log_len.min(MAX_ANA_LOG) as u32),
        })
    }
}

/// The asymmetric namespace access state of a path, in order of preference.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Ana {
    /// Also the state of a controller without ANA reporting.
    Optimized,
    /// Usable, at a cost.
    NonOptimized,
    /// The state is changing, or not yet known.
    #[default]
    Change,
    /// Not usable at present.
    Inaccessible,
    /// Never usable again.
    PersistentLoss,
}

impl Ana {
    /// Whether the path accepts I/O.
    pub fn is_usable(self) -> bool {
        self <= Self::NonOptimized
    }
}

/// A namespace, as one controller reports it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Namespace {
    /// Size in logical blocks.
    pub blocks: u64,
    /// Bytes per logical block.
    pub block_len: u32,
    /// The globally unique identifier.
    pub nguid: [u8; 16],
    /// Whether it is write protected.
    pub read_only: bool,
    /// Whether deallocated blocks read as zeroes.
    pub deallocates_to_zeroes: bool,
    /// The state of the path through this controller.
    pub ana: Ana,
    ana_group: u32,
}

impl Namespace {
    /// Identifies a namespace. Its path's state is left unknown.
    pub(super) async fn read(admin: &Handle, nsid: u32) -> Result<Self, Error> {
        let data = admin.checked(Command::identify(0x00, nsid)).await?.data;
        let format = 128 + 4 * usize::from((data[26] & 0x0f) | ((data[26] & 0x60) >> 1));
        let block_shift = data[format + 2];
        if block_shift == 0 {
            return Err(Error::NoNamespace(nsid));
        }
        if le16(&data, format) != 0 || !(9..=16).contains(&block_shift) {
            return Err(Error::Unsupported(
                "the namespace has metadata, or an unusual block size",
            ));
        }
        Ok(Self {
            blocks: le64(&data, 0),
            block_len: 1 << block_shift,
            nguid: std::array::from_fn(|at| data[104 + at]),
            read_only: data[99] & 1 != 0,
            deallocates_to_zeroes: data[33] & 0x07 == 1,
            ana: Ana::Change,
            ana_group: le32(&data, 92),
        })
    }

    /// Reads the state of the namespace's group from the ANA log. This also enables the next ANA
    /// change notice.
    pub(super) async fn read_ana(&self, admin: &Handle, identity: &Identity) -> Result<Ana, Error> {
        let Some(len) = identity.ana_log_len else {
            return Ok(Ana::Optimized);
        };
        let log = admin
            .checked(Command::log_page(0x0c, ALL_NAMESPACES, len))
            .await?
            .data;
        let mut at = 16;
        for _ in 0..le16(&log, 8) {
            let Some(group) = log.get(at..at + 32) else {
                break;
            };
            if le32(group, 0) == self.ana_group {
                return match group[16] & 0x0f {
                    0x1 => Ok(Ana::Optimized),
                    0x2 => Ok(Ana::NonOptimized),
                    0x3 => Ok(Ana::Inaccessible),
                    0x4 => Ok(Ana::PersistentLoss),
                    0xf => Ok(Ana::Change),
                    _ => Err(Error::Protocol("unknown ANA state")),
                };
            }
            at += 32 + 4 * le32(group, 4) as usize;
        }
        Err(Error::Protocol("the ANA log lacks the namespace's group"))
    }
}

/// An entry of the discovery log for an NVM subsystem over TCP.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Found {
    /// The subsystem's NQN.
    pub subsystem: String,
    /// TRADDR.
    pub address: String,
    /// TRSVCID, the TCP port.
    pub service: String,
    /// PORTID.
    pub port_id: u16,
}

/// Reads the discovery log until its generation counter is the same before and after.
pub(super) async fn discovery_log(admin: &Handle) -> Result<Vec<Found>, Error> {
    let read = |offset: usize, len: usize| {
        let mut command = Command::log_page(0x70, 0, len as u32);
        command.dwords[2] = offset as u32;
        admin.checked(command)
    };
    for _ in 0..DISCOVERY_ATTEMPTS {
        let header = read(0, RECORD_LEN).await?.data;
        if le64(&header, 8) > MAX_RECORDS {
            return Err(Error::Unsupported("the discovery log has too many entries"));
        }
        let end = RECORD_LEN * (1 + le64(&header, 8) as usize);
        let mut found = Vec::new();
        for offset in (RECORD_LEN..end).step_by(DISCOVERY_PIECE) {
            let records = read(offset, DISCOVERY_PIECE.min(end - offset)).await?.data;
            // Transport type 3 is TCP, and subsystem type 2 is an NVM subsystem.
            for record in records
                .as_chunks::<RECORD_LEN>()
                .0
                .iter()
                .filter(|record| record[0] == 3 && record[2] == 2)
            {
                found.push(Found {
                    subsystem: text(&record[256..512]),
                    address: text(&record[512..768]),
                    service: text(&record[32..64]),
                    port_id: le16(record, 4),
                });
            }
        }
        if le64(&read(0, RECORD_LEN).await?.data, 0) == le64(&header, 0) {
            return Ok(found);
        }
    }
    Err(Error::Protocol("the discovery log keeps changing"))
}
