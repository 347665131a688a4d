//! An association with one controller: the enable sequence, keep-alives, notices and I/O commands.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};

use super::command::{ALL_NAMESPACES, Command, Completion, PropertySize};
use super::connection::{ANY_CONTROLLER, Connection, Fate, Handle, Request};
use super::identify::{self, Ana, Found, Identity, Namespace};
use super::queue::{ADMIN_IN_CAPSULE, MAX_SLOTS};
use super::{DISCOVERY_NQN, Error, Options};

/// Offsets of the properties CAP, CC and CSTS.
const CAPABILITIES: u32 = 0x00;
const CONFIGURATION: u32 = 0x14;
const CONTROLLER_STATUS: u32 = 0x1c;
/// CC with 64-byte commands, 16-byte completions and EN.
const ENABLED: u32 = (6 << 16) | (4 << 20) | 1;
/// A normal shutdown, in CC.
const SHUT_DOWN: u32 = 1 << 14;
/// How often CSTS is read while the controller changes its state.
const STATUS_POLL: Duration = Duration::from_millis(5);
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);
const ADMIN_DEPTH: usize = 31;
/// Commands in flight per I/O queue. Further commands wait.
const IO_DEPTH: usize = 127;
const NUMBER_OF_QUEUES: u8 = 0x07;
const EVENT_CONFIGURATION: u8 = 0x0b;
/// Namespace attribute notices and ANA change notices.
const NOTICES: u32 = (1 << 8) | (1 << 11);
const CHANGED_NAMESPACES_LOG: u8 = 0x04;
const EFFECTS_LOG: u8 = 0x05;
const ANA_LOG: u8 = 0x0c;
/// The delay before the ANA log is read after a path error, which keeps the retries from spinning.
const ANA_DELAY: Duration = Duration::from_millis(10);
/// The most blocks in one command.
const MAX_BLOCKS: u32 = 1 << 16;

/// A connected controller. Clones share it; it is closed without a shutdown when the last is
/// dropped.
///
/// A command is never repeated. After an error other than [`Error::Status`], it may or may not have
/// taken effect.
#[derive(Clone, Debug)]
pub struct Controller(Arc<Association>);

#[derive(Debug)]
struct Association {
    admin: Arc<Admin>,
    queues: Vec<Handle>,
    next_queue: AtomicUsize,
    /// Ends the tasks.
    _guard: Guard,
}

#[derive(Debug)]
struct Guard(Fate);

impl Drop for Guard {
    fn drop(&mut self) {
        self.0.seal(Error::ConnectionLost);
    }
}

/// The admin queue, and what the initiator has learned through it.
#[derive(Debug)]
struct Admin {
    portal: SocketAddr,
    options: Options,
    queue: Handle,
    fate: Fate,
    identity: Identity,
    /// The most commands in flight that an I/O queue allows.
    max_depth: usize,
    namespace: watch::Sender<Namespace>,
    path_error: Notify,
    is_shutting_down: Arc<AtomicBool>,
}

impl Controller {
    /// Connects the admin queue and the I/O queues, of which the controller may grant fewer than
    /// requested.
    ///
    /// # Errors
    /// No connection, a refusal, a failed authentication or a timeout.
    pub async fn connect(portal: SocketAddr, options: &Options) -> Result<Self, Error> {
        let connect = async {
            let (mut association, granted) = Association::open(portal, options).await?;
            for queue_id in 1..=granted {
                let IoQueue { connection, .. } =
                    association.admin.open_queue(queue_id, IO_DEPTH).await?;
                association
                    .queues
                    .push(connection.spawn(&association.admin.fate));
            }
            Ok(Self(Arc::new(association)))
        };
        timeout(options.connect_timeout, connect)
            .await
            .unwrap_or(Err(Error::Timeout))
    }

