//! The read coordinator, which routes scans and schema queries to local cores and remote nodes.
//!
//! A retention policy and a time range select a list of shards. Each local core receives the request with its
//! own shards. Remote shards are read through [`Peers`], and the remote node distributes them to its cores in
//! the same way.
//!
//! As in InfluxDB, a schema query covers whole shards, even if its time range only partly overlaps them.
//! Replies are cached in a [`SchemaCache`], which also lets a query skip cores that have no matching series.
//! Each node prunes its own cores, and the coordinator prunes whole nodes ([`node_pruning`]).
//!
//! A replica's *staleness* is 0 if it is current, 1 if it is missing recent writes, and 2 if it may be
//! missing any, for example just after a start. A replica that lacks a write that this node has acknowledged
//! is also stale ([`own_writes`]), and one that lacks a delete is not read at all ([`missed_deletes`]). A
//! node reads even its own shards from other replicas if those are less stale. A statement that has read a
//! stale replica carries a warning with the time range of the shard. If the node's metadata may be missing
//! shards or deletes, the warning covers all time ([`freshness`]).
//!
//! [`FanOut`] is the query engine's [`DataSource`]. [`routing`] splits the shards into local and remote,
//! [`replica_selection`] chooses among remote replicas, [`remote`] sends the requests defined in [`messages`]
//! to their nodes, and `remote_service` serves them there. [`failover`] lets a statement start over on other
//! replicas. [`batch`] sends many reads at once. [`tracker`] lists and limits the running queries.
//!
//! This module must not know how queries are planned or their results encoded, and does not use the write
//! path.

mod batch;
mod batch_messages;
pub(crate) mod core_pruning;
mod failover;
mod freshness;
mod held_leases;
pub(crate) mod messages;
mod missed_deletes;
mod names;
mod node_pruning;
mod own_writes;
mod pages;
mod paused_scan;
pub(crate) mod remote;
mod remote_reads;
mod remote_service;
pub(crate) mod replica_selection;
mod reply_memory;
mod response_window;
mod routing;
pub(crate) mod schema_cache;
mod tag_values;
pub(crate) mod tracker;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;

use futures_lite::future::{poll_once, zip};
use tidemark_engine::Result as EngineResult;
use tidemark_engine::data::{NodeId, ShardRef, TagFilter};
use tidemark_engine::scan::request::{ScanRequest, SchemaQuery, SchemaQueryKind, SchemaQueryReply};
use tidemark_engine::task::join::join_all;
use tidemark_engine::task::sort::drop_gradually;
use tidemark_engine::task::yield_budget::YieldBudget;
use tidemark_memory::{QueryAccount, Reservation, Urgency};
use tidemark_meta::{ClusterMeta, Feature, GroupIndex, RetentionPolicyInfo, ShardInfo};
use tidemark_model::TimeRange;
use tidemark_query::error::{QueryError, Result};
use tidemark_query::source::batch::{BatchReply, Reads};
use tidemark_query::source::merge_schema::merge_schema_replies;
use tidemark_query::source::{DataSource, PolicyName};
use tidemark_runtime::Priority;

use crate::cores::{Cores, ScanStream};
use core_pruning::{SERIES_MAX, TagCoreIndex};
pub(crate) use failover::FailedNodes;
use failover::ReplicaStream;
use freshness::MetadataLag;
use held_leases::HeldLeases;
use missed_deletes::MissedDeletes;
use own_writes::OwnWrites;
use remote::{Peers, RemoteShards, SchemaAssumptions};
use remote_reads::RemoteReads;
use replica_selection::{RemoteShard, ReplicaSelector, covering_range};
use reply_memory::ReplyMemory;
use routing::ShardRouting;
use schema_cache::{CachedValue, LookupKind, SchemaCache, SchemaCacheKey};

/// The memory limit per core for building a [`TagCoreIndex`].
const INDEX_BUILD_BYTES_MAX: u64 = 4 << 20;

/// After building a [`TagCoreIndex`], a core waits this multiple of the build time before it builds another.
/// Any new series invalidates the index, so rebuilding could otherwise take most of the core's time.
const INDEX_BUILD_BACKOFF_FACTOR: u64 = 20;

/// Local shards, grouped by owning core.
type ShardsByCore = BTreeMap<usize, Vec<ShardRef>>;

