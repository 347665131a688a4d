//! Keeps a [stray](client_export::known_hosts) from using the volume before it has identified it.
//!
//! A host that has found a new disk reads its capacity before any block, as Linux, qemu and boot
//! firmware do. A session that continues repeats its reads and writes first. If it rescans the disk
//! instead, it begins with VPD pages.

use std::rc::Rc;

use client_export::known_hosts::Visit;
use client_export::state::Access;

use crate::scsi::cdb::Command;
use crate::scsi::unit;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Progress {
    Start,
    /// The host has sent a standard INQUIRY.
    Inquired,
    /// The session has identified the volume, or never will.
    Decided,
}

pub(super) struct Identification {
    visit: Rc<Visit>,
    progress: Progress,
}

impl Identification {
    pub(super) fn new(visit: Rc<Visit>) -> Self {
        Self {
            visit,
            progress: Progress::Start,
        }
    }

    /// Notes a command, and returns whether it may run.
    pub(super) fn admits(&mut self, cdb: &[u8; 16]) -> bool {
        if self.progress == Progress::Decided && self.visit.is_admitted() {
            return true;
        }
        let Ok(command) = Command::parse(cdb) else {
            return true;
        };
        let access = unit::access(command);
        self.progress = match (command, self.progress) {
            (Command::Inquiry { page: None, .. }, Progress::Start) => Progress::Inquired,
            (Command::Inquiry { .. }, Progress::Start) => Progress::Decided,
            (
                Command::ReadCapacity10 | Command::ReadCapacity16 { .. },
                Progress::Start | Progress::Inquired,
            ) => {
                self.visit.identified();
                Progress::Decided
            }
            _ if matches!(access, Access::Read | Access::Write) => Progress::Decided,
            (_, progress) => progress,
        };
        let uses_volume = access >= Access::Read
            || matches!(command, Command::Reserve | Command::ReserveOut { .. });
        !uses_volume || self.visit.admits_io()
    }
}

#[cfg(test)]
mod tests {
    use client_export::known_hosts::{HostPath, KnownHosts};
    use proto_base::id::VolumeId;

    use super::*;

    const READY: &[u8] = &[0];
    const INQUIRY: &[u8] = &[0x12, 0, 0, 0, 36];
    const VPD: &[u8] = &[0x12, 1, 0x83, 0, 255];
    const MODES: &[u8] = &[0x1a, 0, 0x3f, 0, 255];
    const CAPACITY: &[u8] = &[0x25];
    const WRITE: &[u8] = &[0x2a, 0, 0, 0, 0, 0, 0, 0, 1];

    #[test]
    fn stray_may_write_only_after_it_has_found_the_volume_as_a_new_disk() {
        let table: [(&str, &[&[u8]], bool); 6] = [
            (
                "a login of Linux or qemu",
                &[READY, INQUIRY, VPD, MODES, CAPACITY],
                true,
            ),
            ("boot firmware", &[READY, CAPACITY], true),
            ("a recovered session", &[], false),
            ("a reconnect of libiscsi", &[READY, INQUIRY], false),
            ("a rescan", &[VPD, INQUIRY, CAPACITY], false),
            ("a scan after a refusal", &[WRITE, INQUIRY, CAPACITY], false),
        ];
        for (what, commands, expected) in table {
            let hosts = KnownHosts::default();
            let address = [10, 0, 0, 1].into();
            let path = HostPath {
                target: "tank".into(),
                initiator: "a".into(),
                isid: [0; 6],
                address,
                portal: None,
            };
            hosts.enter(path.clone(), VolumeId::from_bytes([1; 16]));
            let mut session =
                Identification::new(Rc::new(hosts.enter(path, VolumeId::from_bytes([2; 16]))));
            let mut admits = |bytes: &[u8]| {
                let mut cdb = [0; 16];
                cdb[..bytes.len()].copy_from_slice(bytes);
                session.admits(&cdb)
            };
            for command in commands {
                assert_eq!(admits(command), *command != WRITE, "{what}");
            }
            assert_eq!(admits(WRITE), expected, "{what}");
        }
    }
}