    /// Like [`Self::connect`], but the caller drives the I/O queues.
    pub(super) async fn with_queues(
        portal: SocketAddr,
        options: &Options,
        depth: usize,
    ) -> Result<(Self, Vec<IoQueue>), Error> {
        let connect = async {
            let (association, granted) = Association::open(portal, options).await?;
            let mut queues = Vec::new();
            for queue_id in 1..=granted {
                queues.push(association.admin.open_queue(queue_id, depth).await?);
            }
            if let Some(IoQueue { connection, .. }) = queues.first_mut() {
                association.admin.scan(connection).await?;
            }
            Ok((Self(Arc::new(association)), queues))
        };
        timeout(options.connect_timeout, connect)
            .await
            .unwrap_or(Err(Error::Timeout))
    }

    /// The controller's address.
    pub fn portal(&self) -> SocketAddr {
        self.0.admin.portal
    }

    /// The controller's Identify data.
    pub fn identity(&self) -> &Identity {
        &self.0.admin.identity
    }

    /// The number of connected I/O queues.
    pub fn io_queues(&self) -> usize {
        self.0.queues.len()
    }

    /// The namespace. It is read again only after a notice or a path error.
    pub fn namespace(&self) -> Namespace {
        *self.0.admin.namespace.borrow()
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<Namespace> {
        self.0.admin.namespace.subscribe()
    }

    /// Waits until the namespace satisfies `holds`. There is no timeout.
    ///
    /// # Errors
    /// The controller has ended.
    pub async fn wait_for(
        &self,
        mut holds: impl FnMut(&Namespace) -> bool,
    ) -> Result<Namespace, Error> {
        let mut namespace = self.subscribe();
        let held = async {
            namespace
                .wait_for(&mut holds)
                .await
                .map(|namespace| *namespace)
        };
        tokio::select! {
            biased;
            error = self.closed() => Err(error),
            held = held => held.map_err(|_| Error::ConnectionLost),
        }
    }

    /// Whether the controller has ended.
    pub fn is_closed(&self) -> bool {
        self.0.admin.fate.is_sealed()
    }

    /// Waits until the controller has ended, and returns the reason.
    pub async fn closed(&self) -> Error {
        self.0.admin.fate.sealed().await
    }

    /// Shuts the controller down, and closes its connections either way.
    ///
    /// # Errors
    /// The controller had ended, or did not confirm the shutdown.
    pub async fn shut_down(&self) -> Result<(), Error> {
        let admin = &self.0.admin;
        admin.is_shutting_down.store(true, Ordering::Relaxed);
        let shutdown = configure(&admin.queue, ENABLED | SHUT_DOWN, |status| {
            (status >> 2) & 3 == 2
        });
        let outcome = timeout(SHUTDOWN_TIMEOUT, shutdown)
            .await
            .unwrap_or(Err(Error::Timeout));
        admin.fate.seal(Error::ConnectionLost);
        outcome
    }

    /// Runs a command on the admin queue, whatever its status. There is no timeout.
    ///
    /// # Errors
    /// The controller has ended.
    pub async fn admin(&self, command: Command) -> Result<Completion, Error> {
        let [completion] = self.0.admin.queue.execute([command]).await?;
        Ok(completion)
    }

    /// Reads the log of a discovery controller.
    ///
    /// # Errors
    /// The controller has ended, or refuses the command.
    pub async fn discovery_log(&self) -> Result<Vec<Found>, Error> {
        self.0
            .admin
            .bounded(identify::discovery_log(&self.0.admin.queue))
            .await
    }

    /// Runs a command on the next I/O queue in turn, whatever its status.
    ///
    /// # Errors
    /// The controller has ended.
    pub async fn execute(&self, command: Command) -> Result<Completion, Error> {
        let [completion] = self.submit([command]).await?;
        Ok(completion)
    }

    async fn submit<const N: usize>(
        &self,
        commands: [Command; N],
    ) -> Result<[Completion; N], Error> {
        let Association {
            admin,
            queues,
            next_queue,
            ..
        } = &*self.0;
        let turn = next_queue
            .fetch_add(1, Ordering::Relaxed)
            .checked_rem(queues.len());
        let queue = &queues[turn.ok_or(Error::Unsupported("the controller has no I/O queue"))?];
        let completions = admin.bounded(queue.execute(commands)).await?;
        if completions
            .iter()
            .any(|completion| completion.status.is_path_related())
        {
            admin
                .namespace
                .send_modify(|namespace| namespace.ana = namespace.ana.max(Ana::Change));
            admin.path_error.notify_one();
        }
        Ok(completions)
    }

    async fn checked(&self, command: Command) -> Result<Bytes, Error> {
        let expected = command.data_in as usize;
        let data = self.execute(command).await?.checked()?.data;
        if data.len() == expected {
            Ok(data)
        } else {
            Err(Error::Protocol("short read"))
        }
    }

    fn nsid(&self) -> u32 {
        self.0.admin.options.nsid
    }

    fn geometry(&self) -> Geometry {
        let block_len = self.namespace().block_len.max(1);
        Geometry {
            block_len,
            max_blocks: (self.identity().max_transfer as u32 / block_len).clamp(1, MAX_BLOCKS),
        }
    }

    /// Reads logical blocks, with several commands if the controller's transfer limit requires it.
    ///
    /// # Errors
    /// The controller has ended, or a command failed. The same holds for the methods below.
    pub async fn read(&self, lba: u64, blocks: u32) -> Result<Bytes, Error> {
        let Geometry {
            block_len,
            max_blocks,
        } = self.geometry();
        let mut all = BytesMut::new();
        for (first, count) in pieces(blocks, max_blocks) {
            let command =
                Command::read(self.nsid(), lba + u64::from(first), count).input(count * block_len);
            let data = self.checked(command).await?;
            if count == blocks {
                return Ok(data);
            }
            all.extend_from_slice(&data);
        }
        Ok(all.freeze())
    }

    /// Writes whole logical blocks.
    pub async fn write(&self, lba: u64, mut data: Bytes, fua: bool) -> Result<(), Error> {
        let Geometry {
            block_len,
            max_blocks,
        } = self.geometry();
        for (first, count) in pieces(data.len() as u32 / block_len, max_blocks) {
            let command = Command::write(self.nsid(), lba + u64::from(first), count, fua);
            self.checked(command.output(data.split_to((count * block_len) as usize)))
                .await?;
        }
        Ok(())
    }

    /// Flushes the namespace.
    pub async fn flush(&self) -> Result<(), Error> {
        self.checked(Command::flush(self.nsid())).await.map(drop)
    }

    /// Deallocates one range.
    pub async fn deallocate(&self, lba: u64, blocks: u32) -> Result<(), Error> {
        self.checked(Command::deallocate(self.nsid(), &[(lba, blocks)]))
            .await
            .map(drop)
    }

    /// Writes zeroes; `deallocate` allows the space to be freed.
    pub async fn write_zeroes(&self, lba: u64, blocks: u32, deallocate: bool) -> Result<(), Error> {
        for (first, count) in pieces(blocks, MAX_BLOCKS) {
            self.checked(Command::write_zeroes(
                self.nsid(),
                lba + u64::from(first),
                count,
                deallocate,
            ))
            .await?;
        }
        Ok(())
    }

    /// Runs a fused Compare and Write, and returns both completions, whatever their statuses.
    pub async fn compare_and_write(
        &self,
        lba: u64,
        expected: Bytes,
        data: Bytes,
    ) -> Result<[Completion; 2], Error> {
        let blocks = data.len() as u32 / self.geometry().block_len;
        let compare = Command {
            fuse: 1,
            ..Command::compare(self.nsid(), lba, blocks).output(expected)
        };
        let write = Command {
            fuse: 2,
            ..Command::write(self.nsid(), lba, blocks, false).output(data)
        };
        self.submit([compare, write]).await
    }
}

/// How a transfer is divided into commands.
struct Geometry {
    block_len: u32,
    /// The most blocks that one command may transfer.
    max_blocks: u32,
}

/// A connected I/O queue.
pub(super) struct IoQueue {
    pub(super) connection: Connection,
    /// The depth that the controller allows, which may be less than the requested one.
    pub(super) depth: usize,
}

/// Splits `blocks` into pieces, each a first block and a count of at most `limit`.
fn pieces(blocks: u32, limit: u32) -> impl Iterator<Item = (u32, u32)> {
    (0..blocks)
        .step_by(limit as usize)
        .map(move |first| (first, limit.min(blocks - first)))
}

/// Writes CC, and waits until CSTS satisfies `holds`. The caller bounds the wait.
async fn configure(admin: &Handle, value: u32, holds: impl Fn(u64) -> bool) -> Result<(), Error> {
    admin
        .checked(Command::set_property(CONFIGURATION, value))
        .await?;
    while !holds(
        admin
            .checked(Command::get_property(
                CONTROLLER_STATUS,
                PropertySize::FourBytes,
            ))
            .await?
            .result,
    ) {
        sleep(STATUS_POLL).await;
    }
    Ok(())
}

impl Association {
    /// Enables a new controller, and returns it with the number of I/O queues that may be
    /// connected.
    async fn open(portal: SocketAddr, options: &Options) -> Result<(Self, u16), Error> {
        let request = Request {
            queue_id: 0,
            controller_id: ANY_CONTROLLER,
            depth: ADMIN_DEPTH,
            in_capsule: ADMIN_IN_CAPSULE,
        };
        let (connection, controller_id) = Connection::open(portal, options, request).await?;
        let guard = Guard(Fate::default());
        let queue = connection.spawn(&guard.0);
        let capabilities = queue
            .checked(Command::get_property(
                CAPABILITIES,
                PropertySize::EightBytes,
            ))
            .await?
            .result;
        configure(&queue, ENABLED, |status| status & 1 != 0).await?;
        let identity = Identity::read(&queue, 12 + ((capabilities >> 48) & 0x0f) as u32).await?;
        if identity.controller_id != controller_id {
            return Err(Error::Protocol(
                "Identify and Connect report different controller IDs",
            ));
        }
        let max_commands = if identity.max_commands == 0 {
            u16::MAX
        } else {
            identity.max_commands
        };
        let admin = Arc::new(Admin {
            portal,
            options: options.clone(),
            queue,
            fate: guard.0.clone(),
            identity,
            max_depth: usize::from(max_commands.min(capabilities as u16)).min(MAX_SLOTS),
            namespace: watch::Sender::default(),
            path_error: Notify::new(),
            is_shutting_down: Arc::default(),
        });
        if !options.keep_alive.is_zero() {
            admin.run(admin.clone().keep_alive());
        }
        let mut granted = 0;
        if options.subsystem != DISCOVERY_NQN {
            granted = admin.request_queues().await?;
            let notices = admin.identity.events & NOTICES;
            if notices != 0 {
                admin
                    .queue
                    .checked(Command::set_feature(EVENT_CONFIGURATION, notices))
                    .await?;
            }
            admin.refresh().await.map_err(|error| match error {
                Error::Status(status) if status.is_try_again() => Error::Refused(status),
                error => error,
            })?;
            admin.run(admin.clone().follow_notices());
        }
        Ok((
            Self {
                admin,
                queues: Vec::new(),
                next_queue: AtomicUsize::new(0),
                _guard: guard,
            },
            granted,
        ))
    }
}

impl Admin {
    /// Runs a task for as long as the controller lasts. The task's failure ends the controller,
    /// except during a shutdown, when the target refuses most commands.
    fn run(&self, task: impl Future<Output = Result<(), Error>> + Send + 'static) {
        let fate = self.fate.clone();
        let is_shutting_down = self.is_shutting_down.clone();
        tokio::spawn(async move {
            tokio::select! {
                Err(error) = task => {
                    if !is_shutting_down.load(Ordering::Relaxed) {
                        fate.seal(error);
                    }
                }
                _ = fate.sealed() => {}
            }
        });
    }

