//! The cluster metadata. Lists are in creation order, which is the order that `SHOW` statements use.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tidemark_engine::codec::Format;
use tidemark_engine::data::{
    DatabaseId, FieldSet, NodeId, RetentionPolicyId, ShardGroupId, ShardId, TagFilter, Version,
};
use tidemark_model::TimeRange;

use crate::bucket::Bucket;
use crate::catch_up::CatchUp;
use crate::durable_subscription::{DurableSubscription, SubscriptionId};
use crate::feature::Feature;
use crate::groups::ShardGroups;
use crate::loss::{LossCause, LossReport, Losses, LostShard};
use crate::recovery::Recovery;
use crate::series_limit::SeriesLimit;
pub use crate::shards::{OwnerState, ShardGroupInfo, ShardInfo, ShardOwner, shard_position};
use crate::topology::Topology;
pub use crate::users::{Grant, Privilege, UserInfo, Users};
use crate::write_limits::WriteLimits;

/// The metadata that Raft replicates. Cloning is cheap because databases are shared until they change.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct ClusterMeta {
    /// Raft log index of the last applied command. Readers that need fresh metadata wait for an index.
    pub index: u64,
    /// Random id set by the first command; 0 until then.
    pub cluster_id: u64,
    pub nodes: Vec<NodeInfo>,
    pub databases: Vec<Arc<DatabaseInfo>>,
    pub users: Users,
    /// Deletes that some owners may not have applied yet.
    pub pending_deletes: Vec<PendingDelete>,
    /// Progress of the continuous queries that have run at least once.
    pub continuous_query_runs: Vec<ContinuousQueryRun>,
    /// The last id allocated. Nodes, databases, retention policies and deletes share this sequence.
    pub last_id: u64,
    pub last_shard_group_id: u64,
    pub last_shard_id: u64,
    /// The Raft identity of each node.
    pub members: Vec<MemberInfo>,
    /// The feature level that all members support. It never decreases. See [`Self::supports`].
    pub feature_level: u32,
    /// Reports of possible data loss that no administrator has acknowledged.
    pub losses: Arc<Losses>,
    /// Past deletes and drops, sorted by version.
    pub removals: Arc<Vec<Removal>>,
    /// When the last complete backup ended, in nanoseconds, or 0 if there was none. It never decreases.
    pub last_backup: i64,
    /// The directories that have received backups, least recently used first.
    pub repositories: Vec<RepositoryPlace>,
    pub topology: Topology,
    /// The recoveries from a lost majority, oldest first.
    pub recoveries: Arc<Vec<Recovery>>,
    /// The shard groups in which a rolled-back node may still have field types that a delete has freed.
    pub unconfirmed_types: Arc<BTreeSet<(NodeId, ShardGroupId)>>,
    /// The timestamp of the newest delete that freed field types on each node.
    pub last_type_resets: BTreeMap<NodeId, u64>,
    /// The last names that policies have lost, oldest first.
    pub former_names: Arc<Vec<FormerName>>,
    /// The index at which a node was last removed without its cooperation, or 0 once its lease is known to
    /// have expired. See also [`View::last_forced_removal`](crate::View::last_forced_removal).
    pub last_forced_removal: u64,
}

/// Maximum cluster size. It is limited because every node replicates the Raft log.
pub(crate) const NODES_MAX: usize = 64;

/// A node's identity, which it reports when it joins and at every startup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberInfo {
    pub node: NodeId,
    /// Random value, stored in the node's data directory, that identifies the node.
    pub token: u64,
    /// The node's Raft member id. It is stored in the meta directory, and changes if that directory is lost
    /// or rolled back.
    pub member: u64,
    /// The Tidemark version that the node runs.
    pub version: String,
    /// The random id of the process that registered last, or 0 if none has. A node without peers does not
    /// register its processes.
    pub incarnation: u64,
    /// The last few incarnations that were registered before it, oldest first.
    pub superseded: Vec<u64>,
    /// The highest feature level that the node supports.
    pub feature_level: u32,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeInfo {
    pub id: NodeId,
    /// HTTP address for clients.
    pub http_address: String,
    /// RPC address for other nodes.
    pub tcp_address: String,
    /// Whether the node may become a Raft voter.
    pub is_meta: bool,
    /// Whether the node may own shards.
    pub is_data: bool,
    /// Number of engine cores. The highest count among data nodes is the default number of shards per node in
    /// new shard groups.
    pub cores: u32,
}