/// The server's [`DataSource`]. Each core has one, and clones are cheap.
#[derive(Clone)]
pub(crate) struct FanOut {
    cores: Cores,
    peers: Peers,
    cache: Rc<RefCell<SchemaCache>>,
    /// The earliest time for the next [`TagCoreIndex`] build, or `u64::MAX` while one is running.
    next_index_build_ns: Rc<Cell<u64>>,
    /// The same for listing the tag values of another node.
    next_tag_list_ns: Rc<Cell<u64>>,
    leases: Rc<HeldLeases>,
    /// For looking up the shards that other nodes request.
    groups: Rc<RefCell<GroupIndex>>,
    /// As of the last read.
    missed_deletes: Rc<RefCell<Rc<MissedDeletes>>>,
    metadata_lag: Rc<MetadataLag>,
    remote_reads: RemoteReads,
    failed_nodes: FailedNodes,
    /// The time range in which the current statement's results may be missing writes.
    stale_range: Rc<Cell<Option<TimeRange>>>,
    /// The cached schemas of remote nodes that the current statement has used, but that those nodes have not
    /// yet confirmed as current.
    assumptions: Rc<SchemaAssumptions>,
    own_writes: Rc<OwnWrites>,
    replies: ReplyMemory,
    needs_current_replicas: bool,
    /// The metadata in which the current statement's names are resolved.
    names: Option<Arc<ClusterMeta>>,
}

impl FanOut {
    pub(crate) fn new(cores: Cores, peers: Peers) -> Self {
        let cache = Rc::new(RefCell::new(SchemaCache::new(cores.memory().schema_cache as usize)));
        let (next_index_build_ns, groups, stale_range, assumptions) = Default::default();
        Self {
            cores,
            peers,
            cache,
            next_index_build_ns,
            next_tag_list_ns: Rc::default(),
            leases: Rc::default(),
            groups,
            missed_deletes: Rc::default(),
            metadata_lag: Rc::default(),
            remote_reads: RemoteReads::default(),
            failed_nodes: FailedNodes::default(),
            stale_range,
            assumptions,
            own_writes: Rc::default(),
            replies: ReplyMemory::default(),
            needs_current_replicas: false,
            names: None,
        }
    }

    /// Empties the schema cache. Its keys list shards, so the entries of a dropped one are never replaced.
    pub(crate) fn clear_schema_cache(&self) {
        self.cache.borrow_mut().clear();
    }

    /// Returns a copy with fresh per-statement state that reaches the cores through `cores`. If
    /// `needs_current_replicas` is set, a read that may miss rows fails before it returns any.
    pub(crate) fn for_statement(&self, cores: Cores, needs_current_replicas: bool) -> Self {
        let (stale_range, assumptions, own_writes) = Default::default();
        Self {
            replies: ReplyMemory::new(cores.charge()),
            names: Some(cores.view().current()),
            cores,
            stale_range,
            assumptions,
            own_writes,
            failed_nodes: FailedNodes::default(),
            needs_current_replicas,
            ..self.clone()
        }
    }

    /// Shares `failed_nodes` with the other attempts at the statement.
    pub(crate) fn avoid(&mut self, failed_nodes: &FailedNodes) {
        self.failed_nodes = failed_nodes.clone();
    }

    /// Returns the reads that this core serves to other nodes.
    pub(crate) fn remote_reads(&self) -> &RemoteReads {
        &self.remote_reads
    }

    /// Keeps all schema replies charged to the statement, which collects them.
    pub(crate) fn keep_replies(&mut self) {
        self.replies.keeps_all = true;
    }

    /// Returns a copy whose reads are charged to `account`.
    fn charging(&self, account: QueryAccount) -> Self {
        Self { cores: self.cores.for_statement(account), ..self.clone() }
    }

    /// Returns the time range in which the statement's results may be missing writes, if there is one.
    pub(crate) fn stale_range(&self) -> Option<TimeRange> {
        self.stale_range.get()
    }

    fn local_node(&self) -> NodeId {
        NodeId(self.cores.node())
    }

    fn has_peers(&self) -> bool {
        self.cores.view().current().nodes.len() > 1
    }

    /// Returns the missed deletes in the current metadata.
    fn missed_deletes(&self) -> Rc<MissedDeletes> {
        let (meta, mut missed) = (self.cores.view().current(), self.missed_deletes.borrow_mut());
        if missed.meta_index != meta.index {
            *missed = Rc::new(MissedDeletes::new(&meta));
        }
        Rc::clone(&missed)
    }

