//! The data of all nodes, as queries see it.
//!
//! A place in time is a list of shards; each core that has some of them gets the request with its own shards in it. Those that do
//! not lie on this node are asked of [`peers`](super::peers), which deal them to their cores in the same way ([`served`]).
//! What exists is told of whole shards, as InfluxDB does, whatever part of their time is asked about. What the cores said
//! of a measurement is [`kept`](super::kept); those that have no series with the tags asked for are then left out. Only the
//! node itself knows at once of new series, so that it alone leaves out cores of its own.
//!
//! A node that was away asks others for its own shards, too, until it has caught up. One that may not know of all shards
//! and deletes there are answers with a warning.

mod served;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_lite::future::{poll_once, zip};
use hashbrown::HashMap;
use tidemark_engine::model::{NodeId, ShardId, TimeRange};
use tidemark_engine::pace::Pace;
use tidemark_engine::pace::sorted::let_go;
use tidemark_engine::scan::request::{
    CatalogKind, CatalogReply, CatalogRequest, ScanChunk, ScanRequest, ShardRef, TagFilter,
};
use tidemark_engine::together::together;
use tidemark_engine::{Error, Result as EngineResult};

use super::catalogs::merge_catalogs;
use super::kept::{Answer, Kept, Question, What};
use super::owners::{Away, Owners};
use super::peers::{Peers, Trust};
use super::tag_cores::{SERIES_MAX, TagCores};
use crate::cores::{Cores, Lag, ScanStream};
use crate::meta::{Data, RetentionPolicyInfo};
use crate::query::error::{QueryError, Result};
use crate::query::source::{ChunkStream, DataSource, Place};
use crate::runtime::Priority;

/// Memory that finding out where series are may take on a core.
const FINDING_BYTES_MAX: u64 = 4 << 20;

/// After finding out where series are, so many times as long there is no other: new series may make all of it void.
const FINDING_PAUSE: u64 = 20;

/// Whoever asks waits so long for deletes that this node has missed, and looks this often.
const DELETES_MAX: Duration = Duration::from_secs(4);
const LOOKS: Duration = Duration::from_millis(10);

/// And so long for a catalogue that others have, or for their word.
const NEWS_MAX: Duration = Duration::from_secs(1);

/// So long after its start a node rather waits for what was kept for it than answers without.
const HINTS_MAX: Duration = Duration::from_secs(2);

/// Shards of this node by the core that has them.
type ByCore = BTreeMap<usize, Vec<ShardRef>>;

/// Where the shards of a question are.
#[derive(Default)]
struct Shards {
    here: ByCore,
    away: Vec<Away>,
}

/// One per core; cheap to clone.
#[derive(Clone)]
pub struct FanOut {
    cores: Cores,
    peers: Peers,
    started_ns: u64,
    kept: Rc<RefCell<Kept>>,
    /// When it may be found out again where series are; `u64::MAX` meanwhile.
    next_finding_ns: Rc<Cell<u64>>,
    /// The cores of this node's shards, as of the catalogue with this index: other nodes name shards alone.
    placements: Rc<RefCell<(u64, Rc<HashMap<ShardId, usize>>)>>,
    /// Of the statement: a node was asked that has not caught up.
    may_lack_rows: Rc<Cell<bool>>,
    /// Of the statement, too.
    trust: Rc<Trust>,
}

impl FanOut {
    pub fn new(cores: Cores, peers: Peers) -> Self {
        let (kept, next_finding_ns, placements, may_lack_rows, trust) = Default::default();
        let started_ns = cores.runtime().monotonic_ns();
        Self { cores, peers, started_ns, kept, next_finding_ns, placements, may_lack_rows, trust }
    }

    /// The same data, asked for by a statement that has this way to the cores.
    pub fn through(&self, cores: Cores) -> Self {
        Self { cores, may_lack_rows: Rc::default(), trust: Rc::default(), ..self.clone() }
    }

    /// Whether the statement's answer came from nodes that may not have had everything yet.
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

    /// Leaves out cores that are known to have no series that fulfil the condition.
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

    /// Finds out which cores have which series, for questions to come.
    async fn find_out(self, question: Question, by_core: ByCore) {
        let now_ns = || self.cores.runtime().monotonic_ns();
        let (begun_ns, changes) = (now_ns(), self.cores.schema_changes());
        // What fails leaves all cores to be asked.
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

    /// The shards of a place that overlap a time range. A node that may lack rows leaves its own to others, if there are any who lack
    /// less.
    fn shards(&self, place: &Place, time: TimeRange, owners: &Owners) -> Shards {
        let (data, this, lack) = (self.cores.view().current(), self.this(), self.own_lack());
        let is_better = |node| owners.is_worth_asking(node, Some(lack)) && self.peers.is_there(node);
        let mut shards = Shards::default();
        // Gone since the statement was checked: there is nothing to read.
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

    /// Asks the best owners. What was left to others that turn out no better, this node does itself.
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

    /// Whether this node has only just started, and what it missed may be here in a moment.
    fn expects_hints(&self) -> bool {
        self.own_lack() == Lag::RETURNING
            && self.cores.runtime().monotonic_ns() < self.started_ns + HINTS_MAX.as_nanos() as u64
    }

    /// What was deleted while this node was away is shown to nobody. `false`: that takes too long.
    async fn deletes_are_done(&self) -> bool {
        self.until(DELETES_MAX, || self.cores.view().current().missed_delete(self.this()).is_none()).await
    }

    /// Whether it is so within this time.
    async fn until(&self, time: Duration, is_so: impl Fn() -> bool) -> bool {
        let runtime = self.cores.runtime();
        let looking = async {
            while !is_so() {
                runtime.sleep(LOOKS).await;
            }
        };
        is_so() || runtime.timeout(time, looking).await.is_some()
    }

    /// Whether this node has lately asked the others, and knows all shards that they did.
    fn has_the_news(&self) -> bool {
        let lag = self.cores.lag();
        lag.valid_until_ns.is_none_or(|until_ns| {
            self.cores.runtime().monotonic_ns() < until_ns
                && self.cores.view().current().index >= lag.newest_index
        })
    }

    /// Waits for what this node has missed of the catalogue.
    async fn catch_up(&self) -> EngineResult<()> {
        // A statement waits in vain only once.
        let is_current = !self.may_lack_rows() && self.until(NEWS_MAX, || self.has_the_news()).await;
        if !is_current || self.cores.lag().is_cut_off {
            self.may_lack_rows.set(true);
        }
        let late =
            || Error::Invalid("rows deleted while this node was away are still being removed".to_owned());
        self.deletes_are_done().await.then_some(()).ok_or_else(late)
    }

    /// One reply per core of this node; a single one where the answer is kept.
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
        // Costs tell how many shards there are, too.
        if let Some([measurement]) = request.measurements.as_deref()
            && request.what != CatalogKind::Cost
        {
            self.leave_out(&mut by_core, measurement, request.series.as_ref());
        }
        // Costs are of blocks, and those are chosen by time.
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
        // The questions are on their way before the own cores begin.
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
        // As above.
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
