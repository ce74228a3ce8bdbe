//! The requests that a core serves, and their replies. They contain only owned, plain values.

use std::sync::Arc;

use tidemark_engine::Error;
use tidemark_engine::data::replica_state::WatermarkAdvance;
use tidemark_engine::data::{FieldSet, NodeId, RetentionPolicyId, ShardGroupId, ShardId, ShardRef, Version};
use tidemark_engine::index::fields::{FieldDefinition, GroupTypes};
use tidemark_engine::scan::request::{SchemaQuery, SchemaQueryReply};
use tidemark_engine::stats::{ShardActivity, ShardLoad, ShardsStats};
use tidemark_engine::store::{DeleteRequest, ForeignEntry, ShardWrite, WriteOutcome};
use tidemark_memory::{QueryAccount, Reservation};
use tidemark_meta::{ClusterMeta, Command, ContainerId, MetaError, Outcome, RaftStatus};
use tidemark_model::TimeRange;
use tidemark_query::Reject;
use tidemark_query::show::meta::QuerySender;
use tidemark_query::source::batch::{BatchReply, Reads};
use tidemark_runtime::{PlainError, Priority};

use super::copies::CopyProgress;
use super::counters::CoreStats;
use super::file_request::FileRequest;
use super::health::{ClusterHealth, CoreHealth};
use super::outbox::DestinationStatus;
use super::progress::ClusterProgress;
use super::report::{CoreReport, ReportRequest};

/// Bytes that a request counts against the receiver's mailbox limit in addition to its body, including space
/// for the reply.
const REQUEST_OVERHEAD_BYTES: u64 = 256;

