//! Resolves field types through a shard group's type authority, and replaces the authority if it fails.
//!
//! A shard group's type authority is the node that decides the types of its new fields. While it is slow or
//! unavailable, the types that this node already has are used instead.
//!
//! A write never needs a majority for a type. This node assigns types itself if it lacks the metadata lease,
//! or if every holder of the group is down. Two sides of a partition can therefore choose different types.
//! So before a type rejects a row, the authority is asked again, and its type replaces this node's.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use futures_lite::future::or;
use tidemark_engine::data::{NodeId, ShardGroupId};
use tidemark_engine::index::fields::{FieldDefinition, UnknownFields};
use tidemark_meta::ShardGroupInfo;
use tidemark_runtime::PlainError;

use super::{LocalReplica, PeerContext, WriteCoordinator};
use crate::cluster::error_text::without_name;
use crate::cluster::replication::field_types::has_missed_type_reset;
use crate::cluster::replication::remote_write::{decode_fields_response, encode_fields_request};
use crate::cluster::replication::type_agreement::log_adoption;
use crate::cluster::{NodeState, RpcMethod};
use crate::write::field_types::TypeAuthority;
use crate::write::{Backend, WriteError};

/// The authority is replaced after it has been unreachable or failing for this long, or immediately if its
/// process has exited.
const AUTHORITY_FAILOVER_DELAY: Duration = Duration::from_secs(3);

/// If the authority has not responded after this long, the types are also looked up locally. That can involve
/// reading shard indexes, so it is not done for every new field.
const LOCAL_LOOKUP_DELAY: Duration = Duration::from_millis(100);

/// The timeout of one request to the authority.
const RPC_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// A client for a shard group's type authority, which may be local or remote.
pub(crate) struct AuthorityClient<'a, L> {
    pub coordinator: &'a WriteCoordinator<L>,
    pub peers: &'a PeerContext,
    /// The monotonic time after which failed requests are no longer retried.
    pub deadline_ns: u64,
    /// Whether this write has already refreshed the metadata.
    pub has_refreshed: Cell<bool>,
}

impl<L: LocalReplica> TypeAuthority for AuthorityClient<'_, L> {
    async fn resolve_types(
        &self,
        group: ShardGroupId,
        requested: Vec<FieldDefinition>,
    ) -> Result<Vec<FieldDefinition>, WriteError> {
        let runtime = &self.peers.runtime;
        let local_types = || self.coordinator.local.local_types(group, &requested);
        let if_slow = async {
            runtime.sleep(LOCAL_LOOKUP_DELAY).await;
            match local_types().await {
                Some(types) => Ok(types),
                None => std::future::pending().await,
            }
        };
        match or(self.ask_authority(group, &requested), if_slow).await {
            // The authority could not be replaced, for lack of a majority.
            Err(error @ WriteError::Unavailable(_)) => {
                runtime.timeout(RPC_TIMEOUT, local_types()).await.flatten().ok_or(error)
            }
            result => result,
        }
    }

    async fn refresh_types(
        &self,
        group: ShardGroupId,
        conflicting: UnknownFields<'_>,
    ) -> Result<(), WriteError> {
        self.wait_for_freed_types(group).await?;
        // Without the lease, this node may have types that a delete has freed, and must not spread them.
        if !self.coordinator.local.confirm_lease().await {
            return Ok(());
        }
        // The authority registers what it lacks, so it must not get the types that are to be rejected.
        for requested in conflicting.map(|it| self.cached_types(group, it)).filter(|it| !it.is_empty()) {
            let authority = self.current(group)?.type_authority;
            // Without a response, this node's types stay in effect.
            let Ok(assigned) = self.call(authority, group, requested).await else { break };
            self.adopt(group, assigned).await?;
        }
        Ok(())
    }
}

