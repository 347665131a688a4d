//! An input is the stream of RPC records that a client sends.

use cli_share::nfs::call::{Call, MAX_OPERATIONS};
use cli_share::nfs::rpc::Message;
use cli_share::nfs::xdr::Writer;
use cli_share::nfs::{op, status};
use futures::FutureExt;

use super::assert_is_entry;
use crate::hostile::source::Seen;

/// Memory limit for one input: the longest message, and the names in it.
pub const MEMORY: usize = 1 << 20;
pub const WORDS: &[&[u8]] = &[
    b"\0\0\0\x01.\0\0\0",
    b"\0\0\0\x02..\0\0",
    b"\0\0\0\x04/etc",
    b"\0\0\0\x06",
    b"\0\0\0\x0b",
    b"\0\0\0\x12",
    b"\0\0\0\x1c",
    b"\0\0\0\x1d",
    b"\0\0\0\x20",
    b"\x80\0\0\0",
];
const MARK_BYTES: usize = 4;
const LAST_FRAGMENT: u32 = 1 << 31;

/// The stream's next message.
pub(super) fn read(stream: &mut &[u8]) -> Option<Message> {
    let read = Message::read_from_client(stream).now_or_never();
    read.expect("a slice never waits").ok()
}

pub fn run(mut input: &[u8], seen: &mut Seen) {
    while let Some(message) = read(&mut input) {
        let mut passed = message.bytes();
        assert_eq!(read(&mut passed).as_ref(), Some(&message));
        assert!(passed.is_empty(), "nfsd gets exactly one record");
        inspect(message, seen);
    }
}

fn inspect(message: Message, seen: &mut Seen) {
    let call = Call::parse(&message);
    assert!(call.names.len() <= 2 * MAX_OPERATIONS as usize);
    call.names.iter().for_each(assert_is_entry);
    if let Some((offset, verifier)) = call.verifier {
        assert_eq!(message.bytes()[offset..][..verifier.len()], verifier);
    }

    let mut patched = message.clone();
    call.decline_delegations(&mut patched);
    call.make_copies_synchronous(&mut patched);
    if let Some((offset, verifier)) = call.verifier {
        patched.patch(offset, &verifier.map(|byte| !byte));
    }
    let again = Call::parse(&patched);
    assert_eq!(
        (&again.names, &again.change, patched.call_id()),
        (&call.names, &call.change, message.call_id()),
        "a patch leaves the meaning of the call alone"
    );

    let reply = call.reply(&message, b"file");
    assert_eq!(reply.is_some(), call.change.is_some());
    if let (Some(reply), Some(change)) = (&reply, &call.change) {
        assert!(call.names.contains(&change.name), "the name gets locked");
        let asked = message.operations().expect("a change is a COMPOUND");
        let (status, answered) = reply.results().expect("the reply is well formed");
        assert_eq!(
            (reply.reply_id(), status, answered.tag, answered.count),
            (message.call_id(), status::OK, asked.tag, asked.count)
        );
    }
    seen.note((
        message.call_id().is_some(),
        message.has_plain_credentials(),
        message.operations().is_some(),
        message.results().is_some(),
        call.names.len().min(4),
        call.change.map(|change| change.operation),
        call.verifier.is_some(),
        patched == message,
    ));
}

/// A call that starts in the directory `dir`, and has `count` further operations.
fn call(id: u32, count: u32, operations: &Writer) -> Message {
    let mut body = Writer::default();
    body.words(&[op::SEQUENCE]).raw(b"session-of-tests");
    body.words(&[id, 0, 0, 1, op::PUTFH]).opaque(b"dir");
    Message::new_call(id, 2 + count, body.raw(&operations.0))
}

/// The changes that the ledger records, as Linux composes them.
pub(super) fn changes() -> [Message; 6] {
    const SYMBOLIC_LINK: u32 = 5;
    let mut create = Writer::default();
    create.words(&[op::CREATE, SYMBOLIC_LINK]).opaque(b"target");
    create.opaque(b"a").words(&[0, 0]);
    create.words(&[op::GETFH, op::GETATTR, 1, 2]);
    let mut link = Writer::default();
    link.words(&[op::SAVEFH, op::PUTFH]).opaque(b"dir");
    link.words(&[op::LINK]).opaque(b"b");
    link.words(&[op::RESTOREFH, op::GETATTR, 1, 2]);
    let mut rename = Writer::default();
    rename.words(&[op::SAVEFH, op::PUTFH]).opaque(b"dir");
    rename.words(&[op::RENAME]).opaque(b"a").opaque(b"c");
    let mut remove = Writer::default();
    remove.words(&[op::REMOVE]).opaque(b"b");
    let mut set = Writer::default();
    set.words(&[op::SETXATTR, 1]).opaque(b"a").opaque(b"value");
    let mut unset = Writer::default();
    unset.words(&[op::REMOVEXATTR]).opaque(b"a");
    [
        call(1, 3, &create),
        call(2, 5, &link),
        call(3, 3, &rename),
        call(4, 1, &remove),
        call(9, 1, &set),
        call(10, 1, &unset),
    ]
}

pub fn seeds() -> Vec<Vec<u8>> {
    let mut messages = changes().to_vec();
    // An OPEN for each mode of creation. The exclusive modes have a verifier.
    for mode in [&[0, 0, 0][..], &[1, 0, 0], &[2, 7, 7], &[3, 7, 7, 0, 0]] {
        let mut open = Writer::default();
        open.words(&[op::OPEN, 0, 0x303, 0, 0, 0]).opaque(b"owner");
        open.words(&[1]).words(mode).words(&[0]).opaque(b"a");
        messages.push(call(5, 1, &open));
    }
    let mut copy = Writer::default();
    messages.push(call(11, 1, copy.words(&[op::COPY]).words(&[0; 17])));
    let mut lookup = Writer::default();
    lookup.words(&[op::PUTROOTFH, op::LOOKUP]).opaque(b"a");
    messages.push(call(6, 2, &lookup));
    messages.push(Message::new_reply(7, 0, b"tag", 0, &Writer::default()));
    let mut seeds: Vec<_> = messages.iter().map(|it| it.bytes().to_vec()).collect();
    seeds.push(seeds.concat());

    let (head, tail) = messages[0].bytes()[MARK_BYTES..].split_at(50);
    let mut fragments = Writer::default();
    fragments.words(&[head.len() as u32]).raw(head).words(&[0]);
    fragments
        .words(&[LAST_FRAGMENT | tail.len() as u32])
        .raw(tail);
    seeds.push(fragments.0);

    let count = 3 * MAX_OPERATIONS;
    let mut removals = Writer::default();
    for _ in 0..count {
        removals.words(&[op::REMOVE]).opaque(b"a");
    }
    seeds.push(call(8, count, &removals).bytes().to_vec());
    seeds
}

pub fn records(input: &[u8]) -> Vec<usize> {
    let mut starts = Vec::new();
    let mut offset = 0;
    while let Some(mark) = input.get(offset..).and_then(<[u8]>::first_chunk) {
        starts.push(offset);
        offset += MARK_BYTES + (u32::from_be_bytes(*mark) & !LAST_FRAGMENT) as usize;
    }
    starts
}
