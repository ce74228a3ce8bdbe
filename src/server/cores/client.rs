//! Typed wrappers that send a [`CoreRequest`] and unpack its reply.

use std::time::Duration;

use tidemark_engine::data::{FieldSet, NodeId, ShardGroupId, ShardId, ShardRef};
use tidemark_engine::index::fields::{FieldDefinition, GroupTypes};
use tidemark_engine::scan::request::{SchemaQuery, SchemaQueryReply};
use tidemark_engine::stats::ShardsStats;
use tidemark_engine::store::{ShardWrite, WriteOutcome};
use tidemark_engine::task::join::join_all;
use tidemark_engine::{Error, Result};
use tidemark_meta::{Command, LossCause, MetaError, Outcome};
use tidemark_query::Reject;
use tidemark_query::source::batch::{BatchReply, Read, Reads};
use tidemark_runtime::{LocalFuture, PlainError, Priority};

use super::outbox::{DestinationStatus, QueueId};
use super::request::ReadBatch;
use super::{
    ClientRequestCount, ClusterHealth, CoreHealth, CoreReply, CoreReport, CoreRequest, CoreStats, Cores,
    FileRequest, KillOutcome, LatePointsPoll, LatePointsReport, NodeHistory, QueryInfo, ReportRequest,
    StatementStats, TaggedStats, UserUsage, counters, placement,
};

const LOSS_RETRY_DELAY: Duration = Duration::from_secs(5);

/// A core reports its durable queues from memory, so only a stalled one takes this long.
const BACKLOG_TIMEOUT: Duration = Duration::from_secs(2);

/// Extracts the payload of a reply, or returns an error from the function if it is another variant.
macro_rules! payload {
    ($reply:expr, $variant:ident) => {
        match $reply {
            CoreReply::$variant(payload) => payload,
            _ => return Err(unexpected_reply()),
        }
    };
}

impl Cores {
    /// Writes batches to shards owned by `core`. The data is durable on success.
    pub async fn write(&self, core: usize, writes: Vec<ShardWrite>) -> Result<Vec<WriteOutcome>> {
        payload!(self.call(core, CoreRequest::Write { writes }).await?, Written)
    }

    /// Registers fields with the core that assigns field types for the shard group, and returns the
    /// assigned types.
    pub(crate) async fn register_fields(
        &self,
        group: ShardGroupId,
        requested: Vec<FieldDefinition>,
    ) -> Result<Vec<FieldDefinition>> {
        self.register_fields_within(group, requested, u64::MAX).await
    }

    /// Like [`register_fields`](Self::register_fields), but omits new fields if the types of the group
    /// already use `bytes_max`. Only writes that no node has accepted yet may be limited.
    pub(crate) async fn register_fields_within(
        &self,
        group: ShardGroupId,
        requested: Vec<FieldDefinition>,
        bytes_max: u64,
    ) -> Result<Vec<FieldDefinition>> {
        let core = placement::type_authority_core(group, self.count());
        payload!(self.call(core, CoreRequest::RegisterFields { group, requested, bytes_max }).await?, Fields)
    }

    /// Returns those of the requested fields that are already registered on this node, with their types.
    pub(crate) async fn known_fields(
        &self,
        group: ShardGroupId,
        requested: Vec<FieldDefinition>,
    ) -> Result<Vec<FieldDefinition>> {
        let core = placement::type_authority_core(group, self.count());
        payload!(self.call(core, CoreRequest::KnownFields { group, requested }).await?, Fields)
    }

    /// Returns all types that are registered on this node for a shard group.
    pub(crate) async fn journaled_types(&self, group: ShardGroupId) -> Result<GroupTypes> {
        let core = placement::type_authority_core(group, self.count());
        payload!(self.call(core, CoreRequest::JournaledTypes(group)).await?, Types)
    }

    /// Gives fields other types on all cores. The other cores then fetch them from the one that decides.
    pub(crate) async fn replace_types(&self, group: ShardGroupId, types: Vec<FieldDefinition>) -> Result<()> {
        let authority = placement::type_authority_core(group, self.count());
        self.execute(authority, CoreRequest::ReplaceTypes(group, types)).await?;
        let others = (0..self.count()).filter(|core| *core != authority);
        let evictions = others.map(|core| self.execute(core, CoreRequest::EvictTypes(group)));
        join_all(evictions.collect()).await.into_iter().collect()
    }

