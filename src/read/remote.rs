//! Reads shards from other nodes.
//!
//! Each shard is read from one replica, chosen by [`ReplicaSelector`]. A node receives one request for all
//! shards assigned to it. If it does not respond, the next replicas are tried. The statement fails if a node
//! fails after returning rows, or if no replica of a shard responds, so a partial result is never presented
//! as complete.
//!
//! A replica that was down is tried last, and reports its own staleness if the coordinator is unaware of it.
//! If there is no better replica, it returns the data that it has and the statement carries a warning.
//!
//! A cached remote schema is usually still valid. A statement may use it optimistically
//! ([`SchemaAssumptions`]) while the validation runs concurrently with the scan.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use tidemark_engine::model::binary::{Malformed, bytes_of, whole};
use tidemark_engine::model::{NodeId, ShardRef, TimeRange};
use tidemark_engine::scan::request::{CatalogReply, CatalogRequest, ScanChunk, ScanRequest};
use tidemark_engine::task::join::together;
use tidemark_engine::{Error, Result};
use tidemark_influxql::display::rfc3339;
use tidemark_runtime::LocalFuture;

use super::messages::{CatalogAnswer, CatalogQuestion, Piece, ScanQuestion, WORKING_EVERY};
use super::replica_selection::{Away, Owners};
use super::schema_cache::{Answer, Kept, Question};
use crate::cluster::{Call, CallError, NodeState, Nodes, Pieces};
use crate::cores::{PulledScan, ScanStream};

/// A request fails if the node sends nothing, not even a keepalive, for this long.
const SILENCE_MAX: Duration = Duration::from_secs(5);

const _: () = assert!(SILENCE_MAX.as_nanos() > 2 * WORKING_EVERY.as_nanos());

/// A scan takes two rounds if the shards span several cores: one to learn the grouping, and one with a
/// request per core.
const ROUNDS_MAX: usize = 2;

/// The cached schemas that a statement assumes to be valid until the remote nodes confirm them.
#[derive(Default)]
pub struct Trust {
    is_given: Cell<bool>,
    /// The validations in flight. Each resolves to whether its assumption was correct.
    open: RefCell<Vec<LocalFuture<bool>>>,
}

impl Trust {
    pub fn give(&self) {
        self.is_given.set(true);
    }

    /// Waits for the validations and returns whether all succeeded. Disables further assumptions.
    pub async fn is_confirmed(&self) -> bool {
        self.is_given.set(false);
        let open = self.open.take();
        open.is_empty() || together(open).await.into_iter().all(|is_so| is_so)
    }

    /// Adds an assumption. Polls its validation once so that the request is sent immediately if possible.
    fn take(&self, mut is_so: LocalFuture<bool>) {
        let is_so = match is_so.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(is_so) => Box::pin(std::future::ready(is_so)),
            Poll::Pending => is_so,
        };
        self.open.borrow_mut().push(is_so);
    }
}

/// The reason that a remote request failed.
#[derive(Debug)]
pub enum Unanswered {
    /// The node gave no usable response. Another replica may succeed.
    Lost(String),
    /// The node is missing writes and has not caught up.
    Behind,
    /// The request would fail on any replica.
    Failed(Error),
}

impl From<CallError> for Unanswered {
    fn from(error: CallError) -> Self {
        Self::Lost(error.to_string())
    }
}

impl From<Malformed> for Unanswered {
    fn from(error: Malformed) -> Self {
        Self::Lost(format!("malformed response: {}", error.0))
    }
}

impl From<Error> for Unanswered {
    fn from(error: Error) -> Self {
        match error {
            Error::Budget { .. } | Error::Limit { .. } | Error::Invalid(_) => Self::Failed(error),
            _ => Self::Lost(error.to_string()),
        }
    }
}

/// A core's client for reading from other nodes. It has no peers until [`join`](Self::join) is called. Clones
/// are cheap.
#[derive(Clone, Default)]
pub struct Peers(Rc<OnceCell<Rc<dyn Nodes>>>);