/// A name that a retention policy has lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FormerName {
    pub(crate) hash: u64,
    pub(crate) policy: RetentionPolicyId,
    /// The policy had the name at the metadata index before this one.
    pub(crate) lost_at: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DatabaseInfo {
    pub id: DatabaseId,
    pub name: String,
    /// Name of the default retention policy; empty when there is none.
    pub default_retention_policy: String,
    pub retention_policies: Vec<Arc<RetentionPolicyInfo>>,
    pub continuous_queries: Vec<ContinuousQueryInfo>,
    pub series_limit: SeriesLimit,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RetentionPolicyInfo {
    pub id: RetentionPolicyId,
    pub name: String,
    /// Retention period in nanoseconds; 0 means infinite.
    pub duration: i64,
    /// Duration of new shard groups, in nanoseconds.
    pub shard_group_duration: i64,
    pub replica_n: u32,
    /// Deleted groups remain until they are pruned.
    pub shard_groups: ShardGroups,
    pub subscriptions: Vec<SubscriptionInfo>,
    pub durable_subscriptions: Vec<DurableSubscription>,
    pub write_limits: WriteLimits,
    pub bucket: Bucket,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ContinuousQueryInfo {
    pub name: String,
    /// The complete `CREATE CONTINUOUS QUERY` statement, in canonical form.
    pub query: String,
    /// In Unix nanoseconds. The first run computes the windows since then. `None` if it was not recorded.
    pub created_at: Option<i64>,
}

/// The progress of a continuous query.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ContinuousQueryRun {
    pub database: DatabaseId,
    pub name: String,
    /// End of the last window computed by a scheduled run, in nanoseconds.
    pub last_run: i64,
    /// Ranges to recompute because points arrived late or a run failed.
    pub recompute: Vec<TimeRange>,
    /// Ranges in which a replica stored late rows, with the rows' version. A newer [`Removal`] cancels their
    /// recomputation.
    pub replica_ranges: Vec<(TimeRange, Version)>,
    /// Error of the last run; empty if it succeeded.
    pub error: String,
    pub rewind: Option<Rewind>,
    pub catch_up: Option<CatchUp>,
}

/// The state of a continuous query whose schedule has gone back with the clock.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rewind {
    /// The last run before the step.
    pub last_run: i64,
    /// Source data before this time may have expired without a trace.
    pub expired_before: i64,
    /// The windows whose results may be replaced even if they have lost points.
    pub released: Vec<TimeRange>,
}

impl ContinuousQueryRun {
    /// Converts the run for a format without [`Rewind`]. Its reader sees the clock go back again.
    pub fn undo_rewind(&mut self) {
        self.last_run = self.rewind.take().map_or(self.last_run, |it| it.last_run.max(self.last_run));
    }

    /// Converts the run for a format without [`CatchUp`]. The missed windows become ordinary pending ones.
    pub(crate) fn undo_catch_up(&mut self) {
        self.recompute.extend(self.catch_up.take().into_iter().flat_map(|it| it.missed));
    }
}

/// Where a backup repository was, so that a later backup can tell that its disk is not mounted. It holds
/// hashes, which keep the metadata small.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RepositoryPlace {
    pub path: u64,
    /// The mount point of the directory's file system.
    pub mount_point: u64,
}

impl RepositoryPlace {
    /// How many are remembered: enough for a nightly job per database.
    pub const COUNT_MAX: usize = 256;
}

