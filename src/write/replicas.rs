//! From a batch to all owners of its shard, and when the client is answered.
//!
//! 1. What this node alone has goes to its cores, as on a single node.
//! 2. Rows of wrong types are left out ([`types`](super::types)), and so are hopeless [`repeats`].
//! 3. They get their version: from now on it is known what is on its way to whom, and what nodes lack (`cores/under_way.rs`).
//! 4. Every owner gets its batches at once, each in a task of its own, so that nobody's delay is another's.
//! 5. The client is answered when each batch is with as many owners as asked, or as soon as one of them can't be any more.
//!    The tasks go on.
//! 6. What an owner did not take is kept for it: its task makes a hint of it. Whatever the client was told, the owners that
//!    took a batch keep it, and the others get it.
//!
//! A request that is too large for an owner is [split](crate::cluster::split). A row that can never fit counts
//! against every level: its hint is no promise that the owner will accept it.
//!
//! Owners that only join or leave get every write and count for no level. A batch whose shard was dropped is not acknowledged:
//! this node may have heard late of it, and the client may mean a database that was made anew.

mod registrars;
mod repeats;
mod round;

use std::cell::{OnceCell, RefCell};
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tidemark_engine::index::fields::{FieldDefinition, FieldTypes};
use tidemark_engine::model::{NodeId, ShardGroupId};
use tidemark_engine::scan::request::ShardRef;
use tidemark_engine::store::{ShardWrite, WriteOutcome};
use tidemark_engine::wal::Entry;
use tidemark_net::pool::Pool;

use super::types;
use super::{Backend, Consistency, LocalCores, Routed, WriteError};
use crate::cluster::hints::gaps::Gap;
use crate::cluster::hints::{Hints, PROCESSOR};
use crate::cluster::split::{Part, Response, send_in_parts};
use crate::cluster::writes::{Taken, put_batch, taken_from_call};
use crate::cluster::{Call, NodeState, Nodes};
use crate::cores::{Cores, CounterValues, GapClocks, TaggedStats, UnderWay};
use crate::meta::{Data, MetaError};
use crate::runtime::{Priority, Runtime};
use registrars::Registrars;
use repeats::Repeats;
use round::Round;

/// Bytes that may wait for one node; what is more becomes a hint at once. As much as between two cores.
const NODE_BYTES_MAX: u64 = 32 << 20;

/// A node that is silent for longer gets no shards of new groups: longer than a restart takes.
const SILENCE_MAX: Duration = Duration::from_secs(30);

/// How long this node's catalogue may be behind that of an owner, and between two looks at it.
const CATALOGUE_WAIT_MAX: Duration = Duration::from_secs(1);
const CATALOGUE_LOOKS: Duration = Duration::from_millis(5);

/// At [`Consistency::Any`] a hint is made for whoever takes longer than this, and than so many times what it usually does.
const PATIENCE_MIN: Duration = Duration::from_millis(50);
const PATIENCE_REPLIES: u64 = 8;

/// The same at [`Consistency::Reachable`], for an owner that is not late already.
const REACHED_MAX: Duration = Duration::from_millis(500);

/// This node's own part in a write.
pub trait Local: Backend + Clone + 'static {
    /// Where is noted what goes to other nodes.
    fn under_way(&self) -> &UnderWay;

    /// This core's copy of the types; `None`: it is starting or ending.
    fn field_types(&self) -> Option<Rc<RefCell<FieldTypes>>>;

    /// Makes a group; `silent` nodes get none of it if enough others are there.
    async fn make_group(
        &self,
        database: &str,
        policy: &str,
        timestamp: i64,
        silent: Vec<NodeId>,
    ) -> Result<(), MetaError>;

    /// Has another node than the silent ones decide the types of a group's fields.
    async fn move_registrar(&self, group: ShardGroupId, silent: Vec<NodeId>) -> Result<(), MetaError>;

    /// Decides as the group's registrar.
    async fn register_fields(
        &self,
        nodes: &dyn Nodes,
        group: ShardGroupId,
        asked: Vec<FieldDefinition>,
    ) -> Result<Vec<FieldDefinition>, String>;
}

