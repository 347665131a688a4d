//! The PDUs of one queue after its handshake. The same code runs on a blocking and on a
//! non-blocking socket, and allocates nothing per command.
//!
//! ```text
//! offset      0     1      2     3    4     8           10    12      16      20
//! all         type  flags  HLEN  PDO  PLEN                                          little-endian
//! data, R2T                                 command ID  TTAG  offset  length
//! response                                  result (8 bytes)          SQHD..  command ID, status
//! ```

use std::collections::VecDeque;
use std::io::{self, IoSlice, IoSliceMut};
use std::os::fd::AsFd;

use rustix::net::{SendAncillaryBuffer, SendFlags};

use super::command::{Command, FABRICS, Status};
use super::{Error, le16, le32, le64};

const TERMINATION: u8 = 0x03;
const COMMAND: u8 = 0x04;
const RESPONSE: u8 = 0x05;
const DATA_OUT: u8 = 0x06;
const DATA_IN: u8 = 0x07;
const R2T: u8 = 0x09;

const HEADER_DIGEST: u8 = 1 << 0;
const DATA_DIGEST: u8 = 1 << 1;
const LAST: u8 = 1 << 2;
const SUCCESS: u8 = 1 << 3;

/// Header length of a command capsule.
const COMMAND_LEN: usize = 72;
/// Header length of every other PDU.
const HEADER_LEN: usize = 24;
const DIGEST_LEN: usize = 4;
/// In-capsule data that every controller accepts in admin and Fabrics commands.
pub(super) const ADMIN_IN_CAPSULE: usize = 8192;
/// The low bits of a command ID are its slot. The others count the slot's uses, which exposes a
/// repeated response.
const SLOT_BITS: u32 = 12;
/// The most slots that a queue can have.
pub(super) const MAX_SLOTS: usize = 1 << SLOT_BITS;
/// Size of the receive buffer, for everything except data that is read straight into a slot.
const RECEIVE: usize = 64 << 10;
/// While the latest read is longer than this, the queue reads little ahead, so that the data is not
/// copied.
const LARGE: usize = 32 << 10;
/// Read-ahead in bytes in that case.
const AHEAD: usize = 512;
/// If at least this many bytes of read data are missing, they are read straight into their slot.
const DIRECT: usize = 1024;
/// Slices per `sendmsg`.
const PIECES: usize = 128;

/// The negotiated parameters.
#[derive(Clone, Copy, Debug)]
pub(super) struct Terms {
    pub header_digest: bool,
    pub data_digest: bool,
    /// MAXH2CDATA.
    pub max_data_out: usize,
    /// The most data in a capsule.
    pub in_capsule: usize,
}

/// The direction and length in bytes of a command's data.
#[derive(Clone, Copy, Debug, Default)]
pub(super) enum Transfer {
    #[default]
    None,
    In(usize),
    Out(usize),
}

/// The buffers and progress of one command.
#[derive(Default)]
pub(super) struct Slot {
    pub read: Vec<u8>,
    pub write: Vec<u8>,
    /// The ID of the slot's current or last command.
    id: u16,
    busy: bool,
    transfer: Transfer,
    /// Bytes that were received, or queued for sending.
    moved: usize,
    /// Pieces of `write` in the send queue.
    unsent: usize,
}

/// A completed command.
#[derive(Clone, Copy, Debug)]
pub(super) struct Done {
    pub slot: usize,
    pub status: Status,
    pub result: u64,
    /// Bytes received into the slot.
    pub received: usize,
}

enum Piece {
    /// A header or a digest.
    Inline([u8; COMMAND_LEN + DIGEST_LEN]),
    Slot(usize),
    /// The data of a command that completed before it was sent.
    Detached(Vec<u8>),
}

struct Queued {
    piece: Piece,
    at: usize,
    end: usize,
}

/// A C2HData PDU whose data is being received.
struct Incoming {
    slot: usize,
    /// The PDU's offset in the slot.
    from: usize,
    missing: usize,
    completes: bool,
}

pub(super) struct Queue {
    terms: Terms,
    pub slots: Vec<Slot>,
    out: VecDeque<Queued>,
    buffer: Box<[u8]>,
    start: usize,
    end: usize,
    incoming: Option<Incoming>,
    large_reads: bool,
}

