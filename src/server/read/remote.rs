//! Reads shards from other nodes.
//!
//! Each shard is read from one replica, chosen by [`ReplicaSelector`]. A node receives one request for all
//! shards assigned to it. If it does not respond, the next replicas are tried. If a node fails after
//! returning rows, the statement [starts over](super::failover) or fails. It also fails if no replica of a
//! shard responds, so a partial result is never presented as complete.
//!
//! Each request carries the highest staleness that the coordinator accepts for each shard. A node that
//! exceeds a limit refuses the request and lists its stale shards. Only those move to other replicas. If
//! there is no better replica, the node is asked again with a higher limit. It then serves the data that it
//! has and reports the stale shards, and the statement carries a warning.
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

use tidemark_engine::data::binary::{Malformed, decode_exact, encode};
use tidemark_engine::data::{NodeId, ShardRef};
use tidemark_engine::scan::request::{ScanChunk, ScanRequest, SchemaQuery, SchemaQueryReply};
use tidemark_engine::task::join::join_all;
use tidemark_engine::{Error, Result};
use tidemark_influxql::display::rfc3339;
use tidemark_memory::{QueryAccount, Reservation};
use tidemark_model::TimeRange;
use tidemark_net::rpc::client::RESPONSE_WINDOW_BYTES;
use tidemark_runtime::LocalFuture;

use super::failover::FailedNodes;
use super::messages::{
    ESSENTIAL_BUDGET, KEEPALIVE_INTERVAL, ReadLimits, ReadMessage, RemoteScanRequest, RemoteSchemaRequest,
    RemoteSchemaResponse, ShardStaleness,
};
use super::replica_selection::{AssignedShard, RemoteShard, ReplicaSelector, covering_range};
use super::response_window::ResponseWindow;
use super::schema_cache::{CachedValue, SchemaCache, SchemaCacheKey};
use crate::cluster::error_text::without_name;
use crate::cluster::{NodeState, Nodes, ResponseStream, RpcError, RpcMethod};
use crate::cores::{OnDemandScan, ScanStream, batch_bytes};

/// A request fails if the node sends nothing, not even a keepalive, for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

const _: () = assert!(IDLE_TIMEOUT.as_nanos() > 2 * KEEPALIVE_INTERVAL.as_nanos());

/// A scan takes two round trips if the shards span several cores of the remote node. The first returns the
/// shards grouped by core, and the second sends one request per core.
const ROUNDS_MAX: usize = 2;

/// The cached schemas that a statement assumes to be valid until the remote nodes confirm them.
#[derive(Default)]
pub(crate) struct SchemaAssumptions {
    is_enabled: Cell<bool>,
    /// Stays set after the validation, because a lease needs none.
    may_use_leases: Cell<bool>,
    /// The validations in flight. Each resolves to whether its assumption was correct.
    pending: RefCell<Vec<LocalFuture<bool>>>,
}

impl SchemaAssumptions {
    pub(crate) fn enable(&self) {
        self.is_enabled.set(true);
        self.may_use_leases.set(true);
    }

    pub(super) fn may_use_leases(&self) -> bool {
        self.may_use_leases.get()
    }

    /// Waits for the validations and returns whether all succeeded. Disables further assumptions.
    pub(crate) async fn validate(&self) -> bool {
        self.is_enabled.set(false);
        let pending = self.pending.take();
        pending.is_empty() || join_all(pending).await.into_iter().all(|is_valid| is_valid)
    }

    /// Adds an assumption. Polls its validation once so that the request is sent immediately if possible.
    fn add(&self, mut validation: LocalFuture<bool>) {
        let validation = match validation.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(validation) => Box::pin(std::future::ready(validation)),
            Poll::Pending => validation,
        };
        self.pending.borrow_mut().push(validation);
    }
}

/// The reason that a remote request failed.
#[derive(Debug)]
pub(crate) enum RemoteError {
    /// The node gave no usable response. Another replica may succeed.
    Unavailable(String),
    /// The node refused a read because some of these shards are too stale.
    Stale(ShardStaleness),
    /// A pool or queue is full. Another replica or a later attempt may succeed.
    Overloaded(Error),
    /// The request would fail on any replica.
    Fatal(Error),
}

