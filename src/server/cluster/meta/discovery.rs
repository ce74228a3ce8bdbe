//! [`RpcMethod::Discover`], which asks the process at an address whether it belongs to a cluster.
//!
//! An empty node sends it to the addresses in `join`. A member sends it, with a [`Claim`], to each peer that
//! does not respond, because that peer may have lost its directories and must not start another cluster.
//!
//! The request is an optional [`Claim`], and the response is a [`Report`]. The caller presents no cluster ID
//! in the handshake, but authenticates as usual.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use tidemark_engine::binary_struct;
use tidemark_engine::data::{NodeId, binary};

use crate::cluster::{Nodes, RpcError, RpcMethod};

/// The handler does no I/O, so this only has to cover a busy machine.
const RPC_TIMEOUT: Duration = Duration::from_secs(2);

/// The longest time between two claims of a running member: a round of membership checks, and a margin.
pub(crate) const CLAIM_INTERVAL_MAX: Duration = Duration::from_millis(2500);

/// A claim outlasts a few lost repetitions. It expires so that nodes can start over once a cluster is gone.
const CLAIM_LIFETIME: Duration = CLAIM_INTERVAL_MAX.saturating_mul(4);

/// States that the caller's cluster has a node at the called address.
pub(crate) struct Claim {
    pub cluster: u64,
    pub node: NodeId,
    pub address: String,
}

/// A process's relation to a cluster.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Report {
    pub incarnation: u64,
    /// 0 until it has the metadata of a cluster.
    pub cluster: u64,
    /// Whether it has been admitted to a cluster, or is a standalone server.
    pub is_member: bool,
    /// Whether it has recently received a [`Claim`].
    pub is_claimed: bool,
    /// Set only while it has no data and no join request in flight.
    pub empty: Option<EmptyNode>,
}

/// The configuration of a node that could become part of a new cluster.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct EmptyNode {
    /// The addresses in `join`, sorted and without duplicates.
    pub join: Vec<String>,
    pub is_meta: bool,
}

binary_struct!(Claim { cluster, node, address });
binary_struct!(Report { incarnation, cluster, is_member, is_claimed, empty });
binary_struct!(EmptyNode { join, is_meta });

impl Claim {
    /// Returns the error of a standalone server that runs at the claimed address.
    pub(super) fn fence_reason(&self) -> String {
        let Self { node, address, .. } = self;
        format!(
            "this server is standalone, but a running cluster has its node {node} at {address}: check that \
             the disks are mounted. If that node's directories are lost, run `tidemarkd cluster remove \
             {node}` in the cluster, or stop that cluster. Then restart this server: with -join to add it, \
             or without to keep it standalone"
        )
    }
}

/// The state behind this process's [`Report`].
#[derive(Default)]
pub(crate) struct Discovery {
    empty: RefCell<Option<EmptyNode>>,
    claimed_until_ns: Cell<u64>,
}

impl Discovery {
    pub(crate) fn set_empty(&self, empty: Option<EmptyNode>) {
        self.empty.replace(empty);
    }

    pub(super) fn record_claim(&self, now_ns: u64) {
        self.claimed_until_ns.set(now_ns + CLAIM_LIFETIME.as_nanos() as u64);
    }

    pub(super) fn report(&self, incarnation: u64, cluster: u64, is_member: bool, now_ns: u64) -> Report {
        let empty = self.empty.borrow().clone().filter(|_| !is_member);
        Report { incarnation, cluster, is_member, is_claimed: now_ns < self.claimed_until_ns.get(), empty }
    }
}

/// Returns the report of the process at `address`.
pub(crate) async fn request(nodes: &dyn Nodes, address: &str) -> Result<Report, RpcError> {
    let body = binary::encode(&None::<Claim>);
    let response = nodes.call_at(address.to_owned(), RpcMethod::Discover, body, RPC_TIMEOUT).await?;
    binary::decode_prefix(&response)
        .map_err(|malformed| RpcError::Unknown(format!("malformed discovery response: {}", malformed.0)))
}

/// Sends a claim to its address. Failures are ignored, because the node is usually just down.
pub(crate) fn send_claim(nodes: &dyn Nodes, claim: Claim) -> impl Future<Output = ()> + use<> {
    let address = claim.address.clone();
    let call = nodes.call_at(address, RpcMethod::Discover, binary::encode(&Some(claim)), RPC_TIMEOUT);
    async move { _ = call.await }
}
