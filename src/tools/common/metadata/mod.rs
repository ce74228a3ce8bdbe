//! Applies the metadata of an import source or a backup to a server.
//!
//! Invariants:
//! - Every object is compared with the target separately, so a rerun completes an interrupted run.
//! - An object that the target has is never changed. A difference is reported in a note.
//! - A failed object does not stop the others. Only an unreachable target is an error.
//! - A continuous query is not created without the queries whose results it reads.
//! - An object counts as applied only if it is in the metadata that is read back at the end.
//!
//! ```text
//! apply/       creates the objects and verifies them
//! backlog.rs   records the windows that are still to be computed
//! catch_up.rs  computes the windows that a new continuous query has missed
//! data_flow.rs determines which queries read the results of others
//! existing.rs  limits the effects on the data that the target already has
//! expiry.rs    explains how to restore points that would expire at once
//! needed.rs    lists the points that the missed windows depend on
//! scope.rs     selects and renames a database or retention policy
//! ```

mod apply;
mod backlog;
mod catch_up;
mod data_flow;
mod existing;
pub(crate) mod expiry;
mod needed;
mod scope;

use tidemark_cli::outln;
use tidemark_influxql::ast::{CreateContinuousQuery, Measurement, SelectStatement, Source, Statement};
use tidemark_influxql::parse_statement;
use tidemark_meta::{ContinuousQueryRun, Privilege, SubscriptionInfo, WriteLimits};

pub(crate) use self::backlog::Backlog;
pub(crate) use self::needed::NeededPoints;
use crate::Result;

/// How long after the end of a window a source is assumed to have written a continuous query's result.
pub(crate) const QUERY_DELAY_NS: i64 = 60_000_000_000;

/// The metadata to apply, without shard groups.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Schema {
    pub databases: Vec<Database>,
    pub users: Vec<User>,
    /// Whether this includes a full snapshot of a Tidemark cluster. A continuous query that uses a missing
    /// retention policy is then kept if it was broken in the source, and is otherwise a failure.
    pub is_whole: bool,
    /// Whether only a part of the source was requested. A query that lacks its input is then not a failure.
    pub is_selection: bool,
    /// The continuous queries of the source that were removed from `databases`.
    pub omitted_queries: Vec<OmittedQuery>,
}

/// A continuous query that is not applied. The queries that read its results are not applied either.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct OmittedQuery {
    /// Its target has the names under which the remaining queries would read the results.
    create: CreateContinuousQuery,
    cause: OmissionCause,
    /// The name of the renamed copy of its database, if there is one.
    copy: Option<String>,
}

impl OmittedQuery {
    /// Returns `None` for a query that wrote nothing in the source.
    fn new(database: &Database, query: &ContinuousQuery, cause: OmissionCause) -> Option<Self> {
        let create = database.parse(query).ok().filter(|_| !query.was_broken)?;
        Some(Self { create, cause, copy: None })
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum OmissionCause {
    /// The query, or something that it uses, was left out on purpose.
    Skipped,
    /// A rerun creates the query once the fault is fixed.
    Failed,
}

#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Database {
    pub name: String,
    /// May be empty, or name a policy that is not in `policies`.
    pub default_policy: String,
    pub policies: Vec<Policy>,
    pub continuous_queries: Vec<ContinuousQuery>,
}

#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Policy {
    pub name: String,
    /// In nanoseconds; 0 means infinite.
    pub duration: i64,
    pub shard_group_duration: i64,
    /// `None` selects the target's default.
    pub replica_n: Option<u32>,
    pub subscriptions: Vec<SubscriptionInfo>,
    pub write_limits: WriteLimits,
}

#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct ContinuousQuery {
    pub name: String,
    /// The `CREATE CONTINUOUS QUERY` statement.
    pub query: String,
    /// The progress to resume from. Its database id and name are ignored.
    pub run: Option<ContinuousQueryRun>,
    /// Whether the source lacked a retention policy that the query uses. No other query then needs it.
    pub was_broken: bool,
}

/// A retention policy that a continuous query of `query_database` uses.
#[derive(Clone, Copy)]
pub(crate) struct Dependency<'a> {
    pub query_database: &'a str,
    pub database: &'a str,
    /// Empty for the database's default.
    pub policy: &'a str,
}

#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct User {
    pub name: String,
    /// If `None`, the user is not created, and gets the privileges only if the target has the user.
    pub hash: Option<String>,
    pub admin: bool,
    /// Privileges by database name.
    pub privileges: Vec<(String, Privilege)>,
}