/// A request to another core or to the current one.
pub enum CoreRequest {
    /// Writes batches to the core's shards.
    Write {
        writes: Vec<ShardWrite>,
    },
    /// Registers fields and returns their assigned types. Sent to the core that decides the shard group's
    /// field types (its type authority core).
    RegisterFields {
        group: ShardGroupId,
        requested: Vec<FieldDefinition>,
        /// New fields are omitted if the types of the group already use this much.
        bytes_max: u64,
    },
    /// Returns the fields that are already registered. Sent to the shard group's type authority core.
    KnownFields {
        group: ShardGroupId,
        requested: Vec<FieldDefinition>,
    },
    /// Like `KnownFields`, for all fields of the group.
    JournaledTypes(ShardGroupId),
    /// Gives fields other types. Sent to the shard group's type authority core.
    ReplaceTypes(ShardGroupId, Vec<FieldDefinition>),
    /// Empties the cache of a group's field types. Sent to every core.
    EvictTypes(ShardGroupId),
    /// Records the timestamp of an applied delete that freed field types. Core 0 only.
    SaveTypeReset(u64),
    /// Records the metadata index at which this node has received a replica.
    SaveArrival(u64),
    Delete(DeleteRequest),
    /// Removes the data of these shards. Sent to every core.
    DropShards(Vec<ShardRef>),
    /// Lists the dropped shards that still have files.
    UnremovedShards,
    /// Removes what remains of dropped shards whose files are gone, and of their deleted groups. Sent to
    /// every core.
    PurgeShards(Vec<ShardRef>),
    /// Frees a measurement's field types. Sent to every core when the measurement has lost its last series in
    /// the shard group.
    ForgetMeasurement {
        group: ShardGroupId,
        measurement: Vec<u8>,
        /// If set, only these fields were dropped.
        fields: Option<FieldSet>,
    },
    SchemaQuery(SchemaQuery, Reservation<QueryAccount>),
    ReadBatch(ReadBatch),
    /// Returns the schema version if another node gets a lease on it. Core 0 only.
    GrantSchemaLease {
        holder: NodeId,
        meta_index: u64,
    },
    /// Waits until no node has a lease on an earlier schema version. Core 0 only.
    RevokeSchemaLeases,
    /// Proposes a metadata change. Core 0 only.
    Propose(Command),
    /// Returns the metadata leader. Core 0 only.
    Leader,
    /// Returns the state of Raft and the running copies. Core 0 only.
    ClusterActivity,
    /// Waits, up to a timeout, for the local metadata to catch up with the leader's. Core 0 only.
    CatchUp,
    /// Like `CatchUp`, and also waits for the commands that are in flight. Core 0 only.
    Settle,
    /// Waits briefly until the reachable nodes have applied this metadata index. Core 0 only.
    WaitApplied(u64),
    /// Waits until the given nodes have applied this metadata index or lost their leases. Core 0 only.
    WaitForLeases(Vec<NodeId>, u64),
    /// Installs newer metadata. It is immutable, so cores can share it.
    InstallMetadata(Arc<ClusterMeta>),
    /// Returns the core's part of the node's replication status.
    ReplicationReport(ReportRequest),
    /// Raises the watermarks of the core's replicas.
    AdvanceWatermarks(Vec<(ShardRef, WatermarkAdvance)>),
    /// Distributes the replication progress that core 0 has collected.
    UpdateProgress(Box<ClusterProgress>),
    /// Makes the core read-only, because a disk write failed on another core.
    SetReadOnly(Error),
    /// Takes over WAL entries of this core's shards that another core read during replay.
    AdoptWalEntries(Vec<ForeignEntry>),
    Stats,
    /// Returns the error that a write would get now, if any. `Cancelled` means that it would hang.
    CheckWritable,
    CoreHealth,
    /// Returns the last assessment of the cluster. Core 0 only.
    ClusterHealth,
    /// Lists the queries that are running on the core.
    Queries,
    KillQuery {
        id: u64,
    },
    /// Sets the time ranges in which a core watches for late points: writes to windows that a continuous
    /// query has already computed. Returns the core's unacknowledged report of such points, if it has one.
    ExchangeLateWatches(LatePointsPoll),
    /// Runs the matching continuous queries as if the current time were `time`. An empty `database` or `name`
    /// matches everything. Core 0 only.
    RunContinuousQueries {
        database: String,
        name: String,
        time: i64,
    },
    /// Starts (`true`) or stops (`false`) counting requests per client, and returns the counts so far.
    CountClientRequests(bool),
    /// Returns statistics per listener, destination or database.
    TaggedStats,
    /// Returns the cost statistics of the statements that the core coordinated.
    StatementStats,
    /// Returns what each user has written and queried through the core.
    UserUsage,
    /// Returns the status of the durable queues that the core serves.
    SubscriptionBacklogs,
    /// Returns the node's metric samples since `since_ms`, up to one hour. Core 0 only.
    History {
        since_ms: i64,
    },
    /// Reports that another core rejected lines for this database. The receiving core then buffers the
    /// database's large write bodies instead of streaming them, so that it can record their rejected lines.
    WatchRejects(String),
    /// Stores rejected lines. Core 0 only.
    StoreRejects(Vec<(ContainerId, Reject)>),
    /// Lists the rejected lines of a database, or of all if the name is empty. Core 0 only.
    Rejects {
        database: String,
    },
    /// Returns statistics for these shards of the core.
    ShardStats(Vec<ShardRef>),
    /// Returns the estimated bytes of each shard of the core.
    ShardSizes,
    ShardLoad(ShardRef),
    ShardActivity(Vec<ShardId>),
    /// Imports or exports shard files.
    File(FileRequest),
}

/// A request to record late points: those written to a measurement with a timestamp less than `before`.
/// Continuous queries use the result to recompute past windows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LatePointsWatch {
    /// An id chosen by the caller.
    pub id: u32,
    /// The watched retention policy. The names are used only if it is `None` or has been dropped.
    pub policy: Option<RetentionPolicyId>,
    pub database: String,
    pub retention_policy: String,
    /// `None` matches all measurements.
    pub measurement: Option<Vec<u8>>,
    /// The start of a `GROUP BY time()` window, in nanoseconds.
    pub before: i64,
    /// Points are recorded as ranges of this length in nanoseconds, aligned to `before`. No range spans two
    /// windows.
    pub granularity_ns: i64,
}

/// The leader's periodic request to a core that tracks late points.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LatePointsPoll {
    /// Replaces the core's watches.
    pub watches: Vec<LatePointsWatch>,
    /// The ids of the reports whose ranges the leader has recomputed or persisted.
    pub acknowledged: Vec<Version>,
}

/// The late points that a core has recorded. The core repeats the report until the leader acknowledges it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LatePointsReport {
    /// A reading of the core's clock, which makes the id unique across cores, nodes and restarts.
    pub id: Version,
    pub by_watch: Vec<LatePointRanges>,
}

/// The time ranges in which one watch saw late points.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LatePointRanges {
    /// The id of the watch.
    pub watch_id: u32,
    /// The ranges of new writes, recorded by their coordinator.
    pub ranges: Vec<TimeRange>,
    /// The ranges of rows that a replica stored, perhaps not for the first time, with the rows' versions.
    pub replica_ranges: Vec<(TimeRange, Version)>,
}