/// A delete or drop. It may have removed any matching point with a lower version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Removal {
    /// A name instead of an id, because a query also reads a database that is dropped and created again.
    pub database: String,
    /// `None` matches every retention policy.
    pub retention_policy: Option<String>,
    /// `None` matches every measurement.
    pub measurement: Option<Vec<u8>>,
    pub time: TimeRange,
    pub version: Version,
    /// For a delete, the newest shard at the time. The replicas of all matching shards up to it record
    /// the delete. `None` for a drop, a discarded delete, and merged removals.
    pub last_shard: Option<ShardId>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SubscriptionMode {
    All,
    Any,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SubscriptionInfo {
    pub name: String,
    pub mode: SubscriptionMode,
    pub destinations: Vec<String>,
}

impl ClusterMeta {
    /// Returns the privilege that `user` keeps on `database` if `revoked` is taken away.
    pub fn privilege_without(&self, user: &str, database: &str, revoked: Privilege) -> Privilege {
        match (self.user(user).and_then(|user| user.privilege(database)), revoked) {
            (Some(Privilege::All), Privilege::Read) => Privilege::Write,
            (Some(Privilege::All), Privilege::Write) => Privilege::Read,
            (Some(current), _) if revoked != current && revoked != Privilege::All => current,
            _ => Privilege::None,
        }
    }
}

/// A delete that some nodes have yet to apply. Applying it is idempotent.
#[derive(Debug, Clone, PartialEq)]
pub struct PendingDelete {
    pub id: u64,
    /// The delete's hybrid logical clock timestamp and node id. Only rows written with lower versions are
    /// deleted, regardless of when the delete is applied.
    pub version: Version,
    /// The node that received the statement.
    pub coordinator: NodeId,
    pub target: DeleteTarget,
    /// Nodes that have not applied the delete yet, sorted by id.
    pub remaining: Vec<NodeId>,
    /// Whether the client received a success response. If so, the remaining nodes apply the delete later on
    /// their own. Otherwise the coordinator must still complete or remove it.
    pub is_acknowledged: bool,
}

/// The data that a delete removes.
#[derive(Debug, Clone, PartialEq)]
pub struct DeleteTarget {
    pub database: DatabaseId,
    /// `None` selects every retention policy.
    pub retention_policy: Option<RetentionPolicyId>,
    /// `None` selects every measurement.
    pub measurements: Option<Vec<Vec<u8>>>,
    pub series: Option<TagFilter>,
    pub time: TimeRange,
    /// Whether the measurements themselves are dropped, including their field types.
    pub drops_measurements: bool,
    /// A filter on the measurement name, which selects the rows instead of `measurements`. Those are then the
    /// matches that the coordinator knew, and limit the effects on field types and continuous queries. Needs
    /// [`Feature::DeletePatterns`], and excludes `drops_measurements` and `fields`.
    pub pattern: Option<TagFilter>,
    /// If set, only these fields and their types are dropped, from all series and times of the measurements.
    pub fields: Option<FieldSet>,
}

impl DeleteTarget {
    /// The `series` filter of a delete that removes no rows. Such a delete only clears field types, so that
    /// the fields can be written with different types.
    pub const NO_SERIES: Option<TagFilter> = Some(TagFilter::Constant(false));

    /// Moves the pattern into the series filter. The result removes the same rows, at every feature level.
    pub fn inline_pattern(&mut self) {
        if let Some(pattern) = self.pattern.take() {
            self.measurements = None;
            self.series = Some(TagFilter::all([pattern].into_iter().chain(self.series.take())));
        }
    }

    /// Returns whether the delete can remove any rows.
    pub fn removes_rows(&self) -> bool {
        self.series != Self::NO_SERIES
            && (self.pattern.is_some() || self.measurements.as_ref().is_none_or(|names| !names.is_empty()))
    }

    /// Returns whether the delete is certain to remove every series of its named measurements from `group`.
    /// The fields of those measurements can then be written with different types. The delete must overlap
    /// `group`. If `fields` is set, this applies only to them.
    pub fn clears_field_types_in(&self, group: &ShardGroupInfo) -> bool {
        let range = group.range().intersect(&TimeRange::ALL);
        let covers_group = self.series.is_none() && self.time.intersect(&range) == range;
        self.measurements.is_some() && (self.drops_measurements || covers_group)
    }

    /// Returns whether the delete clears field types in any group.
    pub fn frees_types(&self, meta: &ClusterMeta) -> bool {
        self.groups(meta).any(|(_, group)| self.clears_field_types_in(group))
    }

    /// Returns the live groups that the delete overlaps, each with its retention policy, in order of time.
    pub fn groups<'a>(
        &self,
        meta: &'a ClusterMeta,
    ) -> impl Iterator<Item = (&'a RetentionPolicyInfo, &'a ShardGroupInfo)> {
        let policies =
            meta.database_by_id(self.database).into_iter().flat_map(|database| &database.retention_policies);
        policies
            .filter(|policy| self.retention_policy.is_none_or(|id| id == policy.id))
            .flat_map(|policy| policy.groups_in(self.time).map(move |group| (&**policy, &**group)))
    }
}