    /// Ends the controller if a command takes too long, as Linux does.
    async fn bounded<T>(
        &self,
        command: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        timeout(self.options.command_timeout, command)
            .await
            .unwrap_or_else(|_| {
                self.fate.seal(Error::Timeout);
                Err(Error::Timeout)
            })
    }

    async fn request_queues(&self) -> Result<u16, Error> {
        let Some(last) = self.options.io_queues.checked_sub(1) else {
            return Ok(0);
        };
        let command = Command::set_feature(NUMBER_OF_QUEUES, u32::from(last) * 0x1_0001);
        let granted = self.queue.checked(command).await?.result;
        Ok(last.min(granted as u16).min((granted >> 16) as u16) + 1)
    }

    /// Connects an I/O queue.
    async fn open_queue(&self, queue_id: u16, depth: usize) -> Result<IoQueue, Error> {
        if self.max_depth < 2 {
            return Err(Error::Unsupported("the controller's queues are too short"));
        }
        let depth = depth.clamp(2, self.max_depth);
        let in_capsule = if self.options.in_capsule {
            self.identity.in_capsule
        } else {
            0
        };
        let request = Request {
            queue_id,
            controller_id: self.identity.controller_id,
            depth,
            in_capsule,
        };
        let (connection, _) = Connection::open(self.portal, &self.options, request).await?;
        Ok(IoQueue { connection, depth })
    }

