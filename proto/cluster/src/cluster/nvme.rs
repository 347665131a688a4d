//! The protocol of a volume's export, and the names and keys of NVMe/TCP. They need feature
//! level 4.

use std::fmt;
use std::str::FromStr;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use super::{Chap, ChapIdentity, ChapSecret, ClusterView, GatewayInfo, NexusId, VolumeInfo};

/// Stands for the CHAP names, which DH-HMAC-CHAP does not have.
pub const DHCHAP_USER: &str = "dh-hmac-chap";
/// The lengths of a DH-HMAC-CHAP key in bytes. Hash 1, 2 or 3 needs the first, second or third.
const KEY_BYTES: [usize; 3] = [32, 48, 64];
/// Separates the host NQN from the host identifier in a registrant's name.
const HOST_ID_SEPARATOR: &str = ",h,";

/// How hosts reach a volume. A volume has one protocol at a time, so that no host can bypass a
/// reservation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Protocol {
    #[default]
    Iscsi,
    /// NVMe/TCP.
    Nvme,
}

impl Protocol {
    /// The protocol that the name of a target or an initiator belongs to.
    pub fn of_name(name: &str) -> Self {
        if name.starts_with("nqn.") {
            Self::Nvme
        } else {
            Self::Iscsi
        }
    }

    /// The name for sentences. `Display` gives the name for options and JSON.
    pub fn title(self) -> &'static str {
        match self {
            Self::Iscsi => "iSCSI",
            Self::Nvme => "NVMe/TCP",
        }
    }
}

impl fmt::Display for Protocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Iscsi => "iscsi",
            Self::Nvme => "nvme",
        })
    }
}

impl FromStr for Protocol {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "iscsi" => Ok(Self::Iscsi),
            "nvme" => Ok(Self::Nvme),
            _ => Err(format!("{text:?} is not a protocol; write iscsi or nvme")),
        }
    }
}

impl VolumeInfo {
    pub fn protocol(&self) -> Protocol {
        self.options.protocol
    }

    /// The NGUID and the UUID of its NVMe namespace.
    pub fn nguid(&self) -> [u8; 16] {
        self.id.0.into_bytes()
    }
}

impl GatewayInfo {
    /// `host:port`, or `None` if the gateway does not serve this protocol.
    pub fn portal_for(&self, protocol: Protocol) -> Option<&str> {
        match protocol {
            Protocol::Iscsi => Some(&self.portal),
            Protocol::Nvme => self.nvme_portal.as_deref(),
        }
    }
}

impl ClusterView {
    /// The subsystem NQN of this cluster's volume.
    pub fn nqn(&self, volume: &str) -> String {
        self.iqn_prefix.nqn(volume)
    }

    /// The volume's IQN or NQN, according to its protocol.
    pub fn target_name(&self, volume: &VolumeInfo) -> String {
        match volume.protocol() {
            Protocol::Iscsi => self.iqn(&volume.name),
            Protocol::Nvme => self.nqn(&volume.name),
        }
    }
}

impl NexusId {
    /// An NVMe host as a registrant. It is the same through every controller and at both gateways.
    pub fn nvme(host_nqn: &str, host_id: [u8; 16]) -> Self {
        let initiator = format!(
            "{}{HOST_ID_SEPARATOR}{}",
            host_nqn.to_ascii_lowercase(),
            hex::encode(host_id)
        );
        Self {
            initiator,
            ..Self::default()
        }
    }

    /// The host NQN and the host identifier, if the registrant is an NVMe host.
    pub fn nvme_host(&self) -> Option<(&str, [u8; 16])> {
        if self.portal_group != 0 {
            return None;
        }
        let (nqn, digits) = self.initiator.rsplit_once(HOST_ID_SEPARATOR)?;
        let mut host_id = [0; 16];
        hex::decode_to_slice(digits, &mut host_id).ok()?;
        Some((nqn, host_id))
    }
}

/// A DH-HMAC-CHAP key before its transformation.
pub struct DhchapKey {
    /// The hash that transforms it: 0 for none, 1 for SHA-256, 2 for SHA-384, 3 for SHA-512.
    pub hash: u8,
    pub bytes: Zeroizing<Vec<u8>>,
}

impl ChapSecret {
    /// A random DH-HMAC-CHAP key of 256 bits.
    pub fn generate_dhchap() -> Self {
        let mut bytes = Zeroizing::new([0; KEY_BYTES[0] + 4]);
        let (key, crc) = bytes.split_at_mut(KEY_BYTES[0]);
        aws_lc_rs::rand::fill(key).expect("the kernel provides random numbers");
        crc.copy_from_slice(&crc32fast::hash(key).to_le_bytes());
        let encoded = Zeroizing::new(STANDARD.encode(bytes.as_slice()));
        Self::new(&Zeroizing::new(["DHHC-1:00:", &encoded, ":"].concat()))
            .expect("one line of 59 bytes")
    }

