//! Plans where new shards and replicas go, and creates planned shard groups.
//!
//! The proposer plans, and the log carries the result, so nodes of different releases cannot disagree about
//! it. Logs of release 0.1.1 hold the requests instead. Their replay needs the algorithms of that release,
//! so a new algorithm must be added beside them.

use std::sync::Arc;

use tidemark_engine::data::{ShardGroupId, ShardId, Version, binary};
use tidemark_model::{TimeRange, series_key};

use super::access::policy_mut;
use super::owners;
use crate::command::{Command, GroupPlan, Outcome};
use crate::data::*;
use crate::error::MetaError;
use crate::feature::Feature;
use crate::shard_group;

/// Limit on the owners in one command, which keeps its log entry near 64 KiB. The leader adds the rest next.
const NEW_OWNERS_MAX: usize = 4_096;

/// Returns the command to log in place of `request`, or `None` if `request` places nothing. `groups_ahead` is
/// the number of groups that will probably be created first. It only affects the field type authority.
pub(crate) fn plan(meta: &ClusterMeta, request: &Command, groups_ahead: u64) -> Option<Command> {
    // Shards that cover all cores start on core 0, as in earlier releases. See decision 008.
    let covers_all = |count: u64| count.is_multiple_of(meta.cores_max().into());
    plan_with(meta, request, groups_ahead, |policy, count| if covers_all(count) { 0 } else { policy.id.0 })
}

/// `first_slot` gets the number of shards on a node.
fn plan_with(
    meta: &ClusterMeta,
    request: &Command,
    groups_ahead: u64,
    first_slot: impl Fn(&RetentionPolicyInfo, u64) -> u64,
) -> Option<Command> {
    let (database, retention_policy, timestamp, time, shards_per_node, unreachable) = match request {
        Command::CreateShardGroup { database, retention_policy, timestamp, shards_per_node, unreachable } => {
            (database, retention_policy, *timestamp, None, *shards_per_node, &unreachable[..])
        }
        Command::CreateShardGroupWithRange { database, retention_policy, time, shards_per_node } => {
            let range = (time.start, time.end.max(time.start.saturating_add(1)));
            (database, retention_policy, time.start, Some(range), *shards_per_node, &[][..])
        }
        Command::AddOwners { unreachable } => {
            let mut owners = owners::plan_owners(meta, unreachable);
            owners.truncate(NEW_OWNERS_MAX);
            return Some(Command::PlaceOwners { owners });
        }
        _ => return None,
    };
    let plan = meta.retention_policy(database, retention_policy).and_then(|policy| {
        let id = ShardGroupId(meta.last_shard_group_id + 1 + groups_ahead);
        let (start, end) =
            time.unwrap_or_else(|| shard_group::bounds(timestamp, policy.shard_group_duration));
        let shards_per_node = if shards_per_node == 0 { meta.cores_max() } else { shards_per_node };
        let nodes = shard_group::candidate_nodes(&meta.placement_nodes(), unreachable, policy.replica_n);
        let mut placement = shard_group::place_shards(&nodes, policy.replica_n, shards_per_node);
        if !meta.topology.zones.is_empty() {
            placement = shard_group::place_in_zones(&placement, &nodes, &meta.topology);
        }
        let shards =
            number_shards(shard_group::assign_slots(placement, |count| first_slot(policy, count)), 0, 0);
        Some(GroupPlan {
            basis: (meta.placement_nodes(), policy.replica_n, policy.shard_group_duration),
            time: TimeRange { start, end },
            type_authority: shard_group::choose_type_authority(id, &shards, unreachable)?,
            shards: shards.into_iter().map(|shard| shard.owners).collect(),
        })
    });
    let (database, retention_policy) = (database.clone(), retention_policy.clone());
    Some(Command::PlaceShardGroup { database, retention_policy, timestamp, plan })
}

/// Applies a request that was logged without a plan.
pub(super) fn plan_and_apply(meta: &mut ClusterMeta, request: &Command) -> Result<Outcome, MetaError> {
    if let Command::AddOwners { unreachable } = request {
        let planned = owners::plan_owners(meta, unreachable);
        owners::place_owners(meta, &planned);
        return Ok(Outcome::default());
    }
    match plan_with(meta, request, 0, |_, count| (meta.last_shard_group_id + 1).wrapping_mul(count)) {
        Some(Command::PlaceShardGroup { database, retention_policy, timestamp, plan }) => {
            place_shard_group(meta, &database, &retention_policy, timestamp, plan.as_ref())
        }
        _ => Ok(Outcome::default()),
    }
}