    /// Sends the commands of Linux's first scan. They tell a gateway that this host has no
    /// unflushed writes (R9).
    async fn scan(&self, io: &mut Connection) -> Result<(), Error> {
        // The log is optional.
        self.queue
            .execute([Command::log_page(EFFECTS_LOG, 0, 4096)])
            .await?;
        let block_len = self.namespace.borrow().block_len;
        io.execute(Command::read(self.options.nsid, 0, 1).input(block_len))
            .await?
            .checked()
            .map(drop)
    }

    async fn keep_alive(self: Arc<Self>) -> Result<(), Error> {
        loop {
            sleep(self.options.keep_alive / 2).await;
            let answered = timeout(
                self.options.keep_alive,
                self.queue.checked(Command::keep_alive()),
            )
            .await;
            answered.map_err(|_| Error::Timeout)??;
        }
    }

    /// Reads the namespace and its path's state.
    async fn refresh(&self) -> Result<(), Error> {
        let mut namespace = Namespace::read(&self.queue, self.options.nsid).await?;
        namespace.ana = namespace.read_ana(&self.queue, &self.identity).await?;
        self.namespace.send_replace(namespace);
        Ok(())
    }

    /// Reads only the path's state, as Linux does. A new size needs its own notice.
    async fn refresh_ana(&self) -> Result<(), Error> {
        let namespace = *self.namespace.borrow();
        let ana = namespace.read_ana(&self.queue, &self.identity).await?;
        self.namespace.send_modify(|namespace| namespace.ana = ana);
        Ok(())
    }

    /// Keeps one Asynchronous Event Request outstanding, and reads the logs that notices and path
    /// errors call for.
    async fn follow_notices(self: Arc<Self>) -> Result<(), Error> {
        loop {
            let mut request = std::pin::pin!(self.queue.checked(Command::event_request()));
            let event = loop {
                tokio::select! {
                    event = &mut request => break event?.result,
                    () = self.path_error.notified() => {
                        sleep(ANA_DELAY).await;
                        self.bounded(self.refresh_ana()).await?;
                    }
                }
            };
            match (event >> 16) as u8 {
                CHANGED_NAMESPACES_LOG => {
                    let log = Command::log_page(CHANGED_NAMESPACES_LOG, ALL_NAMESPACES, 4096);
                    self.bounded(self.queue.checked(log)).await?;
                    match self.bounded(self.refresh()).await {
                        // Another notice follows once the namespace is ready.
                        Err(Error::Status(status)) if status.is_try_again() => {}
                        refreshed => refreshed?,
                    }
                }
                ANA_LOG => self.bounded(self.refresh_ana()).await?,
                _ => {}
            }
        }
    }
}
