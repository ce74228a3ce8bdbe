//! The listeners' TLS certificates. SIGHUP reloads them without affecting open connections.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;

use tidemark_config::Config;

use crate::node::tls::{self, InputTls};

/// A listener's TLS configuration, or `None` if it does not use TLS.
type Tls = Option<Arc<rustls::ServerConfig>>;

/// Certificates loaded once and shared by all cores.
#[derive(Clone, Default)]
pub(crate) struct Certificates {
    /// Set if HTTPS is enabled.
    http: Tls,
    inputs: InputTls,
}

impl Certificates {
    pub(crate) fn read(config: &Config) -> Result<Self, String> {
        Ok(Self { http: tls::for_http(config)?, inputs: tls::for_inputs(config)? })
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
        self.0.borrow().inputs.tcp.get(position).cloned().flatten()
    }

    /// Returns the TLS configuration of the `[[opentsdb]]` section at `position`.
    pub(crate) fn opentsdb(&self, position: usize) -> Tls {
        self.0.borrow().inputs.opentsdb.get(position).cloned().flatten()
    }
}
