//! Decides which shards of a read are local, and routes the read again when a replica fails or refuses it.
//!
//! A read waits only if no replica of some shard is good enough, and one is about to be.

use std::time::Duration;

use tidemark_engine::data::{NodeId, ShardRef};
use tidemark_engine::{Error, Result};
use tidemark_meta::{RetentionPolicyInfo, ShardGroupInfo, ShardInfo};
use tidemark_model::TimeRange;
use tidemark_query::source::PolicyName;

use super::failover::is_local_fault;
use super::messages::NOT_SERVING;
use super::missed_deletes::{DeleteWait, MissedDeletes};
use super::remote::{RemoteShards, unavailable_error};
use super::replica_selection::{RemoteShard, ReplicaSelector, covering_range};
use super::{FanOut, ShardsByCore, freshness};
use crate::cores::ClusterProgress;

/// The longest that a read waits for any replica of a shard to store this node's acknowledged writes. The
/// wait normally takes less than one disk sync, so the polling interval is short.
const OWN_WRITE_WAIT_MAX: Duration = Duration::from_secs(2);
const OWN_WRITE_POLL_INTERVAL: Duration = Duration::from_millis(1);

const DELETE_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// How often a read is routed again with newer metadata. Rebalancing changes it several times a second.
const REROUTES_MAX: u32 = 8;

/// The shards of a query, split into local and remote.
#[derive(Default)]
pub(super) struct ShardRouting {
    pub local: ShardsByCore,
    pub remote: RemoteShards,
    /// The time range that covers the stale shards in `local`.
    stale_range: Option<TimeRange>,
    /// The shards without a current replica whose local one is about to be compared with the others.
    uncompared: Vec<ShardRef>,
    /// Whether some shard will have a current replica only once its in-flight writes are stored.
    awaits_writes: bool,
    /// The time range that covers the shards whose reachable replicas have all missed a delete.
    blocked_range: Option<TimeRange>,
    /// How many deletes a node must apply until the last of those shards can be read.
    awaited_deletes: usize,
}