impl ClusterMeta {
    /// Removes the parts of format 4 that a tool with the feature level `level` cannot decode. Every tool
    /// that reads this format knows the parts up to level 4.
    pub(crate) fn reduce_to_level(&mut self, level: u32) {
        let lacks = |feature: Feature| level < feature.level();
        if lacks(Feature::RepositoryPlaces) {
            self.repositories.clear();
        }
        if lacks(Feature::FormerNames) {
            self.former_names = Arc::default();
        }
        let is_unknown = |cause| match cause {
            LossCause::MisdirectedWrites => lacks(Feature::MisdirectedWriteReports),
            LossCause::WrongClock => lacks(Feature::WrongClockReports),
            _ => false,
        };
        if self.losses.reports.iter().any(|report| is_unknown(report.cause)) {
            let reports = Arc::make_mut(&mut self.losses).reports.iter_mut();
            for report in reports.filter(|report| is_unknown(report.cause)) {
                report.cause = LossCause::DroppedHints;
            }
        }
        if lacks(Feature::Rewinds) {
            self.continuous_query_runs.iter_mut().for_each(ContinuousQueryRun::undo_rewind);
        }
        if lacks(Feature::CatchUps) {
            self.continuous_query_runs.iter_mut().for_each(ContinuousQueryRun::undo_catch_up);
        }
    }

    /// Returns whether `report` is the one that a removal adds for the node's hints. No other node knows
    /// whether there were any, so it lists all candidates and is evidence about none. Once the removal's
    /// other reports are acknowledged, it looks like a known loss.
    pub fn is_of_unknown_hints(&self, report: &LossReport) -> bool {
        let is_of_same_removal = |other: &LossReport| {
            matches!(other.cause, LossCause::RemovedNode | LossCause::LostShard)
                && (other.node, other.detected_at) == (report.node, report.detected_at)
        };
        report.cause == LossCause::DroppedHints && self.losses.reports.iter().any(is_of_same_removal)
    }

