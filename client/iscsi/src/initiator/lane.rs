//! A session driven directly by its caller's thread, with no task, channel or allocation per
//! command. It is meant for benchmarks, where the initiator's own cost must be negligible: a
//! command at depth 1 takes one `sendmsg` and one blocking `readv`.
//!
//! It supports no digests. It has its own framing, so that a change to the target's framing does
//! not also change the measuring tool.

use std::collections::VecDeque;
use std::io::{IoSlice, IoSliceMut};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::io::Errno;
use rustix::net::{SendAncillaryBuffer, SendFlags};

use super::driver::Terms;
use super::login::SessionType;
use super::{ATTENTIONS, Capacity, Error, Options, login};
use crate::block::SECTOR;
use crate::iscsi::pdu::response::Body;
use crate::iscsi::pdu::{BHS_LEN, Bhs, NO_TAG, Request, Response, request, response};
use crate::scsi::status;

/// Size of the receive buffer, for everything except data that is read straight into a slot.
const RECEIVE: usize = 64 * 1024;
/// Commands longer than this are received without reading ahead, so that their data is not copied.
const LARGE: usize = 32 * 1024;
/// Read-ahead in bytes for such commands.
const AHEAD: usize = 512;
/// If at least this many bytes of read data are missing, they are read straight into their slot.
const DIRECT: usize = 1024;
/// The longest data segment other than read data.
const MAX_OTHER: usize = 16 * 1024;
/// Slices per `sendmsg`.
const PIECES: usize = 128;
/// Longest wait for input in one turn.
const TURN: Duration = Duration::from_millis(100);
/// SCSI statuses that ask for a retry: BUSY and TASK SET FULL.
const TRY_AGAIN: [u8; 2] = [0x08, status::TASK_SET_FULL];
/// Poll events after which a read does not block.
const READABLE: PollFlags = PollFlags::IN.union(PollFlags::HUP).union(PollFlags::ERR);
/// Sense key of a unit attention.
const UNIT_ATTENTION: u8 = 6;

/// One command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Io {
    /// READ (16) of the lane's length.
    Read {
        /// First 512-byte block.
        lba: u64,
    },
    /// WRITE (16) of the lane's length.
    Write {
        /// First 512-byte block.
        lba: u64,
        /// Force unit access.
        fua: bool,
    },
    /// SYNCHRONIZE CACHE (16) of the whole device.
    Flush,
}

/// A completed command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ended {
    /// Its slot.
    pub slot: usize,
    /// SCSI status.
    pub status: u8,
    /// Sense key, 0 without sense.
    pub key: u8,
    /// Additional sense code and qualifier.
    pub code: u16,
}

impl Ended {
    /// Whether the command succeeded.
    pub fn is_good(&self) -> bool {
        self.status == status::GOOD
    }

    /// Whether the target asks for a retry: a unit attention, BUSY or TASK SET FULL.
    pub fn is_try_again(&self) -> bool {
        TRY_AGAIN.contains(&self.status)
            || self.status == status::CHECK_CONDITION && self.key == UNIT_ATTENTION
    }

    /// The status as an error.
    pub fn error(&self) -> Error {
        Error::Status {
            status: self.status,
            key: self.key,
            code: self.code,
        }
    }
}

#[derive(Default)]
struct Slot {
    read: Vec<u8>,
    write: Vec<u8>,
    /// Bytes of read data received.
    received: usize,
    busy: bool,
}

enum Piece {
    Header([u8; BHS_LEN]),
    Data { slot: usize },
}

struct Queued {
    piece: Piece,
    at: usize,
    end: usize,
}

/// A Data-In segment that is being received into its slot.
struct Incoming {
    slot: usize,
    missing: usize,
    padding: usize,
    status: Option<u8>,
}

/// The direction of a command's data, if it has any.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Direction {
    In,
    Out,
}

