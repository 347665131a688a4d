//! An admin queue and an I/O queue, through the controller and the arbiter to a device whose
//! completions the input controls.

use std::io::IoSlice;
use std::rc::Rc;

use bytes::BufMut;
use client::block::{BlockRequest, DeviceState};
use client::nvme::command::Completion;
use client::nvme::controller::{Controller, End, Identity, Namespace, Output};
use client::nvme::initiator::Command;
use client::nvme::limits::{MAX_QUEUE_ENTRIES, MAX_TRANSFER};
use client::nvme::queue::Queue;
use client_export::Host;
use client_export::arbiter::{self, Arbiter, Input};
use oracle::rng::Rng;
use proto::cluster::{NexusId, ScsiOptions};

use super::{HOST, SUBSYSTEM, check_pdus, pdu};
use crate::hostile::source::{Seen, Source};
use crate::hostile::unit::{self, Unit};

/// The device, the solicited transfers, and one response with its copy.
pub const MEMORY: usize = unit::MEMORY + 12 * MAX_TRANSFER;
/// The most records of an input that are used.
const MAX_RECORDS: usize = 64;
/// The most device requests of one input. A Dataset Management command has up to 256 ranges.
const MAX_REQUESTS: usize = 256 * MAX_RECORDS;

/// The flags of a record. Without `RAW`, the PDU's lengths and digests are corrected.
const ADMIN: u8 = 1;
const RAW: u8 = 2;
/// The device completes nothing after this record.
const HOLD: u8 = 4;
const CACHE_LOST: u8 = 8;

struct Target {
    queues: [Queue; 2],
    controller: Controller,
    arbiter: Arbiter,
    session: u64,
    unit: Unit,
    state: DeviceState,
    /// The requests that the device has not completed, each with its id.
    pending: Vec<(u64, BlockRequest)>,
    /// Commands that the controller has taken and not completed.
    unanswered: usize,
    rng: Rng,
}

impl Target {
    fn new(seed: u8) -> Self {
        let info = unit::info();
        let state = unit::state();
        let identity = Identity {
            subsystem: SUBSYSTEM.into(),
            id: 1,
            ..Identity::default()
        };
        let namespace = Namespace {
            id: info.id,
            bytes: info.bytes,
            block_bytes: 512,
            stripe_bytes: 1 << 20,
            write_cache: true,
            read_only: false,
        };
        let mut controller = Controller::new(identity, namespace, 0);
        let mut arbiter = Arbiter::new(ScsiOptions::default());
        let session = arbiter.connect(Host::Nvme(NexusId::nvme(HOST, [0; 16])));
        let number = session.number();
        controller.attach(session, Rc::default(), state, info.bytes, &mut Vec::new());
        let mut queues = [Queue::new(), Queue::new()];
        queues[1].open_io(MAX_QUEUE_ENTRIES);
        let unit = Unit::new();
        let rng = Rng::new(seed.into());
        Self {
            queues,
            controller,
            arbiter,
            session: number,
            unit,
            state,
            pending: Vec::new(),
            unanswered: 0,
            rng,
        }
    }

    /// Feeds bytes to a queue in random pieces, until the controller ends.
    fn feed(&mut self, queue: usize, mut bytes: &[u8], seen: &mut Seen) {
        while !bytes.is_empty() && self.controller.ending().is_none() {
            let mut space = self.queues[queue].space();
            let len = (self.rng.between(1, bytes.len() as u64) as usize).min(space.remaining_mut());
            assert!(len > 0, "the queue has no room");
            space.put_slice(&bytes[..len]);
            bytes = &bytes[len..];
            while self.step(queue, seen) {}
        }
    }

    /// Returns true if the queue had a command.
    fn step(&mut self, queue: usize, seen: &mut Seen) -> bool {
        let mut out = Vec::new();
        let received = self.queues[queue].receive();
        let had_command = matches!(received, Ok(Some(_)));
        match received {
            Ok(Some(submission)) => {
                seen.note((
                    queue,
                    submission.command.opcode(),
                    submission.fused.is_some(),
                ));
                self.unanswered += 1 + usize::from(submission.fused.is_some());
                self.controller.submit(queue as u16, submission, &mut out);
            }
            Ok(None) => {}
            Err(fatal) => self.controller.end(End::Fatal(fatal), &mut out),
        }
        self.send(queue, seen);
        self.apply(out, seen);
        had_command
    }