    /// Frees a measurement's field types in a shard group on all cores. The core that decides the types goes
    /// first, because other cores would otherwise fetch them from it again. `None` selects all fields.
    pub(crate) async fn drop_field_types(
        &self,
        group: ShardGroupId,
        measurement: &[u8],
        fields: Option<&FieldSet>,
    ) -> Result<()> {
        let forget = |core| {
            let (measurement, fields) = (measurement.to_vec(), fields.cloned());
            self.execute(core, CoreRequest::ForgetMeasurement { group, measurement, fields })
        };
        let authority = placement::type_authority_core(group, self.count());
        forget(authority).await?;
        let others = (0..self.count()).filter(|core| *core != authority);
        join_all(others.map(forget).collect()).await.into_iter().collect()
    }

    pub(crate) async fn query_schema(&self, core: usize, request: SchemaQuery) -> Result<SchemaQueryReply> {
        payload!(self.call(core, CoreRequest::SchemaQuery(request, self.charge())).await?, Schema)
    }

    /// Returns the results of the first `reads`, as far as they fit in `bytes_max`.
    pub(crate) async fn read_batch(
        &self,
        core: usize,
        shards: Vec<ShardRef>,
        reads: Reads,
        bytes_max: u64,
    ) -> Result<BatchReply> {
        if core != self.this() {
            let scans = reads.iter().filter(|read| matches!(***read, Read::Scan(_))).count();
            counters::add(&self.counters().cross_core_scans, scans as u64);
        }
        let (account, is_long) = (self.account(), self.runtime().is_long_query());
        let batch = ReadBatch { shards, reads, bytes_max, account, is_long };
        payload!(self.call(core, CoreRequest::ReadBatch(batch)).await?, Batch)
    }

    /// Returns a core's part of the replication status, or `None` while the core is still starting.
    pub async fn replication_report(
        &self,
        core: usize,
        request: ReportRequest,
    ) -> Result<Option<CoreReport>> {
        Ok(payload!(self.call(core, CoreRequest::ReplicationReport(request)).await?, ReplicationReport))
    }

    /// Runs a shard file operation on a core. [`FileRequest`] describes the response of each operation.
    pub(crate) async fn run_file_request(&self, core: usize, request: FileRequest) -> Result<Vec<u8>> {
        payload!(self.call(core, CoreRequest::File(request)).await?, File)
    }

    /// Sends a request whose reply carries only success or failure.
    pub async fn execute(&self, core: usize, request: CoreRequest) -> Result<()> {
        payload!(self.call(core, request).await?, Done)
    }

    /// Sends a request to all other cores and waits for them. Errors are ignored, because the process exits
    /// if a core dies.
    pub(crate) async fn broadcast(&self, request: impl Fn() -> CoreRequest) {
        let others = (0..self.count()).filter(|&core| core != self.this());
        let _ = join_all(others.map(|core| self.execute(core, request())).collect()).await;
    }

    pub(super) async fn unremoved_shards(&self, core: usize) -> Result<Vec<ShardId>> {
        Ok(payload!(self.call(core, CoreRequest::UnremovedShards).await?, UnremovedShards))
    }

    pub(crate) async fn stats(&self, core: usize) -> Result<CoreStats> {
        Ok(*payload!(self.call(core, CoreRequest::Stats).await?, Stats))
    }

    /// Returns the queries that are running on a core.
    pub(crate) async fn queries(&self, core: usize) -> Result<Vec<QueryInfo>> {
        Ok(payload!(self.call(core, CoreRequest::Queries).await?, Queries))
    }

    pub(crate) async fn kill_query(&self, core: usize, id: u64) -> Result<KillOutcome> {
        Ok(payload!(self.call(core, CoreRequest::KillQuery { id }).await?, Killed))
    }

    /// Sets the time ranges in which a core watches for late points: writes to windows that a continuous
    /// query has already computed. Returns the core's unacknowledged report of such points, if it has one.
    pub(crate) async fn exchange_late_watches(
        &self,
        core: usize,
        request: LatePointsPoll,
    ) -> Result<Option<LatePointsReport>> {
        Ok(payload!(self.call(core, CoreRequest::ExchangeLateWatches(request)).await?, Late))
    }

