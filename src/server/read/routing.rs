//! Decides which shards of a read are local, and routes the read again when a replica fails or refuses it.
//!
//! A read waits only if no replica of some shard is good enough, and one is about to be.

use std::time::Duration;

use tidemark_engine::model::{NodeId, ShardRef, TimeRange};
use tidemark_engine::{Error, Result};
use tidemark_meta::RetentionPolicyInfo;
use tidemark_query::source::PolicyName;

use super::failover::is_local_fault;
use super::messages::NOT_SERVING;
use super::missed_deletes::DeleteWait;
use super::remote::{RemoteShards, unavailable_error};
use super::replica_selection::{RemoteShard, ReplicaSelector, covering_range};
use super::{FanOut, STALE_REPLICA_ERROR, ShardsByCore, freshness};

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
    /// The shards in `local` that this node is about to compare with their other replicas.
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
        let selector =
            ReplicaSelector::new(self.failed_nodes.clone(), self.cores.cluster_progress().stopping());
        selector.set_lags(self.own_writes.lags(&self.cores).await?);
        // A statement does not wait once it is certain to carry a warning.
        let may_wait = self.stale_range().is_none();
        let (mut deadline_ns, mut may_wait_for_comparison, mut reroutes) = (None, may_wait, 0);
        let mut delete_wait = DeleteWait::default();
        loop {
            let shards = self.route_shards(
                self.bound_policy(policy)?.as_deref(),
                time,
                &selector,
                may_wait_for_comparison,
            );
            if let Some(blocked_range) = shards.blocked_range {
                if delete_wait.has_stalled(shards.awaited_deletes, runtime.monotonic_ns()) {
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
                    selector.set_lags(self.own_writes.lags(&self.cores).await?);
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
            let is_overloaded = selector.has_met_overload.get();
            match result {
                // A busy replica is no reason to settle for a stale one.
                Ok(_) if is_overloaded && stale_ranges[1..].iter().any(Option::is_some) => {
                    return Err(Error::QUERY_POOL_FULL);
                }
                Ok(_) if self.needs_current_replicas && stale_ranges.iter().any(Option::is_some) => {
                    return Err(Error::Invalid(STALE_REPLICA_ERROR.to_owned()));
                }
                Ok(result) => {
                    self.stale_range.set(covering_range(stale_ranges.into_iter().flatten()));
                    return Ok(result);
                }
                Err(error @ (Error::Budget { .. } | Error::Limit { .. })) => return Err(error),
                Err(error) if is_overloaded || error == Error::QUERY_POOL_FULL => {
                    return Err(Error::QUERY_POOL_FULL);
                }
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

    /// Routes the shards that overlap `time`. A stale local replica is read only if no remote one can be less
    /// stale. If `may_wait` is set, a replica that is about to be compared gives way only to a current one.
    fn route_shards(
        &self,
        policy: Option<&RetentionPolicyInfo>,
        time: TimeRange,
        selector: &ReplicaSelector,
        may_wait: bool,
    ) -> ShardRouting {
        let (progress, missed) = (self.cores.cluster_progress(), self.missed_deletes());
        let local_node = self.local_node();
        let has_local_failed = self.failed_nodes.contains(local_node);
        let is_reachable = |node: NodeId| node == local_node || self.peers.is_reachable(node);
        let mut shards = ShardRouting::default();
        shards.remote.meta_index = missed.meta_index;
        let Some(policy) = policy else { return shards };
        for group in policy.groups_in(time) {
            let with_group =
                |range: Option<TimeRange>| covering_range(range.into_iter().chain([group.range()]));
            for info in &group.shards {
                let shard = ShardRef { shard: info.id, group: group.id };
                let expected = |node: NodeId| match missed.covers(node, group.id) {
                    true => NOT_SERVING,
                    false => progress
                        .replica_staleness(node, info)
                        .max(u64::from(node != local_node && progress.has_outdated_metadata(node))),
                };
                let owners = || info.serving_replicas().map(|node| (node, expected(node)));
                let others = || owners().filter(|(node, _)| *node != local_node);
                let has_remote_better_than = |staleness: Option<u64>| {
                    others().any(|(node, expected)| {
                        selector.is_candidate(info.id, (node, expected), staleness)
                            && is_reachable(node)
                            && !self.failed_nodes.contains(node)
                    })
                };
                let core = self.cores.core_of(info).filter(|_| {
                    freshness::serves(info, local_node)
                        && !missed.covers(local_node, group.id)
                        && !(has_local_failed && has_remote_better_than(None))
                });
                let staleness =
                    core.map(|_| expected(local_node).max(selector.staleness_min(info.id, local_node)));
                let is_uncompared =
                    may_wait && staleness.is_some_and(|staleness| staleness > 0) && self.expects_comparison();
                let local_staleness = if is_uncompared { Some(1) } else { staleness };
                if staleness != Some(0) {
                    shards.awaits_writes |=
                        selector.should_wait(info.id, owners().filter(|(node, _)| is_reachable(*node)));
                }
                match core {
                    Some(core) if staleness == Some(0) => shards.local.entry(core).or_default().push(shard),
                    Some(core) if !has_remote_better_than(local_staleness) => {
                        shards.local.entry(core).or_default().push(shard);
                        shards.uncompared.extend(is_uncompared.then_some(shard));
                        shards.stale_range = with_group(shards.stale_range);
                    }
                    _ => {
                        let deleting = info
                            .serving_replicas()
                            .filter(|node| missed.covers(*node, group.id) && is_reachable(*node));
                        if let Some(count) = deleting.map(|node| missed.count(node)).min()
                            && !has_remote_better_than(None)
                        {
                            shards.blocked_range = with_group(shards.blocked_range);
                            shards.awaited_deletes = shards.awaited_deletes.max(count);
                        }
                        if progress.are_owners_cut_off(info) {
                            shards.stale_range = with_group(shards.stale_range);
                        }
                        let (owners, time) = (others().collect(), group.range());
                        shards.remote.shards.push(RemoteShard { shard, owners, local_staleness, time });
                    }
                }
            }
        }
        if !shards.remote.shards.is_empty() {
            shards.remote.steady.clone_from(&progress.steady);
        }
        shards
    }
}
