//! Decides how fresh this node's metadata and replicas are, and waits briefly where that avoids a warning.
//!
//! A replica that may not be the best one refuses a read instead of waiting. Waits for metadata are measured
//! from the moment at which the node fell behind, so a node that is stuck delays no read.

use std::cell::Cell;
use std::time::Duration;

use tidemark_engine::data::{NodeId, ShardId, ShardRef};
use tidemark_meta::ShardInfo;
use tidemark_model::TimeRange;

use super::FanOut;
use super::messages::{NOT_SERVING, ReadLimits, ShardStaleness};
use super::missed_deletes::DELETE_STALL_MAX;
use crate::cores::ClusterProgress;

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// How long a metadata change may take to arrive before reads stop waiting for it.
const META_WAIT_MAX: Duration = Duration::from_secs(1);

/// The same for a read that another replica may be able to serve. It covers a follower's usual delay.
const META_GRACE: Duration = Duration::from_millis(100);

/// For this long after a start or a pause, reads wait for the node to compare its replicas with those of its
/// peers, which takes up to two status polls, and to receive the hints that are queued for it.
const COMPARISON_WAIT_MAX: Duration = Duration::from_secs(2);

/// The first metadata index that reads have waited for and that has not arrived, and when they began to.
#[derive(Default)]
pub(super) struct MetadataLag(Cell<(u64, u64)>);

impl FanOut {
    /// Waits for missed metadata changes. Marks all time as stale if the metadata remains outdated.
    pub(super) async fn catch_up(&self) {
        // A statement waits in vain only once.
        if self.stale_range() == Some(TimeRange::ALL) || self.cores.has_newest_metadata() {
            return;
        }
        self.wait_for_current_meta().await;
        if !self.cores.has_newest_metadata() {
            self.stale_range.set(Some(TimeRange::ALL));
        }
    }

    /// Decides whether this node serves `shards` to another node. Returns the stale ones among them, as an
    /// error if any exceeds its limit.
    pub(super) async fn admit_read(
        &self,
        shards: &[ShardRef],
        limits: &ReadLimits,
    ) -> Result<ShardStaleness, ShardStaleness> {
        // With outdated metadata, this node could be unaware of a delete.
        let staleness =
            || self.local_staleness(shards, limits, u64::from(!self.cores.has_current_metadata()));
        let stale = staleness();
        if stale.is_empty() {
            return Ok(stale);
        }
        // The coordinator may know of shards and owners that this node has not heard of yet.
        self.wait_for_recent_change(limits.meta_index, META_GRACE).await;
        // A limit that allows this much means that no other replica can be better, so waiting costs nothing.
        let is_last_resort = staleness().iter().all(|(shard, staleness)| {
            staleness.min(ClusterProgress::MAX_STALENESS) <= limits.staleness_max.of(shard)
        });
        if is_last_resort {
            self.wait_for_recent_change(limits.meta_index, META_WAIT_MAX).await;
            self.wait_for_comparison(shards).await;
            self.cores.confirm_lease().await;
            self.wait_for_current_meta().await;
            self.wait_for_deletes(shards).await;
        }
        let stale = staleness();
        if stale.is_within(&limits.staleness_max) { Ok(stale) } else { Err(stale) }
    }

    /// Returns the staleness of the local replicas of `shards`, raised to `staleness_min`.
    fn local_staleness(
        &self,
        shards: &[ShardRef],
        limits: &ReadLimits,
        staleness_min: u64,
    ) -> ShardStaleness {
        let (progress, missed) = (self.cores.cluster_progress(), self.missed_deletes());
        let node = self.local_node();
        // An unknown shard was dropped, unless the local metadata is too old to have it.
        let if_unknown =
            if missed.meta_index < limits.meta_index { ClusterProgress::MAX_STALENESS } else { 0 };
        let staleness = |shard: &ShardRef| -> (ShardId, u64) {
            let known = self.with_shard(*shard, |info| match missed.covers(node, shard.group) {
                true => NOT_SERVING,
                false => serving_staleness(&progress, node, info, &limits.steady),
            });
            (shard.shard, known.unwrap_or(if_unknown).max(staleness_min))
        };
        shards.iter().map(staleness).collect()
    }

    /// Returns whether this node has just started or resumed, and may not have compared its replicas yet.
    pub(super) fn expects_comparison(&self) -> bool {
        let until_ns = |resumed_ns: u64| resumed_ns + COMPARISON_WAIT_MAX.as_nanos() as u64;
        let now_ns = self.cores.runtime().monotonic_ns();
        self.cores.is_progress_expired()
            || self.cores.progress_resumed_ns().is_some_and(|ns| now_ns < until_ns(ns))
    }

