//! Checks a peer's certificate against the CA's hash. Every peer sends the CA's certificate after
//! its own, so a joiner that has only a token verifies in the same way as a member. During a
//! rotation the peer also sends the old CA's endorsement of the new one.
//!
//! The role, the membership and the expiry are checked after the handshake, where the peer can be
//! given the reason.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, verify_server_cert_signed_by_trust_anchor};
use rustls::crypto::aws_lc_rs::{cipher_suite, default_provider};
use rustls::crypto::{CryptoProvider, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName, Error, RootCertStore,
    ServerConfig, SignatureScheme,
};

use super::endorsement::endorsed_by;
use super::{Hash, Identity, sha256};

/// AES-128-GCM comes first, because it is the fastest suite on processors with AES instructions.
static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| {
    let cipher_suites = vec![
        cipher_suite::TLS13_AES_128_GCM_SHA256,
        cipher_suite::TLS13_AES_256_GCM_SHA384,
    ];
    Arc::new(CryptoProvider {
        cipher_suites,
        ..default_provider()
    })
});

/// Most certificates of a peer that are examined after its own. The rest is ignored.
const MAX_OTHERS: usize = 8;

/// A certificate followed by the CA's, and its key.
pub(super) type Certified = (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>);

pub(super) fn client_config(
    cas: Vec<Hash>,
    own: Option<Certified>,
) -> Result<Arc<ClientConfig>, Error> {
    let builder = ClientConfig::builder_with_provider(PROVIDER.clone())
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(Verifier { cas }));
    let mut config = match own {
        Some((chain, key)) => builder.with_client_auth_cert(chain, key)?,
        None => builder.with_no_client_auth(),
    };
    config.resumption = Resumption::disabled();
    config.enable_sni = false;
    config.enable_secret_extraction = true;
    Ok(Arc::new(config))
}

pub(super) fn server_config(
    cas: Vec<Hash>,
    (chain, key): Certified,
) -> Result<Arc<ServerConfig>, Error> {
    let mut config = ServerConfig::builder_with_provider(PROVIDER.clone())
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_client_cert_verifier(Arc::new(Verifier { cas }))
        .with_single_cert(chain, key)?;
    config.send_tls13_tickets = 0;
    config.enable_secret_extraction = true;
    // md99's own clients offer no protocol, but general gRPC clients insist on this one.
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(Arc::new(config))
}

/// Checks that a CA among `others` has signed `certificate`, and that it has one of these hashes or
/// is endorsed by a CA that has.
pub(super) fn verify(
    cas: &[Hash],
    certificate: &CertificateDer,
    others: &[CertificateDer],
) -> Result<Identity, Error> {
    let others = &others[..others.len().min(MAX_OTHERS)];
    let mut roots = RootCertStore::empty();
    for ca in others.iter().filter(|other| cas.contains(&sha256(other))) {
        roots.add(ca.clone())?;
    }
    if roots.is_empty() {
        return Err(CertificateError::UnknownIssuer.into());
    }
    let successor = others.iter().find_map(|endorsement| {
        let (hash, expires_unix_ms) =
            endorsed_by(endorsement).filter(|(hash, _)| !cas.contains(hash))?;
        check_signature(endorsement, expires_unix_ms, &roots).ok()?;
        others.iter().find(|other| sha256(other) == hash)
    });
    if let Some(successor) = successor {
        roots.add(successor.clone())?;
    }
    let identity = Identity::of_certificate(certificate).ok_or(CertificateError::BadEncoding)?;
    check_signature(certificate, identity.expires_unix_ms, &roots).map(|()| identity)
}

fn check_signature(
    certificate: &CertificateDer,
    expires_unix_ms: u64,
    roots: &RootCertStore,
) -> Result<(), Error> {
    let while_valid = UnixTime::since_unix_epoch(Duration::from_millis(expires_unix_ms));
    let algorithms = PROVIDER.signature_verification_algorithms.all;
    let parsed = ParsedCertificate::try_from(certificate)?;
    verify_server_cert_signed_by_trust_anchor(&parsed, roots, &[], while_valid, algorithms)
}

#[derive(Debug)]
struct Verifier {
    cas: Vec<Hash>,
}

/// The methods that rustls's two verifier traits share.
macro_rules! signature_methods {
    () => {
        fn verify_tls12_signature(
            &self,
            _: &[u8],
            _: &CertificateDer<'_>,
            _: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            Err(rustls::PeerIncompatible::Tls12NotOfferedOrEnabled.into())
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            verify_tls13_signature(
                message,
                certificate,
                signature,
                &PROVIDER.signature_verification_algorithms,
            )
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            PROVIDER
                .signature_verification_algorithms
                .supported_schemes()
        }
    };
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        verify(&self.cas, certificate, others).map(|_| ServerCertVerified::assertion())
    }

    signature_methods!();
}

impl ClientCertVerifier for Verifier {
    /// A joiner has no certificate yet. Admission refuses it everything but the join call.
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        verify(&self.cas, certificate, others).map(|_| ClientCertVerified::assertion())
    }

    signature_methods!();
}
