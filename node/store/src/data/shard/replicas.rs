//! A data thread's replicas: finding the one that a request is for, and dividing the block-map
//! cache among them.

use std::collections::BTreeMap;
use std::rc::Rc;

use proto_base::id::ReplicaId;
use proto_cluster::stats::DiskStats;
use proto_frame::frame::{Code, PeerRole, Request};

use super::cell::ReplicaCell;
use crate::data::channel::{Conn, MAX_CHANNELS};
use crate::data::plane::{DiskSample, ReplicaSpec};
use crate::data::shared_budget::Budgets;

/// Block-map pages that each replica may cache, however many replicas there are.
const MIN_MAP_PAGES: usize = 64;

pub(super) struct Replicas {
    cells: BTreeMap<ReplicaId, Rc<ReplicaCell>>,
    /// Block-map pages that all of them may cache together.
    map_pages: usize,
    /// The statistics of removed replicas, by pool.
    removed: BTreeMap<String, DiskStats>,
    budgets: Budgets,
}

impl Replicas {
    pub(super) fn new(map_pages: usize, budgets: Budgets) -> Self {
        Self {
            cells: BTreeMap::new(),
            map_pages,
            removed: BTreeMap::new(),
            budgets,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.cells.is_empty()
    }

    pub(super) fn get(&self, replica: ReplicaId) -> Option<&Rc<ReplicaCell>> {
        self.cells.get(&replica)
    }

    pub(super) fn all(&self) -> Vec<Rc<ReplicaCell>> {
        self.cells.values().cloned().collect()
    }

    /// The replica's cell, which is added if there is none. A refused cell with a different `spec`
    /// is replaced.
    pub(super) fn get_or_add(&mut self, spec: ReplicaSpec) -> Rc<ReplicaCell> {
        if let Some(known) = self.cells.get(&spec.replica) {
            if *known.spec() == spec || !known.is_refused() {
                return known.clone();
            }
            known.close_now();
        }
        let budget = self.budgets.of(&spec.pool);
        let cell = Rc::new(ReplicaCell::new(spec, budget));
        self.cells.insert(cell.spec().replica, cell.clone());
        cell
    }

    pub(super) fn remove(&mut self, replica: ReplicaId) -> Option<Rc<ReplicaCell>> {
        let cell = self.cells.remove(&replica)?;
        self.removed
            .entry(cell.spec().pool.clone())
            .or_default()
            .merge(&cell.counters().sample());
        Some(cell)
    }

    pub(super) fn sample(&self) -> DiskSample {
        let replicas: Vec<_> = self.cells.values().map(|cell| cell.sample()).collect();
        let mut pools = self.removed.clone();
        for replica in replicas.iter() {
            pools
                .entry(replica.pool.clone())
                .or_default()
                .merge(&replica.disk);
        }
        DiskSample { replicas, pools }
    }

    pub(super) fn close_all(&mut self) {
        for cell in std::mem::take(&mut self.cells).values() {
            cell.close_now();
        }
    }

    /// Block-map pages that one replica may cache.
    pub(super) fn cache_share(&self) -> usize {
        (self.map_pages / self.cells.len().max(1)).max(MIN_MAP_PAGES)
    }

    pub(super) fn rebalance_cache(&self) {
        let share = self.cache_share();
        for cell in self.cells.values() {
            cell.set_cache_limit(share);
        }
    }

    /// The replica whose core must answer a request, or the error to reply with.
    pub(super) fn route(
        &self,
        conn: &Conn,
        channel: u32,
        request: &Request,
    ) -> Result<Rc<ReplicaCell>, Code> {
        let cell = match (request.parts().1, conn.role) {
            (Request::Hello { .. }, _) => Err(Code::Invalid),
            (Request::Attach { replica, .. }, PeerRole::Gateway) => {
                self.bind_channel(conn, channel, *replica)
            }
            (Request::Reader { replica, .. }, PeerRole::Gateway) => self
                .in_volume_of(conn, *replica)
                .cloned()
                .inspect(|_| _ = conn.read_replicas.borrow_mut().insert(*replica)),
            (
                Request::CopyWrite { replica, .. } | Request::Payload { replica, .. },
                PeerRole::Node,
            ) => self.in_volume_of(conn, *replica).cloned(),
            (Request::CopyWrite { .. }, _) | (_, PeerRole::Node) => Err(Code::Invalid),
            (_, PeerRole::Gateway) => conn
                .channels
                .borrow()
                .get(&channel)
                .cloned()
                .ok_or(Code::NotAttached),
        }?;
        cell.refusal().map_or(Ok(cell), Err)
    }

    fn in_volume_of(&self, conn: &Conn, replica: ReplicaId) -> Result<&Rc<ReplicaCell>, Code> {
        self.get(replica)
            .filter(|cell| cell.spec().volume == conn.volume)
            .ok_or(Code::UnknownReplica)
    }

    /// Binds a channel to the replica that an attach names.
    fn bind_channel(
        &self,
        conn: &Conn,
        channel: u32,
        replica: ReplicaId,
    ) -> Result<Rc<ReplicaCell>, Code> {
        let cell = self.in_volume_of(conn, replica)?;
        let mut channels = conn.channels.borrow_mut();
        match channels.get(&channel) {
            Some(known) if Rc::ptr_eq(known, cell) => {}
            Some(known) if !known.is_closed() => return Err(Code::Invalid),
            None if channels.len() >= MAX_CHANNELS => return Err(Code::Busy),
            _ => _ = channels.insert(channel, cell.clone()),
        }
        Ok(cell.clone())
    }
}
