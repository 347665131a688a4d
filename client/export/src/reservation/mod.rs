//! Persistent reservations (SPC-4 §5.12). [`decide`] is a pure function from the table and a
//! command to the next table. Hosts appear here as [registrants](crate::Host::registrant).

use proto_cluster::cluster::{
    MAX_REGISTRATIONS, NexusId, Registration, Reservation, ReservationTable, ReservationType,
};

use crate::Refusal;

/// A command that changes the persistent reservations.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    /// The key that the sender claims to have registered, 0 for none. `None` skips that check.
    pub key: Option<u64>,
    pub action: Action,
}

/// What a [`Request`] does.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Registers `key`, or unregisters if it is 0. With `all_ports`, it applies to every target
    /// port.
    Register {
        key: u64,
        aptpl: bool,
        all_ports: bool,
    },
    Reserve(ReservationType),
    /// `None` stands for a scope or type that does not exist.
    Release(Option<ReservationType>),
    Clear,
    /// Removes the registrations of `key`, and takes their reservation over as a `kind`.
    Preempt {
        key: u64,
        kind: Option<ReservationType>,
        abort: bool,
    },
    /// Registers `key` for another nexus, and passes the reservation to it.
    Move {
        key: u64,
        to: NexusId,
        unregister: bool,
        aptpl: bool,
    },
}

/// The result of a successful command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Effect {
    pub table: ReservationTable,
    /// The nexuses whose registrations the command took from them.
    pub preempted: Vec<NexusId>,
    /// Whether the other registrants get a notice that the reservation was released.
    pub released: bool,
}

/// Decides a command from `sender`, at a volume whose ports have the tags `ports`.
///
/// # Errors
/// The refusal of the command, which then changes nothing.
pub fn decide(
    table: &ReservationTable,
    sender: &NexusId,
    request: &Request,
    ports: &[u16],
) -> Result<Effect, Refusal> {
    let has_key = |nexus: &NexusId| {
        request
            .key
            .is_none_or(|key| key == table.key_of(nexus).unwrap_or(0))
    };
    let registers = matches!(request.action, Action::Register { .. });
    if !has_key(sender) || !registers && table.key_of(sender).is_none() {
        return Err(Refusal::Conflict);
    }
    let mut effect = Effect {
        table: table.clone(),
        preempted: Vec::new(),
        released: false,
    };
    let held = table
        .reservation
        .as_ref()
        .map(|reservation| reservation.kind);
    match request.action {
        Action::Register {
            key,
            aptpl,
            all_ports,
        } => {
            let other_ports = if all_ports { ports } else { &[] };
            let others = other_ports.iter().map(|tag| NexusId {
                portal_group: *tag,
                ..sender.clone()
            });
            for nexus in others.chain([sender.clone()]) {
                if !has_key(&nexus) {
                    return Err(Refusal::Conflict);
                }
                if key != 0 || table.key_of(&nexus).is_some() {
                    effect.table.aptpl = aptpl;
                }
                effect.register(nexus, key)?;
            }
        }
        Action::Reserve(kind) if held.is_none() => effect.reserve(sender, kind),
        Action::Reserve(kind) if held == Some(kind) && table.is_holder(sender) => {}
        Action::Reserve(_) => return Err(Refusal::Conflict),
        Action::Release(_) if !table.is_holder(sender) => {}
        Action::Release(kind) if kind == held => effect.release(),
        Action::Release(_) => return Err(Refusal::InvalidRelease),
        Action::Clear => {
            effect.preempt(sender, |_| true);
            effect.table.registrations.clear();
            effect.table.reservation = None;
        }
        Action::Preempt { key, kind, .. } => {
            let holder_key = table.reservation.as_ref().map(|it| holder_key(table, it));
            if holder_key == Some(key) {
                let kind = kind.ok_or(Refusal::InvalidType)?;
                effect.preempt(sender, |other| key == 0 || other == key);
                effect.reserve(sender, kind);
                effect.released = held != Some(kind);
            } else if key == 0 {
                return Err(Refusal::InvalidKey);
            } else if table
                .registrations
                .iter()
                .all(|registration| registration.key != key)
            {
                return Err(Refusal::Conflict);
            } else {
                effect.preempt(sender, |other| other == key);
                if table.key_of(sender) == Some(key) {
                    effect.register(sender.clone(), 0)?;
                }
            }
        }
        Action::Move {
            key,
            ref to,
            unregister,
            aptpl,
        } => {
            let kind = held.filter(|kind| !kind.is_all_registrants() && table.is_holder(sender));
            let kind = kind.ok_or(Refusal::Conflict)?;
            if key == 0 || to == sender || !ports.contains(&to.portal_group) {
                return Err(if key == 0 {
                    Refusal::InvalidKey
                } else {
                    Refusal::InvalidDestination
                });
            }
            // A nexus that is already registered keeps its key.
            effect.register(to.clone(), table.key_of(to).unwrap_or(key))?;
            effect.reserve(to, kind);
            effect.table.aptpl = aptpl;
            if unregister {
                effect.register(sender.clone(), 0)?;
            }
        }
    }
    if !matches!(request.action, Action::Reserve(_) | Action::Release(_)) {
        effect.table.generation = table.generation.wrapping_add(1);
    }
    Ok(effect)
}

/// The key that identifies a reservation: its holder's, or 0 if all registrants hold it.
pub fn holder_key(table: &ReservationTable, reservation: &Reservation) -> u64 {
    reservation
        .holder
        .as_ref()
        .and_then(|holder| table.key_of(holder))
        .unwrap_or(0)
}

impl Effect {
    /// Sets the key of a nexus. The key 0 removes the registration, and the reservation if that
    /// leaves it no holder.
    fn register(&mut self, nexus: NexusId, key: u64) -> Result<(), Refusal> {
        let registrations = &mut self.table.registrations;
        match (
            registrations
                .iter()
                .position(|registration| registration.nexus == nexus),
            key,
        ) {
            (None, 0) => {}
            (None, _) if registrations.len() >= MAX_REGISTRATIONS => {
                return Err(Refusal::TooManyRegistrations);
            }
            (None, _) => registrations.push(Registration { nexus, key }),
            (Some(at), 0) => {
                registrations.remove(at);
                let was_holder = self
                    .table
                    .reservation
                    .as_ref()
                    .is_some_and(|it| it.holder.as_ref() == Some(&nexus));
                if was_holder || registrations.is_empty() {
                    self.release();
                }
            }
            (Some(at), _) => registrations[at].key = key,
        }
        Ok(())
    }

    fn reserve(&mut self, nexus: &NexusId, kind: ReservationType) {
        self.table.reservation = Some(Reservation {
            kind,
            holder: (!kind.is_all_registrants()).then(|| nexus.clone()),
        });
    }

    fn release(&mut self) {
        self.released |= self
            .table
            .reservation
            .take()
            .is_some_and(|reservation| reservation.kind.admits_registrants());
    }

    /// Removes the registrations, other than that of `sender`, whose keys `is_named` selects.
    fn preempt(&mut self, sender: &NexusId, is_named: impl Fn(u64) -> bool) {
        let removed = self
            .table
            .registrations
            .extract_if(.., |it| it.nexus != *sender && is_named(it.key));
        self.preempted
            .extend(removed.map(|registration| registration.nexus));
    }
}

#[cfg(test)]
mod tests;
