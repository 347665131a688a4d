//! The operator's changes of the classes of pools and of the volume.
//!
//! The classes decide where new volumes and clones are placed. With [`Setup::moves`] they also
//! steer the scheduler.

use node::control::core::Request;
use node::metadata::Command;
use node::metadata::state::healing::HealingCommand;
use node::metadata::state::membership::MembershipCommand;
use proto::cluster::{AssignedClass, Cause, ClusterView, OptionsChange, PoolClass, VolumeInfo};
use proto::id::NodeId;

use crate::setup::Setup;
use crate::world::{MS, SECOND, World};

const CLASSES: [PoolClass; 4] = [
    PoolClass::Ssd,
    PoolClass::Ssd,
    PoolClass::Hdd,
    PoolClass::Auto,
];

/// The orders about classes.
#[derive(Debug, Default)]
pub(super) struct ClassOrders {
    queue: Vec<Command>,
    next_at: u64,
}

impl Setup {
    /// The same run with an operator who sets classes.
    #[must_use]
    pub fn with_classes(self) -> Self {
        Self {
            classes: true,
            ..self
        }
    }
}

impl World {
    /// The operator's next change of a class, if one is due.
    pub(super) fn class_change(&mut self, volume: &VolumeInfo) -> Option<Request> {
        if !self.setup.classes || self.injector.has_healed() || self.issued() == 0 {
            return None;
        }
        if self.operator.classes.queue.is_empty() && self.env.now() >= self.operator.classes.next_at
        {
            self.operator.classes.queue = self.class_orders(volume);
        }
        let command = self.operator.classes.queue.pop()?;
        // The pause follows the last order, and leaves the operator time for its other work.
        self.operator.classes.next_at =
            self.env.now() + self.env.rng.between(1_500 * MS, 4 * SECOND);
        self.env.log(|| format!("classes: {command:?}"));
        self.counters.class_orders += 1;
        Some(Request::Lead(
            self.env.new_request(self.model.committed().applied),
            command,
        ))
    }

    /// Gives a class to one pool on most nodes, and then asks for it. The last command is sent
    /// first.
    fn class_orders(&mut self, volume: &VolumeInfo) -> Vec<Command> {
        let class = self.env.rng.pick(&CLASSES);
        let mut orders = Vec::new();
        // A clone would inherit the class, and could then be refused for ever.
        if self.setup.snapshots.is_none() {
            let change = Box::new(OptionsChange {
                class: Some(class),
                ..OptionsChange::default()
            });
            orders.push(Command::ChangeOptions {
                volume: volume.id,
                change,
            });
        }
        for node in 0..self.setup.nodes {
            if self.env.rng.chance(850) {
                let pool = self.env.rng.pick(self.setup.pools_of(node)).to_owned();
                let assigned = AssignedClass {
                    node: NodeId(node as u64 + 1),
                    pool,
                    class,
                };
                orders.push(Command::Membership(MembershipCommand::SetPoolClass(
                    assigned,
                )));
            }
        }
        orders
    }
}

/// Checks that only a rebuild takes a replica out of the class that its volume asks for, and that a
/// rebalance changes no replica's class.
pub(super) fn check_plan(view: &ClusterView, command: &HealingCommand) {
    let HealingCommand::PlanChange {
        volume,
        mirror,
        add: Some(add),
        remove: Some(remove),
        cause,
        ..
    } = command
    else {
        return;
    };
    let volume = view
        .volume(*volume)
        .expect("the scheduler plans from this view");
    let mirror = volume
        .mirror(*mirror)
        .expect("the mirror is part of its volume");
    let leaving = mirror
        .replica(*remove)
        .expect("the replica is in the definition");
    let classes = view.pool_classes();
    let wanted = volume.options.class;
    let from = classes.get(leaving.node, &leaving.pool).unwrap_or_default();
    let to = classes.get(add.node, &add.pool).unwrap_or_default();
    let is_allowed = match cause {
        Cause::Rebuild | Cause::Count => true,
        Cause::Rebalance => to == from,
        Cause::Move | Cause::Drain => {
            wanted == PoolClass::Auto
                || to == wanted
                || to == from
                || !mirror.is_in_sync(leaving.id)
        }
    };
    assert!(
        is_allowed,
        "a {cause} takes a replica of a volume of class {wanted} from {from} to {to}"
    );
}