impl<L: LocalReplica> AuthorityClient<'_, L> {
    /// Waits until this node has dropped the types that acknowledged deletes freed in `group`.
    async fn wait_for_freed_types(&self, group: ShardGroupId) -> Result<(), WriteError> {
        if !self.has_refreshed.replace(true) {
            self.coordinator.local.refresh_metadata().await;
        }
        loop {
            let (meta, node) = (self.coordinator.metadata(), self.peers.nodes.local_id());
            let reason = if has_missed_type_reset(&meta, node, group) {
                "this node is still applying deletes that it missed"
            } else if self.coordinator.local.has_unconfirmed_types(group) {
                "a field type conflicts with one that this node has yet to confirm after a rollback; retry, \
                 and start any node that is down"
            } else {
                return Ok(());
            };
            if self.peers.runtime.monotonic_ns() >= self.deadline_ns {
                return Err(WriteError::Busy(reason.to_owned()));
            }
            self.peers.runtime.sleep(RETRY_DELAY).await;
        }
    }

    /// Returns those of `fields` that this core has cached, with their cached types.
    fn cached_types(&self, group: ShardGroupId, fields: Vec<FieldDefinition>) -> Vec<FieldDefinition> {
        let Some(types) = self.coordinator.local.field_types() else { return Vec::new() };
        let cached = |it: FieldDefinition| {
            let field_type = types.borrow().field_type(group, &it.measurement, &it.field)?;
            Some(FieldDefinition { field_type, ..it })
        };
        fields.into_iter().filter_map(cached).collect()
    }

    /// Replaces the types that this core has cached with the `assigned` ones, where they differ.
    async fn adopt(&self, group: ShardGroupId, mut assigned: Vec<FieldDefinition>) -> Result<(), WriteError> {
        let Some(types) = self.coordinator.local.field_types() else { return Ok(()) };
        assigned.retain(|it| {
            let cached = types.borrow().field_type(group, &it.measurement, &it.field);
            cached.is_some_and(|cached| cached != it.field_type)
        });
        let Some(first) = assigned.first().cloned() else { return Ok(()) };
        let count = assigned.len();
        self.coordinator.local.replace_types(group, assigned).await.map_err(local_error)?;
        log_adoption(group, &first, count);
        Ok(())
    }

    /// Asks the authority until it responds or the deadline passes.
    async fn ask_authority(
        &self,
        group: ShardGroupId,
        requested: &[FieldDefinition],
    ) -> Result<Vec<FieldDefinition>, WriteError> {
        let runtime = &self.peers.runtime;
        // Track how long the same authority has been failing. It may be reachable but have a full or stalled
        // disk.
        let (mut tried_authority, mut tried_since_ns) = (None, 0);
        loop {
            let has_lease = self.coordinator.local.confirm_lease().await;
            let (info, now_ns) = (self.current(group)?, runtime.monotonic_ns());
            if tried_authority.replace(info.type_authority) != Some(info.type_authority) {
                tried_since_ns = now_ns;
            }
            let is_failing = now_ns - tried_since_ns >= AUTHORITY_FAILOVER_DELAY.as_nanos() as u64;
            let resolved = if has_lease && holders(&info).any(|node| !self.is_down(node)) {
                self.try_resolve(&info, requested.to_vec(), is_failing).await
            } else {
                let local = &self.coordinator.local;
                self.locally(local.assign_locally(&*self.peers.nodes, group, requested.to_vec())).await
            };
            match resolved {
                Err(WriteError::Busy(_)) if runtime.monotonic_ns() < self.deadline_ns => {
                    runtime.sleep(RETRY_DELAY).await;
                }
                result => return result,
            }
        }
    }

    fn current(&self, group: ShardGroupId) -> Result<Arc<ShardGroupInfo>, WriteError> {
        self.coordinator.metadata().live_group(group).cloned().ok_or_else(WriteError::shard_dropped)
    }

    fn is_down(&self, node: NodeId) -> bool {
        let nodes = &self.peers.nodes;
        node != nodes.local_id()
            && (nodes.has_stopped(node) || nodes.unreachable_for(node) >= AUTHORITY_FAILOVER_DELAY)
    }

    /// Sends one request to the authority. First replaces the authority if it is down or `is_failing`,
    /// provided that another holder can take over.
    async fn try_resolve(
        &self,
        group: &ShardGroupInfo,
        requested: Vec<FieldDefinition>,
        is_failing: bool,
    ) -> Result<Vec<FieldDefinition>, WriteError> {
        let (local, mut authority) = (&self.coordinator.local, group.type_authority);
        let mut excluded = self.coordinator.peers_matching(self.peers, |node| self.is_down(node));
        excluded.extend(is_failing.then_some(authority));
        if excluded.contains(&authority) && holders(group).any(|node| !excluded.contains(&node)) {
            // The node that needs the types initiates the failover.
            let moved = async { Ok(local.move_type_authority(group.id, excluded).await?) };
            let lease_lost = async {
                while local.confirm_lease().await {
                    self.peers.runtime.sleep(RETRY_DELAY).await;
                }
                Err(local_error("the node cannot reach a majority of the cluster".into()))
            };
            or(moved, lease_lost).await?;
            authority = self.current(group.id)?.type_authority;
        }
        self.call(authority, group.id, requested).await
    }

    /// Sends one request to `authority`, which may be this node.
    async fn call(
        &self,
        authority: NodeId,
        group: ShardGroupId,
        requested: Vec<FieldDefinition>,
    ) -> Result<Vec<FieldDefinition>, WriteError> {
        let nodes = &*self.peers.nodes;
        if authority == nodes.local_id() {
            return self.locally(self.coordinator.local.register_fields(nodes, group, requested)).await;
        }
        let remote_error = |reason: String| {
            let authority = nodes.name(authority);
            let reason = without_name(&authority, &reason);
            WriteError::Busy(format!("failed to register new field types on node {authority}: {reason}"))
        };
        if nodes.state(authority) == NodeState::Unreachable {
            return Err(remote_error("the node is unreachable".to_owned()));
        }
        let body = encode_fields_request(group, requested);
        let response = nodes.call(authority, RpcMethod::RegisterFields, body, RPC_TIMEOUT).await;
        decode_fields_response(&response.map_err(|error| remote_error(error.to_string()))?)
            .map_err(|error| remote_error(error.into()))
    }

    /// Waits for a registration on this node.
    async fn locally(
        &self,
        registration: impl Future<Output = Result<Vec<FieldDefinition>, PlainError>>,
    ) -> Result<Vec<FieldDefinition>, WriteError> {
        // Registrations are synced one by one, so many new shard groups at once make a long queue.
        let runtime = &self.peers.runtime;
        let remaining = Duration::from_nanos(self.deadline_ns.saturating_sub(runtime.monotonic_ns()));
        let resolved = runtime.timeout(remaining.max(RPC_TIMEOUT), registration).await;
        resolved.unwrap_or_else(|| Err("timed out".into())).map_err(local_error)
    }
}

/// Returns the nodes that own a shard of `group`, with repetitions.
fn holders(group: &ShardGroupInfo) -> impl Iterator<Item = NodeId> {
    group.shards.iter().flat_map(|shard| &shard.owners).map(|owner| owner.node)
}

fn local_error(reason: PlainError) -> WriteError {
    WriteError::Busy(format!("failed to register new field types on this node: {reason}"))
}
