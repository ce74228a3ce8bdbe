//! Schema queries that ask every replica.
//!
//! A replica counts as current although it may lack the writes of the last few seconds. That is not enough
//! for a delete, which would take an unknown field for a missing tag: `field != 'a'` would match all rows.

use std::time::Duration;

use tidemark_engine::model::{NodeId, ShardRef};
use tidemark_engine::scan::request::{SchemaQuery, SchemaQueryReply};
use tidemark_engine::task::join::join_all;
use tidemark_query::source::PolicyName;

use super::FanOut;
use super::freshness::serves;
use super::messages::{NOT_SERVING, ReadLimits, RemoteSchemaRequest};

/// A node that takes longer is left out, because deletes must work while a node hangs.
const RESPONSE_WAIT_MAX: Duration = Duration::from_secs(2);

impl FanOut {
    /// Returns a copy whose schema queries cover all reachable replicas.
    pub(crate) fn with_all_replicas(self) -> Self {
        Self { asks_all_replicas: true, ..self }
    }

    /// Returns the replies of the other nodes that respond, however stale their replicas are.
    pub(super) async fn query_all_peers(
        &self,
        policy: &PolicyName,
        request: &SchemaQuery,
    ) -> Vec<SchemaQueryReply> {
        // A recent write may have created a shard group.
        self.cores.catch_up().await;
        let meta = self.cores.view().current();
        let Some(policy) = meta.retention_policy(&policy.database, &policy.retention_policy) else {
            return Vec::new();
        };
        let ask = async |node: NodeId| {
            let shards = Vec::from_iter(policy.groups_in(request.time).flat_map(|group| {
                let served = group.shards.iter().filter(move |shard| serves(shard, node));
                served.map(|shard| ShardRef { shard: shard.id, group: group.id })
            }));
            if shards.is_empty() || node == self.local_node() || !self.peers.is_reachable(node) {
                return None;
            }
            let staleness_max = shards.iter().map(|shard| (shard.shard, NOT_SERVING - 1)).collect();
            let rpc = RemoteSchemaRequest {
                cached_version: None,
                limits: ReadLimits { meta_index: meta.index, staleness_max, steady: Vec::new() },
                request: SchemaQuery { shards, ..request.clone() },
            };
            self.cores
                .runtime()
                .timeout(RESPONSE_WAIT_MAX, self.peers.fetch_schema(node, &rpc))
                .await?
                .ok()?
                .replies
        };
        let replies = join_all(meta.nodes.iter().map(|node| ask(node.id)).collect()).await;
        replies.into_iter().flatten().flatten().collect()
    }
}
