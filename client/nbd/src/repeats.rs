//! Recognises a write that a lost connection delivers after its client has repeated it on a new one
//! (R4). It does no I/O.
//!
//! NBD has no ping and no session identifier, so a reconnection looks like a client's second
//! connection. Only the write itself tells them apart: a client that reconnects begins by repeating
//! its unanswered writes. A write is *late* if
//!
//! 1. a newer connection had the same write among its first [`MAX_UNANSWERED`] writes,
//! 2. another connection has changed that range since, and
//! 3. its own connection has delivered at most [`MAX_UNANSWERED`] writes since the repetition.
//!
//! Discards and writes of zeroes count as writes.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use client_block::block::BlockRequest;

/// The most writes that a client is assumed to have in flight on a connection. qemu has 16, and
/// Linux 128.
const MAX_UNANSWERED: u64 = 256;
/// The possible repetitions that are kept for one connection. Beyond this, the oldest is forgotten.
const MAX_REPEATS: usize = 16 * MAX_UNANSWERED as usize;

/// A write of a newer connection, which may repeat one that is still on its way.
struct Repeat {
    bytes: Range<u64>,
    /// Of the data. `None` for zeroes.
    checksum: Option<u32>,
    is_overwritten: bool,
    /// The older connection's count of writes beyond which the original cannot arrive.
    until_write: u64,
}

#[derive(Default)]
struct Connection {
    writes: u64,
    /// Oldest first.
    repeats: VecDeque<Repeat>,
}

/// The connections of one export, by the order in which their handshakes ended.
#[derive(Default)]
pub(crate) struct Repeats {
    connections: BTreeMap<u64, Connection>,
}

impl Repeats {
    /// Adds a connection, and returns its number.
    pub(crate) fn open(&mut self) -> u64 {
        let number = self
            .connections
            .last_key_value()
            .map_or(0, |(newest, _)| newest + 1);
        self.connections.insert(number, Connection::default());
        number
    }

    pub(crate) fn close(&mut self, number: u64) {
        self.connections.remove(&number);
    }

