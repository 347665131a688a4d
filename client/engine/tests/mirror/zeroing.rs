//! A clone's session leaves out the blocks of a discard that read as zeroes already (S11).

use std::collections::VecDeque;
use std::ops::Range;

use client_block::allocation::Allocation;
use client_block::block::{BlockOutcome, BlockRequest};
use client_engine::origin::{self, Fetch};
use client_engine::volume::{Ended, SessionInput, SessionOutput, Stripe, VolumeSession};
use proto_base::catalogue::{BackupOrigin, Catalogue};
use proto_base::id::NodeId;
use proto_frame::frame::{Reply, Request, Room};

use super::rig::Rig;

const BLOCK: u64 = 4096;
const BLOCKS: u64 = 1024;
const DONE: Ended = Ended::Block(BlockOutcome::Done(Vec::new()));

/// A volume that has written its first ten blocks. Its origin is a backup, so that the test gets
/// the questions to it.
struct Restore {
    rig: Rig,
    session: VolumeSession,
    now: u64,
    /// The id of the open question to the origin.
    question: Option<u64>,
    /// The blocks that the first replica has zeroed.
    zeroed: Vec<Range<u64>>,
}

impl Restore {
    fn served() -> Self {
        let backup = BackupOrigin {
            repository: "nas".into(),
            cluster: Default::default(),
            id: Default::default(),
            position: 0,
            name: "db@monday".into(),
            bytes_per_second: None,
        };
        let mut catalogue = Catalogue::of_restore(backup, BLOCKS * BLOCK);
        catalogue.origin.as_mut().unwrap().flatten = false;
        let rig = Rig::before(3, BLOCKS);
        let session = VolumeSession::new(
            1_000,
            Stripe {
                chunk: 4 << 20,
                width: 1,
            },
            vec![rig.raft.clone()],
        );
        let session = session.with_catalogue(catalogue.into());
        let mut restore = Self {
            rig,
            session,
            now: 1_000,
            question: None,
            zeroed: Vec::new(),
        };
        for node in 1..=3 {
            restore.give(SessionInput::LinkUp { node: NodeId(node) });
        }
        restore
    }

    /// Steps the session, lets the replicas answer, and returns the finished requests.
    fn give(&mut self, input: SessionInput) -> Vec<Ended> {
        let mut inputs = VecDeque::from([input]);
        let mut all = Vec::new();
        while let Some(input) = inputs.pop_front() {
            let mut out = Vec::new();
            self.session.step(self.now, u64::MAX, input, &mut out);
            for output in out {
                match output {
                    SessionOutput::Send {
                        node,
                        channel,
                        attach,
                        tag,
                        request,
                    } => {
                        if let (NodeId(1), Request::Discard { block, count }) = (node, &request) {
                            self.zeroed.push(block.0..block.0 + u64::from(*count));
                        }
                        let reply = match request {
                            Request::StoreCatalogue { .. } => Reply::Catalogue {
                                watermark: 0,
                                room: Room::Enough,
                            },
                            Request::Written { block, count } => Reply::Allocation {
                                block,
                                runs: vec![10u64.saturating_sub(block.0) as u32, count],
                            },
                            request => {
                                self.rig.replicas[node.0 as usize - 1].answer(attach, &request)
                            }
                        };
                        inputs.push_back(SessionInput::Reply {
                            node,
                            channel,
                            tag,
                            attach,
                            reply,
                        });
                    }
                    SessionOutput::Fetch(Fetch::Mapped { id, .. }) => self.question = Some(id),
                    SessionOutput::Fetch(Fetch::Cancel { .. }) => self.question = None,
                    SessionOutput::Ended { ended, .. } => all.push(ended),
                    _ => {}
                }
            }
        }
        all
    }

    fn discard(&mut self, blocks: Range<u64>) -> Vec<Ended> {
        let request = BlockRequest::Discard {
            offset: blocks.start * BLOCK,
            len: (blocks.end - blocks.start) * BLOCK,
        };
        self.give(SessionInput::Submit { id: 1, request })
    }

    /// `ends` are the blocks at which the origin's runs end.
    fn answer(&mut self, ends: &[u64]) -> Vec<Ended> {
        let result = Ok(Allocation {
            ends: ends.iter().map(|end| end * BLOCK).collect(),
        });
        let id = self.question.take().expect("the origin was asked");
        self.give(SessionInput::Fetched(origin::Output::Mapped { id, result }))
    }
}

#[test]
fn discard_reaches_only_the_blocks_that_the_clone_or_its_origin_holds() {
    let mut restore = Restore::served();
    assert_eq!(restore.discard(0..BLOCKS), []);
    assert_eq!(restore.answer(&[0, 500, 520, BLOCKS]), [DONE]);
    assert_eq!(restore.discard(600..700), []);
    assert_eq!(restore.answer(&[600, 700]), [DONE]);
    assert_eq!(restore.zeroed, [0..10, 500..520]);
}

#[test]
fn r4_only_an_overlapping_write_ends_the_questions_of_an_earlier_discard() {
    let write = |id, block: u64| {
        let request = BlockRequest::Write {
            offset: block * BLOCK,
            data: vec![7; BLOCK as usize].into(),
            fua: false,
        };
        SessionInput::Submit { id, request }
    };
    let mut restore = Restore::served();
    assert_eq!(restore.discard(100..200), []);
    assert_eq!(restore.give(write(2, 200)), [DONE]);
    assert!(restore.question.is_some() && restore.zeroed.is_empty());
    assert_eq!(restore.give(write(3, 150)), [DONE, DONE]);
    assert_eq!(
        (restore.question, restore.zeroed.first()),
        (None, Some(&(100..200)))
    );
}

#[test]
fn r9_zeroes_with_fua_ask_no_questions() {
    let mut restore = Restore::served();
    let request = BlockRequest::WriteZeroes {
        offset: 100 * BLOCK,
        len: BLOCK,
        fua: true,
    };
    assert_eq!(
        restore.give(SessionInput::Submit { id: 1, request }),
        [DONE]
    );
    assert_eq!(restore.question, None);
}

#[test]
fn silent_origin_delays_only_the_first_discard() {
    let mut restore = Restore::served();
    assert_eq!(restore.discard(100..200), []);
    restore.now += 5_000;
    assert_eq!(restore.give(SessionInput::Tick), [DONE]);
    assert_eq!(restore.discard(300..400), [DONE]);
    assert_eq!(
        (restore.question, restore.zeroed),
        (None, vec![100..200, 300..400])
    );
}

#[test]
fn r4_discard_that_is_aborted_while_it_asks_has_no_effect() {
    let mut restore = Restore::served();
    restore.discard(0..BLOCKS);
    assert_eq!(
        restore.give(SessionInput::Abort { id: 1 }),
        [Ended::Block(BlockOutcome::Aborted)]
    );
    assert_eq!((restore.question, restore.zeroed.len()), (None, 0));
}

#[test]
fn closing_completes_a_discard_that_waits_for_the_origin() {
    let mut restore = Restore::served();
    restore.discard(100..200);
    assert_eq!(restore.give(SessionInput::Close), [DONE]);
    assert_eq!(restore.zeroed.pop(), Some(100..200));
}
