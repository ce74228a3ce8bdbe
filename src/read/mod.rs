//! The read coordinator, which routes scans and schema queries to local cores and remote nodes.
//!
//! A retention policy and a time range select a list of shards. Each local core receives the request with its
//! own shards. Remote shards are read through [`Peers`], and the remote node distributes them to its cores in
//! the same way.
//!
//! As in InfluxDB, a schema query covers whole shards, even if its time range only partly overlaps them.
//! Replies are cached in a [`SchemaCache`], which also lets a query skip cores that have no matching series.
//! Each node prunes only its own cores, because only that node learns of its new series immediately.
//!
//! A node that was down reads even its own shards from other replicas until it has caught up. If a node may
//! not know of all shards and deletes, its results carry a warning.

pub mod core_pruning;
pub mod messages;
pub mod remote;
mod remote_service;
pub mod replica_selection;
pub mod schema_cache;
pub mod tracker;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_lite::future::{poll_once, zip};
use hashbrown::HashMap;
use tidemark_engine::model::{NodeId, ShardId, ShardRef, TagFilter, TimeRange};
use tidemark_engine::scan::request::{CatalogKind, CatalogReply, CatalogRequest, ScanChunk, ScanRequest};
use tidemark_engine::task::join::together;
use tidemark_engine::task::sort::let_go;
use tidemark_engine::task::yield_budget::Pace;
use tidemark_engine::{Error, Result as EngineResult};
use tidemark_meta::{Data, RetentionPolicyInfo};
use tidemark_query::error::{QueryError, Result};
use tidemark_query::source::merge_schema::merge_catalogs;
use tidemark_query::source::{ChunkStream, DataSource, Place};
use tidemark_runtime::Priority;

use crate::cores::{Cores, Lag, ScanStream};
use core_pruning::{SERIES_MAX, TagCores};
use remote::{Peers, Trust};
use replica_selection::{Away, Owners};
use schema_cache::{Answer, Kept, Question, What};

/// The memory limit per core for building a [`TagCoreIndex`].
const FINDING_BYTES_MAX: u64 = 4 << 20;

/// After building a [`TagCoreIndex`], a core waits this multiple of the build time before it builds another,
/// because any new series invalidates the result.
const FINDING_PAUSE: u64 = 20;

/// The longest that a query waits for this node to apply missed deletes, and the polling interval for all
/// waits.
const DELETES_MAX: Duration = Duration::from_secs(4);
const LOOKS: Duration = Duration::from_millis(10);

/// The longest that a query waits for newer cluster metadata or for the status of other nodes.
const NEWS_MAX: Duration = Duration::from_secs(1);

/// For this long after startup, queries wait for hinted handoff instead of returning incomplete results.
const HINTS_MAX: Duration = Duration::from_secs(2);

/// Local shards, grouped by owning core.
type ByCore = BTreeMap<usize, Vec<ShardRef>>;

/// The shards of a query, split into local and remote.
#[derive(Default)]
struct Shards {
    here: ByCore,
    away: Vec<Away>,
}

/// The server's [`DataSource`]. Each core has one, and clones are cheap.
#[derive(Clone)]
pub struct FanOut {
    cores: Cores,
    peers: Peers,
    started_ns: u64,
    kept: Rc<RefCell<Kept>>,
    /// The earliest time for the next [`TagCoreIndex`] build, or `u64::MAX` while one is running.
    next_finding_ns: Rc<Cell<u64>>,
    /// A metadata index and the core of each local shard at that index. Requests from other nodes name only
    /// shards.
    placements: Rc<RefCell<(u64, Rc<HashMap<ShardId, usize>>)>>,
    /// Whether the current statement read from a node that has not caught up.
    may_lack_rows: Rc<Cell<bool>>,
    /// The cached schemas that the current statement has used but not yet validated.
    trust: Rc<Trust>,
}

impl FanOut {
    pub fn new(cores: Cores, peers: Peers) -> Self {
        let (kept, next_finding_ns, placements, may_lack_rows, trust) = Default::default();
        let started_ns = cores.runtime().monotonic_ns();
        Self { cores, peers, started_ns, kept, next_finding_ns, placements, may_lack_rows, trust }
    }

    /// Returns a copy with fresh per-statement state that reaches the cores through `cores`.
    pub fn through(&self, cores: Cores) -> Self {
        Self { cores, may_lack_rows: Rc::default(), trust: Rc::default(), ..self.clone() }
    }

    /// Returns whether the statement read from a node that may be missing writes.
    pub fn may_lack_rows(&self) -> bool {
        self.may_lack_rows.get()
    }