impl From<RpcError> for RemoteError {
    fn from(error: RpcError) -> Self {
        match error {
            RpcError::Busy => Self::Overloaded(Error::Full { what: "request pool".into() }),
            _ => Self::Unavailable(error.to_string()),
        }
    }
}

impl From<Malformed> for RemoteError {
    fn from(error: Malformed) -> Self {
        Self::Unavailable(format!("malformed response: {}", error.0))
    }
}

impl From<tidemark_memory::Error> for RemoteError {
    fn from(error: tidemark_memory::Error) -> Self {
        Error::from(error).into()
    }
}

impl From<Error> for RemoteError {
    fn from(error: Error) -> Self {
        match error {
            Error::Budget { .. } | Error::Limit { .. } | Error::Invalid(_) => Self::Fatal(error),
            Error::Full { .. } => Self::Overloaded(error),
            Error::Closed => Self::Unavailable("shutting down, or no longer an owner".to_owned()),
            _ => Self::Unavailable(error.to_string()),
        }
    }
}

/// The shards to read from other nodes.
#[derive(Default)]
pub(crate) struct RemoteShards {
    pub shards: Vec<RemoteShard>,
    /// See [`ReadLimits::meta_index`].
    pub meta_index: u64,
    /// See [`ReadLimits::steady`].
    pub steady: Vec<NodeId>,
}

/// A node's response, and the stale shards that it is based on.
pub(super) type Served<T> = Result<(T, ShardStaleness), RemoteError>;

/// A core's client for reading from other nodes. It has no peers until [`attach`](Self::attach) is called.
/// Clones are cheap.
#[derive(Clone, Default)]
pub(crate) struct Peers(Rc<OnceCell<Rc<dyn Nodes>>>);

impl Peers {
    pub(crate) fn attach(&self, nodes: Rc<dyn Nodes>) {
        assert!(self.0.set(nodes).is_ok(), "BUG: the node joined the cluster twice");
    }

    /// Returns the other nodes, or `None` if this node has not joined a cluster.
    pub(crate) fn nodes(&self) -> Option<&Rc<dyn Nodes>> {
        self.0.get()
    }

    pub(crate) fn is_reachable(&self, node: NodeId) -> bool {
        self.state(node) != NodeState::Unreachable
    }

    pub(crate) fn name(&self, node: NodeId) -> String {
        self.nodes().map_or_else(|| node.to_string(), |nodes| nodes.name(node))
    }

    fn state(&self, node: NodeId) -> NodeState {
        self.nodes().map_or(NodeState::Unreachable, |nodes| nodes.state(node))
    }

    pub(super) async fn stream(
        &self,
        node: NodeId,
        method: RpcMethod,
        body: Vec<u8>,
    ) -> Result<Box<dyn ResponseStream>, RpcError> {
        match self.nodes() {
            Some(nodes) => nodes.stream(node, method, body, IDLE_TIMEOUT).await,
            None => Err(RpcError::NotSent("this node has not joined a cluster".to_owned())),
        }
    }

    /// Scans remote shards. Returns one stream per remote core, after each has delivered its first chunks.
    /// Skips a node if `lacks_series` is true for it and its shards.
    pub(crate) async fn scan(
        &self,
        shards: RemoteShards,
        request: ScanRequest,
        account: &QueryAccount,
        is_long: bool,
        selector: &ReplicaSelector,
        lacks_series: impl Fn(NodeId, &[RemoteShard]) -> bool,
    ) -> Result<Vec<ScanStream>> {
        let failed_nodes = selector.avoided.clone();
        let scan = Rc::new(SharedScan {
            peers: self.clone(),
            request,
            account: account.clone(),
            is_long,
            failed_nodes,
        });
        let send = async |node, shards: Vec<_>, limits| match lacks_series(node, &shards) {
            true => Ok(Default::default()),
            false => self.scan_node(node, shards, &scan, limits).await,
        };
        Ok(self.send_with_failover(shards, selector, send).await?.into_iter().flatten().collect())
    }

