//! The destination of an [unconfirmed write](super::unconfirmed_writes), and its form on disk.

use tidemark_engine::data::{RetentionPolicyId, ShardId};
use tidemark_meta::{ClusterMeta, LostShard, ShardGroupInfo, name_hash};
use tidemark_model::TimeRange;

pub(super) const DIR: &str = "unconfirmed-writes";

/// How many requests can be queued for core 0. Further ones wait.
const QUEUED_MAX: usize = 1024;

/// A name, and a shard group that has received points under it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Destination {
    /// The names themselves can be too long for a file name.
    name_hash: u64,
    policy: RetentionPolicyId,
    first_shard: ShardId,
    start: i64,
    end: i64,
    /// No version of the points is lower.
    pub(super) timestamp: u64,
    /// The node's metadata index at the time.
    index: u64,
}

impl Destination {
    pub(crate) fn new(
        names: (&str, &str),
        policy: RetentionPolicyId,
        group: &ShardGroupInfo,
        timestamp: u64,
        index: u64,
    ) -> Option<Self> {
        let (first_shard, TimeRange { start, end }) = (group.shards.first()?.id, group.range());
        Some(Self {
            name_hash: name_hash(names.0, names.1),
            policy,
            first_shard,
            start,
            end,
            timestamp,
            index,
        })
    }

    pub(super) fn path(&self) -> String {
        let Self { name_hash, policy, first_shard, start, end, timestamp, index } = self;
        format!("{DIR}/{name_hash}_{}_{}_{start}_{end}_{timestamp}_{index}", policy.0, first_shard.0)
    }

    pub(super) fn parse(name: &str) -> Option<Self> {
        let mut parts = name.split('_');
        Some(Self {
            name_hash: parts.next()?.parse().ok()?,
            policy: RetentionPolicyId(parts.next()?.parse().ok()?),
            first_shard: ShardId(parts.next()?.parse().ok()?),
            start: parts.next()?.parse().ok()?,
            end: parts.next()?.parse().ok()?,
            timestamp: parts.next()?.parse().ok()?,
            index: parts.next()?.parse().ok()?,
        })
    }

    /// Returns whether this is the shard group that has received the points.
    pub(super) fn is_group(&self, group: &ShardGroupInfo) -> bool {
        group.shards.first().is_some_and(|shard| shard.id == self.first_shard)
    }

    /// Returns whether the checks of this destination also find whatever is wrong with `later`.
    pub(super) fn covers(&self, later: &Self) -> bool {
        *self
            == Self {
                timestamp: self.timestamp.min(later.timestamp),
                index: self.index.min(later.index),
                ..*later
            }
    }

    /// Returns the row to report, unless the name is known to have meant no other policy since the write.
    pub(super) fn loss(&self, meta: &ClusterMeta) -> Option<LostShard> {
        let named = match meta.policies_named_since(self.name_hash, self.index) {
            Some(named) if named.iter().all(|policy| *policy == self.policy) => return None,
            Some(named) => named,
            None => Vec::from_iter(meta.policy_named(self.name_hash)),
        };
        let (database, policy) =
            [self.policy].into_iter().chain(named).find_map(|id| meta.policy_by_id(id))?;
        Some(LostShard {
            id: self.first_shard,
            database: database.name.clone(),
            retention_policy: policy.name.clone(),
            time: TimeRange { start: self.start, end: self.end },
        })
    }
}

/// Destinations to record, and the channel for the acknowledgment.
type Request = (Vec<Destination>, flume::Sender<()>);

/// Carries the requests of all cores to core 0.
pub(super) struct Queue {
    pub(super) sender: flume::Sender<Request>,
    pub(super) receiver: flume::Receiver<Request>,
}

impl Default for Queue {
    fn default() -> Self {
        let (sender, receiver) = flume::bounded(QUEUED_MAX);
        Self { sender, receiver }
    }
}