    /// Calls `inspect` with the current metadata of a shard. Returns `None` if there is no such live shard.
    fn with_shard<T>(&self, shard: ShardRef, inspect: impl FnOnce(&ShardInfo) -> T) -> Option<T> {
        let meta = self.cores.view().current();
        self.groups.borrow_mut().live_group(&meta, shard.group)?.shard(shard.shard).map(inspect)
    }

    /// Removes the cores that are known to have no series matching `filter`.
    fn prune_cores(&self, by_core: &mut ShardsByCore, measurement: &[u8], filter: Option<&TagFilter>) {
        let Some(filter) = filter.filter(|_| by_core.len() > 1) else { return };
        let shards = by_core.values().flatten().map(|shard| shard.shard).collect();
        let (node, measurement) = (self.local_node(), measurement.to_vec());
        let cache_key = SchemaCacheKey { node, measurement, shards, kind: LookupKind::TagIndex };
        if let Some(CachedValue::TagIndex(index)) =
            self.cache.borrow().get(&cache_key, self.cores.schema_changes())
        {
            let candidates = index.cores_for(filter);
            by_core.retain(|core, _| candidates.may_contain(*core));
        } else if TagCoreIndex::can_prune(filter)
            && !self.cache.borrow().has_overflowing_index(&cache_key, self.cores.runtime().monotonic_ns())
            && self.cores.runtime().monotonic_ns() >= self.next_index_build_ns.get()
        {
            self.next_index_build_ns.set(u64::MAX);
            let account = self.cores.query_pool().open(Urgency::Restartable).account();
            let (fan_out, by_core) = (self.charging(account), by_core.clone());
            self.cores.runtime().spawn(Priority::Query, fan_out.cache_tag_index(cache_key, by_core));
        }
    }

    /// Builds and caches a [`TagCoreIndex`] for later queries.
    async fn cache_tag_index(self, cache_key: SchemaCacheKey, by_core: ShardsByCore) {
        let now_ns = || self.cores.runtime().monotonic_ns();
        let (start_ns, schema_version) = (now_ns(), self.cores.schema_changes());
        // If the build fails, queries continue to use all cores.
        if let Ok(mut index) = self.build_tag_index(&cache_key.measurement, by_core).await {
            index.built_ns = start_ns;
            self.cache.borrow_mut().insert(cache_key, schema_version, CachedValue::TagIndex(Rc::new(index)));
        }
        self.next_index_build_ns.set(now_ns() + INDEX_BUILD_BACKOFF_FACTOR * (now_ns() - start_ns));
    }

    async fn build_tag_index(&self, measurement: &[u8], by_core: ShardsByCore) -> EngineResult<TagCoreIndex> {
        let (mut index, yield_budget) = (TagCoreIndex::default(), YieldBudget::new());
        for (core, shards) in by_core {
            let request = SchemaQuery {
                shards,
                measurements: Some(vec![measurement.to_vec()]),
                time: TimeRange::ALL,
                series: None,
                kind: SchemaQueryKind::Series,
                limit: SERIES_MAX as u64 + 1,
                budget_bytes: INDEX_BUILD_BYTES_MAX,
            };
            if let SchemaQueryReply::Series(keys) = self.cores.query_schema(core, request).await? {
                index.add_core(core, &keys, &yield_budget).await;
                drop_gradually(keys, &yield_budget).await;
            }
        }
        Ok(index)
    }

    /// Runs a schema query on the local cores. Returns one reply per core, or one merged reply if it is
    /// cacheable.
    async fn query_local_schema(
        &self,
        mut by_core: ShardsByCore,
        request: &SchemaQuery,
    ) -> EngineResult<Vec<SchemaQueryReply>> {
        let shards = by_core.values().flatten().map(|shard| shard.shard);
        let cache_key = SchemaCacheKey::for_request(request, self.local_node(), shards);
        let schema_version = self.cores.schema_changes();
        if let Some(cache_key) = &cache_key
            && let Some(CachedValue::Reply(reply)) = self.cache.borrow().get(cache_key, schema_version)
        {
            return Ok(vec![reply.clone()]);
        }
        // Cost queries are not pruned, because they also count shards.
        if let Some([measurement]) = request.measurements.as_deref()
            && request.kind != SchemaQueryKind::Cost
        {
            self.prune_cores(&mut by_core, measurement, request.series.as_ref());
        }
        // Only cost queries use the time range, because they count the blocks that overlap it.
        let time = if request.kind == SchemaQueryKind::Cost { request.time } else { TimeRange::ALL };
        let requests = by_core.into_iter().map(|(core, shards)| {
            let request = SchemaQuery { shards, time, ..request.clone() };
            self.cores.query_schema(core, request)
        });
        let mut replies = Vec::new();
        for reply in join_all(requests.collect()).await {
            replies.push(reply?);
        }
        let Some(cache_key) = cache_key else { return Ok(replies) };
        let mut merged = merge_schema_replies(replies, &YieldBudget::new()).await;
        // Each core applies the limit, so the reply would outgrow the cache on a node with many cores.
        if let (Some(SchemaQueryReply::Series(keys)), 1..) = (&mut merged, request.limit) {
            keys.truncate(request.limit as usize);
        }
        if let Some(reply) = &merged {
            self.cache.borrow_mut().insert(cache_key, schema_version, CachedValue::Reply(reply.clone()));
        }
        Ok(merged.into_iter().collect())
    }

