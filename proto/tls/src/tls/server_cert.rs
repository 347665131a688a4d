//! Certificates for the dashboard's HTTPS server. They name hosts and no identity, so no daemon
//! accepts one from a peer.

use proto_cluster::check::BadMessage;
use proto_cluster::cluster::{BadValue, Malformed, Refused};
use rcgen::{ExtendedKeyUsagePurpose, IsCa, KeyUsagePurpose, SanType, SubjectPublicKeyInfo};
use rustls::pki_types::ServerName;

use super::authority::{Authority, parameters};

/// The dashboard asks for a new certificate every day.
const LIFETIME_MS: u64 = 30 * 86_400_000;
/// Most names in one certificate. More are refused.
const MAX_NAMES: usize = 64;

impl Authority {
    /// Signs a server certificate for these host names and IP addresses, which is valid from
    /// `unix_ms`.
    ///
    /// # Errors
    /// What is wrong with the names or the key.
    #[doc(hidden)]
    pub fn issue_server(
        &self,
        names: &[String],
        public_key: &[u8],
        unix_ms: u64,
    ) -> Result<Vec<u8>, Refused> {
        if !(1..=MAX_NAMES).contains(&names.len()) {
            return Err(BadValue::ServerNameCount {
                count: names.len(),
                most: MAX_NAMES,
            }
            .into());
        }
        let key =
            SubjectPublicKeyInfo::from_der(public_key).map_err(|error| Malformed::ServerKey {
                error: error.to_string(),
            })?;
        let mut params = parameters("md99 dashboard", unix_ms, LIFETIME_MS);
        params.subject_alt_names = names
            .iter()
            .map(|name| alternative_name(name))
            .collect::<Result<_, _>>()?;
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        params.use_authority_key_identifier_extension = true;
        Ok(params
            .signed_by(&key, &self.issuer)
            .map_err(invalid)?
            .der()
            .to_vec())
    }
}

fn invalid(why: impl ToString) -> Refused {
    BadMessage::new("certificate", why).into()
}

fn alternative_name(name: &str) -> Result<SanType, Refused> {
    let host = || {
        ServerName::try_from(name)
            .ok()
            .and_then(|_| name.try_into().ok())
            .map(SanType::DnsName)
    };
    let found = name.parse().ok().map(SanType::IpAddress).or_else(host);
    found.ok_or_else(|| {
        BadValue::ServerName {
            name: name.to_owned(),
        }
        .into()
    })
}

#[cfg(test)]
mod tests {
    use proto_base::id::ClusterId;
    use rcgen::{KeyPair, PublicKeyData};

    use super::*;
    use crate::tls::{Identity, unix_ms};

    #[test]
    fn server_certificate_is_no_identity_and_names_only_hosts() {
        let dir = tempfile::tempdir().unwrap();
        let authority = Authority::create(dir.path(), ClusterId(uuid::Uuid::new_v4())).unwrap();
        let key = KeyPair::generate().unwrap().subject_public_key_info();
        let issue = |name: &str| authority.issue_server(&[name.to_owned()], &key, unix_ms());
        for host in ["san.example", "192.0.2.1", "::1"] {
            assert_eq!(Identity::of_certificate(&issue(host).unwrap()), None);
        }
        for bad in [
            "",
            "*.example",
            "a b",
            &format!("md99://{}/admin/root/1", authority.cluster()),
        ] {
            assert!(issue(bad).is_err(), "{bad}");
        }
    }
}
