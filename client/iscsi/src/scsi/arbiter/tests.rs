//! Whole commands from several nexuses, against a device and a raft log that complete nothing until
//! told to.

use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

use bytes::Bytes;

use super::*;
use crate::block::{DeviceInfo, DeviceState};
use crate::scsi::sense::Sense;
use crate::scsi::unit::{self, Operation, Start, Step};
use crate::scsi::{inquiry, status};

const BYTES: usize = 6 << 20;
const GOOD: u8 = status::GOOD;
const CONFLICT: u8 = status::RESERVATION_CONFLICT;

fn info() -> DeviceInfo {
    DeviceInfo {
        id: uuid::Uuid::from_u128(1),
        name: "t".into(),
        bytes: BYTES as u64,
        chunk: 65536,
        write_cache: true,
    }
}

struct Rig {
    arbiter: Arbiter,
    /// The nexus with the number n is at n - 1.
    nexuses: Vec<Nexus>,
    operations: BTreeMap<u64, (u64, Operation)>,
    replies: BTreeMap<u64, Reply>,
    pending: VecDeque<Output>,
    data: Vec<u8>,
    record: UnitRecord,
    last_tag: u64,
}

impl Rig {
    fn new(options: ScsiOptions) -> Self {
        let mut arbiter = Arbiter::new(options);
        let nexuses = [1, 2, 3].map(|n| {
            let state = DeviceState {
                power_on: 0,
                own_lost: 0,
                capacity: 0,
                gone: false,
            };
            let mut nexus = Nexus::new(state, Rc::default()).resumed();
            arbiter.attach(
                &mut nexus,
                NexusId {
                    initiator: format!("iqn.x:{n}"),
                    isid: [0; 6],
                    portal_group: n,
                },
            );
            nexus
        });

        let nexuses = nexuses.into();
        let data = vec![0; BYTES];
        Self {
            arbiter,
            nexuses,
            operations: Default::default(),
            replies: Default::default(),
            pending: Default::default(),
            data,
            record: Default::default(),
            last_tag: 0,
        }
    }

    /// A command arrives without its data. Returns its tag.
    fn arrive(&mut self, nexus: u64, bytes: &[u8]) -> u64 {
        let mut cdb = [0; 16];
        cdb[..bytes.len()].copy_from_slice(bytes);
        self.last_tag += 1;
        match unit::start(
            &cdb,
            0,
            &mut self.nexuses[nexus as usize - 1],
            &info(),
            "iqn.t",
        ) {
            Start::Reply(reply) => drop(self.replies.insert(self.last_tag, reply)),
            Start::Run(operation) => {
                drop(self.operations.insert(self.last_tag, (nexus, operation)))
            }
        }
        self.last_tag
    }

    fn advance(&mut self, tag: u64, step: impl FnOnce(&mut Operation) -> Step) {
        let Some((nexus, operation)) = self.operations.get_mut(&tag) else {
            return;
        };
        let (nexus, request) = match step(operation) {
            Step::Submit(request) => (*nexus, Request::Block(request)),
            Step::Ask(ask) => (*nexus, Request::Ask(ask)),
            Step::Finish(reply) => {
                self.operations.remove(&tag);
                return drop(self.replies.insert(tag, reply));
            }
        };
        self.step(Input::Submit {
            nexus,
            tag,
            request,
        });
    }

    fn send(&mut self, nexus: u64, (cdb, data): (Vec<u8>, Vec<u8>)) -> u64 {
        let tag = self.arrive(nexus, &cdb);
        self.advance(tag, |operation| operation.start(data.into()));
        tag
    }

    fn step(&mut self, input: Input) {
        let mut outputs = Vec::new();
        self.arbiter.step(0, input, &mut outputs);
        for output in outputs {
            match output {
                Output::Ended {
                    tag,
                    result: Ok(outcome),
                    ..
                } => self.advance(tag, |it| it.outcome(outcome)),
                Output::Ended {
                    tag,
                    result: Err(reply),
                    ..
                } => self.advance(tag, |_| Step::Finish(reply)),
                Output::Abort { .. } => {}
                output => self.pending.push_back(output),
            }
        }
    }

    /// Completes the pending output at this position.
    fn complete(&mut self, at: usize) {
        let input = match self.pending.remove(at).unwrap() {
            Output::Submit { id, request, .. } => {
                let mut pieces = Vec::new();
                match request {
                    BlockRequest::Read { offset, len } => {
                        pieces.push(Bytes::copy_from_slice(
                            &self.data[offset as usize..][..len as usize],
                        ));
                    }
                    BlockRequest::Write { offset, data, .. } => {
                        self.data[offset as usize..][..data.len()].copy_from_slice(&data);
                    }
                    BlockRequest::Discard { offset, len }
                    | BlockRequest::WriteZeroes { offset, len, .. } => {
                        self.data[offset as usize..][..len as usize].fill(0);
                    }
                    BlockRequest::Flush => {}
                }
                Input::Completed {
                    id,
                    outcome: BlockOutcome::Done(pieces),
                }
            }
            Output::Store(record) => {
                assert_eq!(record.version, self.record.version + 1);
                self.record = record;
                Input::Stored(true)
            }
            other => panic!("{other:?}"),
        };
        self.step(input);
    }

