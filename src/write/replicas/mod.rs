//! Replicates batches to all owners of their shards, and decides when to acknowledge the client.
//!
//! 1. In a single-node cluster, batches go directly to the local cores.
//! 2. Rows with conflicting field types are dropped ([`types`](super::field_types)), and retries that cannot
//!    succeed are rejected ([`retry_filter`]).
//! 3. The batches get a version and are tracked as in flight to each owner (`cores/in_flight.rs`).
//! 4. Each owner is sent its batches from a separate task, so that a slow owner does not delay the others.
//! 5. The client gets its response when every batch meets the consistency level, or as soon as one cannot.
//!    The tasks keep running.
//! 6. If an owner does not accept a batch, its task stores a hint. Regardless of the client's response,
//!    owners that accepted a batch keep it, and the others receive it later.
//!
//! A request that is too large for an owner is [split](crate::cluster::replication::split). A row that can never fit
//! counts as a failure at every consistency level, because its hint does not guarantee that the owner will
//! accept it.
//!
//! Joining and leaving owners receive every write but do not count toward the consistency level. A batch
//! whose shard was dropped is not acknowledged, because this node's metadata may have been stale and the
//! client may be writing to a recreated database.

mod acks;
mod registrars;
mod retry_filter;

use std::cell::{OnceCell, RefCell};
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tidemark_engine::index::fields::{FieldDefinition, FieldTypes};
use tidemark_engine::model::{NodeId, ShardGroupId, ShardRef};
use tidemark_engine::store::{ShardWrite, WriteOutcome};
use tidemark_engine::wal::Entry;
use tidemark_meta::{Data, MetaError};
use tidemark_net::pool::Pool;
use tidemark_runtime::{Priority, Runtime};

use super::{Backend, Consistency, LocalCores, Routed, WriteError, field_types};
use crate::cluster::handoff::gaps::Gap;
use crate::cluster::handoff::{Hints, PROCESSOR};
use crate::cluster::replication::remote_write::{Taken, put_batch, taken_from_call};
use crate::cluster::replication::split::{Part, Response, send_in_parts};
use crate::cluster::{Call, NodeState, Nodes};
use crate::cores::{Cores, CounterValues, GapClocks, TaggedStats, UnderWay};
use acks::Round;
use registrars::Registrars;
use retry_filter::Repeats;

/// Limit on the bytes in flight to one node, the same as between two cores. Further writes become hints
/// immediately.
const NODE_BYTES_MAX: u64 = 32 << 20;

/// A node that is unreachable for this long gets no shards in new shard groups. This is longer than a restart
/// takes.
const SILENCE_MAX: Duration = Duration::from_secs(30);

/// How long to wait for the local metadata to catch up with an owner's.
const CATALOGUE_WAIT_MAX: Duration = Duration::from_secs(1);
const CATALOGUE_LOOKS: Duration = Duration::from_millis(5);

/// At [`Consistency::Any`], a hint is stored once an owner exceeds both this delay and `HINT_DELAY_FACTOR`
/// times its usual response time.
const PATIENCE_MIN: Duration = Duration::from_millis(50);
const PATIENCE_REPLIES: u64 = 8;

/// At [`Consistency::Reachable`], the delay before a hint is stored for an owner that is not already slow.
const REACHED_MAX: Duration = Duration::from_millis(500);

/// The local node's role in a replicated write.
pub trait Local: Backend + Clone + 'static {
    /// Returns the tracker of writes that are being replicated.
    fn under_way(&self) -> &UnderWay;

    /// Returns this core's field type cache, or `None` during startup and shutdown.
    fn field_types(&self) -> Option<Rc<RefCell<FieldTypes>>>;

    /// Creates a shard group. It avoids the `unreachable` nodes if enough others are available.
    async fn make_group(
        &self,
        database: &str,
        policy: &str,
        timestamp: i64,
        silent: Vec<NodeId>,
    ) -> Result<(), MetaError>;

    /// Moves a shard group's field type authority to a node that is not in `unreachable`.
    async fn move_registrar(&self, group: ShardGroupId, silent: Vec<NodeId>) -> Result<(), MetaError>;

    /// Registers fields on this node, as the shard group's type authority.
    async fn register_fields(
        &self,
        nodes: &dyn Nodes,
        group: ShardGroupId,
        asked: Vec<FieldDefinition>,
    ) -> Result<Vec<FieldDefinition>, String>;
}

