//! Grants [schema leases](crate::cores::schema_grants), and ends them before a change is acknowledged.

use std::cell::{Cell, RefCell};
use std::future::pending;
use std::time::Duration;

use tidemark_engine::data::NodeId;
use tidemark_engine::task::join::join_all;

use super::services::NodeServices;
use crate::cores::schema_grants::{GRANT_NS, SchemaGrants};
use crate::cores::{CoreRequest, Cores, ReplicaHealth};

/// One core's part in granting leases.
pub(super) struct SchemaLeases {
    cores: Cores,
    /// No valid lease is older than this value of the store's schema change counter.
    announced: Cell<Option<u64>>,
    /// When the leases that the node's previous process may have granted expire.
    inherited_until_ns: u64,
    /// Used only on core 0.
    grants: RefCell<SchemaGrants>,
}

impl SchemaLeases {
    pub(super) fn new(cores: Cores) -> Self {
        let has_peers = cores.view().current().nodes.len() > 1;
        let inherited_until_ns = if has_peers { cores.runtime().monotonic_ns() + GRANT_NS } else { 0 };
        Self { cores, announced: Cell::default(), inherited_until_ns, grants: RefCell::default() }
    }

    /// Returns the schema version if `holder`, whose metadata is at `meta_index`, now has a lease on it.
    pub(super) fn grant(&self, holder: NodeId, meta_index: u64) -> Option<u64> {
        let (version, now_ns) = (self.cores.schema_changes(), self.cores.runtime().monotonic_ns());
        let is_granted = self.is_current(meta_index, now_ns + GRANT_NS)
            && self.cores.view().current().nodes.iter().any(|node| node.id == holder)
            && self.grants.borrow_mut().grant(holder, version, now_ns);
        is_granted.then_some(version)
    }

    /// Returns whether this node may serve each of its shards without a warning until `until_ns`. A holder
    /// that skips this node would not see the warning.
    fn is_current(&self, meta_index: u64, until_ns: u64) -> bool {
        let (meta, progress) = (self.cores.view().current(), self.cores.cluster_progress());
        let node = NodeId(self.cores.node());
        meta.index == meta_index
            && meta.index >= progress.newest_index
            && meta.missed_delete(node).is_none()
            && self.cores.has_lease()
            && self.cores.fence_reason().is_none()
            && !self.cores.is_progress_expired()
            && progress.valid_until_ns.is_some_and(|valid_until_ns| valid_until_ns >= until_ns)
            && progress.health.get(&node) == Some(&ReplicaHealth::default())
    }

    /// Returns whether the store's `changes` may be acknowledged without [`announce`](Self::announce).
    pub(super) fn is_announced(&self, changes: u64) -> bool {
        self.announced.get() >= Some(changes)
    }

    /// Waits until no lease hides the store's `changes`, which must have been published.
    pub(super) async fn announce(&self, changes: u64) {
        if self.cores.view().current().nodes.len() > 1 {
            let revoked = async {
                if self.cores.execute(0, CoreRequest::RevokeSchemaLeases).await.is_err() {
                    pending::<()>().await;
                }
            };
            // An outdated lease is never renewed, so waiting ends it too.
            self.cores.runtime().timeout(Duration::from_nanos(GRANT_NS), revoked).await;
        }
        self.announced.set(self.announced.get().max(Some(changes)));
    }

    /// Waits until each lease on an earlier schema version has been given up or has expired.
    pub(super) async fn revoke_outdated(&self, services: &dyn NodeServices) {
        let runtime = self.cores.runtime();
        let time_until = |time_ns: u64| Duration::from_nanos(time_ns.saturating_sub(runtime.monotonic_ns()));
        let outdated = self.grants.borrow_mut().outdated(self.cores.schema_changes(), runtime.monotonic_ns());
        let revocations = outdated.into_iter().map(|grant| {
            runtime.timeout(time_until(grant.expiry_ns), async move {
                if !services.revoke_schema_lease(grant.holder).await {
                    pending::<()>().await;
                }
                self.grants.borrow_mut().remove(grant);
            })
        });
        join_all(revocations.collect()).await;
        if runtime.monotonic_ns() < self.inherited_until_ns {
            runtime.sleep(time_until(self.inherited_until_ns)).await;
        }
    }
}
