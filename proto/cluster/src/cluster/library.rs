//! Sessions of the client library, which open under a name of their own and may borrow an exported
//! volume.

use super::{VolumeInfo, VolumeSession};

/// Whether `owner` names a library client. Such a name is `PROCESS@HOST`, and no gateway's name
/// contains `@`.
#[doc(hidden)]
pub fn is_library_client(owner: &str) -> bool {
    owner.contains('@')
}

impl VolumeSession {
    /// The library client that owns the volume now. Below feature level 4 there is none, because a
    /// library client uses a gateway's name.
    #[doc(hidden)]
    pub fn library_client(&self) -> Option<&str> {
        self.owner().filter(|owner| is_library_client(owner))
    }
}

#[doc(hidden)]
impl VolumeInfo {
    /// The library client for which the gateways leave the volume closed, even if it is exported.
    /// They resume when the client closes the volume or stops renewing its lease.
    pub fn borrower(&self) -> Option<&str> {
        self.lifecycle.claim.as_deref()
    }

    /// Whether an import has begun to write and has not finished. No gateway offers such a volume
    /// to hosts.
    pub fn is_incomplete(&self) -> bool {
        self.lifecycle.import_incomplete
    }

    /// Whether the gateways keep the volume from hosts, even if it is exported.
    pub fn is_withheld(&self) -> bool {
        self.borrower().is_some() || self.is_incomplete()
    }
}