/// One core's write coordinator. Cheap to clone. Acts as a single-node cluster until [`join`](Self::join).
#[derive(Clone)]
pub struct Replicas<L> {
    local: L,
    others: Rc<OnceCell<Others>>,
    repeats: Rc<Repeats>,
}

/// The state needed to write to other nodes.
pub struct Others {
    pub nodes: Rc<dyn Nodes>,
    pub hints: Rc<dyn Hints>,
    pub runtime: Runtime,
    /// How long to wait for owners.
    pub write_timeout: Duration,
    /// The bytes in flight to each node.
    pub waiting: RefCell<BTreeMap<NodeId, Pool>>,
}

impl Others {
    fn waiting_for(&self, node: NodeId) -> Pool {
        self.waiting.borrow_mut().entry(node).or_insert_with(|| Pool::new(NODE_BYTES_MAX)).clone()
    }
}

impl Replicas<LocalCores> {
    /// Creates a coordinator that writes only locally until [`join`](Self::join).
    pub fn new(cores: Cores, slices: u32) -> Self {
        Self::alone(LocalCores::new(cores, slices))
    }
}

impl<L: Local> Replicas<L> {
    pub fn alone(local: L) -> Self {
        Self { local, others: Rc::default(), repeats: Rc::default() }
    }

    /// Enables replication to other nodes. Panics if called twice.
    pub fn join(&self, others: Others) {
        assert!(self.others.set(others).is_ok(), "BUG: the node joined the cluster twice");
    }

    /// Returns the nodes that have been unreachable long enough to be excluded from new shard groups.
    pub fn silent(&self) -> Vec<NodeId> {
        self.others.get().map_or_else(Vec::new, |others| self.silent_for(others, SILENCE_MAX))
    }

    fn silent_for(&self, others: &Others, time: Duration) -> Vec<NodeId> {
        self.others_that(others, |node| others.nodes.silence(node) >= time)
    }

    fn others_that(&self, others: &Others, are_so: impl Fn(NodeId) -> bool) -> Vec<NodeId> {
        let data = self.local.catalogue();
        let nodes = data.nodes.iter().map(|node| node.id).filter(|node| *node != others.nodes.this());
        nodes.filter(|node| are_so(*node)).collect()
    }

    /// Returns the oldest HLC timestamp among the hints for each node, or `None` if that is not known yet.
    pub fn hinted(&self) -> Option<Vec<(NodeId, u64)>> {
        self.others.get()?.hints.oldest()
    }

    /// Returns the writes that nodes are missing and that no longer have hints.
    pub fn gaps(&self) -> GapClocks {
        self.others.get().map_or_else(GapClocks::default, |others| others.hints.gaps())
    }

    /// Stores encoded batches as hints for all other owners of their shards.
    pub async fn keep_for_others(
        &self,
        writes: &[(ShardRef, Vec<u8>)],
    ) -> Result<(), tidemark_engine::Error> {
        let Some(others) = self.others.get() else { return Ok(()) };
        let data = self.local.catalogue();
        let mut by_node: BTreeMap<NodeId, Vec<Entry<'_>>> = BTreeMap::new();
        for (ShardRef { shard, group }, batch) in writes {
            let owners = data.live_group(*group).and_then(|group| group.shard(*shard));
            let owners = owners.into_iter().flat_map(|shard| &shard.owners);
            for owner in owners.filter(|owner| owner.node != others.nodes.this()) {
                let entry = Entry::Write { shard: *shard, group: *group, batch };
                by_node.entry(owner.node).or_default().push(entry);
            }
        }
        for (node, entries) in by_node {
            others.hints.keep(node, &entries).await?;
        }
        Ok(())
    }

    /// Returns the hinted handoff statistics.
    pub fn statistics(&self) -> Vec<TaggedStats> {
        self.others.get().map_or_else(Vec::new, |others| others.hints.statistics())
    }

    /// Adds the hinted handoff statistics to the core's counters.
    pub fn count(&self, counters: &mut CounterValues) {
        for statistic in self.statistics().into_iter().filter(|statistic| statistic.name == PROCESSOR) {
            for (name, value) in statistic.values {
                match name {
                    "writeShardReq" => counters.hints_kept += value,
                    "writeNodeReqPoints" => counters.hint_points_sent += value,
                    "writeDropped" => counters.hints_dropped += value,
                    "queueBytes" => counters.hint_bytes_now += value,
                    _ => {}
                }
            }
        }
    }

