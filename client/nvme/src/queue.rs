//! One queue pair on its connection, as a state machine without I/O. It turns bytes into whole
//! commands with their data, and completions into bytes. The driver reads into [`Queue::space`] and
//! writes [`Queue::outbox`].

use std::collections::VecDeque;

use bytes::buf::Limit;
use bytes::{BufMut, Bytes};
use client_export::transport::{Outbox, Segment};
use proto_frame::runtime::buffer;

use crate::command::{Command, Completion, Fuse, Status, Submission, put};
use crate::limits::{
    MAX_ADMIN_DATA, MAX_ADMIN_TRANSFER, MAX_EARLY_COMMANDS, MAX_FUSED, MAX_IN_CAPSULE,
    MAX_SOLICITED_TRANSFERS, MAX_TRANSFER,
};
pub use crate::pdu::Fatal;
use crate::pdu::{DataDigest, Format, Header, Receiver};

/// SGL descriptor types: data in the capsule, and data in PDUs of its own.
const IN_CAPSULE: u8 = 0x01;
const TRANSPORT: u8 = 0x5a;

/// The most bytes of one command.
#[derive(Clone, Copy)]
struct Limits {
    in_capsule: usize,
    from_host: usize,
    to_host: usize,
}

const ADMIN: Limits = Limits {
    in_capsule: MAX_ADMIN_DATA,
    from_host: MAX_ADMIN_DATA,
    to_host: MAX_ADMIN_TRANSFER,
};
const IO: Limits = Limits {
    in_capsule: MAX_IN_CAPSULE,
    from_host: MAX_TRANSFER,
    to_host: MAX_TRANSFER,
};

/// A command with the data that has arrived.
struct Capsule {
    command: Command,
    data: Vec<u8>,
    /// Why it fails without running.
    error: Option<Status>,
}

impl Capsule {
    fn new(command: Command, data: Vec<u8>, digest: DataDigest, limits: Limits) -> Self {
        let len = command.transfer_bytes();
        let kind = command.0[39];
        let limit = if command.sends_data() {
            limits.from_host
        } else {
            limits.to_host
        };
        let error = if digest == DataDigest::Bad {
            Some(Status::TRANSIENT_TRANSPORT_ERROR)
        } else if len > limit
            || command.fuse() == Fuse::Reserved
            || command.fuse() != Fuse::None && len > MAX_FUSED
        {
            Some(Status::INVALID_FIELD)
        } else if data.is_empty() && (len == 0 || kind == TRANSPORT) {
            None
        } else if kind != IN_CAPSULE || !command.sends_data() {
            Some(Status::INVALID_SGL_TYPE)
        } else if command.qword(6) != 0 {
            Some(Status::INVALID_SGL_OFFSET)
        } else {
            (len != data.len()).then_some(Status::INVALID_SGL_LENGTH)
        };
        // A failed command may wait for the other one of a fused operation, and holds no memory
        // meanwhile.
        Self {
            command,
            data: if error.is_none() { data } else { Vec::new() },
            error,
        }
    }

    fn lacks_data(&self) -> bool {
        self.command.sends_data() && self.data.len() < self.command.transfer_bytes()
    }
}

/// A command, or the two commands of a fused operation.
struct Operation {
    first: Capsule,
    second: Option<Box<Capsule>>,
}

impl Operation {
    /// The capsule whose data is next.
    fn incomplete_capsule(&mut self) -> Option<&mut Capsule> {
        std::iter::once(&mut self.first)
            .chain(self.second.as_deref_mut())
            .find(|capsule| capsule.lacks_data())
    }

    fn has_failed(&self) -> bool {
        self.first.error.is_some()
            || self
                .second
                .as_ref()
                .is_some_and(|second| second.error.is_some())
    }

    fn bytes(&self) -> usize {
        self.first.command.transfer_bytes()
            + self
                .second
                .as_ref()
                .map_or(0, |it| it.command.transfer_bytes())
    }
}

/// An operation that has an R2T in flight.
struct Solicited {
    /// The R2T's transfer tag.
    tag: u16,
    operation: Operation,
}

/// The PDU whose data is arriving.
enum Arriving {
    Capsule(Command),
    /// For the operation at this index of [`Queue::solicited`].
    Data(usize),
}

/// The state machine. A new queue has the limits of a connection that has not authenticated.
pub struct Queue {
    receiver: Receiver,
    outbox: Outbox,
    /// `None` until the ICReq.
    format: Option<Format>,
    limits: Limits,
    id: u16,
    entries: u16,
    max_in_flight: u16,
    has_flow_control: bool,
    received: u64,
    in_flight: u16,
    arriving: Option<Arriving>,
    /// The first command of a fused operation, until the next command arrives.
    unpaired: Option<Capsule>,
    solicited: Vec<Solicited>,
    /// The operations that wait for memory, oldest first.
    unsolicited: VecDeque<Operation>,
    last_tag: u16,
}

impl Default for Queue {
    fn default() -> Self {
        Self::new()
    }
}