impl FanOut {
    /// Runs `read` against the best replicas.
    pub(super) async fn read_from_replicas<T>(
        &self,
        policy: &PolicyName,
        time: TimeRange,
        read: impl AsyncFn(ShardRouting, &ReplicaSelector) -> Result<T>,
    ) -> Result<T> {
        self.catch_up().await;
        let runtime = self.cores.runtime();
        let stopping = self.cores.cluster_progress().stopping();
        let selector = ReplicaSelector::new(self.failed_nodes.clone(), stopping, self.nodes_in_own_zone());
        selector.set_lags(self.own_writes.lags(&self.cores).await);
        // A statement does not wait once it is certain to carry a warning.
        let may_wait = self.stale_range().is_none();
        let (mut deadline_ns, mut may_wait_for_comparison, mut reroutes) = (None, may_wait, 0);
        let route = |may_wait_for_comparison| -> Result<ShardRouting> {
            let policy = self.bound_policy(policy)?;
            Ok(self.route_shards(policy.as_deref(), time, &selector, may_wait_for_comparison))
        };
        let mut delete_wait = DeleteWait::default();
        loop {
            let shards = route(may_wait_for_comparison)?;
            if let Some(blocked_range) = shards.blocked_range {
                if delete_wait.has_timed_out(shards.awaited_deletes, runtime.monotonic_ns()) {
                    let reason = "every reachable replica has yet to apply a delete; retry later";
                    return Err(unavailable_error(blocked_range, reason));
                }
                runtime.sleep(DELETE_POLL_INTERVAL).await;
                continue;
            }
            if shards.awaits_writes && may_wait {
                let now_ns = runtime.monotonic_ns();
                if now_ns < *deadline_ns.get_or_insert(now_ns + OWN_WRITE_WAIT_MAX.as_nanos() as u64) {
                    runtime.sleep(OWN_WRITE_POLL_INTERVAL).await;
                    self.own_writes.invalidate();
                    selector.set_lags(self.own_writes.lags(&self.cores).await);
                    continue;
                }
            }
            if !shards.uncompared.is_empty() {
                self.wait_for_comparison(&shards.uncompared).await;
                may_wait_for_comparison = false;
                selector.forget_refusals();
                continue;
            }
            let (local_stale_range, meta_index) = (shards.stale_range, shards.remote.meta_index);
            let result = read(shards, &selector).await;
            let stale_ranges = [self.stale_range(), local_stale_range, selector.take_stale_range()];
            let is_stale = stale_ranges[1..].iter().any(Option::is_some);
            let is_overloaded = selector.has_met_overload.get();
            match result {
                // A replica that was expected to be current was not, and another is about to be.
                Ok(_)
                    if may_wait
                        && is_stale
                        && deadline_ns.is_none_or(|ns| runtime.monotonic_ns() < ns)
                        && route(false)?.awaits_writes => {}
                // A busy replica is no reason to settle for a stale one.
                Ok(_) if is_overloaded && is_stale => return Err(Error::QUERY_POOL_FULL),
                Ok(_) if self.needs_current_replicas && stale_ranges.iter().any(Option::is_some) => {
                    return Err(Error::StaleReplica);
                }
                Ok(result) => {
                    self.stale_range.set(covering_range(stale_ranges.into_iter().flatten()));
                    return Ok(result);
                }
                Err(error @ (Error::Budget { .. } | Error::Limit { .. } | Error::Full { .. })) => {
                    return Err(error);
                }
                Err(_) if is_overloaded => return Err(Error::QUERY_POOL_FULL),
                Err(error)
                    if is_local_fault(&error)
                        && self.has_peers()
                        && self.failed_nodes.insert(self.local_node()) => {}
                // The local replica may be the best one now, or one may be worth waiting for.
                Err(_) if selector.take_changed() => {}
                // The shard may have moved, in a metadata change that has yet to arrive here.
                Err(error) if reroutes < REROUTES_MAX && selector.has_met_non_serving_owner() => {
                    if !self.wait_for_meta_index(meta_index + 1).await {
                        return Err(error);
                    }
                    reroutes += 1;
                    selector.forget_refusals();
                }
                Err(error) => return Err(error),
            }
        }
    }

    fn nodes_in_own_zone(&self) -> Vec<NodeId> {
        let topology = &self.cores.view().current().topology;
        let own_zone = topology.zone(self.local_node());
        topology.zones.iter().filter(|(_, zone)| Some(&**zone) == own_zone).map(|(node, _)| *node).collect()
    }

    /// Routes the shards that overlap `time`. A stale local replica is read only if no remote one can be less
    /// stale. If `may_wait` is set, a replica that is about to be compared gives way only to a current one.
    fn route_shards(
        &self,
        policy: Option<&RetentionPolicyInfo>,
        time: TimeRange,
        selector: &ReplicaSelector,
        may_wait: bool,
    ) -> ShardRouting {
        let (progress, missed) = (&*self.cores.cluster_progress(), &*self.missed_deletes());
        let router =
            Router { fan_out: self, progress, missed, selector, local_node: self.local_node(), may_wait };
        let mut shards = ShardRouting::default();
        for group in policy.into_iter().flat_map(|policy| policy.groups_in(time)) {
            group.shards.iter().for_each(|info| router.route(group, info, &mut shards));
        }
        shards.remote.meta_index = missed.meta_index;
        if !shards.remote.shards.is_empty() {
            shards.remote.steady.clone_from(&progress.steady);
        }
        shards
    }
}

/// What this node knows about the replicas while it routes one read.
struct Router<'a> {
    fan_out: &'a FanOut,
    progress: &'a ClusterProgress,
    missed: &'a MissedDeletes,
    selector: &'a ReplicaSelector,
    local_node: NodeId,
    may_wait: bool,
}