    /// Returns the rows that `SHOW LOSS` has for a report, each as its first shard, its time range and its
    /// impact. Unknown hints have one row for each unbroken time range of a retention policy.
    pub fn loss_rows<'a>(&'a self, report: &'a LossReport) -> Vec<(&'a LostShard, TimeRange, &'static str)> {
        let shards = self.losses.visible_shards(report);
        if !self.is_of_unknown_hints(report) {
            return shards.map(|shard| (shard, shard.time, report.cause.impact())).collect();
        }
        let impact = "only writes at any, if the removed node held some, to all shards of this time range";
        let policy = |shard: &'a LostShard| (&shard.database, &shard.retention_policy);
        let mut rows = Vec::from_iter(shards.map(|shard| (shard, shard.time, impact)));
        rows.sort_by_key(|&(shard, time, _)| (policy(shard), time.start));
        rows.dedup_by(|(next, next_time, _), (first, time, _)| {
            let is_adjacent = policy(next) == policy(first) && next_time.start <= time.end;
            if is_adjacent {
                time.end = time.end.max(next_time.end);
            }
            is_adjacent
        });
        rows
    }

    /// Returns the last delete that applied to `shard`, and those from `watermark` on that are remembered.
    pub fn deletes_of(
        &self,
        database: &str,
        group: &ShardGroupInfo,
        shard: ShardId,
        watermark: u64,
    ) -> (Version, Vec<Version>) {
        let (mut last, mut recent) = (group.last_delete, Vec::new());
        let removals =
            self.removals.iter().rev().take_while(|removal| removal.version.timestamp >= watermark);
        for removal in removals.filter(|removal| removal.is_delete_in(self, database, group)) {
            if removal.last_shard >= Some(shard) {
                recent.push(removal.version);
            } else if removal.version == last {
                // The shard has replaced one that was dropped after the delete.
                last = Version::default();
            }
        }
        (last, recent)
    }

    #[inline]
    pub fn database(&self, name: &str) -> Option<&Arc<DatabaseInfo>> {
        self.databases.iter().find(|database| database.name == name)
    }

    #[inline]
    pub fn database_by_id(&self, id: DatabaseId) -> Option<&Arc<DatabaseInfo>> {
        self.databases.iter().find(|database| database.id == id)
    }

    /// Returns the named retention policy, or the default one if `name` is empty.
    #[inline]
    pub fn retention_policy(&self, database: &str, name: &str) -> Option<&Arc<RetentionPolicyInfo>> {
        self.database(database)?.retention_policy(name)
    }

    pub fn user(&self, name: &str) -> Option<&UserInfo> {
        self.users.by_name(name).map(Arc::as_ref)
    }

    pub fn has_admin(&self) -> bool {
        self.users.has_admin()
    }

    /// Returns the retention policies of all databases.
    #[inline]
    pub(crate) fn policies(&self) -> impl Iterator<Item = &Arc<RetentionPolicyInfo>> {
        self.databases.iter().flat_map(|database| &database.retention_policies)
    }

    /// Returns the durable subscriptions of all retention policies.
    pub fn durable_subscriptions(
        &self,
    ) -> impl Iterator<Item = (&DatabaseInfo, &RetentionPolicyInfo, &DurableSubscription)> {
        self.databases.iter().flat_map(|database| {
            database.retention_policies.iter().flat_map(move |policy| {
                policy.durable_subscriptions.iter().map(move |it| (&**database, &**policy, it))
            })
        })
    }

    pub fn durable_subscription(
        &self,
        id: SubscriptionId,
    ) -> Option<(&DatabaseInfo, &RetentionPolicyInfo, &DurableSubscription)> {
        self.durable_subscriptions().find(|(_, _, subscription)| subscription.id == id)
    }

    /// Names a durable subscription in a message, as in "up of plant.autogen".
    pub fn subscription_name(&self, id: SubscriptionId) -> String {
        self.durable_subscription(id).map_or_else(
            || id.to_string(),
            |(database, policy, it)| format!("{} of {}.{}", it.name, database.name, policy.name),
        )
    }

    /// Returns every live shard with its group. A shard is live if its group has not been deleted.
    pub fn live_shards(&self) -> impl Iterator<Item = (&ShardGroupInfo, &ShardInfo)> {
        let groups = self.policies().flat_map(|policy| policy.live_groups());
        groups.flat_map(|group| group.shards.iter().map(move |shard| (&**group, shard)))
    }

    /// Returns the live shards that `node` owns, each with its group and owner entry.
    pub fn shards_on(
        &self,
        node: NodeId,
    ) -> impl Iterator<Item = (&ShardGroupInfo, &ShardInfo, &ShardOwner)> {
        self.live_shards().filter_map(move |(group, shard)| Some((group, shard, shard.owner(node)?)))
    }

    #[inline]
    pub fn live_group(&self, id: ShardGroupId) -> Option<&Arc<ShardGroupInfo>> {
        self.policies().filter_map(|policy| policy.shard_groups.get(id)).find(|group| group.is_live())
    }

    /// Returns whether a shard group was created and has since expired or been dropped.
    pub fn has_deleted(&self, id: ShardGroupId) -> bool {
        id.0 <= self.last_shard_group_id && self.live_group(id).is_none()
    }

    pub fn last_type_reset(&self, node: NodeId) -> u64 {
        self.last_type_resets.get(&node).copied().unwrap_or(0)
    }

    /// Returns whether `delete` counts for [`Self::last_type_reset`].
    pub fn tracks_type_reset(&self, delete: &PendingDelete) -> bool {
        self.supports(Feature::SchemaChanges) && self.nodes.len() > 1 && delete.target.frees_types(self)
    }

    pub fn has_unconfirmed_types(&self, node: NodeId, group: ShardGroupId) -> bool {
        self.unconfirmed_types.contains(&(node, group))
    }

    /// Returns a delete that was acknowledged to the client but that `node` has not applied yet.
    pub fn missed_delete(&self, node: NodeId) -> Option<&PendingDelete> {
        self.pending_deletes.iter().find(|delete| delete.is_acknowledged && delete.remaining.contains(&node))
    }

    #[inline]
    pub fn node(&self, id: NodeId) -> Option<&NodeInfo> {
        self.nodes.iter().find(|node| node.id == id)
    }

    pub fn member(&self, id: NodeId) -> Option<&MemberInfo> {
        self.members.iter().find(|info| info.node == id)
    }

    /// Returns whether the cluster's feature level has reached that of `feature`.
    #[inline]
    pub fn supports(&self, feature: Feature) -> bool {
        self.feature_level >= feature.level()
    }

    /// Returns the newest format of TSM files that all nodes can read.
    pub fn file_format(&self) -> Format {
        if self.supports(Feature::ExtendedFiles) { Format::Extended } else { Format::Basic }
    }

    /// Returns the highest feature level that every node supports.
    pub fn supported_feature_level(&self) -> u32 {
        let levels = self.nodes.iter().map(|node| self.member(node.id).map_or(0, |info| info.feature_level));
        levels.min().unwrap_or(0)
    }

    /// Returns the live shards that `node` owns and of which no other node has a copy.
    pub(crate) fn only_replicas_on(&self, node: NodeId) -> impl Iterator<Item = ShardId> {
        self.live_shards().filter(move |(_, shard)| shard.is_only_on(node)).map(|(_, shard)| shard.id)
    }

    /// Like `only_replicas_on`, but without the server's own statistics. Those have
    /// one replica by default, and are no reason to keep a node from starting.
    pub fn irreplaceable_shards_on(&self, node: NodeId) -> impl Iterator<Item = ShardId> {
        let policies =
            self.database("_internal").into_iter().flat_map(|database| &database.retention_policies);
        let shards = policies.flat_map(|policy| policy.live_groups()).flat_map(|group| &group.shards);
        let statistics: hashbrown::HashSet<ShardId> = shards.map(|shard| shard.id).collect();
        self.only_replicas_on(node).filter(move |shard| !statistics.contains(shard))
    }

    /// Returns whether this metadata proves that a node was removed. Ids only grow and are never reused, so a
    /// node that joined after this version has an id above `last_id`.
    pub fn has_removed(&self, id: NodeId) -> bool {
        (1..=self.last_id).contains(&id.0) && self.node(id).is_none()
    }

    /// Returns the highest core count of any data node, which is the most shards per node that a load gets.
    pub fn cores_max(&self) -> u32 {
        self.nodes.iter().filter(|node| node.is_data).map(|node| node.cores).max().unwrap_or(1).max(1)
    }
}

