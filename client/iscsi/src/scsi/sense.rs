//! Sense data (SPC-5 §4.4).

/// Sense keys (SPC-5 table 49).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Key {
    /// No error.
    NoSense = 0x0,
    /// The logical unit cannot be accessed now.
    NotReady = 0x2,
    /// The medium has a defect.
    MediumError = 0x3,
    /// The device failed.
    HardwareError = 0x4,
    /// The command is invalid.
    IllegalRequest = 0x5,
    /// The device's state has changed since the last command.
    UnitAttention = 0x6,
    /// The blocks may not be written.
    DataProtect = 0x7,
    /// An EXTENDED COPY has failed.
    CopyAborted = 0xa,
    /// The command was aborted.
    AbortedCommand = 0xb,
    /// Data compared unequal.
    Miscompare = 0xe,
}

/// Which field of a command or parameter list is invalid (SPC-5 §4.4.2.4.2).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Field {
    /// In the CDB, or else in the data-out buffer.
    pub in_cdb: bool,
    /// Offset in bytes.
    pub byte: u16,
}

/// The sense data of a command that ended with CHECK CONDITION.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sense {
    /// Sense key.
    pub key: Key,
    /// Additional sense code and its qualifier, as one number.
    pub code: u16,
    /// The INFORMATION field: usually the first bad LBA.
    pub information: Option<u64>,
    /// The invalid field.
    pub field: Option<Field>,
    /// The completed part of a long operation, in 65,536ths.
    pub progress: Option<u16>,
}

impl Sense {
    /// Sense of a key and an additional sense code with qualifier.
    pub const fn new(key: Key, code: u16) -> Self {
        Sense {
            key,
            code,
            information: None,
            field: None,
            progress: None,
        }
    }

    /// NO ADDITIONAL SENSE INFORMATION.
    pub const NONE: Sense = Sense::new(Key::NoSense, 0);
    /// INVALID COMMAND OPERATION CODE.
    pub const INVALID_OPCODE: Sense = Sense::new(Key::IllegalRequest, 0x2000);
    /// LOGICAL BLOCK ADDRESS OUT OF RANGE.
    pub const LBA_OUT_OF_RANGE: Sense = Sense::new(Key::IllegalRequest, 0x2100);
    /// ACCESS DENIED - NO ACCESS RIGHTS.
    pub const ACCESS_DENIED: Sense = Sense::new(Key::IllegalRequest, 0x2002);
    /// LOGICAL UNIT NOT SUPPORTED.
    pub const NO_SUCH_LUN: Sense = Sense::new(Key::IllegalRequest, 0x2500);
    /// PARAMETER LIST LENGTH ERROR.
    pub const PARAMETER_LENGTH: Sense = Sense::new(Key::IllegalRequest, 0x1a00);
    /// SAVING PARAMETERS NOT SUPPORTED.
    pub const NO_SAVING: Sense = Sense::new(Key::IllegalRequest, 0x3900);
    /// MISCOMPARE DURING VERIFY OPERATION.
    pub const MISCOMPARE: Sense = Sense::new(Key::Miscompare, 0x1d00);
    /// UNEXPECTED UNSOLICITED DATA (RFC 7143 §11.4.7.2).
    pub const UNSOLICITED_DATA: Sense = Sense::new(Key::AbortedCommand, 0x0c0c);
    /// INCORRECT AMOUNT OF DATA (RFC 7143 §11.4.7.2).
    pub const DATA_AMOUNT: Sense = Sense::new(Key::AbortedCommand, 0x0c0d);
    /// PROTOCOL SERVICE CRC ERROR: write data is missing (RFC 7143 §11.4.7.2).
    pub const DATA_LOST: Sense = Sense::new(Key::AbortedCommand, 0x4705);
    /// POWER ON, RESET, OR BUS DEVICE RESET OCCURRED: the first unit attention of a new nexus.
    pub const NEW_NEXUS: Sense = Sense::new(Key::UnitAttention, 0x2900);
    /// POWER ON OCCURRED.
    pub const POWER_ON: Sense = Sense::new(Key::UnitAttention, 0x2901);
    /// BUS DEVICE RESET FUNCTION OCCURRED.
    pub const RESET: Sense = Sense::new(Key::UnitAttention, 0x2903);
    /// CAPACITY DATA HAS CHANGED.
    pub const CAPACITY_CHANGED: Sense = Sense::new(Key::UnitAttention, 0x2a09);
    /// MODE PARAMETERS CHANGED.
    pub const MODE_PARAMETERS_CHANGED: Sense = Sense::new(Key::UnitAttention, 0x2a01);
    /// WRITE PROTECTED.
    pub const WRITE_PROTECTED: Sense = Sense::new(Key::DataProtect, 0x2700);
    /// HARDWARE ERROR with INTERNAL TARGET FAILURE, for a failed write.
    pub const WRITE_FAILED: Sense = Sense::new(Key::HardwareError, 0x4400);
    /// SPACE ALLOCATION FAILED WRITE PROTECT.
    pub const NO_SPACE: Sense = Sense::new(Key::DataProtect, 0x2707);

