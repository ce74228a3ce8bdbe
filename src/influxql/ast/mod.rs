//! The InfluxQL syntax tree: owned values with a few accessors.
//!
//! Invariants:
//!
//! - The tree mirrors the source text. Nothing is resolved, folded or reordered, except that chains of the
//!   associative `AND` and `OR` are balanced to keep the tree shallow, and `IN` becomes such a chain.
//! - The parser limits depth to [`DEPTH_MAX`] and size to [`NODES_MAX`], so recursive traversal is safe.
//!   Code that builds a tree from a request must use [`Expr::chain`] and [`check_size`](crate::check_size).
//! - Names are unescaped. An empty `database` or `retention_policy` is stored as `None`.
//! - `display` formats every node as text that parses to an equal node.

mod expr;

use std::sync::Arc;

pub use expr::*;

use crate::time_units::MONTH_MAX;

/// Deepest nesting of expressions and subqueries the parser accepts.
pub(crate) const DEPTH_MAX: usize = 100;
/// Maximum number of expression nodes in a query.
pub(crate) const NODES_MAX: usize = 100_000;

/// A parsed query: a list of semicolon-separated statements.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Query {
    pub statements: Vec<Statement>,
}

#[derive(Debug, Clone, PartialEq)]
pub enum Statement {
    Select(Box<SelectStatement>),
    Explain(ExplainStatement),
    Delete(DeleteStatement),
    DropSeries(DropSeriesStatement),
    DropMeasurement {
        name: String,
    },
    DropField {
        fields: Vec<String>,
        measurement: String,
    },
    DropShard {
        id: u64,
    },
    /// Removes a node from the cluster.
    DropServer {
        id: u64,
    },
    /// Acknowledges a report of possible data loss, or all reports.
    DropLoss {
        id: Option<u64>,
    },

    CreateDatabase(CreateDatabase),
    DropDatabase {
        name: String,
    },
    RenameDatabase {
        name: String,
        new_name: String,
    },
    /// `ALTER DATABASE … SERIES LIMIT`. A `max` of 0 removes the limit.
    SetSeriesLimit {
        database: String,
        max: u64,
    },
    CreateRetentionPolicy(CreateRetentionPolicy),
    AlterRetentionPolicy(AlterRetentionPolicy),
    RenameRetentionPolicy {
        name: String,
        database: String,
        new_name: String,
    },
    DropRetentionPolicy {
        name: String,
        database: String,
    },

    CreateContinuousQuery(CreateContinuousQuery),
    DropContinuousQuery {
        name: String,
        database: String,
    },
    CreateSubscription(CreateSubscription),
    AlterSubscription(AlterSubscription),
    DropSubscription {
        name: String,
        database: String,
        retention_policy: String,
    },

    CreateUser {
        name: String,
        password: String,
        admin: bool,
    },
    DropUser {
        name: String,
    },
    SetPassword {
        name: String,
        password: String,
    },
    Grant {
        privilege: Privilege,
        database: String,
        user: String,
    },
    GrantAdmin {
        user: String,
    },
    Revoke {
        privilege: Privilege,
        database: String,
        user: String,
    },
    RevokeAdmin {
        user: String,
    },
    CreateToken {
        name: String,
        user: String,
        /// The lifetime in nanoseconds, which is positive. `None` if the token never expires.
        duration: Option<i64>,
    },
    DropToken {
        name: String,
        user: String,
    },
    ShowTokens {
        user: Option<String>,
    },
    ShowUsers,
    ShowGrants {
        user: String,
    },

    ShowDatabases,
    ShowRetentionPolicies {
        database: Option<String>,
    },
    ShowMeasurements(ShowMeasurements),
    ShowSeries(ShowSeries),
    ShowTagKeys(ShowTagKeys),
    ShowTagValues(ShowTagValues),
    ShowFieldKeys(ShowFieldKeys),
    ShowCardinality(ShowCardinality),
    ShowSeriesLimits,
    ShowDatabaseUsage,
    ShowMeasurementUsage {
        database: Option<String>,
    },
    ShowUserUsage,

    ShowContinuousQueries,
    ShowSubscriptions,
    ShowSubscriptionBacklog,
    ShowShards,
    ShowShardGroups,
    ShowServers,
    ShowLoss,
    ShowProblems,
    ShowReplication,
    ShowRejects {
        database: Option<String>,
    },
    ShowStats {
        module: Option<String>,
    },
    ShowDiagnostics {
        module: Option<String>,
    },
    ShowQueries {
        /// `SHOW FULL QUERIES`, which also lists who sent each query.
        is_full: bool,
    },
    KillQuery {
        id: u64,
        host: Option<String>,
    },
}

