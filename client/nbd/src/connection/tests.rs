use std::ops::Range;
use std::sync::atomic::{AtomicU32, Ordering};

use client_block::allocation::Allocation;
use futures::future::BoxFuture;
use tokio::io::DuplexStream;
use tokio::sync::Semaphore;

use super::*;
use crate::{Context, MAX_TRANSFER_BYTES};

const READ: u16 = 0;
const WRITE: u16 = 1;
const DISC: u16 = 2;
const FLUSH: u16 = 3;

/// Completes one request per permit.
struct SlowDisk {
    export: Export,
    started: AtomicU32,
    permits: Semaphore,
}

impl SlowDisk {
    fn new(permits: usize) -> Self {
        let export = Export {
            name: "db".into(),
            size_bytes: 1 << 30,
            is_read_only: false,
            dirty_bitmap: None,
        };
        Self {
            export,
            started: AtomicU32::new(0),
            permits: Semaphore::new(permits),
        }
    }

    /// Lets the connection, which runs in the same task, do all that it can.
    async fn started(&self) -> u32 {
        for _ in 0..1000 {
            tokio::task::yield_now().await;
        }
        self.started.load(Ordering::Relaxed)
    }
}

impl Disk for SlowDisk {
    fn export(&self) -> &Export {
        &self.export
    }

    fn perform(&self, _: BlockRequest) -> BoxFuture<'_, Result<Vec<Bytes>, RequestError>> {
        Box::pin(async {
            self.started.fetch_add(1, Ordering::Relaxed);
            self.permits.acquire().await.unwrap().forget();
            Ok(Vec::new())
        })
    }

    fn map(&self, _: Context, _: Range<u64>) -> BoxFuture<'_, Result<Allocation, RequestError>> {
        unreachable!("no context is selected")
    }
}

fn request(command: u16, offset: u64, len: u32) -> Vec<u8> {
    [
        &b"\x25\x60\x95\x13\0\0"[..],
        &command.to_be_bytes(),
        b"a cookie",
        &offset.to_be_bytes(),
        &len.to_be_bytes(),
    ]
    .concat()
}

/// Returns the client's end, which has sent a handshake and the requests, and the server's.
async fn connect(requests: &[Vec<u8>]) -> (DuplexStream, DuplexStream) {
    let (mut client, server) = tokio::io::duplex(1 << 20);
    client
        .write_all(b"\0\0\0\x03IHAVEOPT\0\0\0\x01\0\0\0\0")
        .await
        .unwrap();
    client.write_all(&requests.concat()).await.unwrap();
    (client, server)
}

/// The error value of each simple reply.
async fn errors(mut client: DuplexStream) -> Vec<u8> {
    let mut received = Vec::new();
    client.read_to_end(&mut received).await.unwrap();
    received[INITIAL_HANDSHAKE.len() + 10..]
        .chunks(16)
        .map(|reply| reply[7])
        .collect()
}

#[tokio::test]
async fn requests_beyond_the_slots_wait_and_are_answered_before_a_disconnect() {
    for (each, concurrent) in [
        (request(FLUSH, 0, 0), SLOTS),
        (request(READ, 0, MAX_TRANSFER_BYTES / 2), 2),
    ] {
        let disk = SlowDisk::new(0);
        let (client, server) = connect(&[each.repeat(200), request(DISC, 0, 0)]).await;
        let (served, errors) = tokio::join!(serve_connection(server, &disk, None), async {
            assert_eq!(disk.started().await, concurrent);
            disk.permits.add_permits(200);
            errors(client).await
        });
        served.unwrap();
        assert_eq!(errors, [0; 200]);
    }
}

#[tokio::test]
async fn the_data_of_a_refused_write_is_not_taken_for_a_request() {
    let disk = SlowDisk::new(9);
    let (client, server) = connect(&[
        request(WRITE, 1, 28),
        request(FLUSH, 0, 0),
        request(DISC, 0, 0),
    ])
    .await;
    serve_connection(server, &disk, None).await.unwrap();
    assert_eq!((errors(client).await, disk.started().await), (vec![22], 0));
}

