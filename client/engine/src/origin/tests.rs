//! The reader against fake replicas. Block `b` of volume `v` holds the bytes `v`, `b`, `v`, `b`,
//! and so on.

use std::collections::{BTreeSet, VecDeque};

use proptest::prelude::*;
use proto_base::id::{BlockIndex, ReplicaId};
use proto_base::limits::BLOCK_SIZE;
use proto_frame::frame::{Code, Kind, ReaderQuery, block_sum};
use uuid::Uuid;

use super::peers::{MAX_IN_FLIGHT, MIN_OVERDUE_MS, MIN_TIMEOUT_MS};
use super::*;
use crate::mirror::{ReplicaDef, TICK_MS};
use crate::volume::Stripe;

/// The fake replicas answer at most this many blocks of a list or a measurement at a time.
const PAGE: u64 = 5;

/// What a node does with a request.
#[derive(Clone, Copy, PartialEq)]
enum Fault {
    Silent,
    Refuses(Code),
    /// This block of each of its replicas is bad.
    BadBlock(u64),
    Corrupts,
    /// It has missed a flattening.
    Outdated,
}

/// A volume with a replica of each mirror on the nodes 0 to 2, and the blocks that it holds itself.
#[derive(Clone)]
struct Fake {
    source: Source,
    own: BTreeSet<u64>,
}

fn node(n: u64) -> NodeId {
    NodeId(n)
}

fn fake(volume: u8, blocks: u64, width: u64, own: impl IntoIterator<Item = u64>) -> Fake {
    let replica = |mirror: u64, n: u64| {
        let replica = ReplicaId(Uuid::from_u64_pair(mirror, u64::from(volume) * 10 + n));
        (
            ReplicaDef {
                replica,
                node: node(n),
                data_addr: format!("node-{n}"),
            },
            true,
        )
    };
    let source = Source {
        volume: VolumeId(Uuid::from_u128(volume.into())),
        layer: Generation(1),
        size: blocks * BLOCK_SIZE,
        stripe: Stripe {
            chunk: 2 * BLOCK_SIZE,
            width,
        },
        damaged: false,
        mirrors: (0..width)
            .map(|mirror| (0..3).map(|n| replica(mirror, n)).collect())
            .collect(),
    };
    Fake {
        source,
        own: own.into_iter().filter(|block| *block < blocks).collect(),
    }
}

impl Fake {
    fn data(&self, block: u64) -> Vec<u8> {
        let bytes = [self.source.volume.0.as_u128() as u8, block as u8];
        if self.own.contains(&block) {
            bytes.repeat(BLOCK_SIZE as usize / 2)
        } else {
            vec![0; BLOCK_SIZE as usize]
        }
    }

    fn reply(
        &self,
        mirror: usize,
        query: ReaderQuery,
        has_origin: bool,
        fault: Option<Fault>,
    ) -> Reply {
        let in_volume =
            |block: u64| self.source.stripe.volume_offset(mirror, block * BLOCK_SIZE) / BLOCK_SIZE;
        let holds = |block| self.own.contains(&in_volume(block));
        match (query, fault) {
            (_, Some(Fault::Refuses(code))) => Reply::Failed {
                kind: Kind::Read,
                code,
                block: 0,
            },
            (ReaderQuery::Read { block, count, .. }, _) => {
                let blocks = block.0..block.0 + u64::from(count);
                if let Some(bad) = blocks
                    .clone()
                    .find(|block| fault == Some(Fault::BadBlock(*block)))
                {
                    return Reply::Failed {
                        kind: Kind::Read,
                        code: Code::Checksum,
                        block: bad,
                    };
                }
                let mut data: Vec<u8> = blocks
                    .clone()
                    .flat_map(|block| self.data(in_volume(block)))
                    .collect();
                let checksums = data.chunks(BLOCK_SIZE as usize).map(block_sum).collect();
                data[0] ^= u8::from(fault == Some(Fault::Corrupts));
                let mut absent = [0; 4];
                for (at, block) in blocks.enumerate() {
                    let is_absent = has_origin && !holds(block) || fault == Some(Fault::Outdated);
                    absent[at / 64] |= u64::from(is_absent) << (at % 64);
                }
                if absent == [0; 4] {
                    Reply::Read {
                        block,
                        sums: checksums,
                        data: data.into(),
                    }
                } else {
                    Reply::Partial {
                        block,
                        sums: checksums,
                        data: data.into(),
                        absent,
                    }
                }
            }
            (ReaderQuery::Mapped { .. }, _) if has_origin || fault == Some(Fault::Outdated) => {
                Reply::Failed {
                    kind: Kind::ListChanges,
                    code: Code::NotAttached,
                    block: 0,
                }
            }
            (ReaderQuery::Changes { block, count, .. }, Some(Fault::Outdated)) => {
                Reply::Allocation {
                    block,
                    runs: vec![0, count],
                }
            }
            (
                ReaderQuery::Changes { block, count, .. }
                | ReaderQuery::Mapped { block, count, .. },
                _,
            ) => {
                let mut runs = vec![0];
                for block in block.0..block.0 + PAGE.min(count.into()) {
                    if holds(block) == runs.len().is_multiple_of(2) {
                        runs.push(0);
                    }
                    *runs.last_mut().unwrap() += 1;
                }
                Reply::Allocation { block, runs }
            }
            (ReaderQuery::Measure { block }, _) => {
                let end = block.0 + PAGE;
                let next =
                    (in_volume(end) * BLOCK_SIZE < self.source.size).then_some(BlockIndex(end));
                Reply::Usage {
                    next,
                    layers: vec![(
                        Generation(1),
                        (block.0..end).filter(|b| holds(*b)).count() as u32,
                    )],
                }
            }
        }
    }
}