    /// Completes everything except the oldest `held` outputs.
    fn complete_from(&mut self, held: usize) {
        while self.pending.len() > held {
            self.complete(held);
        }
    }

    fn run(&mut self, nexus: u64, command: (Vec<u8>, Vec<u8>)) -> Reply {
        let tag = self.send(nexus, command);
        self.complete_from(0);
        self.replies.remove(&tag).unwrap()
    }

    /// Nexuses 1 and 2 have registered their numbers as keys, and nexus 1 holds a reservation of
    /// this type.
    fn reserved(kind: u8) -> Self {
        let mut rig = Self::new(ScsiOptions::default());
        for (nexus, command) in [
            (1, out(0, 0, 0, 1)),
            (2, out(0, 0, 0, 2)),
            (1, out(1, kind, 1, 0)),
        ] {
            assert_eq!(rig.run(nexus, command).status, GOOD);
        }
        rig
    }
}

fn plain(cdb: &[u8]) -> (Vec<u8>, Vec<u8>) {
    (cdb.to_vec(), vec![])
}

fn read() -> (Vec<u8>, Vec<u8>) {
    plain(&[0x28, 0, 0, 0, 0, 0, 0, 0, 1])
}

fn write(value: u8) -> (Vec<u8>, Vec<u8>) {
    (vec![0x2a, 0, 0, 0, 0, 0, 0, 0, 1], vec![value; 512])
}

fn swap(old: u8, new: u8) -> (Vec<u8>, Vec<u8>) {
    (
        vec![0x89, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1],
        [[old; 512], [new; 512]].concat(),
    )
}

fn out(action: u8, kind: u8, key: u64, other: u64) -> (Vec<u8>, Vec<u8>) {
    (
        vec![0x5f, action, kind, 0, 0, 0, 0, 0, 24],
        [key, other, 0].map(u64::to_be_bytes).concat(),
    )
}

#[test]
fn compare_and_write_excludes_overlapping_requests_in_order_of_arrival() {
    let mut rig = Rig::new(ScsiOptions::default());
    let tags = [(1, write(1)), (2, swap(1, 2)), (3, swap(1, 3)), (1, read())]
        .map(|(n, command)| rig.send(n, command));
    let elsewhere = rig.send(1, plain(&[0x28, 0, 0, 0, 0, 1, 0, 0, 1]));
    rig.complete(1);
    assert_eq!(rig.replies[&elsewhere].status, GOOD);
    for _ in 0..5 {
        assert_eq!(rig.pending.len(), 1);
        rig.complete(0);
    }
    assert_eq!(rig.replies[&tags[1]].status, GOOD);
    assert_eq!(
        rig.replies[&tags[2]].sense,
        Some(Sense {
            information: Some(0),
            ..Sense::MISCOMPARE
        })
    );
    assert_eq!(rig.replies[&tags[3]].data, [vec![2; 512]]);
}

#[test]
fn aborted_compare_and_write_writes_nothing_and_frees_its_lock() {
    let mut rig = Rig::new(ScsiOptions::default());
    let tags = [1, 2, 3].map(|n| rig.send(n, swap(0, n as u8)));
    rig.step(Input::Abort {
        nexus: 2,
        tag: tags[1],
    });
    rig.step(Input::Abort {
        nexus: 1,
        tag: tags[0],
    });
    rig.complete_from(0);
    assert_eq!(
        (
            tags.map(|tag| rig.replies[&tag].status == GOOD),
            rig.data[0]
        ),
        ([false, false, true], 3)
    );
}

#[test]
fn each_reservation_type_admits_its_nexuses() {
    // For the registrant, then for the unregistered nexus: whether it may read, and whether it may
    // write.
    for (kind, expected) in [
        (1, [true, false, true, false]),
        (3, [false, false, false, false]),
        (5, [true, true, true, false]),
        (6, [true, true, false, false]),
        (7, [true, true, true, false]),
        (8, [true, true, false, false]),
    ] {
        let mut rig = Rig::reserved(kind);
        let found = [(2, read()), (2, write(1)), (3, read()), (3, swap(1, 1))]
            .map(|(n, it)| rig.run(n, it).status);
        assert_eq!(
            found,
            expected.map(|allowed| if allowed { GOOD } else { CONFLICT }),
            "type {kind}"
        );
        assert_eq!(
            [rig.run(1, write(1)).status, rig.run(3, plain(&[0])).status],
            [GOOD; 2],
            "type {kind}"
        );
    }
}

