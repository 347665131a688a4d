//! How a volume appears as a SCSI logical unit.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::is_default;

/// Most registrations of one volume. A further one is refused with INSUFFICIENT REGISTRATION
/// RESOURCES.
pub const MAX_REGISTRATIONS: usize = 256;
/// The longest initiator name in bytes. A login allows 223, and conversion to lower case can
/// lengthen a name by half.
const MAX_INITIATOR_NAME: usize = 335;

/// How a volume appears as a SCSI logical unit.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScsiOptions {
    /// 4096, or `None` for 512. It never changes.
    #[serde(default, skip_serializing_if = "is_default")]
    pub logical_block_bytes: Option<u32>,
    /// No initiator may write.
    #[serde(default, skip_serializing_if = "is_default")]
    pub read_only: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    pub record: UnitRecord,
}

impl ScsiOptions {
    /// Bytes in a logical block.
    pub fn block_bytes(&self) -> u32 {
        self.logical_block_bytes
            .unwrap_or(Self::DEFAULT_BLOCK_BYTES)
    }

    pub(super) fn inherited(&self) -> Self {
        Self {
            logical_block_bytes: self.logical_block_bytes,
            read_only: false,
            record: UnitRecord::default(),
        }
    }

    pub(super) fn changed(&self, change: &ScsiChange) -> Self {
        let ScsiChange { read_only } = change;
        Self {
            logical_block_bytes: self.logical_block_bytes,
            read_only: read_only.unwrap_or(self.read_only),
            record: self.record.clone(),
        }
    }
}

#[doc(hidden)]
impl ScsiOptions {
    pub const DEFAULT_BLOCK_BYTES: u32 = 512;

    /// The options of a new volume.
    pub fn new(block_bytes: u32, read_only: bool) -> Self {
        let logical_block_bytes = (block_bytes != Self::DEFAULT_BLOCK_BYTES).then_some(block_bytes);
        Self {
            logical_block_bytes,
            read_only,
            record: UnitRecord::default(),
        }
    }
}

/// A change of [`ScsiOptions`]. The default changes nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScsiChange {
    #[serde(default, skip_serializing_if = "is_default")]
    pub read_only: Option<bool>,
}

/// The state that initiators have set with SCSI commands. Only the session's owner changes it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnitRecord {
    /// Grows by one with each change, so that a delayed request cannot undo a later one.
    pub version: u64,
    pub reservations: ReservationTable,
    /// The SWP bit of the control mode page.
    pub write_protect: bool,
    /// The D_SENSE bit of the control mode page.
    pub descriptor_sense: bool,
    /// A sanitize operation has begun and has not succeeded.
    pub sanitizing: bool,
}

/// The registrations and the persistent reservation of a logical unit (SPC-4 §5.12).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReservationTable {
    /// PRGENERATION.
    pub generation: u32,
    /// The APTPL bit of the latest registration. The table persists whatever its value.
    pub aptpl: bool,
    /// Oldest first, one for each nexus.
    pub registrations: Vec<Registration>,
    pub reservation: Option<Reservation>,
}

/// The reservation key of one I_T nexus.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Registration {
    pub nexus: NexusId,
    /// Never zero.
    pub key: u64,
}

/// A persistent reservation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reservation {
    pub kind: ReservationType,
    /// `None` for the "all registrants" types, which every registrant holds.
    pub holder: Option<NexusId>,
}

/// An I_T nexus. The target's name is that of the volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct NexusId {
    pub initiator: String,
    pub isid: [u8; 6],
    /// The target portal group tag, which is also the relative target port identifier.
    pub portal_group: u16,
}

impl NexusId {
    /// The name of the SCSI initiator port (RFC 7143 §4.4.2).
    pub fn initiator_port(&self) -> String {
        let isid = self
            .isid
            .iter()
            .fold(0, |isid, byte| isid << 8 | u64::from(*byte));
        format!("{},i,0x{isid:012x}", self.initiator)
    }
}

/// The types of persistent reservation, with their TYPE codes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ReservationType {
    WriteExclusive = 1,
    ExclusiveAccess = 3,
    WriteExclusiveRegistrantsOnly = 5,
    ExclusiveAccessRegistrantsOnly = 6,
    WriteExclusiveAllRegistrants = 7,
    ExclusiveAccessAllRegistrants = 8,
}

impl ReservationType {
    pub const ALL: [Self; 6] = [
        Self::WriteExclusive,
        Self::ExclusiveAccess,
        Self::WriteExclusiveRegistrantsOnly,
        Self::ExclusiveAccessRegistrantsOnly,
        Self::WriteExclusiveAllRegistrants,
        Self::ExclusiveAccessAllRegistrants,
    ];

    /// The type with this TYPE code.
    pub fn of_code(code: u32) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| *kind as u32 == code)
    }

    /// Whether any initiator may read.
    pub fn allows_reads(self) -> bool {
        matches!(
            self,
            Self::WriteExclusive
                | Self::WriteExclusiveRegistrantsOnly
                | Self::WriteExclusiveAllRegistrants
        )
    }

    /// Whether every registrant has full access.
    pub fn admits_registrants(self) -> bool {
        !matches!(self, Self::WriteExclusive | Self::ExclusiveAccess)
    }

    /// Whether every registrant is a holder.
    pub fn is_all_registrants(self) -> bool {
        matches!(
            self,
            Self::WriteExclusiveAllRegistrants | Self::ExclusiveAccessAllRegistrants
        )
    }
}

impl fmt::Display for ReservationType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.allows_reads() {
            "write exclusive"
        } else {
            "exclusive access"
        })?;
        match self {
            _ if self.is_all_registrants() => f.write_str(", all registrants"),
            _ if self.admits_registrants() => f.write_str(", registrants only"),
            _ => Ok(()),
        }
    }
}

impl ReservationTable {
    /// The key that a nexus has registered.
    pub fn key_of(&self, nexus: &NexusId) -> Option<u64> {
        self.registrations
            .iter()
            .find(|registration| registration.nexus == *nexus)
            .map(|it| it.key)
    }

    /// Whether a nexus holds the reservation.
    pub fn is_holder(&self, nexus: &NexusId) -> bool {
        self.reservation
            .as_ref()
            .is_some_and(|reservation| match &reservation.holder {
                Some(holder) => holder == nexus,
                None => self.key_of(nexus).is_some(),
            })
    }

    /// Checks the limits and the invariants.
    ///
    /// # Errors
    /// What is wrong with the table.
    pub fn check(&self) -> Result<(), &'static str> {
        if self.registrations.len() > MAX_REGISTRATIONS {
            return Err("has too many registrations");
        }
        for (at, Registration { nexus, key }) in self.registrations.iter().enumerate() {
            let is_repeated = self.registrations[..at]
                .iter()
                .any(|earlier| earlier.nexus == *nexus);
            if *key == 0 || nexus.initiator.len() > MAX_INITIATOR_NAME || is_repeated {
                return Err("has an invalid registration");
            }
        }
        let is_held = self
            .reservation
            .as_ref()
            .is_none_or(|Reservation { kind, holder }| match holder {
                Some(holder) => !kind.is_all_registrants() && self.key_of(holder).is_some(),
                None => kind.is_all_registrants() && !self.registrations.is_empty(),
            });
        if is_held {
            Ok(())
        } else {
            Err("has a reservation without a registered holder")
        }
    }
}
