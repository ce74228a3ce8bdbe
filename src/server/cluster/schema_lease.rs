//! The RPCs that obtain and revoke [schema leases](crate::cores::schema_grants).

use std::rc::Rc;

use tidemark_engine::data::NodeId;
use tidemark_engine::data::binary::{decode_prefix, encode};
use tidemark_runtime::LocalFuture;

use super::{Nodes, RpcMethod};
use crate::cores::schema_grants::SCHEMA_LEASE;
use crate::cores::{CoreReply, CoreRequest, Cores};

/// A lease that this node has obtained. It may have ended.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SchemaLease {
    grantor: NodeId,
    version: u64,
    expiry_ns: u64,
    /// The lease ends when either of these changes.
    meta_index: u64,
    revocations: u64,
}

impl SchemaLease {
    pub(crate) async fn request(cores: &Cores, nodes: &dyn Nodes, grantor: NodeId) -> Option<Self> {
        // These are read first, because a revocation can overtake the response.
        let (meta_index, revocations) = (cores.view().current().index, cores.schema_revocations(grantor));
        let expiry_ns = cores.runtime().monotonic_ns() + SCHEMA_LEASE.as_nanos() as u64;
        let response = nodes.call(grantor, RpcMethod::SchemaLease, encode(&meta_index), SCHEMA_LEASE).await;
        let version = decode_prefix::<Option<u64>>(&response.ok()?).ok()??;
        Some(Self { grantor, version, expiry_ns, meta_index, revocations })
    }

    /// Returns the grantor's schema version, or `None` if the lease has ended.
    pub(crate) fn version(&self, cores: &Cores) -> Option<u64> {
        let is_valid = cores.runtime().monotonic_ns() < self.expiry_ns
            && cores.view().current().index == self.meta_index
            && cores.schema_revocations(self.grantor) == self.revocations;
        is_valid.then_some(self.version)
    }
}

/// Handles [`RpcMethod::SchemaLease`]. Returns `None` if the request is malformed.
pub(crate) async fn serve_request(cores: &Cores, holder: NodeId, body: &[u8]) -> Option<Vec<u8>> {
    let request = CoreRequest::GrantSchemaLease { holder, meta_index: decode_prefix(body).ok()? };
    let version = match cores.call(0, request).await {
        Ok(CoreReply::SchemaLease(version)) => version,
        _ => None,
    };
    Some(encode(&version))
}

/// Asks `holder` to give up its leases on this node's schema. Resolves to whether it has confirmed that.
pub fn revoke(nodes: Option<&Rc<dyn Nodes>>, holder: NodeId) -> LocalFuture<bool> {
    let Some(nodes) = nodes else { return Box::pin(async { false }) };
    let response = nodes.call(holder, RpcMethod::RevokeSchemaLease, Vec::new(), SCHEMA_LEASE);
    Box::pin(async { response.await.is_ok_and(|body| matches!(decode_prefix(&body), Ok(true))) })
}

/// Handles [`RpcMethod::RevokeSchemaLease`] for all cores.
pub(crate) fn serve_revocation(cores: &Cores, grantor: NodeId) -> Vec<u8> {
    cores.record_schema_revocation(grantor);
    encode(&true)
}
