//! The listeners' TLS certificates. SIGHUP reloads them without affecting open connections.

use std::cell::RefCell;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;

use tidemark_config::Config;
use tidemark_runtime::PlainError;

use super::TlsPolicy;
use super::pem::ConfiguredFile;

/// A listener's TLS configuration, or `None` if it does not use TLS.
type Tls = Option<Arc<rustls::ServerConfig>>;

/// Certificates loaded once and shared by all cores.
#[derive(Clone, Default)]
pub(crate) struct Certificates {
    /// Set if HTTPS is enabled.
    http: Tls,
    /// One entry per configuration section.
    tcp: Vec<Tls>,
    opentsdb: Vec<Tls>,
}

impl Certificates {
    pub(crate) fn read(config: &Config) -> Result<Self, PlainError> {
        let (policy, http) = (TlsPolicy::new(&config.tls)?, &config.http);
        let read = |is_enabled: bool, prefix: &str, certificate: &Path, key: &Path| {
            let certificate = ConfiguredFile { setting: &format!("{prefix}certificate"), path: certificate };
            let key = ConfiguredFile { setting: &format!("{prefix}private-key"), path: key };
            is_enabled.then(|| policy.server(certificate, key)).transpose()
        };
        let http = read(http.https_enabled, "http.https-", &http.https_certificate, &http.https_private_key)?;
        let (mut tcp, mut opentsdb) = (Vec::new(), Vec::new());
        for section in &config.tcp {
            let is_enabled = section.enabled && section.tls_enabled;
            tcp.push(read(is_enabled, "tcp.", &section.certificate, &section.private_key)?);
        }
        for section in &config.opentsdb {
            let is_enabled = section.enabled && section.tls_enabled;
            opentsdb.push(read(is_enabled, "opentsdb.", &section.certificate, &section.private_key)?);
        }
        Ok(Self { http, tcp, opentsdb })
    }
}

/// The certificates that a core currently presents to clients.
#[derive(Clone)]
pub(crate) struct ActiveCertificates(Rc<RefCell<Certificates>>);

impl ActiveCertificates {
    pub(crate) fn new(certificates: Certificates) -> Self {
        Self(Rc::new(RefCell::new(certificates)))
    }

    pub(crate) fn replace(&self, certificates: Certificates) {
        *self.0.borrow_mut() = certificates;
    }

    pub(crate) fn http(&self) -> Tls {
        self.0.borrow().http.clone()
    }

    /// Returns the TLS configuration of the `[[tcp]]` section at `position`.
    pub(crate) fn tcp(&self, position: usize) -> Tls {
        self.0.borrow().tcp.get(position).cloned().flatten()
    }

    /// Returns the TLS configuration of the `[[opentsdb]]` section at `position`.
    pub(crate) fn opentsdb(&self, position: usize) -> Tls {
        self.0.borrow().opentsdb.get(position).cloned().flatten()
    }
}
