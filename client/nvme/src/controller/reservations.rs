//! NVMe's reservation commands in the export layer's terms. A registration belongs to a host,
//! whichever controller or gateway it uses, and it always persists.

use client_export::HostSession;
use client_export::reservation::{Action, Request};
use proto_cluster::cluster::ReservationType;

use crate::command::{Command, Status, field, put};

pub(super) const REGISTER: u8 = 0x0d;
pub(super) const REPORT: u8 = 0x0e;
pub(super) const ACQUIRE: u8 = 0x11;
pub(super) const RELEASE: u8 = 0x15;

/// Bytes in the extended report's header, and in each of its entries.
const ENTRY_BYTES: usize = 64;

/// The request of a Reservation Register, Acquire or Release.
pub(super) fn request(
    command: &Command,
    data: &[u8],
    session: &HostSession,
) -> Result<Request, Status> {
    let opcode = command.opcode();
    if data.len() != if opcode == RELEASE { 8 } else { 16 } {
        return Err(Status::INVALID_SGL_LENGTH);
    }
    let current = u64::from_le_bytes(field(data, 0));
    let other = || u64::from_le_bytes(field(data, 8));
    let action = command.0[40] & 7;
    let ignores_key = command.0[40] & 8 != 0;
    // RTYPE numbers the types from 1, in the order of their SCSI codes.
    let kind = ReservationType::ALL
        .get(usize::from(command.0[41]).wrapping_sub(1))
        .copied();
    let registered = session
        .host()
        .registrant()
        .and_then(|host| session.shared().record().reservations.key_of(host));
    let register = |key| Action::Register {
        key,
        aptpl: true,
        all_ports: false,
    };
    let (key, action) = match (opcode, action) {
        (REGISTER, 0) if other() == 0 => return Err(Status::INVALID_FIELD),
        // A host may register its own key again.
        (REGISTER, 0) => (
            Some(registered.filter(|key| *key == other()).unwrap_or(0)),
            register(other()),
        ),
        (REGISTER, 1) if ignores_key => (
            Some(registered.ok_or(Status::RESERVATION_CONFLICT)?),
            register(0),
        ),
        (REGISTER, 2) if ignores_key => (None, register(other())),
        // To the export layer, the key 0 means that the host is not registered.
        (REGISTER, 1 | 2) if current == 0 => return Err(Status::RESERVATION_CONFLICT),
        (REGISTER, 1) => (Some(current), register(0)),
        (REGISTER, 2) => (Some(current), register(other())),
        _ if ignores_key => return Err(Status::INVALID_FIELD),
        (ACQUIRE, 0) => (
            Some(current),
            Action::Reserve(kind.ok_or(Status::INVALID_FIELD)?),
        ),
        (ACQUIRE, 1 | 2) => (
            Some(current),
            Action::Preempt {
                key: other(),
                kind,
                abort: action == 2,
            },
        ),
        (RELEASE, 0) => (Some(current), Action::Release(kind)),
        (RELEASE, 1) => (Some(current), Action::Clear),
        _ => return Err(Status::INVALID_FIELD),
    };
    Ok(Request { key, action })
}

/// Checks a Reservation Report. Only the extended form has room for a host id of 128 bits.
pub(super) fn check_report(command: &Command) -> Result<(), Status> {
    if command.dword(11) & 1 == 0 {
        return Err(Status::INCONSISTENT_HOST_ID);
    }
    let is_whole = 4 * (u64::from(command.dword(10)) + 1) <= command.transfer_bytes() as u64;
    if is_whole {
        Ok(())
    } else {
        Err(Status::INVALID_SGL_LENGTH)
    }
}

/// The extended reservation status, as the controller with this id reports it.
pub(super) fn report(session: &HostSession, controller: u16) -> Vec<u8> {
    let shared = session.shared();
    let table = &shared.record().reservations;
    let mut page = vec![0; ENTRY_BYTES * (1 + table.registrations.len())];
    let held = table
        .reservation
        .as_ref()
        .map(|reservation| reservation.kind);
    put(&mut page, 0, table.generation.to_le_bytes());
    page[4] = ReservationType::ALL
        .iter()
        .position(|kind| Some(*kind) == held)
        .map_or(0, |at| at as u8 + 1);
    put(
        &mut page,
        5,
        (table.registrations.len() as u16).to_le_bytes(),
    );
    page[9] = 1; // PTPLS
    for (entry, registration) in page
        .chunks_mut(ENTRY_BYTES)
        .skip(1)
        .zip(&table.registrations)
    {
        let is_own = session.host().registrant() == Some(&registration.nexus);
        put(
            entry,
            0,
            if is_own { controller } else { u16::MAX }.to_le_bytes(),
        );
        entry[2] = table.is_holder(&registration.nexus).into();
        put(entry, 8, registration.key.to_le_bytes());
        put(
            entry,
            16,
            registration.nexus.nvme_host().map_or([0; 16], |(_, id)| id),
        );
    }
    page
}