    /// Runs continuous queries as if the current time were `time`. An empty name matches everything.
    pub(crate) async fn run_continuous_queries(
        &self,
        database: String,
        name: String,
        time: i64,
    ) -> Result<Result<(), PlainError>> {
        Ok(payload!(
            self.call(0, CoreRequest::RunContinuousQueries { database, name, time }).await?,
            ContinuousQueriesRun
        ))
    }

    /// Starts (`is_start`) or stops counting requests per client on a core, and returns the counts so far.
    pub(crate) async fn count_client_requests(
        &self,
        core: usize,
        is_start: bool,
    ) -> Result<Vec<ClientRequestCount>> {
        Ok(payload!(self.call(core, CoreRequest::CountClientRequests(is_start)).await?, Senders))
    }

    /// Returns a core's statistics that are reported with their own tags instead of as node-wide totals.
    pub(crate) async fn tagged_stats(&self, core: usize) -> Result<Vec<TaggedStats>> {
        Ok(payload!(self.call(core, CoreRequest::TaggedStats).await?, Tagged))
    }

    /// Returns the cost statistics of the statements that a core coordinated.
    pub(crate) async fn statement_stats(&self, core: usize) -> Result<Vec<StatementStats>> {
        Ok(payload!(self.call(core, CoreRequest::StatementStats).await?, Statements))
    }

    pub(crate) async fn user_usage(&self, core: usize) -> Result<Vec<(String, UserUsage)>> {
        Ok(payload!(self.call(core, CoreRequest::UserUsage).await?, UserUsage))
    }

    /// Returns the status on this node of each destination of each durable subscription in the metadata.
    /// Fails if a core that serves one does not respond in time.
    pub(crate) async fn subscription_backlogs(&self) -> Result<Vec<DestinationStatus>> {
        let queues = QueueId::all_in(&self.view().current());
        let ask = async |core| {
            let reply = self.call(core, CoreRequest::SubscriptionBacklogs);
            let reply = self.runtime().timeout(BACKLOG_TIMEOUT, reply).await.ok_or(Error::Cancelled)?;
            Ok(payload!(reply?, SubscriptionBacklogs))
        };
        let is_home = |core: &usize| queues.iter().any(|queue| queue.home_core(self.count()) == *core);
        let mut reported = Vec::new();
        for reply in join_all((0..self.count()).filter(is_home).map(ask).collect()).await {
            reported.extend(reply?);
        }
        let status_of = |queue: &QueueId| {
            let status = reported.iter().find(|status| status.queue() == *queue);
            status.cloned().unwrap_or_else(|| DestinationStatus::opening(*queue))
        };
        Ok(queues.iter().map(status_of).collect())
    }

    /// Returns the node's metric samples since `since_ms`. The node retains one hour.
    pub(crate) async fn history(&self, since_ms: i64) -> Result<NodeHistory> {
        Ok(*payload!(self.call(0, CoreRequest::History { since_ms }).await?, History))
    }

    /// Returns recent line protocol lines that this node rejected, newest first. An empty name selects all
    /// databases.
    pub(crate) async fn rejected_lines(&self, database: String) -> Result<Vec<Reject>> {
        payload!(self.call(0, CoreRequest::Rejects { database }).await?, Rejects)
    }

    pub(crate) async fn core_health(&self, core: usize) -> Result<CoreHealth> {
        Ok(payload!(self.call(core, CoreRequest::CoreHealth).await?, CoreHealth))
    }

    /// Returns this node's last assessment of the cluster, which is a few seconds old at most.
    pub(crate) async fn cluster_health(&self) -> Result<ClusterHealth> {
        Ok(payload!(self.call(0, CoreRequest::ClusterHealth).await?, ClusterHealth))
    }

    /// Returns statistics for the given shards of a core.
    pub(crate) async fn shard_stats(&self, core: usize, shards: Vec<ShardRef>) -> Result<ShardsStats> {
        payload!(self.call(core, CoreRequest::ShardStats(shards)).await?, Shards)
    }

