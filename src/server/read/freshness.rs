//! Decides how fresh this node's metadata and replicas are, and waits briefly where that avoids a warning.

use std::time::Duration;

use tidemark_engine::model::{NodeId, ShardId, ShardRef, TimeRange};
use tidemark_engine::{Error, Result};
use tidemark_meta::ShardInfo;

use super::FanOut;
use super::messages::{NOT_SERVING, ReadLimits, ShardStaleness};
use crate::cores::ClusterProgress;

/// The longest that a query waits for this node to apply missed deletes, and the polling interval for all
/// waits.
const DELETE_WAIT_MAX: Duration = Duration::from_secs(4);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The longest that a query waits for newer cluster metadata.
const META_WAIT_MAX: Duration = Duration::from_secs(1);

/// For this long after a start or a pause, reads wait for the node to compare its replicas with those of its
/// peers, which takes up to two status polls, and to receive the hints that are queued for it.
const COMPARISON_WAIT_MAX: Duration = Duration::from_secs(2);

impl FanOut {
    /// Waits for missed metadata changes and deletes. Marks all time as stale if the metadata remains
    /// outdated. Fails if the deletes are not applied in time.
    pub(super) async fn catch_up(&self) -> Result<()> {
        // A statement waits in vain only once.
        if self.stale_range() != Some(TimeRange::ALL) && !self.wait_for_current_meta().await {
            self.stale_range.set(Some(TimeRange::ALL));
        }
        let timeout_error = || {
            Error::Invalid(
                "this node is still applying deletes that it missed while it was down; retry later"
                    .to_owned(),
            )
        };
        self.wait_for_deletes().await.then_some(()).ok_or_else(timeout_error)
    }

    /// Decides whether this node serves `shards` to another node. Returns the stale ones among them, as an
    /// error if any exceeds its limit.
    pub(super) async fn admit_read(
        &self,
        shards: &[ShardRef],
        limits: &ReadLimits,
    ) -> Result<ShardStaleness, ShardStaleness> {
        let check = |staleness_min: u64| {
            let stale = self.local_staleness(shards, limits, staleness_min);
            if stale.is_within(&limits.staleness_max) { Ok(stale) } else { Err(stale) }
        };
        // The coordinator may know of shards and owners that this node has not heard of yet.
        let mut owned =
            shards.iter().map(|shard| self.with_shard(*shard, |info| serves(info, self.local_node())));
        if !owned.all(|is_served| is_served == Some(true)) {
            self.wait_for_meta_index(limits.meta_index).await;
        }
        // Refuse before waiting any longer, so that the coordinator can turn to another replica.
        let stale = check(0)?;
        if !stale.is_empty() {
            self.wait_for_comparison(shards).await;
        }
        // With outdated metadata, this node could be unaware of a delete.
        let is_meta_current = self.wait_for_current_meta().await && self.cores.confirm_lease().await;
        check(if self.wait_for_deletes().await { u64::from(!is_meta_current) } else { NOT_SERVING })
    }

    /// Returns the staleness of the local replicas of `shards`, raised to `staleness_min`.
    fn local_staleness(
        &self,
        shards: &[ShardRef],
        limits: &ReadLimits,
        staleness_min: u64,
    ) -> ShardStaleness {
        let (progress, node) = (self.cores.cluster_progress(), self.local_node());
        // An unknown shard was dropped, unless the local metadata is too old to have it.
        let is_meta_older = self.cores.view().current().index < limits.meta_index;
        let if_unknown = if is_meta_older { ClusterProgress::MAX_STALENESS } else { 0 };
        let staleness = |shard: &ShardRef| -> (ShardId, u64) {
            let known =
                self.with_shard(*shard, |info| serving_staleness(&progress, node, info, &limits.steady));
            (shard.shard, known.unwrap_or(if_unknown).max(staleness_min))
        };
        shards.iter().map(staleness).collect()
    }

    /// Returns whether this node has just started or resumed, and may not have compared its replicas yet.
    pub(super) fn expects_comparison(&self) -> bool {
        let until_ns = |resumed_ns: u64| resumed_ns + COMPARISON_WAIT_MAX.as_nanos() as u64;
        let now_ns = self.cores.runtime().monotonic_ns();
        self.is_progress_expired() || self.cores.progress_resumed_ns().is_some_and(|ns| now_ns < until_ns(ns))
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

    fn is_progress_expired(&self) -> bool {
        let valid_until_ns = self.cores.cluster_progress().valid_until_ns;
        valid_until_ns.is_some_and(|until_ns| self.cores.runtime().monotonic_ns() >= until_ns)
    }

    /// Waits until this node has recently polled the other nodes and has metadata at least as new as theirs.
    /// Returns `false` on timeout.
    async fn wait_for_current_meta(&self) -> bool {
        let is_current = || {
            let progress = self.cores.cluster_progress();
            progress.valid_until_ns.is_none()
                || !self.is_progress_expired() && self.cores.view().current().index >= progress.newest_index
        };
        let timeout = if self.is_progress_expired() { COMPARISON_WAIT_MAX } else { META_WAIT_MAX };
        self.wait_until(timeout, is_current).await
    }

    /// Waits until this node has applied the deletes that it missed, so that queries never return deleted
    /// rows. Returns `false` on timeout.
    async fn wait_for_deletes(&self) -> bool {
        self.wait_until(DELETE_WAIT_MAX, || {
            self.cores.view().current().missed_delete(self.local_node()).is_none()
        })
        .await
    }

    /// Polls until `condition` is true. Returns `false` on timeout.
    async fn wait_until(&self, timeout: Duration, condition: impl Fn() -> bool) -> bool {
        let runtime = self.cores.runtime();
        let polling = async {
            while !condition() {
                runtime.sleep(POLL_INTERVAL).await;
            }
        };
        condition() || runtime.timeout(timeout, polling).await.is_some()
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