    fn this(&self) -> NodeId {
        NodeId(self.cores.node())
    }

    fn placements(&self) -> Rc<HashMap<ShardId, usize>> {
        let data = self.cores.view().current();
        let mut placements = self.placements.borrow_mut();
        if placements.0 != data.index {
            *placements = (data.index, Rc::new(self.cores.placements(&data)));
        }
        Rc::clone(&placements.1)
    }

    /// Removes the cores that are known to have no series matching `filter`.
    fn leave_out(&self, by_core: &mut ByCore, measurement: &[u8], filter: Option<&TagFilter>) {
        let Some(filter) = filter.filter(|_| by_core.len() > 1) else { return };
        let shards = by_core.values().flatten().map(|shard| shard.shard).collect();
        let (node, measurement) = (self.this(), measurement.to_vec());
        let question = Question { node, measurement, shards, what: What::TagCores };
        if let Some(Answer::TagCores(known)) = self.kept.borrow().get(&question, self.cores.schema_changes())
        {
            let found = known.of(filter);
            by_core.retain(|core, _| found.has(*core));
        } else if TagCores::can_tell(filter)
            && self.cores.runtime().monotonic_ns() >= self.next_finding_ns.get()
        {
            self.next_finding_ns.set(u64::MAX);
            let (fan_out, by_core) = (self.clone(), by_core.clone());
            self.cores.runtime().spawn(Priority::Query, fan_out.find_out(question, by_core));
        }
    }

    /// Builds and caches a [`TagCoreIndex`] for later queries.
    async fn find_out(self, question: Question, by_core: ByCore) {
        let now_ns = || self.cores.runtime().monotonic_ns();
        let (begun_ns, changes) = (now_ns(), self.cores.schema_changes());
        // If the build fails, queries continue to use all cores.
        if let Ok(known) = self.tag_cores(&question.measurement, by_core).await {
            self.kept.borrow_mut().keep(question, changes, Answer::TagCores(Rc::new(known)));
        }
        self.next_finding_ns.set(now_ns() + FINDING_PAUSE * (now_ns() - begun_ns));
    }

    async fn tag_cores(&self, measurement: &[u8], by_core: ByCore) -> EngineResult<TagCores> {
        let (mut known, pace) = (TagCores::default(), Pace::new());
        for (core, shards) in by_core {
            let request = CatalogRequest {
                shards,
                measurements: Some(vec![measurement.to_vec()]),
                time: TimeRange::ALL,
                series: None,
                what: CatalogKind::Series,
                limit: SERIES_MAX as u64 + 1,
                budget_bytes: FINDING_BYTES_MAX,
            };
            if let CatalogReply::Series(keys) = self.cores.catalog(core, request).await? {
                known.note(core, &keys, &pace).await;
                let_go(keys, &pace).await;
            }
        }
        Ok(known)
    }

    /// Routes the shards that overlap `time`. If this node may be missing writes, it prefers a less stale
    /// remote replica even for its own shards.
    fn shards(&self, place: &Place, time: TimeRange, owners: &Owners) -> Shards {
        let (data, this, lack) = (self.cores.view().current(), self.this(), self.own_lack());
        let is_better = |node| owners.is_worth_asking(node, Some(lack)) && self.peers.is_there(node);
        let mut shards = Shards::default();
        // The policy was dropped after the statement was checked, so there is nothing to read.
        let Some(policy) = data.retention_policy(&place.database, &place.retention_policy) else {
            return shards;
        };
        for group in policy.groups_in(time) {
            for info in &group.shards {
                let shard = ShardRef { shard: info.id, group: group.id };
                let others = || info.serving().filter(|node| *node != this);
                let is_here = info.serving().any(|node| node == this);
                match self.cores.core_of(info).filter(|_| is_here) {
                    Some(core) if lack == 0 || !others().any(is_better) => {
                        shards.here.entry(core).or_default().push(shard);
                    }
                    core => {
                        let (owners, own_lack) = (others().collect(), core.map(|_| lack));
                        shards.away.push(Away { shard, owners, own_lack, time: group.range() });
                    }
                }
            }
        }
        shards
    }

    fn own_lack(&self) -> u64 {
        self.cores.lag().lack_of(self.this())
    }

