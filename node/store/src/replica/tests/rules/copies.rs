//! Hashes and copies between replicas (R7).

use super::*;

#[test]
fn a_copy_sends_the_disk_contents_and_completes_with_the_last_reply() {
    let mut rig = Rig::attached();
    rig.done(write(0, 3, 1));
    let copy = Request::CopyTo {
        block: BlockIndex(0),
        blocks: [0b11_1111, 0, 0, 1 << 63],
        target: target(),
    };
    let tag = rig.send(copy);
    rig.run();
    let sent = std::mem::take(&mut rig.sent);
    let runs: Vec<(u64, u32, bool)> = sent
        .iter()
        .map(|(_, request)| match request {
            Request::CopyWrite {
                block,
                count,
                sums: checksums,
                data,
                ..
            } => {
                assert_eq!(&block_sums(data), checksums);
                (block.0, *count, data.is_empty())
            }
            other => panic!("{other:?}"),
        })
        .collect();
    let mut sorted = runs.clone();
    sorted.sort_unstable();
    assert_eq!(sorted, vec![(0, 3, false), (3, 3, true), (255, 1, true)]);
    for (n, (token, _)) in sent.iter().enumerate() {
        assert_eq!(rig.reply(tag), None, "{n} of {} answered", sent.len());
        rig.step(Input::CopySent {
            token: *token,
            result: Ok(()),
        });
    }
    assert_eq!(rig.reply(tag), Some(&Reply::Done(Kind::CopyTo)));
}

/// Copies the first `count` blocks of a region. Returns the data that was sent, and the number of
/// disk reads.
fn copy_region(rig: &mut Rig, region: u64, count: u32) -> (Vec<u8>, usize) {
    rig.trace.clear();
    let blocks = std::array::from_fn(|word| {
        u64::MAX.unbounded_shr(64 - count.saturating_sub(word as u32 * 64).min(64))
    });
    let tag = rig.send(Request::CopyTo {
        block: BlockIndex(region * 256),
        blocks,
        target: target(),
    });
    rig.run();
    let mut pieces = std::collections::BTreeMap::new();
    for (token, request) in std::mem::take(&mut rig.sent) {
        let Request::CopyWrite { block, data, .. } = request else {
            panic!("{request:?}")
        };
        pieces.insert(block, data);
        rig.step(Input::CopySent {
            token,
            result: Ok(()),
        });
    }
    assert_eq!(rig.reply(tag), Some(&Reply::Done(Kind::CopyTo)));
    (
        pieces.into_values().flatten().collect(),
        rig.trace
            .iter()
            .filter(|io| matches!(io, DiskIo::Read { .. }))
            .count(),
    )
}

/// A replica with six full regions, which has just been the source of a rebuild.
fn rebuild_source() -> Rig {
    let mut rig = Rig::attached();
    for region in 0..6 {
        rig.done(write(region * 256, 256, 1));
    }
    hashes(&mut rig, 0, 256);
    assert_eq!(
        copy_region(&mut rig, 0, 256).1,
        4,
        "nothing is kept before the first copy"
    );
    rig
}

#[test]
fn a_rebuild_copies_what_it_has_hashed_without_reading_it_again() {
    let mut rig = rebuild_source();
    for region in 1..6 {
        hashes(&mut rig, region * 256, 256);
    }
    assert_eq!(
        copy_region(&mut rig, 2, 256),
        (pattern(512, 256, 1).to_vec(), 0)
    );
    assert_eq!(
        copy_region(&mut rig, 3, 70),
        (pattern(768, 70, 1).to_vec(), 0)
    );
    assert_eq!(
        copy_region(&mut rig, 1, 256).1,
        4,
        "only four regions are kept"
    );
    rig.now += 1_000;
    rig.step(Input::Tick);
    hashes(&mut rig, 0, 256);
    assert_eq!(
        [0, 5].map(|region| copy_region(&mut rig, region, 1).1),
        [1, 1],
        "nothing is kept after the rebuild"
    );
}

#[test]
fn r10_a_copy_does_not_send_hashed_data_that_has_been_overwritten() {
    let mut rig = rebuild_source();
    hashes(&mut rig, 256, 256);
    rig.done(write(256, 1, 2));
    assert_eq!(
        copy_region(&mut rig, 1, 256),
        ([pattern(256, 1, 2), pattern(257, 255, 1)].concat(), 1)
    );
}

#[test]
fn r10_a_copy_does_not_send_corrupt_blocks() {
    let mut rig = Rig::attached();
    rig.done(write(0, 3, 1));
    rig.data.current[B] ^= 1;
    let copy = Request::CopyTo {
        block: BlockIndex(0),
        blocks: [0b111, 0, 0, 0],
        target: target(),
    };
    assert_eq!(failed(&rig.ask(copy.clone())), Code::Checksum);
    assert!(rig.sent.is_empty());
    rig.done(Request::Restamp {
        block: BlockIndex(0),
        blocks: [0b10, 0, 0, 0],
    });
    rig.send(copy);
    rig.run();
    assert_eq!(
        rig.sent.len(),
        1,
        "it is sent once its checksum is recomputed"
    );
}