    /// Notes a request just before it goes to the disk. Returns false if it is a late write, which
    /// must not go there.
    ///
    /// 1. The connection forgets the repetitions whose originals can no longer arrive.
    /// 2. The write is late if it equals a repetition that has been overwritten since.
    /// 3. It marks the other connections' repetitions that it overlaps as overwritten, unless it
    ///    equals them.
    /// 4. Among a connection's first writes, it is recorded as a possible repetition for each older
    ///    connection.
    pub(crate) fn admits(&mut self, number: u64, request: &BlockRequest) -> bool {
        let (bytes, data) = match request {
            BlockRequest::Write { offset, data, .. } => {
                (*offset..offset + data.len() as u64, Some(data))
            }
            BlockRequest::Discard { offset, len }
            | BlockRequest::WriteZeroes { offset, len, .. } => (*offset..offset + len, None),
            BlockRequest::Read { .. } | BlockRequest::Flush => return true,
        };
        let checksum = std::cell::LazyCell::new(|| data.map(|data| crc32c::crc32c(data)));
        let is_same = |repeat: &Repeat| repeat.bytes == bytes && repeat.checksum == *checksum;

        let own = self
            .connections
            .get_mut(&number)
            .expect("the connection is open");
        own.writes += 1;
        while own
            .repeats
            .front()
            .is_some_and(|repeat| repeat.until_write < own.writes)
        {
            own.repeats.pop_front();
        }
        if own
            .repeats
            .iter()
            .any(|repeat| repeat.is_overwritten && is_same(repeat))
        {
            return false;
        }
        let may_repeat = own.writes <= MAX_UNANSWERED;

        for (other_number, other) in self
            .connections
            .iter_mut()
            .filter(|(other, _)| **other != number)
        {
            for repeat in other
                .repeats
                .iter_mut()
                .filter(|repeat| !repeat.is_overwritten)
            {
                let overlaps = repeat.bytes.start < bytes.end && bytes.start < repeat.bytes.end;
                repeat.is_overwritten = overlaps && !is_same(repeat);
            }
            if may_repeat && *other_number < number {
                if other.repeats.len() >= MAX_REPEATS {
                    other.repeats.pop_front();
                }
                other.repeats.push_back(Repeat {
                    bytes: bytes.clone(),
                    checksum: *checksum,
                    is_overwritten: false,
                    until_write: other.writes + MAX_UNANSWERED,
                });
            }
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OLD: u64 = 0;
    const NEW: u64 = 1;
    const NEWEST: u64 = 2;

    fn three_connections() -> Repeats {
        let mut repeats = Repeats::default();
        assert_eq!(
            [repeats.open(), repeats.open(), repeats.open()],
            [OLD, NEW, NEWEST]
        );
        repeats
    }

    /// Writes two sectors, or discards them if `fill` is 0.
    fn write(sector: u64, fill: u8) -> BlockRequest {
        let offset = sector * 512;
        match fill {
            0 => BlockRequest::Discard { offset, len: 1024 },
            _ => BlockRequest::Write {
                offset,
                data: vec![fill; 1024].into(),
                fua: false,
            },
        }
    }

    #[test]
    fn write_is_late_only_if_a_newer_connection_has_repeated_it_and_it_would_undo_a_change() {
        for (what, earlier, (connection, fill), is_admitted) in [
            (
                "a late write",
                vec![(NEW, 0, 1), (NEW, 0, 2)],
                (OLD, 1),
                false,
            ),
            (
                "a late discard",
                vec![(NEW, 0, 0), (NEW, 0, 2)],
                (OLD, 0),
                false,
            ),
            (
                "a partial overwrite",
                vec![(NEW, 0, 1), (NEW, 1, 2)],
                (OLD, 1),
                false,
            ),
            (
                "an overwrite by a third connection",
                vec![(NEW, 0, 1), (NEWEST, 0, 0)],
                (OLD, 1),
                false,
            ),
            (
                "a late write behind another",
                vec![(NEW, 0, 1), (NEW, 0, 2), (OLD, 8, 1)],
                (OLD, 1),
                false,
            ),
            ("other data", vec![(NEW, 0, 1), (NEW, 0, 2)], (OLD, 3), true),
            (
                "no overwrite",
                vec![(NEW, 0, 1), (NEWEST, 0, 1), (NEW, 2, 2)],
                (OLD, 1),
                true,
            ),
            (
                "its own overwrite",
                vec![(NEW, 0, 1), (OLD, 0, 2)],
                (OLD, 1),
                true,
            ),
            (
                "a write of the newer connection",
                vec![(OLD, 0, 1), (OLD, 0, 2)],
                (NEW, 1),
                true,
            ),
        ] {
            let mut repeats = three_connections();
            for (connection, sector, fill) in earlier {
                assert!(repeats.admits(connection, &write(sector, fill)), "{what}");
            }
            assert_eq!(
                repeats.admits(connection, &write(0, fill)),
                is_admitted,
                "{what}"
            );
        }
    }

    #[test]
    fn write_stays_late_after_the_newer_connection_has_closed() {
        let mut repeats = three_connections();
        assert!(repeats.admits(NEW, &write(0, 1)) && repeats.admits(NEW, &write(0, 2)));
        repeats.close(NEW);
        assert!(!repeats.admits(OLD, &write(0, 1)));
    }

    #[test]
    fn connection_that_delivers_more_than_can_be_in_flight_is_alive() {
        for (writes, is_admitted) in [(MAX_UNANSWERED - 1, false), (MAX_UNANSWERED, true)] {
            let mut repeats = three_connections();
            assert!(repeats.admits(NEW, &write(0, 1)) && repeats.admits(NEW, &write(0, 2)));
            assert!((0..writes).all(|_| repeats.admits(OLD, &write(8, 1))));
            assert_eq!(
                repeats.admits(OLD, &write(0, 1)),
                is_admitted,
                "after {writes} writes"
            );
        }
    }
}
