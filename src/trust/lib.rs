//! Decides which HTTPS servers to trust, for the shell, the tools, subscriptions and the client library.
//!
//! A server's certificate must be a trusted one or be signed by one. In both cases it must be within its
//! validity period and list the server's name.
//!
//! The server's own listeners share the [`crypto_provider`] of these clients.

mod connector;
mod provider;
mod stores;

use std::sync::Arc;

pub use connector::TlsConnector;
pub use provider::crypto_provider;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{
    CertificateError, ClientConfig, ConfigBuilder, DigitallySignedStruct, Error, RootCertStore,
    SignatureScheme, WantsVerifier,
};

use crate::stores::Stores;

/// The servers that a client accepts.
#[derive(Debug)]
pub struct Trust {
    certificates: Vec<CertificateDer<'static>>,
    roots: RootCertStore,
    algorithms: WebPkiSupportedAlgorithms,
    skips_verification: bool,
}

impl Trust {
    /// Trusts these certificates, except for malformed ones.
    pub fn only(certificates: Vec<CertificateDer<'static>>) -> Self {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(certificates.iter().cloned());
        let algorithms = provider::SIGNATURE_ALGORITHMS;
        Self { certificates, roots, algorithms, skips_verification: false }
    }

    /// Trusts the certificates in PEM text, and ignores everything else in it.
    pub fn from_pem(pem: &[u8]) -> Self {
        Self::only(CertificateDer::pem_slice_iter(pem).flatten().collect())
    }

    /// Trusts the certificates in `SSL_CERT_FILE`, or the system's if it has none, and those in
    /// `SSL_CERT_DIR`.
    pub fn system() -> Self {
        Self::only(Stores::read().prefer_file())
    }

    /// Trusts the system's certificates, and those in `SSL_CERT_FILE` and `SSL_CERT_DIR`.
    pub fn system_and_named() -> Self {
        Self::only(Stores::read().all())
    }

    /// Trusts no server. A client of plain HTTP uses this to avoid reading certificates.
    pub fn none() -> Self {
        Self::only(Vec::new())
    }

    /// Accepts every server without verification.
    pub fn insecure() -> Self {
        Self { skips_verification: true, ..Self::none() }
    }

    /// Returns whether no server would be accepted.
    pub fn is_empty(&self) -> bool {
        self.roots.is_empty() && !self.skips_verification
    }

    /// Completes a client configuration.
    pub fn configure(self, builder: ConfigBuilder<ClientConfig, WantsVerifier>) -> Arc<ClientConfig> {
        Arc::new(builder.dangerous().with_custom_certificate_verifier(Arc::new(self)).with_no_client_auth())
    }
}

/// Returns whether a certificate was refused for its unknown issuer, or for being a CA, as those from
/// `openssl req -x509` are. webpki reports these only after it has checked the validity period.
fn lacks_only_an_issuer(error: &Error) -> bool {
    match error {
        Error::InvalidCertificate(CertificateError::UnknownIssuer) => true,
        Error::InvalidCertificate(CertificateError::Other(other)) => {
            matches!(other.0.downcast_ref(), Some(webpki::Error::CaUsedAsEndEntity))
        }
        _ => false,
    }
}

impl ServerCertVerifier for Trust {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if self.skips_verification {
            return Ok(ServerCertVerified::assertion());
        }
        let parsed = ParsedCertificate::try_from(certificate)?;
        match verify_server_cert_signed_by_trust_anchor(&parsed, &self.roots, chain, now, self.algorithms.all)
        {
            Err(error) if lacks_only_an_issuer(&error) => {
                if !self.certificates.contains(certificate) {
                    return Err(CertificateError::UnknownIssuer.into());
                }
            }
            result => result?,
        }
        verify_server_name(&parsed, name).map(|()| ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        match self.skips_verification {
            // The check would reject X.509 v1 certificates, and proves nothing about an unverified key.
            true => Ok(HandshakeSignatureValid::assertion()),
            false => verify_tls12_signature(message, certificate, signed, &self.algorithms),
        }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        match self.skips_verification {
            true => Ok(HandshakeSignatureValid::assertion()),
            false => verify_tls13_signature(message, certificate, signed, &self.algorithms),
        }
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const SELF_SIGNED: &[u8] = include_bytes!("../../tests/integration/support/self_signed.pem");
    const OTHER: &[u8] = include_bytes!("../../tests/integration/support/localhost.pem");

    #[test]
    fn self_signed_certificate_must_be_named_current_and_for_the_host() {
        let check = |trusted: &[u8], host: &str, year: u64, expected: &str| {
            let parse = |pem: &[u8]| CertificateDer::from_pem_slice(pem).expect("invalid certificate");
            let now = UnixTime::since_unix_epoch(Duration::from_secs((year - 1970) * 365 * 86_400));
            let (trust, host) = (Trust::only(vec![parse(trusted)]), host.try_into().expect("invalid name"));
            let result = trust.verify_server_cert(&parse(SELF_SIGNED), &[], &host, &[], now);
            assert!(format!("{result:?}").contains(expected), "{result:?}");
        };
        check(SELF_SIGNED, "127.0.0.1", 2050, "Ok(");
        check(OTHER, "127.0.0.1", 2050, "UnknownIssuer");
        check(SELF_SIGNED, "other.test", 2050, "NotValidForName");
        check(SELF_SIGNED, "127.0.0.1", 2000, "NotValidYet");
        check(SELF_SIGNED, "127.0.0.1", 2200, "Expired");
    }
}