#[test]
fn r7_a_piece_that_may_still_arrive_overrides_an_earlier_error() {
    let mut rig = Rig::attached();
    rig.done(write(0, 3, 1));
    rig.data.current[2 * B] ^= 1;
    let tag = rig.send(Request::CopyTo {
        block: BlockIndex(0),
        blocks: [0b101, 0, 0, 0],
        target: target(),
    });
    rig.run();
    let (token, _) = rig.sent.pop().expect("the good one is in flight");
    assert_eq!(rig.reply(tag), None);
    rig.step(Input::CopySent {
        token,
        result: Err(CopyError::Unreachable),
    });
    assert_eq!(failed(rig.reply(tag).unwrap()), Code::PeerUnreachable);
}

#[test]
fn r7_a_piece_that_may_still_arrive_overrides_a_later_error() {
    let mut rig = Rig::attached();
    rig.done(write(0, 3, 1));
    rig.data.current[2 * B] ^= 1;
    let tag = rig.send(Request::CopyTo {
        block: BlockIndex(0),
        blocks: [0b101, 0, 0, 0],
        target: target(),
    });
    rig.end_one(0);
    let (token, _) = rig.sent.pop().expect("the other one is still being read");
    rig.step(Input::CopySent {
        token,
        result: Err(CopyError::Unreachable),
    });
    rig.run();
    assert_eq!(failed(rig.reply(tag).unwrap()), Code::PeerUnreachable);
}

#[test]
fn a_copy_stops_when_refused_or_when_its_attach_ends() {
    let mut rig = Rig::attached();
    // Alternate blocks: many runs.
    for i in 0..48 {
        rig.done(write(i * 2, 1, 1));
    }
    let copy = Request::CopyTo {
        block: BlockIndex(0),
        blocks: [u64::MAX, u64::MAX, 0, 0],
        target: target(),
    };
    let tag = rig.send(copy.clone());
    rig.run();
    let sent = std::mem::take(&mut rig.sent);
    assert_eq!(sent.len(), 32, "the window");
    for (token, _) in &sent {
        rig.step(Input::CopySent {
            token: *token,
            result: Err(CopyError::Refused(Code::NotAttached)),
        });
    }
    rig.run();
    assert!(rig.sent.is_empty());
    assert_eq!(failed(rig.reply(tag).unwrap()), Code::PeerRefused);

    let tag = rig.send(copy);
    rig.run();
    let sent = std::mem::take(&mut rig.sent);
    rig.step(Input::ConnectionLost { conn: ConnId(1) });
    for (token, _) in &sent {
        rig.step(Input::CopySent {
            token: *token,
            result: Ok(()),
        });
    }
    rig.run();
    assert!(
        rig.sent.is_empty()
            && rig
                .reply(tag)
                .is_none_or(|r| failed(r) == Code::NotAttached)
    );
}

#[test]
fn a_copy_of_an_ended_attach_is_not_sent_and_blocks_nothing() {
    let mut rig = Rig::attached();
    rig.done(write(0, 1, 1));
    rig.send(Request::CopyTo {
        block: BlockIndex(0),
        blocks: [1, 0, 0, 0],
        target: target(),
    });
    assert!(matches!(rig.queue[..], [(_, DiskIo::Read { .. })]));
    rig.step(Input::ConnectionLost { conn: ConnId(1) });
    rig.run();
    assert!(rig.sent.is_empty());
    rig.attach(1, 2);
}

#[test]
fn repairs_load_the_map_pages_that_they_need() {
    let mut rig = Rig::attached();
    rig.done(write(0, 2, 1));
    rig.flush(1);
    let mut restarted = |n: u64, request: Request| {
        rig.kill();
        rig.attach(1, n);
        let tag = rig.send(request);
        rig.run();
        (rig.reply(tag).cloned(), std::mem::take(&mut rig.sent).len())
    };
    let block = BlockIndex(0);
    let blocks = [1, 0, 0, 0];
    assert_eq!(
        restarted(
            2,
            Request::CopyTo {
                block,
                blocks,
                target: target()
            }
        ),
        (None, 1)
    );
    assert_eq!(
        restarted(3, Request::Restamp { block, blocks }).0,
        Some(Reply::Done(Kind::Restamp))
    );
    assert_eq!(
        restarted(4, Request::Distrust { block, blocks }).0,
        Some(Reply::Done(Kind::Distrust))
    );
}

#[test]
fn r7_a_copy_of_unreadable_blocks_fails() {
    let mut rig = Rig::attached();
    rig.done(write(0, 3, 1));
    rig.fail = Box::new(|io| {
        matches!(
            io,
            DiskIo::Read {
                file: FileKind::Data,
                ..
            }
        )
        .then_some(DiskError::Io)
    });
    let copy = Request::CopyTo {
        block: BlockIndex(0),
        blocks: [0b111, 0, 0, 0],
        target: target(),
    };
    assert_eq!(failed(&rig.ask(copy)), Code::ReadFailed);
}