    async fn query_cluster_schema(
        &self,
        shards: ShardRouting,
        request: &SchemaQuery,
        selector: &ReplicaSelector,
    ) -> EngineResult<Vec<SchemaQueryReply>> {
        let known = |node, shards: &[RemoteShard]| self.leased(node, shards)?.known_replies(request);
        let account = self.cores.account();
        let remote = self.peers.query_schema(
            shards.remote,
            request,
            &account,
            &self.cache,
            &self.assumptions,
            selector,
            known,
        );
        // The remote requests are sent before the local cores start.
        let (remote, local) = zip(remote, self.query_local_schema(shards.local, request)).await;
        let mut replies = local?;
        replies.extend(remote?);
        Ok(replies)
    }

    async fn scan_cluster(
        &self,
        local: Vec<(usize, ScanRequest)>,
        remote: RemoteShards,
        request: &ScanRequest,
        selector: &ReplicaSelector,
    ) -> EngineResult<Vec<ScanStream>> {
        let is_long = self.cores.runtime().is_long_query();
        let lacks_series = |node, shards: &[RemoteShard]| {
            self.leased(node, shards)
                .is_some_and(|leased| leased.lacks_series(&request.measurement, request.series.as_ref()))
        };
        let (account, mut request) =
            (self.cores.account(), ScanRequest { shards: Vec::new(), ..request.clone() });
        if !self.cores.view().current().supports(Feature::NodeQueryPool) {
            request.budget_bytes = request.budget_bytes.min(account.scan_target());
        }
        let mut remote = pin!(self.peers.scan(remote, request, &account, is_long, selector, lacks_series));
        // Polls once to send the remote requests before the local cores start.
        let first_poll = poll_once(remote.as_mut()).await;
        let is_local_only = matches!(&first_poll, Some(Ok(remote)) if remote.is_empty());
        let mut streams = self.cores.scan(local, is_local_only).await?;
        streams.extend(match first_poll {
            Some(remote) => remote?,
            None => remote.await?,
        });
        Ok(streams)
    }
}

fn find_policy<'a>(
    meta: &'a Arc<ClusterMeta>,
    database: &str,
    name: &str,
) -> Result<&'a Arc<RetentionPolicyInfo>> {
    let Some(info) = meta.database(database) else {
        return Err(QueryError::not_found(format!("database not found: {database}")));
    };
    if name.is_empty() && info.default_retention_policy.is_empty() {
        return Err(QueryError::statement(format!("default retention policy not set for: {database}")));
    }
    info.retention_policy(name).ok_or_else(|| {
        let name = if name.is_empty() { &info.default_retention_policy } else { name };
        QueryError::not_found(format!("retention policy not found: {name}"))
    })
}

impl DataSource for FanOut {
    type Stream = ReplicaStream;

    fn allow_cached_schema(&self) {
        self.assumptions.enable();
    }

    async fn validate_cached_schema(&self) -> bool {
        self.assumptions.validate().await
    }

    fn supports_extended_scans(&self) -> bool {
        self.cores.view().current().supports(Feature::ExtendedScans)
    }

    fn has_exact_sums(&self) -> bool {
        self.cores.view().current().supports(Feature::ExactSums)
    }

    fn value_series_kind(&self) -> SchemaQueryKind {
        match self.cores.view().current().supports(Feature::NonFiniteSamples) {
            true => SchemaQueryKind::ValueSeries,
            false => SchemaQueryKind::Series,
        }
    }