    async fn replicate(
        &self,
        others: &Others,
        batches: Vec<Routed>,
        consistency: Consistency,
    ) -> Vec<Result<WriteOutcome, WriteError>> {
        let Some(types) = self.local.field_types() else {
            return batches.iter().map(|_| Err(tidemark_engine::Error::Closed.into())).collect();
        };
        let mut results = Vec::with_capacity(batches.len());
        let (mut sent, mut positions) = (Vec::new(), Vec::new());
        let end_ns = others.runtime.monotonic_ns() + others.write_timeout.as_nanos() as u64;
        let registrars = Registrars { replicas: self, others, end_ns };
        for (at, mut routed) in batches.into_iter().enumerate() {
            let checked = field_types::check(&mut routed, &types, &registrars).await;
            let checked = checked.and_then(|outcome| {
                self.repeats.check(&mut routed, consistency, &*others.nodes).map(|()| outcome)
            });
            if checked.is_ok() && routed.write.batch.row_count() > 0 {
                sent.push(routed);
                positions.push(at);
            }
            results.push(checked);
        }
        let _ = others.runtime.timeout(others.write_timeout, others.hints.room()).await;
        let (version, catalogue) = (self.local.version(), self.local.catalogue());
        let mut all_exist = true;
        for routed in &mut sent {
            // The shards may have changed owners while the body was arriving.
            all_exist &= routed.follow(&catalogue);
            routed.write.batch.set_version(version);
        }
        let round = Rc::new(Round::new(sent, consistency));
        for (node, batches) in round.by_node() {
            let (replicas, round) = (self.clone(), Rc::clone(&round));
            let on_its_way = self.local.under_way().begin(node, version);
            others.runtime.spawn(Priority::Ingest, async move {
                if let Some(others) = replicas.others.get() {
                    replicas.deliver(others, &round, node, batches).await;
                }
                drop(on_its_way);
            });
        }
        let decided = round.changed.until(|| round.is_decided());
        let _ = others.runtime.timeout(others.write_timeout, decided).await;
        let newest = self.local.catalogue();
        if !all_exist || newest.index != catalogue.index {
            round.follow(&newest);
        }
        for (at, error) in positions.into_iter().zip(round.errors()) {
            if let Some(error) = error {
                results[at] = Err(error);
            }
        }
        results
    }

    /// Delivers batches to one owner, and stores hints for those that it does not accept.
    async fn deliver(&self, others: &Others, round: &Round, node: NodeId, batches: Vec<usize>) {
        let is_local = node == others.nodes.this();
        let refused = match is_local {
            true => self.store(round, node, &batches).await,
            false => self.ask(others, round, node, &batches).await,
        };
        // If the only owner definitely rejects a batch, the client gets the error and no replica needs a
        // hint.
        let is_kept = |at: usize, error: &WriteError| {
            round.batches[at].shard().owners.len() > 1
                || !(is_local || matches!(error, WriteError::TooLarge(_)))
        };
        let kept: Vec<usize> =
            refused.iter().filter(|(at, error)| is_kept(*at, error)).map(|(at, _)| *at).collect();
        let (undecided, failed): (Vec<_>, Vec<_>) = refused.into_iter().partition(|(_, error)| {
            round.consistency.counts_hints() && !matches!(error, WriteError::TooLarge(_))
        });
        failed.into_iter().for_each(|(at, error)| round.refused(at, node, error));
        let hinted = keep(others, round, node, &kept).await;
        for (at, error) in undecided {
            match hinted.is_ok() && kept.contains(&at) {
                true => round.taken(at, node),
                false => round.refused(at, node, error),
            }
        }
        if hinted.is_err() {
            let gaps =
                kept.iter().map(|at| &round.batches[*at]).filter(|routed| routed.shard().owners.len() > 1);
            let gaps = gaps.map(|Routed { write: ShardWrite { shard, group, batch }, .. }| Gap {
                shard: *shard,
                group: *group,
                since: batch.version().0,
                until: batch.version().0,
            });
            others.hints.note_unkept(node, gaps.collect()).await;
        }
    }

