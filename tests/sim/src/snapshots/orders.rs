//! The operator's orders: snapshots, deletions, rollbacks, clones and flattening.

use node::control::core::Request;
use node::metadata::Command;
use proto::cluster::{
    CloneSpec, DEFAULT_HOLD_MS, Refusal, SnapshotRef, SnapshotRequest, SnapshotSpec, VolumeInfo,
    VolumeSpec,
};
use proto::id::VolumeId;
use proto::limits::BLOCK_SIZE;

use super::{MAX_VOLUMES, Snapshots};
use crate::checker::Checker;
use crate::gateway::Gateway;
use crate::model::Model;
use crate::operator::volume_spec;
use crate::setup::Setup;
use crate::world::{SECOND, World};

/// The operator deletes a snapshot instead of taking one while there are this many.
const MAX_KEPT: usize = 8;
/// Random orders follow the load, so that a run has about this many at most.
const ORDERS_PER_RUN: u64 = 80;
/// An order comes after this long even if the load is stuck.
const LONGEST_PAUSE: u64 = 10 * SECOND;
/// Limit for the answer to a scripted order.
const ANSWERED_WITHIN: u64 = 60 * SECOND;

#[derive(Clone, Debug)]
#[allow(clippy::large_enum_variant, reason = "there is one order at a time")]
pub(super) enum Order {
    Request(SnapshotRequest),
    /// Creates a plain volume, and keeps the current one.
    NewVolume,
}

#[derive(Debug, Default)]
pub(super) struct Orders {
    /// The order to give next. It stays here until it is answered.
    next: Option<Order>,
    is_sent: bool,
    refusal: Option<Refusal>,
    due_at: u64,
    /// The number of requests that the initiators will have sent by then.
    due_after: u64,
    names: u64,
}

impl Snapshots {
    /// Whether the current volume must be closed.
    pub(crate) fn wants_rollback(&self) -> bool {
        matches!(
            self.orders.next,
            Some(Order::Request(SnapshotRequest::Rollback { .. }))
        )
    }

    /// Whether the initiators are about to get another volume, or other contents.
    pub(crate) fn is_branching(&self) -> bool {
        self.wants_rollback()
            || matches!(
                self.orders.next,
                Some(
                    Order::NewVolume
                        | Order::Request(
                            SnapshotRequest::Clone { .. } | SnapshotRequest::Restore { .. }
                        )
                )
            )
    }

    /// Takes the answer to the operator's request, if that was an order from here. Only a rollback
    /// of a volume that is still in use is repeated.
    pub(crate) fn take_answer(&mut self, refusal: Option<&Refusal>) -> bool {
        if !std::mem::take(&mut self.orders.is_sent) {
            return false;
        }
        if !(self.wants_rollback() && matches!(refusal, Some(Refusal::InUse { .. }))) {
            self.orders.next = None;
            self.orders.refusal = refusal.cloned();
        }
        true
    }

    pub(super) fn new_name(&mut self) -> String {
        self.orders.names += 1;
        format!("s{}", self.orders.names)
    }

    fn any<T: Clone>(&mut self, of: &[T]) -> Option<T> {
        (!of.is_empty()).then(|| of[self.rng.below(of.len() as u64) as usize].clone())
    }

    /// Of the volumes that are set aside, only the companion is exported.
    fn export_aside(&self, model: &Model) -> Option<Command> {
        model
            .visible_volumes()
            .filter(|volume| model.committed().aside.contains(&volume.id))
            .find_map(|volume| {
                let companion = self
                    .companion
                    .filter(|(companion, _)| *companion == volume.id);
                let gateway = companion.map(|(_, gateway)| Gateway::name(gateway));
                (volume.export != gateway).then_some(Command::ExportVolume {
                    volume: volume.id,
                    gateway,
                })
            })
    }