/// The result of applying metadata.
#[derive(Debug, Default)]
pub(crate) struct Outcome {
    pub created: usize,
    pub existing: usize,
    /// A message for each object that the target lacks.
    pub failures: Vec<String>,
    /// Messages about objects that differ from the source or were left out on purpose.
    pub notes: Vec<String>,
}

impl Outcome {
    pub(crate) fn merge(&mut self, other: Self) {
        self.created += other.created;
        self.existing += other.existing;
        self.failures.extend(other.failures);
        self.notes.extend(other.notes);
    }

    /// Prints the notes and failures. Returns whether there were no failures.
    pub(crate) fn print(&self) -> bool {
        self.notes.iter().for_each(|note| outln!("note: {note}"));
        self.failures.iter().for_each(|failure| outln!("MISSING: {failure}"));
        self.failures.is_empty()
    }

    /// Returns a line with the number of objects by result.
    pub(crate) fn totals(&self) -> String {
        let (created, existing, failed) = (self.created, self.existing, self.failures.len());
        format!("metadata: {created} objects created, {existing} already existed, {failed} failed")
    }
}

impl Schema {
    /// Sets `was_broken` for each query that uses a retention policy that the schema lacks, if `was_absent`
    /// confirms that the source lacked it too.
    pub(crate) fn mark_broken_queries(&mut self, was_absent: impl Fn(Dependency<'_>) -> bool) {
        let source = self.databases.clone();
        let exists = |database: &str, policy: &str| {
            let has_it =
                |it: &Database| it.has_policy(if policy.is_empty() { &it.default_policy } else { policy });
            source.iter().any(|it| it.name == database && has_it(it))
        };
        for (database, original) in self.databases.iter_mut().zip(&source) {
            for query in &mut database.continuous_queries {
                query.was_broken = original.parse(query).is_ok_and(|mut create| {
                    let mut used = measurements(&mut create.select).into_iter().map(|it| location(it));
                    used.any(|(database, policy)| {
                        !exists(database, policy)
                            && was_absent(Dependency { query_database: &original.name, database, policy })
                    })
                });
            }
        }
    }

    /// Moves the continuous queries that `is_omitted` selects to `omitted_queries`.
    fn omit_queries(&mut self, cause: OmissionCause, is_omitted: impl Fn(&str, &ContinuousQuery) -> bool) {
        for database in &mut self.databases {
            let queries = &mut database.continuous_queries;
            let removed = Vec::from_iter(queries.extract_if(.., |query| is_omitted(&database.name, query)));
            self.omitted_queries
                .extend(removed.iter().filter_map(|it| OmittedQuery::new(database, it, cause)));
        }
    }
}

impl Database {
    fn has_policy(&self, name: &str) -> bool {
        self.policies.iter().any(|policy| policy.name == name)
    }

    /// Parses a continuous query of this database, and qualifies its measurements with the database and the
    /// default retention policy. Fails for any other statement, which corrupt metadata could contain.
    fn parse(&self, query: &ContinuousQuery) -> Result<CreateContinuousQuery> {
        let mut create = match parse_statement(&query.query).map_err(|error| error.to_string())? {
            Statement::CreateContinuousQuery(create)
                if create.name == query.name && create.database == self.name =>
            {
                create
            }
            _ => return Err("its text does not create this continuous query".to_owned()),
        };
        for measurement in measurements(&mut create.select) {
            let database = measurement.database.get_or_insert_with(|| self.name.clone());
            if *database == self.name && !self.default_policy.is_empty() {
                measurement.retention_policy.get_or_insert_with(|| self.default_policy.clone());
            }
        }
        Ok(create)
    }
}

/// Returns the target and the sources of a statement, including those of its subqueries.
fn measurements(select: &mut SelectStatement) -> Vec<&mut Measurement> {
    let sources = select.sources.iter_mut().flat_map(|source| match source {
        Source::Measurement(measurement) => vec![measurement],
        Source::Subquery(inner) => measurements(inner),
    });
    select.target.iter_mut().map(|target| &mut target.measurement).chain(sources).collect()
}

/// Returns the database and the retention policy of a measurement. An omitted name is empty.
fn location(measurement: &Measurement) -> (&str, &str) {
    let Measurement { database, retention_policy, .. } = measurement;
    (database.as_deref().unwrap_or_default(), retention_policy.as_deref().unwrap_or_default())
}
