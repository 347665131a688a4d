//! Runs the [`Arbiter`] on the device's thread, between the sessions, the device and raft.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::time::Duration;

use proto::cluster::{NexusId, ScsiOptions, UnitRecord};
use tokio::sync::mpsc;

use super::arbiter::{Arbiter, Input, Output, Request};
use super::unit::{Nexus, Reply};
use crate::block::{BlockDevice, BlockOutcome, CompletionSink};
use crate::clock::now_ms;

/// The completion queue of a nexus.
pub trait Requester {
    /// Receives the outcome of the request submitted with `tag`, or the reply that ends its command. It may be called
    /// from inside any method of [`Path`], so it must only queue the result.
    fn ended(&self, tag: u64, result: Result<BlockOutcome, Reply>);
}

/// Returns the device's completions to the arbiter.
struct Completions(Weak<LogicalUnit>);

impl CompletionSink for Completions {
    fn complete(&self, id: u64, outcome: BlockOutcome) {
        if let Some(unit) = self.0.upgrade() {
            unit.step(Input::Completed { id, outcome });
        }
    }
}

struct Ends {
    requester: Rc<dyn Requester>,
    /// Each nexus has its own, so that the device can share its limits fairly between them.
    sink: Rc<dyn CompletionSink>,
}

/// A device as a SCSI logical unit, shared by all its nexuses.
pub struct LogicalUnit {
    device: Rc<dyn BlockDevice>,
    arbiter: RefCell<Arbiter>,
    nexuses: RefCell<BTreeMap<u64, Ends>>,
    own_sink: Rc<dyn CompletionSink>,
    store: Option<mpsc::UnboundedSender<UnitRecord>>,
    scratch: Cell<Vec<Output>>,
}

impl LogicalUnit {
    /// A logical unit with these options. It sends each new record to `store`, one at a time, and then waits for
    /// [`stored`](Self::stored). Without a `store`, the record lives in memory only.
    pub fn new(
        device: Rc<dyn BlockDevice>,
        options: ScsiOptions,
        store: Option<mpsc::UnboundedSender<UnitRecord>>,
    ) -> Rc<Self> {
        Rc::new_cyclic(|unit| Self {
            device,
            arbiter: RefCell::new(Arbiter::new(options)),
            nexuses: RefCell::default(),
            own_sink: Rc::new(Completions(unit.clone())),
            store,
            scratch: Cell::default(),
        })
    }

    pub fn device(&self) -> &Rc<dyn BlockDevice> {
        &self.device
    }

    /// Connects a new nexus. All its requests must go through the returned path.
    pub fn attach(self: &Rc<Self>, nexus: &mut Nexus, id: NexusId, requester: Rc<dyn Requester>) -> Path {
        let number = self.arbiter.borrow_mut().attach(nexus, id);
        self.nexuses.borrow_mut().insert(number, Ends { requester, sink: Rc::new(Completions(Rc::downgrade(self))) });
        Path { unit: self.clone(), number }
    }

    /// See [`Input::Stored`].
    pub fn stored(self: &Rc<Self>, is_stored: bool) {
        self.step(Input::Stored(is_stored));
    }

    /// Refuses or allows writes from all nexuses.
    pub fn set_read_only(self: &Rc<Self>, read_only: bool) {
        self.step(Input::ReadOnly(read_only));
    }

    /// Sets each target port's portal group tag, and whether it is optimised. A change raises a unit attention.
    pub fn set_port_groups(self: &Rc<Self>, ports: Vec<(u16, bool)>) {
        self.step(Input::Ports(ports));
    }

    fn sink(&self, nexus: u64) -> Rc<dyn CompletionSink> {
        self.nexuses.borrow().get(&nexus).map_or(&self.own_sink, |ends| &ends.sink).clone()
    }

    /// Nothing is borrowed while the outputs are applied, because the device may complete a query inside the call.
    fn step(self: &Rc<Self>, input: Input) {
        let mut outputs = self.scratch.take();
        self.arbiter.borrow_mut().step(now_ms(), input, &mut outputs);
        for output in outputs.drain(..) {
            match output {
                Output::Submit { nexus, id, request } => self.device.submit(&self.sink(nexus), id, request),
                Output::Query { nexus, id, bytes } => self.device.query_allocation(&self.sink(nexus), id, bytes),
                Output::Abort { nexus, id } => self.device.abort(&self.sink(nexus), id),
                Output::Ended { nexus, tag, result } => {
                    if let Some(ends) = self.nexuses.borrow().get(&nexus) {
                        ends.requester.ended(tag, result);
                    }
                }
                Output::Store(record) => match &self.store {
                    // The receiver lives as long as the volume's session.
                    Some(store) => drop(store.send(record)),
                    None => self.stored(true),
                },
                Output::Sleep { id, until } => {
                    let unit = Rc::downgrade(self);
                    tokio::task::spawn_local(async move {
                        tokio::time::sleep(Duration::from_millis(until.saturating_sub(now_ms()))).await;
                        unit.upgrade().inspect(|unit| unit.step(Input::Wake { id }));
                    });
                }
            }
        }
        self.scratch.set(outputs);
    }
}

/// One nexus's access to its logical unit. Dropping it is the loss of the nexus.
pub struct Path {
    unit: Rc<LogicalUnit>,
    number: u64,
}

impl Path {
    /// Submits a request. The [`Requester`] receives exactly one result for it, unless the device is gone.
    pub fn submit(&self, tag: u64, request: Request) {
        self.unit.step(Input::Submit { nexus: self.number, tag, request });
    }

    /// See [`BlockDevice::abort`].
    pub fn abort(&self, tag: u64) {
        self.unit.step(Input::Abort { nexus: self.number, tag });
    }
}

impl Drop for Path {
    fn drop(&mut self) {
        self.unit.nexuses.borrow_mut().remove(&self.number);
        self.unit.step(Input::Detach { nexus: self.number });
    }
}
