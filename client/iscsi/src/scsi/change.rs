//! Commands that change the state which all nexuses share. `plan` decides one without changing anything. The arbiter
//! stores the plan's record in raft, and only then applies the plan.

use proto::cluster::{NexusId, UnitRecord};

use super::mode::Modes;
use super::reservation::{self, Action};
use super::sanitize::Erase;
use super::sense::Sense;
use super::state::{Access, Attached, UnitState};
use super::unit::Reply;

/// A command that changes the shared state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// RESERVE.
    Reserve,
    /// RELEASE.
    Release,
    /// PERSISTENT RESERVE OUT.
    Persistent(reservation::Request),
    /// MODE SELECT.
    Modes(Modes),
    /// SANITIZE. With `immediate`, the command completes as soon as the operation has begun.
    Sanitize { erase: Erase, immediate: bool },
    /// A sanitize operation has succeeded, or an initiator accepts its failure.
    EndSanitize,
}

/// What a change does.
#[derive(Debug, Default)]
pub(super) struct Plan {
    /// The next record, whose version the arbiter sets.
    pub record: UnitRecord,
    pub attentions: Vec<(Sense, Vec<NexusId>)>,
    /// The nexuses whose writes in flight must end before the command completes.
    pub drains: Vec<NexusId>,
    /// Whether the commands of those nexuses are aborted.
    pub aborts: bool,
    /// `Some(true)` takes a RESERVE, and `Some(false)` ends it.
    pub reserves: Option<bool>,
    /// The sanitize operation to begin, and whether the command completes at once.
    pub erase: Option<(Erase, bool)>,
}

impl Plan {
    /// The plan that ends a sanitize operation.
    pub(super) fn end_sanitize(unit: &UnitState) -> Self {
        Self { record: UnitRecord { sanitizing: false, ..unit.record.clone() }, ..Self::default() }
    }
}

/// Decides a change that `nexus` asks for, or returns the reply that refuses it.
pub(super) fn plan(unit: &UnitState, nexus: &Attached, change: Change) -> Result<Plan, Reply> {
    let access = match change {
        Change::Reserve => Access::Status,
        Change::Release => Access::Identify,
        Change::Persistent(_) => Access::Persistent,
        Change::Modes(_) => Access::Manage,
        Change::Sanitize { .. } | Change::EndSanitize => Access::Sanitize,
    };
    unit.admit(nexus, access)?;
    let (table, sender) = (&unit.record.reservations, &nexus.id);
    let mut plan = Plan { record: unit.record.clone(), ..Plan::default() };
    match change {
        // SPC-4 §5.12.3: beside registrations, both commands do nothing for a nexus that has access, and refuse others.
        Change::Reserve | Change::Release if !table.registrations.is_empty() => {
            let is_shared = table.reservation.as_ref().is_some_and(|reservation| reservation.kind.admits_registrants());
            if !(table.is_holder(sender) || is_shared && table.key_of(sender).is_some()) {
                return Err(Reply::conflict());
            }
        }
        Change::Reserve => plan.reserves = Some(true),
        Change::Release => plan.reserves = (unit.reserved_by == Some(nexus.number)).then_some(false),
        Change::Persistent(request) => {
            let ports: Vec<_> = unit.ports.iter().map(|(tag, _)| *tag).collect();
            let effect = reservation::decide(table, sender, &request, &ports)?;
            let sense = match request.action {
                Action::Clear => Sense::RESERVATIONS_PREEMPTED,
                _ => Sense::REGISTRATIONS_PREEMPTED,
            };
            plan.attentions.push((sense, effect.preempted.clone()));
            if effect.released {
                let others = effect.table.registrations.iter().map(|it| it.nexus.clone()).filter(|it| it != sender);
                plan.attentions.push((Sense::RESERVATIONS_RELEASED, others.collect()));
            }
            if let Action::Preempt { abort, .. } = request.action {
                (plan.drains, plan.aborts) = (effect.preempted, abort);
            }
            plan.record.reservations = effect.table;
        }
        Change::Modes(modes) => {
            (plan.record.descriptor_sense, plan.record.write_protect) = (modes.descriptor_sense, modes.write_protect);
            let others = unit.nexuses.values().map(|it| it.id.clone()).filter(|it| it != sender);
            plan.attentions.push((Sense::MODE_PARAMETERS_CHANGED, others.collect()));
        }
        Change::Sanitize { erase, immediate } => {
            (plan.record.sanitizing, plan.erase) = (true, Some((erase, immediate)))
        }
        Change::EndSanitize => plan = Plan::end_sanitize(unit),
    }
    Ok(plan)
}