impl Queue {
    pub fn new() -> Self {
        Self {
            receiver: Receiver::default(),
            outbox: Outbox::default(),
            format: None,
            limits: ADMIN,
            id: 0,
            entries: 2,
            max_in_flight: MAX_EARLY_COMMANDS,
            has_flow_control: true,
            received: 0,
            in_flight: 0,
            arriving: None,
            unpaired: None,
            solicited: Vec::new(),
            unsolicited: VecDeque::new(),
            last_tag: 0,
        }
    }

    /// Applies the parameters of a Connect command.
    pub(crate) fn connect(&mut self, id: u16, entries: u16, has_flow_control: bool) {
        self.id = id;
        self.entries = entries;
        self.has_flow_control = has_flow_control;
    }

    /// Lets the host use all entries of an admin queue. Call it only after authentication.
    pub(crate) fn open_admin(&mut self) {
        self.max_in_flight = self.entries;
    }

    /// Raises the limits to those of an I/O queue. Call it only after authentication.
    pub fn open_io(&mut self, entries: u16) {
        self.limits = IO;
        self.entries = entries.max(2);
        self.max_in_flight = self.entries;
    }

    /// The buffer for the driver's next read. It always has room.
    pub fn space(&mut self) -> Limit<&mut (dyn BufMut + Send)> {
        self.receiver.space()
    }

    /// The data that is arriving, if the next read continues it.
    pub(crate) fn segment(&mut self) -> Option<&mut Segment> {
        self.receiver.segment()
    }

    /// The bytes for the host.
    pub fn outbox(&mut self) -> &mut Outbox {
        &mut self.outbox
    }

    /// Bytes that wait to be written.
    pub(crate) fn unsent(&self) -> u64 {
        self.outbox.pending()
    }

    /// Returns the next command whose data is complete. Each needs one call of [`Self::complete`].
    ///
    /// # Errors
    /// The connection must close, after an attempt to write the termination request in the outbox.
    pub fn receive(&mut self) -> Result<Option<Submission>, Fatal> {
        self.parse()
            .inspect_err(|fatal| fatal.encode(&mut self.outbox))
    }

    fn parse(&mut self) -> Result<Option<Submission>, Fatal> {
        let format = match self.format {
            Some(format) => format,
            None => {
                let Some(format) = self.receiver.initialisation()? else {
                    return Ok(None);
                };
                format.accept(&mut self.outbox);
                *self.format.insert(format)
            }
        };
        loop {
            let operation = if self.arriving.is_some() {
                let Some((data, digest)) = self.receiver.data(format) else {
                    return Ok(None);
                };
                match self.arriving.take() {
                    Some(Arriving::Capsule(command)) => {
                        self.pair(Capsule::new(command, data, digest, self.limits))
                    }
                    Some(Arriving::Data(at)) => self.continue_transfer(at, data, digest),
                    None => None,
                }
            } else {
                let Some(header) = self.receiver.header(format)? else {
                    return Ok(None);
                };
                self.begin(format, header)?
            };
            if let Some(submission) = operation.and_then(|operation| self.dispatch(operation)) {
                return Ok(Some(submission));
            }
        }
    }

    /// Checks a header, and prepares for its data. Returns the operation of a capsule that has
    /// none.
    fn begin(&mut self, format: Format, header: Header) -> Result<Option<Operation>, Fatal> {
        match header {
            Header::Capsule { command, len } => {
                if len > self.limits.in_capsule {
                    return Err(Fatal::TooLong {
                        len,
                        limit: self.limits.in_capsule,
                    });
                }
                if self.in_flight >= self.max_in_flight {
                    return Err(Fatal::QueueOverrun);
                }
                self.received += 1;
                self.in_flight += 1;
                if len == 0 {
                    return Ok(self.pair(Capsule::new(
                        command,
                        Vec::new(),
                        DataDigest::Good,
                        self.limits,
                    )));
                }
                self.receiver.expect(format, buffer::take(len), len);
                self.arriving = Some(Arriving::Capsule(command));
            }
            Header::Data {
                id,
                tag,
                offset,
                len,
            } => {
                let at = self
                    .solicited
                    .iter()
                    .position(|solicited| solicited.tag == tag)
                    .ok_or(Fatal::Field(10))?;
                let capsule = self.solicited[at]
                    .operation
                    .incomplete_capsule()
                    .expect("a solicited operation lacks data");
                if capsule.command.id() != id {
                    return Err(Fatal::Field(8));
                }
                if offset != capsule.data.len() || len > capsule.command.transfer_bytes() - offset {
                    return Err(Fatal::OutOfRange);
                }
                self.receiver
                    .expect(format, std::mem::take(&mut capsule.data), len);
                self.arriving = Some(Arriving::Data(at));
            }
        }
        Ok(None)
    }

