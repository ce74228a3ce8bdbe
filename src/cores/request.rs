//! The closed list of what may be asked of a core: owned plain values only.

use std::sync::Arc;

use tidemark_engine::index::fields::FieldDefinition;
use tidemark_engine::model::{DatabaseId, NodeId, ShardGroupId, TimeRange};
use tidemark_engine::scan::request::{CatalogReply, CatalogRequest, ShardRef};
use tidemark_engine::stats::ShardsStats;
use tidemark_engine::store::{DeleteRequest, ForeignEntry, ShardWrite, WriteOutcome};
use tidemark_engine::{Error, coded_struct};

use super::counters::CoreStats;
use super::serve::files::FileRequest;
use super::under_way::{Debts, Lag};
use crate::meta::{Command, Data, MetaError, Outcome};
use crate::runtime::Priority;

/// Room a request takes in a mailbox beside its body, with the room kept for its reply.
const SMALL_BYTES: u64 = 256;

/// What one core asks of another, or of itself.
pub enum CoreRequest {
    /// Batches for shards of the core.
    Write {
        writes: Vec<ShardWrite>,
    },
    /// Asked of a group's registrar: the types that hold.
    RegisterFields {
        group: ShardGroupId,
        asked: Vec<FieldDefinition>,
    },
    /// Asked of the same: those that it knows.
    KnownFields {
        group: ShardGroupId,
        asked: Vec<FieldDefinition>,
    },
    Delete(DeleteRequest),
    /// Asked of every core: those that own one of them remove its data.
    DropShards(Vec<ShardRef>),
    /// Sent to every core when a measurement has lost its last series in a group.
    ForgetMeasurement {
        group: ShardGroupId,
        measurement: Vec<u8>,
    },
    Catalog(CatalogRequest),
    /// Asked of core 0, where the catalogue is decided.
    Propose(Command),
    /// Asked of core 0: who decides.
    Leader,
    /// Asked of core 0: waits for the catalogue that the leader has now, as long as that may take.
    CatchUp,
    /// A newer catalogue. The one value that is shared: it never changes.
    Install(Arc<Data>),
    /// What the core owes the nodes.
    Debts,
    /// A node has ended, perhaps in the midst of giving writes to their owners: what came here since a clock is kept for the others.
    HandOn {
        from: NodeId,
        since: u64,
    },
    /// How far the nodes are, as core 0 has found out.
    Follow(Lag),
    /// The disk has failed a write of another core: the whole node writes no more.
    Refuse(Error),
    /// At start: entries the asker found in its WAL.
    Adopt(Vec<ForeignEntry>),
    Stats,
    /// Fails as a write would now.
    CheckWritable,
    /// The queries that run on the core.
    Queries,
    KillQuery {
        id: u64,
    },
    /// Newer watches for late points, against what was noted for the former ones.
    ExchangeLate(Vec<LateWatch>),
    /// Asked of core 0, where continuous queries run: has those of a name run as if it were this time. Empty names are
    /// all databases, all queries.
    RunContinuousQueries {
        database: String,
        name: String,
        time: i64,
    },
    /// Counts requests by who sends them: `true` begins, `false` ends. The counts so far are the answer.
    CountSenders(bool),
    /// Numbers that are kept per listener, destination or database.
    TaggedStats,
    /// What statements cost that were asked of the core.
    StatementStats,
    /// Asked of core 0: what the node remembers of its last hour, from this time on (ms).
    Remembered {
        since_ms: i64,
    },
    /// Lines for this database were refused on another core: the core keeps long bodies for it whole.
    WatchRejects(String),
    /// Asked of core 0: keeps lines that were refused.
    KeepRejects(Vec<(DatabaseId, Reject)>),
    /// Asked of core 0: the refused lines for a database, or all.
    Rejects {
        database: String,
    },
    /// What these shards of the core hold.
    ShardStats(Vec<ShardRef>),
    /// Whole files that come or go.
    File(FileRequest),
}

/// Asks for points of a measurement before a time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LateWatch {
    /// The asker's.
    pub number: u32,
    pub database: String,
    pub retention_policy: String,
    /// `None`: any.
    pub measurement: Option<Vec<u8>>,
    /// The start of a window.
    pub before: i64,
    /// Points are noted as ranges of this length, ns, aligned to `before`. No range spans two windows.
    pub grain: i64,
}

/// Where late points were written.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LateMark {
    /// Of the watch.
    pub number: u32,
    pub ranges: Vec<TimeRange>,
}

/// Writes and queries by one sender.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SenderCount {
    /// "user:address", or the address.
    pub who: String,
    pub writes: u64,
    pub queries: u64,
}

/// Numbers under tags.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TaggedStats {
    pub name: &'static str,
    pub tags: Vec<(&'static str, String)>,
    pub values: Vec<(&'static str, u64)>,
}

/// What the statements of one text cost since the start.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct StatementStats {
    /// Without its literals.
    pub text: String,
    pub database: String,
    pub calls: u64,
    pub errors: u64,
    pub total_ns: u64,
    pub longest_ns: u64,
    /// The most memory one of them held.
    pub memory_bytes: u64,
    /// When the last one ended, ms.
    pub last_ms: i64,
    /// The slowest run that can be repeated.
    pub example: Option<StatementExample>,
}

