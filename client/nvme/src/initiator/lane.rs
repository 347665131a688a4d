//! An I/O queue driven directly by its caller's thread, with no task, channel or allocation per
//! command. It is meant for benchmarks: a command at depth 1 takes one `sendmsg` and one blocking
//! `readv`. The admin queue stays on the runtime.

use std::collections::VecDeque;
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use client_block::block::SECTOR;
use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::io::Errno;
use uuid::Uuid;

use super::command::{Command, Status};
use super::controller::IoQueue;
use super::queue::{Done, MAX_SLOTS, Queue, Slot, Transfer, unless_lost};
use super::{Controller, Error, Options};

/// Longest wait for input in one turn.
const TURN: Duration = Duration::from_millis(100);
/// Poll events after which a read does not block.
const READABLE: PollFlags = PollFlags::IN.union(PollFlags::HUP).union(PollFlags::ERR);

/// A command that the lane has not submitted yet.
struct Waiting {
    slot: usize,
    command: Command,
    transfer: Transfer,
}

/// A connected I/O queue whose reads and writes all have one length.
pub struct Lane {
    controller: Controller,
    stream: TcpStream,
    queue: Queue,
    nsid: u32,
    bytes: usize,
    block_len: u64,
    /// How many more commands the controller accepts.
    credit: usize,
    /// Commands that wait for credit.
    waiting: VecDeque<Waiting>,
    /// The bytes that each slot's command must return.
    expected: Vec<usize>,
    done: Vec<Done>,
}

impl Lane {
    /// Connects `options.io_queues` lanes. If a controller grants fewer, further controllers with
    /// the following host IDs provide the rest. Each lane has `depth` slots of `bytes` bytes, whose
    /// write buffers are filled from `pattern`.
    ///
    /// # Errors
    /// As [`Controller::connect`], or the controller does not accept commands of this length.
    pub async fn connect(
        portal: SocketAddr,
        options: &Options,
        depth: usize,
        bytes: usize,
        pattern: &[u8],
    ) -> Result<Vec<Self>, Error> {
        let unusable = |error: std::io::Error| Error::Connect {
            portal,
            cause: error.to_string(),
        };
        let mut options = options.clone();
        let mut lanes = Vec::new();
        while options.io_queues > 0 {
            let (controller, queues) = Controller::with_queues(portal, &options, depth).await?;
            if bytes > controller.identity().max_transfer || depth > MAX_SLOTS {
                return Err(Error::Unsupported(
                    "the requests are too large or too many for the controller",
                ));
            }
            options.io_queues -= queues.len() as u16;
            options.host_id = Uuid::from_u128(options.host_id.as_u128().wrapping_add(1));
            for IoQueue {
                connection,
                depth: credit,
            } in queues
            {
                let stream = connection.stream.into_std().map_err(unusable)?;
                stream.set_nonblocking(false).map_err(unusable)?;
                stream.set_read_timeout(Some(TURN)).map_err(unusable)?;
                let mut queue = connection.queue;
                queue.slots.resize_with(depth, Slot::default);
                for slot in &mut queue.slots {
                    slot.read = vec![0; bytes];
                    slot.write = pattern.iter().copied().cycle().take(bytes).collect();
                }
                lanes.push(Self {
                    controller: controller.clone(),
                    stream,
                    queue,
                    nsid: options.nsid,
                    bytes,
                    block_len: controller.namespace().block_len.into(),
                    credit,
                    waiting: VecDeque::new(),
                    expected: vec![0; depth],
                    done: Vec::new(),
                });
            }
        }
        Ok(lanes)
    }

    /// The lane's controller.
    pub fn controller(&self) -> &Controller {
        &self.controller
    }

    /// The data buffer of the slot's next write.
    pub fn content(&mut self, slot: usize) -> &mut [u8] {
        &mut self.queue.slots[slot].write
    }

    /// Converts a 512-byte sector to a logical block, and adds the lane's length in blocks.
    fn range(&self, sector: u64) -> (u64, u32) {
        (
            sector * SECTOR / self.block_len,
            (self.bytes as u64 / self.block_len) as u32,
        )
    }

    /// Starts a read in a free slot. Its offset and the lane's length must be multiples of the
    /// logical block size.
    pub fn read(&mut self, slot: usize, sector: u64) {
        let (lba, blocks) = self.range(sector);
        self.begin(
            slot,
            Command::read(self.nsid, lba, blocks),
            Transfer::In(self.bytes),
        );
    }

    /// Like [`Self::read`], for a write.
    pub fn write(&mut self, slot: usize, sector: u64, fua: bool) {
        let (lba, blocks) = self.range(sector);
        self.begin(
            slot,
            Command::write(self.nsid, lba, blocks, fua),
            Transfer::Out(self.bytes),
        );
    }

    /// Starts a flush in a free slot.
    pub fn flush(&mut self, slot: usize) {
        self.begin(slot, Command::flush(self.nsid), Transfer::None);
    }

    fn begin(&mut self, slot: usize, command: Command, transfer: Transfer) {
        self.expected[slot] = if let Transfer::In(len) = transfer {
            len
        } else {
            0
        };
        if self.credit > 0 {
            self.credit -= 1;
            self.queue.submit(slot, &command, transfer);
        } else {
            self.waiting.push_back(Waiting {
                slot,
                command,
                transfer,
            });
        }
    }

    /// Sends the queued commands of all lanes, and waits briefly for input. `ended` gets the lane's
    /// index, the slot and the status of each completed command.
    ///
    /// # Errors
    /// A connection was lost, or the target violated the protocol.
    pub fn turn_all(
        lanes: &mut [Self],
        mut ended: impl FnMut(usize, usize, Status),
    ) -> Result<(), Error> {
        for lane in lanes.iter_mut() {
            unless_lost(lane.queue.send(&lane.stream))?;
        }
        if let [lane] = lanes
            && !lane.queue.has_output()
        {
            return lane.receive(|slot, status| ended(0, slot, status));
        }
        let watch = |lane: &Self| {
            if lane.queue.has_output() {
                PollFlags::IN | PollFlags::OUT
            } else {
                PollFlags::IN
            }
        };
        let mut fds: Vec<PollFd<'_>> = lanes
            .iter()
            .map(|lane| PollFd::new(&lane.stream, watch(lane)))
            .collect();
        match rustix::event::poll(
            &mut fds,
            Some(&Timespec {
                tv_sec: 0,
                tv_nsec: TURN.as_nanos() as i64,
            }),
        ) {
            Ok(_) | Err(Errno::INTR) => {}
            Err(_) => return Err(Error::ConnectionLost),
        }
        let ready: Vec<usize> = (0..fds.len())
            .filter(|&index| fds[index].revents().intersects(READABLE))
            .collect();
        for index in ready {
            lanes[index].receive(|slot, status| ended(index, slot, status))?;
        }
        Ok(())
    }

    fn receive(&mut self, mut ended: impl FnMut(usize, Status)) -> Result<(), Error> {
        unless_lost(self.queue.receive(&self.stream))?;
        self.queue.parse(&mut self.done)?;
        for done in self.done.drain(..) {
            if done.status.is_success() && done.received != self.expected[done.slot] {
                return Err(Error::Protocol("short read"));
            }
            match self.waiting.pop_front() {
                Some(Waiting {
                    slot,
                    command,
                    transfer,
                }) => self.queue.submit(slot, &command, transfer),
                None => self.credit += 1,
            }
            ended(done.slot, done.status);
        }
        Ok(())
    }
}