#[test]
fn preemption_is_stored_and_drained_before_its_answer_and_stops_late_data() {
    for (action, late_status) in [(4, CONFLICT), (5, status::TASK_ABORTED)] {
        let mut rig = Rig::reserved(1);
        rig.send(1, write(1));
        let late = rig.arrive(1, &write(2).0);
        let preemption = rig.send(2, out(action, 1, 2, 1));
        rig.complete_from(1);
        assert_eq!(rig.record.reservations.registrations.len(), 1);
        assert!(
            !rig.replies.contains_key(&preemption),
            "a preempted write is in flight"
        );
        rig.complete(0);
        assert_eq!(rig.replies[&preemption].status, GOOD);
        rig.advance(late, |operation| operation.start(write(2).1.into()));
        assert_eq!((rig.replies[&late].status, rig.data[0]), (late_status, 1));
        assert_eq!(
            rig.run(1, write(3)).sense,
            Some(Sense::REGISTRATIONS_PREEMPTED)
        );
        assert_eq!(rig.run(1, write(3)).status, CONFLICT);
    }
}

#[test]
fn change_that_cannot_be_stored_has_no_effect() {
    let mut rig = Rig::new(ScsiOptions::default());
    let tag = rig.send(1, out(0, 0, 0, 1));
    rig.complete(0);
    assert!(matches!(rig.pending.pop_front(), Some(Output::Store(_))));
    rig.step(Input::Stored(false));
    assert_eq!(rig.replies[&tag].sense, Some(Sense::INVALID_OPCODE));
    assert_eq!(
        rig.run(1, plain(&[0x5e, 0, 0, 0, 0, 0, 0, 0, 99])).data,
        [vec![0; 8]]
    );
}

#[test]
fn read_only_nexus_cannot_reserve_or_end_a_reserve() {
    let mut rig = Rig::new(ScsiOptions::default());
    rig.nexuses[2].set_write_protected(true);
    rig.run(3, plain(&[0]));
    for command in [plain(&[0x16]), out(0, 0, 0, 3)] {
        assert_eq!(rig.run(3, command).sense, Some(Sense::WRITE_PROTECTED));
    }
    assert_eq!(rig.run(1, plain(&[0x56])).status, GOOD);
    rig.nexuses[2].reset_unit();
    assert_eq!(
        [
            rig.run(2, read()).status,
            rig.run(1, out(0, 0, 0, 1)).status
        ],
        [CONFLICT; 2]
    );
    rig.step(Input::Detach { nexus: 1 });
    assert_eq!(rig.run(2, read()).status, GOOD);
}

#[test]
fn read_only_export_refuses_a_write_whose_data_comes_later() {
    let mut rig = Rig::new(ScsiOptions::default());
    let late = rig.arrive(1, &write(1).0);
    rig.step(Input::ReadOnly(true));
    rig.advance(late, |operation| operation.start(write(1).1.into()));
    assert_eq!(rig.replies[&late].sense, Some(Sense::WRITE_PROTECTED));
    assert_eq!(
        rig.run(1, read()).sense,
        Some(Sense::MODE_PARAMETERS_CHANGED)
    );
    assert_eq!(rig.run(1, plain(&[0x1a, 0, 0x3f, 0, 4])).data[0][2], 0x90);
}

#[test]
fn sanitize_outlives_its_command_and_fails_if_the_owner_changes() {
    let mut rig = Rig::new(ScsiOptions::default());
    // Two passes, the second inverted.
    let tag = rig.send(
        1,
        (
            vec![0x48, 1, 0, 0, 0, 0, 0, 0, 6],
            vec![0x82, 0, 0, 2, 0x0f, 0xf1],
        ),
    );
    for _ in 0..4 {
        rig.complete(0);
    }
    rig.step(Input::Abort { nexus: 1, tag });
    let refused = rig.send(2, read());
    assert_eq!(
        rig.replies[&refused].sense,
        Some(Sense::sanitizing(u16::MAX / 3))
    );
    let mut successor = Rig::new(ScsiOptions {
        record: rig.record.clone(),
        ..ScsiOptions::default()
    });
    successor.record = rig.record.clone();
    rig.complete_from(0);
    assert!(!rig.record.sanitizing && rig.data == [0xf0, 0x0e].repeat(BYTES / 2));
    assert_eq!(rig.run(2, read()).status, GOOD);
    assert_eq!(successor.run(1, read()).sense, Some(Sense::SANITIZE_FAILED));
    assert_eq!(
        [
            successor.run(1, plain(&[0x48, 0x1f])).status,
            successor.run(1, read()).status
        ],
        [GOOD; 2]
    );
}

