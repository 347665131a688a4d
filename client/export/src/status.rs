//! What the export layer tells a host. Each front end maps these types to its protocol's status
//! codes.

use crate::block::DeviceState;

/// Why a request had no effect, or did not finish.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// A reservation excludes the host, or its reservation key is wrong.
    Conflict,
    /// Another host has preempted this one and aborted its commands.
    Preempted,
    /// An administrator has made the volume or the session read-only.
    ReadOnly,
    /// A host has write-protected the volume.
    WriteProtected,
    /// A compare-and-write found other data, first at this byte offset in the request.
    Miscompare { offset: u64 },
    /// A sanitize operation is running. `progress` is in 65,536ths.
    Sanitizing { progress: u16 },
    /// The latest sanitize operation did not finish.
    SanitizeFailed,
    /// The cluster's feature level is too low to store the change.
    Unsupported,
    /// A release names another type than that of the reservation.
    InvalidRelease,
    /// A preemption names a type of reservation that does not exist.
    InvalidType,
    /// The key to preempt or to register for another host is zero.
    InvalidKey,
    /// A reservation cannot move to its own holder, or to a port that does not exist.
    InvalidDestination,
    /// The volume has [`MAX_REGISTRATIONS`](proto_cluster::cluster::MAX_REGISTRATIONS) already.
    TooManyRegistrations,
}

/// A change that a host did not cause, and must learn of.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Notice {
    /// The caches of all replicas were lost (R9).
    CacheLost,
    /// The volume has grown.
    Grown,
    /// The write protection or another [setting](crate::change::Settings) has changed.
    SettingsChanged,
    /// The ports have changed, or which of them are optimised.
    PortsChanged,
    /// Another host has cleared all registrations.
    ReservationsCleared,
    /// The reservation that gave this host access was released, or has a new type.
    ReservationReleased,
    /// Another host has removed this host's registration.
    RegistrationPreempted,
}

impl Notice {
    /// The notices for a session that last saw the device in the state `old`.
    pub fn between(old: DeviceState, new: DeviceState) -> impl Iterator<Item = Self> {
        let lost = (old.power_on != new.power_on).then_some(Self::CacheLost);
        let grown = (old.capacity != new.capacity).then_some(Self::Grown);
        lost.into_iter().chain(grown)
    }
}

/// Why a front end must end a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Termination {
    /// The host has logged in again on the same path.
    Reinstated,
    /// The host has logged in again from the same address, and this session no longer answers.
    Abandoned,
    /// The access list no longer admits the session.
    Revoked,
    /// An administrator has ended the session.
    Disconnected,
}
