//! Loads and verifies the certificate and the CA for mutual TLS between nodes.

use std::path::PathBuf;
use std::sync::Arc;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{VerifierBuilderError, WebPkiClientVerifier};
use tidemark_config::Config;
use tidemark_runtime::{ErrorContext, PlainError};

use super::{TlsPolicy, pem};
use crate::cluster::NodeTls;
use crate::cluster::rpc::handshake::host_of;

/// The contents of the files that `[nodes]` names.
pub(crate) struct NodeCertificate {
    pub tls: NodeTls,
    path: PathBuf,
    /// Starts with the node's own certificate, so it is never empty.
    chain: Vec<CertificateDer<'static>>,
    server_verifier: Arc<WebPkiServerVerifier>,
    client_verifier: Arc<dyn ClientCertVerifier>,
}

impl NodeCertificate {
    /// Reads the files. Returns `None` if no certificate is configured.
    pub(crate) fn read(config: &Config) -> Result<Option<Self>, PlainError> {
        let (path, key, ca) = (&config.nodes.certificate, &config.nodes.private_key, &config.nodes.ca);
        if path.as_os_str().is_empty() {
            return Ok(None);
        }
        let TlsPolicy { provider, versions } = TlsPolicy::new(&config.tls)?;
        let mut trusted = rustls::RootCertStore::empty();
        if trusted.add_parsable_certificates(pem::certificates(ca)?).0 == 0 {
            return Err(format!("{}: no certificate", ca.display()).into());
        }
        let trusted = Arc::new(trusted);
        let with_ca =
            |error: VerifierBuilderError| format!("failed to use CA file {}: {error}", ca.display());
        let client_verifier =
            WebPkiClientVerifier::builder_with_provider(Arc::clone(&trusted), Arc::clone(&provider))
                .build()
                .map_err(with_ca)?;
        let server_verifier = WebPkiServerVerifier::builder_with_provider(trusted, Arc::clone(&provider))
            .build()
            .map_err(with_ca)?;

        let chain = pem::certificates(path)?;
        let key = pem::private_key(if key.as_os_str().is_empty() { path } else { key })?;
        let with_path = |error: rustls::Error| format!("{}: {error}", path.display());
        let server = rustls::ServerConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(&versions)
            .map_err(with_path)?
            .with_client_cert_verifier(Arc::clone(&client_verifier))
            .with_single_cert(chain.clone(), key.clone_key())
            .map_err(with_path)?;
        let client = rustls::ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&versions)
            .map_err(with_path)?
            .with_webpki_verifier(Arc::clone(&server_verifier))
            .with_client_auth_cert(chain.clone(), key)
            .map_err(with_path)?;
        let tls = NodeTls { server: Arc::new(server), client: Arc::new(client) };
        Ok(Some(Self { tls, path: path.clone(), chain, server_verifier, client_verifier }))
    }

    /// Checks that a peer with the same CA accepts the certificate from a client, and from the server at
    /// `address`.
    pub(crate) fn verify(&self, address: &str) -> Result<(), PlainError> {
        let name = ServerName::try_from(host_of(address))
            .context(format_args!("no certificate can be valid for {address}"))?;
        let (own, intermediates, now) = (&self.chain[0], &self.chain[1..], UnixTime::now());
        let verified = self
            .server_verifier
            .verify_server_cert(own, intermediates, &name, &[], now)
            .and_then(|_| self.client_verifier.verify_client_cert(own, intermediates, now));
        verified.map(drop).context(format_args!(
            "{} is not valid for a node at {address} under nodes.ca",
            self.path.display()
        ))
    }
}

/// Reads the files again for the node that advertises `address`, which is empty if it has no RPC port.
/// Returns `None` if there is nothing to reload. Logs an error and returns `None` if the new files would cut
/// the node off from its peers.
pub(crate) fn reload(config: &Config, address: &str) -> Option<NodeTls> {
    if address.is_empty() {
        return None;
    }
    let certificate = NodeCertificate::read(config).transpose()?;
    match certificate.and_then(|certificate| certificate.verify(address).map(|()| certificate.tls)) {
        Ok(tls) => {
            tracing::info!("reloaded the node certificate and CA");
            Some(tls)
        }
        Err(error) => {
            tracing::error!(%error, "failed to reload the node certificate and CA; still using the old ones");
            None
        }
    }
}