    /// Runs a schema query on remote shards. Reuses a node's cached reply if its schema has not changed.
    /// Skips a node if `known_replies` has its replies.
    pub(crate) async fn query_schema(
        &self,
        shards: RemoteShards,
        request: &SchemaQuery,
        account: &QueryAccount,
        cache: &Rc<RefCell<SchemaCache>>,
        assumptions: &SchemaAssumptions,
        selector: &ReplicaSelector,
        known_replies: impl Fn(NodeId, &[RemoteShard]) -> Option<Vec<SchemaQueryReply>>,
    ) -> Result<Vec<SchemaQueryReply>> {
        let send = async |node, shards: Vec<_>, limits| match known_replies(node, &shards) {
            Some(replies) => Ok((replies, ShardStaleness::default())),
            None => self.query_node_schema(node, shards, request, account, limits, cache, assumptions).await,
        };
        Ok(self.send_with_failover(shards, selector, send).await?.into_iter().flatten().collect())
    }

    /// Sends a command to a node and waits for it to complete.
    pub(crate) async fn execute(
        &self,
        node: NodeId,
        method: RpcMethod,
        body: Vec<u8>,
    ) -> Result<(), RemoteError> {
        let mut stream = self.stream(node, method, body).await?;
        read_parts(&mut *stream, 0, Reservation::default()).await.map(|_| ())
    }

    /// Sends a request to each selected node, failing over until every shard is covered. `send` receives the
    /// node, its shards and their limits. Returns one response per successful request.
    pub(super) async fn send_with_failover<T>(
        &self,
        RemoteShards { mut shards, meta_index, mut steady }: RemoteShards,
        selector: &ReplicaSelector,
        send: impl AsyncFn(NodeId, Vec<RemoteShard>, ReadLimits) -> Served<T>,
    ) -> Result<Vec<T>> {
        let mut responses = Vec::new();
        while !shards.is_empty() {
            let by_node = self.assign_replicas(std::mem::take(&mut shards), selector)?;
            let requests = by_node.iter().map(|(node, assigned)| {
                let limits = assigned.iter().map(|shard| (shard.remote.shard.shard, shard.staleness_max));
                let limits =
                    ReadLimits { meta_index, staleness_max: limits.collect(), steady: steady.clone() };
                send(*node, assigned.iter().map(|shard| shard.remote.clone()).collect(), limits)
            });
            for (response, (node, node_shards)) in join_all(requests.collect()).await.into_iter().zip(by_node)
            {
                match response {
                    Ok((response, stale)) => {
                        selector.record_response(node, &node_shards, &stale);
                        responses.push(response);
                        continue;
                    }
                    Err(RemoteError::Overloaded(error)) => {
                        selector.has_met_overload.set(true);
                        selector.record_failure(node, error.to_string());
                    }
                    Err(RemoteError::Fatal(error)) => return Err(error),
                    Err(RemoteError::Stale(stale)) => selector.record_refusal(node, &node_shards, &stale),
                    Err(RemoteError::Unavailable(reason)) => {
                        // The next replica is not stale merely because it cannot reach this node either.
                        steady.retain(|other| *other != node || self.state(node) != NodeState::Unreachable);
                        selector.record_failure(node, reason);
                    }
                }
                shards.extend(node_shards.into_iter().map(|assigned| assigned.remote));
            }
        }
        Ok(responses)
    }

    fn assign_replicas(
        &self,
        shards: Vec<RemoteShard>,
        selector: &ReplicaSelector,
    ) -> Result<BTreeMap<NodeId, Vec<AssignedShard>>> {
        let (mut by_node, mut unassigned) = (BTreeMap::<_, Vec<_>>::new(), Vec::new());
        for shard in shards {
            match selector.choose(&shard, |node| self.state(node)) {
                Some((node, staleness_max)) => {
                    by_node.entry(node).or_default().push(AssignedShard { remote: shard, staleness_max })
                }
                None => unassigned.push(shard),
            }
        }
        if unassigned.is_empty() {
            return Ok(by_node);
        }
        let reasons = selector.failure_reasons(&unassigned, |node| self.name(node));
        Err(unavailable_error(
            covering_time_range(&unassigned),
            &format!("no replica is available ({reasons})"),
        ))
    }

