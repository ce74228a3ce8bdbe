//! After an operation, the members, replicas and voters are where the manual says that they end up.

use std::collections::BTreeSet;

use tidemark_engine::data::NodeId;
use tidemark_meta::ClusterMeta;
use tidemark_meta::admin::Status;

use super::Verdict;
use crate::cluster::audit::wanted_replicas;
use crate::cluster::history::{SLOTS, slot_time};
use crate::cluster::run::Run;

pub fn check_metadata(run: &Run) -> Verdict {
    let audit = run.audit.borrow();
    let meta = &audit.meta;
    if meta.nodes.len() != run.nodes().len() || !meta.topology.decommissioning.is_empty() {
        return Err(format!("unexpected members: {:?}, {:?}", meta.nodes, meta.topology));
    }
    for node in run.nodes() {
        let id = audit.id_of(node).ok_or_else(|| format!("node {} is not a member", node + 1))?;
        if meta.topology.zone(id) != run.world.zone(node).map(|zone| zone.to_string()).as_deref() {
            return Err(format!("the metadata has the wrong zone for node {}", node + 1));
        }
    }
    let replicas = wanted_replicas(meta);
    let zones = count_zones(meta, meta.placement_nodes()).min(replicas);
    for (_, shard) in meta.live_shards() {
        if shard.is_moving()
            || shard.owners.len() != replicas
            || count_zones(meta, shard.serving_replicas()) != zones
        {
            return Err(format!("expected {replicas} serving owners in {zones} zones: {shard:?}"));
        }
    }
    check_live_shards(meta)
}

/// Checks that nodes in the same zone, or all if none has a zone, have equal shares of the live writes.
fn check_live_shards(meta: &ClusterMeta) -> Verdict {
    let group = meta.retention_policy("db", "autogen").and_then(|it| it.group_at(slot_time(SLOTS - 1)));
    let share = |node| group.iter().flat_map(|it| &it.shards).filter(|it| it.has_replica_on(node)).count();
    let nodes = meta.placement_nodes();
    for (first, second) in nodes.iter().flat_map(|first| nodes.iter().map(|second| (*first, *second))) {
        if meta.topology.zone(first) == meta.topology.zone(second) && share(first) > share(second) + 1 {
            return Err(format!("the IDs {first} and {second} have unequal shares of {group:?}"));
        }
    }
    Ok(())
}

/// Checks that `cluster status` lists no problem, and the right voters.
pub fn check_status(meta: &ClusterMeta, status: &Status) -> Verdict {
    let with_role = |role: &str| {
        let nodes = status.nodes.iter().filter(|node| node.roles.iter().any(|it| it == role));
        Vec::from_iter(nodes.map(|node| NodeId(node.id)))
    };
    let (voters, candidates) = (with_role("voter"), with_role("meta"));
    let expected = [5, 3].into_iter().find(|count| candidates.len() >= *count).unwrap_or(1);
    let zones = count_zones(meta, candidates).min(expected);
    if voters.len() != expected || count_zones(meta, voters.clone()) != zones {
        return Err(format!("expected {expected} voters in {zones} zones: {voters:?}"));
    }
    status.problems.first().map_or(Ok(()), |problem| Err(format!("the status says: {problem}")))
}

/// A node without a zone counts as a zone of its own.
fn count_zones(meta: &ClusterMeta, nodes: impl IntoIterator<Item = NodeId>) -> usize {
    BTreeSet::from_iter(nodes.into_iter().map(|node| meta.topology.zone(node).ok_or(node))).len()
}
