//! Each [`CoreRequest`] as a function, with the type of its reply.

use std::time::Duration;

use tidemark_engine::index::fields::FieldDefinition;
use tidemark_engine::model::{NodeId, ShardGroupId};
use tidemark_engine::scan::request::{CatalogReply, CatalogRequest, ShardRef};
use tidemark_engine::stats::ShardsStats;
use tidemark_engine::store::{ShardWrite, WriteOutcome};
use tidemark_engine::together::together;
use tidemark_engine::{Error, Result};

use super::{
    CoreReply, CoreRequest, CoreStats, Cores, Debts, FileRequest, KillOutcome, LateMark, LateWatch,
    QueryInfo, Reject, Remembered, SenderCount, StatementStats, TaggedStats, placement,
};
use crate::meta::{Command, MetaError, Outcome};
use crate::runtime::host;

/// A core that does not answer within this is not well.
const CORE_ANSWER_MAX: Duration = Duration::from_secs(2);

impl Cores {
    /// Writes batches whose shards are owned by `core`; durable when it answers.
    pub async fn write(&self, core: usize, writes: Vec<ShardWrite>) -> Result<Vec<WriteOutcome>> {
        match self.call(core, CoreRequest::Write { writes }).await? {
            CoreReply::Written(outcomes) => outcomes,
            _ => Err(mismatch()),
        }
    }

    /// The types that hold for fields of a group, decided by its registrar.
    pub async fn register_fields(
        &self,
        group: ShardGroupId,
        asked: Vec<FieldDefinition>,
    ) -> Result<Vec<FieldDefinition>> {
        let core = placement::registrar_of(group, self.count());
        match self.call(core, CoreRequest::RegisterFields { group, asked }).await? {
            CoreReply::Fields(fields) => fields,
            _ => Err(mismatch()),
        }
    }

    /// Those of these fields that this node knows, with their types.
    pub async fn known_fields(
        &self,
        group: ShardGroupId,
        asked: Vec<FieldDefinition>,
    ) -> Result<Vec<FieldDefinition>> {
        let core = placement::registrar_of(group, self.count());
        match self.call(core, CoreRequest::KnownFields { group, asked }).await? {
            CoreReply::Fields(fields) => fields,
            _ => Err(mismatch()),
        }
    }

    /// Frees a measurement's field types in a group on all cores. The registrar goes first, because a core that
    /// has forgotten a type would otherwise learn it from there again.
    pub async fn forget_measurement(&self, group: ShardGroupId, measurement: &[u8]) -> Result<()> {
        let forget = |core| {
            self.ask(core, CoreRequest::ForgetMeasurement { group, measurement: measurement.to_vec() })
        };
        let registrar = placement::registrar_of(group, self.count());
        forget(registrar).await?;
        let others = (0..self.count()).filter(|core| *core != registrar);
        together(others.map(forget).collect()).await.into_iter().collect()
    }

    pub async fn catalog(&self, core: usize, request: CatalogRequest) -> Result<CatalogReply> {
        match self.call(core, CoreRequest::Catalog(request)).await? {
            CoreReply::Catalog(reply) => reply,
            _ => Err(mismatch()),
        }
    }

    /// What a core owes the nodes; `None`: it does not know yet.
    pub async fn debts(&self, core: usize) -> Result<Option<Debts>> {
        match self.call(core, CoreRequest::Debts).await? {
            CoreReply::Debts(debts) => Ok(debts),
            _ => Err(mismatch()),
        }
    }

    /// Files of shards: what is asked and answered is told in [`FileRequest`].
    pub async fn file(&self, core: usize, request: FileRequest) -> Result<Vec<u8>> {
        match self.call(core, CoreRequest::File(request)).await? {
            CoreReply::File(answer) => answer,
            _ => Err(mismatch()),
        }
    }

    /// Has a core keep for all owners what it took from a node since a clock; how many writes.
    pub async fn hand_on(&self, core: usize, from: NodeId, since: u64) -> Result<u64> {
        match self.call(core, CoreRequest::HandOn { from, since }).await? {
            CoreReply::HandedOn(count) => count,
            _ => Err(mismatch()),
        }
    }

    /// A request that is answered by "done".
    pub async fn ask(&self, core: usize, request: CoreRequest) -> Result<()> {
        match self.call(core, request).await? {
            CoreReply::Done(done) => done,
            _ => Err(mismatch()),
        }
    }

    /// Tells all other cores the same, and waits until they have done it. One that is gone ends the process.
    pub async fn ask_others(&self, request: impl Fn() -> CoreRequest) {
        let others = (0..self.count()).filter(|&core| core != self.this());
        let _ = together(others.map(|core| self.ask(core, request())).collect()).await;
    }

    pub async fn stats(&self, core: usize) -> Result<CoreStats> {
        match self.call(core, CoreRequest::Stats).await? {
            CoreReply::Stats(stats) => Ok(*stats),
            _ => Err(mismatch()),
        }
    }

    /// The queries that run on a core.
    pub async fn queries(&self, core: usize) -> Result<Vec<QueryInfo>> {
        match self.call(core, CoreRequest::Queries).await? {
            CoreReply::Queries(queries) => Ok(queries),
            _ => Err(mismatch()),
        }
    }

