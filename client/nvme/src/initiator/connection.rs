//! The TCP connection of one queue: its handshake, and the task that serves it afterwards.

use std::net::SocketAddr;

use bytes::Bytes;
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, oneshot, watch};

use super::command::{Command, Completion, FABRICS};
use super::queue::{Done, Queue, Terms, Transfer, unless_lost};
use super::{Error, Options, auth, le16, le32};

/// Length of ICReq and ICResp.
const HANDSHAKE_LEN: usize = 128;
/// The smallest MAXH2CDATA that the specification allows.
const MIN_DATA_OUT: usize = 4096;
/// The longest NQN in bytes.
const MAX_NQN: usize = 223;
/// Asks for a new controller in the dynamic controller model.
pub(super) const ANY_CONTROLLER: u16 = 0xffff;
/// The bit ATR in the result of Connect.
const AUTHENTICATION_REQUIRED: u64 = 1 << 17;
/// Maximum calls queued for the task. Further callers wait.
const MAX_QUEUED: usize = 256;

/// The parameters of a Connect command.
pub(super) struct Request {
    /// 0 for the admin queue.
    pub queue_id: u16,
    pub controller_id: u16,
    /// The most commands in flight.
    pub depth: usize,
    /// The most data in a capsule.
    pub in_capsule: usize,
}

/// A queue that runs one command at a time.
pub(super) struct Connection {
    pub stream: TcpStream,
    pub queue: Queue,
}

impl Connection {
    /// Connects a queue and authenticates it. Also returns the controller ID.
    pub async fn open(
        portal: SocketAddr,
        options: &Options,
        request: Request,
    ) -> Result<(Self, u16), Error> {
        let unreachable = |error: std::io::Error| Error::Connect {
            portal,
            cause: error.to_string(),
        };
        let mut stream = TcpStream::connect(portal).await.map_err(unreachable)?;
        stream.set_nodelay(true).map_err(unreachable)?;
        let terms = Terms {
            header_digest: options.header_digest,
            data_digest: options.data_digest,
            max_data_out: handshake(&mut stream, options).await?,
            in_capsule: request.in_capsule,
        };
        let mut connection = Self {
            stream,
            queue: Queue::new(terms, request.depth),
        };
        let mut data = vec![0; 1024];
        data[..16].copy_from_slice(options.host_id.as_bytes());
        data[16..18].copy_from_slice(&request.controller_id.to_le_bytes());
        for (at, nqn) in [(256, &options.subsystem), (512, &options.host_nqn)] {
            if nqn.len() > MAX_NQN {
                return Err(Error::Unsupported("an NQN is longer than 223 bytes"));
            }
            data[at..at + nqn.len()].copy_from_slice(nqn.as_bytes());
        }
        let keep_alive_ms = if request.queue_id == 0 {
            options.keep_alive.as_millis() as u32
        } else {
            0
        };
        // SQSIZE counts from 0, and a full queue has one empty entry.
        let dwords = [
            u32::from(request.queue_id) << 16,
            request.depth as u32,
            keep_alive_ms,
        ];
        let reply = connection
            .execute(Command::new(FABRICS, 0x01, &dwords).output(data))
            .await?;
        if !reply.status.is_success() {
            return Err(Error::Refused(reply.status));
        }
        if reply.result & AUTHENTICATION_REQUIRED != 0 {
            auth::authenticate(&mut connection, options, request.queue_id).await?;
        } else if request.queue_id == 0
            && options
                .chap
                .as_ref()
                .is_some_and(|chap| chap.target.is_some())
        {
            return Err(Error::ControllerNotAuthenticated);
        }
        Ok((connection, reply.result as u16))
    }

    /// Runs a command while no other is in flight.
    pub async fn execute(&mut self, command: Command) -> Result<Completion, Error> {
        self.begin(0, command);
        let mut done = Vec::new();
        while done.is_empty() {
            self.turn(&mut done).await?;
        }
        Ok(self.completion(done[0]))
    }

    fn begin(&mut self, index: usize, mut command: Command) {
        let slot = &mut self.queue.slots[index];
        slot.write = std::mem::take(&mut command.data_out).into();
        slot.read = vec![0; command.data_in as usize];
        let transfer = match (slot.write.len(), slot.read.len()) {
            (0, 0) => Transfer::None,
            (0, len) => Transfer::In(len),
            (len, _) => Transfer::Out(len),
        };
        self.queue.submit(index, &command, transfer);
    }

    fn completion(&mut self, done: Done) -> Completion {
        let slot = &mut self.queue.slots[done.slot];
        slot.write = Vec::new();
        let data = Bytes::from(std::mem::take(&mut slot.read)).slice(..done.received);
        Completion {
            status: done.status,
            result: done.result,
            data,
        }
    }

    /// Waits for the socket, then sends and receives once. Cancelling loses nothing.
    async fn turn(&mut self, done: &mut Vec<Done>) -> Result<(), Error> {
        let Self { stream, queue } = self;
        let interest = if queue.has_output() {
            Interest::READABLE | Interest::WRITABLE
        } else {
            Interest::READABLE
        };
        stream
            .ready(interest)
            .await
            .map_err(|_| Error::ConnectionLost)?;
        // Reading comes first, because a target that has closed the connection may have sent the
        // reason.
        unless_lost(stream.try_io(Interest::READABLE, || queue.receive(&*stream)))?;
        queue.parse(done)?;
        unless_lost(stream.try_io(Interest::WRITABLE, || queue.send(&*stream)))
    }

