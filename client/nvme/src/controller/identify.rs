//! The data structures of the Identify command. Comments give the fields' names in the
//! specification.

use super::admin::Event;
use super::{Identity, Namespace};
use crate::command::{Command, Status, put};
use crate::limits::{
    MAX_ADMIN_TRANSFER, MAX_EVENT_REQUESTS, MAX_FUSED, MAX_IN_CAPSULE, MAX_QUEUE_ENTRIES,
    MAX_TRANSFER,
};

/// NVMe 1.4.
pub(super) const VERSION: u32 = 0x0001_0400;
/// The id of the only namespace, and of its ANA group.
pub(super) const NAMESPACE: u32 = 1;
/// The namespace id that stands for all namespaces.
pub(super) const ALL_NAMESPACES: u32 = u32::MAX;
/// The granularity of the keep-alive timer.
pub(super) const KEEP_ALIVE_STEP_MS: u64 = 1_000;
/// The longest range of one request to discard. Hosts are asked to keep to it, and longer ranges
/// are split.
pub(super) const DISCARD_BYTES: u64 = 512 << 20;
/// The ranges that hosts are asked to put in one command. They run in turn, within the command's
/// timeout.
const DISCARD_RANGES: u8 = 16;
/// The firmware revision, which changes when hosts need to tell the target's behaviour apart.
pub(super) const REVISION: &[u8; 8] = b"0001    ";

/// A volume has no sensor, but the composite temperature is mandatory and hosts show 0 as -273 °C.
/// It need not be that of any physical point, so it is a constant 20 °C.
pub(super) const NOMINAL_KELVIN: u16 = 293;
pub(super) const WARNING_KELVIN: u16 = 343;
const CRITICAL_KELVIN: u16 = 358;

const PAGE_BYTES: usize = 4096;

/// The page that the command selects. `namespace` is `None` at a discovery controller.
pub(super) fn page(
    command: &Command,
    identity: &Identity,
    namespace: Option<&Namespace>,
) -> Result<Vec<u8>, Status> {
    let mut page = vec![0; PAGE_BYTES];
    let id = command.namespace();
    let is_nvm = command.0[47] == 0;
    match (command.0[40], namespace) {
        (0x01, _) => controller(&mut page, identity, namespace),
        (0x00, Some(namespace)) if id == NAMESPACE => {
            describe(&mut page, namespace, identity.read_only)
        }
        // The active namespaces above `id`.
        (0x02, Some(_)) if id == 0 => put(&mut page, 0, NAMESPACE.to_le_bytes()),
        (0x02, Some(_)) if id < ALL_NAMESPACES - 1 => {}
        // Descriptors: the NGUID, the UUID and the command set.
        (0x03, Some(namespace)) if id == NAMESPACE => {
            let id = namespace.id.as_bytes().as_slice();
            put(
                &mut page,
                0,
                [&[2, 16, 0, 0], id, &[3, 16, 0, 0], id, &[4, 1, 0, 0, 0]].concat(),
            );
        }
        (0x05, Some(_)) if id == NAMESPACE && is_nvm => {}
        (0x06, Some(namespace)) if is_nvm => {
            page[3] = DISCARD_RANGES; // DMRL
            put(
                &mut page,
                4,
                (DISCARD_BYTES as u32 / namespace.block_bytes).to_le_bytes(),
            ); // DMRSL
        }
        (0x00 | 0x02 | 0x03, Some(_)) => return Err(Status::INVALID_NAMESPACE),
        _ => return Err(Status::INVALID_FIELD),
    }
    Ok(page)
}

