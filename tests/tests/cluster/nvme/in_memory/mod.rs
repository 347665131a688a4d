//! The target in this process, on a device in memory. These tests need no cluster.

mod access;
mod bad_input;
mod commands;
#[path = "../../../../../client/tests/memory/mod.rs"]
#[expect(dead_code, reason = "only the iSCSI tests hold requests back")]
mod memory;

use client::nvme::{Portal, Registry, Subsystem};
use client_export::access::Policy;
use client_export::table::SessionTable;
use tokio::sync::oneshot;
use tokio::task::LocalSet;

use super::*;

/// Serves the subsystem `tank`, of 16 MiB, until it is dropped. It has its own thread, so a test
/// may block.
struct Target {
    _stop: oneshot::Sender<()>,
}

impl Target {
    /// Starts a target that admits every host, and returns it with its portal.
    fn start() -> (Self, SocketAddr) {
        Self::with_table(SessionTable::default())
    }

    fn restricted(policy: Policy) -> (Self, SocketAddr) {
        let table = SessionTable::default();
        table.restrict([(nqn("tank"), policy)].into());
        Self::with_table(table)
    }

    fn with_table(table: SessionTable) -> (Self, SocketAddr) {
        let (stop, stopped) = oneshot::channel();
        let (bound, portal) = std::sync::mpsc::channel();
        std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .unwrap();
            LocalSet::new().block_on(&runtime, async {
                let registry = Registry::new(table);
                let _service = Subsystem::serve_device(
                    &registry,
                    &nqn("tank"),
                    memory::Memory::new("tank", 16 << 20),
                );
                let portal = Portal::bind(([127, 0, 0, 1], 0).into(), registry).unwrap();
                bound.send(portal.local_addr().unwrap()).unwrap();
                portal.run(async { _ = stopped.await }).await;
            });
        });
        (
            Self { _stop: stop },
            portal
                .recv_timeout(WAIT_TIMEOUT)
                .expect("the target listens"),
        )
    }
}
