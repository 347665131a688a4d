//! NVMe/TCP connections.
//!
//! - [`queues`]: the PDUs of an enabled controller, without sockets;
//! - [`portal`]: whole connections from the ICReq on, with Connect, authentication and discovery;
//! - [`pdu`]: valid PDUs to start from.

pub mod pdu;
pub mod portal;
pub mod queues;

use super::source::Seen;

const SUBSYSTEM: &str = "nqn.2026-11.io.md99:tank";
const HOST: &str = "nqn.2026-01.example:host";

/// Checks the whole PDUs at the start of a target's output, and returns the number of bytes after
/// them.
fn check_pdus(mut output: &[u8], seen: &mut Seen) -> usize {
    while let Some(len) = pdu::length(output).filter(|len| *len <= output.len()) {
        assert!(len >= 24, "a PDU has {len} bytes");
        let (one, rest) = output.split_at(len);
        match one[0] {
            pdu::RESPONSE => seen.note(&one[22..24]),
            pdu::TERMINATION => {
                assert!(rest.is_empty(), "a PDU follows the C2HTermReq");
                seen.note(&one[8..14]);
            }
            pdu::CONTROLLER_DATA => seen.note((one[1], len.ilog2())),
            // ICResp and R2T.
            kind @ (1 | 9) => seen.note(kind),
            other => panic!("a PDU has the type {other}"),
        }
        output = rest;
    }
    output.len()
}