    async fn scan_node(
        &self,
        node: NodeId,
        shards: Vec<RemoteShard>,
        scan: &Rc<SharedScan>,
        limits: ReadLimits,
    ) -> Served<Vec<ScanStream>> {
        let time = covering_time_range(&shards);
        let mut shard_lists = vec![shards.iter().map(|remote| remote.shard).collect()];
        let (mut streams, mut stale) = (Vec::new(), Vec::new());
        for _ in 0..ROUNDS_MAX {
            let requests = shard_lists.drain(..).map(|shards| {
                let core_request = ScanRequest { shards, ..scan.request.clone() };
                let rpc = RemoteScanRequest {
                    is_long: scan.is_long,
                    limits: limits.clone(),
                    request: core_request,
                };
                self.begin_scan(node, time, rpc, Rc::clone(scan))
            });
            for started in join_all(requests.collect()).await {
                let (started, stale_shards) = started?;
                stale.extend(stale_shards.iter());
                match started {
                    ScanStart::Scan(scan) => streams.push(ScanStream::on_demand(Box::new(scan))),
                    ScanStart::SplitByCore(lists_by_core) => shard_lists.extend(lists_by_core),
                }
            }
            if shard_lists.is_empty() {
                return Ok((streams, stale.into_iter().collect()));
            }
        }
        Err(RemoteError::Unavailable("shards kept moving between cores".to_owned()))
    }

    /// Starts a scan and waits for its first chunks. Until they arrive, only its shards need to fail over.
    async fn begin_scan(
        &self,
        node: NodeId,
        time: TimeRange,
        rpc: RemoteScanRequest,
        shared: Rc<SharedScan>,
    ) -> Served<ScanStart> {
        let stream = self.stream(node, RpcMethod::Scan, encode(&rpc)).await?;
        let mut scan = PeerScan {
            node,
            time,
            stream,
            chunks: Vec::new().into_iter(),
            charge: Reservation::new(&shared.account),
            window: ResponseWindow::new(&shared.account),
            shared,
            is_last: false,
            peak_bytes: 0,
        };
        let (message, stale) = match next_message(&mut *scan.stream).await? {
            ReadMessage::ServingStale(stale) => (next_message(&mut *scan.stream).await?, stale),
            message => (message, ShardStaleness::default()),
        };
        if let ReadMessage::SplitByCore(lists) = message {
            return Ok((ScanStart::SplitByCore(lists), stale));
        }
        scan.accept(message)?;
        Ok((ScanStart::Scan(scan), stale))
    }

    async fn query_node_schema(
        &self,
        node: NodeId,
        shards: Vec<RemoteShard>,
        request: &SchemaQuery,
        account: &QueryAccount,
        limits: ReadLimits,
        cache: &Rc<RefCell<SchemaCache>>,
        assumptions: &SchemaAssumptions,
    ) -> Served<Vec<SchemaQueryReply>> {
        let shards: Vec<ShardRef> = shards.iter().map(|remote| remote.shard).collect();
        let cache_key =
            SchemaCacheKey::for_remote_request(request, node, shards.iter().map(|shard| shard.shard));
        let cache_entry = cache_key.as_ref().and_then(|cache_key| cache.borrow().get_unchecked(cache_key));
        let (cached_version, cached) = match cache_entry {
            Some((cached_version, CachedValue::Reply(reply))) => (Some(cached_version), Some(reply)),
            _ => (None, None),
        };
        let budget_bytes = if account.is_essential() { ESSENTIAL_BUDGET } else { request.budget_bytes };
        let request = SchemaQuery { shards, budget_bytes, ..request.clone() };
        let rpc = RemoteSchemaRequest { cached_version, limits, request };
        let update = self.clone().fetch_schema_if_changed(
            node,
            rpc,
            Reservation::new(account),
            cache_key,
            Rc::clone(cache),
        );
        let Some(cached) = cached else {
            let (replies, stale) = update.await?;
            let unexpected = || RemoteError::Unavailable("unexpected response type".to_owned());
            return Ok((replies.ok_or_else(unexpected)?, stale));
        };
        if assumptions.is_enabled.get() {
            let assumed = cached.clone();
            // The statement records no warning here, so it also assumes that the replicas are current.
            assumptions.add(Box::pin(async move {
                update.await.is_ok_and(|(replies, stale)| {
                    stale.is_empty() && replies.is_none_or(|replies| replies == [assumed])
                })
            }));
            return Ok((vec![cached], ShardStaleness::default()));
        }
        let (replies, stale) = update.await?;
        Ok((replies.unwrap_or_else(|| vec![cached]), stale))
    }