impl Queue {
    /// `slots` is at most [`MAX_SLOTS`].
    pub fn new(terms: Terms, slots: usize) -> Self {
        Self {
            terms,
            slots: (0..slots).map(|_| Slot::default()).collect(),
            out: VecDeque::new(),
            buffer: vec![0; RECEIVE].into_boxed_slice(),
            start: 0,
            end: 0,
            incoming: None,
            large_reads: false,
        }
    }

    /// Queues a command in a free slot, whose buffers hold the transfer. The command's own data
    /// fields are ignored.
    pub fn submit(&mut self, index: usize, command: &Command, transfer: Transfer) {
        let slot = &mut self.slots[index];
        assert!(!slot.busy, "slot {index} is in use");
        let limit = if command.opcode == FABRICS {
            ADMIN_IN_CAPSULE
        } else {
            self.terms.in_capsule
        };
        let (len, inline) = match transfer {
            Transfer::None => (0, 0),
            Transfer::In(len) => {
                self.large_reads = len > LARGE;
                (len, 0)
            }
            Transfer::Out(len) => (len, if len <= limit { len } else { 0 }),
        };
        slot.id = (((slot.id >> SLOT_BITS) + 1) << SLOT_BITS) | index as u16;
        slot.busy = true;
        slot.transfer = transfer;
        slot.moved = inline;
        let mut header = [0; COMMAND_LEN + DIGEST_LEN];
        header[0] = COMMAND;
        let entry = &mut header[8..COMMAND_LEN];
        entry[0] = command.opcode;
        // PSDT 01b: the data pointer is an SGL.
        entry[1] = 0x40 | command.fuse;
        entry[2..4].copy_from_slice(&slot.id.to_le_bytes());
        entry[4..8].copy_from_slice(&command.nsid.to_le_bytes());
        entry[32..36].copy_from_slice(&(len as u32).to_le_bytes());
        // A Data Block descriptor with an offset, or a Transport Data Block descriptor.
        entry[39] = if inline > 0 { 0x01 } else { 0x5a };
        for (place, dword) in entry[40..]
            .as_chunks_mut::<4>()
            .0
            .iter_mut()
            .zip(command.dwords)
        {
            *place = dword.to_le_bytes();
        }
        self.push(header, COMMAND_LEN, index, 0, inline);
    }

    /// Completes the common header, and queues the PDU with the bytes `from..to` of a slot.
    fn push(
        &mut self,
        mut header: [u8; COMMAND_LEN + DIGEST_LEN],
        len: usize,
        slot: usize,
        from: usize,
        to: usize,
    ) {
        let data_digest = self.terms.data_digest && to > from;
        let end = len + digest_len(self.terms.header_digest);
        header[1] |= if self.terms.header_digest {
            HEADER_DIGEST
        } else {
            0
        };
        header[1] |= if data_digest { DATA_DIGEST } else { 0 };
        header[2] = len as u8;
        header[3] = if to > from { end as u8 } else { 0 };
        header[4..8]
            .copy_from_slice(&((end + to - from + digest_len(data_digest)) as u32).to_le_bytes());
        if self.terms.header_digest {
            let digest = crc32c::crc32c(&header[..len]);
            header[len..end].copy_from_slice(&digest.to_le_bytes());
        }
        self.out.push_back(Queued {
            piece: Piece::Inline(header),
            at: 0,
            end,
        });
        if to > from {
            self.slots[slot].unsent += 1;
            self.out.push_back(Queued {
                piece: Piece::Slot(slot),
                at: from,
                end: to,
            });
        }
        if data_digest {
            header[..DIGEST_LEN]
                .copy_from_slice(&crc32c::crc32c(&self.slots[slot].write[from..to]).to_le_bytes());
            self.out.push_back(Queued {
                piece: Piece::Inline(header),
                at: 0,
                end: DIGEST_LEN,
            });
        }
    }

    pub fn has_output(&self) -> bool {
        !self.out.is_empty()
    }

