//! The HTTP agent for one node, with its TLS settings.

use std::sync::Arc;
use std::time::Duration;

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use ureq::Agent;
use ureq::tls::{Certificate, RootCerts, TlsConfig, TlsProvider};
use ureq::unversioned::resolver::DefaultResolver;
use ureq::unversioned::transport::{Connector, RustlsConnector};

use super::address::Target;
use crate::socket::{SocketConnector, WaitHooks, Watchdog};

/// A node that takes longer to respond to a probe is treated as hung. It allows for two lost SYN packets.
pub(crate) const PROBE_TIMEOUT: Duration = Duration::from_secs(4);

/// Locations of the CA bundle on common Linux distributions.
const CERTIFICATE_FILES: [&str; 3] =
    ["/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt", "/etc/ssl/cert.pem"];

/// One node and the sockets to it.
#[derive(Clone)]
pub(super) struct Endpoint {
    pub(super) agent: Agent,
    /// Like `agent`, but never has a watchdog.
    pub(super) unwatched_agent: Agent,
    pub(super) target: Target,
}

impl Endpoint {
    pub(super) fn new(target: Target, wait_hooks: &WaitHooks, watchdog: Option<Watchdog>) -> Self {
        let tls = TlsConfig::builder()
            .provider(TlsProvider::Rustls)
            .root_certs(match target.unsafe_ssl || !target.address.ssl {
                true => RootCerts::Specific(Arc::new(Vec::new())),
                false => RootCerts::Specific(Arc::new(trusted_certificates())),
            })
            .disable_verification(target.unsafe_ssl)
            .unversioned_rustls_crypto_provider(Arc::new(rustls::crypto::ring::default_provider()))
            .build();
        let config = Agent::config_builder()
            .http_status_as_error(false)
            .proxy(None)
            .max_redirects(0)
            .user_agent(concat!("TidemarkShell/", env!("CARGO_PKG_VERSION")))
            .tls_config(tls)
            .build();
        let connector =
            SocketConnector { unix: target.unix.clone(), wait_hooks: wait_hooks.clone(), watchdog }
                .chain(RustlsConnector::default());
        let agent = Agent::with_parts(config, connector, DefaultResolver::default());
        Self { unwatched_agent: agent.clone(), agent, target }
    }

    /// Creates an endpoint whose requests fail if the node hangs.
    pub(super) fn watched(target: Target, wait_hooks: &WaitHooks) -> Self {
        let (agent, url) =
            (Self::new(target.clone(), wait_hooks, None).agent, format!("{}/ping", target.address.url()));
        let watchdog = Watchdog { agent: agent.clone(), url, timeout: PROBE_TIMEOUT };
        Self { unwatched_agent: agent, ..Self::new(target, wait_hooks, Some(watchdog)) }
    }
}

/// Loads the CA certificates from `SSL_CERT_FILE` or the system bundle.
pub fn trusted_certificates() -> Vec<Certificate<'static>> {
    let env_path = std::env::var("SSL_CERT_FILE").ok();
    for path in env_path.iter().map(String::as_str).chain(CERTIFICATE_FILES) {
        let Ok(pem) = std::fs::read(path) else { continue };
        let certificates: Vec<_> = CertificateDer::pem_slice_iter(&pem)
            .flatten()
            .map(|der| Certificate::from_der(&der).to_owned())
            .collect();
        if !certificates.is_empty() {
            return certificates;
        }
    }
    Vec::new()
}