#[derive(Default)]
struct Rig {
    reader: Reader,
    now: u64,
    chain: Vec<Fake>,
    faults: BTreeMap<NodeId, Fault>,
    links: BTreeSet<(VolumeId, NodeId)>,
    /// The number of requests that each node has received.
    asked: BTreeMap<NodeId, usize>,
    results: Vec<Output>,
}

impl Rig {
    fn new(chain: Vec<Fake>) -> Self {
        let mut rig = Self::default();
        rig.set_chain(chain);
        rig
    }

    /// One full volume with one mirror, and a fault for each of the first nodes.
    fn with_faults(faults: &[Fault]) -> Self {
        let mut rig = Self::new(vec![fake(1, 4096, 1, 0..4096)]);
        rig.faults = (0..).map(node).zip(faults.iter().copied()).collect();
        rig
    }

    fn set_chain(&mut self, chain: Vec<Fake>) {
        self.chain = chain;
        self.step(Input::Sources(
            self.chain.iter().map(|fake| fake.source.clone()).collect(),
        ));
    }

    /// Delivers the input, and everything that follows from it without a delay.
    fn step(&mut self, input: Input) {
        let mut inputs = VecDeque::from([input]);
        for _ in 0..100_000 {
            let Some(input) = inputs.pop_front() else {
                return;
            };
            let mut out = Vec::new();
            self.reader.step(self.now, input, &mut out);
            inputs.extend(
                out.into_iter()
                    .filter_map(|output| self.apply(output))
                    .map(Input::Link),
            );
        }
        panic!("the reader does not come to rest");
    }

    fn apply(&mut self, output: Output) -> Option<LinkInput> {
        match output {
            Output::Link(LinkOutput::Connect { volume, node, .. }) => {
                assert!(self.links.insert((volume, node)));
                return Some(LinkInput::Up { volume, node });
            }
            Output::Link(LinkOutput::Disconnect { volume, node }) => {
                assert!(self.links.remove(&(volume, node)))
            }
            Output::Link(LinkOutput::Send {
                volume,
                node,
                tag,
                request,
            }) => {
                let Request::Reader { replica, query } = request else {
                    panic!("{request:?}")
                };
                *self.asked.entry(node).or_default() += 1;
                let depth = self
                    .chain
                    .iter()
                    .position(|fake| fake.source.volume == volume)
                    .unwrap();
                let mirror = replica.0.as_u64_pair().0 as usize;
                let fault = self.faults.get(&node).copied();
                let reply =
                    self.chain[depth].reply(mirror, query, depth + 1 < self.chain.len(), fault);
                return (fault != Some(Fault::Silent)).then_some(LinkInput::Reply {
                    volume,
                    node,
                    tag,
                    reply,
                });
            }
            result => self.results.push(result),
        }
        None
    }

    fn wait(&mut self, ms: u64) {
        for _ in 0..ms.div_ceil(TICK_MS) {
            self.now += TICK_MS;
            self.step(Input::Tick);
        }
    }

    fn submit(&mut self, id: u64, blocks: Range<u64>) {
        let len = ((blocks.end - blocks.start) * BLOCK_SIZE) as u32;
        self.step(Input::Read {
            id,
            offset: blocks.start * BLOCK_SIZE,
            len,
        });
    }

    fn result(&mut self) -> Option<Result<Bytes, ReadError>> {
        let Output::Read { result, .. } = self.results.pop()? else {
            panic!("not a read")
        };
        Some(result)
    }

