//! Resolves field types through a shard group's type authority, and replaces the authority if it fails.

use std::time::Duration;

use tidemark_engine::index::fields::FieldDefinition;
use tidemark_engine::model::NodeId;

use super::{Local, Others, Replicas};
use crate::cluster::replication::remote_write::{fields_from, put_fields};
use crate::cluster::{Call, NodeState};
use crate::write::field_types::Registrar;
use crate::write::{Backend, Routed, WriteError};

/// The authority is replaced after it has been unreachable or failing for this long, or immediately if it has
/// stopped.
const REGISTRAR_SILENCE_MAX: Duration = Duration::from_secs(3);

/// The timeout of one request to the authority.
const DECISION_MAX: Duration = Duration::from_secs(2);
const DECISION_PAUSE: Duration = Duration::from_millis(20);

/// A client for a shard group's type authority, which may be local or remote.
pub struct Registrars<'a, L> {
    pub replicas: &'a Replicas<L>,
    pub others: &'a Others,
    /// When the write stops retrying.
    pub end_ns: u64,
}

impl<L: Local> Registrar for Registrars<'_, L> {
    async fn decide(
        &self,
        routed: &Routed,
        asked: Vec<FieldDefinition>,
    ) -> Result<Vec<FieldDefinition>, WriteError> {
        let runtime = &self.others.runtime;
        // The authority being tried, and since when. It may be reachable but have a full or stalled disk.
        let mut tried = (self.newest(routed), runtime.monotonic_ns());
        loop {
            if routed.is_dropped_in(&self.replicas.catalogue()) {
                return Err(WriteError::shard_dropped());
            }
            let (registrar, now_ns) = (self.newest(routed), runtime.monotonic_ns());
            if registrar != tried.0 {
                tried = (registrar, now_ns);
            }
            let unable = (now_ns - tried.1 >= REGISTRAR_SILENCE_MAX.as_nanos() as u64).then_some(registrar);
            match self.ask(routed, asked.clone(), unable).await {
                Err(WriteError::Busy(_)) if runtime.monotonic_ns() < self.end_ns => {
                    runtime.sleep(DECISION_PAUSE).await;
                }
                decided => return decided,
            }
        }
    }
}

impl<L: Local> Registrars<'_, L> {
    fn newest(&self, routed: &Routed) -> NodeId {
        let data = self.replicas.catalogue();
        data.live_group(routed.group.id).map_or(routed.group.registrar, |group| group.registrar)
    }

    async fn ask(
        &self,
        routed: &Routed,
        asked: Vec<FieldDefinition>,
        unable: Option<NodeId>,
    ) -> Result<Vec<FieldDefinition>, WriteError> {
        let Self { replicas, others, .. } = self;
        let group = routed.group.id;
        let mut registrar = self.newest(routed);
        let this = others.nodes.this();
        let is_gone =
            |node| others.nodes.has_ended(node) || others.nodes.silence(node) >= REGISTRAR_SILENCE_MAX;
        let mut passed_over = replicas.others_that(others, is_gone);
        passed_over.extend(unable);
        let mut owners = routed.group.shards.iter().flat_map(|shard| &shard.owners);
        if passed_over.contains(&registrar) && owners.any(|owner| !passed_over.contains(&owner.node)) {
            // The node that needs the types initiates the failover.
            replicas.local.move_registrar(group, passed_over).await?;
            registrar = self.newest(routed);
        }
        if registrar == this {
            let decided = replicas.local.register_fields(&*others.nodes, group, asked).await;
            let why_not = |reason| {
                WriteError::Busy(format!("failed to register new field types on this node: {reason}"))
            };
            return decided.map_err(why_not);
        }
        let away = |reason: String| {
            WriteError::Busy(format!("failed to register new field types on node {registrar}: {reason}"))
        };
        if others.nodes.state(registrar) == NodeState::Silent {
            return Err(away("the node is unreachable".to_owned()));
        }
        let body = put_fields(group, asked);
        let answer = others.nodes.call(registrar, Call::RegisterFields, body, DECISION_MAX).await;
        fields_from(&answer.map_err(|error| away(error.to_string()))?).map_err(away)
    }
}
