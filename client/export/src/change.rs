//! Commands that change the state which all sessions share. `plan` decides one without changing
//! anything. The arbiter stores the plan's record in raft, and only then applies the plan.

use proto_cluster::cluster::{NexusId, UnitRecord};

use crate::reservation::{self, Action};
use crate::sanitize::Erase;
use crate::state::{Access, ExportState, SessionState};
use crate::{Host, Notice, Refusal};

/// The settings that hosts can change. They persist.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Settings {
    /// SCSI's D_SENSE: sense data has the descriptor format. This layer only stores it.
    pub descriptor_sense: bool,
    /// No host may write.
    pub write_protect: bool,
}

/// A command that changes the shared state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Reserves the volume for as long as the session lasts, like SCSI's RESERVE.
    Reserve,
    /// Ends that reservation.
    Release,
    /// Changes the persistent reservations.
    Persistent(reservation::Request),
    /// Changes the settings.
    Modes(Settings),
    /// Erases the volume. With `immediate`, the command completes as soon as the operation has
    /// begun.
    Sanitize { erase: Erase, immediate: bool },
    /// A sanitize operation has succeeded, or a host accepts its failure.
    EndSanitize,
}

/// The hosts that get a notice.
#[derive(Debug)]
pub(crate) enum Recipients {
    Registrants(Vec<NexusId>),
    AllExcept(Host),
}

impl Recipients {
    pub(crate) fn contains(&self, host: &Host) -> bool {
        match self {
            Self::Registrants(registrants) => host.is_among(registrants),
            Self::AllExcept(sender) => !host.is_same_path(sender),
        }
    }
}

/// A change of the reservation that lasts as long as its session. Raft does not store it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SessionReservation {
    Reserve,
    Release,
}

/// A sanitize operation to begin.
#[derive(Debug)]
pub(crate) struct SanitizeStart {
    pub erase: Erase,
    /// The command completes as soon as the operation has begun.
    pub immediate: bool,
}

/// What a change does.
#[derive(Debug, Default)]
pub(crate) struct Plan {
    /// The next record, whose version the arbiter sets.
    pub record: UnitRecord,
    pub notices: Vec<(Notice, Recipients)>,
    /// The registrants whose writes in flight must end before the command completes.
    pub drains: Vec<NexusId>,
    /// Whether the commands of those registrants are aborted.
    pub aborts: bool,
    pub session_reservation: Option<SessionReservation>,
    pub sanitize: Option<SanitizeStart>,
}

impl Plan {
    /// The plan that ends a sanitize operation.
    pub(crate) fn end_sanitize(state: &ExportState) -> Self {
        Self {
            record: UnitRecord {
                sanitizing: false,
                ..state.record.clone()
            },
            ..Self::default()
        }
    }
}

/// Decides a change that `session` asks for.
pub(crate) fn plan(
    state: &ExportState,
    session: &SessionState,
    change: Change,
) -> Result<Plan, Refusal> {
    let access = match change {
        Change::Reserve => Access::Status,
        Change::Release => Access::Identify,
        Change::Persistent(_) => Access::Persistent,
        Change::Modes(_) => Access::Manage,
        Change::Sanitize { .. } | Change::EndSanitize => Access::Sanitize,
    };
    state.admit(session, access)?;
    // A read-only host must not be able to lock the writers out.
    if session.read_only.get() && change != Change::Release {
        return Err(Refusal::ReadOnly);
    }
    let table = &state.record.reservations;
    let sender = session.host.registrant().ok_or(Refusal::Conflict);
    let mut plan = Plan {
        record: state.record.clone(),
        ..Plan::default()
    };
    match change {
        // SPC-4 §5.12.3: beside registrations, both commands do nothing for a host that has access,
        // and refuse others.
        Change::Reserve | Change::Release if !table.registrations.is_empty() => {
            let sender = sender?;
            let is_shared = table
                .reservation
                .as_ref()
                .is_some_and(|reservation| reservation.kind.admits_registrants());
            if !(table.is_holder(sender) || is_shared && table.key_of(sender).is_some()) {
                return Err(Refusal::Conflict);
            }
        }
        Change::Reserve => plan.session_reservation = Some(SessionReservation::Reserve),
        Change::Release => {
            if state.reserved_by == Some(session.number) {
                plan.session_reservation = Some(SessionReservation::Release);
            }
        }
        Change::Persistent(request) => {
            let sender = sender?;
            let ports: Vec<_> = state.ports.iter().map(|(tag, _)| *tag).collect();
            let effect = reservation::decide(table, sender, &request, &ports)?;
            let notice = match request.action {
                Action::Clear => Notice::ReservationsCleared,
                _ => Notice::RegistrationPreempted,
            };
            plan.notices
                .push((notice, Recipients::Registrants(effect.preempted.clone())));
            if effect.released {
                let others = effect
                    .table
                    .registrations
                    .iter()
                    .map(|it| it.nexus.clone())
                    .filter(|it| it != sender);
                plan.notices.push((
                    Notice::ReservationReleased,
                    Recipients::Registrants(others.collect()),
                ));
            }
            if let Action::Preempt { abort, .. } = request.action {
                plan.drains = effect.preempted;
                plan.aborts = abort;
            }
            plan.record.reservations = effect.table;
        }
        Change::Modes(settings) => {
            plan.record.descriptor_sense = settings.descriptor_sense;
            plan.record.write_protect = settings.write_protect;
            plan.notices.push((
                Notice::SettingsChanged,
                Recipients::AllExcept(session.host.clone()),
            ));
        }
        Change::Sanitize { erase, immediate } => {
            plan.record.sanitizing = true;
            plan.sanitize = Some(SanitizeStart { erase, immediate });
        }
        Change::EndSanitize => plan = Plan::end_sanitize(state),
    }
    Ok(plan)
}