    /// Hands the queue to a task, which runs until `fate` is sealed or the connection fails.
    pub fn spawn(self, fate: &Fate) -> Handle {
        let (calls, queued) = mpsc::channel(MAX_QUEUED);
        let handle = Handle {
            calls,
            fate: fate.clone(),
        };
        let fate = fate.clone();
        tokio::spawn(async move {
            tokio::select! {
                error = self.serve(queued) => fate.seal(error),
                _ = fate.sealed() => {}
            }
        });
        handle
    }

    async fn serve(mut self, mut calls: mpsc::Receiver<Call>) -> Error {
        let mut waiters: Vec<Option<oneshot::Sender<Completion>>> =
            self.queue.slots.iter().map(|_| None).collect();
        let mut free: Vec<usize> = (0..waiters.len()).rev().collect();
        let mut done = Vec::new();
        loop {
            tokio::select! {
                biased;
                // A fused pair needs two slots.
                call = calls.recv(), if free.len() >= 2 => {
                    let Some(call) = call else { return Error::ConnectionLost };
                    for (command, waiter) in call {
                        let slot = free.pop().expect("two slots were free");
                        waiters[slot] = Some(waiter);
                        self.begin(slot, command);
                    }
                }
                outcome = self.turn(&mut done) => {
                    for one in done.drain(..) {
                        free.push(one.slot);
                        if let Some(waiter) = waiters[one.slot].take() {
                            let _ = waiter.send(self.completion(one));
                        }
                    }
                    if let Err(error) = outcome {
                        return error;
                    }
                }
            }
        }
    }
}

/// Exchanges ICReq and ICResp, and returns MAXH2CDATA.
async fn handshake(stream: &mut TcpStream, options: &Options) -> Result<usize, Error> {
    let digests = u8::from(options.header_digest) | (u8::from(options.data_digest) << 1);
    let mut pdu = [0; HANDSHAKE_LEN];
    pdu[2] = HANDSHAKE_LEN as u8;
    pdu[4] = HANDSHAKE_LEN as u8;
    pdu[11] = digests;
    stream
        .write_all(&pdu)
        .await
        .map_err(|_| Error::ConnectionLost)?;
    stream
        .read_exact(&mut pdu)
        .await
        .map_err(|_| Error::ConnectionLost)?;
    if pdu[0] != 0x01 || le32(&pdu, 4) as usize != HANDSHAKE_LEN || le16(&pdu, 8) != 0 {
        return Err(Error::Protocol("the reply is not an ICResp of version 0"));
    }
    if pdu[10] != 0 {
        return Err(Error::Unsupported("the target requires aligned PDU data"));
    }
    if pdu[11] != digests {
        return Err(Error::Unsupported(
            "the target does not offer the requested digests",
        ));
    }
    match le32(&pdu, 12) as usize {
        max if max >= MIN_DATA_OUT && max.is_multiple_of(4) => Ok(max),
        _ => Err(Error::Protocol("invalid MAXH2CDATA")),
    }
}

/// Why a controller ended, once it has. The first failure of any queue ends all of them.
#[derive(Clone, Debug, Default)]
pub(super) struct Fate(watch::Sender<Option<Error>>);

impl Fate {
    pub fn seal(&self, error: Error) {
        self.0.send_modify(|fate| {
            fate.get_or_insert(error);
        });
    }

    pub fn is_sealed(&self) -> bool {
        self.0.borrow().is_some()
    }

    pub async fn sealed(&self) -> Error {
        let mut fate = self.0.subscribe();
        let sealed = fate.wait_for(Option::is_some).await;
        sealed
            .ok()
            .and_then(|error| error.clone())
            .unwrap_or(Error::ConnectionLost)
    }
}

/// One command, or two that must be adjacent.
type Call = Vec<(Command, oneshot::Sender<Completion>)>;

/// Submits commands to a queue's task.
#[derive(Clone, Debug)]
pub(super) struct Handle {
    calls: mpsc::Sender<Call>,
    fate: Fate,
}

impl Handle {
    /// Runs one command, or a fused pair. There is no timeout.
    pub async fn execute<const N: usize>(
        &self,
        commands: [Command; N],
    ) -> Result<[Completion; N], Error> {
        const { assert!(N <= 2) };
        let (senders, receivers): (Vec<_>, Vec<_>) = (0..N).map(|_| oneshot::channel()).unzip();
        // A task that has ended drops the senders.
        let _ = self
            .calls
            .send(commands.into_iter().zip(senders).collect())
            .await;
        let mut completions = Vec::with_capacity(N);
        for receiver in receivers {
            match receiver.await {
                Ok(completion) => completions.push(completion),
                Err(_) => return Err(self.fate.sealed().await),
            }
        }
        Ok(completions
            .try_into()
            .expect("each command has one completion"))
    }

    /// Runs a command that must succeed and fill its buffer.
    pub async fn checked(&self, command: Command) -> Result<Completion, Error> {
        let expected = command.data_in as usize;
        let [completion] = self.execute([command]).await?;
        let completion = completion.checked()?;
        if completion.data.len() == expected {
            Ok(completion)
        } else {
            Err(Error::Protocol("short read"))
        }
    }
}
