//! The destination of an [unconfirmed write](super::unconfirmed_writes), and its form on disk.

use tidemark_engine::model::binary::encode;
use tidemark_engine::model::{RetentionPolicyId, ShardId, TimeRange, series_key};
use tidemark_meta::{ClusterMeta, LostShard, ShardGroupInfo};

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
}

/// An empty `policy` stands for the default one.
fn name_hash(database: &str, policy: &str) -> u64 {
    series_key::hash(&encode(&(database.to_owned(), policy.to_owned())))
}

impl Destination {
    pub(crate) fn new(
        names: (&str, &str),
        policy: RetentionPolicyId,
        group: &ShardGroupInfo,
    ) -> Option<Self> {
        let (first_shard, TimeRange { start, end }) = (group.shards.first()?.id, group.range());
        Some(Self { name_hash: name_hash(names.0, names.1), policy, first_shard, start, end })
    }

    pub(super) fn path(&self) -> String {
        let Self { name_hash, policy, first_shard, start, end } = self;
        format!("{DIR}/{name_hash}_{}_{}_{start}_{end}", policy.0, first_shard.0)
    }

    pub(super) fn parse(name: &str) -> Option<Self> {
        let mut parts = name.split('_');
        Some(Self {
            name_hash: parts.next()?.parse().ok()?,
            policy: RetentionPolicyId(parts.next()?.parse().ok()?),
            first_shard: ShardId(parts.next()?.parse().ok()?),
            start: parts.next()?.parse().ok()?,
            end: parts.next()?.parse().ok()?,
        })
    }

    /// Returns whether this is the shard group that has received the points.
    pub(super) fn is_group(&self, group: &ShardGroupInfo) -> bool {
        group.shards.first().is_some_and(|shard| shard.id == self.first_shard)
    }

    /// Returns the policy that has the name in `meta`.
    fn intended_policy(&self, meta: &ClusterMeta) -> Option<RetentionPolicyId> {
        meta.databases.iter().find_map(|database| {
            let mut names = database.retention_policies.iter().map(|it| it.name.as_str()).chain([""]);
            let name = names.find(|name| name_hash(&database.name, name) == self.name_hash)?;
            Some(database.retention_policy(name)?.id)
        })
    }

    /// Returns the row to report, if the name now belongs to another policy.
    pub(super) fn loss(&self, meta: &ClusterMeta) -> Option<LostShard> {
        let intended = self.intended_policy(meta)?;
        let (database, policy) = meta.policy_by_id(self.policy).or_else(|| meta.policy_by_id(intended))?;
        (intended != self.policy).then(|| LostShard {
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