    /// Sends batches to another node and returns those that it rejected. If the node reports an ownership
    /// change, waits for the newer metadata and retries once.
    async fn ask(
        &self,
        others: &Others,
        round: &Round,
        node: NodeId,
        batches: &[usize],
    ) -> Vec<(usize, WriteError)> {
        let asked = batches.iter().map(|at| (*at, round.batches[*at].shard().epoch)).collect();
        let mut refused = ask(others, round, node, asked).await;
        let Some(newest) = refused.iter().filter_map(|(_, refusal)| refusal.moved()).max() else {
            return refused.into_iter().map(|(at, refusal)| (at, refusal.into())).collect();
        };
        let runtime = &others.runtime;
        let end_ns = runtime.monotonic_ns() + CATALOGUE_WAIT_MAX.as_nanos() as u64;
        while self.local.catalogue().index < newest && runtime.monotonic_ns() < end_ns {
            runtime.sleep(CATALOGUE_LOOKS).await;
        }
        let data = self.local.catalogue();
        let epoch = |at: usize| {
            let ShardWrite { shard, group, .. } = &round.batches[at].write;
            let shard = data.live_group(*group)?.shard(*shard)?;
            shard.is_on(node).then_some(shard.epoch)
        };
        let again: Vec<(usize, u64)> = refused
            .extract_if(.., |(at, refusal)| refusal.moved().is_some() && epoch(*at).is_some())
            .filter_map(|(at, _)| Some((at, epoch(at)?)))
            .collect();
        if !again.is_empty() {
            refused.extend(ask(others, round, node, again).await);
        }
        refused.into_iter().map(|(at, refusal)| (at, refusal.into())).collect()
    }

    /// Writes batches to the local cores and returns those that were rejected.
    async fn store(&self, round: &Round, node: NodeId, batches: &[usize]) -> Vec<(usize, WriteError)> {
        let write = async |parts: &[Part<'_>]| {
            let own =
                parts.iter().map(|(at, part)| round.batches[batches[*at]].with_batch(part.as_ref().clone()));
            Ok::<_, Infallible>(self.local.write(own.collect(), Consistency::One).await)
        };
        let Ok(results) =
            send_in_parts(batches.iter().map(|at| &round.batches[*at].write.batch), write).await;
        let mut refused = Vec::new();
        for (at, written) in batches.iter().zip(results) {
            match written {
                Ok(_) => round.taken(*at, node),
                Err(error) => refused.push((*at, error)),
            }
        }
        refused
    }
}

impl Response for Result<WriteOutcome, WriteError> {
    fn is_stored(&self) -> bool {
        self.is_ok()
    }

    fn is_too_large(&self) -> bool {
        matches!(self, Err(WriteError::TooLarge(_)))
    }
}

/// The reason that another node rejected a batch.
enum Refusal {
    /// The shard's owners changed at this metadata index.
    Moved(u64),
    /// A single row exceeds one of the node's memory pools.
    TooLarge(String),
    Other(String),
}

impl Refusal {
    fn moved(&self) -> Option<u64> {
        match self {
            Self::Moved(epoch) => Some(*epoch),
            Self::TooLarge(_) | Self::Other(_) => None,
        }
    }
}

impl From<Refusal> for WriteError {
    fn from(refusal: Refusal) -> Self {
        match refusal {
            Refusal::Moved(_) => Self::Unreached("the shard is moving to another node".to_owned()),
            Refusal::TooLarge(reason) => Self::TooLarge(reason),
            Refusal::Other(reason) => Self::Unreached(reason),
        }
    }
}