impl Router<'_> {
    fn route(&self, group: &ShardGroupInfo, info: &ShardInfo, shards: &mut ShardRouting) {
        let (shard, time) = (ShardRef { shard: info.id, group: group.id }, group.range());
        let with_group = |range: Option<TimeRange>| covering_range(range.into_iter().chain([time]));
        let local = self.local_replica(group, info);
        if let Some((core, 0)) = local {
            return shards.local.entry(core).or_default().push(shard);
        }
        // Only the local replica's expected staleness is certain.
        let hopeful = self.owners(group, info).filter(|&(node, expected)| {
            if node == self.local_node { expected == 0 } else { self.is_reachable(node) }
        });
        shards.awaits_writes |= self.selector.should_wait(info.id, hopeful);
        let is_uncompared = self.may_wait && local.is_some() && self.fan_out.expects_comparison();
        let local = local.filter(|(_, staleness)| *staleness < NOT_SERVING);
        let local_staleness = if is_uncompared { Some(1) } else { local.map(|(_, staleness)| staleness) };
        if !self.has_remote_better_than(group, info, local_staleness) {
            shards.uncompared.extend(is_uncompared.then_some(shard));
            if let Some((core, _)) = local {
                shards.stale_range = with_group(shards.stale_range);
                return shards.local.entry(core).or_default().push(shard);
            }
            let reachable = info.serving_replicas().filter(|node| self.is_reachable(*node));
            let awaited = reachable.filter_map(|node| self.missed.awaited(node, group.id));
            if !is_uncompared && let Some(count) = awaited.min() {
                shards.blocked_range = with_group(shards.blocked_range);
                shards.awaited_deletes = shards.awaited_deletes.max(count);
            }
        }
        if self.progress.are_owners_cut_off(info) {
            shards.stale_range = with_group(shards.stale_range);
        }
        let owners = self.owners(group, info).filter(|(node, _)| *node != self.local_node).collect();
        shards.remote.shards.push(RemoteShard { shard, owners, local_staleness, time });
    }

    /// Returns the core and the staleness of the local replica, unless it has failed and there is another.
    fn local_replica(&self, group: &ShardGroupInfo, info: &ShardInfo) -> Option<(usize, u64)> {
        let node = self.local_node;
        let core = self.fan_out.cores.core_of(info).filter(|_| freshness::serves(info, node))?;
        if self.fan_out.failed_nodes.contains(node) && self.has_remote_better_than(group, info, None) {
            return None;
        }
        Some((
            core,
            self.expected_staleness(node, group, info).max(self.selector.staleness_min(info.id, node)),
        ))
    }

    fn has_remote_better_than(
        &self,
        group: &ShardGroupInfo,
        info: &ShardInfo,
        staleness: Option<u64>,
    ) -> bool {
        self.owners(group, info).any(|(node, expected)| {
            node != self.local_node
                && self.selector.is_candidate(info.id, (node, expected), staleness)
                && self.is_reachable(node)
                && !self.fan_out.failed_nodes.contains(node)
        })
    }

    /// Returns the nodes that serve a shard, each with its expected staleness.
    fn owners(&self, group: &ShardGroupInfo, info: &ShardInfo) -> impl Iterator<Item = (NodeId, u64)> {
        info.serving_replicas().map(move |node| (node, self.expected_staleness(node, group, info)))
    }

    fn expected_staleness(&self, node: NodeId, group: &ShardGroupInfo, info: &ShardInfo) -> u64 {
        if self.missed.covers(node, group.id) {
            return NOT_SERVING;
        }
        // If this node's own metadata is outdated, the statement warns whichever replica it reads.
        let is_outdated = node != self.local_node && self.progress.has_outdated_metadata(node);
        self.progress.replica_staleness(node, info).max(u64::from(is_outdated))
    }

    fn is_reachable(&self, node: NodeId) -> bool {
        node == self.local_node || self.fan_out.peers.is_reachable(node)
    }
}