    /// LOGICAL UNIT SOFTWARE WRITE PROTECTED.
    pub const SOFTWARE_PROTECTED: Sense = Sense::new(Key::DataProtect, 0x2702);
    /// RESERVATIONS PREEMPTED.
    pub const RESERVATIONS_PREEMPTED: Sense = Sense::new(Key::UnitAttention, 0x2a03);
    /// RESERVATIONS RELEASED.
    pub const RESERVATIONS_RELEASED: Sense = Sense::new(Key::UnitAttention, 0x2a04);
    /// REGISTRATIONS PREEMPTED.
    pub const REGISTRATIONS_PREEMPTED: Sense = Sense::new(Key::UnitAttention, 0x2a05);
    /// ASYMMETRIC ACCESS STATE CHANGED.
    pub const ACCESS_STATE_CHANGED: Sense = Sense::new(Key::UnitAttention, 0x2a06);
    /// INVALID RELEASE OF PERSISTENT RESERVATION.
    pub const INVALID_RELEASE: Sense = Sense::new(Key::IllegalRequest, 0x2604);
    /// INSUFFICIENT REGISTRATION RESOURCES.
    pub const TOO_MANY_REGISTRATIONS: Sense = Sense::new(Key::IllegalRequest, 0x5504);
    /// SANITIZE COMMAND FAILED.
    pub const SANITIZE_FAILED: Sense = Sense::new(Key::MediumError, 0x3103);

    /// LOGICAL UNIT NOT READY, SANITIZE IN PROGRESS.
    pub const fn sanitizing(progress: u16) -> Self {
        Sense {
            progress: Some(progress),
            ..Sense::new(Key::NotReady, 0x041b)
        }
    }

    /// INVALID FIELD IN CDB at this byte.
    pub const fn in_cdb(byte: u16) -> Self {
        Sense {
            field: Some(Field { in_cdb: true, byte }),
            ..Sense::new(Key::IllegalRequest, 0x2400)
        }
    }

    /// INVALID FIELD IN PARAMETER LIST at this byte.
    pub const fn in_list(byte: u16) -> Self {
        Sense {
            field: Some(Field {
                in_cdb: false,
                byte,
            }),
            ..Sense::new(Key::IllegalRequest, 0x2600)
        }
    }

    /// UNRECOVERED READ ERROR at this LBA.
    pub const fn medium(lba: u64) -> Self {
        Sense {
            information: Some(lba),
            ..Sense::new(Key::MediumError, 0x1100)
        }
    }

    fn key_specific(&self) -> [u8; 3] {
        let (flags, value) = match (self.field, self.progress) {
            (Some(field), _) => (0x80 | u8::from(field.in_cdb) << 6, field.byte),
            (None, Some(progress)) => (0x80, progress),
            (None, None) => (0, 0),
        };
        let [high, low] = value.to_be_bytes();
        [flags, high, low]
    }

    /// The sense data of a response, given the D_SENSE bit. Resets and MODE PARAMETERS CHANGED
    /// always have the fixed format, because the initiator may not know that bit then (SPC-5
    /// §4.4.1).
    pub fn encode(&self, descriptor: bool) -> Vec<u8> {
        let is_fixed =
            !descriptor || self.code >> 8 == 0x29 || *self == Sense::MODE_PARAMETERS_CHANGED;
        if is_fixed {
            self.fixed().to_vec()
        } else {
            self.descriptor()
        }
    }

    /// Fixed format, 18 bytes (SPC-5 §4.4.3). As specified there, INFORMATION is omitted if it
    /// exceeds 32 bits.
    pub fn fixed(&self) -> [u8; 18] {
        let mut bytes = [0; 18];
        bytes[0] = 0x70;
        bytes[2] = self.key as u8;
        if let Some(information) = self.information.and_then(|i| u32::try_from(i).ok()) {
            bytes[0] |= 0x80;
            bytes[3..7].copy_from_slice(&information.to_be_bytes());
        }
        bytes[7] = 10;
        bytes[12..14].copy_from_slice(&self.code.to_be_bytes());
        bytes[15..18].copy_from_slice(&self.key_specific());
        bytes
    }

    /// Descriptor format (SPC-5 §4.4.2).
    pub fn descriptor(&self) -> Vec<u8> {
        let [asc, ascq] = self.code.to_be_bytes();
        let mut bytes = vec![0x72, self.key as u8, asc, ascq, 0, 0, 0, 0];
        if let Some(information) = self.information {
            bytes.extend([0x00, 0x0a, 0x80, 0]);
            bytes.extend(information.to_be_bytes());
        }
        if self.field.is_some() || self.progress.is_some() {
            let [a, b, c] = self.key_specific();
            bytes.extend([0x02, 0x06, 0, 0, a, b, c, 0]);
        }
        bytes[7] = (bytes.len() - 8) as u8;
        bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sense_has_its_golden_bytes() {
        let sense = Sense::medium(0x1234);
        assert_eq!(
            sense.fixed(),
            [
                0xf0, 0, 3, 0, 0, 0x12, 0x34, 10, 0, 0, 0, 0, 0x11, 0, 0, 0, 0, 0
            ]
        );
        assert_eq!(
            sense.descriptor(),
            [
                0x72, 3, 0x11, 0, 0, 0, 0, 12, 0, 10, 0x80, 0, 0, 0, 0, 0, 0, 0, 0x12, 0x34
            ]
        );
        assert_eq!(
            Sense::in_cdb(2).fixed(),
            [
                0x70, 0, 5, 0, 0, 0, 0, 10, 0, 0, 0, 0, 0x24, 0, 0, 0xc0, 0, 2
            ]
        );
        assert_eq!(Sense::medium(1 << 32).fixed()[0], 0x70);
    }
}