/// The number of writes and queries from one client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClientRequestCount {
    /// "user:address", or the address.
    pub client: String,
    pub writes: u64,
    pub queries: u64,
}

/// A named set of statistics with tags.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TaggedStats {
    pub name: &'static str,
    pub tags: Vec<(&'static str, String)>,
    pub values: Vec<(&'static str, u64)>,
}

/// The accumulated cost of one normalized statement.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct StatementStats {
    /// The statement without its literals.
    pub text: String,
    pub database: String,
    pub since_startup: StatementCost,
    /// The runs of the last 50 to 60 minutes.
    pub last_hour: StatementCost,
    /// When the last run finished, in milliseconds since the Unix epoch.
    pub last_ms: i64,
    /// The slowest run among those whose full text may be stored.
    pub example: Option<StatementExample>,
}

/// The cost of some runs of a statement.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct StatementCost {
    pub calls: u64,
    pub errors: u64,
    pub total_ns: u64,
    pub longest_ns: u64,
    /// The highest peak memory use of any run.
    pub memory_bytes: u64,
}

impl StatementCost {
    pub(crate) fn add(&mut self, other: &Self) {
        self.calls += other.calls;
        self.errors += other.errors;
        self.total_ns += other.total_ns;
        self.longest_ns = self.longest_ns.max(other.longest_ns);
        self.memory_bytes = self.memory_bytes.max(other.memory_bytes);
    }
}

/// One run of a statement, with its literals.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StatementExample {
    pub text: String,
    /// The request's retention policy; empty for the default.
    pub retention_policy: String,
    pub duration_ns: u64,
}

/// A node's recent metric samples and warnings, oldest first.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct NodeHistory {
    /// Each sample's time in milliseconds and its values, as named by `stats::history`.
    pub samples: Vec<(i64, Vec<u64>)>,
    /// All retained warnings, regardless of the requested start time.
    pub warnings: Vec<Warning>,
}

/// A log entry at warning or error level.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Warning {
    pub time_ms: i64,
    pub is_error: bool,
    pub text: String,
    /// The entry's structured fields.
    pub fields: Vec<(&'static str, String)>,
}

/// A description of a running query.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QueryInfo {
    pub id: u64,
    pub text: String,
    pub database: String,
    pub duration_ns: u64,
    pub is_killed: bool,
    /// Peak memory use so far, or 0 if a remote node did not report it.
    pub memory_bytes: u64,
    pub sender: QuerySender,
}

/// What a user has written and queried.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct UserUsage {
    pub points_written: u64,
    pub queries: u64,
    pub query_ns: u64,
}

/// The result of `KILL QUERY` on one core.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KillOutcome {
    Killed,
    AlreadyKilled,
    /// No such query on this core.
    Unknown,
}

/// One core's part of a [read batch](tidemark_query::source::batch).
pub struct ReadBatch {
    pub(super) shards: Vec<ShardRef>,
    pub(super) reads: Reads,
    /// The memory for the results.
    pub(super) bytes_max: u64,
    pub(super) account: QueryAccount,
    /// Whether the query has run long enough to be scheduled at lower priority.
    pub(super) is_long: bool,
}

/// The reply to a [`CoreRequest`].
pub enum CoreReply {
    Written(Result<Vec<WriteOutcome>, Error>),
    Fields(Result<Vec<FieldDefinition>, Error>),
    Types(Result<GroupTypes, Error>),
    Done(Result<(), Error>),
    Schema(Result<SchemaQueryReply, Error>),
    Batch(Result<BatchReply, Error>),
    SchemaLease(Option<u64>),
    Proposed(Result<Outcome, MetaError>),
    Leader(Option<NodeId>),
    ClusterActivity(RaftStatus, Vec<CopyProgress>),
    LeasesAwaited(Result<(), MetaError>),
    ReplicationReport(Option<CoreReport>),
    Stats(Box<CoreStats>),
    CoreHealth(CoreHealth),
    ClusterHealth(ClusterHealth),
    Queries(Vec<QueryInfo>),
    Killed(KillOutcome),
    Late(Option<LatePointsReport>),
    ContinuousQueriesRun(Result<(), PlainError>),
    Senders(Vec<ClientRequestCount>),
    Tagged(Vec<TaggedStats>),
    Statements(Vec<StatementStats>),
    UserUsage(Vec<(String, UserUsage)>),
    SubscriptionBacklogs(Vec<DestinationStatus>),
    History(Box<NodeHistory>),
    Rejects(Result<Vec<Reject>, Error>),
    Shards(Result<ShardsStats, Error>),
    UnremovedShards(Vec<ShardId>),
    ShardSizes(Vec<(ShardId, u64)>),
    ShardLoad(Result<ShardLoad, Error>),
    ShardActivity(Vec<(ShardId, ShardActivity)>),
    File(Result<Vec<u8>, Error>),
}