    /// Sends everything that is queued, or fails with `WouldBlock`.
    pub fn send(&mut self, socket: impl AsFd) -> io::Result<()> {
        while !self.out.is_empty() {
            let mut slices = [IoSlice::new(&[]); PIECES];
            for (slice, queued) in slices.iter_mut().zip(&self.out) {
                let bytes = match &queued.piece {
                    Piece::Inline(bytes) => &bytes[..],
                    Piece::Slot(slot) => &self.slots[*slot].write[..],
                    Piece::Detached(bytes) => &bytes[..],
                };
                *slice = IoSlice::new(&bytes[queued.at..queued.end]);
            }
            let slices = &slices[..self.out.len().min(PIECES)];
            let flags = SendFlags::DONTWAIT | SendFlags::NOSIGNAL;
            let mut sent =
                rustix::net::sendmsg(&socket, slices, &mut SendAncillaryBuffer::default(), flags)?;
            while sent > 0 {
                let front = self.out.front_mut().expect("the sent bytes were queued");
                let step = sent.min(front.end - front.at);
                front.at += step;
                sent -= step;
                if front.at == front.end {
                    if let Piece::Slot(slot) = front.piece {
                        self.slots[slot].unsent -= 1;
                    }
                    self.out.pop_front();
                }
            }
        }
        Ok(())
    }

    /// Reads from the socket once. Call [`Self::parse`] before the next read.
    pub fn receive(&mut self, socket: impl AsFd) -> io::Result<()> {
        // Less than a header is left.
        self.buffer.copy_within(self.start..self.end, 0);
        self.end -= self.start;
        self.start = 0;
        let room = if self.large_reads {
            self.end + AHEAD
        } else {
            RECEIVE
        };
        let ahead = IoSliceMut::new(&mut self.buffer[self.end..room]);
        let mut placed = 0;
        let received = match &mut self.incoming {
            Some(incoming) if incoming.missing >= DIRECT => {
                let slot = &mut self.slots[incoming.slot];
                let place =
                    IoSliceMut::new(&mut slot.read[slot.moved..slot.moved + incoming.missing]);
                let received = rustix::io::readv(socket, &mut [place, ahead])?;
                placed = received.min(incoming.missing);
                incoming.missing -= placed;
                slot.moved += placed;
                received
            }
            _ => rustix::io::readv(socket, &mut [ahead])?,
        };
        self.end += received - placed;
        if received == 0 {
            Err(io::ErrorKind::UnexpectedEof.into())
        } else {
            Ok(())
        }
    }

    /// Handles the received PDUs, and appends the commands that they complete.
    pub fn parse(&mut self, done: &mut Vec<Done>) -> Result<(), Error> {
        while self.parse_data(done)? && self.parse_header(done)? {}
        Ok(())
    }

    /// Returns true once no C2HData PDU is incomplete.
    fn parse_data(&mut self, done: &mut Vec<Done>) -> Result<bool, Error> {
        let Some(incoming) = &mut self.incoming else {
            return Ok(true);
        };
        let slot = &mut self.slots[incoming.slot];
        let here = (self.end - self.start).min(incoming.missing);
        slot.read[slot.moved..slot.moved + here]
            .copy_from_slice(&self.buffer[self.start..self.start + here]);
        slot.moved += here;
        incoming.missing -= here;
        self.start += here;
        let trailer = digest_len(self.terms.data_digest);
        if incoming.missing > 0 || self.end - self.start < trailer {
            return Ok(false);
        }
        if trailer > 0
            && le32(&self.buffer, self.start)
                != crc32c::crc32c(&slot.read[incoming.from..slot.moved])
        {
            return Err(Error::Protocol("wrong data digest"));
        }
        self.start += trailer;
        if let Some(Incoming {
            slot,
            completes: true,
            ..
        }) = self.incoming.take()
        {
            done.push(self.finish(slot, Status(0), 0));
        }
        Ok(true)
    }

