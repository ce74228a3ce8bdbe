//! The HTTP agent for one node, with its TLS settings.

use std::time::Duration;

use tidemark_trust::{TlsConnector, Trust};
use ureq::Agent;
use ureq::unversioned::resolver::DefaultResolver;
use ureq::unversioned::transport::Connector;

use super::address::Target;
use crate::socket::{SocketConnector, WaitHooks, Watchdog};

/// A node that takes longer to respond to a probe is treated as hung. It allows for two lost SYN packets.
pub(crate) const PROBE_TIMEOUT: Duration = Duration::from_secs(4);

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
        let trust = match (target.address.ssl, target.unsafe_ssl) {
            (false, _) => Trust::none(),
            (true, false) => Trust::system(),
            (true, true) => Trust::insecure(),
        };
        let config = Agent::config_builder()
            .http_status_as_error(false)
            .proxy(None)
            .max_redirects(0)
            .user_agent(concat!("TidemarkShell/", env!("CARGO_PKG_VERSION")))
            .build();
        let connector =
            SocketConnector { unix: target.unix.clone(), wait_hooks: wait_hooks.clone(), watchdog }
                .chain(TlsConnector::new(trust));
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
