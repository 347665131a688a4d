//! Runs the [`Arbiter`] on the device's thread, between the sessions, the device and raft.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};

use proto_cluster::cluster::{ScsiOptions, UnitRecord};
use tokio::sync::{Notify, mpsc, watch};

use crate::arbiter::{Arbiter, Input, Output, Request, Submitter};
use crate::block::{BlockDevice, BlockOutcome, BlockRequest, CompletionSink, DeviceState};
use crate::losses::{Histories, LossHistory};
use crate::{Host, HostSession, Refusal};

/// The completion queue of a session. Its methods may be called from inside any method of [`Path`]
/// or [`Export`], so they must only queue their work.
pub trait Requester {
    /// Receives the outcome of the request submitted with `tag`, or the refusal that ends its
    /// command.
    fn ended(&self, tag: u64, result: Result<BlockOutcome, Refusal>);
    /// [`HostSession::take_notices`] has a notice. A protocol that reports notices with the next
    /// command ignores this.
    fn notified(&self) {}
}

/// Returns the device's completions to the arbiter.
struct Completions(Weak<Export>);

impl CompletionSink for Completions {
    fn complete(&self, id: u64, outcome: BlockOutcome) {
        let Some(export) = self.0.upgrade() else {
            return;
        };
        let ended = export.arbiter.borrow_mut().try_complete(id, &outcome);
        match ended {
            Some(Submitter { session, tag }) => export.ended(session, tag, Ok(outcome)),
            None => export.step(Input::Completed { id, outcome }),
        }
    }
}

struct Queues {
    requester: Rc<dyn Requester>,
    /// Each session has its own, so that the device can share its limits fairly between them.
    sink: Rc<dyn CompletionSink>,
}

/// An open volume, shared by the sessions of all front ends.
pub struct Export {
    device: Rc<dyn BlockDevice>,
    arbiter: RefCell<Arbiter>,
    sessions: RefCell<BTreeMap<u64, Queues>>,
    histories: Histories,
    own_sink: Rc<dyn CompletionSink>,
    store: Option<mpsc::UnboundedSender<UnitRecord>>,
    stored: Notify,
    block_bytes: u32,
    is_leased: OnceCell<Box<dyn Fn() -> bool>>,
    scratch: Cell<Vec<Output>>,
}

impl Export {
    /// An export with these options. It sends each new record to `store`, one at a time, and then
    /// waits for [`stored`](Self::stored). Without a `store`, the record lives in memory only.
    pub fn new(
        device: Rc<dyn BlockDevice>,
        options: ScsiOptions,
        store: Option<mpsc::UnboundedSender<UnitRecord>>,
    ) -> Rc<Self> {
        Rc::new_cyclic(|export| Self {
            device,
            block_bytes: options.block_bytes(),
            arbiter: RefCell::new(Arbiter::new(options)),
            sessions: RefCell::default(),
            histories: Histories::default(),
            own_sink: Rc::new(Completions(export.clone())),
            store,
            stored: Notify::new(),
            is_leased: OnceCell::new(),
            scratch: Cell::default(),
        })
    }

    /// Gives the export its test of the volume session's lease. Without one, the lease never
    /// expires.
    pub fn follow_lease(&self, is_leased: Box<dyn Fn() -> bool>) {
        self.is_leased.get_or_init(|| is_leased);
    }

    /// The device, for its size and state. Requests must go through a [`Path`].
    pub fn device(&self) -> &Rc<dyn BlockDevice> {
        &self.device
    }

    /// Subscribes to the device's state. Once the device is gone, no session may send another
    /// response (R1).
    pub fn watch(&self) -> watch::Receiver<DeviceState> {
        self.device.watch()
    }

    /// Starts a session. All its requests must go through the returned path.
    pub fn connect(
        self: &Rc<Self>,
        host: Host,
        requester: Rc<dyn Requester>,
    ) -> (HostSession, Path) {
        let session = self.arbiter.borrow_mut().connect(host);
        let number = session.number();
        let sink: Rc<dyn CompletionSink> = Rc::new(Completions(Rc::downgrade(self)));
        self.sessions.borrow_mut().insert(
            number,
            Queues {
                requester,
                sink: sink.clone(),
            },
        );
        (
            session,
            Path {
                export: self.clone(),
                number,
                sink,
            },
        )
    }

    /// The loss history that all of a host's sessions share.
    pub fn history_of(&self, host: &Host) -> Rc<LossHistory> {
        self.histories.of(host)
    }

    /// See [`Input::Stored`].
    pub fn stored(&self, is_stored: bool) {
        self.step(Input::Stored(is_stored));
        self.stored.notify_waiters();
    }

