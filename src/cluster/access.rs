//! What lets one node speak to another.

use std::sync::Arc;

use tidemark_engine::model::NodeId;
use tidemark_net::mux::handshake::Secret;

use super::told::Told;
use crate::runtime::Gauges;

/// What lets nodes in; travels to each core. Without any of it they must not be reachable from elsewhere.
#[derive(Clone, Default)]
pub struct Access {
    pub secret: Option<Secret>,
    pub tls: Option<NodeTls>,
    /// Why others were not let in.
    pub told: Told,
    pub name: Name,
}

/// The cluster's id and this node's, each 0 while there is none. All cores know them as soon as one does: any of them may be greeted.
#[derive(Clone)]
pub struct Name {
    cluster: Gauges,
    node: Gauges,
}

impl Default for Name {
    fn default() -> Self {
        Self { cluster: Gauges::new(1), node: Gauges::new(1) }
    }
}

impl Name {
    pub fn set(&self, cluster: u64, node: NodeId) {
        self.cluster.set(0, cluster);
        self.node.set(0, node.0);
    }

    pub fn get(&self) -> (u64, NodeId) {
        (self.cluster.max(), NodeId(self.node.max()))
    }
}

impl Access {
    /// Whether anybody may speak to this node who reaches it.
    pub fn is_open(&self) -> bool {
        self.secret.is_none() && self.tls.is_none()
    }
}

/// Both sides show certificates of one authority.
#[derive(Clone)]
pub struct NodeTls {
    pub server: Arc<rustls::ServerConfig>,
    pub client: Arc<rustls::ClientConfig>,
}
