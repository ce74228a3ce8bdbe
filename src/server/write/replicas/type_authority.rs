//! Resolves field types through a shard group's type authority, and replaces the authority if it fails.
//!
//! A shard group's type authority is the node that decides the types of its new fields. While it is slow or
//! unavailable, the types that this node already has are used instead.

use std::cell::Cell;
use std::time::Duration;

use futures_lite::future::or;
use tidemark_engine::data::{NodeId, ShardGroupId};
use tidemark_engine::index::fields::FieldDefinition;

use super::{LocalReplica, PeerContext, WriteCoordinator};
use crate::cluster::error_text::without_name;
use crate::cluster::replication::field_types::has_missed_type_reset;
use crate::cluster::replication::remote_write::{decode_fields_response, encode_fields_request};
use crate::cluster::{NodeState, RpcMethod};
use crate::write::field_types::TypeAuthority;
use crate::write::{Backend, RoutedBatch, WriteError};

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
        routed: &RoutedBatch,
        requested: Vec<FieldDefinition>,
    ) -> Result<Vec<FieldDefinition>, WriteError> {
        let runtime = &self.peers.runtime;
        let local_types = || self.coordinator.local.local_types(routed.group.id, &requested);
        let if_slow = async {
            runtime.sleep(LOCAL_LOOKUP_DELAY).await;
            match local_types().await {
                Some(types) => Ok(types),
                None => std::future::pending().await,
            }
        };
        match or(self.ask_authority(routed, &requested), if_slow).await {
            // The authority could not be replaced, for lack of a majority.
            Err(error @ WriteError::Unavailable(_)) => {
                runtime.timeout(RPC_TIMEOUT, local_types()).await.flatten().ok_or(error)
            }
            result => result,
        }
    }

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
}

impl<L: LocalReplica> AuthorityClient<'_, L> {
    /// Asks the authority until it responds or the deadline passes.
    async fn ask_authority(
        &self,
        routed: &RoutedBatch,
        requested: &[FieldDefinition],
    ) -> Result<Vec<FieldDefinition>, WriteError> {
        let runtime = &self.peers.runtime;
        // Track how long the same authority has been failing. It may be reachable but have a full or stalled
        // disk.
        let (mut tried_authority, mut tried_since_ns) =
            (self.current_authority(routed), runtime.monotonic_ns());
        loop {
            if routed.is_dropped_in(&self.coordinator.metadata()) {
                return Err(WriteError::shard_dropped());
            }
            let (authority, now_ns) = (self.current_authority(routed), runtime.monotonic_ns());
            if authority != tried_authority {
                (tried_authority, tried_since_ns) = (authority, now_ns);
            }
            let failing_authority =
                (now_ns - tried_since_ns >= AUTHORITY_FAILOVER_DELAY.as_nanos() as u64).then_some(authority);
            match self.try_resolve(routed, requested.to_vec(), failing_authority).await {
                Err(WriteError::Busy(_)) if runtime.monotonic_ns() < self.deadline_ns => {
                    runtime.sleep(RETRY_DELAY).await;
                }
                result => return result,
            }
        }
    }

    fn current_authority(&self, routed: &RoutedBatch) -> NodeId {
        let meta = self.coordinator.metadata();
        meta.live_group(routed.group.id).map_or(routed.group.type_authority, |group| group.type_authority)
    }

    /// Sends one request to the authority. First replaces the authority if it is down or is
    /// `failing_authority`, provided that another owner can take over.
    async fn try_resolve(
        &self,
        routed: &RoutedBatch,
        requested: Vec<FieldDefinition>,
        failing_authority: Option<NodeId>,
    ) -> Result<Vec<FieldDefinition>, WriteError> {
        let Self { coordinator, peers, .. } = self;
        let group = routed.group.id;
        let mut authority = self.current_authority(routed);
        let local_id = peers.nodes.local_id();
        let is_down = |node| {
            peers.nodes.has_stopped(node) || peers.nodes.unreachable_for(node) >= AUTHORITY_FAILOVER_DELAY
        };
        let mut excluded = coordinator.peers_matching(peers, is_down);
        excluded.extend(failing_authority);
        let mut owners = routed.group.shards.iter().flat_map(|shard| &shard.owners);
        if excluded.contains(&authority) && owners.any(|owner| !excluded.contains(&owner.node)) {
            // The node that needs the types initiates the failover.
            coordinator.local.move_type_authority(group, excluded).await?;
            authority = self.current_authority(routed);
        }
        if authority == local_id {
            // Registrations are synced one by one, so many new shard groups at once make a long queue.
            let remaining =
                Duration::from_nanos(self.deadline_ns.saturating_sub(peers.runtime.monotonic_ns()));
            let registration = coordinator.local.register_fields(&*peers.nodes, group, requested);
            let resolved = peers.runtime.timeout(remaining.max(RPC_TIMEOUT), registration).await;
            let resolved = resolved.unwrap_or_else(|| Err("timed out".into()));
            let local_error = |reason| {
                WriteError::Busy(format!("failed to register new field types on this node: {reason}"))
            };
            return resolved.map_err(local_error);
        }
        let remote_error = |reason: String| {
            let authority = peers.nodes.name(authority);
            let reason = without_name(&authority, &reason);
            WriteError::Busy(format!("failed to register new field types on node {authority}: {reason}"))
        };
        if peers.nodes.state(authority) == NodeState::Unreachable {
            return Err(remote_error("the node is unreachable".to_owned()));
        }
        let body = encode_fields_request(group, requested);
        let response = peers.nodes.call(authority, RpcMethod::RegisterFields, body, RPC_TIMEOUT).await;
        decode_fields_response(&response.map_err(|error| remote_error(error.to_string()))?)
            .map_err(|error| remote_error(error.into()))
    }
}
