//! Successive CAs: their generations, and the old CA's signature on the new one.
//!
//! A CA's name has the unit `generation N`, except the first one's. An endorsement is a certificate
//! from the old CA that names the new CA's hash. It is no identity, and counts only while the old
//! CA is trusted.

use proto_base::id::NodeId;
use proto_cluster::cluster::Successor;
use rcgen::{BasicConstraints, DnType, IsCa, KeyUsagePurpose, SanType};
use x509_parser::extensions::GeneralName;
use x509_parser::x509::X509Name;

use super::authority::{CA_LIFETIME_MS, CA_NAME, parameters};
use super::credentials::NEXT_CA_KEY;
use super::{Authority, CredentialError, Hash, LIFETIME_MS, sha256, unix_ms};

const UNIT: &str = "generation ";
const URI: &str = "md99-successor:";

pub(super) fn generation_in(name: &X509Name) -> u32 {
    let unit = name
        .iter_organizational_unit()
        .next()
        .and_then(|unit| unit.as_str().ok());
    unit.and_then(|unit| unit.strip_prefix(UNIT)?.parse().ok())
        .unwrap_or(0)
}

/// The generation of a CA's DER certificate.
pub(super) fn generation_of(ca: &[u8]) -> u32 {
    x509_parser::parse_x509_certificate(ca).map_or(0, |(_, parsed)| generation_in(parsed.subject()))
}

/// The hash of the CA that a certificate endorses, and the certificate's expiry. The signature is
/// not verified.
pub(super) fn endorsed_by(der: &[u8]) -> Option<(Hash, u64)> {
    let (_, certificate) = x509_parser::parse_x509_certificate(der).ok()?;
    let expires_s = u64::try_from(certificate.validity().not_after.timestamp()).ok()?;
    match certificate
        .subject_alternative_name()
        .ok()??
        .value
        .general_names[..]
    {
        [GeneralName::URI(uri)] => Some((
            hex::FromHex::from_hex(uri.strip_prefix(URI)?).ok()?,
            expires_s * 1000,
        )),
        _ => None,
    }
}

#[doc(hidden)]
impl Authority {
    /// How often the cluster's CA was replaced before this one.
    pub fn generation(&self) -> u32 {
        generation_of(self.certificate())
    }

    /// Creates and endorses a CA. Its key is stored, and is used once [`Self::adopt_own_successor`]
    /// finds it trusted.
    ///
    /// # Errors
    /// If the directory cannot be written.
    pub fn create_successor(
        &self,
        creator: NodeId,
        generation: u32,
    ) -> Result<Successor, CredentialError> {
        let failed = |error| self.dir.error(NEXT_CA_KEY, error);
        let key = self.dir.key_or_new(NEXT_CA_KEY)?;
        let mut params = parameters(
            &format!("{CA_NAME}{}", self.cluster()),
            unix_ms(),
            CA_LIFETIME_MS,
        );
        params.distinguished_name.push(
            DnType::OrganizationalUnitName,
            format!("{UNIT}{generation}"),
        );
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        let certificate = params.self_signed(&key).map_err(failed)?;

        let mut params = parameters("md99 successor", unix_ms(), LIFETIME_MS);
        let uri = format!("{URI}{}", hex::encode(sha256(certificate.der())));
        params.subject_alt_names = vec![SanType::URI(uri.try_into().map_err(failed)?)];
        params.is_ca = IsCa::ExplicitNoCa;
        let endorsement = params.signed_by(&key, &self.issuer).map_err(failed)?;
        Ok(Successor {
            creator,
            certificate: hex::encode(certificate.der()),
            endorsement: hex::encode(endorsement.der()),
        })
    }
}
