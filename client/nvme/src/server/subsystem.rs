//! A volume's controllers at one gateway, on the volume's thread.
//!
//! A [`Subsystem`] outlives the volume's sessions, and exists at the partner too. Its controllers
//! are Inaccessible until a [`Service`] offers them a volume session. Of one host's controllers,
//! only the oldest takes the offer.

use std::cell::{Cell, RefCell};
use std::rc::{Rc, Weak};
use std::task::Poll;
use std::time::Duration;

use client_block::block::{BlockDevice, DeviceState};
use client_export::logins::{Logins, SessionStatus, Transport};
use client_export::table::SessionTable;
use client_export::{Export, Host};
use proto_base::invariant::contain_task;
use proto_cluster::cluster::{NexusId, ScsiOptions};
use tokio::sync::watch;
use tokio::task::spawn_local;

use super::association::{Association, Inbox};
use super::registry::{Address, Arrival, Description, Listing, Registry};
use crate::controller::{End, Namespace};

/// The controllers of one volume.
pub struct Subsystem {
    logins: Logins<Inbox>,
    /// The state that `logins` watches. It never changes, because controllers wait across volume
    /// sessions.
    _device: watch::Sender<DeviceState>,
    service: RefCell<Weak<Service>>,
}

impl Subsystem {
    pub fn new() -> Rc<Self> {
        let device = watch::Sender::new(DeviceState {
            power_on: 0,
            own_lost: 0,
            capacity: 0,
            gone: false,
        });
        Rc::new(Self {
            logins: Logins::new(device.subscribe()),
            _device: device,
            service: RefCell::default(),
        })
    }

    /// Serves `device` as the subsystem `nqn`, without a cluster. Keep the result.
    pub fn serve_device(
        registry: &Registry,
        nqn: &str,
        device: Rc<dyn BlockDevice>,
    ) -> Rc<Service> {
        let info = device.info();
        let options = ScsiOptions::default();
        let namespace = Namespace {
            id: info.id,
            bytes: info.bytes,
            block_bytes: options.block_bytes(),
            stripe_bytes: device.stripe_bytes(),
            write_cache: info.write_cache,
            read_only: false,
        };
        let subsystem = Self::new();
        let portals = vec![Address {
            tag: 1,
            host: None,
            port: None,
        }];
        if let Some(listing) = registry.set(
            nqn,
            Description {
                namespace,
                tag: 1,
                is_owner: true,
                portals,
            },
        ) {
            spawn_local(subsystem.clone().listen(listing));
        }
        subsystem.serve(Export::new(device, options, None), watch::channel(true).1)
    }

    /// Starts the controllers that arrive. Once the registry has dropped the listing, closes them
    /// and returns.
    pub async fn listen(self: Rc<Self>, mut listing: Listing) {
        loop {
            tokio::select! {
                Some(arrival) = listing.arrivals.recv() => self.clone().spawn_controller(*arrival, &listing),
                changed = listing.namespace.changed() => {
                    self.refresh();
                    if changed.is_err() {
                        return;
                    }
                }
            }
        }
    }

    /// Runs a controller, once the earlier one on its path has ended and the volume has finished
    /// its commands (R4).
    async fn run_controller(
        &self,
        mut arrival: Arrival,
        table: SessionTable,
        namespace: watch::Receiver<Namespace>,
    ) {
        let connect = arrival.admin.connect.clone();
        let peer = arrival.admin.peer;
        let target = connect.subsystem.as_str();
        let initiator = connect.host_name.as_str();
        let host = Host::Nvme(NexusId::nvme(initiator, connect.host_id));
        let task = std::future::poll_fn(|cx| Poll::Ready(cx.waker().clone())).await;
        let inbox = Rc::new(Inbox::new(host.clone(), &arrival.admin, task));
        let is_replaced = |other: &Rc<Inbox>| other.host == host && inbox.has_same_route(other);
        if self.logins.is_full() && !self.logins.transports().iter().any(is_replaced) {
            return tracing::warn!(target, initiator, %peer, "NVMe connect failed: the volume has too many controllers");
        }
        let tsih = arrival.handle.get();
        let status = SessionStatus {
            initiator: initiator.to_owned(),
            alias: String::new(),
            peer,
            tsih,
        };
        let on_replace = |older: &SessionStatus, inbox: &Inbox| {
            if inbox.is_in_use() {
                tracing::warn!(
                    target, initiator, old = %older.peer, new = %peer,
                    "a new NVMe controller replaces one that is in use; give each of a host's paths its own addresses, and \
                     each host its own NQN and host id"
                );
            }
        };
        let entered = self.logins.enter(
            host,
            status,
            inbox.clone(),
            on_replace,
            &mut arrival.terminated,
        );
        let Some(admitted) = entered.await else {
            return;
        };
        let controller = arrival.id.number;
        let association = match Association::new(self, &admitted, arrival, inbox, table, namespace)
        {
            Ok(association) => association,
            Err(error) => {
                return tracing::warn!(target, initiator, %peer, %error, "cannot serve the connection");
            }
        };
        let stands_by = admitted.must_stand_by();
        tracing::info!(target, initiator, %peer, controller, stands_by, "NVMe controller started");
        let end = association.run().await;
        match end {
            reason @ (End::Silent | End::Fatal(_) | End::Unauthenticated) => {
                tracing::warn!(target, initiator, %peer, controller, %reason, "NVMe controller ended");
            }
            reason => {
                tracing::info!(target, initiator, %peer, controller, %reason, "NVMe controller closed")
            }
        }
    }