#[tokio::test]
async fn truncated_oversized_and_invalid_writes_close_the_connection_and_change_nothing() {
    for (sent, expected) in [
        (
            [request(WRITE, 0, 1024), vec![7; 512]],
            "unexpected end of file",
        ),
        (
            [request(WRITE, 0, MAX_TRANSFER_BYTES + 512), vec![7; 512]],
            "exceeds the limit",
        ),
        ([vec![0], request(WRITE, 0, 512)], "bad magic"),
    ] {
        let disk = SlowDisk::new(9);
        let (mut client, server) = connect(&sent).await;
        client.shutdown().await.unwrap();
        let error = serve_connection(server, &disk, None)
            .await
            .unwrap_err()
            .to_string();
        assert!(
            error.contains(expected) && disk.started().await == 0,
            "{error}"
        );
    }
}

/// Reads return the data of the last write, in two pieces.
struct EchoDisk {
    export: Export,
    data: std::sync::Mutex<Bytes>,
}

impl Disk for EchoDisk {
    fn export(&self) -> &Export {
        &self.export
    }

    fn perform(&self, request: BlockRequest) -> BoxFuture<'_, Result<Vec<Bytes>, RequestError>> {
        let mut last = self.data.lock().unwrap();
        let pieces = if let BlockRequest::Write { data, .. } = request {
            *last = data;
            Vec::new()
        } else {
            vec![last.slice(..100), last.slice(100..)]
        };
        Box::pin(std::future::ready(Ok(pieces)))
    }

    fn map(&self, _: Context, _: Range<u64>) -> BoxFuture<'_, Result<Allocation, RequestError>> {
        unreachable!("no context is selected")
    }
}

#[tokio::test]
async fn data_survives_partial_reads_and_writes_of_the_socket() {
    for (socket_bytes, len) in [(23, 512_u32), (1 << 20, 4096), (5000, 256 << 10)] {
        let disk = EchoDisk {
            export: SlowDisk::new(0).export,
            data: std::sync::Mutex::default(),
        };
        let data: Vec<u8> = (0..len).map(|at| (at % 251) as u8).collect();
        let (mut client, server) = tokio::io::duplex(socket_bytes);
        let (served, ()) = tokio::join!(serve_connection(server, &disk, None), async {
            client
                .write_all(b"\0\0\0\x03IHAVEOPT\0\0\0\x01\0\0\0\0")
                .await
                .unwrap();
            client
                .read_exact(&mut [0; INITIAL_HANDSHAKE.len() + 10])
                .await
                .unwrap();
            client
                .write_all(&[request(WRITE, 0, len), data.clone()].concat())
                .await
                .unwrap();
            let mut head = [0_u8; 16];
            client.read_exact(&mut head).await.unwrap();
            assert_eq!(&head[4..], b"\0\0\0\0a cookie");
            client
                .write_all(&[request(READ, 0, len), request(DISC, 0, 0)].concat())
                .await
                .unwrap();
            let mut received = Vec::new();
            client.read_to_end(&mut received).await.unwrap();
            assert!(
                received == [&head[..], &data[..]].concat(),
                "{len} bytes through a socket of {socket_bytes}"
            );
        });
        served.unwrap();
    }
}

#[tokio::test]
async fn late_write_closes_its_connection_and_leaves_the_newer_data() {
    async fn write(client: &mut DuplexStream, fill: u8) -> std::io::Result<usize> {
        client
            .write_all(&[request(WRITE, 0, 512), vec![fill; 512]].concat())
            .await?;
        client.read_exact(&mut [0; 16]).await
    }
    let disk = EchoDisk {
        export: SlowDisk::new(0).export,
        data: Mutex::default(),
    };
    let repeats = Mutex::default();
    let (mut old, old_server) = connect(&[]).await;
    let (mut new, new_server) = connect(&[]).await;
    let serve = |server: DuplexStream| serve_among(Box::new(server), &disk, None, Some(&repeats));
    let (old_end, _, ()) = tokio::join!(biased; serve(old_server), serve(new_server), async move {
        for client in [&mut old, &mut new] {
            client.read_exact(&mut [0; INITIAL_HANDSHAKE.len() + 10]).await.unwrap();
        }
        write(&mut new, 1).await.unwrap();
        write(&mut old, 2).await.expect("both connections may write the same block");
        write(&mut new, 3).await.unwrap();
        write(&mut old, 1).await.expect_err("the connection is closed");
    });
    assert!(
        matches!(old_end, Err(ConnectionError::LateWrite)),
        "{old_end:?}"
    );
    assert_eq!(*disk.data.lock().unwrap(), vec![3; 512]);
}