impl NodeInfo {
    /// Returns whether `host` is one of the node's addresses, with or without the port.
    pub fn has_address(&self, host: &str) -> bool {
        [&self.tcp_address, &self.http_address].into_iter().any(|address| {
            address == host
                || address.rsplit_once(':').is_some_and(|(name, _)| !name.is_empty() && name == host)
        })
    }

    /// Returns the first of the node's host name, address and id that matches no other of `members`.
    pub fn name_among(&self, members: &[NodeInfo]) -> String {
        let address = if self.tcp_address.is_empty() { &self.http_address } else { &self.tcp_address };
        let host = address.rsplit_once(':').map_or(address.as_str(), |(host, _)| host);
        let is_unique = |name: &&str| {
            !name.is_empty() && members.iter().all(|other| other.id == self.id || !other.has_address(name))
        };
        [host, address.as_str()]
            .into_iter()
            .find(is_unique)
            .map_or_else(|| self.id.to_string(), str::to_owned)
    }
}

impl DatabaseInfo {
    /// Returns the named retention policy, or the default one if `name` is empty.
    #[inline]
    pub fn retention_policy(&self, name: &str) -> Option<&Arc<RetentionPolicyInfo>> {
        let name = if name.is_empty() { &self.default_retention_policy } else { name };
        self.retention_policies.iter().find(|policy| policy.name == *name)
    }
}

impl RetentionPolicyInfo {
    /// Returns whether a subscription of either kind has this name.
    pub fn has_subscription(&self, name: &str) -> bool {
        self.subscriptions.iter().any(|it| it.name == name)
            || self.durable_subscriptions.iter().any(|it| it.name == name)
    }

    #[inline]
    pub fn live_groups(&self) -> impl Iterator<Item = &Arc<ShardGroupInfo>> {
        self.shard_groups.iter().filter(|group| group.is_live())
    }

    /// Returns the live group that contains `timestamp`.
    #[inline]
    pub fn group_at(&self, timestamp: i64) -> Option<&Arc<ShardGroupInfo>> {
        self.shard_groups.last_live_until(timestamp).filter(|group| timestamp < group.end)
    }

    /// Returns the live groups that overlap `time`, sorted by start time.
    pub fn groups_in(&self, time: TimeRange) -> impl Iterator<Item = &Arc<ShardGroupInfo>> {
        let later = self.shard_groups.live_after(time.start).take_while(move |group| group.start < time.end);
        self.group_at(time.start).into_iter().chain(later).filter(move |group| group.range().overlaps(&time))
    }

    /// Returns the oldest timestamp that the retention period and the `PAST LIMIT` allow a write to have.
    pub fn write_cutoff(&self, now: i64) -> i64 {
        self.retention_cutoff(now).max(self.write_limits.earliest(now))
    }

    /// Returns the oldest timestamp within the retention period, or `i64::MIN` if retention is infinite.
    #[inline]
    pub fn retention_cutoff(&self, now: i64) -> i64 {
        if self.duration == 0 { i64::MIN } else { now.saturating_sub(self.duration) }
    }
}