    /// It is not `async`, so that the controller is compiled in this crate and not in the caller of
    /// [`Self::listen`].
    fn spawn_controller(self: Rc<Self>, arrival: Arrival, listing: &Listing) {
        let table = listing.table.clone();
        let namespace = listing.namespace.clone();
        spawn_local(async move {
            // A panic drops the controller's path, which ends the volume's session.
            let _ = contain_task(self.run_controller(arrival, table, namespace)).await;
            // Another controller of the host may have been standing by.
            self.refresh();
        });
    }

    /// Attaches the controllers to a volume session whenever `is_offered` is true. Dropping the
    /// result ends them.
    pub fn serve(
        self: Rc<Self>,
        export: Rc<Export>,
        is_offered: watch::Receiver<bool>,
    ) -> Rc<Service> {
        let mut state = export.watch();
        let mut offer = is_offered.clone();
        let orders = watch::Sender::new(Order::Expel);
        let service = Rc::new(Service {
            subsystem: self.clone(),
            export,
            is_offered,
            is_closed: false.into(),
            orders,
        });
        self.service.replace(Rc::downgrade(&service));
        spawn_local(async move {
            loop {
                self.refresh();
                tokio::select! {
                    Ok(()) = offer.changed() => {}
                    changed = state.changed() => if changed.is_err() {
                        return;
                    },
                }
            }
        });
        service
    }

    /// The volume session that controllers may attach to now, and the orders for those that do.
    pub(super) fn offered(&self) -> Option<(Rc<Export>, watch::Receiver<Order>)> {
        let service = self.service.borrow().upgrade()?;
        let is_offered = *service.is_offered.borrow()
            && !service.is_closed.get()
            && !service.export.watch().borrow().gone;
        is_offered.then(|| (service.export.clone(), service.orders.subscribe()))
    }

    /// Makes every controller look at the namespace, the volume session and its orders again.
    fn refresh(&self) {
        for inbox in self.logins.transports().iter() {
            inbox.refresh();
        }
    }
}

/// What the controllers that are attached at that moment must do.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Order {
    Expel,
    Close,
}

/// One volume session of a subsystem.
pub struct Service {
    subsystem: Rc<Subsystem>,
    export: Rc<Export>,
    is_offered: watch::Receiver<bool>,
    is_closed: Cell<bool>,
    /// Each attached controller has a receiver.
    orders: watch::Sender<Order>,
}

impl Service {
    /// The subsystem's controllers.
    pub fn sessions(&self) -> Vec<SessionStatus> {
        self.subsystem.logins.statuses()
    }

    /// Ends the attached controllers without further responses. They still await their commands.
    pub fn expel(&self) {
        self.order(Order::Expel);
    }

    /// Attaches no more controllers, and ends the attached ones once they have answered the
    /// commands that have started. Expels those that are left after `timeout`.
    pub async fn close(&self, timeout: Duration) {
        self.is_closed.set(true);
        self.order(Order::Close);
        if tokio::time::timeout(timeout, self.orders.closed())
            .await
            .is_err()
        {
            self.expel();
        }
    }

    fn order(&self, order: Order) {
        self.orders.send_replace(order);
        self.subsystem.refresh();
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        self.subsystem.refresh();
    }
}