/// A logged-in session.
pub struct Lane {
    stream: TcpStream,
    lun: u64,
    terms: Terms,
    slots: Vec<Slot>,
    bytes: usize,
    /// The device's logical block size in units of 512 bytes.
    block_sectors: u64,
    out: VecDeque<Queued>,
    buffer: Box<[u8]>,
    start: usize,
    end: usize,
    incoming: Option<Incoming>,
    /// Commands that wait for the target's window.
    waiting: VecDeque<(usize, [u8; 16])>,
}

impl Lane {
    /// Logs in, waits until pending unit attentions are cleared, and asks for the size. At most
    /// `depth` commands of `bytes` bytes, a multiple of 512, will be in flight at once. Write
    /// buffers are filled from `pattern`.
    ///
    /// # Errors
    /// No connection, a refused login, a time-out, or a device that is not ready.
    ///
    /// # Panics
    /// If `pattern` is empty.
    pub async fn connect(
        portal: SocketAddr,
        options: &Options,
        lun: u8,
        depth: usize,
        bytes: usize,
        pattern: &[u8],
    ) -> Result<(Lane, Capacity), Error> {
        let options = Options {
            header_digest: false,
            data_digest: false,
            ..options.clone()
        };
        let (wire, terms) = tokio::time::timeout(
            options.login_timeout,
            login::open(portal, &options, SessionType::Normal),
        )
        .await
        .map_err(|_| Error::LoginTimeout)??;
        let leftover = wire.receiver.into_leftover();
        let connect = |source| Error::Connect { portal, source };
        let stream = wire.stream.into_std().map_err(connect)?;
        stream.set_nonblocking(false).map_err(connect)?;
        stream.set_read_timeout(Some(TURN)).map_err(connect)?;
        let mut buffer = vec![0; RECEIVE].into_boxed_slice();
        let end = leftover.len();
        buffer[..end].copy_from_slice(&leftover);
        let slot = |_| Slot {
            read: vec![0; bytes.max(64)],
            write: pattern.iter().copied().cycle().take(bytes).collect(),
            ..Slot::default()
        };
        let mut lane = Lane {
            stream,
            lun: u64::from(lun) << 48,
            terms,
            slots: (0..depth.max(1)).map(slot).collect(),
            bytes,
            block_sectors: 1,
            out: VecDeque::new(),
            buffer,
            start: 0,
            end,
            incoming: None,
            waiting: VecDeque::new(),
        };
        let timeout = options.login_timeout;
        tokio::task::spawn_blocking(move || {
            let capacity = lane.make_ready(timeout)?;
            Ok((lane, capacity))
        })
        .await
        .unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))
    }

    fn make_ready(&mut self, timeout: Duration) -> Result<Capacity, Error> {
        self.run_alone([0; 16], 0, timeout)?;
        let mut cdb = [0; 16];
        cdb[0] = 0x9e;
        cdb[1] = 0x10;
        cdb[13] = 32;
        self.run_alone(cdb, 32, timeout)?;
        if self.slots[0].received < 12 {
            return Err(Error::Protocol("READ CAPACITY data is too short"));
        }
        let number = self.slots[0].read[..12]
            .iter()
            .fold(0u128, |n, &b| n << 8 | u128::from(b));
        let capacity = Capacity {
            blocks: (number >> 32) as u64 + 1,
            block_len: number as u32,
        };
        self.block_sectors = (u64::from(capacity.block_len) / SECTOR).max(1);
        Ok(capacity)
    }

    /// Runs one command while no other is in flight.
    fn run_alone(&mut self, cdb: [u8; 16], len: u32, timeout: Duration) -> Result<(), Error> {
        let until = std::time::Instant::now() + timeout;
        let mut ended = Vec::new();
        for left in (0..ATTENTIONS).rev() {
            self.slots[0].received = 0;
            self.command(0, cdb, Direction::In, len);
            while ended.is_empty() {
                if std::time::Instant::now() >= until {
                    return Err(Error::LoginTimeout);
                }
                self.turn(&mut ended)?;
            }
            let one: Ended = ended.remove(0);
            if one.is_good() {
                return Ok(());
            }
            if left == 0 || !one.is_try_again() {
                return Err(one.error());
            }
        }
        unreachable!("the last try returned")
    }

    /// The data buffer of the slot's next write.
    pub fn content(&mut self, slot: usize) -> &mut [u8] {
        &mut self.slots[slot].write
    }

    /// Starts a command in a free slot. Its offset and the lane's length must be multiples of the
    /// device's logical block size.
    ///
    /// # Panics
    /// If the slot is in use.
    pub fn begin(&mut self, slot: usize, io: Io) {
        assert!(!self.slots[slot].busy, "slot {slot} is in use");
        let mut cdb = [0; 16];
        let lba = match io {
            Io::Read { lba } => {
                cdb[0] = 0x88;
                lba
            }
            Io::Write { lba, fua } => {
                cdb[0] = 0x8a;
                cdb[1] = u8::from(fua) << 3;
                lba
            }
            Io::Flush => {
                cdb[0] = 0x91;
                0
            }
        };
        cdb[2..10].copy_from_slice(&(lba / self.block_sectors).to_be_bytes());
        if io != Io::Flush {
            cdb[10..14].copy_from_slice(
                &((self.bytes as u64 / SECTOR / self.block_sectors) as u32).to_be_bytes(),
            );
        }
        self.slots[slot].busy = true;
        self.slots[slot].received = 0;
        match self.terms.max_cmd_sn.ahead_of(self.terms.cmd_sn) {
            Some(_) if self.waiting.is_empty() => self.send(slot, cdb),
            _ => self.waiting.push_back((slot, cdb)),
        }
    }

    fn send(&mut self, slot: usize, cdb: [u8; 16]) {
        let len = if cdb[0] == 0x91 { 0 } else { self.bytes as u32 };
        let direction = if cdb[0] == 0x8a {
            Direction::Out
        } else {
            Direction::In
        };
        self.command(slot, cdb, direction, len);
    }

    fn command(&mut self, slot: usize, cdb: [u8; 16], direction: Direction, len: u32) {
        let write = direction == Direction::Out;
        let cmd_sn = self.terms.cmd_sn;
        self.terms.cmd_sn = cmd_sn.plus(1);
        let first = if write {
            len.min(self.terms.first_burst) as usize
        } else {
            0
        };
        let immediate = if self.terms.immediate_data {
            first.min(self.terms.max_send_segment)
        } else {
            0
        };
        let unsolicited = if self.terms.initial_r2t {
            immediate
        } else {
            first
        };
        let command = request::Command {
            immediate: false,
            last: unsolicited == immediate,
            read: !write && len > 0,
            write,
            attribute: 1,
            lun: self.lun,
            itt: slot as u32,
            expected_len: len,
            cmd_sn,
            exp_stat_sn: self.terms.exp_stat_sn,
            cdb,
        };
        self.queue(Request::Command(command).encode(), slot, 0, immediate);
        self.data_out(slot, NO_TAG, immediate, unsolicited);
    }

    /// Sends a part of a slot's data as one sequence.
    fn data_out(&mut self, slot: usize, ttt: u32, mut from: usize, to: usize) {
        let mut data_sn = 0;
        while from < to {
            let len = (to - from).min(self.terms.max_send_segment);
            let data = request::DataOut {
                last: from + len == to,
                lun: self.lun,
                itt: slot as u32,
                ttt,
                exp_stat_sn: self.terms.exp_stat_sn,
                data_sn,
                offset: from as u32,
            };
            self.queue(Request::DataOut(data).encode(), slot, from, from + len);
            data_sn += 1;
            from += len;
        }
    }

    fn queue(&mut self, mut bhs: Bhs, slot: usize, from: usize, to: usize) {
        bhs.set_data_len(to - from);
        self.out.push_back(Queued {
            piece: Piece::Header(bhs.0),
            at: 0,
            end: BHS_LEN,
        });
        if to > from {
            self.out.push_back(Queued {
                piece: Piece::Data { slot },
                at: from,
                end: to,
            });
        }
    }

    /// Sends as much as the socket accepts.
    fn flush(&mut self) -> Result<(), Error> {
        while !self.out.is_empty() {
            let mut slices = [IoSlice::new(&[]); PIECES];
            let mut n = 0;
            for (slice, queued) in slices.iter_mut().zip(&self.out) {
                let bytes = match &queued.piece {
                    Piece::Header(header) => &header[queued.at..queued.end],
                    Piece::Data { slot } => &self.slots[*slot].write[queued.at..queued.end],
                };
                *slice = IoSlice::new(bytes);
                n += 1;
            }
            let flags = SendFlags::DONTWAIT | SendFlags::NOSIGNAL;
            let sent = rustix::net::sendmsg(
                &self.stream,
                &slices[..n],
                &mut SendAncillaryBuffer::default(),
                flags,
            );
            let mut sent = match sent {
                Ok(sent) => sent,
                Err(Errno::AGAIN | Errno::INTR) => return Ok(()),
                Err(_) => return Err(Error::ConnectionLost),
            };
            while sent > 0 {
                let front = self.out.front_mut().expect("what was sent was queued");
                let step = sent.min(front.end - front.at);
                front.at += step;
                sent -= step;
                if front.at == front.end {
                    self.out.pop_front();
                }
            }
        }
        Ok(())
    }

    /// Sends queued commands and collects completions. Waits briefly if there is no input.
    ///
    /// # Errors
    /// The connection was lost, or the target violated the protocol.
    pub fn turn(&mut self, ended: &mut Vec<Ended>) -> Result<(), Error> {
        self.flush()?;
        if !self.out.is_empty() {
            // The socket is full. Wait for both directions, because the target may need this side
            // to read first.
            let mut fds = [PollFd::new(&self.stream, PollFlags::IN | PollFlags::OUT)];
            wait(&mut fds)?;
            if !fds[0].revents().intersects(READABLE) {
                return Ok(());
            }
        }
        self.read(ended)
    }

    /// Like [`turn`](Self::turn), for several lanes. Each completion comes with its lane's index.
    ///
    /// # Errors
    /// The index and the error of the first lane that failed.
    pub fn turn_all(
        lanes: &mut [Lane],
        ended: &mut Vec<(usize, Ended)>,
    ) -> Result<(), (usize, Error)> {
        let mut batch = Vec::new();
        if let [lane] = lanes {
            lane.turn(&mut batch).map_err(|error| (0, error))?;
            ended.extend(batch.into_iter().map(|one| (0, one)));
            return Ok(());
        }
        let mut ready: Vec<usize> = Vec::with_capacity(lanes.len());
        for (index, lane) in lanes.iter_mut().enumerate() {
            lane.flush().map_err(|error| (index, error))?;
        }
        {
            let mut fds: Vec<PollFd<'_>> = lanes
                .iter()
                .map(|lane| {
                    let out = if lane.out.is_empty() {
                        PollFlags::empty()
                    } else {
                        PollFlags::OUT
                    };
                    PollFd::new(&lane.stream, PollFlags::IN | out)
                })
                .collect();
            wait(&mut fds).map_err(|error| (0, error))?;
            ready.extend((0..fds.len()).filter(|&index| fds[index].revents().intersects(READABLE)));
        }
        for index in ready {
            lanes[index]
                .read(&mut batch)
                .map_err(|error| (index, error))?;
            ended.extend(batch.drain(..).map(|one| (index, one)));
        }
        Ok(())
    }

    fn read(&mut self, ended: &mut Vec<Ended>) -> Result<(), Error> {
        if self.start == self.end {
            self.start = 0;
            self.end = 0;
        } else if self.buffer.len() - self.end < MAX_OTHER + BHS_LEN {
            self.buffer.copy_within(self.start..self.end, 0);
            self.end -= self.start;
            self.start = 0;
        }
        let mut ahead = &mut self.buffer[self.end..];
        if self.bytes > LARGE {
            let room = ahead
                .len()
                .min(AHEAD.max(MAX_OTHER * usize::from(self.start < self.end)));
            ahead = &mut ahead[..room];
        }
        let mut direct = 0;
        let received = match &self.incoming {
            Some(incoming) if self.start == self.end && incoming.missing >= DIRECT => {
                direct = incoming.missing;
                let slot = &mut self.slots[incoming.slot];
                let place = &mut slot.read[slot.received..slot.received + direct];
                rustix::io::readv(
                    &self.stream,
                    &mut [IoSliceMut::new(place), IoSliceMut::new(ahead)],
                )
            }
            _ => rustix::io::readv(&self.stream, &mut [IoSliceMut::new(ahead)]),
        };
        match received {
            Ok(0) => return Err(Error::ConnectionLost),
            Ok(received) => {
                let placed = received.min(direct);
                if let Some(incoming) = &mut self.incoming
                    && placed > 0
                {
                    incoming.missing -= placed;
                    self.slots[incoming.slot].received += placed;
                }
                self.end += received - placed;
            }
            Err(Errno::AGAIN | Errno::INTR) => return Ok(()),
            Err(_) => return Err(Error::ConnectionLost),
        }
        while self.next(ended)? {}
        while let Some((slot, cdb)) = self.waiting.front().copied()
            && self.terms.max_cmd_sn.ahead_of(self.terms.cmd_sn).is_some()
        {
            self.waiting.pop_front();
            self.send(slot, cdb);
        }
        Ok(())
    }

    /// Parses the next PDU from the receive buffer. Returns whether another one may follow.
    fn next(&mut self, ended: &mut Vec<Ended>) -> Result<bool, Error> {
        if let Some(incoming) = &mut self.incoming {
            let slot = &mut self.slots[incoming.slot];
            let here = (self.end - self.start).min(incoming.missing);
            slot.read[slot.received..slot.received + here]
                .copy_from_slice(&self.buffer[self.start..self.start + here]);
            slot.received += here;
            incoming.missing -= here;
            self.start += here;
            if incoming.missing > 0 || self.end - self.start < incoming.padding {
                return Ok(false);
            }
            self.start += incoming.padding;
            let slot = incoming.slot;
            let status = incoming.status;
            self.incoming = None;
            if let Some(status) = status {
                self.finish(
                    Ended {
                        slot,
                        status,
                        key: 0,
                        code: 0,
                    },
                    ended,
                );
            }
        }
        let have = &self.buffer[self.start..self.end];
        if have.len() < BHS_LEN {
            return Ok(false);
        }
        let mut bhs = Bhs([0; BHS_LEN]);
        bhs.0.copy_from_slice(&have[..BHS_LEN]);
        let ahs = bhs.ahs_len();
        let len = bhs.data_len();
        let padding = len.wrapping_neg() & 3;
        let is_read = bhs.opcode() == response::DATA_IN;
        if !is_read && len > MAX_OTHER {
            return Err(Error::Protocol("data segment too long"));
        }
        let whole = BHS_LEN + ahs + if is_read { 0 } else { len + padding };
        if have.len() < whole {
            return Ok(false);
        }
        let segment = BHS_LEN + ahs..BHS_LEN + ahs + if is_read { 0 } else { len };
        let sense = match have[segment].get(2..) {
            Some(sense) if sense.len() >= 14 => {
                (sense[2] & 0xf, u16::from_be_bytes([sense[12], sense[13]]))
            }
            _ => (0, 0),
        };
        self.start += whole;
        let response = Response::decode(&bhs).map_err(|_| Error::Protocol("unknown opcode"))?;
        if response
            .max_cmd_sn
            .ahead_of(self.terms.max_cmd_sn)
            .is_some()
        {
            self.terms.max_cmd_sn = response.max_cmd_sn;
        }
        match response.body {
            Body::DataIn(data) => {
                let slot = self.slot(data.itt)?;
                let place = &self.slots[slot];
                if data.offset as usize != place.received || place.received + len > place.read.len()
                {
                    return Err(Error::Protocol("unexpected read data"));
                }
                let status = data.status.map(|(status, _)| status);
                if status.is_some() {
                    self.terms.exp_stat_sn = response.stat_sn.wrapping_add(1);
                }
                self.incoming = Some(Incoming {
                    slot,
                    missing: len,
                    padding,
                    status,
                });
            }
            Body::Command {
                itt,
                response: outcome,
                status,
                ..
            } => {
                if outcome != 0 {
                    return Err(Error::Protocol("target failure"));
                }
                self.terms.exp_stat_sn = response.stat_sn.wrapping_add(1);
                let slot = self.slot(itt)?;
                self.finish(
                    Ended {
                        slot,
                        status,
                        key: sense.0,
                        code: sense.1,
                    },
                    ended,
                );
            }
            Body::R2t {
                itt,
                ttt,
                offset,
                len,
                ..
            } => {
                let slot = self.slot(itt)?;
                let from = offset as usize;
                let to = offset as usize + len as usize;
                if len == 0 || to > self.slots[slot].write.len() {
                    return Err(Error::Protocol("R2T outside the command's data"));
                }
                self.data_out(slot, ttt, from, to);
            }
            Body::NopIn {
                itt: NO_TAG,
                ttt,
                lun,
            } => {
                if ttt != NO_TAG {
                    let cmd_sn = self.terms.cmd_sn;
                    let exp_stat_sn = self.terms.exp_stat_sn;
                    let nop = request::NopOut {
                        immediate: true,
                        lun,
                        itt: NO_TAG,
                        ttt,
                        cmd_sn,
                        exp_stat_sn,
                    };
                    self.queue(Request::NopOut(nop).encode(), 0, 0, 0);
                }
            }
            // The target may be about to disconnect, but it keeps responding until then.
            Body::Async { .. } => {}
            Body::Reject { .. } => return Err(Error::Protocol("the target rejected a PDU")),
            _ => return Err(Error::Protocol("unexpected response PDU")),
        }
        Ok(true)
    }

    fn slot(&self, itt: u32) -> Result<usize, Error> {
        let slot = itt as usize;
        if slot < self.slots.len() {
            Ok(slot)
        } else {
            Err(Error::Protocol("response with an unknown task tag"))
        }
    }

    fn finish(&mut self, one: Ended, ended: &mut Vec<Ended>) {
        self.slots[one.slot].busy = false;
        ended.push(one);
    }

    /// Logs out, waits briefly for the response, and closes the connection.
    pub fn log_out(mut self) {
        let logout = request::Logout {
            immediate: true,
            reason: 0,
            itt: NO_TAG - 1,
            cid: 0,
            cmd_sn: self.terms.cmd_sn,
            exp_stat_sn: self.terms.exp_stat_sn,
        };
        self.queue(Request::Logout(logout).encode(), 0, 0, 0);
        // Wait for the response and ignore it, so that this session has ended before the next
        // login.
        if self.flush().is_ok() {
            let _ = self.read(&mut Vec::new());
        }
    }
}

/// Waits until a socket is ready or [`TURN`] has passed.
fn wait(fds: &mut [PollFd<'_>]) -> Result<(), Error> {
    let timeout = Timespec {
        tv_sec: 0,
        tv_nsec: TURN.as_nanos() as i64,
    };
    match rustix::event::poll(fds, Some(&timeout)) {
        Ok(_) | Err(Errno::INTR) => Ok(()),
        Err(_) => Err(Error::ConnectionLost),
    }
}
