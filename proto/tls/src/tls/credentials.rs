//! The credential directory of one identity.
//!
//! | File | Contents |
//! |---|---|
//! | `identity.key` | The private key, which never leaves the host |
//! | `identity.crt` | The certificate. It is written last, so it marks the directory as complete |
//! | `ca.crt` | The cluster's CA. During a rotation, the old CA follows the new one |
//! | `endorsement.crt`, `*.key.new` | Only during a rotation |
//! | `mode` | The [`TlsMode`]. Without the file, TLS is required |
//! | `ca.key`, `sealing.keys`, `pending/` | Storage nodes only |

use std::fs::{DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use proto_cluster::cluster::TlsMode;
use rcgen::{KeyPair, PublicKeyData};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, ServerConfig};
use zeroize::Zeroizing;

use super::endorsement::generation_of;
use super::{Identity, sha256, verifier};

pub(super) const KEY: &str = "identity.key";
pub(super) const NEXT_KEY: &str = "identity.key.new";
pub(super) const CERTIFICATE: &str = "identity.crt";
const MODE: &str = "mode";
pub(super) const CA: &str = "ca.crt";
pub(super) const CA_KEY: &str = "ca.key";
pub(super) const NEXT_CA_KEY: &str = "ca.key.new";
pub(super) const ENDORSEMENT: &str = "endorsement.crt";

/// A credential file cannot be read, written or used.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{path}: {why}")]
pub struct CredentialError {
    pub path: PathBuf,
    pub why: String,
}

type Result<T> = std::result::Result<T, CredentialError>;

/// A complete identity, ready for handshakes.
#[derive(Debug)]
pub(super) struct Credentials {
    pub identity: Identity,
    /// The CA of this identity's certificate.
    pub ca: CertificateDer<'static>,
    /// The generations of the oldest and the newest trusted CA.
    pub trusted: (u32, u32),
    pub has_endorsement: bool,
    /// The certificates that it was built from.
    chain: Vec<CertificateDer<'static>>,
    pub client: Arc<ClientConfig>,
    pub server: Arc<ServerConfig>,
}

/// The identity in `dir`, if the directory has a certificate.
///
/// # Errors
/// If the files are unreadable or do not belong together.
pub fn identity_in(dir: impl AsRef<Path>) -> Result<Option<Identity>> {
    Ok(CredentialDir::new(dir.as_ref())
        .load()?
        .map(|credentials| credentials.identity))
}

/// Whether the DER certificate is for this key.
pub(super) fn certifies(certificate: &[u8], key: &KeyPair) -> bool {
    let parsed = x509_parser::parse_x509_certificate(certificate);
    parsed.is_ok_and(|(_, parsed)| parsed.public_key().raw == key.subject_public_key_info())
}

/// A credential directory. Every write is atomic and durable.
#[derive(Clone, Debug)]
pub struct CredentialDir(PathBuf);

