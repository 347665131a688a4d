//! Moves a credential directory to a new CA.
//!
//! Every step leaves a directory that opens, so a crash or a concurrent reader needs no journal:
//!
//! 1. `ca.crt` gets the new CA in front of the old one.
//! 2. `identity.key.new` gets a new key.
//! 3. `identity.crt` gets that key's certificate. Readers use whichever key fits the certificate.
//! 4. The new key replaces `identity.key`.
//! 5. When the rotation has finished, `ca.crt` loses the old CA.

use std::fs::File;
use std::io;

use proto_cluster::cluster::CaRotation;
use rcgen::PublicKeyData;
use rustls::pki_types::CertificateDer;

use super::credentials::{
    CA, CA_KEY, CERTIFICATE, ENDORSEMENT, KEY, NEXT_CA_KEY, NEXT_KEY, certifies,
};
use super::endorsement::generation_of;
use super::{Authority, CredentialDir, CredentialError, Identity, Keyring};

type Result<T = ()> = std::result::Result<T, CredentialError>;

#[doc(hidden)]
impl CredentialDir {
    /// Excludes other writers, in any process, until the file is dropped. Completes an interrupted
    /// step 4.
    pub(super) fn lock(&self) -> Result<File> {
        let failed = |error: io::Error| self.error("", format!("cannot lock: {error}"));
        let lock = File::open(self.path()).map_err(failed)?;
        let operation = rustix::fs::FlockOperation::LockExclusive;
        rustix::io::retry_on_intr(|| rustix::fs::flock(&lock, operation))
            .map_err(|error| failed(error.into()))?;
        self.promote_next_key()?;
        Ok(lock)
    }

    fn promote_next_key(&self) -> Result {
        let (Some(key), Some(certificate)) = (self.key(NEXT_KEY)?, self.certificate(CERTIFICATE)?)
        else {
            return Ok(());
        };
        if !certifies(&certificate, &key) {
            return Ok(());
        }
        let path = self.path().join(KEY);
        let renamed = std::fs::rename(self.path().join(NEXT_KEY), &path);
        renamed
            .and_then(|()| proto_base::file::sync_parent(&path))
            .map_err(|error| self.error(KEY, error))
    }

    pub(super) fn remove(&self, name: &str) -> Result {
        let path = self.path().join(name);
        match std::fs::remove_file(&path).and_then(|()| proto_base::file::sync_parent(&path)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                Err(self.error(name, format!("cannot remove: {error}")))
            }
            _ => Ok(()),
        }
    }

    /// The public key for a certificate from the next CA. It stays the same until [`Self::switch`]
    /// has succeeded.
    ///
    /// # Errors
    /// If the key cannot be read or written.
    pub fn next_public_key(&self) -> Result<Vec<u8>> {
        let _lock = self.lock()?;
        Ok(self.key_or_new(NEXT_KEY)?.subject_public_key_info())
    }

    /// Stores a newer CA's certificate for [`Self::next_public_key`]. Older CAs stay trusted.
    /// Nothing changes if another process has already made the switch.
    pub(super) fn switch(&self, ca: &[u8], certificate: &[u8]) -> Result<Identity> {
        let _lock = self.lock()?;
        let old = self.load()?.ok_or_else(|| self.incomplete())?.identity;
        if old.generation >= generation_of(ca) {
            return self.remove(NEXT_KEY).map(|()| old);
        }
        let new = self
            .assemble(vec![ca.to_vec().into()], certificate.to_vec().into())?
            .identity;
        if (new.cluster, &new.principal) != (old.cluster, &old.principal) {
            return Err(self.occupied(&old));
        }
        self.trust(ca)?;
        self.write_certificate(CERTIFICATE, certificate)?;
        self.promote_next_key()?;
        Ok(new)
    }

    /// Stores a newer CA's certificate for [`Self::next_public_key`], and stops trusting older CAs.
    ///
    /// # Errors
    /// If the certificate is for another key or identity, or the directory cannot be written.
    pub fn replace_identity(&self, ca: &[u8], certificate: &[u8]) -> Result<Identity> {
        let identity = self.switch(ca, certificate)?;
        let _lock = self.lock()?;
        self.distrust_before(identity.generation).map(|()| identity)
    }

    /// Trusts the CAs that `rotation` accepts.
    pub(super) fn follow(&self, rotation: &CaRotation) -> Result {
        let _lock = self.lock()?;
        let own = self
            .load()?
            .ok_or_else(|| self.incomplete())?
            .identity
            .generation;
        if let Some(successor) = &rotation.successor {
            let decode = |text| hex::decode(text).map_err(|error| self.error(CA, error));
            self.write_certificate(ENDORSEMENT, &decode(&successor.endorsement)?)?;
            self.trust(&decode(&successor.certificate)?)?;
        }
        // The directory would not open without the CA of its own certificate.
        self.distrust_before(rotation.oldest_generation.min(own))
    }

    fn trust(&self, ca: &[u8]) -> Result {
        let mut trusted = self.certificates(CA)?;
        if trusted
            .iter()
            .any(|known| generation_of(known) >= generation_of(ca))
        {
            return Ok(());
        }
        trusted.insert(0, ca.to_vec().into());
        self.write_certificates(CA, &trusted)
    }

    fn distrust_before(&self, generation: u32) -> Result {
        let (kept, dropped): (Vec<CertificateDer>, _) = self
            .certificates(CA)?
            .into_iter()
            .partition(|ca| generation_of(ca) >= generation);
        if dropped.is_empty() {
            return Ok(());
        }
        if Authority::open(self.path())?
            .is_some_and(|authority| authority.generation() < generation)
        {
            Keyring::open(self)?.keep_derived_key()?;
            self.remove(CA_KEY)?;
            self.remove(NEXT_CA_KEY)?;
        }
        if kept.len() == 1 {
            self.remove(ENDORSEMENT)?;
        }
        self.write_certificates(CA, &kept)
    }
}

impl Authority {
    /// Returns true if `dir` has the key of its newest CA. It first takes that key from
    /// [`Self::create_successor`], if this node made it.
    ///
    /// # Errors
    /// If the directory cannot be read or written.
    #[doc(hidden)]
    pub fn adopt_own_successor(dir: &CredentialDir) -> Result<bool> {
        let Some(newest) = dir.ca()? else {
            return Ok(false);
        };
        if let Some(key) = dir.key(NEXT_CA_KEY)?.filter(|key| certifies(&newest, key)) {
            Self::import_key(dir.path(), key.serialized_der())?;
        }
        Ok(dir.key(CA_KEY)?.is_some_and(|key| certifies(&newest, &key)))
    }
}
