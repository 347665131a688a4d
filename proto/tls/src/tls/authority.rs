//! The cluster's certificate authority. Every storage node holds its key.

use std::path::{Path, PathBuf};

use proto_base::id::ClusterId;
use proto_cluster::cluster::{Principal, TokenRecord, TokenSpec};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, PublicKeyData, SanType, SubjectPublicKeyInfo,
};
use rustls::pki_types::CertificateDer;
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use super::credentials::{CA, CA_KEY, NEXT_CA_KEY, certifies};
use super::{
    CredentialDir, CredentialError, Identity, Keyring, Token, date_time, identity_in, random,
    sha256, unix_ms,
};

const DAY_MS: u64 = 86_400_000;
/// How long a certificate is valid.
pub const LIFETIME_MS: u64 = 730 * DAY_MS;
/// A certificate is renewed at this age, so a running process always has 23 months left.
pub const RENEW_AFTER_MS: u64 = 30 * DAY_MS;
/// Only `rotate-ca` replaces the CA.
pub(super) const CA_LIFETIME_MS: u64 = 36_500 * DAY_MS;
/// The CA's common name is this, followed by the cluster's id.
pub(super) const CA_NAME: &str = "md99 cluster ";
const PENDING: &str = "pending";

type Result<T> = std::result::Result<T, CredentialError>;

/// A record that was made without raft. The node that owns the CA's directory commits it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Pending {
    Token(TokenRecord),
    Admin(String),
}

/// The CA's certificate and key.
pub struct Authority {
    pub(super) dir: CredentialDir,
    cluster: ClusterId,
    certificate: CertificateDer<'static>,
    pub(super) issuer: Issuer<'static, KeyPair>,
}

impl Authority {
    /// Opens the CA in `dir`, and creates it first if there is none.
    ///
    /// # Errors
    /// If the files cannot be written, or `dir` belongs to another cluster.
    pub fn create(dir: impl AsRef<Path>, cluster: ClusterId) -> Result<Self> {
        let dir = CredentialDir::new(dir.as_ref());
        if dir.ca()?.is_none() {
            let mut params = parameters(&format!("{CA_NAME}{cluster}"), unix_ms(), CA_LIFETIME_MS);
            params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
            params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
            let certificate = params
                .self_signed(&dir.key_or_new(CA_KEY)?)
                .map_err(|error| dir.error(CA, error))?;
            dir.write_certificate(CA, certificate.der())?;
        }
        match Self::open(dir.path())? {
            Some(authority) if authority.cluster == cluster => Ok(authority),
            Some(other) => Err(dir.error(
                CA,
                format!("belongs to cluster {}, not to {cluster}", other.cluster),
            )),
            None => Err(dir.error(CA_KEY, "is missing")),
        }
    }

    /// The CA in `dir`, if the directory has its key.
    ///
    /// # Errors
    /// If the files are unreadable or do not belong together.
    pub fn open(dir: impl AsRef<Path>) -> Result<Option<Self>> {
        let dir = CredentialDir::new(dir.as_ref());
        let (Some(key), Some(newest)) = (dir.key(CA_KEY)?, dir.ca()?) else {
            return Ok(None);
        };
        // During a rotation, a node has the old CA's key until it has fetched the new one.
        let certificate = dir
            .certificates(CA)?
            .into_iter()
            .find(|ca| certifies(ca, &key))
            .unwrap_or(newest);
        Self::assemble(dir, certificate, key).map(Some)
    }

    /// Stores a key from [`Self::export_key`] beside the newest CA's certificate in `dir`.
    ///
    /// # Errors
    /// If it is not that CA's key, or cannot be written.
    pub fn import_key(dir: impl AsRef<Path>, pkcs8: &[u8]) -> Result<()> {
        let dir = CredentialDir::new(dir.as_ref());
        let key = KeyPair::try_from(pkcs8).map_err(|error| dir.error(CA_KEY, error))?;
        let certificate = dir.ca()?.ok_or_else(|| dir.error(CA, "is missing"))?;
        let authority = Self::assemble(dir, certificate, key)?;
        let dir = &authority.dir;
        let _lock = dir.lock()?;
        if Self::open(dir.path())?.is_some_and(|old| old.certificate != authority.certificate) {
            Keyring::open(dir)?.keep_derived_key()?;
        }
        dir.write(
            CA_KEY,
            &Zeroizing::new(authority.issuer.key().serialize_pem()),
            0o600,
        )?;
        dir.remove(NEXT_CA_KEY)
    }

    fn assemble(
        dir: CredentialDir,
        certificate: CertificateDer<'static>,
        key: KeyPair,
    ) -> Result<Self> {
        let cluster = x509_parser::parse_x509_certificate(&certificate)
            .ok()
            .and_then(|(_, parsed)| {
                let name = parsed.subject().iter_common_name().next()?.as_str().ok()?;
                let cluster = name.strip_prefix(CA_NAME)?.parse().ok()?;
                (parsed.public_key().raw == key.subject_public_key_info()).then_some(cluster)
            });
        let cluster =
            cluster.ok_or_else(|| dir.error(CA_KEY, format!("is not the key of {CA}")))?;
        let issuer =
            Issuer::from_ca_cert_der(&certificate, key).map_err(|error| dir.error(CA, error))?;
        Ok(Self {
            dir,
            cluster,
            certificate,
            issuer,
        })
    }