/// Applies [`Command::PlaceShardGroup`]. Fails with [`MetaError::Conflict`] if the plan is outdated.
pub(super) fn place_shard_group(
    meta: &mut ClusterMeta,
    database: &str,
    retention_policy: &str,
    timestamp: i64,
    plan: Option<&GroupPlan>,
) -> Result<Outcome, MetaError> {
    let (epoch, nodes) = (meta.index, meta.placement_nodes());
    let (id, last_shard) = (ShardGroupId(meta.last_shard_group_id + 1), meta.last_shard_id);
    let database_id = meta.database(database).map(|it| it.id).filter(|_| meta.supports(Feature::SkippedIds));
    let policy = policy_mut(meta, database, retention_policy)?;
    if let Some(group) = policy.group_at(timestamp) {
        return Ok(Outcome { id: group.id.0, ..Outcome::default() });
    }
    if nodes.is_empty() {
        return Err(MetaError::NodeNotFound);
    }
    let basis = (nodes, policy.replica_n, policy.shard_group_duration);
    let plan =
        plan.filter(|plan| plan.basis == basis && !plan.shards.is_empty()).ok_or(MetaError::Conflict)?;
    // The shard duration may have been altered, so clip the range to the gap between existing groups.
    let (groups, TimeRange { start, end }) = (&mut policy.shard_groups, plan.time);
    let start = groups.last_live_until(timestamp).map_or(start, |previous| start.max(previous.end));
    let end = groups.live_after(timestamp).next().map_or(end, |next| end.min(next.start));
    let fingerprint = database_id.map_or(0, |database_id| {
        let owner = ((database_id, database.to_owned()), (policy.id, policy.name.clone()));
        series_key::hash(&binary::encode(&(owner, ((start, end), (last_shard, plan.shards.len() as u64)))))
    });
    groups.insert(Arc::new(ShardGroupInfo {
        id,
        start,
        end,
        deleted_at: None,
        type_authority: plan.type_authority,
        shards: number_shards(plan.shards.clone(), last_shard + 1, epoch),
        last_delete: Version::default(),
        fingerprint,
    }));
    meta.last_shard_group_id = id.0;
    meta.last_shard_id = last_shard + plan.shards.len() as u64;
    Ok(Outcome { id: id.0, ..Outcome::default() })
}

fn number_shards(owners: Vec<Vec<ShardOwner>>, first_id: u64, epoch: u64) -> Vec<ShardInfo> {
    let numbered = owners.into_iter().zip(first_id..);
    numbered.map(|(owners, id)| ShardInfo { id: ShardId(id), epoch, owners }).collect()
}

#[cfg(test)]
mod tests {
    use tidemark_engine::data::NodeId;

    use super::super::apply;
    use super::super::owners::tests::cluster;
    use super::*;

    #[test]
    fn plan_has_the_effect_of_its_request_until_it_is_outdated() {
        let mut meta = cluster(4);
        assert!(apply(&mut meta, &Command::RemoveNode { id: NodeId(4) }).is_ok());
        let (database, retention_policy, time) =
            ("db".to_owned(), String::new(), TimeRange::new(-1 << 60, 0));
        let group =
            Command::CreateShardGroupWithRange { database, retention_policy, time, shards_per_node: 1 };
        for request in [group, Command::AddOwners { unreachable: Vec::new() }] {
            let planned = plan(&meta, &request, 0).expect("the request has no plan");
            let (mut expected, mut actual, mut changed) = (meta.clone(), meta.clone(), meta.clone());
            assert_eq!(apply(&mut expected, &request), apply(&mut actual, &planned));
            // Only the slots differ, because a request is replayed by the rule of its release.
            let owners = |meta: &ClusterMeta| {
                let of_node = |node| {
                    meta.shards_on(NodeId(node))
                        .map(|(group, shard, owner)| (group.range(), shard.id, owner.node, owner.state))
                };
                Vec::from_iter((1..=3).flat_map(of_node))
            };
            assert!(owners(&expected) == owners(&actual) && owners(&actual) != owners(&meta));

            assert!(apply(&mut changed, &Command::RemoveNode { id: NodeId(1) }).is_ok());
            let _ = apply(&mut changed, &planned);
            assert_eq!(changed.shards_on(NodeId(1)).count(), 0);
        }
    }
}