impl CredentialDir {
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self(path.into())
    }

    pub fn path(&self) -> &Path {
        &self.0
    }

    /// The identity's public key as DER SubjectPublicKeyInfo. Creates the directory and the key if
    /// necessary.
    ///
    /// # Errors
    /// If the key cannot be read or written.
    pub fn public_key(&self) -> Result<Vec<u8>> {
        Ok(self.key_or_new(KEY)?.subject_public_key_info())
    }

    /// Stores a certificate for the directory's key.
    ///
    /// # Errors
    /// If the certificate does not fit the key or the CA, or the directory holds another identity.
    /// Nothing changes then.
    pub fn install(&self, ca: &[u8], certificate: &[u8]) -> Result<Identity> {
        self.install_in_mode(ca, certificate, None)
    }

    pub(super) fn install_in_mode(
        &self,
        ca: &[u8],
        certificate: &[u8],
        mode: Option<TlsMode>,
    ) -> Result<Identity> {
        let new = self.assemble(vec![ca.to_vec().into()], certificate.to_vec().into())?;
        let _lock = self.lock()?;
        match self.load()? {
            Some(old) if old.ca != new.ca || old.identity.principal != new.identity.principal => {
                return Err(self.occupied(&old.identity));
            }
            Some(_) => {}
            None => {
                self.write_certificate(CA, ca)?;
                self.write_mode(mode.unwrap_or(TlsMode::Required))?;
            }
        }
        self.write_certificate(CERTIFICATE, certificate)?;
        Ok(new.identity)
    }

    /// The error for a directory that already holds `identity`.
    pub fn occupied(&self, identity: &Identity) -> CredentialError {
        let Identity {
            principal, cluster, ..
        } = identity;
        let why = format!(
            "holds the identity of {principal} in cluster {cluster}; remove it if that is no longer used"
        );
        CredentialError {
            path: self.0.clone(),
            why,
        }
    }

    /// The newest CA's certificate, if there is one.
    ///
    /// # Errors
    /// If the file is unreadable.
    pub fn ca(&self) -> Result<Option<CertificateDer<'static>>> {
        self.certificate(CA)
    }

    pub fn has_ca_key(&self) -> bool {
        self.0.join(CA_KEY).exists()
    }

    pub(super) fn load(&self) -> Result<Option<Credentials>> {
        // Another process may switch to a new CA between two reads.
        self.load_once().or_else(|_| self.load_once())
    }

    /// Whether the directory has exactly the certificates of `known`. This verifies no signature.
    pub(super) fn holds(&self, known: &Credentials) -> Result<bool> {
        let stored = self
            .certificate(CERTIFICATE)?
            .into_iter()
            .chain(self.certificates(CA)?);
        Ok(stored
            .chain(self.certificate(ENDORSEMENT)?)
            .collect::<Vec<_>>()
            == known.chain)
    }

    fn load_once(&self) -> Result<Option<Credentials>> {
        let Some(certificate) = self.certificate(CERTIFICATE)? else {
            return Ok(None);
        };
        self.assemble(self.certificates(CA)?, certificate).map(Some)
    }

    pub(super) fn assemble(
        &self,
        cas: Vec<CertificateDer<'static>>,
        certificate: CertificateDer<'static>,
    ) -> Result<Credentials> {
        let (newest, oldest) = cas
            .first()
            .zip(cas.last())
            .ok_or_else(|| self.error(CA, "is missing"))?;
        let trusted = (generation_of(oldest), generation_of(newest));
        let key = match self
            .key(NEXT_KEY)?
            .filter(|key| certifies(&certificate, key))
        {
            Some(key) => key,
            None => self
                .key(KEY)?
                .ok_or_else(|| self.error(KEY, "is missing"))?,
        };
        let unfit = |error| {
            self.error(
                CERTIFICATE,
                format!("does not fit {KEY} and {CA} ({error})"),
            )
        };
        let hashes: Vec<_> = cas.iter().map(|ca| sha256(ca)).collect();
        let identity = verifier::verify(&hashes, &certificate, &cas).map_err(unfit)?;
        let ca = cas
            .iter()
            .find(|ca| generation_of(ca) == identity.generation)
            .unwrap_or(newest)
            .clone();
        let endorsement = self.certificate(ENDORSEMENT)?;
        let has_endorsement = endorsement.is_some();
        let chain: Vec<_> = [certificate]
            .into_iter()
            .chain(cas)
            .chain(endorsement)
            .collect();
        let key = rustls::pki_types::PrivateKeyDer::from(key);
        let client =
            verifier::client_config(hashes.clone(), Some((chain.clone(), key.clone_key())))
                .map_err(unfit)?;
        let server = verifier::server_config(hashes, (chain.clone(), key)).map_err(unfit)?;
        Ok(Credentials {
            identity,
            ca,
            trusted,
            has_endorsement,
            chain,
            client,
            server,
        })
    }

    pub(super) fn mode(&self) -> Result<Option<TlsMode>> {
        let Some(text) = self.read(MODE)? else {
            return Ok(None);
        };
        let mut modes = [TlsMode::Accept, TlsMode::Dial, TlsMode::Required].into_iter();
        let mode = modes.find(|mode| mode.to_string() == text.trim());
        mode.map(Some)
            .ok_or_else(|| self.error(MODE, "must contain accept, dial or required"))
    }

    pub(super) fn write_mode(&self, mode: TlsMode) -> Result<()> {
        self.write(MODE, &format!("{mode}\n"), 0o644)
    }

    pub(super) fn certificate(&self, name: &str) -> Result<Option<CertificateDer<'static>>> {
        Ok(self.certificates(name)?.into_iter().next())
    }

    /// Empty only if the file is missing.
    pub(super) fn certificates(&self, name: &str) -> Result<Vec<CertificateDer<'static>>> {
        let Some(pem) = self.read(name)? else {
            return Ok(Vec::new());
        };
        let parsed: std::result::Result<Vec<_>, _> =
            CertificateDer::pem_slice_iter(pem.as_bytes()).collect();
        parsed
            .ok()
            .filter(|all| !all.is_empty())
            .ok_or_else(|| self.error(name, "is not a PEM certificate"))
    }

    pub(super) fn write_certificate(&self, name: &str, der: &[u8]) -> Result<()> {
        self.write_certificates(name, &[der.into()])
    }

    pub(super) fn write_certificates(
        &self,
        name: &str,
        certificates: &[CertificateDer],
    ) -> Result<()> {
        let pem = |der: &CertificateDer| {
            let lines: String = der
                .chunks(48)
                .map(|line| STANDARD.encode(line) + "\n")
                .collect();
            format!("-----BEGIN CERTIFICATE-----\n{lines}-----END CERTIFICATE-----\n")
        };
        self.write(
            name,
            &certificates.iter().map(pem).collect::<String>(),
            0o644,
        )
    }

    pub(super) fn key(&self, name: &str) -> Result<Option<KeyPair>> {
        let key = self
            .read(name)?
            .map(|pem| KeyPair::from_pem(&pem))
            .transpose();
        key.map_err(|_| self.error(name, "is not a PEM private key"))
    }

    pub(super) fn key_or_new(&self, name: &str) -> Result<KeyPair> {
        if let Some(key) = self.key(name)? {
            return Ok(key);
        }
        let key = KeyPair::generate().map_err(|error| self.error(name, error))?;
        self.write(name, &Zeroizing::new(key.serialize_pem()), 0o600)?;
        Ok(key)
    }

    pub(super) fn read(&self, name: &str) -> Result<Option<Zeroizing<String>>> {
        match proto_base::file::read_text(self.0.join(name)) {
            Ok(text) => Ok(Some(Zeroizing::new(text))),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Err(self.error(
                name,
                "permission denied; only the identity's owner may use it, so try sudo",
            )),
            Err(error) => Err(self.error(name, format!("cannot read: {error}"))),
        }
    }

    pub(super) fn write(&self, name: &str, text: &str, permissions: u32) -> Result<()> {
        // Two commands may renew one admin certificate at the same time.
        let temporary = self
            .0
            .join(format!(".{name}.{}", hex::encode(super::random::<4>())));
        let replace = |()| {
            proto_base::file::replace_via(
                &temporary,
                &self.0.join(name),
                text.as_bytes(),
                permissions,
            )
        };
        self.create()
            .and_then(replace)
            .map_err(|error| self.error(name, format!("cannot write: {error}")))
    }

    fn create(&self) -> io::Result<()> {
        let path = std::path::absolute(&self.0)?;
        let missing: Vec<_> = path.ancestors().take_while(|dir| !dir.exists()).collect();
        for dir in missing.into_iter().rev() {
            DirBuilder::new()
                .recursive(true)
                .mode(if dir == path { 0o700 } else { 0o755 })
                .create(dir)?;
            File::open(dir.parent().unwrap_or(dir))?.sync_all()?;
        }
        Ok(())
    }

    pub(super) fn error(&self, name: &str, why: impl ToString) -> CredentialError {
        CredentialError {
            path: self.0.join(name),
            why: why.to_string(),
        }
    }

    /// The error for a directory that must have a certificate and has none.
    pub(super) fn incomplete(&self) -> CredentialError {
        self.error(
            CERTIFICATE,
            "is missing, and TLS is required; restore the directory, or join the cluster again",
        )
    }
}