    /// See [`Input::AdvanceRecord`]. It never returns if the volume has a newer owner.
    pub async fn advance_record(&self) {
        self.step(Input::AdvanceRecord);
        while self.arbiter.borrow().is_advancing() {
            self.stored.notified().await;
        }
    }

    /// See [`Arbiter::record_stamp`].
    pub fn record_stamp(&self) -> u64 {
        self.arbiter.borrow().record_stamp()
    }

    pub fn block_bytes(&self) -> u32 {
        self.block_bytes
    }

    /// Refuses or allows writes from all sessions.
    pub fn set_read_only(&self, read_only: bool) {
        self.step(Input::ReadOnly(read_only));
    }

    /// Sets each port's tag, and whether it is optimised. A change raises a notice.
    pub fn set_ports(&self, ports: Vec<(u16, bool)>) {
        self.step(Input::Ports(ports));
    }

    fn sink(&self, session: u64) -> Rc<dyn CompletionSink> {
        self.sessions
            .borrow()
            .get(&session)
            .map_or(&self.own_sink, |queues| &queues.sink)
            .clone()
    }

    #[inline]
    fn ended(&self, session: u64, tag: u64, result: Result<BlockOutcome, Refusal>) {
        if let Some(queues) = self.sessions.borrow().get(&session) {
            queues.requester.ended(tag, result);
        }
    }

    /// Nothing is borrowed while the device is called, because it may complete a query inside the
    /// call.
    fn step(&self, input: Input) {
        let mut outputs = self.scratch.take();
        self.arbiter.borrow_mut().step(input, &mut outputs);
        for output in outputs.drain(..) {
            match output {
                Output::Submit {
                    session,
                    id,
                    request: BlockRequest::Flush,
                } if self.arbiter.borrow_mut().is_confirming(id) => {
                    self.device.confirm(&self.sink(session), id);
                }
                Output::Submit {
                    session,
                    id,
                    request,
                } => self.device.submit(&self.sink(session), id, request),
                Output::Query { session, id, bytes } => {
                    self.device.query_allocation(&self.sink(session), id, bytes)
                }
                Output::Abort { session, id } => self.device.abort(&self.sink(session), id),
                Output::Ended {
                    session,
                    tag,
                    result,
                } => self.ended(session, tag, result),
                Output::Notify { session } => {
                    if let Some(queues) = self.sessions.borrow().get(&session) {
                        queues.requester.notified();
                    }
                }
                Output::Store(record) => match &self.store {
                    // The receiver lives as long as the volume's session.
                    Some(store) => drop(store.send(record)),
                    None => self.stored(true),
                },
            }
        }
        self.scratch.set(outputs);
    }
}

/// One session's access to its volume. Dropping it ends the session. A panic that drops it also ends
/// the volume's session, because the arbiter and the reservations may be half changed.
pub struct Path {
    export: Rc<Export>,
    number: u64,
    sink: Rc<dyn CompletionSink>,
}

impl Path {
    /// Submits a request. The requester receives exactly one result for it, unless the device is
    /// gone.
    #[inline]
    pub fn submit(&self, tag: u64, request: Request) {
        match request {
            Request::Block(request) => self.submit_block(tag, request),
            request => self.export.step(Input::Submit {
                session: self.number,
                tag,
                request,
            }),
        }
    }

    fn submit_block(&self, tag: u64, request: BlockRequest) {
        let id = self
            .export
            .arbiter
            .borrow_mut()
            .try_submit(self.number, tag, &request);
        match id {
            Some(id) => self.export.device.submit(&self.sink, id, request),
            None => self.export.step(Input::Submit {
                session: self.number,
                tag,
                request: Request::Block(request),
            }),
        }
    }

    /// Whether the volume session's lease is valid. Without it, the size and the shared state may
    /// be out of date (R3).
    pub fn is_leased(&self) -> bool {
        self.export
            .is_leased
            .get()
            .is_none_or(|is_leased| is_leased())
    }

    /// See [`BlockDevice::abort`].
    pub fn abort(&self, tag: u64) {
        self.export.step(Input::Abort {
            session: self.number,
            tag,
        });
    }
}

impl Drop for Path {
    fn drop(&mut self) {
        self.export.sessions.borrow_mut().remove(&self.number);
        if std::thread::panicking() {
            self.export.device.on_requester_panic();
            if self.export.watch().borrow().gone {
                return;
            }
        }
        self.export.step(Input::Disconnect {
            session: self.number,
        });
    }
}