    /// Decodes `DHHC-1:HASH:BASE64:`, which holds the key and then its CRC-32 in little-endian
    /// order.
    ///
    /// # Errors
    /// What is wrong, without quoting the secret.
    pub fn dhchap_key(&self) -> Result<DhchapKey, String> {
        let invalid = |why: &str| {
            format!("the DH-HMAC-CHAP key {why}; `nvme gen-dhchap-key` makes a valid one")
        };
        let fields: Vec<&str> = self.expose().split(':').collect();
        let ["DHHC-1", hash, encoded, ""] = fields[..] else {
            return Err(invalid("does not have the form DHHC-1:00:BASE64:"));
        };
        let hash = ["00", "01", "02", "03"]
            .iter()
            .position(|known| *known == hash);
        let hash = hash.ok_or_else(|| invalid("names an unknown hash"))?;
        let decoded = Zeroizing::new(
            STANDARD
                .decode(encoded)
                .map_err(|_| invalid("is not valid base64"))?,
        );
        let lengths = if hash == 0 {
            &KEY_BYTES[..]
        } else {
            &KEY_BYTES[hash - 1..hash]
        };
        let parts = decoded
            .split_last_chunk::<4>()
            .filter(|(key, _)| lengths.contains(&key.len()));
        let (key, crc) = parts.ok_or_else(|| invalid("has the wrong length"))?;
        if crc32fast::hash(key) != u32::from_le_bytes(*crc) {
            return Err(invalid("fails its checksum"));
        }
        Ok(DhchapKey {
            hash: hash as u8,
            bytes: Zeroizing::new(key.to_vec()),
        })
    }
}

impl Chap {
    /// The credentials of an NVMe host. With a controller key, the host can also authenticate the
    /// gateway.
    ///
    /// # Errors
    /// A key is malformed, or both keys are the same.
    pub fn dhchap(host: ChapSecret, controller: Option<ChapSecret>) -> Result<Self, String> {
        let host_key = host.dhchap_key()?;
        if controller
            .as_ref()
            .map(ChapSecret::dhchap_key)
            .transpose()?
            .is_some_and(|key| key.bytes == host_key.bytes)
        {
            return Err("the host's key and the controller's key must differ".into());
        }
        let identity = |secret| ChapIdentity {
            user: DHCHAP_USER.into(),
            secret,
        };
        Ok(Self {
            initiator: identity(host),
            target: controller.map(identity),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The bytes 0 to 31 and their CRC-32.
    const KEY: &str = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh+KfiaR";

    fn secret(hash: &str, encoded: &str) -> ChapSecret {
        ChapSecret::new(&format!("DHHC-1:{hash}:{encoded}:")).unwrap()
    }

    #[test]
    fn dhchap_key_is_decoded_and_checked() {
        let key = secret("01", KEY).dhchap_key().unwrap();
        assert_eq!((key.hash, key.bytes.to_vec()), (1, (0..32).collect()));
        for (bad, why) in [
            (ChapSecret::generate(), "form"),
            (secret("04", KEY), "unknown hash"),
            (secret("02", KEY), "length"),
            (secret("00", "AAAA"), "length"),
            (secret("00", "?"), "base64"),
            (secret("00", &KEY.replacen('A', "B", 1)), "checksum"),
        ] {
            let error = bad.dhchap_key().err().unwrap();
            assert!(
                error.contains(why) && !error.contains(bad.expose()),
                "{error}"
            );
        }
    }

    #[test]
    fn host_and_controller_need_different_keys() {
        assert!(
            Chap::dhchap(
                ChapSecret::generate_dhchap(),
                Some(ChapSecret::generate_dhchap())
            )
            .is_ok()
        );
        assert!(
            Chap::dhchap(secret("00", KEY), Some(secret("01", KEY)))
                .unwrap_err()
                .contains("differ")
        );
    }

    #[test]
    fn nvme_registrant_keeps_its_name_and_identifier() {
        assert_eq!(
            NexusId::nvme("nqn.A,h,b", [7; 16]).nvme_host(),
            Some(("nqn.a,h,b", [7; 16]))
        );
        assert_eq!(
            NexusId {
                portal_group: 1,
                ..NexusId::nvme("iqn.a", [7; 16])
            }
            .nvme_host(),
            None
        );
    }
}