    /// A rollback, a clone or a further volume.
    fn draw_branch(&mut self, setup: &Setup, model: &Model, current: VolumeId) -> Option<Order> {
        setup.snapshots.filter(|snapshots| snapshots.branches)?;
        let listed = model.listed_snapshots();
        let own: Vec<SnapshotRef> = listed
            .iter()
            .filter(|it| it.volume == current)
            .cloned()
            .collect();
        let choice = self.rng.below(10);
        if choice < 4 || model.volumes().len() >= MAX_VOLUMES {
            let target = self.any(&own)?;
            let keep_as = self.new_name();
            return Some(Order::Request(SnapshotRequest::Rollback {
                target,
                keep_as,
            }));
        }
        if choice == 4 {
            return Some(Order::NewVolume);
        }
        let own_origin = self.any(&own);
        let prefers_own = own_origin.is_some() && self.rng.chance(700);
        let listed_origin = self.any(&listed);
        let origin = if prefers_own {
            own_origin?
        } else {
            listed_origin?
        };
        let (_, snapshot) = model.committed().catalogues[&origin.volume].named(&origin.name)?;
        let spec = CloneSpec {
            name: self.new_name(),
            size: self
                .rng
                .chance(300)
                .then(|| snapshot.size + self.rng.between(1, 100) * BLOCK_SIZE),
            replicas: Some(setup.replicas as u32),
            stripes: self.rng.pick(&[None, Some(setup.stripes as u32)]),
            chunk_size: Some((self.rng.pick(&[16, 64, 256]) * BLOCK_SIZE) as u32),
            ..CloneSpec::default()
        };
        let restore = self.maybe_restore(setup, model, &origin, &spec.name);
        Some(Order::Request(
            restore.unwrap_or(SnapshotRequest::Clone { origin, spec }),
        ))
    }

    /// Sometimes orders a rollback, a clone or a further volume. Returns whether it has.
    pub(crate) fn branch_between_faults(&mut self, setup: &Setup, model: &Model) -> bool {
        if setup.snapshots.is_some() && self.orders.next.is_none() && self.rng.chance(300) {
            self.orders.next = self.draw_branch(setup, model, model.current().id);
        }
        self.is_branching()
    }
}

impl World {
    /// The operator's next request about snapshots, backups or the volumes that are set aside.
    /// `is_open`: a gateway serves `current`.
    pub(crate) fn snapshot_order(
        &mut self,
        current: &VolumeInfo,
        is_open: bool,
    ) -> Option<Request> {
        self.setup.snapshots?;
        if let Some(command) = self.snapshots.export_aside(&self.model) {
            return Some(Request::Lead(
                self.env.new_request(self.model.committed().applied),
                command,
            ));
        }
        if let Some(request) = self.backup_request() {
            return Some(request);
        }
        if self.snapshots.orders.next.is_none() && self.is_order_due() {
            self.snapshots.orders.next = self.draw_order(current.id);
        }
        if self.snapshots.wants_rollback() && (is_open || current.snapshots.pending.is_some()) {
            return None;
        }
        let order = self.snapshots.orders.next.clone()?;
        self.env.log(|| format!("operator: {order:?}"));
        self.snapshots.orders.is_sent = true;
        let id = self.env.new_request(self.model.committed().applied);
        Some(match order {
            Order::NewVolume => Request::Create(
                id,
                VolumeSpec {
                    name: self.snapshots.new_name(),
                    ..volume_spec(&self.setup, &self.model)
                },
            ),
            Order::Request(request) => {
                self.model.note_order(&request);
                Request::Snapshot(id, request)
            }
        })
    }

    fn is_order_due(&mut self) -> bool {
        let Some(every) = self
            .setup
            .snapshots
            .and_then(|snapshots| snapshots.order_every)
        else {
            return false;
        };
        let now = self.now();
        let issued = self.issued();
        let orders = &mut self.snapshots.orders;
        let has_waited = issued >= orders.due_after || now >= orders.due_at + LONGEST_PAUSE;
        if self.injector.has_healed() || now < orders.due_at || !has_waited {
            return false;
        }
        orders.due_at = now + self.snapshots.rng.below(2 * every);
        orders.due_after = issued
            + self
                .snapshots
                .rng
                .below(2 * self.setup.ops / ORDERS_PER_RUN + 1);
        true
    }

