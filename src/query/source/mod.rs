//! The interface between the query layer and stored data.
//!
//! The query layer reads only through [`DataSource`]. The server's implementation sends each request to the
//! cores that own the relevant shards, and tests use an in-memory implementation. A source returns one stream
//! or reply per core, and [`super::exec::merge`] merges them.

use tidemark_engine::Result as EngineResult;
use tidemark_engine::scan::request::{
    ScanChunk, ScanRequest, SchemaQuery, SchemaQueryKind, SchemaQueryReply,
};
use tidemark_influxql::ast::Measurement;
use tidemark_memory::{QueryAccount, Reservation};
use tidemark_model::TimeRange;

use self::batch::{BatchReply, BufferedScan, Reads};
use super::error::{QueryError, Result};

pub mod batch;
#[cfg(test)]
pub(crate) mod memory;
pub mod merge_schema;
pub mod patterns;

/// The names of a database and one of its retention policies, both known to exist.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PolicyName {
    pub database: String,
    pub retention_policy: String,
}

/// Read access to the data on all cores. Each query or core has its own instance.
pub trait DataSource {
    type Stream: ChunkStream;

    /// Allows [`query_schema`](Self::query_schema) to return cached results that may be stale. The caller
    /// must call [`validate_cached_schema`](Self::validate_cached_schema) before it acts on them.
    fn allow_cached_schema(&self) {}

    /// Returns whether all cached schema results since [`allow_cached_schema`](Self::allow_cached_schema)
    /// were up to date. After this call, results no longer come from a stale cache.
    async fn validate_cached_schema(&self) -> bool {
        true
    }

    /// Returns whether all nodes understand scans with summaries, candidates and derivations.
    fn supports_extended_scans(&self) -> bool {
        true
    }

    /// Returns whether all nodes send the carries of integer sums that wrap, as of feature level 5.
    fn has_exact_sums(&self) -> bool {
        true
    }

    /// Returns the query for the keys of the series that a `SELECT` can read. It is
    /// [`ValueSeries`](SchemaQueryKind::ValueSeries) if there can be markers, as of feature level 6.
    fn value_series_kind(&self) -> SchemaQueryKind {
        SchemaQueryKind::Series
    }

    /// Resolves a retention policy. An empty name means the database's default. Fails with "database not
    /// found: x", "default retention policy not set for: x" or "retention policy not found: x".
    fn resolve_policy(&self, database: &str, retention_policy: &str) -> Result<PolicyName>;

    /// Returns all retention policies of a database.
    fn policies(&self, database: &str) -> Result<Vec<PolicyName>>;

    /// Returns the time ranges of the shard groups that overlap `time`, in ascending order.
    fn group_ranges(&self, policy: &PolicyName, time: TimeRange) -> Vec<TimeRange>;

    /// Like [`group_ranges`](Self::group_ranges), for the groups in which writes admit one type per field.
    fn typed_ranges(&self, _: &PolicyName, _: TimeRange) -> Vec<TimeRange> {
        Vec::new()
    }

    /// Returns the number of shards that overlap `time`, for EXPLAIN.
    fn shard_count(&self, policy: &PolicyName, time: TimeRange) -> u64;

    /// Runs a schema query and returns one reply per core. The source sets `request.shards` to the policy's
    /// shards that overlap `request.time`.
    async fn query_schema(&self, policy: &PolicyName, request: &SchemaQuery)
    -> Result<Vec<SchemaQueryReply>>;

    /// Returns whether all nodes understand schema queries for a page of a listing.
    fn supports_listing_pages(&self) -> bool {
        false
    }

    /// Stops charging the statement for the last result of [`query_schema`](Self::query_schema).
    fn release_last_replies(&self) {}

    /// Returns an empty charge to the statement.
    fn charge(&self) -> Reservation<QueryAccount> {
        Reservation::default()
    }

    /// Starts a scan and returns one stream per core that owns shards in `request.time`. The source sets
    /// `request.shards`. Dropping a stream cancels its scan.
    async fn scan(&self, policy: &PolicyName, request: &ScanRequest) -> Result<Vec<Self::Stream>>;

    /// Returns whether all nodes understand [`read_batch`](Self::read_batch).
    fn supports_batches(&self) -> bool {
        false
    }

    /// Runs a [`batch`] on the shards in the time range that covers all `reads`. Returns one reply per core.
    /// Their results take at most `bytes_max` together.
    async fn read_batch(&self, _: &PolicyName, _reads: &Reads, _bytes_max: u64) -> Result<Vec<BatchReply>> {
        Ok(vec![BatchReply::default()])
    }
}

/// The chunks of a scan on one core, in the order documented on [`ScanChunk`].
pub trait ChunkStream {
    /// Returns a stream of chunks that a batch has read.
    fn buffered(scan: BufferedScan) -> Self;

    async fn next(&mut self) -> EngineResult<Option<ScanChunk>>;

    /// Returns the scan's peak memory use in bytes. The value is final once the scan has ended.
    fn peak_bytes(&self) -> u64;
}

/// Resolves the retention policy of `measurement`, which must come from a
/// [`ResolvedStatement`](tidemark_influxql::ResolvedStatement) so that the request's defaults are already
/// applied.
pub(crate) fn resolve_policy<D: DataSource>(source: &D, measurement: &Measurement) -> Result<PolicyName> {
    let database = measurement.database.as_deref().ok_or_else(QueryError::database_required)?;
    source.resolve_policy(database, measurement.retention_policy.as_deref().unwrap_or_default())
}
