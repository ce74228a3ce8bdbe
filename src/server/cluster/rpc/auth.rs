//! Credentials and identity for connections between nodes.

use std::sync::Arc;

use tidemark_engine::data::NodeId;
use tidemark_net::mux::handshake::Secret;
use tidemark_runtime::SharedAtomics;

use super::hint_arrivals::HintArrivals;
use super::log_limit::LogRateLimiter;
use super::method::RpcMethod;
use super::send_windows::SendWindows;

/// Authentication settings for the RPC port, and the other state that the connections of all cores share.
/// Without a secret or TLS, the port must not be reachable from other hosts.
#[derive(Clone, Default)]
pub struct RpcAuth {
    pub secret: Option<Secret>,
    /// The TLS configuration at startup. Each core's `Handshaker` has the current one.
    pub tls: Option<NodeTls>,
    /// Whether clients must log in, which the RPC port should not let them bypass.
    pub authenticates_clients: bool,
    /// Limits how often connection failures are logged.
    pub log_limiter: LogRateLimiter,
    pub identity: NodeIdentity,
    pub send_windows: SendWindows,
    pub hint_arrivals: HintArrivals,
}

/// The IDs of the cluster, the node and the process, each 0 until assigned. All cores share them, because any
/// core may have to perform a handshake. Each `SharedAtomics` has one element and serves as an atomic.
#[derive(Clone)]
pub struct NodeIdentity {
    cluster: SharedAtomics,
    node: SharedAtomics,
    pub(super) incarnation: SharedAtomics,
    /// 1 once this process has seen another node in the metadata.
    has_peers: SharedAtomics,
}

impl Default for NodeIdentity {
    fn default() -> Self {
        Self {
            cluster: SharedAtomics::new(1),
            node: SharedAtomics::new(1),
            incarnation: SharedAtomics::new(1),
            has_peers: SharedAtomics::new(1),
        }
    }
}

impl NodeIdentity {
    pub(crate) fn set(&self, cluster: u64, node: NodeId) {
        self.cluster.set(0, cluster);
        self.node.set(0, node.0);
    }

    pub(crate) fn get(&self) -> (u64, NodeId) {
        // The reverse of the order in `set`, so that a known node always comes with its cluster.
        let node = NodeId(self.node.max());
        (self.cluster.max(), node)
    }
}

impl RpcAuth {
    /// Returns true if peers are not authenticated.
    pub(crate) fn is_unauthenticated(&self) -> bool {
        self.secret.is_none() && self.tls.is_none()
    }

    /// Returns true if joining would give any local process the data that clients need a password for.
    pub(super) fn refuses_new_nodes(&self) -> bool {
        self.authenticates_clients && self.is_unauthenticated()
    }

    /// Returns whether inbound RPCs of `method` are served. A standalone server that refuses new nodes has no
    /// legitimate callers. It serves only what it needs to explain the refusal, or to rejoin its own cluster.
    pub(super) fn serves(&self, method: RpcMethod) -> bool {
        !self.refuses_new_nodes()
            || self.identity.has_peers.max() != 0
            || matches!(
                method,
                RpcMethod::Discover | RpcMethod::Join | RpcMethod::Identify | RpcMethod::RecoveryNotice
            )
    }

    /// Records that this node is not standalone.
    pub(super) fn record_peers(&self) {
        if self.identity.has_peers.max() != 0 {
            return;
        }
        self.identity.has_peers.set(0, 1);
        if self.refuses_new_nodes() {
            tracing::warn!(
                "any local process can bypass http.auth-enabled through the RPC port, and new nodes are \
                 refused; set nodes.shared-secret or nodes.certificate on all nodes"
            );
        }
    }
}

/// Mutual TLS: both sides present certificates signed by the same CA.
#[derive(Clone)]
pub struct NodeTls {
    pub server: Arc<rustls::ServerConfig>,
    pub client: Arc<rustls::ClientConfig>,
}