    fn read(&mut self, blocks: Range<u64>) -> Option<Result<Bytes, ReadError>> {
        self.submit(0, blocks);
        self.result()
    }

    fn supplier(&self, block: u64) -> Option<&Fake> {
        let reached = self
            .chain
            .iter()
            .take_while(|fake| block * BLOCK_SIZE < fake.source.size);
        reached.into_iter().find(|fake| fake.own.contains(&block))
    }

    fn expected(&self, blocks: Range<u64>) -> Option<Result<Bytes, ReadError>> {
        let data = |block| {
            self.supplier(block)
                .map_or(vec![0; BLOCK_SIZE as usize], |fake| fake.data(block))
        };
        Some(Ok(blocks.flat_map(data).collect()))
    }

    /// The blocks below `end` that repeated requests report as mapped.
    fn list(&mut self, end: u64, request: impl Fn(Range<u64>) -> Input) -> BTreeSet<u64> {
        let mut mapped = BTreeSet::new();
        let mut at = 0;
        while at < end * BLOCK_SIZE {
            self.step(request(at..end * BLOCK_SIZE));
            let Some(Output::Mapped {
                result: Ok(allocation),
                ..
            }) = self.results.pop()
            else {
                panic!("no list")
            };
            let runs = allocation.runs(at).filter(|(_, is_mapped)| *is_mapped);
            mapped.extend(runs.flat_map(|(run, _)| run.start / BLOCK_SIZE..run.end / BLOCK_SIZE));
            assert!(
                allocation.ends.last() > Some(&at),
                "a result covers at least one block"
            );
            at = *allocation.ends.last().unwrap();
        }
        mapped
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn every_request_agrees_with_a_chain_of_any_geometry(
        volumes in proptest::collection::vec((1u64..40, 1u64..4, proptest::collection::btree_set(0u64..40, 0..30)), 1..4),
        start in 0u64..40,
    ) {
        let chain = (1..).zip(volumes).map(|(volume, (blocks, width, own))| fake(volume, blocks, width, own));
        let mut rig = Rig::new(chain.collect());
        prop_assert!(rig.read(start..42) == rig.expected(start..42));
        let supplied: BTreeSet<u64> = (0..42).filter(|block| rig.supplier(*block).is_some()).collect();
        prop_assert_eq!(rig.list(42, |bytes| Input::Mapped { id: 0, bytes }), supplied);
        let own = rig.chain[0].own.clone();
        prop_assert_eq!(&rig.list(42, |bytes| Input::Changes { id: 0, since: Generation(0), bytes }), &own);
        rig.step(Input::Measure { id: 0 });
        let Some(Output::Measured { result: Ok(bytes), .. }) = rig.results.pop() else { panic!("not measured") };
        prop_assert_eq!(bytes[&Generation(1)], own.len() as u64 * BLOCK_SIZE);
        prop_assert!(rig.reader.is_idle());
    }
}

#[test]
fn blocks_beyond_the_old_snapshots_size_are_compared_with_zeroes() {
    let size = 4 * BLOCK_SIZE;
    let end = 9 * BLOCK_SIZE;
    let survey = |start| Input::survey(0, start..end, Some((Generation(1), size)));
    assert!(matches!(survey(0), Input::Changes { bytes, .. } if bytes == (0..size)));
    assert!(matches!(survey(size), Input::Mapped { bytes, .. } if bytes == (size..end)));
}

#[test]
fn reads_are_spread_over_the_in_sync_replicas() {
    let mut volume = fake(1, 4096, 1, 0..4096);
    volume.source.mirrors[0][2].1 = false;
    let mut rig = Rig::new(vec![volume]);
    for first in (0..6).map(|region| region * 256 + 255) {
        assert!(rig.read(first..first + 2) == rig.expected(first..first + 2));
    }
    assert_eq!(
        rig.asked.keys().copied().collect::<Vec<_>>(),
        [node(0), node(1)]
    );
}

#[test]
fn another_replica_serves_what_one_cannot() {
    let refusals = [
        Code::NotAttached,
        Code::Busy,
        Code::Invalid,
        Code::UnknownReplica,
    ]
    .map(Fault::Refuses);
    for fault in refusals
        .into_iter()
        .chain([Fault::Corrupts, Fault::Outdated, Fault::BadBlock(1)])
    {
        let mut rig = Rig::with_faults(&[fault, fault]);
        assert!(rig.read(0..4) == rig.expected(0..4));
        assert_eq!(rig.asked.len(), 3);
    }
}

#[test]
fn replica_that_has_missed_a_flattening_hides_no_mapped_block() {
    let mut rig = Rig::with_faults(&[Fault::Outdated, Fault::Outdated]);
    assert_eq!(
        rig.list(8, |bytes| Input::Mapped { id: 0, bytes }),
        (0..8).collect()
    );
}

#[test]
fn silent_replica_delays_one_read_and_is_then_avoided() {
    let mut rig = Rig::with_faults(&[Fault::Silent]);
    assert!(rig.read(0..1).is_none());
    rig.wait(MIN_OVERDUE_MS);
    assert!(rig.result() == rig.expected(0..1));
    assert!(rig.read(1..2) == rig.expected(1..2));
    assert_eq!(rig.asked[&node(0)], 1);
}

#[test]
fn lost_link_moves_its_reads_at_once() {
    let mut rig = Rig::with_faults(&[Fault::Silent]);
    rig.submit(0, 0..1);
    rig.step(Input::Link(LinkInput::Down {
        volume: rig.chain[0].source.volume,
        node: node(0),
    }));
    assert!(rig.result() == rig.expected(0..1));
}

#[test]
fn read_fails_only_for_a_block_that_is_bad_on_every_replica() {
    let mut rig = Rig::with_faults(&[
        Fault::BadBlock(1),
        Fault::BadBlock(2),
        Fault::Refuses(Code::Busy),
    ]);
    assert!(rig.read(0..4) == rig.expected(0..4));
    rig.faults.insert(node(1), Fault::BadBlock(1));
    assert!(
        rig.read(0..4).is_none(),
        "the third replica may have the block"
    );
    rig.faults.insert(node(2), Fault::BadBlock(1));
    rig.wait(TICK_MS);
    assert_eq!(
        rig.result(),
        Some(Err(ReadError::Medium { offset: BLOCK_SIZE }))
    );
}

#[test]
fn damaged_origin_fails_only_the_blocks_that_it_supplies() {
    let mut origin = fake(2, 8, 1, 0..8);
    origin.source.damaged = true;
    let mut rig = Rig::new(vec![fake(1, 16, 1, 0..4), origin]);
    assert!(rig.read(0..4) == rig.expected(0..4) && rig.read(8..16) == rig.expected(8..16));
    assert_eq!(
        rig.read(2..6),
        Some(Err(ReadError::Medium {
            offset: 4 * BLOCK_SIZE
        }))
    );
    assert_eq!(
        rig.list(16, |bytes| Input::Mapped { id: 0, bytes }),
        (0..8).collect()
    );
}

#[test]
fn snapshot_that_no_replica_knows_is_deleted() {
    assert_eq!(
        Rig::with_faults(&[Fault::Refuses(Code::Invalid); 3]).read(0..1),
        Some(Err(ReadError::Deleted))
    );
}

#[test]
fn read_waits_and_is_reported_as_stalled_until_a_replica_serves_it() {
    let mut rig = Rig::with_faults(&[Fault::Refuses(Code::NotAttached); 3]);
    rig.submit(7, 0..1);
    rig.wait(2_000);
    assert_eq!(rig.reader.stalled(1_000), BTreeSet::from([7]));
    rig.faults.remove(&node(1));
    rig.wait(1_000);
    assert!(rig.result() == rig.expected(0..1));
}

#[test]
fn requests_in_flight_are_limited_and_unanswered_ones_are_repeated() {
    let mut rig = Rig::with_faults(&[Fault::Silent; 3]);
    for id in 0..200 {
        rig.submit(id, id..id + 1);
    }
    rig.step(Input::Cancel { id: 0 });
    rig.wait(MIN_TIMEOUT_MS / 2);
    assert_eq!(
        rig.asked.values().copied().collect::<Vec<_>>(),
        [MAX_IN_FLIGHT; 3]
    );
    rig.faults.clear();
    rig.wait(MIN_TIMEOUT_MS);
    assert_eq!(rig.results.len(), 199);
    assert!(rig.reader.is_idle());
}

#[test]
fn new_chain_restarts_the_reads_and_keeps_only_its_own_links() {
    let mut rig = Rig::default();
    assert!(rig.read(0..4).is_none(), "there is no source yet");
    let mut origin = fake(2, 8, 1, 0..8);
    origin.source.mirrors[0].clear();
    rig.set_chain(vec![fake(1, 8, 1, 0..2), origin, fake(3, 8, 1, 0..8)]);
    assert!(rig.result().is_none() && rig.links.len() == 6);
    rig.set_chain(vec![fake(1, 8, 1, 0..8)]);
    assert!(rig.result() == rig.expected(0..4) && rig.links.len() == 3);
}