impl Peers {
    pub fn join(&self, nodes: Rc<dyn Nodes>) {
        assert!(self.0.set(nodes).is_ok(), "BUG: the node joined the cluster twice");
    }

    /// Returns the other nodes, or `None` if this node has not joined a cluster.
    pub fn nodes(&self) -> Option<&Rc<dyn Nodes>> {
        self.0.get()
    }

    pub fn is_there(&self, node: NodeId) -> bool {
        self.state(node) != NodeState::Silent
    }

    fn state(&self, node: NodeId) -> NodeState {
        self.nodes().map_or(NodeState::Silent, |nodes| nodes.state(node))
    }

    async fn stream(&self, node: NodeId, call: Call, body: Vec<u8>) -> Result<Box<dyn Pieces>, CallError> {
        match self.nodes() {
            Some(nodes) => nodes.stream(node, call, body, SILENCE_MAX).await,
            None => Err(CallError::NotSent("this node has not joined a cluster".to_owned())),
        }
    }

    /// Scans remote shards. Returns one stream per remote core, after each has delivered its first chunks.
    pub async fn scan(
        &self,
        shards: Vec<Away>,
        request: &ScanRequest,
        is_long: bool,
        owners: &Owners,
    ) -> Result<Vec<ScanStream>> {
        let request = Rc::new(ScanRequest { shards: Vec::new(), ..request.clone() });
        let ask = |node, shards, lack_max| self.scan_of(node, shards, Rc::clone(&request), is_long, lack_max);
        Ok(self.ask_owners(shards, owners, ask).await?.into_iter().flatten().collect())
    }

    /// Runs a schema query on remote shards. Reuses a node's cached reply if its schema has not changed.
    pub async fn catalog(
        &self,
        shards: Vec<Away>,
        request: &CatalogRequest,
        kept: &Rc<RefCell<Kept>>,
        trust: &Trust,
        owners: &Owners,
    ) -> Result<Vec<CatalogReply>> {
        let ask = |node, shards, lack_max| self.catalog_of(node, shards, request, lack_max, kept, trust);
        Ok(self.ask_owners(shards, owners, ask).await?.into_iter().flatten().collect())
    }

    /// Sends a command to a node and waits for it to complete.
    pub async fn order(&self, node: NodeId, call: Call, body: Vec<u8>) -> Result<(), Unanswered> {
        let mut pieces = self.stream(node, call, body).await?;
        all_parts(&mut *pieces, 0).await.map(|_| ())
    }

    /// Sends a request to each selected node, failing over until every shard is covered. Returns one response
    /// per successful request.
    async fn ask_owners<T, F>(
        &self,
        mut shards: Vec<Away>,
        owners: &Owners,
        ask: impl Fn(NodeId, Vec<Away>, u64) -> F,
    ) -> Result<Vec<T>>
    where
        F: Future<Output = Result<T, Unanswered>>,
    {
        let mut answers = Vec::new();
        while !shards.is_empty() {
            let by_node = self.by_owner(std::mem::take(&mut shards), owners)?;
            let asked =
                by_node.iter().map(|(node, shards)| ask(*node, shards.clone(), owners.lack_of(*node)));
            for (answer, (node, asked)) in together(asked.collect()).await.into_iter().zip(by_node) {
                match answer {
                    Ok(answer) => {
                        owners.note_answer(node);
                        answers.push(answer);
                        continue;
                    }
                    Err(Unanswered::Failed(error)) => return Err(error),
                    Err(Unanswered::Behind) => owners.note_behind(node),
                    Err(Unanswered::Lost(reason)) => owners.note_lost(node, reason),
                }
                shards.extend(asked);
            }
        }
        Ok(answers)
    }

    fn by_owner(&self, shards: Vec<Away>, owners: &Owners) -> Result<BTreeMap<NodeId, Vec<Away>>> {
        let (mut by_node, mut without) = (BTreeMap::<_, Vec<_>>::new(), Vec::new());
        for shard in shards {
            match owners.choose(&shard, |node| self.state(node)) {
                Some(node) => by_node.entry(node).or_default().push(shard),
                None => without.push(shard),
            }
        }
        if without.is_empty() {
            return Ok(by_node);
        }
        Err(missing(span(&without), &format!("no replica is available ({})", owners.reasons(&without))))
    }