impl CoreRequest {
    /// Returns the priority at which the request is served.
    pub(crate) fn priority(&self) -> Priority {
        match self {
            Self::Write { .. } => Priority::Ingest,
            Self::SchemaQuery(..) | Self::ReadBatch(_) | Self::ShardStats(_) | Self::ShardSizes => {
                Priority::Query
            }
            Self::DropShards(_) | Self::UnremovedShards | Self::PurgeShards(_) | Self::File(_) => {
                Priority::Background
            }
            Self::Delete(_) => Priority::Ingest,
            Self::RegisterFields { .. }
            | Self::KnownFields { .. }
            | Self::JournaledTypes(_)
            | Self::ReplaceTypes(..)
            | Self::EvictTypes(_)
            | Self::SaveTypeReset(_)
            | Self::SaveArrival(_)
            | Self::ForgetMeasurement { .. }
            | Self::GrantSchemaLease { .. }
            | Self::RevokeSchemaLeases
            | Self::Propose(_)
            | Self::Leader
            | Self::ClusterActivity
            | Self::ShardLoad(_)
            | Self::ShardActivity(_)
            | Self::CatchUp
            | Self::Settle
            | Self::WaitApplied(_)
            | Self::WaitForLeases(..)
            | Self::InstallMetadata(_)
            | Self::ReplicationReport(_)
            | Self::AdvanceWatermarks(_)
            | Self::UpdateProgress(_)
            | Self::SetReadOnly(_)
            | Self::AdoptWalEntries(_)
            | Self::Stats
            | Self::CheckWritable
            | Self::CoreHealth
            | Self::ClusterHealth
            | Self::Queries
            | Self::KillQuery { .. }
            | Self::ExchangeLateWatches(_)
            | Self::RunContinuousQueries { .. }
            | Self::CountClientRequests(_)
            | Self::TaggedStats
            | Self::StatementStats
            | Self::UserUsage
            | Self::SubscriptionBacklogs
            | Self::WatchRejects(_)
            | Self::History { .. } => Priority::Control,
            Self::StoreRejects(_) => Priority::Background,
            Self::Rejects { .. } => Priority::Query,
        }
    }

    /// Returns whether the reply may acknowledge a change to series, fields or tag keys.
    pub(crate) fn may_change_schema(&self) -> bool {
        matches!(
            self,
            Self::Write { .. }
                | Self::Delete(_)
                | Self::DropShards(_)
                | Self::ForgetMeasurement { .. }
                | Self::File(_)
        )
    }

    /// Returns whether the request is a potentially slow read, which is cancelled when its caller goes away.
    pub(crate) fn is_cancellable_read(&self) -> bool {
        matches!(self, Self::SchemaQuery(..) | Self::ReadBatch(_) | Self::ShardStats(_))
    }

    /// Returns the bytes that the request and its reply count against the receiver's mailbox limit. `None`
    /// marks a request that must get through even when writes fill the mailbox: a small, rare one, or a read,
    /// which the query pool limits.
    pub(crate) fn bytes(&self) -> Option<u64> {
        let body: u64 = match self {
            Self::Write { writes } => writes.iter().map(|write| write.batch.memory_bytes() as u64 + 64).sum(),
            Self::RegisterFields { requested, .. } => requested
                .iter()
                .map(|field| 2 * (field.measurement.len() + field.field.len()) as u64 + 128)
                .sum(),
            Self::File(request) => request.bytes(),
            Self::StoreRejects(rejects) => {
                rejects.iter().map(|(_, reject)| reject.line.len() as u64 + 256).sum()
            }
            Self::AdoptWalEntries(entries) => entries.iter().map(|entry| entry.body.len() as u64).sum(),
            _ => return None,
        };
        Some(REQUEST_OVERHEAD_BYTES + body)
    }
}