    fn send(&mut self, queue: usize, seen: &mut Seen) {
        let outbox = self.queues[queue].outbox();
        let mut sent = Vec::new();
        while !outbox.is_empty() {
            let before = sent.len();
            let mut slices = [IoSlice::new(&[]); 16];
            let count = outbox.slices(&mut slices);
            for slice in slices[..count].iter() {
                sent.extend_from_slice(slice);
            }
            outbox.advance(sent.len() - before);
        }
        assert_eq!(check_pdus(&sent, seen), 0, "the output ends inside a PDU");
    }

    fn complete(&mut self, queue: usize, completion: Completion, seen: &mut Seen) {
        self.unanswered = self
            .unanswered
            .checked_sub(1)
            .expect("a command is completed once");
        self.queues[queue].complete(completion);
        self.send(queue, seen);
    }

    fn apply(&mut self, outputs: Vec<Output>, seen: &mut Seen) {
        let session = self.session;
        for output in outputs {
            match output {
                Output::Complete { queue, completion } => {
                    self.complete(queue.into(), completion, seen)
                }
                Output::Submit { tag, request } => self.arbitrate(
                    Input::Submit {
                        session,
                        tag,
                        request,
                    },
                    seen,
                ),
                Output::Abort { tag } => self.arbitrate(Input::Abort { session, tag }, seen),
                Output::LossReported { losses, .. } => self.controller.acknowledge_loss(losses),
            }
        }
    }

    fn arbitrate(&mut self, input: Input, seen: &mut Seen) {
        let mut outputs = Vec::new();
        self.arbiter.step(input, &mut outputs);
        for output in outputs {
            let mut out = Vec::new();
            match output {
                arbiter::Output::Submit { id, request, .. } => self.pending.push((id, request)),
                arbiter::Output::Store(record) => {
                    assert_eq!(
                        record.reservations.check(),
                        Ok(()),
                        "raft would refuse {record:?}"
                    );
                    self.arbitrate(Input::Stored(true), seen);
                }
                arbiter::Output::Ended { tag, result, .. } => {
                    self.controller.ended(tag, result, &mut out)
                }
                arbiter::Output::Notify { .. } => self.controller.notified(&mut out),
                // The device may complete an aborted request as usual.
                arbiter::Output::Abort { .. } => {}
                arbiter::Output::Query { .. } => {
                    unreachable!("no NVMe command asks for the allocation")
                }
            }
            self.apply(out, seen);
        }
    }

    /// Completes the device's requests in random order.
    fn run_device(&mut self, seen: &mut Seen) {
        for _ in 0..=MAX_REQUESTS {
            if self.pending.is_empty() {
                return;
            }
            let (id, request) = self
                .pending
                .swap_remove(self.rng.below(self.pending.len() as u64) as usize);
            seen.note(std::mem::discriminant(&request));
            let outcome = self.unit.perhaps(&mut self.rng, &request);
            self.arbitrate(Input::Completed { id, outcome }, seen);
        }
        panic!("the commands lead to more than {MAX_REQUESTS} requests");
    }
}

/// Input format: a seed, whose low bits also select the digests. Then records of flags and a
/// length-prefixed PDU.
pub fn run(input: &[u8], seen: &mut Seen) {
    let mut source = Source::new(input);
    let seed = source.u8();
    let mut target = Target::new(seed);
    let digests = seed & pdu::DIGESTS;
    for queue in [0, 1] {
        target.feed(queue, &pdu::initialisation(digests), seen);
    }
    target.feed(
        0,
        &pdu::seal(&pdu::capsule(0, &pdu::enable()), digests),
        seen,
    );
    for _ in 0..MAX_RECORDS {
        let flags = source.u8();
        let bytes = source.item();
        if flags & CACHE_LOST != 0 {
            let mut out = Vec::new();
            target.state.power_on += 1;
            target
                .controller
                .update(target.state, unit::BYTES, &mut out);
            target.apply(out, seen);
        }
        let bytes = if flags & RAW == 0 {
            pdu::seal(bytes, digests)
        } else {
            bytes.to_vec()
        };
        target.feed(usize::from(flags & ADMIN == 0), &bytes, seen);
        if flags & HOLD == 0 {
            target.run_device(seen);
        }
    }
    target.run_device(seen);
    assert!(
        target.controller.is_drained(),
        "a command waits for nothing"
    );
}

