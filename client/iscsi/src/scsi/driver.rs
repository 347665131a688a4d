//! An export as a SCSI logical unit.

use std::rc::Rc;

pub use client_export::Path;
use client_export::{Export, Host, Refusal};
use proto_cluster::cluster::{NexusId, ScsiOptions, UnitRecord};
use tokio::sync::mpsc;

use super::unit::{Nexus, Reply};
use crate::block::{BlockDevice, BlockOutcome};

/// The completion queue of a nexus.
pub trait Requester {
    /// Receives the outcome of the request submitted with `tag`, or the reply that ends its
    /// command. It may be called from inside any method of [`Path`], so it must only queue the
    /// result.
    fn ended(&self, tag: u64, result: Result<BlockOutcome, Reply>);
}

/// Passes refusals on as replies.
struct Translating(Rc<dyn Requester>);

impl client_export::Requester for Translating {
    fn ended(&self, tag: u64, result: Result<BlockOutcome, Refusal>) {
        self.0.ended(tag, result.map_err(Reply::from));
    }
}

/// A device as a SCSI logical unit, shared by all its nexuses.
pub struct LogicalUnit(pub(crate) Rc<Export>);

impl LogicalUnit {
    /// A logical unit with these options. It sends each new record to `store`, one at a time, and
    /// then waits for [`stored`](Self::stored). Without a `store`, the record lives in memory only.
    pub fn new(
        device: Rc<dyn BlockDevice>,
        options: ScsiOptions,
        store: Option<mpsc::UnboundedSender<UnitRecord>>,
    ) -> Rc<Self> {
        Self::of_export(Export::new(device, options, store))
    }

    /// The logical unit of an export that other front ends may serve too.
    #[doc(hidden)]
    pub fn of_export(export: Rc<Export>) -> Rc<Self> {
        Rc::new(Self(export))
    }

    pub fn device(&self) -> &Rc<dyn BlockDevice> {
        self.0.device()
    }

    /// Connects a new nexus. All its requests must go through the returned path.
    pub fn attach(
        self: &Rc<Self>,
        nexus: &mut Nexus,
        id: NexusId,
        requester: Rc<dyn Requester>,
    ) -> Path {
        let (session, path) = self
            .0
            .connect(Host::Iscsi(id), Rc::new(Translating(requester)));
        nexus.connect(session);
        path
    }

    /// See [`Input::Stored`](super::arbiter::Input::Stored).
    pub fn stored(self: &Rc<Self>, is_stored: bool) {
        self.0.stored(is_stored);
    }

    /// Refuses or allows writes from all nexuses.
    pub fn set_read_only(self: &Rc<Self>, read_only: bool) {
        self.0.set_read_only(read_only);
    }

    /// Sets each target port's portal group tag, and whether it is optimised. A change raises a
    /// unit attention.
    pub fn set_port_groups(self: &Rc<Self>, ports: Vec<(u16, bool)>) {
        self.0.set_ports(ports);
    }
}