    async fn scan_of(
        &self,
        node: NodeId,
        shards: Vec<Away>,
        request: Rc<ScanRequest>,
        is_long: bool,
        lack_max: u64,
    ) -> Result<Vec<ScanStream>, Unanswered> {
        let time = span(&shards);
        let mut lists = vec![shards.iter().map(|away| away.shard).collect()];
        let mut streams = Vec::new();
        for _ in 0..ROUNDS_MAX {
            let asked = lists.drain(..).map(|shards| {
                let asked = ScanRequest { shards, ..(*request).clone() };
                let question = ScanQuestion { is_long, lack_max, request: asked };
                self.begin_scan(node, time, question, Rc::clone(&request))
            });
            for begun in together(asked.collect()).await {
                match begun? {
                    Begun::Scan(scan) => streams.push(ScanStream::pulled(Box::new(scan))),
                    Begun::Apart(more) => lists.extend(more),
                }
            }
            if lists.is_empty() {
                return Ok(streams);
            }
        }
        Err(Unanswered::Lost("shards kept moving between cores".to_owned()))
    }

    /// Starts a scan and waits for its first chunks. Failover is possible only until they arrive.
    async fn begin_scan(
        &self,
        node: NodeId,
        time: TimeRange,
        question: ScanQuestion,
        request: Rc<ScanRequest>,
    ) -> Result<Begun, Unanswered> {
        let pieces = self.stream(node, Call::Scan, bytes_of(&question)).await?;
        let mut scan = PeerScan {
            node,
            time,
            pieces,
            request,
            chunks: Vec::new().into_iter(),
            is_last: false,
            peak_bytes: 0,
        };
        Ok(match next_piece(&mut *scan.pieces).await? {
            Piece::Apart(lists) => Begun::Apart(lists),
            piece => {
                scan.take(piece)?;
                Begun::Scan(scan)
            }
        })
    }

    async fn catalog_of(
        &self,
        node: NodeId,
        shards: Vec<Away>,
        request: &CatalogRequest,
        lack_max: u64,
        kept: &Rc<RefCell<Kept>>,
        trust: &Trust,
    ) -> Result<Vec<CatalogReply>, Unanswered> {
        let shards: Vec<ShardRef> = shards.iter().map(|away| away.shard).collect();
        let question = Question::of_other(request, node, shards.iter().map(|shard| shard.shard));
        let last = question.as_ref().and_then(|question| kept.borrow().last(question));
        let (changes, known) = match last {
            Some((changes, Answer::Catalog(reply))) => (Some(changes), Some(reply)),
            _ => (None, None),
        };
        let request = CatalogRequest { shards, ..request.clone() };
        let asked = CatalogQuestion { known: changes, lack_max, request };
        let news = self.clone().catalog_news(node, asked, question, Rc::clone(kept));
        let Some(known) = known else {
            return news.await?.ok_or_else(|| Unanswered::Lost("unexpected response type".to_owned()));
        };
        if trust.is_given.get() {
            let taken = known.clone();
            trust.take(Box::pin(async move {
                news.await.is_ok_and(|news| news.is_none_or(|replies| replies == [taken]))
            }));
            return Ok(vec![known]);
        }
        Ok(news.await?.unwrap_or_else(|| vec![known]))
    }

    /// Fetches and caches a node's schema reply. Returns `None` if the cached reply is still valid.
    async fn catalog_news(
        self,
        node: NodeId,
        asked: CatalogQuestion,
        question: Option<Question>,
        kept: Rc<RefCell<Kept>>,
    ) -> Result<Option<Vec<CatalogReply>>, Unanswered> {
        let bytes_max = asked.request.budget_bytes;
        let mut pieces = self.stream(node, Call::Catalog, bytes_of(&asked)).await?;
        let answer: CatalogAnswer = whole(&all_parts(&mut *pieces, bytes_max).await?)?;
        if let (Some(question), Some([reply])) = (question, answer.replies.as_deref()) {
            kept.borrow_mut().keep(question, answer.changes, Answer::Catalog(reply.clone()));
        }
        Ok(answer.replies)
    }
}