fn record(flags: u8, pdu: &[u8]) -> Vec<u8> {
    [&[flags], &(pdu.len() as u16).to_le_bytes()[..], pdu].concat()
}

fn commands(flags: u8, commands: &[Command]) -> Vec<u8> {
    (1..)
        .zip(commands)
        .flat_map(|(id, command)| record(flags, &pdu::capsule(id, command)))
        .collect()
}

/// Each group of commands, with and without digests.
pub fn seeds() -> Vec<Vec<u8>> {
    let write = || Command::write(1, 8, 1, true).output(vec![7; 512]);
    let compare = || Command::compare(1, 8, 1).output(vec![7; 512]);
    let identify =
        [(0, 1), (1, 0), (2, 0), (3, 1), (6, 0)].map(|(cns, nsid)| Command::identify(cns, nsid));
    let logs = [1, 2, 3, 4, 5, 0x0c, 0x80].map(|page| Command::log_page(page, 1, 64));
    let features = [
        Command::set_feature(0x07, 0x3_0003),
        Command::set_feature(0x0b, 0x900),
        Command::new(0x0a, 1, &[0x81, 1]).input(16),
        Command::new(0x08, 0, &[1 << 16]),
        Command::new(0x7f, 0x04, &[1, 0]),
        Command::keep_alive(),
        Command::event_request(),
    ];
    let io = [
        write(),
        Command::read(1, 0, 16).input(8192),
        compare(),
        Command {
            fuse: 1,
            ..compare()
        },
        Command { fuse: 2, ..write() },
        Command::write_zeroes(1, 4, 8, true),
        Command::deallocate(1, &[(0, 8), (64, 4096)]),
        Command::flush(1),
    ];
    let reservations = [
        pdu::reservation(0x0d, 0, &[0, 5]),
        pdu::reservation(0x11, 0x100, &[5, 0]),
        pdu::reservation_report(),
        pdu::reservation(0x11, 0x302, &[5, 5]),
        pdu::reservation(0x15, 0x300, &[5]),
        pdu::reservation(0x15, 1, &[5]),
    ];
    let solicited = [
        record(
            0,
            &pdu::bare_capsule(
                1,
                &Command {
                    fuse: 1,
                    ..compare()
                },
            ),
        ),
        record(0, &pdu::bare_capsule(2, &Command { fuse: 2, ..write() })),
        record(0, &pdu::host_data(1, 1, 0, &[0; 512])),
        record(0, &pdu::host_data(2, 2, 0, &[1; 256])),
        record(0, &pdu::host_data(2, 2, 256, &[2; 256])),
        record(CACHE_LOST, &pdu::capsule(3, &Command::flush(1))),
        record(RAW, &pdu::capsule(4, &write())),
    ];
    let groups = [
        commands(ADMIN, &identify),
        commands(ADMIN, &logs),
        commands(ADMIN, &features),
        commands(0, &io),
        commands(HOLD, &io),
        commands(0, &reservations),
        solicited.concat(),
    ];
    [0, pdu::DIGESTS]
        .iter()
        .flat_map(|digests| {
            groups
                .iter()
                .map(|group| [&[*digests], &group[..]].concat())
        })
        .collect()
}

pub fn records(input: &[u8]) -> Vec<usize> {
    let next = |at: &usize| {
        Some(at + 3 + usize::from(u16::from_le_bytes(*input.get(at + 1..)?.first_chunk()?)))
    };
    std::iter::successors(Some(1), next)
        .take_while(|at| *at < input.len())
        .collect()
}