/// One run of a statement, with its literals.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StatementExample {
    pub text: String,
    /// The request's retention policy; empty for the default.
    pub retention_policy: String,
    pub took_ns: u64,
}

/// A line that was refused.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Reject {
    pub time_ns: i64,
    pub database: String,
    pub retention_policy: String,
    /// As the `precision` of a write says it.
    pub precision: String,
    pub sender: String,
    pub reason: String,
    pub line: String,
}

coded_struct!(Reject { time_ns, database, retention_policy, precision, sender, reason, line });

/// What a node remembers, the oldest first.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Remembered {
    /// Time (ms) and the numbers `stats::history` names.
    pub samples: Vec<(i64, Vec<u64>)>,
    /// Whatever time was asked for.
    pub warnings: Vec<Warning>,
}

/// A line of the log at which somebody should look.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Warning {
    pub time_ms: i64,
    pub is_error: bool,
    pub text: String,
    /// What the line says beside its text.
    pub fields: Vec<(&'static str, String)>,
}

/// A running query as others see it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QueryInfo {
    pub id: u64,
    pub text: String,
    pub database: String,
    pub duration_ns: u64,
    pub is_killed: bool,
    /// The most it held so far; 0 where another node did not say.
    pub memory_bytes: u64,
}

/// What became of a kill.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KillOutcome {
    Killed,
    AlreadyKilled,
    /// No such query on this core.
    Unknown,
}

/// The answer to each kind.
pub enum CoreReply {
    Written(Result<Vec<WriteOutcome>, Error>),
    Fields(Result<Vec<FieldDefinition>, Error>),
    Done(Result<(), Error>),
    Catalog(Result<CatalogReply, Error>),
    Proposed(Result<Outcome, MetaError>),
    Leader(Option<NodeId>),
    Debts(Option<Debts>),
    HandedOn(Result<u64, Error>),
    Stats(Box<CoreStats>),
    Queries(Vec<QueryInfo>),
    Killed(KillOutcome),
    Late(Vec<LateMark>),
    Ran(Result<(), String>),
    Senders(Vec<SenderCount>),
    Tagged(Vec<TaggedStats>),
    Statements(Vec<StatementStats>),
    Remembered(Box<Remembered>),
    Rejects(Result<Vec<Reject>, Error>),
    Shards(Result<ShardsStats, Error>),
    File(Result<Vec<u8>, Error>),
}

impl CoreRequest {
    /// The queue it is served in.
    pub fn priority(&self) -> Priority {
        match self {
            Self::Write { .. } => Priority::Ingest,
            Self::Catalog(_) | Self::ShardStats(_) => Priority::Query,
            Self::DropShards(_) | Self::File(_) => Priority::Background,
            Self::Delete(_) | Self::HandOn { .. } => Priority::Ingest,
            Self::RegisterFields { .. }
            | Self::KnownFields { .. }
            | Self::ForgetMeasurement { .. }
            | Self::Propose(_)
            | Self::Leader
            | Self::CatchUp
            | Self::Install(_)
            | Self::Debts
            | Self::Follow(_)
            | Self::Refuse(_)
            | Self::Adopt(_)
            | Self::Stats
            | Self::CheckWritable
            | Self::Queries
            | Self::KillQuery { .. }
            | Self::ExchangeLate(_)
            | Self::RunContinuousQueries { .. }
            | Self::CountSenders(_)
            | Self::TaggedStats
            | Self::StatementStats
            | Self::WatchRejects(_)
            | Self::Remembered { .. } => Priority::Control,
            Self::KeepRejects(_) => Priority::Background,
            Self::Rejects { .. } => Priority::Query,
        }
    }

    /// Whether it does nothing but answer, and that may take long: it ends when nobody waits for it any more.
    pub fn is_question(&self) -> bool {
        matches!(self, Self::Catalog(_) | Self::ShardStats(_))
    }

    /// Bytes it holds in the mailbox, with room for its reply. `None`: small and rare; it must get through also where data
    /// fills the mailbox.
    pub fn bytes(&self) -> Option<u64> {
        let body: u64 = match self {
            Self::Write { writes } => {
                writes.iter().map(|write| write.batch.as_bytes().len() as u64 + 64).sum()
            }
            Self::RegisterFields { asked, .. } => {
                asked.iter().map(|field| 2 * (field.measurement.len() + field.field.len()) as u64 + 128).sum()
            }
            Self::Catalog(request) => request.budget_bytes.min(1 << 20),
            Self::File(request) => request.bytes(),
            Self::KeepRejects(rejects) => {
                rejects.iter().map(|(_, reject)| reject.line.len() as u64 + 256).sum()
            }
            Self::Adopt(entries) => entries.iter().map(|entry| entry.body.len() as u64).sum(),
            _ => return None,
        };
        Some(SMALL_BYTES + body)
    }
}