/// Returns the time range that covers all `shards`.
fn span(shards: &[Away]) -> TimeRange {
    let start = shards.iter().map(|away| away.time.start).min().unwrap_or_default();
    TimeRange::new(start, shards.iter().map(|away| away.time.end).max().unwrap_or_default())
}

fn missing(time: TimeRange, reason: &str) -> Error {
    Error::Invalid(format!(
        "data from {} to {} cannot be read: {reason}",
        rfc3339(time.start),
        rfc3339(time.end)
    ))
}

async fn next_piece(pieces: &mut dyn Pieces) -> Result<Piece, Unanswered> {
    loop {
        let Some(bytes) = pieces.next().await? else {
            return Err(Unanswered::Lost("response ended prematurely".to_owned()));
        };
        match whole(&bytes)? {
            Piece::Working => {}
            Piece::Failed(error) => return Err(error.into()),
            Piece::Behind => return Err(Unanswered::Behind),
            piece => return Ok(piece),
        }
    }
}

async fn all_parts(pieces: &mut dyn Pieces, bytes_max: u64) -> Result<Vec<u8>, Unanswered> {
    let mut all = Vec::new();
    loop {
        let Piece::Part { mut bytes, is_last } = next_piece(pieces).await? else {
            return Err(Unanswered::Lost("unexpected response type".to_owned()));
        };
        let wanted = (all.len() + bytes.len()) as u64;
        if wanted > bytes_max {
            return Err(Unanswered::Failed(Error::Budget { wanted, max: bytes_max }));
        }
        match all.is_empty() {
            true => all = bytes,
            false => all.append(&mut bytes),
        }
        if is_last {
            return Ok(all);
        }
    }
}

enum Begun {
    Scan(PeerScan),
    /// The shards span several cores and must be requested in these groups.
    Apart(Vec<Vec<ShardRef>>),
}

/// A scan on a core of another node.
struct PeerScan {
    node: NodeId,
    time: TimeRange,
    pieces: Box<dyn Pieces>,
    /// The request with an empty shard list, used to validate the chunks.
    request: Rc<ScanRequest>,
    chunks: std::vec::IntoIter<ScanChunk>,
    is_last: bool,
    peak_bytes: u64,
}

impl PeerScan {
    fn take(&mut self, piece: Piece) -> Result<(), Unanswered> {
        match piece {
            Piece::Chunks { chunks, is_last, peak_bytes }
                if chunks.iter().all(|chunk| chunk.answers(&self.request)) =>
            {
                (self.chunks, self.is_last, self.peak_bytes) = (chunks.into_iter(), is_last, peak_bytes);
                Ok(())
            }
            _ => Err(Unanswered::Lost("response does not match the scan request".to_owned())),
        }
    }

    async fn next_chunk(&mut self) -> Result<Option<ScanChunk>> {
        loop {
            if let Some(chunk) = self.chunks.next() {
                return Ok(Some(chunk));
            }
            if self.is_last {
                return Ok(None);
            }
            let taken = match next_piece(&mut *self.pieces).await {
                Ok(piece) => self.take(piece),
                Err(error) => Err(error),
            };
            taken.map_err(|error| match error {
                Unanswered::Failed(error) => error,
                // Earlier chunks have already been consumed, so another replica cannot take over.
                Unanswered::Behind => {
                    missing(self.time, &format!("node {}: replica has not caught up", self.node))
                }
                Unanswered::Lost(reason) => missing(self.time, &format!("node {}: {reason}", self.node)),
            })?;
        }
    }
}

impl PulledScan for PeerScan {
    fn peak_bytes(&self) -> u64 {
        self.peak_bytes
    }

    fn next(&mut self) -> Pin<Box<dyn Future<Output = Result<Option<ScanChunk>>> + '_>> {
        Box::pin(self.next_chunk())
    }
}
