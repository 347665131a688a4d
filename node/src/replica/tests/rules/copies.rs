//! Hashes and copies between replicas (R7).

use super::*;

#[test]
fn a_copy_sends_what_is_on_the_disk_and_ends_with_the_last_answer() {
    let mut rig = Rig::attached();
    rig.done(write(0, 3, 1));
    let copy = Request::CopyTo { block: BlockIndex(0), blocks: [0b11_1111, 0, 0, 1 << 63], target: target() };
    let tag = rig.send(copy);
    rig.run();
    let sent = std::mem::take(&mut rig.sent);
    let runs: Vec<(u64, u32, bool)> = sent
        .iter()
        .map(|(_, request)| match request {
            Request::CopyWrite { block, count, sums, data, .. } => {
                assert_eq!(&block_sums(data), sums);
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
        rig.step(Input::CopySent { token: *token, result: Ok(()) });
    }
    assert_eq!(rig.reply(tag), Some(&Reply::Done(Kind::CopyTo)));
}

#[test]
fn r10_a_copy_does_not_send_what_has_changed_on_the_disk() {
    let mut rig = Rig::attached();
    rig.done(write(0, 3, 1));
    rig.data.current[B] ^= 1;
    let copy = Request::CopyTo { block: BlockIndex(0), blocks: [0b111, 0, 0, 0], target: target() };
    assert_eq!(failed(&rig.ask(copy.clone())), Code::Checksum);
    assert!(rig.sent.is_empty());
    rig.done(Request::Restamp { block: BlockIndex(0), blocks: [0b10, 0, 0, 0] });
    rig.send(copy);
    rig.run();
    assert_eq!(rig.sent.len(), 1, "taken for right, it is sent");
}

#[test]
fn r7_a_copy_of_which_a_part_may_still_land_says_so_whatever_else_has_failed() {
    let mut rig = Rig::attached();
    rig.done(write(0, 3, 1));
    rig.data.current[2 * B] ^= 1;
    let tag = rig.send(Request::CopyTo { block: BlockIndex(0), blocks: [0b101, 0, 0, 0], target: target() });
    rig.run();
    let (token, _) = rig.sent.pop().expect("the good one is on its way");
    assert_eq!(rig.reply(tag), None);
    rig.step(Input::CopySent { token, result: Err(CopyError::Unreachable) });
    assert_eq!(failed(rig.reply(tag).unwrap()), Code::PeerUnreachable);
}

#[test]
fn r7_a_copy_says_so_too_when_the_rest_of_it_fails_later() {
    let mut rig = Rig::attached();
    rig.done(write(0, 3, 1));
    rig.data.current[2 * B] ^= 1;
    let tag = rig.send(Request::CopyTo { block: BlockIndex(0), blocks: [0b101, 0, 0, 0], target: target() });
    rig.end_one(0);
    let (token, _) = rig.sent.pop().expect("the other one is still being read");
    rig.step(Input::CopySent { token, result: Err(CopyError::Unreachable) });
    rig.run();
    assert_eq!(failed(rig.reply(tag).unwrap()), Code::PeerUnreachable);
}

#[test]
fn a_copy_that_a_peer_refuses_or_that_loses_its_attach_sends_no_more() {
    let mut rig = Rig::attached();
    // Alternate blocks: many runs.
    (0..48).for_each(|i| rig.done(write(i * 2, 1, 1)));
    let copy = Request::CopyTo { block: BlockIndex(0), blocks: [u64::MAX, u64::MAX, 0, 0], target: target() };
    let tag = rig.send(copy.clone());
    rig.run();
    let sent = std::mem::take(&mut rig.sent);
    assert_eq!(sent.len(), 32, "the window");
    for (token, _) in &sent {
        rig.step(Input::CopySent { token: *token, result: Err(CopyError::Refused(Code::NotAttached)) });
    }
    rig.run();
    assert!(rig.sent.is_empty());
    assert_eq!(failed(rig.reply(tag).unwrap()), Code::PeerRefused);

    let tag = rig.send(copy);
    rig.run();
    let sent = std::mem::take(&mut rig.sent);
    rig.step(Input::ConnectionLost { conn: ConnId(1) });
    for (token, _) in &sent {
        rig.step(Input::CopySent { token: *token, result: Ok(()) });
    }
    rig.run();
    assert!(rig.sent.is_empty() && rig.reply(tag).is_none_or(|r| failed(r) == Code::NotAttached));
}

#[test]
fn a_copy_whose_attach_has_ended_is_not_sent_and_holds_nothing_up() {
    let mut rig = Rig::attached();
    rig.done(write(0, 1, 1));
    rig.send(Request::CopyTo { block: BlockIndex(0), blocks: [1, 0, 0, 0], target: target() });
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
    let (block, blocks) = (BlockIndex(0), [1, 0, 0, 0]);
    assert_eq!(restarted(2, Request::CopyTo { block, blocks, target: target() }), (None, 1));
    assert_eq!(restarted(3, Request::Restamp { block, blocks }).0, Some(Reply::Done(Kind::Restamp)));
    assert_eq!(restarted(4, Request::Distrust { block, blocks }).0, Some(Reply::Done(Kind::Distrust)));
}

#[test]
fn r7_a_copy_of_what_cannot_be_read_is_not_done() {
    let mut rig = Rig::attached();
    rig.done(write(0, 3, 1));
    rig.fail = Box::new(|io| matches!(io, DiskIo::Read { file: FileKind::Data, .. }).then_some(DiskError::Io));
    let copy = Request::CopyTo { block: BlockIndex(0), blocks: [0b111, 0, 0, 0], target: target() };
    assert_eq!(failed(&rig.ask(copy)), Code::ReadFailed);
}

#[test]
fn copies_from_peers_are_bounded_and_end_with_their_order() {
    let mut rig = Rig::attached();
    let copy = || {
        let data = pattern(0, 1, 1);
        Request::CopyWrite { replica: ids().replica, block: BlockIndex(0), count: 1, sums: block_sums(&data), data }
    };
    let attach = rig.attach;
    let tags: Vec<u64> = (0..=MAX_INCOMING_COPIES).map(|_| rig.send_as(ConnId(9), attach, copy())).collect();
    assert_eq!(rig.reply(tags[MAX_INCOMING_COPIES]).map(failed), Some(Code::Busy));
    let detach = rig.send(Request::Detach);
    let late = rig.send_as(ConnId(9), attach, copy());
    assert_eq!(rig.reply(late).map(failed), Some(Code::NotAttached));
    rig.run();
    assert_eq!(rig.reply(detach), Some(&Reply::Done(Kind::Detach)));
}

#[test]
fn r7_a_copy_says_so_too_when_the_rest_of_it_cannot_be_read() {
    let mut rig = Rig::attached();
    rig.done(write(0, 3, 1));
    let tag = rig.send(Request::CopyTo { block: BlockIndex(0), blocks: [0b101, 0, 0, 0], target: target() });
    rig.end_one(0);
    let (token, _) = rig.sent.pop().expect("the other one is still being read");
    rig.step(Input::CopySent { token, result: Err(CopyError::Unreachable) });
    rig.fail = Box::new(|io| matches!(io, DiskIo::Read { .. }).then_some(DiskError::Io));
    rig.run();
    assert_eq!(failed(rig.reply(tag).unwrap()), Code::PeerUnreachable);
}

#[test]
fn a_hash_whose_attach_has_ended_is_kept_until_its_last_read_has_ended() {
    let mut rig = Rig::attached();
    rig.done(write(0, 64, 1));
    rig.send(Request::Hashes { block: BlockIndex(0), count: 64, key: [7; 32] });
    assert_eq!(rig.queue.len(), 4, "pieces that are being read");
    rig.step(Input::ConnectionLost { conn: ConnId(1) });
    rig.run();
    rig.attach(1, 2);
}

#[test]
fn repairs_beyond_those_that_are_worked_on_get_their_turn() {
    let mut rig = Rig::attached();
    rig.done(write(0, 1, 1));
    let request = Request::Hashes { block: BlockIndex(0), count: 1, key: [7; 32] };
    let tags: Vec<u64> = (0..9).map(|_| rig.send(request.clone())).collect();
    rig.run();
    assert!(tags.iter().all(|tag| matches!(rig.reply(*tag), Some(Reply::Hashes(_)))));
}

#[test]
fn repairs_whose_attach_has_ended_give_their_places_to_later_ones() {
    let mut rig = Rig::attached();
    rig.done(write(0, 1, 1));
    let request = Request::Hashes { block: BlockIndex(0), count: 1, key: [7; 32] };
    // Some are being read, the others wait for their turn.
    (0..9).for_each(|_| _ = rig.send(request.clone()));
    rig.attach(1, 2);
    assert!(matches!(rig.ask(request), Reply::Hashes(_)));
}

#[test]
fn r11_a_replica_has_no_more_copies_on_their_way_than_its_peers_expect() {
    let mut rig = Rig::attached();
    // Alternate blocks: many runs.
    (0..48).for_each(|i| rig.done(write(i * 2, 1, 1)));
    let copy = Request::CopyTo { block: BlockIndex(0), blocks: [u64::MAX, u64::MAX, 0, 0], target: target() };
    (0..9).for_each(|_| _ = rig.send(copy.clone()));
    rig.run();
    assert_eq!(rig.sent.len(), MAX_COPIES_OUT);
}

#[test]
fn r1_a_copy_whose_attach_has_ended_sends_no_more_though_peers_answer() {
    let mut rig = Rig::attached();
    rig.done(write(0, 1, 1));
    // The first block is being read; of the others, which hold nothing, some are on their way.
    let every_other = 0x5555_5555_5555_5555;
    rig.send(Request::CopyTo { block: BlockIndex(0), blocks: [every_other, every_other, 0, 0], target: target() });
    let sent = std::mem::take(&mut rig.sent);
    assert_eq!((rig.queue.len(), sent.len()), (1, 31));
    rig.step(Input::ConnectionLost { conn: ConnId(1) });
    for (token, _) in sent {
        rig.step(Input::CopySent { token, result: Ok(()) });
    }
    assert!(rig.sent.is_empty());
    rig.run();
    rig.attach(1, 2);
}
