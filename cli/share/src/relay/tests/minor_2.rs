//! The operations of NFS 4.2. The attributes of [`DIRECTORY`] stand in its image like its entries.

use super::*;

/// Values of a SETXATTR's mode.
const EITHER: u32 = 0;
const CREATE: u32 = 1;

fn call(id: u32, count: u32, operations: &Writer) -> Message {
    let mut body = Writer::default();
    body.words(&[op::SEQUENCE]).raw(SESSION);
    body.words(&[id, SLOT, SLOT, 1, op::PUTFH])
        .opaque(DIRECTORY);
    let mut call = Message::new_call(id, 2 + count, body.raw(&operations.0));
    // The minor version precedes the count.
    let offset = call.operations().unwrap().reader.offset() - 8;
    call.patch(offset, &2_u32.to_be_bytes());
    call
}

fn set(id: u32, mode: u32) -> Message {
    let mut set = Writer::default();
    set.words(&[op::SETXATTR, mode])
        .opaque(b"/")
        .opaque(b"value");
    call(id, 2, set.words(&[op::GETATTR, 1, 2]))
}

fn remove(id: u32) -> Message {
    call(
        id,
        1,
        Writer::default().words(&[op::REMOVEXATTR]).opaque(b"/"),
    )
}

#[test]
fn next_relay_answers_a_retransmitted_creation_or_removal_of_an_attribute() {
    for (names, call, effect, results) in [
        (
            &b""[..],
            set(1, CREATE),
            Request::Create(b'/'),
            &[op::SETXATTR, 0, 0, 0, 0, 0, 0, op::GETATTR, 0, 0, 0][..],
        ),
        (
            b"/",
            remove(1),
            Request::Remove(b'/'),
            &[op::REMOVEXATTR, 0, 0, 0, 0, 0, 0],
        ),
    ] {
        run(async {
            let memory = Memory::with(names);
            let first = Rig::start(&memory).await;
            let mut interrupted = first.connect().await;
            interrupted.call(&call).await.unwrap();
            assert_eq!(memory.execute(effect, 1), status::OK);

            let next = Rig::start(&memory.crashed()).await;
            let reply = ask(&mut next.connect().await.client, &call).await;
            assert_eq!(reply.results().unwrap().0, status::OK);
            assert!(reply.bytes().ends_with(&Writer::default().words(results).0));
        });
    }
}

#[test]
fn change_of_an_attribute_is_acknowledged_only_once_it_is_committed() {
    for call in [set(1, EITHER), set(1, CREATE), remove(1)] {
        run(async {
            let memory = Memory::default();
            let rig = Rig::start(&memory).await;
            let mut ends = rig.connect().await;
            ends.call(&call).await.unwrap();
            memory.history().is_lost = true;
            assert!(!ends.reply(1, status::OK).await);
            rig.fails_with("has stopped").await;
        });
    }
}

#[test]
fn copy_reaches_nfsd_as_a_synchronous_one() {
    let copy = |is_synchronous: u32| {
        let mut copy = Writer::default();
        copy.words(&[op::SAVEFH, op::PUTFH]).opaque(HANDLE);
        copy.words(&[op::COPY]).words(&[7; 14]);
        call(1, 3, copy.words(&[1, is_synchronous, 0]))
    };
    run(async {
        let rig = Rig::start(&Memory::default()).await;
        assert_eq!(rig.connect().await.call(&copy(0)).await, Some(copy(1)));
    });
}

#[test]
fn io_error_of_a_copy_restarts_the_server_only_if_the_volume_is_lost() {
    let failed_copy = |id: u32| {
        let mut results = Writer::default();
        results.words(&[op::COPY, status::IO]);
        Message::new_reply(id, status::IO, &[], 1, &results)
    };
    run(async {
        let memory = Memory::default();
        let rig = Rig::start(&memory).await;
        let mut ends = rig.connect().await;
        ends.call(&lookup(1)).await.unwrap();
        ends.nfsd.write_all(failed_copy(1).bytes()).await.unwrap();
        assert_eq!(
            Message::read(&mut ends.client).await.unwrap(),
            failed_copy(1)
        );

        memory.history().is_lost = true;
        ends.call(&lookup(2)).await.unwrap();
        ends.nfsd.write_all(failed_copy(2).bytes()).await.unwrap();
        assert!(Message::read(&mut ends.client).await.is_err());
        rig.fails_with("has stopped").await;
    });
}

#[test]
fn ledger_block_of_version_2_is_written_and_read() {
    let mut block = b"\xc5\xdf\x8d\x4d\0\0\0\x02\0\0\0\0\0\0\0\0\0\0\0\x01\
        session-of-tests\0\0\0\x07\0\0\0\x02\0\0\0\x4b\
        \0\0\0\x03dir\0\0\0\0\x01/\0\0\0\0\0\0\0"
        .to_vec();
    block.resize(BLOCK_BYTES, 0);
    let change = Call::parse(&remove(7)).change.unwrap();
    let memory = Memory::with(b"/");
    let ledger = memory.ledger();
    let mut entry = ledger.begin(change.clone()).unwrap().unwrap();
    memory.execute(Request::Remove(b'/'), 7);
    ledger.finish(&mut entry).unwrap();
    assert_eq!(memory.history().now.unflushed, [(0, block.clone())]);

    let memory = Memory::default();
    memory.history().now.ledger.insert(0, block);
    assert!(memory.ledger().done_earlier(&change).is_some());
}
