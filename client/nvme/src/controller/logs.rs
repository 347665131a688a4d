//! A controller's log pages, and the state that they report.

use std::collections::VecDeque;

use client_export::Notice;
use client_export::state::Counters;

use super::discovery::{Directory, RECORD_BYTES};
use super::identify::{NAMESPACE, NOMINAL_KELVIN, REVISION};
use super::{admin, io};
use crate::command::{Command, Status, put};
use crate::limits::MAX_NOTIFICATIONS;

const ERRORS: u8 = 0x01;
const HEALTH: u8 = 0x02;
const FIRMWARE: u8 = 0x03;
pub(super) const CHANGED_NAMESPACES: u8 = 0x04;
pub(super) const EFFECTS: u8 = 0x05;
pub(super) const ANA: u8 = 0x0c;
pub(super) const DISCOVERY: u8 = 0x70;
pub(super) const RESERVATION: u8 = 0x80;

/// Whether the command reads this log page.
pub(super) fn is_request(command: &Command, page: u8) -> bool {
    command.opcode() == admin::GET_LOG_PAGE && command.0[40] == page
}

/// An entry of the reservation notification log.
struct Notification {
    /// The log page count. A gap tells the host that notifications were dropped.
    number: u64,
    kind: u8,
}

#[derive(Default)]
pub(super) struct Logs {
    pub(super) counters: Counters,
    pub(super) is_namespace_changed: bool,
    /// Bit `n` suppresses reservation notifications of type `n`.
    pub(super) notification_mask: u32,
    is_optimised: bool,
    /// Changes of the ANA state, or of the discovery log.
    changes: u64,
    directory: Option<Directory>,
    /// Oldest first.
    notifications: VecDeque<Notification>,
    notification_count: u64,
}

impl Logs {
    /// Returns true if this changes the ANA state.
    pub(super) fn set_optimised(&mut self, is_optimised: bool) -> bool {
        let is_changed = std::mem::replace(&mut self.is_optimised, is_optimised) != is_optimised;
        self.changes += u64::from(is_changed);
        is_changed
    }

    /// Returns true if this changes the discovery log.
    pub(super) fn set_directory(&mut self, directory: Directory) -> bool {
        let is_changed = self.directory.as_ref() != Some(&directory);
        self.directory = Some(directory);
        self.changes += u64::from(is_changed);
        is_changed
    }

    /// Returns true if the notice is a reservation notification that the host has not masked.
    pub(super) fn add_notification(&mut self, notice: Notice) -> bool {
        let kind = match notice {
            Notice::RegistrationPreempted => 1,
            Notice::ReservationReleased => 2,
            Notice::ReservationsCleared => 3,
            Notice::CacheLost | Notice::Grown | Notice::SettingsChanged | Notice::PortsChanged => {
                return false;
            }
        };
        if self.notification_mask & 1 << kind != 0 {
            return false;
        }
        self.notification_count += 1;
        if self.notifications.len() < MAX_NOTIFICATIONS {
            self.notifications.push_back(Notification {
                number: self.notification_count,
                kind,
            });
        }
        true
    }

    pub(super) fn has_notifications(&self) -> bool {
        !self.notifications.is_empty()
    }

    /// The page that a Get Log Page command selects, from its offset on.
    pub(super) fn read(
        &mut self,
        command: &Command,
        is_discovery: bool,
    ) -> Result<Vec<u8>, Status> {
        let dwords = u64::from(command.word(44)) << 16 | u64::from(command.word(42));
        if 4 * (dwords + 1) != command.transfer_bytes() as u64 {
            return Err(Status::INVALID_SGL_LENGTH);
        }
        let offset = usize::try_from(command.qword(12))
            .ok()
            .filter(|offset| offset.is_multiple_of(4));
        let mut offset = offset.ok_or(Status::INVALID_FIELD)?;
        let mut page = match (command.0[40], is_discovery) {
            (DISCOVERY, true) => {
                let first = offset / RECORD_BYTES;
                offset %= RECORD_BYTES;
                let count = (offset + command.transfer_bytes()).div_ceil(RECORD_BYTES);
                self.directory
                    .as_ref()
                    .ok_or(Status::INVALID_LOG_PAGE)?
                    .encode(self.changes, first, count)
            }
            (ERRORS, false) => vec![0; 64],
            (HEALTH, false) => self.health(),
            (FIRMWARE, false) => {
                [&[1, 0, 0, 0, 0, 0, 0, 0], REVISION.as_slice(), &[0; 496]].concat()
            }
            (CHANGED_NAMESPACES, false) => {
                let changed = if std::mem::take(&mut self.is_namespace_changed) {
                    NAMESPACE
                } else {
                    0
                };
                [changed.to_le_bytes().as_slice(), &[0; 4092]].concat()
            }
            (EFFECTS, false) => effects(),
            (ANA, false) => self.ana(command.0[41] & 1 == 1),
            (RESERVATION, false) => self.next_notification(),
            _ => return Err(Status::INVALID_LOG_PAGE),
        };
        if offset > page.len() {
            return Err(Status::INVALID_FIELD);
        }
        page.drain(..offset);
        Ok(page)
    }

    fn health(&self) -> Vec<u8> {
        let mut page = vec![0; 512];
        put(&mut page, 1, NOMINAL_KELVIN.to_le_bytes());
        page[3] = 100; // Available spare, in per cent
        put(
            &mut page,
            32,
            self.counters.read.bytes.div_ceil(512_000).to_le_bytes(),
        );
        put(
            &mut page,
            48,
            self.counters.written.bytes.div_ceil(512_000).to_le_bytes(),
        );
        put(
            &mut page,
            160,
            (self.counters.read.errors + self.counters.written.errors).to_le_bytes(),
        );
        page
    }

    fn ana(&self, only_groups: bool) -> Vec<u8> {
        let mut page = vec![0; 52];
        put(&mut page, 0, self.changes.to_le_bytes());
        page[8] = 1;
        put(&mut page, 16, NAMESPACE.to_le_bytes());
        put(&mut page, 24, (self.changes + 1).to_le_bytes());
        page[32] = if self.is_optimised { 1 } else { 3 };
        if !only_groups {
            page[20] = 1;
            put(&mut page, 48, NAMESPACE.to_le_bytes());
        }
        page
    }

    fn next_notification(&mut self) -> Vec<u8> {
        let mut page = vec![0; 64];
        if let Some(Notification { number, kind }) = self.notifications.pop_front() {
            put(&mut page, 0, number.to_le_bytes());
            put(&mut page, 8, [kind, self.notifications.len() as u8]);
            put(&mut page, 12, NAMESPACE.to_le_bytes());
        }
        page
    }
}

fn effects() -> Vec<u8> {
    const SUPPORTED: u8 = 1;
    const CHANGES_BLOCKS: u8 = 2;
    let mut page = vec![0; 4096];
    for opcode in admin::OPCODES {
        page[4 * usize::from(opcode)] = SUPPORTED;
    }
    for (opcode, effect) in io::OPCODES {
        let changes_blocks = effect == io::Effect::ChangesBlocks;
        page[1024 + 4 * usize::from(opcode)] =
            SUPPORTED | if changes_blocks { CHANGES_BLOCKS } else { 0 };
    }
    page
}