    /// Runs `read` against the best replicas. Falls back to the local replica if the remote ones turn out to
    /// be no better.
    async fn ask<T>(
        &self,
        place: &Place,
        time: TimeRange,
        ask: impl AsyncFn(Shards, &Owners) -> EngineResult<T>,
    ) -> EngineResult<T> {
        self.catch_up().await?;
        let owners = Owners::new(self.cores.lag());
        loop {
            let shards = self.shards(place, time, &owners);
            let is_own_short = !shards.here.is_empty() && self.own_lack() > 0;
            if is_own_short && self.expects_hints() {
                self.cores.runtime().sleep(LOOKS).await;
                continue;
            }
            let has_left_own = shards.away.iter().any(|away| away.own_lack.is_some());
            match ask(shards, &owners).await {
                Err(error @ (Error::Budget { .. } | Error::Limit { .. })) => return Err(error),
                Err(_) if has_left_own && owners.take_learnt() => {}
                answer => {
                    self.may_lack_rows.set(self.may_lack_rows() || is_own_short || owners.may_lack_rows());
                    return answer;
                }
            }
        }
    }

    /// Returns whether this node has just started and expects to receive its missed writes shortly.
    fn expects_hints(&self) -> bool {
        self.own_lack() == Lag::RETURNING
            && self.cores.runtime().monotonic_ns() < self.started_ns + HINTS_MAX.as_nanos() as u64
    }

    /// Waits until this node has applied the deletes that it missed, so that queries never return deleted
    /// rows. Returns `false` on timeout.
    async fn deletes_are_done(&self) -> bool {
        self.until(DELETES_MAX, || self.cores.view().current().missed_delete(self.this()).is_none()).await
    }

    /// Polls until `condition` is true. Returns `false` on timeout.
    async fn until(&self, time: Duration, is_so: impl Fn() -> bool) -> bool {
        let runtime = self.cores.runtime();
        let looking = async {
            while !is_so() {
                runtime.sleep(LOOKS).await;
            }
        };
        is_so() || runtime.timeout(time, looking).await.is_some()
    }

    /// Returns whether this node has recently polled the other nodes and has metadata at least as new as
    /// theirs.
    fn has_the_news(&self) -> bool {
        let lag = self.cores.lag();
        lag.valid_until_ns.is_none_or(|until_ns| {
            self.cores.runtime().monotonic_ns() < until_ns
                && self.cores.view().current().index >= lag.newest_index
        })
    }

    /// Waits for missed metadata changes and deletes.
    async fn catch_up(&self) -> EngineResult<()> {
        // A statement does not wait again once it is marked as possibly incomplete.
        let is_current = !self.may_lack_rows() && self.until(NEWS_MAX, || self.has_the_news()).await;
        if !is_current || self.cores.lag().is_cut_off {
            self.may_lack_rows.set(true);
        }
        let late = || {
            Error::Invalid(
                "this node is still applying deletes that it missed while it was down; retry later"
                    .to_owned(),
            )
        };
        self.deletes_are_done().await.then_some(()).ok_or_else(late)
    }

    /// Runs a schema query on the local cores. Returns one reply per core, or one merged reply if it is
    /// cacheable.
    async fn catalog_here(
        &self,
        mut by_core: ByCore,
        request: &CatalogRequest,
    ) -> EngineResult<Vec<CatalogReply>> {
        let shards = by_core.values().flatten().map(|shard| shard.shard);
        let question = Question::of(request, self.this(), shards);
        let changes = self.cores.schema_changes();
        if let Some(question) = &question
            && let Some(Answer::Catalog(reply)) = self.kept.borrow().get(question, changes)
        {
            return Ok(vec![reply.clone()]);
        }
        // Cost queries are not pruned, because they also count shards.
        if let Some([measurement]) = request.measurements.as_deref()
            && request.what != CatalogKind::Cost
        {
            self.leave_out(&mut by_core, measurement, request.series.as_ref());
        }
        // Only cost queries use the time range, because they count the blocks that overlap it.
        let time = if request.what == CatalogKind::Cost { request.time } else { TimeRange::ALL };
        let asked = by_core.into_iter().map(|(core, shards)| {
            let request = CatalogRequest { shards, time, ..request.clone() };
            self.cores.catalog(core, request)
        });
        let mut replies = Vec::new();
        for reply in together(asked.collect()).await {
            replies.push(reply?);
        }
        let Some(question) = question else { return Ok(replies) };
        let merged = merge_catalogs(replies, &Pace::new()).await;
        if let Some(reply) = &merged {
            self.kept.borrow_mut().keep(question, changes, Answer::Catalog(reply.clone()));
        }
        Ok(merged.into_iter().collect())
    }