fn controller(page: &mut [u8], identity: &Identity, namespace: Option<&Namespace>) {
    let serial = namespace.map_or_else(String::new, |namespace| {
        hex::encode(&namespace.id.as_bytes()[..10])
    });
    let model = if namespace.is_some() {
        "md99 volume"
    } else {
        "md99 discovery"
    };
    put(page, 4, format!("{serial:20}{model:40}")); // SN, MN
    put(page, 64, REVISION); // FR
    put(page, 78, identity.id.to_le_bytes()); // CNTLID
    put(page, 80, VERSION.to_le_bytes()); // VER
    page[96] = 1; // CTRATT: 128-bit host ids
    page[259] = MAX_EVENT_REQUESTS as u8 - 1; // AERL
    put(page, 320, (KEEP_ALIVE_STEP_MS as u16 / 100).to_le_bytes()); // KAS
    put(page, 512, [0x66, 0x44]); // SQES, CQES
    put(page, 514, MAX_QUEUE_ENTRIES.to_le_bytes()); // MAXCMD
    put(page, 536, (1_u32 | 1 << 20 | 1 << 21).to_le_bytes()); // SGLS: with offsets and transport data blocks
    put(page, 768, &identity.subsystem); // SUBNQN
    put(
        page,
        1792,
        ((64 + MAX_IN_CAPSULE as u32) / 16).to_le_bytes(),
    ); // IOCCSZ
    page[1796] = 1; // IORCSZ
    page[1803] = 1; // MSDBD
    let Some(namespace) = namespace else {
        page[77] = (MAX_ADMIN_TRANSFER / PAGE_BYTES).ilog2() as u8; // MDTS
        put(page, 92, Event::Discovery.enable_bit().to_le_bytes()); // OAES
        page[111] = 2; // CNTRLTYPE
        page[261] = 0b100; // LPA: offsets
        return;
    };
    // With several controllers, Linux queues I/O while it has no path.
    page[76] = 0b1011; // CMIC: several ports, several controllers, ANA
    page[77] = (MAX_TRANSFER / PAGE_BYTES).ilog2() as u8; // MDTS
    put(
        page,
        92,
        (Event::Namespace.enable_bit() | Event::Ana.enable_bit()).to_le_bytes(),
    ); // OAES
    page[111] = 1; // CNTRLTYPE
    page[258] = 3; // ACL
    page[260] = 0b11; // FRMW: one slot, read-only
    page[261] = 0b110; // LPA: command effects, offsets
    put(page, 266, WARNING_KELVIN.to_le_bytes()); // WCTEMP
    put(page, 268, CRITICAL_KELVIN.to_le_bytes()); // CCTEMP
    // SPDK stops waiting for an Inaccessible path after this many seconds.
    page[342] = u8::MAX; // ANATT
    page[343] = 0b100_0101; // ANACAP: Optimized, Inaccessible, fixed groups
    for at in [344, 348, 516, 540] {
        put(page, at, 1_u32.to_le_bytes()); // ANAGRPMAX, NANAGRPID, NN, MNAN
    }
    page[520] = 0b11_1101; // ONCS: Compare, Dataset Management, Write Zeroes, the Select field, reservations
    page[522] = 1; // FUSES: Compare and Write
    page[525] = 0b110 | u8::from(namespace.write_cache); // VWC: a flush may name all namespaces
    put(page, 532, blocks_less_one(namespace, MAX_FUSED as u64)); // ACWU
}

fn describe(page: &mut [u8], namespace: &Namespace, is_host_read_only: bool) {
    for at in [0, 8, 16] {
        put(
            page,
            at,
            (namespace.bytes / u64::from(namespace.block_bytes)).to_le_bytes(),
        ); // NSZE, NCAP, NUSE
    }
    // No atomic sizes: a power cut can tear a 4 KiB block on every replica, and equalising then
    // keeps one of the copies (R7).
    page[24] = 1 << 4; // NSFEAT: preferred sizes
    page[30] = 1; // NMIC: shared
    page[31] = 0xff; // RESCAP: all types, persistent
    page[33] = 0b1001; // DLFEAT: deallocated blocks read as zeroes, and Write Zeroes deallocates
    for at in [64, 66, 68, 70] {
        put(
            page,
            at,
            blocks_less_one(namespace, proto_base::limits::BLOCK_SIZE),
        ); // NPWG, NPWA, NPDG, NPDA
    }
    put(
        page,
        72,
        blocks_less_one(namespace, namespace.stripe_bytes.min(MAX_TRANSFER as u64)),
    ); // NOWS
    put(page, 92, NAMESPACE.to_le_bytes()); // ANAGRPID
    page[99] = u8::from(namespace.read_only || is_host_read_only); // NSATTR
    put(page, 104, namespace.id); // NGUID
    page[130] = namespace.block_bytes.ilog2() as u8; // LBADS of format 0
}

fn blocks_less_one(namespace: &Namespace, bytes: u64) -> [u8; 2] {
    ((bytes / u64::from(namespace.block_bytes)).saturating_sub(1) as u16).to_le_bytes()
}
