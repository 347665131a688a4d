//! Responses that wait for the socket before they get their StatSN, so that pings and their answers
//! can overtake them.
//!
//! On a slow link, the answer to an initiator's ping would otherwise wait behind all read data.
//! qemu reconnects after 15 s without one, and then repeats its reads from the start.

use std::collections::VecDeque;

use bytes::Bytes;

use crate::iscsi::pdu::response::Body;
use crate::iscsi::pdu::wire::Sender;

/// Unsent bytes on the wire at which further responses wait in the backlog.
pub(super) const WIRE_BYTES: u64 = 128 << 10;

/// Whether a response may go to the wire. A fast link takes more than [`WIRE_BYTES`].
pub(super) fn has_room(wire: &Sender) -> bool {
    wire.pending() < WIRE_BYTES.max(wire.outbox.batch_bytes())
}

/// What a PDU does to the connection's StatSN (RFC 7143 §4.2.2.2).
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum StatSn {
    /// The PDU carries a status, and consumes a number.
    Advance,
    /// An R2T, a target's ping or a Data-In without a status consumes none.
    Keep,
}

/// A PDU without its sequence numbers.
pub(super) struct Unsent {
    pub(super) body: Body,
    pub(super) data: Vec<Bytes>,
    pub(super) stat_sn: StatSn,
}

impl Unsent {
    fn data_bytes(&self) -> u64 {
        self.data.iter().map(|piece| piece.len() as u64).sum()
    }
}

#[derive(Default)]
pub(super) struct Backlog {
    pdus: VecDeque<Unsent>,
    data_bytes: u64,
}

impl Backlog {
    pub(super) fn is_empty(&self) -> bool {
        self.pdus.is_empty()
    }

    /// Bytes in data segments.
    pub(super) fn data_bytes(&self) -> u64 {
        self.data_bytes
    }

    /// Bytes of memory that the PDUs hold.
    pub(super) fn memory_bytes(&self) -> u64 {
        self.data_bytes + (self.pdus.len() * (size_of::<Unsent>() + 4 * size_of::<Bytes>())) as u64
    }

    /// How many StatSNs the PDUs will consume.
    pub(super) fn statuses(&self) -> u32 {
        self.pdus
            .iter()
            .filter(|pdu| pdu.stat_sn == StatSn::Advance)
            .count() as u32
    }

    pub(super) fn push(&mut self, pdu: Unsent) {
        self.data_bytes += pdu.data_bytes();
        self.pdus.push_back(pdu);
    }

    pub(super) fn pop(&mut self) -> Option<Unsent> {
        self.pdus
            .pop_front()
            .inspect(|pdu| self.data_bytes -= pdu.data_bytes())
    }
}
