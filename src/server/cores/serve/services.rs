//! The interface through which a core serves requests that belong to higher layers.

use tidemark_engine::Result;
use tidemark_engine::data::{NodeId, ShardGroupId, ShardRef};
use tidemark_meta::ContainerId;
use tidemark_query::Reject;
use tidemark_runtime::{LocalFuture, PlainError};

use super::observer::WriteObserver;
use crate::cores::outbox::DestinationStatus;
use crate::cores::request::{
    ClientRequestCount, KillOutcome, LatePointsPoll, LatePointsReport, NodeHistory, QueryInfo,
    StatementStats, TaggedStats, UserUsage,
};
use crate::cores::{ClusterHealth, CoreStats};

/// Operations of the higher layers that other cores can request.
pub trait NodeServices: 'static {
    /// Adds the higher layers' counters to `stats`.
    fn fill_stats(&self, stats: &mut CoreStats);
    /// Returns the peers to which this core's connection has failed, each with the error.
    fn broken_links(&self) -> Vec<(NodeId, String)> {
        Vec::new()
    }
    fn cluster_health(&self) -> ClusterHealth {
        ClusterHealth::default()
    }
    /// Returns the queries that are running on this core.
    fn queries(&self) -> Vec<QueryInfo>;
    fn kill_query(&self, id: u64) -> KillOutcome;
    /// Called after this core installs newer metadata.
    fn metadata_changed(&self);
    /// Called after these shards were deleted from the metadata, to forget what is cached about them.
    fn forget_shards(&self, _: &[ShardRef]) {}
    /// Asks a node to give up its leases on this node's schema. Resolves to whether it has confirmed that.
    fn revoke_schema_lease(&self, holder: NodeId) -> LocalFuture<bool>;
    /// Sets the time ranges to watch for late points, which make continuous queries recompute past windows.
    /// Returns the core's unacknowledged report of such points, if it has one.
    fn exchange_late(&self, request: LatePointsPoll) -> Option<LatePointsReport>;
    /// Returns whether this core has recorded late points that the leader has not acknowledged.
    fn has_late_points(&self) -> bool {
        false
    }
    /// Returns an observer for a write to `group`, or `None` if no continuous query reads that group.
    /// `time` is any timestamp of the write.
    fn observe_write(&self, _group: ShardGroupId, _time: i64) -> Option<Box<dyn WriteObserver + '_>> {
        None
    }
    /// Resolves when the queries have run. The error message is meant for the client.
    fn run_continuous_queries(
        &self,
        database: String,
        name: String,
        time: i64,
    ) -> LocalFuture<Result<(), PlainError>>;
    /// Returns the oldest HLC timestamp among this core's hints for each node, or `None` while hints from
    /// before the restart are still loading.
    fn oldest_hints(&self) -> Option<Vec<(NodeId, u64)>>;
    /// Starts or stops counting requests per client, and returns the counts so far.
    fn count_senders(&self, is_enabled: bool) -> Vec<ClientRequestCount>;
    /// Returns statistics per listener, destination or database.
    fn tagged_stats(&self) -> Vec<TaggedStats>;
    fn statement_stats(&self) -> Vec<StatementStats>;
    fn user_usage(&self) -> Vec<(String, UserUsage)> {
        Vec::new()
    }
    /// Returns the status of the durable queues that this core has started.
    fn subscription_backlogs(&self) -> Vec<DestinationStatus> {
        Vec::new()
    }
    fn history(&self, since_ms: i64) -> NodeHistory;
    /// Called when another core rejected lines for a database. Does nothing unless this core streams large
    /// request bodies.
    fn watch_rejects(&self, _database: &str) {}
    /// Stores rejected line protocol lines for later inspection.
    fn store_rejects(&self, rejects: Vec<(ContainerId, Reject)>);
    /// Returns the stored rejected lines of a database, or of all databases if the name is empty.
    fn rejects(&self, database: String) -> LocalFuture<Result<Vec<Reject>>>;
}
