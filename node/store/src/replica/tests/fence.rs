//! Attaches and fencing (R1).

use proto_base::id::*;
use proto_frame::frame::{Code, Kind, Reply, Request, SetView};

use super::super::*;
use super::rig::*;

const OTHER: ConnId = ConnId(2);

fn is_data_write(io: &DiskIo) -> bool {
    matches!(
        io,
        DiskIo::Write {
            file: FileKind::Data,
            ..
        }
    )
}

/// A rig with one write in flight on the disk, and the write's tag.
fn with_write_in_flight() -> (Rig, u64) {
    let mut rig = Rig::attached();
    rig.done(write(0, 1, 1));
    let tag = rig.send(write(0, 1, 2));
    assert!(is_data_write(&rig.queue[0].1));
    (rig, tag)
}

#[test]
fn a_newer_attach_waits_for_older_writes_to_complete() {
    let (mut rig, old) = with_write_in_flight();
    let new = rig.send_as(OTHER, attach_id(2, 1), Rig::attach_request());
    rig.run_only(|io| !is_data_write(io));
    assert_eq!(rig.reply(new), None, "the write has not ended");
    assert_eq!(failed(rig.reply(old).unwrap()), Code::Superseded);
    rig.run();
    let Some(Reply::Attached(info)) = rig.reply(new) else {
        panic!("{:?}", rig.reply(new))
    };
    assert_eq!((info.held, info.stored_epoch), (attach_id(1, 1), Epoch(1)));
    // The older attach's submitted write is on disk, with its checksum.
    rig.conn = OTHER;
    rig.attach = attach_id(2, 1);
    assert_eq!(rig.bytes(0, 1).unwrap(), pattern(0, 1, 2));
}

#[test]
fn the_epoch_is_in_both_superblocks_before_the_attach_is_answered() {
    let mut rig = Rig::attached();
    let tag = rig.send_as(OTHER, attach_id(7, 1), Rig::attach_request());
    while rig.reply(tag).is_none() {
        rig.end_one(0);
    }
    for copy in 0..2 {
        let at = copy * B;
        let copy = superblock::Superblock::decode(&rig.meta.durable[at..at + B]).unwrap();
        assert_eq!(copy.epoch, Epoch(7));
    }
}

#[test]
fn older_and_equal_attaches_are_superseded_and_name_the_known_epoch() {
    let mut rig = Rig::attached();
    rig.attach(5, 3);
    for id in [attach_id(4, 9), attach_id(5, 2), attach_id(5, 3)] {
        let tag = rig.send_as(OTHER, id, Rig::attach_request());
        rig.run();
        let kind = Kind::Attach;
        assert_eq!(
            rig.reply(tag),
            Some(&Reply::Failed {
                kind,
                code: Code::Superseded,
                block: 5
            }),
            "{id}"
        );
    }
    rig.done(write(0, 1, 1));
    rig.kill();
    let tag = rig.send_as(OTHER, attach_id(4, 9), Rig::attach_request());
    assert_eq!(
        failed(rig.reply(tag).unwrap()),
        Code::Superseded,
        "the stored epoch outlives the process"
    );
}

#[test]
fn the_newer_of_two_pending_attaches_wins() {
    let (mut rig, _) = with_write_in_flight();
    let first = rig.send_as(OTHER, attach_id(2, 1), Rig::attach_request());
    let second = rig.send_as(ConnId(3), attach_id(3, 1), Rig::attach_request());
    assert_eq!(failed(rig.reply(first).unwrap()), Code::Superseded);
    rig.run();
    assert!(matches!(rig.reply(second), Some(Reply::Attached(_))));
    assert_eq!(rig.core.current_attach(), Some(attach_id(3, 1)));
}

#[test]
fn a_newer_attach_while_an_epoch_is_being_stored_wins_too() {
    let mut rig = Rig::attached();
    let first = rig.send_as(OTHER, attach_id(2, 1), Rig::attach_request());
    assert!(!rig.queue.is_empty(), "the epoch is being stored");
    let second = rig.send_as(ConnId(3), attach_id(3, 1), Rig::attach_request());
    rig.run();
    assert_eq!(failed(rig.reply(first).unwrap()), Code::Superseded);
    let Some(Reply::Attached(info)) = rig.reply(second) else {
        panic!()
    };
    assert_eq!(
        info.held,
        attach_id(1, 1),
        "the one in between never became current"
    );
}

#[test]
fn an_attach_waits_for_an_epoch_write_that_an_earlier_attach_started() {
    let mut rig = Rig::attached();
    rig.send_as(OTHER, attach_id(5, 1), Rig::attach_request());
    rig.step(Input::ConnectionLost { conn: OTHER });
    let tag = rig.send_as(ConnId(3), attach_id(5, 2), Rig::attach_request());
    while rig.reply(tag).is_none() {
        rig.end_one(0);
    }
    assert_eq!(
        superblock::Superblock::decode(&rig.meta.durable[..B])
            .unwrap()
            .epoch,
        Epoch(5)
    );
}

