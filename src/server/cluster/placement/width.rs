//! Chooses the width of a new shard group from the load of the groups before it. See decision 019.
//!
//! The width affects only costs, so a replica that fails or responds late is left out.

use std::collections::BTreeMap;
use std::time::Duration;

use tidemark_engine::data::binary::{decode_prefix, encode};
use tidemark_engine::data::{NodeId, ShardGroupId, ShardId, ShardRef};
use tidemark_engine::stats::ShardLoad;
use tidemark_engine::task::join::join_all;
use tidemark_meta::width::{WIDTH_MIN, shards_for};
use tidemark_meta::{Feature, ShardGroupInfo};

use crate::cluster::{NodeState, Nodes, RpcMethod};
use crate::cores::{CoreReply, CoreRequest, Cores};

/// The `shards_per_node` that stands for one shard per core.
const EVERY_CORE: u32 = 0;

/// A write may be waiting for the group.
const TIMEOUT: Duration = Duration::from_secs(1);

/// The latest group may have only just begun, so the one before it counts too.
const SAMPLES: usize = 2;

/// An older group says nothing about the load. It may hold only a point from a sensor without a clock.
const HISTORY_NS: i64 = 366 * 86_400 * 1_000_000_000;

/// A request for the shard group that contains `timestamp`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NewGroup<'a> {
    pub database: &'a str,
    pub policy: &'a str,
    pub timestamp: i64,
    /// Whether its points arrive as fast as they can be stored, whatever the load of earlier groups.
    pub is_bulk_load: bool,
}

/// Returns the `shards_per_node` for a new group.
pub(crate) async fn choose(cores: &Cores, nodes: Option<&dyn Nodes>, group: &NewGroup<'_>) -> u32 {
    let meta = cores.view().current();
    let may_narrow = !group.is_bulk_load && meta.cores_max() > WIDTH_MIN && meta.supports(Feature::GroupLoad);
    let Some(policy) = meta.retention_policy(group.database, group.policy).filter(|_| may_narrow) else {
        return EVERY_CORE;
    };
    let until = |time: i64| {
        let groups = policy.shard_groups.live_until(time).take(SAMPLES);
        groups.filter(move |group| group.end > time.saturating_sub(HISTORY_NS))
    };
    // Future groups have only forecasts and stray points so far.
    let samples = until(group.timestamp).chain(until(group.timestamp.min(cores.likely_time())));
    let samples = BTreeMap::from_iter(samples.map(|group| (group.start, group)));
    let Some(unchanged) = samples.values().next_back().map(|group| group.shards.len() as u32) else {
        return EVERY_CORE;
    };
    let loads = join_all(samples.values().map(|group| group_load(cores, nodes, group)).collect()).await;
    match loads.iter().map(|load| load.as_ref().map_or(unchanged, shards_for)).max().unwrap_or(0) {
        0 => meta.width_for(policy, unchanged),
        // Few distinct widths keep series on their cores while the load varies.
        shards => meta.width_for(policy, shards).next_power_of_two().min(meta.cores_max()),
    }
}

/// Returns the sum of the loads of a group's shards, or `None` if no replica of some shard has responded.
async fn group_load(cores: &Cores, nodes: Option<&dyn Nodes>, group: &ShardGroupInfo) -> Option<ShardLoad> {
    let fetch = async |node: NodeId| {
        if node.0 == cores.node() {
            return Some(local_loads(cores, group.id).await);
        }
        let nodes = nodes.filter(|nodes| nodes.state(node) != NodeState::Unreachable)?;
        decode_prefix(&nodes.call(node, RpcMethod::GroupLoad, encode(&group.id), TIMEOUT).await.ok()?).ok()
    };
    let owners = tidemark_meta::shard_group::owner_nodes(group.shards.iter());
    let requests = owners.into_iter().map(async |node| cores.runtime().timeout(TIMEOUT, fetch(node)).await?);
    let mut replicas = Vec::from_iter(join_all(requests.collect()).await.into_iter().flatten().flatten());
    // The most complete replica of each shard comes last, and replaces the others.
    replicas.sort_by_key(|(_, load)| load.points_per_second);
    let mut loads = BTreeMap::new();
    loads.extend(replicas);
    group.shards.iter().try_fold(ShardLoad::default(), |sum, shard| Some(sum.plus(loads.get(&shard.id)?)))
}

/// Handles [`RpcMethod::GroupLoad`].
pub(crate) async fn serve(cores: &Cores, body: &[u8]) -> Option<Vec<u8>> {
    Some(encode(&local_loads(cores, decode_prefix(body).ok()?).await))
}

async fn local_loads(cores: &Cores, group: ShardGroupId) -> Vec<(ShardId, ShardLoad)> {
    let (meta, node) = (cores.view().current(), NodeId(cores.node()));
    let shards = meta.live_group(group).into_iter().flat_map(|group| &group.shards);
    let requests = shards.filter(|shard| shard.serving_replicas().any(|it| it == node)).map(async |shard| {
        let request = CoreRequest::ShardLoad(ShardRef { shard: shard.id, group });
        match cores.call(cores.core_of(shard)?, request).await {
            Ok(CoreReply::ShardLoad(Ok(load))) => Some((shard.id, load)),
            _ => None,
        }
    });
    join_all(requests.collect()).await.into_iter().flatten().collect()
}