// ---------------------------------------------------------------------------------------------------- SELECT

/// `SELECT fields [INTO t] FROM s [WHERE] [GROUP BY] [fill] [HAVING] [ORDER BY] [LIMIT…] [tz]`.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct SelectStatement {
    pub fields: Vec<Field>,
    pub target: Option<Target>,
    pub sources: Vec<Source>,
    /// Shared because it can be large, and statements are cloned to qualify their sources.
    pub condition: Option<Arc<Expr>>,
    pub dimensions: Vec<Dimension>,
    /// The items of GROUP BY that have an alias.
    pub computed_tags: Vec<Field>,
    pub fill: Fill,
    pub having: Option<Expr>,
    /// Empty means ascending by time.
    pub sort_fields: Vec<SortField>,
    /// Rows per series; 0 is no limit.
    pub limit: u64,
    pub offset: u64,
    /// The keys of SORDER BY.
    pub series_order: Vec<SeriesSortField>,
    /// Maximum number of series; 0 is no limit.
    pub slimit: u64,
    pub soffset: u64,
    /// The time zone in `tz('…')`, validated by the parser.
    pub time_zone: Option<String>,
}

#[derive(Debug, Clone, PartialEq)]
pub struct Field {
    pub expr: Expr,
    /// Empty for `AS *`.
    pub alias: Option<String>,
}

impl Field {
    /// Returns whether the columns of a wildcard are named after their fields.
    pub fn keeps_names(&self) -> bool {
        self.alias.as_deref() == Some("")
    }
}

#[derive(Debug, Clone, PartialEq)]
pub struct SeriesSortField {
    pub expr: Expr,
    pub ascending: bool,
}

/// One item of GROUP BY: a `VarRef`, `Wildcard`, `Regex`, or the call `time(…)`.
#[derive(Debug, Clone, PartialEq)]
pub struct Dimension {
    pub expr: Expr,
}

/// The destination of `SELECT … INTO`.
#[derive(Debug, Clone, PartialEq)]
pub struct Target {
    /// The name is `Name` or `BackReference`, never a regex.
    pub measurement: Measurement,
}

#[derive(Debug, Clone, PartialEq)]
pub enum Source {
    Measurement(Measurement),
    Subquery(Box<SelectStatement>),
}

/// `[db.][rp.]name`.
#[derive(Debug, Clone, PartialEq)]
pub struct Measurement {
    pub database: Option<String>,
    pub retention_policy: Option<String>,
    pub name: MeasurementName,
}

#[derive(Debug, Clone, PartialEq)]
pub enum MeasurementName {
    Name(String),
    Regex(Regex),
    /// `:MEASUREMENT` in INTO: the name of the source.
    BackReference,
}

/// The value for empty windows. `fill(null)` is the default, and is indistinguishable from no fill clause.
#[derive(Debug, Clone, Copy, PartialEq, Default)]
pub enum Fill {
    #[default]
    Null,
    None,
    Integer(i64),
    Number(f64),
    Previous,
    Linear,
    /// The last raw value before the window, even from before the time range.
    Carry {
        /// How long a value is carried, in nanoseconds. Positive.
        max_age: Option<i64>,
    },
}

impl Fill {
    pub fn is_carry(self) -> bool {
        matches!(self, Self::Carry { .. })
    }
}

/// One item of ORDER BY. A missing name means time.
#[derive(Debug, Clone, PartialEq)]
pub struct SortField {
    pub name: Option<String>,
    /// `::tag` or `::field`. The time has no cast.
    pub data_type: Option<DataType>,
    pub ascending: bool,
}