#[test]
fn a_discard_of_an_ended_attach_blocks_nothing() {
    let mut rig = Rig::attached();
    rig.done(write(700, 100, 1));
    rig.flush(1);
    rig.kill();
    rig.attach(1, 2);
    let second_page = |io: &DiskIo| {
        let offset = layout::Layout::new(BLOCKS).map(1);
        matches!(io, DiskIo::Read { file: FileKind::Meta, offset: at, .. } if *at == offset)
    };
    let is_punch =
        |io: &DiskIo| matches!(io, DiskIo::Punch { offset, .. } if *offset == 700 * B as u64);
    rig.send(Request::Discard {
        block: BlockIndex(700),
        count: 100,
    });
    rig.run_only(|io| !second_page(io) && !is_punch(io));
    assert!(
        rig.queue.iter().any(|(_, io)| is_punch(io))
            && rig.queue.iter().any(|(_, io)| second_page(io))
    );
    let new = rig.send_as(OTHER, attach_id(2, 1), Rig::attach_request());
    rig.run_only(is_punch);
    rig.run();
    assert!(matches!(rig.reply(new), Some(Reply::Attached(_))));
}

#[test]
fn requests_need_the_current_attach_on_its_connection() {
    let mut rig = Rig::attached();
    rig.attach(2, 1);
    for (conn, id, code) in [
        (ConnId(1), attach_id(1, 1), Code::Superseded),
        (ConnId(1), attach_id(2, 2), Code::NotAttached),
        (OTHER, attach_id(2, 1), Code::NotAttached),
    ] {
        let tag = rig.send_as(conn, id, read(0, 1));
        assert_eq!(failed(rig.reply(tag).unwrap()), code, "{conn:?} {id}");
    }
    rig.step(Input::Request {
        conn: ConnId(1),
        channel: 9,
        tag: 999,
        attach: attach_id(2, 1),
        request: read(0, 1),
    });
    assert_eq!(
        failed(rig.reply(999).unwrap()),
        Code::NotAttached,
        "another channel"
    );
    assert!(rig.bytes(0, 1).is_ok());
}

#[test]
fn a_lost_connection_ends_its_attach_and_the_next_one_still_drains() {
    let (mut rig, old) = with_write_in_flight();
    rig.step(Input::ConnectionLost { conn: ConnId(1) });
    assert_eq!(rig.core.current_attach(), None);
    let new = rig.send_as(OTHER, attach_id(1, 2), Rig::attach_request());
    rig.run_only(|io| !is_data_write(io));
    assert_eq!(rig.reply(new), None);
    rig.run();
    assert!(matches!(rig.reply(new), Some(Reply::Attached(_))));
    // The old connection is closed, so its write is not acknowledged.
    assert!(rig.reply(old).is_none_or(|r| !matches!(r, Reply::Done(_))));
}

#[test]
fn silence_for_the_lease_time_ends_the_attach() {
    let mut rig = Rig::attached();
    rig.now = 6_000;
    assert!(
        rig.bytes(0, 1).is_ok(),
        "a request counts as a sign of life"
    );
    rig.now = 12_000;
    rig.step(Input::Heard { conn: ConnId(1) });
    rig.now = 18_000;
    rig.step(Input::Tick);
    assert!(rig.core.current_attach().is_some());
    rig.step(Input::Heard { conn: OTHER });
    rig.now = 18_001;
    let tag = rig.send(read(0, 1));
    assert_eq!(
        failed(rig.reply(tag).unwrap()),
        Code::NotAttached,
        "even the late request finds it ended"
    );
}

#[test]
fn unsubmitted_requests_are_dropped_with_their_attach() {
    let mut rig = Rig::attached();
    rig.done(write(0, 1, 1));
    rig.flush(1);
    rig.kill();
    rig.attach(1, 2);
    // Fill every repair slot. The hashes wait for the map, and the write waits for its dirty bit.
    let hashes = Request::Hashes {
        block: BlockIndex(0),
        count: 1,
        key: [0; 32],
    };
    let mut old: Vec<u64> = (0..4).map(|_| rig.send(hashes.clone())).collect();
    old.push(rig.send(write(1000, 1, 1)));
    rig.trace.clear();
    rig.conn = OTHER;
    rig.attach = attach_id(2, 1);
    let new = rig.send(Rig::attach_request());
    assert!(
        old.iter()
            .all(|tag| failed(rig.reply(*tag).unwrap()) == Code::Superseded)
    );
    rig.run();
    assert!(
        matches!(rig.reply(new), Some(Reply::Attached(_))) && !rig.trace.iter().any(is_data_write)
    );
    assert!(matches!(rig.ask(hashes), Reply::Hashes(_)));
}