    fn resolve_policy(&self, database: &str, retention_policy: &str) -> Result<PolicyName> {
        let meta = self.names();
        let policy = find_policy(&meta, database, retention_policy)?;
        Ok(PolicyName { database: database.to_owned(), retention_policy: policy.name.clone() })
    }

    fn policies(&self, database: &str) -> Result<Vec<PolicyName>> {
        let meta = self.names();
        let Some(info) = meta.database(database) else {
            return Err(QueryError::not_found(format!("database not found: {database}")));
        };
        let to_policy_name = |policy: &Arc<RetentionPolicyInfo>| PolicyName {
            database: database.to_owned(),
            retention_policy: policy.name.clone(),
        };
        Ok(info.retention_policies.iter().map(to_policy_name).collect())
    }

    fn group_ranges(&self, policy_name: &PolicyName, time: TimeRange) -> Vec<TimeRange> {
        let policy = self.policy_for_planning(policy_name);
        let mut ranges: Vec<TimeRange> =
            policy.iter().flat_map(|policy| policy.groups_in(time)).map(|group| group.range()).collect();
        ranges.sort_unstable_by_key(|range| range.start);
        ranges
    }

    fn typed_ranges(&self, policy: &PolicyName, time: TimeRange) -> Vec<TimeRange> {
        self.group_ranges(policy, time)
    }

    fn shard_count(&self, policy: &PolicyName, time: TimeRange) -> u64 {
        self.policy_for_planning(policy)
            .iter()
            .flat_map(|policy| policy.groups_in(time))
            .map(|group| group.shards.len() as u64)
            .sum()
    }

    async fn query_schema(
        &self,
        policy: &PolicyName,
        request: &SchemaQuery,
    ) -> Result<Vec<SchemaQueryReply>> {
        let read =
            async |shards: ShardRouting, selector: &ReplicaSelector| match shards.remote.shards.is_empty() {
                true => self.query_local_schema(shards.local, request).await,
                false => Box::pin(self.query_cluster_schema(shards, request, selector)).await,
            };
        let attempt = || self.read_from_replicas(policy, request.time, &read);
        let replies = match request.kind {
            SchemaQueryKind::Page(_) => Box::pin(pages::with_retries(&self.cores, attempt)).await?,
            _ => attempt().await?,
        };
        self.replies.add(&replies)?;
        let is_of_one = request.measurements.as_ref().is_some_and(|names| names.len() == 1);
        if request.kind.is_schema() && replies.len() > 1 && !is_of_one {
            return Ok(Box::pin(self.replies.merge_last(replies)).await?);
        }
        Ok(replies)
    }

    fn supports_listing_pages(&self) -> bool {
        self.cores.view().current().supports(Feature::ListingPages)
    }

    fn release_last_replies(&self) {
        self.replies.release_last();
    }

    fn charge(&self) -> Reservation<QueryAccount> {
        self.cores.charge()
    }

    async fn scan(&self, policy: &PolicyName, request: &ScanRequest) -> Result<Vec<ReplicaStream>> {
        let read = async |ShardRouting { mut local, remote, .. }, selector: &ReplicaSelector| {
            self.prune_cores(&mut local, &request.measurement, request.series.as_ref());
            let local =
                local.into_iter().map(|(core, shards)| (core, ScanRequest { shards, ..request.clone() }));
            let local = local.collect();
            match remote.shards.is_empty() {
                true => self.cores.scan(local, true).await,
                false => Box::pin(self.scan_cluster(local, remote, request, selector)).await,
            }
        };
        let streams = self.read_from_replicas(policy, request.time, read).await?;
        let local = self.has_peers().then(|| (self.local_node(), self.failed_nodes.clone()));
        Ok(streams.into_iter().map(|stream| ReplicaStream { stream, local: local.clone() }).collect())
    }

    fn supports_batches(&self) -> bool {
        self.cores.view().current().supports(Feature::ReadBatches)
    }

    async fn read_batch(
        &self,
        policy: &PolicyName,
        reads: &Reads,
        bytes_max: u64,
    ) -> Result<Vec<BatchReply>> {
        let Some(time) = covering_range(reads.iter().map(|read| read.time())) else { return Ok(Vec::new()) };
        let read = async |shards, selector: &ReplicaSelector| {
            self.read_cluster_batch(shards, reads, bytes_max, selector).await
        };
        Ok(self.read_from_replicas(policy, time, read).await?)
    }
}