    /// Waits until the local replicas of `shards` are found to be current, if that is expected shortly.
    pub(super) async fn wait_for_comparison(&self, shards: &[ShardRef]) {
        let are_current = || self.local_staleness(shards, &ReadLimits::default(), 0).is_empty();
        self.wait_until(COMPARISON_WAIT_MAX, || !self.expects_comparison() || are_current()).await;
    }

    /// Waits until the local metadata has reached `index`. Returns `false` on timeout.
    pub(super) async fn wait_for_meta_index(&self, index: u64) -> bool {
        self.wait_until(META_WAIT_MAX, || self.cores.view().current().index >= index).await
    }

    /// Waits until the metadata is as new as `index_min` and as that of every peer, or has been behind for
    /// `lag_max`.
    async fn wait_for_recent_change(&self, index_min: u64, lag_max: Duration) {
        let index = || index_min.max(self.cores.cluster_progress().newest_index);
        let (applied, now_ns) = (self.cores.view().current().index, self.cores.runtime().monotonic_ns());
        if applied >= index() {
            return;
        }
        let lag = &self.metadata_lag.0;
        lag.update(
            |(awaited, since_ns)| if applied < awaited { (awaited, since_ns) } else { (index(), now_ns) },
        );
        let timeout = lag_max.saturating_sub(Duration::from_nanos(now_ns - lag.get().1));
        self.wait_until(timeout, || self.cores.view().current().index >= index()).await;
    }

    /// Waits until this node has recently polled the other nodes and has metadata at least as new as theirs.
    async fn wait_for_current_meta(&self) {
        // Right after a start, the metadata that arrives can make the poll expire once more.
        for _ in 0..2 {
            let has_polled = self.wait_until(COMPARISON_WAIT_MAX, || !self.cores.is_progress_expired()).await;
            self.wait_for_recent_change(0, META_WAIT_MAX).await;
            if !has_polled || !self.cores.is_progress_expired() {
                return;
            }
        }
    }

    /// Waits for this node to apply the deletes that it has missed in `shards`. Only a coordinator that runs
    /// release 0.1.2, or does not know of them yet, sends such a read.
    async fn wait_for_deletes(&self, shards: &[ShardRef]) {
        let are_applied = || {
            let missed = self.missed_deletes();
            !shards.iter().any(|shard| missed.covers(self.local_node(), shard.group))
        };
        self.wait_until(DELETE_STALL_MAX, are_applied).await;
    }

    /// Polls until `condition` is true. Returns `false` on timeout.
    async fn wait_until(&self, timeout: Duration, condition: impl Fn() -> bool) -> bool {
        let runtime = self.cores.runtime();
        let polling = async {
            while !condition() {
                runtime.sleep(POLL_INTERVAL).await;
            }
        };
        condition() || !timeout.is_zero() && runtime.timeout(timeout, polling).await.is_some()
    }
}

pub(super) fn serves(shard: &ShardInfo, node: NodeId) -> bool {
    shard.serving_replicas().any(|owner| owner == node)
}

/// Returns the staleness of a node's replica, or [`NOT_SERVING`].
fn serving_staleness(progress: &ClusterProgress, node: NodeId, shard: &ShardInfo, steady: &[NodeId]) -> u64 {
    if serves(shard, node) { progress.staleness_for_reader(node, shard, steady) } else { NOT_SERVING }
}

#[cfg(test)]
mod tests {
    use tidemark_meta::OwnerState::{Joining, Leaving, Serving};
    use tidemark_meta::ShardOwner;

    use super::*;

    #[test]
    fn joining_replaced_and_former_owners_serve_no_reads() {
        for (states, expected) in [
            ([Serving, Joining], [true, false, false]),
            ([Leaving, Joining], [true, false, false]),
            ([Leaving, Serving], [false, true, false]),
        ] {
            let owners = (1..).zip(states).map(|(id, state)| ShardOwner { node: NodeId(id), slot: 0, state });
            let shard = ShardInfo { id: ShardId(1), epoch: 1, owners: owners.collect() };
            let staleness = |id| serving_staleness(&ClusterProgress::default(), NodeId(id), &shard, &[]);
            assert_eq!([1, 2, 3].map(|id| staleness(id) < NOT_SERVING), expected, "{states:?}");
        }
    }
}