    /// The private key, as PKCS #8.
    pub fn export_key(&self) -> &[u8] {
        self.issuer.key().serialized_der()
    }

    /// The CA's DER certificate.
    pub fn certificate(&self) -> &[u8] {
        &self.certificate
    }

    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Whether [`Self::issue`] accepts these bytes as a public key.
    pub fn accepts_key(public_key: &[u8]) -> bool {
        SubjectPublicKeyInfo::from_der(public_key).is_ok()
    }

    /// Signs a certificate that is valid from `unix_ms`. `since` is described at
    /// [`Identity::since`].
    ///
    /// # Errors
    /// If `public_key` is not a DER SubjectPublicKeyInfo.
    pub fn issue(
        &self,
        principal: &Principal,
        since: u64,
        public_key: &[u8],
        unix_ms: u64,
    ) -> Result<Vec<u8>> {
        let failed = |error| {
            self.dir.error(
                CA_KEY,
                format!("cannot sign the key of {principal}: {error}"),
            )
        };
        let key = SubjectPublicKeyInfo::from_der(public_key).map_err(failed)?;
        let identity = Identity {
            cluster: self.cluster,
            principal: principal.clone(),
            since,
            expires_unix_ms: 0,
            generation: 0,
        };
        let mut params = parameters(&principal.to_string(), unix_ms, LIFETIME_MS);
        params.subject_alt_names = vec![SanType::URI(identity.uri().try_into().map_err(failed)?)];
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![
            ExtendedKeyUsagePurpose::ServerAuth,
            ExtendedKeyUsagePurpose::ClientAuth,
        ];
        params.use_authority_key_identifier_extension = true;
        Ok(params
            .signed_by(&key, &self.issuer)
            .map_err(failed)?
            .der()
            .to_vec())
    }

    /// Makes `dir` the credential directory of `principal` without a join. A member must be in the
    /// cluster's definition. Repeating the call changes nothing.
    ///
    /// # Errors
    /// If `dir` cannot be written or holds another identity.
    pub fn provision(&self, dir: impl AsRef<Path>, principal: &Principal) -> Result<()> {
        let dir = CredentialDir::new(dir.as_ref());
        match identity_in(dir.path())? {
            Some(found) if found.cluster == self.cluster && found.principal == *principal => {
                return Ok(());
            }
            Some(found) => return Err(dir.occupied(&found)),
            None => {}
        }
        let certificate = self.issue(principal, 1, &dir.public_key()?, unix_ms())?;
        if let Principal::Admin(name) = principal {
            write_pending(self.dir.path(), &Pending::Admin(name.clone()))?;
        }
        dir.install(&self.certificate, &certificate).map(drop)
    }

    /// Creates a token while the node in `node_dir` may not be running. `addrs` are storage nodes'
    /// control addresses.
    ///
    /// # Errors
    /// If `spec` is invalid or the directory cannot be written.
    pub fn first_token(
        &self,
        node_dir: impl AsRef<Path>,
        spec: &TokenSpec,
        addrs: Vec<String>,
    ) -> Result<Token> {
        spec.check()
            .map_err(|refusal| self.dir.error(PENDING, refusal))?;
        let token = Token::generate(self.cluster, sha256(&self.certificate), spec, addrs);
        write_pending(
            node_dir.as_ref(),
            &Pending::Token(TokenRecord::new(&token.hash(), spec, unix_ms())),
        )?;
        Ok(token)
    }
}

pub(super) fn parameters(name: &str, unix_ms: u64, lifetime_ms: u64) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params.serial_number = Some(random::<16>().to_vec().into());
    params.not_before = date_time(unix_ms.saturating_sub(super::MAX_CLOCK_SKEW_MS));
    params.not_after = date_time(unix_ms.saturating_add(lifetime_ms));
    params
}

fn write_pending(node_dir: &Path, pending: &Pending) -> Result<()> {
    let text = serde_json::to_string(pending).expect("a record is plain values");
    let name = format!("{}.json", hex::encode(&sha256(text.as_bytes())[..8]));
    CredentialDir::new(node_dir.join(PENDING)).write(&name, &text, 0o600)
}

impl Pending {
    /// The readable records in a node's credential directory, each with its file. Delete the file
    /// after the commit.
    pub fn list(node_dir: &Path) -> Vec<(PathBuf, Self)> {
        let files = std::fs::read_dir(node_dir.join(PENDING))
            .into_iter()
            .flatten()
            .flatten()
            .map(|file| file.path());
        let read = |path: PathBuf| {
            Some((
                path.clone(),
                serde_json::from_slice(&proto_base::file::read(path).ok()?).ok()?,
            ))
        };
        files
            .filter(|path| {
                path.extension()
                    .is_some_and(|extension| extension == "json")
            })
            .filter_map(read)
            .collect()
    }
}