    pub(super) async fn fetch_schema(
        &self,
        node: NodeId,
        rpc: &RemoteSchemaRequest,
        charge: Reservation<QueryAccount>,
    ) -> Result<RemoteSchemaResponse, RemoteError> {
        let mut stream = self.stream(node, RpcMethod::Schema, encode(rpc)).await?;
        Ok(decode_exact(&read_parts(&mut *stream, rpc.request.budget_bytes, charge).await?)?)
    }

    /// Fetches and caches a node's schema reply. Returns `None` if the cached reply is still valid.
    async fn fetch_schema_if_changed(
        self,
        node: NodeId,
        rpc: RemoteSchemaRequest,
        charge: Reservation<QueryAccount>,
        cache_key: Option<SchemaCacheKey>,
        cache: Rc<RefCell<SchemaCache>>,
    ) -> Served<Option<Vec<SchemaQueryReply>>> {
        let response = self.fetch_schema(node, &rpc, charge).await?;
        if let (Some(cache_key), Some([reply])) = (cache_key, response.replies.as_deref()) {
            cache.borrow_mut().insert(cache_key, response.schema_version, CachedValue::Reply(reply.clone()));
        }
        Ok((response.replies, response.stale))
    }
}

/// Returns the time range that covers all `shards`.
fn covering_time_range(shards: &[RemoteShard]) -> TimeRange {
    covering_range(shards.iter().map(|remote| remote.time)).unwrap_or(TimeRange::ALL)
}

pub(super) fn unavailable_error(time: TimeRange, reason: &str) -> Error {
    Error::Invalid(format!(
        "data from {} to {} cannot be read: {reason}",
        rfc3339(time.start),
        rfc3339(time.end)
    ))
}

pub(super) async fn next_message(stream: &mut dyn ResponseStream) -> Result<ReadMessage, RemoteError> {
    loop {
        let Some(bytes) = stream.next().await? else {
            return Err(RemoteError::Unavailable("response ended prematurely".to_owned()));
        };
        match decode_exact(&bytes)? {
            ReadMessage::Keepalive => {}
            ReadMessage::Failed(error) => return Err(error.into()),
            ReadMessage::TooStale(stale) => return Err(RemoteError::Stale(stale)),
            message => return Ok(message),
        }
    }
}

/// Reads a response that is split into `Part` messages and concatenates them. Fails if it exceeds
/// `bytes_max`.
async fn read_parts(
    stream: &mut dyn ResponseStream,
    bytes_max: u64,
    mut charge: Reservation<QueryAccount>,
) -> Result<Vec<u8>, RemoteError> {
    let (mut body, mut window) = (Vec::new(), ResponseWindow::new(charge.account()));
    loop {
        let ReadMessage::Part { mut bytes, is_last } = next_message(stream).await? else {
            return Err(RemoteError::Unavailable("unexpected response type".to_owned()));
        };
        let requested = (body.len() + bytes.len()) as u64;
        if requested > bytes_max {
            return Err(RemoteError::Fatal(Error::Budget { requested, max: bytes_max }));
        }
        // Decoding copies the bytes.
        charge.cover(2 * requested)?;
        match body.is_empty() {
            true => body = bytes,
            false => body.append(&mut bytes),
        }
        if is_last {
            return Ok(body);
        }
        window.update(stream);
    }
}