#[test]
fn new_nexus_gets_its_unit_attention_during_a_sanitize() {
    let mut rig = Rig::new(ScsiOptions::default());
    rig.send(1, plain(&[0x48, 0x82]));
    for _ in 0..2 {
        rig.complete(0);
    }
    let refused = rig.send(3, plain(&[0]));
    assert_eq!(rig.replies[&refused].sense, Some(Sense::sanitizing(0)));
    rig.step(Input::Detach { nexus: 3 });
    let mut nexus = Nexus::new(
        DeviceState {
            power_on: 0,
            own_lost: 0,
            capacity: 0,
            gone: false,
        },
        Rc::default(),
    );
    rig.arbiter.attach(
        &mut nexus,
        NexusId {
            initiator: "iqn.x:3".into(),
            isid: [0; 6],
            portal_group: 3,
        },
    );
    rig.nexuses.push(nexus);
    assert_eq!(rig.run(4, plain(&[0])).sense, Some(Sense::NEW_NEXUS));
}

#[test]
fn copy_moves_overlapping_ranges_in_both_directions_with_either_block_size() {
    for (block, from, to) in [(512, 0, 5), (512, 5, 0), (4096, 1, 3), (4096, 700, 2)] {
        let logical_block_bytes = (block == 4096).then_some(4096);
        let mut rig = Rig::new(ScsiOptions {
            logical_block_bytes,
            ..ScsiOptions::default()
        });
        for (at, byte) in rig.data.iter_mut().enumerate() {
            *byte = (at / 512 % 251) as u8;
        }
        let count = (5 << 18) / block;
        let mut expected = rig.data.clone();
        expected.copy_within(from * block..(from + count) * block, to * block);
        let mut list = vec![
            9, 0, 0, 32, 0, 0, 0, 0, 0, 0, 0, 28, 0, 0, 0, 0, 0xe4, 0, 0, 0,
        ];
        list.extend(inquiry::naa_designator(&info()));
        list.resize(48, 0);
        list.extend([
            2,
            0,
            0,
            24,
            0,
            0,
            0,
            0,
            0,
            0,
            (count >> 8) as u8,
            count as u8,
        ]);
        list.extend([from as u64, to as u64].map(u64::to_be_bytes).concat());
        let cdb = vec![0x83, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 76];
        let copy_status = || plain(&[0x84, 0, 9, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 99]);
        assert_eq!(rig.run(1, (cdb.clone(), list.clone())).status, GOOD);
        assert!(
            rig.data == expected,
            "{count} blocks of {block} bytes from {from} to {to}"
        );
        assert_eq!(
            rig.run(1, copy_status()).data[0][4..],
            [1, 0, 1, 0, 0, 0x14, 0, 0]
        );
        list[31] ^= 1;
        assert_eq!(
            rig.run(1, (cdb, list)).sense.unwrap().code,
            0x0d02,
            "another volume"
        );
        assert_eq!(rig.run(1, copy_status()).data[0][4], 2);
    }
}

#[test]
fn every_port_reports_the_same_groups_and_its_own_designators() {
    let mut rig = Rig::new(ScsiOptions::default());
    rig.step(Input::Ports(vec![(1, false), (2, true)]));
    for nexus in [1, 2] {
        assert_eq!(
            rig.run(nexus, read()).sense,
            Some(Sense::ACCESS_STATE_CHANGED)
        );
        let groups = rig
            .run(nexus, plain(&[0xa3, 0x0a, 0, 0, 0, 0, 0, 0, 0, 99]))
            .data
            .concat();
        assert_eq!(
            groups,
            [
                0, 0, 0, 24, 1, 3, 0, 1, 0, 0, 0, 1, 0, 0, 0, 1, 0, 3, 0, 2, 0, 0, 0, 1, 0, 0, 0, 2
            ]
        );
        let page = rig.run(nexus, plain(&[0x12, 1, 0x83, 1, 0])).data.concat();
        let n = nexus as u8;
        assert_eq!(
            page[60..76],
            [0x51, 0x94, 0, 4, 0, 0, 0, n, 0x51, 0x95, 0, 4, 0, 0, 0, n]
        );
    }
}

#[test]
fn log_sense_counts_the_bytes_written() {
    let mut rig = Rig::new(ScsiOptions::default());
    rig.run(1, write(1));
    let page = rig
        .run(2, plain(&[0x4d, 0, 0x42, 0, 0, 0, 0, 0, 16]))
        .data
        .concat();
    assert_eq!(
        page,
        [0x82, 0, 0, 24, 0, 5, 0x20, 8, 0, 0, 0, 0, 0, 0, 2, 0]
    );
}