/// One core's way to the owners of any shard. Cheap to clone; a cluster of one until [`join`](Self::join).
#[derive(Clone)]
pub struct Replicas<L> {
    local: L,
    others: Rc<OnceCell<Others>>,
    repeats: Rc<Repeats>,
}

/// What there is beside this node.
pub struct Others {
    pub nodes: Rc<dyn Nodes>,
    pub hints: Rc<dyn Hints>,
    pub runtime: Runtime,
    /// How long owners may take.
    pub write_timeout: Duration,
    /// What waits for each node.
    pub waiting: RefCell<BTreeMap<NodeId, Pool>>,
}

impl Others {
    fn waiting_for(&self, node: NodeId) -> Pool {
        self.waiting.borrow_mut().entry(node).or_insert_with(|| Pool::new(NODE_BYTES_MAX)).clone()
    }
}

impl Replicas<LocalCores> {
    /// A node's; alone until it joins others.
    pub fn new(cores: Cores, slices: u32) -> Self {
        Self::alone(LocalCores::new(cores, slices))
    }
}

impl<L: Local> Replicas<L> {
    pub fn alone(local: L) -> Self {
        Self { local, others: Rc::default(), repeats: Rc::default() }
    }

    /// From now on other nodes have a part in writes. Once.
    pub fn join(&self, others: Others) {
        assert!(self.others.set(others).is_ok(), "BUG: a node that joined twice");
    }

    /// Nodes of which nothing was heard for so long that new groups are made without them.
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

    /// By node, the least clock of what is kept for it. `None`: that is not known yet.
    pub fn hinted(&self) -> Option<Vec<(NodeId, u64)>> {
        self.others.get()?.hints.oldest()
    }

    /// What nodes lack that is not kept for them any more.
    pub fn gaps(&self) -> GapClocks {
        self.others.get().map_or_else(GapClocks::default, |others| others.hints.gaps())
    }

    /// Keeps the bytes of batches for all other owners of their shards.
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

    /// What is kept for other nodes, under tags.
    pub fn statistics(&self) -> Vec<TaggedStats> {
        self.others.get().map_or_else(Vec::new, |others| others.hints.statistics())
    }

    /// The same for the core's own counters.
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
            let checked = types::check(&mut routed, &types, &registrars).await;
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
            // A body may have taken long to come, and its shards have new owners meanwhile.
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

    /// Brings one owner its batches, or keeps them for it.
    async fn deliver(&self, others: &Others, round: &Round, node: NodeId, batches: Vec<usize>) {
        let is_local = node == others.nodes.this();
        let refused = match is_local {
            true => self.store(round, node, &batches).await,
            false => self.ask(others, round, node, &batches).await,
        };
        // Where nobody else has it the client hears of the refusal, and nothing is missing anywhere.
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

    /// Sends another node its batches; what it did not take. Where it knows of newer owners, it is asked again when this node does.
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

    /// Writes to this node's cores; what they refused.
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

/// Why another node did not take a batch.
enum Refusal {
    /// The shard has other owners from this index of the catalogue on.
    Moved(u64),
    /// A single row exceeds one of its pools.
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
            Refusal::Moved(_) => Self::Unreached("the shard moves".to_owned()),
            Refusal::TooLarge(reason) => Self::TooLarge(reason),
            Refusal::Other(reason) => Self::Unreached(reason),
        }
    }
}

/// Sends another node batches with the epochs of their shards; what it did not take.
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
        return all(format!("node {node} does not answer"));
    }
    let bytes: usize = batches.iter().map(|at| round.batches[*at].bytes()).sum();
    // A write above the limit goes alone, or it could never go.
    let Ok(_waiting) = others.waiting_for(node).try_reserve(NODE_BYTES_MAX.min(bytes as u64)) else {
        return all(format!("too much waits for node {node}"));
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
            // Whatever became of it: the hint sees to it.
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

/// Keeps batches for a node; durable when it answers.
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
            // Also what this node alone has: others may write to it as well.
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