    fn draw_order(&mut self, current: VolumeId) -> Option<Order> {
        let listed = self.model.listed_snapshots();
        let volumes = self
            .model
            .visible_volumes()
            .map(|it| it.id)
            .collect::<Vec<_>>();
        let aside: Vec<VolumeId> = volumes
            .iter()
            .copied()
            .filter(|volume| *volume != current)
            .collect();
        // A lost replica must return before its volume closes. Runs with single faults branch
        // between their faults.
        let may_interrupt = !self.injector.needs_all_replicas() && !self.setup.single_faults;
        if may_interrupt
            && self.counters.restores == 0
            && self.setup.snapshots.is_some_and(|it| it.restores)
        {
            let name = self.snapshots.new_name();
            let restore = listed.last().and_then(|snapshot| {
                self.snapshots
                    .maybe_restore(&self.setup, &self.model, snapshot, &name)
            });
            if restore.is_some() || listed.is_empty() {
                let first_snapshot =
                    SnapshotRequest::Create(SnapshotSpec::new(vec![current], name));
                return Some(Order::Request(restore.unwrap_or(first_snapshot)));
            }
        }
        let snapshots = &mut self.snapshots;
        let volume = match snapshots.any(&volumes) {
            Some(volume) if snapshots.rng.chance(400) => volume,
            _ => current,
        };
        let request = match snapshots.rng.below(100) {
            0..48 if listed.len() >= MAX_KEPT => {
                SnapshotRequest::Delete(vec![snapshots.any(&listed)?])
            }
            0..30 => SnapshotRequest::Create(SnapshotSpec::new(vec![volume], snapshots.new_name())),
            30..48 => {
                let prefers_companion =
                    snapshots.companion().is_some() && snapshots.rng.chance(800);
                let any_aside = snapshots.any(&aside);
                let other = if prefers_companion {
                    snapshots.companion()
                } else {
                    any_aside
                };
                let spec = SnapshotSpec::new(
                    [current].into_iter().chain(other).collect(),
                    snapshots.new_name(),
                );
                SnapshotRequest::Create(SnapshotSpec {
                    hold_ms: snapshots.rng.pick(&[DEFAULT_HOLD_MS, 500]),
                    ..spec
                })
            }
            48..65 => SnapshotRequest::Delete(vec![snapshots.any(&listed)?]),
            65..70 => SnapshotRequest::Delete(
                listed
                    .into_iter()
                    .filter(|it| it.volume == volume)
                    .collect(),
            ),
            70..88 if may_interrupt => {
                return self
                    .snapshots
                    .draw_branch(&self.setup, &self.model, current);
            }
            88..95 => SnapshotRequest::Flatten { volume },
            95..100 if may_interrupt => {
                let volume = snapshots.any(&aside)?;
                if snapshots
                    .companion
                    .take_if(|(companion, _)| *companion == volume)
                    .is_some()
                {
                    return None;
                }
                SnapshotRequest::DeleteVolume { volume }
            }
            _ => return None,
        };
        Some(Order::Request(request))
    }

    /// Has the operator give an order, and runs until it is answered. A refusal fails the run.
    pub(super) fn give_order(&mut self, order: Order) {
        let is_idle = |world: &mut Self| world.snapshots.orders.next.is_none();
        self.run_until(ANSWERED_WITHIN, is_idle);
        self.snapshots.orders.next = Some(order.clone());
        if !self.run_until(ANSWERED_WITHIN, is_idle) {
            self.env
                .fail(Checker::Waits, format!("{order:?} is not answered"));
        } else if let Some(refusal) = self.snapshots.orders.refusal.take() {
            self.env
                .fail(Checker::Waits, format!("{order:?} is refused: {refusal}"));
        }
    }
}