    /// Returns true if a whole header was there.
    fn parse_header(&mut self, done: &mut Vec<Done>) -> Result<bool, Error> {
        let have = &self.buffer[self.start..self.end];
        let Some(&header) = have.first_chunk::<HEADER_LEN>() else {
            return Ok(false);
        };
        let [kind, flags, header_len, data_offset, ..] = header;
        if kind == TERMINATION {
            return Err(Error::Terminated {
                status: le16(&header, 8),
            });
        }
        let end = HEADER_LEN + digest_len(self.terms.header_digest);
        if usize::from(header_len) != HEADER_LEN
            || (flags & HEADER_DIGEST != 0) != self.terms.header_digest
        {
            return Err(Error::Protocol("wrong header length or digest flag"));
        }
        if have.len() < end {
            return Ok(false);
        }
        if self.terms.header_digest && le32(have, HEADER_LEN) != crc32c::crc32c(&header) {
            return Err(Error::Protocol("wrong header digest"));
        }
        self.start += end;
        let offset = le32(&header, 12) as usize;
        let len = le32(&header, 16) as usize;
        let body = if kind == DATA_IN {
            len + digest_len(self.terms.data_digest)
        } else {
            0
        };
        if le32(&header, 4) as usize != end + body {
            return Err(Error::Protocol("wrong PDU length"));
        }
        match kind {
            RESPONSE => {
                let slot = self.slot_of(le16(&header, 20))?;
                done.push(self.finish(slot, Status(le16(&header, 22) >> 1), le64(&header, 8)));
            }
            DATA_IN => {
                let slot = self.slot_of(le16(&header, 8))?;
                let Slot {
                    transfer, moved, ..
                } = self.slots[slot];
                if !matches!(transfer, Transfer::In(total) if offset == moved && len > 0 && offset + len <= total)
                {
                    return Err(Error::Protocol("C2HData outside the command's data"));
                }
                if usize::from(data_offset) != end
                    || (flags & DATA_DIGEST != 0) != self.terms.data_digest
                {
                    return Err(Error::Protocol("wrong data offset or digest flag"));
                }
                if flags & (SUCCESS | LAST) == SUCCESS {
                    return Err(Error::Protocol("SUCCESS without LAST_PDU"));
                }
                self.incoming = Some(Incoming {
                    slot,
                    from: offset,
                    missing: len,
                    completes: flags & SUCCESS != 0,
                });
            }
            R2T => self.data_out(
                self.slot_of(le16(&header, 8))?,
                le16(&header, 10),
                offset,
                len,
            )?,
            _ => return Err(Error::Protocol("unexpected PDU type")),
        }
        Ok(true)
    }

    /// Answers an R2T.
    fn data_out(&mut self, slot: usize, tag: u16, offset: usize, len: usize) -> Result<(), Error> {
        let Slot {
            transfer,
            moved,
            id,
            unsent,
            ..
        } = self.slots[slot];
        let end = offset + len;
        if !matches!(transfer, Transfer::Out(total) if offset == moved && len > 0 && end <= total) {
            return Err(Error::Protocol("R2T outside the command's data"));
        }
        if unsent > 0 {
            return Err(Error::Protocol("more than one R2T outstanding"));
        }
        self.slots[slot].moved = end;
        for from in (offset..end).step_by(self.terms.max_data_out) {
            let to = end.min(from + self.terms.max_data_out);
            let mut header = [0; COMMAND_LEN + DIGEST_LEN];
            header[0] = DATA_OUT;
            header[1] = if to == end { LAST } else { 0 };
            header[8..10].copy_from_slice(&id.to_le_bytes());
            header[10..12].copy_from_slice(&tag.to_le_bytes());
            header[12..16].copy_from_slice(&(from as u32).to_le_bytes());
            header[16..20].copy_from_slice(&((to - from) as u32).to_le_bytes());
            self.push(header, HEADER_LEN, slot, from, to);
        }
        Ok(())
    }

    fn slot_of(&self, id: u16) -> Result<usize, Error> {
        let index = usize::from(id) % MAX_SLOTS;
        match self.slots.get(index) {
            Some(slot) if slot.busy && slot.id == id => Ok(index),
            _ => Err(Error::Protocol("unknown command ID")),
        }
    }

    fn finish(&mut self, index: usize, status: Status, result: u64) -> Done {
        let slot = &mut self.slots[index];
        slot.busy = false;
        // A controller may fail a command before it has all the data. The queued PDUs must still be
        // sent intact.
        if std::mem::take(&mut slot.unsent) > 0 {
            for queued in self
                .out
                .iter_mut()
                .filter(|it| matches!(it.piece, Piece::Slot(other) if other == index))
            {
                let rest = slot.write[queued.at..queued.end].to_vec();
                *queued = Queued {
                    at: 0,
                    end: rest.len(),
                    piece: Piece::Detached(rest),
                };
            }
        }
        let received = if matches!(slot.transfer, Transfer::In(_)) {
            slot.moved
        } else {
            0
        };
        Done {
            slot: index,
            status,
            result,
            received,
        }
    }
}

fn digest_len(enabled: bool) -> usize {
    if enabled { DIGEST_LEN } else { 0 }
}

/// Treats an operation that has to be repeated later as a success.
pub(super) fn unless_lost(outcome: io::Result<()>) -> Result<(), Error> {
    match outcome.map_err(|error| error.kind()) {
        Ok(()) | Err(io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted) => Ok(()),
        Err(_) => Err(Error::ConnectionLost),
    }
}
