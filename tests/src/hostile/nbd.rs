//! A client's connection to the NBD server. The disk checks every request that reaches it, and the
//! replies must be framed.

use std::ops::Range;

use bytes::{Buf, Bytes};
use client::allocation::Allocation;
use client::block::{BlockRequest, SECTOR};
use client_nbd::{
    Context, Disk, Errno, Export, MAX_TRANSFER_BYTES, RequestError, serve_connection,
};
use futures::future::{BoxFuture, ready};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::source::{Seen, Source};

/// The longest write, and the replies to the longest input.
pub const MEMORY: usize = MAX_TRANSFER_BYTES as usize + (32 << 20);
pub const WORDS: &[&[u8]] = &[
    OPTION,
    REQUEST,
    b"base:allocation",
    b"qemu:dirty-bitmap:a",
    b"qemu:",
    b"\x02\0\0\0",
];

const OPTION: &[u8] = b"IHAVEOPT";
const REQUEST: &[u8] = b"\x25\x60\x95\x13";
const SIZE: usize = 8192;
/// Reads that start here fail.
const BAD_OFFSET: u64 = 4096;

struct CheckingDisk(Export);

impl CheckingDisk {
    fn check(&self, offset: u64, len: u64, is_change: bool) {
        assert!(
            len > 0 && offset + len <= SIZE as u64,
            "{len} bytes at {offset} are out of range"
        );
        assert!(
            offset.is_multiple_of(SECTOR) && len.is_multiple_of(SECTOR),
            "{len} bytes at {offset} are misaligned"
        );
        assert!(
            !(is_change && self.0.is_read_only),
            "a read-only export is changed"
        );
    }
}

impl Disk for CheckingDisk {
    fn export(&self) -> &Export {
        &self.0
    }

    fn perform(&self, request: BlockRequest) -> BoxFuture<'_, Result<Vec<Bytes>, RequestError>> {
        let mut result = Ok(Vec::new());
        match request {
            BlockRequest::Read { offset, len } => {
                self.check(offset, len.into(), false);
                result = match offset {
                    BAD_OFFSET => Err(RequestError {
                        errno: Errno::Io,
                        message: "a bad block".into(),
                    }),
                    _ => Ok(vec![Bytes::from_static(&[0; SIZE]).slice(..len as usize)]),
                };
            }
            BlockRequest::Write { offset, data, .. } => self.check(offset, data.len() as u64, true),
            BlockRequest::Discard { offset, len }
            | BlockRequest::WriteZeroes { offset, len, .. } => {
                self.check(offset, len, true);
            }
            BlockRequest::Flush => {}
        }
        Box::pin(ready(result))
    }

    fn map(
        &self,
        context: Context,
        bytes: Range<u64>,
    ) -> BoxFuture<'_, Result<Allocation, RequestError>> {
        self.check(bytes.start, bytes.end - bytes.start, false);
        assert!(
            context == Context::Allocation || self.0.dirty_bitmap.is_some(),
            "there is no dirty bitmap"
        );
        Box::pin(ready(Ok(Allocation {
            ends: vec![1024, 4096, 6144],
        })))
    }
}

/// Input format: a byte that selects the export and the size of the pieces, then the stream.
pub fn run(input: &[u8], seen: &mut Seen) {
    let mut source = Source::new(input);
    let choice = source.u8();
    let dirty_bitmap = (choice & 2 != 0).then(|| "a".to_owned());
    let disk = CheckingDisk(Export {
        name: "db".into(),
        size_bytes: SIZE as u64,
        is_read_only: choice & 1 != 0,
        dirty_bitmap,
    });
    let (client, server) = tokio::io::duplex(if choice & 4 != 0 { 61 } else { 64 << 10 });
    let (mut reader, mut writer) = tokio::io::split(client);
    let mut replies = Vec::new();
    let send = async {
        // The server may close the connection first.
        let _ = writer.write_all(source.rest()).await;
        let _ = writer.shutdown().await;
    };
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .build()
        .expect("a runtime");
    let (served, (), _) = runtime.block_on(async {
        tokio::join!(
            serve_connection(server, &disk, None),
            send,
            reader.read_to_end(&mut replies)
        )
    });
    match served {
        Ok(()) => check_replies(&replies, seen),
        Err(error) => seen.words(&error.to_string()),
    }
}

/// The replies of a connection that ended in order. Every read returns zeroes, which cannot pass
/// for a magic number.
fn check_replies(replies: &[u8], seen: &mut Seen) {
    let mut rest = &replies[18..];
    while rest.starts_with(b"\0\x03\xe8\x89") {
        rest.advance(8);
        let option = rest.get_u32();
        let kind = rest.get_u32();
        let len = rest.get_u32();
        seen.note((option.min(12), kind));
        rest.advance(len as usize);
    }
    if rest.starts_with(&(SIZE as u64).to_be_bytes()) {
        rest.advance(10);
    }
    while !rest.is_empty() {
        match rest.get_u32() {
            0 => {}
            0x6744_6698 => seen.note((rest.get_u32(), rest.get_u64() == 0)),
            0x668e_33ef => {
                let flags_and_type = rest.get_u32();
                let _cookie = rest.get_u64();
                let len = rest.get_u32();
                seen.note((flags_and_type, len.min(100)));
                rest.advance(len as usize);
            }
            other => panic!("a reply starts with {other:#x}"),
        }
    }
}

fn option(code: u32, data: &[u8]) -> Vec<u8> {
    [
        OPTION,
        &code.to_be_bytes(),
        &(data.len() as u32).to_be_bytes(),
        data,
    ]
    .concat()
}

fn request(flags: u8, command: u8, offset: u64, len: u32) -> Vec<u8> {
    [
        REQUEST,
        &[0, flags, 0, command],
        b"a cookie",
        &offset.to_be_bytes(),
        &len.to_be_bytes(),
    ]
    .concat()
}

/// Each export, with the old and with the current way to end the handshake.
pub fn seeds() -> Vec<Vec<u8>> {
    let contexts = b"\0\0\0\x02db\0\0\0\x02\0\0\0\x0fbase:allocation\0\0\0\x13qemu:dirty-bitmap:a";
    let current = [
        b"\0\0\0\x03".to_vec(),
        option(3, b""),
        option(5, b""),
        option(8, b""),
        option(9, &[0; 8]),
        option(10, contexts),
        option(6, b"\0\0\0\0\0\x02\0\x01\0\x03"),
        option(7, b"\0\0\0\x02db\0\0"),
    ];
    let old = [b"\0\0\0\x01".to_vec(), option(1, b"db")];
    let requests = [
        request(0, 0, 512, 1024),
        request(0, 0, BAD_OFFSET, 512),
        [request(1, 1, 0, 512), vec![7; 512]].concat(),
        request(0, 3, 0, 0),
        request(1, 4, 4096, 4096),
        request(2, 6, 512, 512),
        request(0, 7, 0, 8192),
        request(8, 7, 7168, 1024),
        request(0, 2, 0, 0),
    ];
    let handshakes = [current.concat(), old.concat()];
    let seeds = [0, 3, 6].map(|choice| {
        handshakes
            .clone()
            .map(|start| [vec![choice], start, requests.concat()].concat())
    });
    seeds.concat()
}

pub fn records(input: &[u8]) -> Vec<usize> {
    (0..input.len())
        .filter(|&at| input[at..].starts_with(OPTION) || input[at..].starts_with(REQUEST))
        .collect()
}
