//! Persistent reservations (SPC-4 §5.12). The export layer decides the commands, and `wire` has
//! their parameter data.

mod wire;

use client_export::reservation;
pub use client_export::reservation::{Action, Effect, Request};
use proto_cluster::cluster::{NexusId, ReservationTable};

pub(super) use self::wire::{MAX_LIST_BYTES, parse, report};
use super::unit::Reply;

/// Decides a command from `sender`, in a logical unit whose target ports have the tags `ports`.
///
/// # Errors
/// The reply that refuses the command, which then changes nothing.
pub fn decide(
    table: &ReservationTable,
    sender: &NexusId,
    request: &Request,
    ports: &[u16],
) -> Result<Effect, Reply> {
    reservation::decide(table, sender, request, ports).map_err(Reply::from)
}

#[cfg(test)]
mod tests;