/// Sends batches to another node, each with its shard's epoch, and returns those that it rejected.
async fn ask(
    others: &Others,
    round: &Round,
    node: NodeId,
    asked: Vec<(usize, u64)>,
) -> Vec<(usize, Refusal)> {
    let batches: Vec<usize> = asked.iter().map(|(at, _)| *at).collect();
    let all = |reason: String| -> Vec<(usize, Refusal)> {
        batches.iter().map(|at| (*at, Refusal::Other(reason.clone()))).collect()
    };
    let state = others.nodes.state(node);
    if state == NodeState::Silent {
        return all(format!("node {node} is unreachable"));
    }
    let bytes: usize = batches.iter().map(|at| round.batches[*at].bytes()).sum();
    // Cap the reservation, so that a write larger than the limit can still be sent alone.
    let Ok(_waiting) = others.waiting_for(node).try_reserve(NODE_BYTES_MAX.min(bytes as u64)) else {
        return all(format!("too many writes are in flight to node {node}"));
    };
    let mut call = pin!(send(others, round, node, &asked));
    let mut answer = match (round.consistency, state) {
        (Consistency::Any, NodeState::Up { reply_ns }) => {
            let usual = Duration::from_nanos(reply_ns.saturating_mul(PATIENCE_REPLIES));
            others.runtime.timeout(PATIENCE_MIN.max(usual), &mut call).await
        }
        (Consistency::Reachable, NodeState::Up { .. }) => {
            others.runtime.timeout(REACHED_MAX, &mut call).await
        }
        (Consistency::Any | Consistency::Reachable, _) => {
            others.runtime.timeout(PATIENCE_MIN, &mut call).await
        }
        _ => Some((&mut call).await),
    };
    if answer.is_none() {
        let is_kept = keep(others, round, node, &batches).await.is_ok();
        if is_kept {
            batches.iter().for_each(|at| round.taken(*at, node));
        }
        let late = call.await;
        if is_kept {
            // The hint guarantees delivery, whatever the response was.
            return Vec::new();
        }
        answer = Some(late);
    }
    let taken = match answer {
        Some(Ok(taken)) => taken,
        Some(Err(reason)) => return all(reason),
        None => Vec::new(),
    };
    let mut refused = Vec::new();
    for (at, taken) in batches.iter().copied().zip(taken) {
        match taken {
            Taken::Stored => round.taken(at, node),
            Taken::Gone => round.dropped(at),
            Taken::Moved(epoch) => refused.push((at, Refusal::Moved(epoch))),
            Taken::Refused(reason) => refused.push((at, Refusal::Other(reason))),
            Taken::TooLarge(reason) => {
                refused
                    .push((at, Refusal::TooLarge(format!("a point is too large for node {node}: {reason}"))));
            }
        }
    }
    refused
}

/// Sends another node batches with the epochs of their shards, in parts if necessary. No part is sent after
/// the write timeout.
async fn send(
    others: &Others,
    round: &Round,
    node: NodeId,
    asked: &[(usize, u64)],
) -> Result<Vec<Taken>, String> {
    let end_ns = others.runtime.monotonic_ns() + others.write_timeout.as_nanos() as u64;
    let call = async |parts: &[Part<'_>]| {
        if others.runtime.monotonic_ns() > end_ns {
            return Err(format!("node {node} did not store all parts of a large write in time"));
        }
        let mut body = Vec::with_capacity(parts.iter().map(|(_, part)| part.as_bytes().len() + 32).sum());
        for (position, part) in parts {
            let (at, epoch) = asked[*position];
            let ShardWrite { shard, group, .. } = &round.batches[at].write;
            put_batch(&mut body, *shard, *group, epoch, part.as_bytes());
        }
        taken_from_call(others.nodes.call(node, Call::Write, body, others.write_timeout).await, parts.len())
    };
    send_in_parts(asked.iter().map(|(at, _)| &round.batches[*at].write.batch), call).await
}

/// Stores batches as hints for a node. They are durable on success.
async fn keep(
    others: &Others,
    round: &Round,
    node: NodeId,
    batches: &[usize],
) -> Result<(), tidemark_engine::Error> {
    if batches.is_empty() {
        return Ok(());
    }
    let entry = |at: &usize| {
        let ShardWrite { shard, group, batch } = &round.batches[*at].write;
        Entry::Write { shard: *shard, group: *group, batch: batch.as_bytes() }
    };
    let entries: Vec<_> = batches.iter().map(entry).collect();
    others.hints.keep(node, &entries).await
}

impl<L: Local> Backend for Replicas<L> {
    fn catalogue(&self) -> Arc<Data> {
        self.local.catalogue()
    }

    async fn create_shard_group(
        &self,
        database: &str,
        policy: &str,
        timestamp: i64,
    ) -> Result<(), MetaError> {
        self.local.make_group(database, policy, timestamp, self.silent()).await
    }

    fn version(&self) -> (u64, u64) {
        self.local.version()
    }

    async fn write(
        &self,
        batches: Vec<Routed>,
        consistency: Consistency,
    ) -> Vec<Result<WriteOutcome, WriteError>> {
        match self.others.get() {
            // Use this path even for shards that only this node owns, because other nodes may write to them
            // too.
            Some(others) if self.local.catalogue().nodes.len() > 1 => {
                self.replicate(others, batches, consistency).await
            }
            _ => self.local.write(batches, consistency).await,
        }
    }

    async fn give_way(&self) {
        self.local.give_way().await;
    }
}

#[cfg(all(test, feature = "sim"))]
mod tests;
