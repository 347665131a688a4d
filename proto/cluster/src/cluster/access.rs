//! Which initiators may log in to a volume, and the CHAP credentials that they prove it with.

use std::fmt;
use std::net::IpAddr;
use std::ops::RangeInclusive;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

/// The name of the entry that applies to every initiator without an entry of its own.
pub const ANY_INITIATOR: &str = "*";
/// Most entries in one access list. A further one is refused.
pub const MAX_ACCESS_ENTRIES: usize = 64;
/// Most networks in one entry.
pub const MAX_NETWORKS: usize = 16;
/// The longest iSCSI name in bytes (RFC 7143 §4.2.7.1). An NQN has the same limit.
const MAX_ISCSI_NAME: usize = 223;
/// The longest CHAP user name in bytes: a text value (RFC 7143 §6.1).
const MAX_CHAP_USER: usize = 255;
/// Length of a CHAP secret in bytes. RFC 7143 §9.2.1 asks for at least 96 bits.
const SECRET_BYTES: RangeInclusive<usize> = 12..=255;
/// The longest [`StoredChap::sealed`] in bytes.
const MAX_SEALED: usize = 1536;

/// Which initiators may log in to a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeAccess {
    /// Whether only `entries` may log in. Otherwise there are no entries, and any initiator may.
    pub restricted: bool,
    /// Sorted by initiator name.
    pub entries: Vec<AccessEntry>,
}

impl VolumeAccess {
    /// The entry of exactly this name.
    pub fn entry(&self, name: &str) -> Option<&AccessEntry> {
        self.entries.iter().find(|entry| entry.initiator == name)
    }

    /// The entry that decides about an initiator: its own, or else the one for [`ANY_INITIATOR`].
    pub fn entry_for(&self, initiator: &str) -> Option<&AccessEntry> {
        self.entry(initiator).or_else(|| self.entry(ANY_INITIATOR))
    }
}

/// The terms on which an initiator may log in.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessEntry {
    /// An iSCSI name or a host NQN in lower case, or [`ANY_INITIATOR`].
    pub initiator: String,
    /// The source networks. Empty admits any address.
    pub networks: Vec<IpNet>,
    /// The disk is write-protected for this initiator.
    pub read_only: bool,
    /// Set if the initiator must authenticate.
    pub chap: Option<StoredChap>,
}

impl AccessEntry {
    /// Whether the entry admits logins from this address.
    pub fn covers(&self, address: IpAddr) -> bool {
        self.networks.is_empty()
            || self
                .networks
                .iter()
                .any(|network| network.contains(&address.to_canonical()))
    }

    /// Checks the names and the limits.
    ///
    /// # Errors
    /// What is wrong.
    pub fn check(&self) -> Result<(), String> {
        if initiator_name(&self.initiator)? != self.initiator {
            return Err("the initiator name is not in lower case".into());
        }
        if self.networks.len() > MAX_NETWORKS {
            return Err(format!(
                "{} networks, at most {MAX_NETWORKS} are allowed",
                self.networks.len()
            ));
        }
        let Some(chap) = &self.chap else {
            return Ok(());
        };
        if !(1..=MAX_SEALED).contains(&chap.sealed.len()) {
            return Err(format!("sealed secrets of {} bytes", chap.sealed.len()));
        }
        [&chap.user]
            .into_iter()
            .chain(&chap.mutual_user)
            .try_for_each(|user| chap_user(user).map(drop))
    }
}

/// CHAP credentials as raft stores them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredChap {
    /// The initiator's CHAP name.
    pub user: String,
    /// The target's CHAP name, for mutual CHAP.
    pub mutual_user: Option<String>,
    /// A command generated the credentials for its own use, and may replace them.
    pub generated: bool,
    /// The [`ChapSecrets`] in hexadecimal, encrypted under the storage nodes' key.
    pub sealed: String,
}

impl StoredChap {
    /// The credentials, given their secrets.
    pub fn with(&self, secrets: &ChapSecrets) -> Chap {
        let mutual = self.mutual_user.clone().zip(secrets.mutual.clone());
        Chap {
            initiator: ChapIdentity {
                user: self.user.clone(),
                secret: secrets.initiator.clone(),
            },
            target: mutual.map(|(user, secret)| ChapIdentity { user, secret }),
        }
    }
}

/// The secrets of one entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChapSecrets {
    /// Authenticates the initiator.
    pub initiator: ChapSecret,
    /// Authenticates the target, for mutual CHAP.
    pub mutual: Option<ChapSecret>,
}