#[test]
fn incoming_copies_are_bounded_and_end_with_their_attach() {
    let mut rig = Rig::attached();
    let copy = || {
        let data = pattern(0, 1, 1);
        Request::CopyWrite {
            replica: ids().replica,
            block: BlockIndex(0),
            count: 1,
            sums: block_sums(&data),
            data,
        }
    };
    let attach = rig.attach;
    let tags: Vec<u64> = (0..=MAX_INCOMING_COPIES)
        .map(|_| rig.send_as(ConnId(9), attach, copy()))
        .collect();
    assert_eq!(
        rig.reply(tags[MAX_INCOMING_COPIES]).map(failed),
        Some(Code::Busy)
    );
    let detach = rig.send(Request::Detach);
    let late = rig.send_as(ConnId(9), attach, copy());
    assert_eq!(rig.reply(late).map(failed), Some(Code::NotAttached));
    rig.run();
    assert_eq!(rig.reply(detach), Some(&Reply::Done(Kind::Detach)));
}

#[test]
fn r7_a_piece_that_may_still_arrive_overrides_a_later_read_error() {
    let mut rig = Rig::attached();
    rig.done(write(0, 3, 1));
    let tag = rig.send(Request::CopyTo {
        block: BlockIndex(0),
        blocks: [0b101, 0, 0, 0],
        target: target(),
    });
    rig.end_one(0);
    let (token, _) = rig.sent.pop().expect("the other one is still being read");
    rig.step(Input::CopySent {
        token,
        result: Err(CopyError::Unreachable),
    });
    rig.fail = Box::new(|io| matches!(io, DiskIo::Read { .. }).then_some(DiskError::Io));
    rig.run();
    assert_eq!(failed(rig.reply(tag).unwrap()), Code::PeerUnreachable);
}

#[test]
fn a_hash_of_an_ended_attach_remains_until_its_reads_complete() {
    let mut rig = Rig::attached();
    rig.done(write(0, 256, 1));
    rig.send(Request::Hashes {
        block: BlockIndex(0),
        count: 256,
        key: [7; 32],
    });
    assert_eq!(rig.queue.len(), 4, "pieces that are being read");
    rig.step(Input::ConnectionLost { conn: ConnId(1) });
    rig.run();
    rig.attach(1, 2);
}

#[test]
fn queued_repairs_run_when_slots_become_free() {
    let mut rig = Rig::attached();
    rig.done(write(0, 1, 1));
    let request = Request::Hashes {
        block: BlockIndex(0),
        count: 1,
        key: [7; 32],
    };
    let tags: Vec<u64> = (0..9).map(|_| rig.send(request.clone())).collect();
    rig.run();
    assert!(
        tags.iter()
            .all(|tag| matches!(rig.reply(*tag), Some(Reply::Hashes(_))))
    );
}

#[test]
fn repairs_of_an_ended_attach_free_their_slots() {
    let mut rig = Rig::attached();
    rig.done(write(0, 1, 1));
    let request = Request::Hashes {
        block: BlockIndex(0),
        count: 1,
        key: [7; 32],
    };
    // Some are reading, and the others are queued.
    for _ in 0..9 {
        rig.send(request.clone());
    }
    rig.attach(1, 2);
    assert!(matches!(rig.ask(request), Reply::Hashes(_)));
}

#[test]
fn r11_outgoing_copies_stay_within_the_limit_that_peers_expect() {
    let mut rig = Rig::attached();
    // Alternate blocks: many runs.
    for i in 0..48 {
        rig.done(write(i * 2, 1, 1));
    }
    let copy = Request::CopyTo {
        block: BlockIndex(0),
        blocks: [u64::MAX, u64::MAX, 0, 0],
        target: target(),
    };
    for _ in 0..9 {
        rig.send(copy.clone());
    }
    rig.run();
    assert_eq!(rig.sent.len(), MAX_COPIES_IN_FLIGHT);
}

#[test]
fn r1_a_copy_of_an_ended_attach_sends_nothing_after_peer_replies() {
    let mut rig = Rig::attached();
    rig.done(write(0, 1, 1));
    // The first block is being read. Some of the other blocks, which are unallocated, are in
    // flight.
    let every_other = 0x5555_5555_5555_5555;
    rig.send(Request::CopyTo {
        block: BlockIndex(0),
        blocks: [every_other, every_other, 0, 0],
        target: target(),
    });
    let sent = std::mem::take(&mut rig.sent);
    assert_eq!((rig.queue.len(), sent.len()), (1, 31));
    rig.step(Input::ConnectionLost { conn: ConnId(1) });
    for (token, _) in sent {
        rig.step(Input::CopySent {
            token,
            result: Ok(()),
        });
    }
    assert!(rig.sent.is_empty());
    rig.run();
    rig.attach(1, 2);
}