#[derive(Debug, Clone, PartialEq)]
pub struct ExplainStatement {
    pub kind: ExplainKind,
    pub select: Box<SelectStatement>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExplainKind {
    Plan,
    /// Also executes the query.
    Analyze,
    /// Tidemark extension that estimates the query's reads and memory use.
    Estimate,
}

// ---------------------------------------------------------------------------------------------------- SHOW

/// The `ON` clause of SHOW MEASUREMENTS: `db` or `db.rp`, where either name may be `*`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShowOn {
    pub database: NameOrAll,
    pub retention_policy: Option<NameOrAll>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NameOrAll {
    Name(String),
    /// `*`
    All,
}

#[derive(Debug, Clone, PartialEq, Default)]
pub struct ShowMeasurements {
    pub on: Option<ShowOn>,
    /// `WITH MEASUREMENT =` a name or `=~` a regex.
    pub source: Option<Measurement>,
    pub condition: Option<Expr>,
    pub sort_fields: Vec<SortField>,
    pub limit: u64,
    pub offset: u64,
}

#[derive(Debug, Clone, PartialEq, Default)]
pub struct ShowSeries {
    pub database: Option<String>,
    pub sources: Vec<Source>,
    pub condition: Option<Expr>,
    pub sort_fields: Vec<SortField>,
    pub limit: u64,
    pub offset: u64,
}

#[derive(Debug, Clone, PartialEq, Default)]
pub struct ShowTagKeys {
    pub database: Option<String>,
    pub sources: Vec<Source>,
    pub keys: Option<TagKeyMatch>,
    pub condition: Option<Expr>,
    pub sort_fields: Vec<SortField>,
    pub limit: u64,
    pub offset: u64,
    pub slimit: u64,
    pub soffset: u64,
}

#[derive(Debug, Clone, PartialEq)]
pub struct ShowTagValues {
    pub database: Option<String>,
    pub sources: Vec<Source>,
    pub keys: TagKeyMatch,
    pub condition: Option<Expr>,
    pub sort_fields: Vec<SortField>,
    pub limit: u64,
    pub offset: u64,
}

/// `WITH KEY …`.
#[derive(Debug, Clone, PartialEq)]
pub enum TagKeyMatch {
    Equal(String),
    NotEqual(String),
    Matches(Regex),
    NotMatches(Regex),
    In(Vec<String>),
}

#[derive(Debug, Clone, PartialEq, Default)]
pub struct ShowFieldKeys {
    pub database: Option<String>,
    pub sources: Vec<Source>,
    pub sort_fields: Vec<SortField>,
    pub limit: u64,
    pub offset: u64,
}

/// `SHOW … [EXACT] CARDINALITY`.
#[derive(Debug, Clone, PartialEq)]
pub struct ShowCardinality {
    pub subject: CardinalitySubject,
    pub exact: bool,
    pub database: Option<String>,
    pub sources: Vec<Source>,
    pub condition: Option<Expr>,
    pub dimensions: Vec<Dimension>,
    pub limit: u64,
    pub offset: u64,
}

#[derive(Debug, Clone, PartialEq)]
pub enum CardinalitySubject {
    Series,
    Measurement,
    TagKey,
    TagValues(TagKeyMatch),
    FieldKey,
}

// ------------------------------------------------------------------------------------------- DELETE and DDL

/// `DELETE [FROM m] [WHERE c]`. At least one clause is present, and sources are unqualified measurements.
#[derive(Debug, Clone, PartialEq)]
pub struct DeleteStatement {
    pub sources: Vec<Source>,
    pub condition: Option<Expr>,
}

/// `DROP SERIES [FROM m] [WHERE c]`, with the same constraints as [`DeleteStatement`].
#[derive(Debug, Clone, PartialEq)]
pub struct DropSeriesStatement {
    pub sources: Vec<Source>,
    pub condition: Option<Expr>,
}

/// Durations are in nanoseconds. 0 means infinite for a retention duration, and automatic for a shard
/// duration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CreateDatabase {
    pub name: String,
    /// `WITH …`; `None` when there is no WITH.
    pub retention_policy: Option<DatabaseRetentionPolicy>,
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct DatabaseRetentionPolicy {
    pub duration: Option<i64>,
    pub replication: Option<u64>,
    /// 0 if omitted.
    pub shard_duration: i64,
    pub limits: WriteLimitOptions,
    pub name: Option<String>,
}

/// `FUTURE LIMIT` and `PAST LIMIT`, in nanoseconds. 0 means no limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct WriteLimitOptions {
    pub future: Option<i64>,
    pub past: Option<i64>,
}

impl WriteLimitOptions {
    /// Returns whether both options are omitted.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CreateRetentionPolicy {
    pub name: String,
    pub database: String,
    pub duration: i64,
    pub replication: u64,
    /// 0 if omitted.
    pub shard_duration: i64,
    pub default: bool,
    pub limits: WriteLimitOptions,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AlterRetentionPolicy {
    pub name: String,
    pub database: String,
    pub duration: Option<i64>,
    pub replication: Option<u64>,
    pub shard_duration: Option<i64>,
    pub default: bool,
    pub limits: WriteLimitOptions,
}

#[derive(Debug, Clone, PartialEq)]
pub struct CreateContinuousQuery {
    pub name: String,
    pub database: String,
    /// In nanoseconds; 0 if omitted.
    pub resample_every: i64,
    pub resample_for: i64,
    /// Always has an `INTO` clause.
    pub select: Box<SelectStatement>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CreateSubscription {
    pub name: String,
    pub database: String,
    pub retention_policy: String,
    pub mode: SubscriptionMode,
    pub destinations: Vec<String>,
    /// If set, the mode is `All`.
    pub is_durable: bool,
}

/// Replaces the URLs of a durable subscription.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AlterSubscription {
    pub name: String,
    pub database: String,
    pub retention_policy: String,
    pub destinations: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SubscriptionMode {
    All,
    Any,
}

impl SubscriptionMode {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::All => "ALL",
            Self::Any => "ANY",
        }
    }
}