    pub async fn kill_query(&self, core: usize, id: u64) -> Result<KillOutcome> {
        match self.call(core, CoreRequest::KillQuery { id }).await? {
            CoreReply::Killed(outcome) => Ok(outcome),
            _ => Err(mismatch()),
        }
    }

    /// Gives a core newer watches for late points; what was noted for its former ones.
    pub async fn exchange_late(&self, core: usize, watches: Vec<LateWatch>) -> Result<Vec<LateMark>> {
        match self.call(core, CoreRequest::ExchangeLate(watches)).await? {
            CoreReply::Late(marks) => Ok(marks),
            _ => Err(mismatch()),
        }
    }

    /// Has continuous queries run as if it were `time`; empty names are all.
    pub async fn run_continuous_queries(
        &self,
        database: String,
        name: String,
        time: i64,
    ) -> Result<Result<(), String>> {
        match self.call(0, CoreRequest::RunContinuousQueries { database, name, time }).await? {
            CoreReply::Ran(ran) => Ok(ran),
            _ => Err(mismatch()),
        }
    }

    /// Begins or ends counting requests by sender on a core; the counts so far.
    pub async fn count_senders(&self, core: usize, begin: bool) -> Result<Vec<SenderCount>> {
        match self.call(core, CoreRequest::CountSenders(begin)).await? {
            CoreReply::Senders(counts) => Ok(counts),
            _ => Err(mismatch()),
        }
    }

    /// A core's numbers that have tags.
    pub async fn tagged_stats(&self, core: usize) -> Result<Vec<TaggedStats>> {
        match self.call(core, CoreRequest::TaggedStats).await? {
            CoreReply::Tagged(stats) => Ok(stats),
            _ => Err(mismatch()),
        }
    }

    /// What statements cost that were asked of a core.
    pub async fn statement_stats(&self, core: usize) -> Result<Vec<StatementStats>> {
        match self.call(core, CoreRequest::StatementStats).await? {
            CoreReply::Statements(stats) => Ok(stats),
            _ => Err(mismatch()),
        }
    }

    /// What the node remembers of its last hour.
    pub async fn remembered(&self, since_ms: i64) -> Result<Remembered> {
        match self.call(0, CoreRequest::Remembered { since_ms }).await? {
            CoreReply::Remembered(remembered) => Ok(*remembered),
            _ => Err(mismatch()),
        }
    }

    /// The node's refused lines for a database, or all: the newest first.
    pub async fn rejects(&self, database: String) -> Result<Vec<Reject>> {
        match self.call(0, CoreRequest::Rejects { database }).await? {
            CoreReply::Rejects(rejects) => rejects,
            _ => Err(mismatch()),
        }
    }

    /// What keeps this node from writing: a sentence of the process, and one per core.
    pub async fn troubles(&self) -> Vec<String> {
        let checks = (0..self.count()).map(|core| async move {
            let asked = self.ask(core, CoreRequest::CheckWritable);
            match self.runtime().timeout(CORE_ANSWER_MAX, asked).await {
                Some(Ok(())) => None,
                Some(Err(error)) => Some(format!("core {core}: {error}")),
                None => Some(format!("core {core} does not answer")),
            }
        });
        let of_cores = together(checks.collect()).await.into_iter().flatten();
        host::short_of_files().into_iter().chain(of_cores).collect()
    }

    /// What these shards of a core hold.
    pub async fn shard_stats(&self, core: usize, shards: Vec<ShardRef>) -> Result<ShardsStats> {
        match self.call(core, CoreRequest::ShardStats(shards)).await? {
            CoreReply::Shards(stats) => stats,
            _ => Err(mismatch()),
        }
    }

    /// Has the catalogue changed. When it answers, every core of this node has the new state.
    pub async fn propose(&self, command: Command) -> Result<Outcome, MetaError> {
        match self.call(0, CoreRequest::Propose(command)).await {
            Ok(CoreReply::Proposed(outcome)) => outcome,
            Ok(_) => Err(MetaError::Unavailable(mismatch().to_string())),
            Err(error) => Err(MetaError::Unavailable(error.to_string())),
        }
    }

    /// The node that decides about the catalogue, as far as this one knows. It also does what one node does for all.
    pub async fn leader(&self) -> Option<NodeId> {
        match self.call(0, CoreRequest::Leader).await {
            Ok(CoreReply::Leader(leader)) => leader,
            _ => None,
        }
    }

    /// Whether this node does what one node does for all.
    pub async fn leads(&self) -> bool {
        self.leader().await == Some(NodeId(self.node()))
    }

    /// Before anybody is told that something does not exist: waits until this node has the catalogue that the leader has now, for
    /// a second at most. On a node that is the whole cluster it has.
    pub async fn catch_up(&self) {
        if self.view().current().nodes.len() > 1 {
            // Without an answer what is known here has to do.
            let _ = self.ask(0, CoreRequest::CatchUp).await;
        }
    }
}

fn mismatch() -> Error {
    Error::Invalid("BUG: a core answered another question".to_owned())
}