/// The credentials of one initiator at one target.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Chap {
    /// Authenticates the initiator.
    pub initiator: ChapIdentity,
    /// Authenticates the target, for mutual CHAP.
    pub target: Option<ChapIdentity>,
}

/// One side's CHAP name and secret.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChapIdentity {
    /// CHAP_N.
    pub user: String,
    /// The key of CHAP_R.
    pub secret: ChapSecret,
}

/// A CHAP secret. It is never printed, is compared in constant time, and is erased when dropped.
#[derive(Clone, Eq)]
pub struct ChapSecret(Zeroizing<String>);

impl ChapSecret {
    /// Checks a secret.
    ///
    /// # Errors
    /// What is wrong, without quoting the secret.
    pub fn new(text: &str) -> Result<Self, String> {
        if !SECRET_BYTES.contains(&text.len()) {
            let (least, most) = SECRET_BYTES.into_inner();
            return Err(format!("a CHAP secret must have {least} to {most} bytes"));
        }
        if text.contains(char::is_control) {
            return Err("a CHAP secret must be one line of text".into());
        }
        Ok(Self(Zeroizing::new(text.to_owned())))
    }

    /// A random secret of 128 bits.
    pub fn generate() -> Self {
        let mut bytes = Zeroizing::new([0; 16]);
        aws_lc_rs::rand::fill(&mut *bytes).expect("the kernel provides random numbers");
        Self(Zeroizing::new(hex::encode(bytes.as_slice())))
    }

    /// The secret itself.
    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl PartialEq for ChapSecret {
    fn eq(&self, other: &Self) -> bool {
        aws_lc_rs::constant_time::verify_slices_are_equal(self.0.as_bytes(), other.0.as_bytes())
            .is_ok()
    }
}

impl fmt::Debug for ChapSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(secret)")
    }
}

/// Checks an entry's initiator name, and returns it in lower case, the form in which names are
/// compared.
///
/// # Errors
/// What is wrong.
pub fn initiator_name(text: &str) -> Result<String, String> {
    let name = text.to_lowercase();
    if name.len() > MAX_ISCSI_NAME {
        return Err(format!(
            "an initiator name has at most {MAX_ISCSI_NAME} bytes"
        ));
    }
    let has_type = ["iqn.", "eui.", "naa.", "nqn."]
        .iter()
        .any(|kind| name.len() > kind.len() && name.starts_with(kind));
    if name == ANY_INITIATOR
        || has_type && !name.contains(|c: char| c.is_control() || c.is_whitespace() || c == '*')
    {
        return Ok(name);
    }
    Err("an initiator name begins with iqn., eui. or naa., or with nqn. for NVMe, and has no spaces or wildcards (on \
         Linux, see /etc/iscsi/initiatorname.iscsi or /etc/nvme/hostnqn); '*' alone stands for any initiator"
        .into())
}

/// Checks a CHAP user name.
///
/// # Errors
/// What is wrong.
pub fn chap_user(text: &str) -> Result<String, String> {
    if (1..=MAX_CHAP_USER).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_graphic())
    {
        Ok(text.to_owned())
    } else {
        Err(format!(
            "a CHAP user name has 1 to {MAX_CHAP_USER} ASCII characters, without spaces"
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn initiator_names_are_checked_and_normalised() {
        assert_eq!(
            initiator_name("IQN.1991-05.com.microsoft:WIN_1").unwrap(),
            "iqn.1991-05.com.microsoft:win_1"
        );
        assert!(
            [
                "*",
                "eui.02004567A425678D",
                "nqn.2014-08.org.nvmexpress:uuid:1"
            ]
            .iter()
            .all(|name| initiator_name(name).is_ok())
        );
        for bad in [
            "",
            "tank",
            "iqn.",
            "iqn.a b",
            "iqn.a\n",
            "iqn.2026-01.example:*",
            &"iqn.".repeat(56),
        ] {
            assert!(initiator_name(bad).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn secrets_are_checked_and_never_printed() {
        for bad in ["eleven-char", "twelve\nchars", &"x".repeat(256)] {
            assert!(!ChapSecret::new(bad).unwrap_err().contains(bad));
        }
        let secret = ChapSecret::generate();
        assert_eq!(ChapSecret::new(secret.expose()).unwrap(), secret);
        assert_ne!(ChapSecret::generate(), secret);
        assert!(!format!("{secret:?}").contains(secret.expose()));
    }
}