#[test]
fn an_epoch_that_was_on_the_disk_is_not_forgotten() {
    let mut rig = Rig::attached();
    rig.send_as(OTHER, attach_id(7, 1), Rig::attach_request());
    let second = layout::Layout::new(BLOCKS).superblock(1);
    rig.run_only(|io| !matches!(io, DiskIo::Write { offset, .. } if *offset == second));
    rig.meta.forget_unfinished();
    rig.power_cut_that_kept_everything();
    let tag = rig.send_as(OTHER, attach_id(6, 1), Rig::attach_request());
    assert_eq!(failed(rig.reply(tag).unwrap()), Code::Superseded);
}

#[test]
fn frames_keep_a_pending_attach_alive() {
    let (mut rig, _) = with_write_in_flight();
    rig.send_as(OTHER, attach_id(2, 1), Rig::attach_request());
    rig.now = 5_000;
    rig.step(Input::Heard { conn: OTHER });
    rig.now = 10_000;
    rig.run();
    rig.step(Input::Tick);
    assert_eq!(rig.core.current_attach(), Some(attach_id(2, 1)));
}

#[test]
fn a_pending_attach_is_dropped_with_its_connection() {
    let (mut rig, _) = with_write_in_flight();
    rig.send_as(OTHER, attach_id(2, 1), Rig::attach_request());
    rig.step(Input::ConnectionLost { conn: OTHER });
    rig.run();
    assert_eq!(rig.core.current_attach(), None);
}

#[test]
fn a_new_process_reports_no_earlier_attach_and_suspects_dirty_regions() {
    let mut rig = Rig::attached();
    rig.done(write(300, 1, 1));
    rig.flush(1);
    rig.kill();
    let info = rig.attach(1, 2);
    assert_eq!(
        (info.held, info.stored_epoch),
        (AttachId::default(), Epoch(1))
    );
    assert_eq!((info.dirty, info.suspect), (1, 1));
    rig.flush(1);
    let entries = vec![proto_frame::frame::CleanEntry {
        region: RegionIndex(1),
        flush: FlushNo(1),
    }];
    rig.done(Request::Settle { entries });
    let info = rig.attach(1, 3);
    assert_eq!(
        (info.held, info.dirty, info.suspect),
        (attach_id(1, 2), 1, 0)
    );
}

#[test]
fn another_mirror_or_replica_is_unknown() {
    let mut rig = Rig::create(Create::Clean);
    let other = uuid::Uuid::from_u128(99);
    for (replica, mirror) in [
        (ReplicaId(other), ids().mirror),
        (ids().replica, MirrorId(other)),
    ] {
        let request = Request::Attach {
            replica,
            mirror,
            lease_ms: 1,
            set: SetView::default(),
        };
        let tag = rig.send_as(OTHER, attach_id(1, 1), request);
        assert_eq!(failed(rig.reply(tag).unwrap()), Code::UnknownReplica);
    }
}

#[test]
fn detach_waits_for_requests_in_flight_and_is_remembered() {
    let (mut rig, tag) = with_write_in_flight();
    let detach = rig.send(Request::Detach);
    let late = rig.send(read(0, 1));
    assert_eq!(failed(rig.reply(late).unwrap()), Code::NotAttached);
    assert_eq!(rig.reply(detach), None);
    rig.run();
    assert_eq!(rig.reply(tag), Some(&Reply::Done(Kind::Write)));
    assert_eq!(rig.reply(detach), Some(&Reply::Done(Kind::Detach)));
    assert_eq!(rig.attach(1, 2).held, attach_id(1, 1));
    // A newer attach does not wait for it.
    rig.send(write(0, 1, 3));
    let detach = rig.send(Request::Detach);
    rig.send_as(OTHER, attach_id(2, 1), Rig::attach_request());
    assert_eq!(failed(rig.reply(detach).unwrap()), Code::Superseded);
}