    async fn catalog_everywhere(
        &self,
        shards: Shards,
        request: &CatalogRequest,
        owners: &Owners,
    ) -> EngineResult<Vec<CatalogReply>> {
        let away = self.peers.catalog(shards.away, request, &self.kept, &self.trust, owners);
        // The remote requests are sent before the local cores start.
        let (away, here) = zip(away, self.catalog_here(shards.here, request)).await;
        let mut replies = here?;
        replies.extend(away?);
        Ok(replies)
    }

    async fn scan_everywhere(
        &self,
        here: Vec<(usize, ScanRequest)>,
        away: Vec<Away>,
        request: &ScanRequest,
        owners: &Owners,
    ) -> EngineResult<Vec<ScanStream>> {
        let is_long = self.cores.runtime().is_long_query();
        let mut away = pin!(self.peers.scan(away, request, is_long, owners));
        // Polls once to send the remote requests before the local cores start.
        let early = poll_once(away.as_mut()).await;
        let mut streams = self.cores.scan(here, false).await?;
        streams.extend(match early {
            Some(away) => away?,
            None => away.await?,
        });
        Ok(streams)
    }
}

fn policy<'a>(data: &'a Arc<Data>, database: &str, name: &str) -> Result<&'a Arc<RetentionPolicyInfo>> {
    let Some(info) = data.database(database) else {
        return Err(QueryError::statement(format!("database not found: {database}")));
    };
    if name.is_empty() && info.default_retention_policy.is_empty() {
        return Err(QueryError::statement(format!("default retention policy not set for: {database}")));
    }
    info.retention_policy(name).ok_or_else(|| {
        let name = if name.is_empty() { &info.default_retention_policy } else { name };
        QueryError::statement(format!("retention policy not found: {name}"))
    })
}

impl DataSource for FanOut {
    type Stream = ScanStream;

    fn trust(&self) {
        self.trust.give();
    }

    async fn is_confirmed(&self) -> bool {
        self.trust.is_confirmed().await
    }

    fn place(&self, database: &str, retention_policy: &str) -> Result<Place> {
        let data = self.cores.view().current();
        let policy = policy(&data, database, retention_policy)?;
        Ok(Place { database: database.to_owned(), retention_policy: policy.name.clone() })
    }

    fn places(&self, database: &str) -> Result<Vec<Place>> {
        let data = self.cores.view().current();
        let Some(info) = data.database(database) else {
            return Err(QueryError::statement(format!("database not found: {database}")));
        };
        let place = |policy: &Arc<RetentionPolicyInfo>| Place {
            database: database.to_owned(),
            retention_policy: policy.name.clone(),
        };
        Ok(info.retention_policies.iter().map(place).collect())
    }

    fn group_ranges(&self, place: &Place, time: TimeRange) -> Vec<TimeRange> {
        let data = self.cores.view().current();
        let policy = data.retention_policy(&place.database, &place.retention_policy);
        let mut ranges: Vec<TimeRange> =
            policy.into_iter().flat_map(|policy| policy.groups_in(time)).map(|group| group.range()).collect();
        ranges.sort_unstable_by_key(|range| range.start);
        ranges
    }

    fn shard_count(&self, place: &Place, time: TimeRange) -> u64 {
        let Shards { here, away } = self.shards(place, time, &Owners::new(self.cores.lag()));
        here.values().map(|shards| shards.len() as u64).sum::<u64>() + away.len() as u64
    }

    async fn catalog(&self, place: &Place, request: &CatalogRequest) -> Result<Vec<CatalogReply>> {
        let ask = async |shards: Shards, owners: &Owners| match shards.away.is_empty() {
            true => self.catalog_here(shards.here, request).await,
            false => Box::pin(self.catalog_everywhere(shards, request, owners)).await,
        };
        Ok(self.ask(place, request.time, ask).await?)
    }

    async fn scan(&self, place: &Place, request: &ScanRequest) -> Result<Vec<ScanStream>> {
        let ask = async |Shards { mut here, away }, owners: &Owners| {
            self.leave_out(&mut here, &request.measurement, request.series.as_ref());
            let here =
                here.into_iter().map(|(core, shards)| (core, ScanRequest { shards, ..request.clone() }));
            let here = here.collect();
            match away.is_empty() {
                true => self.cores.scan(here, true).await,
                false => Box::pin(self.scan_everywhere(here, away, request, owners)).await,
            }
        };
        Ok(self.ask(place, request.time, ask).await?)
    }
}

impl ChunkStream for ScanStream {
    async fn next(&mut self) -> EngineResult<Option<ScanChunk>> {
        ScanStream::next(self).await
    }

    fn peak_bytes(&self) -> u64 {
        ScanStream::peak_bytes(self)
    }
}