/// A privilege on one database.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Privilege {
    None,
    Read,
    Write,
    /// Allows writing points, but not deleting them.
    Append,
    All,
}

impl Privilege {
    /// Returns the name used in SHOW GRANTS and error messages.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::None => "NO PRIVILEGES",
            Self::Read => "READ",
            Self::Write => "WRITE",
            Self::Append => "APPEND",
            Self::All => "ALL PRIVILEGES",
        }
    }
}

// ------------------------------------------------------------------------------------------------- accessors

impl SelectStatement {
    /// Returns whether ORDER BY names anything but the time.
    pub fn sorts_by_values(&self) -> bool {
        self.sort_fields.iter().any(|field| field.name.as_deref().is_some_and(|name| name != "time"))
    }

    /// Returns whether the rows are computed in ascending time order.
    pub fn ascending(&self) -> bool {
        self.sorts_by_values() || self.sort_fields.first().is_none_or(|field| field.ascending)
    }

    /// Returns the `GROUP BY time(interval)` interval in nanoseconds, or `None` if it is absent or 0. A
    /// month counts as [`MONTH_MAX`].
    pub fn group_by_interval(&self) -> Result<Option<i64>, &'static str> {
        for dimension in &self.dimensions {
            let Expr::Call(call) = &dimension.expr else { continue };
            if call.name != "time" {
                continue;
            }
            return match call.args.as_slice() {
                [Expr::Duration(0)] | [Expr::Duration(0), _] => Ok(None),
                [Expr::Duration(every)] | [Expr::Duration(every), _] => Ok(Some(*every)),
                [Expr::Months(months)] | [Expr::Months(months), _] => Ok(Some(months * MONTH_MAX)),
                [_] | [_, _] => Err("time dimension must have duration argument"),
                _ => Err("time dimension expected 1 or 2 arguments"),
            };
        }
        Ok(None)
    }

    /// Returns whether the statement or a subquery has a clause that InfluxDB cannot parse.
    pub fn has_extended_clauses(&self) -> bool {
        self.has_calendar_windows()
            || self.having.is_some()
            || self.sorts_by_values()
            || self.fill.is_carry()
            || self.has_series_clauses()
            || self.subqueries().any(Self::has_extended_clauses)
    }

    /// Returns whether the statement has computed tags, SORDER BY or `AS *`.
    pub fn has_series_clauses(&self) -> bool {
        !self.computed_tags.is_empty()
            || !self.series_order.is_empty()
            || self.fields.iter().any(Field::keeps_names)
    }

    /// Returns the expressions of the select list, the computed tags, HAVING and SORDER BY.
    pub fn values(&self) -> impl Iterator<Item = &Expr> {
        let named = self.fields.iter().chain(&self.computed_tags).map(|field| &field.expr);
        named.chain(&self.having).chain(self.series_order.iter().map(|key| &key.expr))
    }

    /// Returns whether the statement or a subquery limits rows or series that `ORDER BY` or `HAVING` has
    /// chosen by value. The result for a window then depends on the other windows in the time range.
    pub fn limits_by_value(&self) -> bool {
        let has_limits = (self.limit, self.offset, self.slimit, self.soffset) != (0, 0, 0, 0);
        (has_limits && self.chooses_by_value()) || self.subqueries().any(Self::limits_by_value)
    }

    fn chooses_by_value(&self) -> bool {
        self.having.is_some()
            || self.sorts_by_values()
            || !self.series_order.is_empty()
            || self.subqueries().any(Self::chooses_by_value)
    }

    /// Returns the subqueries in the FROM clause.
    pub fn subqueries(&self) -> impl Iterator<Item = &Self> {
        self.sources.iter().filter_map(|source| match source {
            Source::Subquery(inner) => Some(&**inner),
            Source::Measurement(_) => None,
        })
    }

    /// Returns whether the statement groups by months or years.
    pub fn has_calendar_windows(&self) -> bool {
        self.dimensions.iter().any(|dimension| {
            matches!(&dimension.expr, Expr::Call(call) if matches!(call.args.first(), Some(Expr::Months(_))))
        })
    }

    /// Returns whether the fields contain no function calls.
    pub fn is_raw(&self) -> bool {
        let mut raw = true;
        for field in &self.fields {
            field.expr.walk(&mut |expr| raw &= !matches!(expr, Expr::Call(_)));
        }
        raw
    }
}