#[test]
fn copies_come_under_the_destinations_attach_and_are_drained_with_it() {
    let mut rig = Rig::attached();
    let data = pattern(10, 2, 7);
    let copy = |replica| Request::CopyWrite {
        replica,
        block: BlockIndex(10),
        count: 2,
        sums: proto_frame::frame::block_sums(&data),
        data: data.clone(),
    };
    let tag = rig.send_as(OTHER, attach_id(1, 2), copy(ids().replica));
    assert_eq!(failed(rig.reply(tag).unwrap()), Code::NotAttached);
    let tag = rig.send_as(OTHER, attach_id(1, 1), copy(ReplicaId::default()));
    assert_eq!(failed(rig.reply(tag).unwrap()), Code::UnknownReplica);
    let tag = rig.send_as(OTHER, attach_id(1, 1), copy(ids().replica));
    rig.run();
    assert_eq!(rig.reply(tag), Some(&Reply::Done(Kind::CopyWrite)));
    assert_eq!(rig.bytes(10, 2).unwrap(), data);
    assert_eq!(rig.regions().0, 1, "R5 holds for copies");
    // In flight: a newer attach waits for it.
    let copying = rig.send_as(OTHER, attach_id(1, 1), copy(ids().replica));
    let new = rig.send_as(ConnId(3), attach_id(2, 1), Rig::attach_request());
    rig.run_only(|io| !is_data_write(io));
    assert_eq!(rig.reply(new), None);
    rig.run();
    assert!(matches!(rig.reply(new), Some(Reply::Attached(_))));
    assert_eq!(failed(rig.reply(copying).unwrap()), Code::Superseded);
}

#[test]
fn too_many_requests_close_the_connection() {
    let mut rig = Rig::attached();
    for _ in 0..=proto_base::limits::MAX_ATTACH_IN_FLIGHT {
        rig.send(write(0, 1, 1));
    }
    assert_eq!(rig.closed, vec![ConnId(1)]);
    assert_eq!(rig.core.current_attach(), None);
    rig.run();
}

/// The replica has not read its stored epoch yet.
#[test]
fn an_opening_replica_refuses_attaches() {
    let mut rig = Rig::attached();
    rig.attach(5, 1);
    let lengths = FileLengths {
        data: rig.data.current.len() as u64,
        meta: rig.meta.current.len() as u64,
    };
    let mut out = Vec::new();
    rig.core = ReplicaCore::open(config(2), lengths, &mut out);
    let [Output::Disk { op, io }] = &out[..] else {
        panic!("{out:?}")
    };
    rig.queue.push((*op, io.clone()));
    let old = rig.send_as(OTHER, attach_id(4, 9), Rig::attach_request());
    rig.run();
    assert_eq!(failed(rig.reply(old).unwrap()), Code::Busy);
}

#[test]
fn closing_an_older_connection_does_not_end_a_newer_attach() {
    for attached in [false, true] {
        let (mut rig, _) = with_write_in_flight();
        let new = rig.send_as(OTHER, attach_id(2, 1), Rig::attach_request());
        if attached {
            rig.run();
        }
        rig.step(Input::ConnectionLost { conn: ConnId(1) });
        rig.run();
        assert!(matches!(rig.reply(new), Some(Reply::Attached(_))));
        assert_eq!(rig.core.current_attach(), Some(attach_id(2, 1)));
    }
}

#[test]
fn opening_copies_the_newer_epoch_to_both_superblocks() {
    let mut rig = Rig::attached();
    rig.send_as(OTHER, attach_id(7, 1), Rig::attach_request());
    let second = layout::Layout::new(BLOCKS).superblock(1);
    rig.run_only(|io| !matches!(io, DiskIo::Write { offset, .. } if *offset == second));
    rig.meta.forget_unfinished();
    rig.power_cut_that_kept_everything();
    // The next update may tear the first copy.
    rig.meta.current[100] ^= 1;
    rig.kill();
    let tag = rig.send_as(OTHER, attach_id(6, 1), Rig::attach_request());
    assert_eq!(rig.reply(tag).map(failed), Some(Code::Superseded));
}

#[test]
fn a_fault_does_not_answer_a_request_of_an_ended_attach_again() {
    let (mut rig, old) = with_write_in_flight();
    rig.send(Request::Flush { flush: FlushNo(1) });
    let new = rig.send_as(OTHER, attach_id(2, 1), Rig::attach_request());
    assert_eq!(rig.reply(old).map(failed), Some(Code::Superseded));
    // The running flush fails while the write is in flight. The rig allows only one reply per
    // request.
    rig.fail = Box::new(|io| matches!(io, DiskIo::Sync { .. }).then_some(DiskError::Io));
    rig.run_only(|io| !is_data_write(io));
    assert_eq!(rig.reply(new).map(failed), Some(Code::Faulted));
}

#[test]
fn other_connections_do_not_keep_a_pending_attach_alive() {
    let (mut rig, _) = with_write_in_flight();
    rig.send_as(OTHER, attach_id(2, 1), Rig::attach_request());
    rig.now = 5_000;
    rig.step(Input::Heard { conn: ConnId(1) });
    rig.now = 7_000;
    rig.run();
    rig.step(Input::Tick);
    assert_eq!(
        rig.core.current_attach(),
        None,
        "it was last heard seven seconds ago"
    );
}
