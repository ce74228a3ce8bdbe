//! TLS clients whose records a test sends itself.

use std::sync::Arc;

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

/// Returns a client for 127.0.0.1 that trusts only `certificate`.
pub fn tls_client(certificate: &str) -> rustls::ClientConnection {
    let mut trusted = rustls::RootCertStore::empty();
    trusted.add_parsable_certificates(CertificateDer::pem_slice_iter(certificate.as_bytes()).flatten());
    let provider = Arc::new(tidemark_trust::crypto_provider());
    let builder = rustls::ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let config =
        builder.expect("unsupported TLS versions").with_root_certificates(trusted).with_no_client_auth();
    let name = "127.0.0.1".try_into().expect("invalid server name");
    rustls::ClientConnection::new(Arc::new(config), name).expect("failed to create a TLS client")
}