enum ScanStart {
    Scan(PeerScan),
    /// The shards span several cores and must be requested in these groups.
    SplitByCore(Vec<Vec<ShardRef>>),
}

/// What the streams of one scan have in common.
struct SharedScan {
    peers: Peers,
    /// The request with an empty shard list.
    request: ScanRequest,
    account: QueryAccount,
    is_long: bool,
    failed_nodes: FailedNodes,
}

/// A scan on a core of another node.
struct PeerScan {
    node: NodeId,
    /// The time range of the scanned shards, for error messages.
    time: TimeRange,
    stream: Box<dyn ResponseStream>,
    shared: Rc<SharedScan>,
    chunks: std::vec::IntoIter<ScanChunk>,
    /// Covers the chunks, and the messages that the node may send ahead.
    charge: Reservation<QueryAccount>,
    window: ResponseWindow,
    /// Whether the node has sent its last message.
    is_last: bool,
    /// The scan's highest memory use on the remote node.
    peak_bytes: u64,
}

impl PeerScan {
    fn accept(&mut self, message: ReadMessage) -> Result<(), RemoteError> {
        match message {
            ReadMessage::Chunks { chunks, is_last, peak_bytes }
                if chunks.iter().all(|chunk| chunk.matches_request(&self.shared.request)) =>
            {
                let ahead = if is_last { 0 } else { u64::from(RESPONSE_WINDOW_BYTES) };
                let bytes = batch_bytes(chunks.len(), chunks.iter().map(ScanChunk::bytes).sum());
                self.charge.cover(self.charge.chunk_share(bytes + ahead))?;
                match is_last {
                    true => self.window = ResponseWindow::new(&self.shared.account),
                    false => self.window.update(&mut *self.stream),
                }
                (self.chunks, self.is_last, self.peak_bytes) = (chunks.into_iter(), is_last, peak_bytes);
                Ok(())
            }
            _ => Err(RemoteError::Unavailable("response does not match the scan request".to_owned())),
        }
    }

    async fn next_chunk(&mut self) -> Result<Option<ScanChunk>> {
        loop {
            if let Some(mut chunk) = self.chunks.next() {
                while chunk.has_room()
                    && self.chunks.as_slice().first().is_some_and(|next| chunk.try_append(next))
                {
                    self.chunks.next();
                }
                return Ok(Some(chunk));
            }
            if self.is_last {
                return Ok(None);
            }
            let accepted = next_message(&mut *self.stream).await.and_then(|message| self.accept(message));
            let reason = match accepted {
                Ok(()) => continue,
                Err(RemoteError::Fatal(error) | RemoteError::Overloaded(error)) => return Err(error),
                Err(RemoteError::Stale(_)) => "replica has not caught up".to_owned(),
                Err(RemoteError::Unavailable(reason)) => reason,
            };
            self.shared.failed_nodes.insert(self.node);
            let node = self.shared.peers.name(self.node);
            let reason = without_name(&node, &reason);
            return Err(unavailable_error(self.time, &format!("node {node}: {reason}")));
        }
    }
}

impl OnDemandScan for PeerScan {
    fn peak_bytes(&self) -> u64 {
        self.peak_bytes
    }

    fn next(&mut self) -> Pin<Box<dyn Future<Output = Result<Option<ScanChunk>>> + '_>> {
        Box::pin(self.next_chunk())
    }
}

#[cfg(test)]
mod tests {
    use tidemark_query::error::QueryError;

    use super::*;

    #[test]
    fn any_full_pool_or_queue_of_a_node_is_overload() {
        let check = |error: RemoteError| match error {
            RemoteError::Overloaded(error) => assert_eq!(QueryError::from(error), QueryError::Overloaded),
            other => panic!("{other:?}"),
        };
        check(Error::QUERY_POOL_FULL.into());
        check(Error::Full { what: "core mailbox".into() }.into());
        check(RpcError::Busy.into());
    }
}