    /// Proposes a metadata change. On success, every core of this node has the new metadata.
    pub async fn propose(&self, command: Command) -> Result<Outcome, MetaError> {
        let record = self.view().current().removal_record(&command, self.now().possible.latest);
        if let Some(record) = record {
            self.propose_alone(record).await?;
        }
        self.propose_alone(command).await
    }

    async fn propose_alone(&self, command: Command) -> Result<Outcome, MetaError> {
        match self.call(0, CoreRequest::Propose(command)).await {
            Ok(CoreReply::Proposed(outcome)) => outcome,
            Ok(_) => Err(MetaError::Unavailable(unexpected_reply().to_string())),
            Err(error) => Err(MetaError::Unavailable(error.to_string())),
        }
    }

    /// Records in the background that `node` may have lost writes to `shards`. Retries until it has a quorum.
    pub(crate) fn report_loss(&self, node: NodeId, cause: LossCause, shards: Vec<ShardId>) {
        drop(self.start_loss_report(node, cause, shards));
    }

    /// Like [`report_loss`](Self::report_loss), and returns a future that yields whether it has committed.
    pub(crate) fn start_loss_report(
        &self,
        node: NodeId,
        cause: LossCause,
        shards: Vec<ShardId>,
    ) -> LocalFuture<bool> {
        let (commit, committed) = flume::bounded(1);
        let (cores, command) =
            (self.clone(), Command::ReportLoss { node, cause, shards, now: self.runtime().wall_ns() });
        let request = self.in_flight().begin_request();
        self.runtime().spawn(Priority::Control, async move {
            let _request = request;
            loop {
                match cores.propose(command.clone()).await {
                    Err(MetaError::Unavailable(_)) => cores.runtime().sleep(LOSS_RETRY_DELAY).await,
                    outcome => {
                        let _ = commit.send(outcome.is_ok());
                        return;
                    }
                }
            }
        });
        Box::pin(async move { committed.recv_async().await.unwrap_or(false) })
    }

    /// Waits until no node can answer without a warning from metadata that is older than this node's.
    /// `earlier_members` may include nodes that have just been removed.
    pub(crate) async fn wait_for_leases(&self, earlier_members: Vec<NodeId>) -> Result<(), MetaError> {
        match self.call(0, CoreRequest::WaitForLeases(earlier_members, self.view().current().index)).await {
            Ok(CoreReply::LeasesAwaited(outcome)) => outcome,
            Ok(_) => Err(MetaError::Unavailable(unexpected_reply().to_string())),
            Err(error) => Err(MetaError::Unavailable(error.to_string())),
        }
    }

    /// Returns the metadata leader, if this node knows one. The leader also runs cluster-wide tasks.
    pub(crate) async fn leader(&self) -> Option<NodeId> {
        match self.call(0, CoreRequest::Leader).await {
            Ok(CoreReply::Leader(leader)) => leader,
            _ => None,
        }
    }

    /// Returns whether this node is the leader and therefore runs cluster-wide tasks.
    pub(crate) async fn is_leader(&self) -> bool {
        self.leader().await == Some(NodeId(self.node()))
    }

    /// Waits until this node has applied every command that it had proposed, or that the leader had
    /// received, before the call. None of them can then overtake a statement that skips the log.
    pub(crate) async fn require_current_meta(&self) -> Result<(), MetaError> {
        if self.execute(0, CoreRequest::Settle).await.is_ok() {
            return Ok(());
        }
        // This command has no effect in any release. It follows the others in the log, or fails.
        self.propose_alone(Command::RaiseFeatureLevel { level: 0 }).await.map(drop)
    }

    /// Waits up to one second for this node's metadata to catch up with the leader's. Call this before
    /// reporting that an object does not exist. Returns immediately in a single-node cluster.
    pub async fn catch_up(&self) {
        // If the leader does not respond, fall back to the local metadata.
        self.try_catch_up().await;
    }

    /// Like [`catch_up`](Self::catch_up), and returns whether it has succeeded.
    pub(crate) async fn try_catch_up(&self) -> bool {
        self.view().current().nodes.len() <= 1 || self.execute(0, CoreRequest::CatchUp).await.is_ok()
    }
}

fn unexpected_reply() -> Error {
    Error::Invalid("BUG: a core's reply does not match the request".to_owned())
}