    /// Joins the commands of a fused operation, which must be adjacent in the queue.
    fn pair(&mut self, mut capsule: Capsule) -> Option<Operation> {
        match (self.unpaired.take(), capsule.command.fuse()) {
            (Some(first), Fuse::Second) => {
                return Some(Operation {
                    first,
                    second: Some(Box::new(capsule)),
                });
            }
            (Some(first), _) => {
                self.complete(Completion::new(first.command.id(), Status::MISSING_FUSED))
            }
            (None, Fuse::Second) => capsule.error = Some(Status::MISSING_FUSED),
            (None, _) => {}
        }
        if capsule.command.fuse() == Fuse::First {
            self.unpaired = Some(capsule);
            return None;
        }
        Some(Operation {
            first: capsule,
            second: None,
        })
    }

    /// Takes the data of an H2CData. Returns the operation once it needs no more.
    fn continue_transfer(
        &mut self,
        at: usize,
        data: Vec<u8>,
        digest: DataDigest,
    ) -> Option<Operation> {
        let capsule = self.solicited[at]
            .operation
            .incomplete_capsule()
            .expect("the receiver had the capsule's data");
        capsule.data = data;
        if digest == DataDigest::Bad {
            capsule.error = Some(Status::TRANSIENT_TRANSPORT_ERROR);
        }
        if capsule.lacks_data() {
            return None;
        }
        let mut operation = self.solicited.remove(at).operation;
        if !operation.has_failed() && operation.incomplete_capsule().is_some() {
            self.solicit(operation);
            return None;
        }
        self.solicit_waiting();
        Some(operation)
    }

    /// Fails an operation, asks for its data, or returns it whole.
    ///
    /// The controller gets a command only with all its data, and a fused pair only together. A lost
    /// connection or a digest error during the transfer therefore leaves the volume unchanged.
    fn dispatch(&mut self, mut operation: Operation) -> Option<Submission> {
        if operation.has_failed() {
            // The other command of a fused operation is retried only together with the one that
            // failed.
            let error = operation
                .first
                .error
                .or(operation.second.as_ref().and_then(|second| second.error));
            let other = Status(
                Status::FAILED_FUSED.temporary().0
                    | error.map_or(0, |it| it.0 & Status::DO_NOT_RETRY),
            );
            for capsule in
                std::iter::once(operation.first).chain(operation.second.map(|second| *second))
            {
                self.complete(Completion::new(
                    capsule.command.id(),
                    capsule.error.unwrap_or(other),
                ));
            }
            return None;
        }
        if operation.incomplete_capsule().is_some() {
            self.unsolicited.push_back(operation);
            self.solicit_waiting();
            return None;
        }
        let Operation { first, second } = operation;
        let fused = second.map(|second| Box::new((second.command, buffer::freeze(second.data))));
        let data = if first.data.is_empty() {
            Bytes::new()
        } else {
            buffer::freeze(first.data)
        };
        Some(Submission {
            command: first.command,
            data,
            fused,
        })
    }

    fn solicit_waiting(&mut self) {
        let mut bytes: usize = self
            .solicited
            .iter()
            .map(|solicited| solicited.operation.bytes())
            .sum();
        while bytes < MAX_SOLICITED_TRANSFERS * self.limits.from_host
            && let Some(operation) = self.unsolicited.pop_front()
        {
            bytes += operation.bytes();
            self.solicit(operation);
        }
    }

    fn solicit(&mut self, mut operation: Operation) {
        let mut following = (1..=u16::MAX).map(|step| self.last_tag.wrapping_add(step));
        let tag = following
            .find(|tag| self.solicited.iter().all(|solicited| solicited.tag != *tag))
            .expect("most are free");
        let capsule = operation
            .incomplete_capsule()
            .expect("only such operations are solicited");
        let len = capsule.command.transfer_bytes();
        capsule.data = buffer::take(len);
        self.format
            .unwrap_or_default()
            .solicit(&mut self.outbox, capsule.command.id(), tag, len);
        self.solicited.push(Solicited { tag, operation });
        self.last_tag = tag;
    }

    /// Queues a command's data and its status.
    pub fn complete(&mut self, completion: Completion) {
        let Completion {
            id,
            status,
            result,
            data,
        } = completion;
        let format = self.format.unwrap_or_default();
        self.in_flight = self.in_flight.saturating_sub(1);
        let len = data.iter().map(Bytes::len).sum();
        if len > 0 {
            // Only a response capsule can carry the queue's head or a result.
            let is_final = !self.has_flow_control && status == Status::SUCCESS && result == 0;
            format.send(&mut self.outbox, id, data, len, is_final);
            if is_final {
                return;
            }
        }
        let head = if self.has_flow_control {
            (self.received % u64::from(self.entries)) as u16
        } else {
            u16::MAX
        };
        let mut entry = [0; 16];
        put(&mut entry, 0, result.to_le_bytes());
        for (at, word) in [(8, head), (10, self.id), (12, id), (14, status.0 << 1)] {
            put(&mut entry, at, word.to_le_bytes());
        }
        format.respond(&mut self.outbox, entry);
    }
}
