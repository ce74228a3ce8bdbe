//! Applies the metadata of an import source or a backup to a server.
//!
//! Invariants:
//! - Every object is compared with the target separately, so a rerun completes an interrupted run.
//! - An object that the target has is never changed. A difference is reported in the plan.
//! - A failed object does not stop the others. Only an unreachable target is an error.
//! - An object counts as applied only if it is in the metadata that is read back at the end.
//!
//! ```text
//! scope.rs          selects and renames a database or retention policy
//! expiry.rs         explains how to restore points that would expire at once
//! containers.rs     databases, retention policies and users, which are created before the points
//! buckets.rs        the names of policies in the API of InfluxDB 2, which follow them
//! series_limits.rs  series limits, which are set after the points
//! queries.rs        continuous queries, which are created after the points
//! missed_windows.rs waits until the server has computed the windows that those queries have missed
//! subscriptions.rs  subscriptions, which are created last
//! object.rs         creates objects and verifies them
//! outcome.rs        reports the result, and what is left for the operator to decide
//! ```

mod buckets;
mod containers;
pub(crate) mod expiry;
mod missed_windows;
mod object;
mod outcome;
mod queries;
mod scope;
mod series_limits;
mod subscriptions;

use tidemark_influxql::ast::{CreateContinuousQuery, Measurement, SelectStatement, Source, Statement};
use tidemark_influxql::parse_statement;
pub(crate) use tidemark_meta::ExistingResults;
use tidemark_meta::{Bucket, ClusterMeta, ContinuousQueryRun, UserInfo, WriteLimits};
use tidemark_query::compile::compile;

pub(crate) use self::buckets::plan_buckets;
pub(crate) use self::containers::plan_containers;
pub(crate) use self::object::{Objects, describe_bucket, describe_tokens};
pub(crate) use self::outcome::Outcome;
pub(crate) use self::queries::Queries;
pub(crate) use self::series_limits::plan_series_limits;
pub(crate) use self::subscriptions::{Delivery, Subscription, plan_subscriptions};
use crate::{Error, Result};

/// How long after the end of a window a source is assumed to have written a continuous query's result.
pub(crate) const QUERY_DELAY_NS: i64 = 60_000_000_000;

/// The metadata to apply, without shard groups.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Schema {
    pub databases: Vec<Database>,
    /// A user with an empty hash is not created, and gets the privileges only if the target has the user.
    pub users: Vec<UserInfo>,
    /// Whether this is only a part of the source. A continuous query that uses another part is left out.
    pub is_selection: bool,
    /// Whether the database was given another name.
    pub is_copy: bool,
    /// The IDs of the target's objects that are the very ones that were backed up.
    pub original_ids: Vec<u64>,
}

#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Database {
    pub name: String,
    /// May be empty, or name a policy that is not in `policies`.
    pub default_policy: String,
    pub policies: Vec<Policy>,
    pub continuous_queries: Vec<ContinuousQuery>,
    /// 0 means no limit.
    pub series_limit: u64,
}

#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Policy {
    pub name: String,
    /// In nanoseconds; 0 means infinite.
    pub duration: i64,
    pub shard_group_duration: i64,
    /// `None` selects the target's default.
    pub replica_n: Option<u32>,
    pub subscriptions: Vec<Subscription>,
    pub write_limits: WriteLimits,
    pub bucket: Bucket,
}

#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct ContinuousQuery {
    pub name: String,
    /// The `CREATE CONTINUOUS QUERY` statement.
    pub query: String,
    /// The progress to resume from. Its database id and name are ignored.
    pub run: Option<ContinuousQueryRun>,
}

impl Schema {
    pub(crate) fn queries(&self) -> impl Iterator<Item = (&Database, &ContinuousQuery)> {
        self.databases.iter().flat_map(|it| it.continuous_queries.iter().map(move |query| (it, query)))
    }

    /// Returns each retention policy with the name of its database.
    pub(crate) fn policies(&self) -> impl Iterator<Item = (&str, &Policy)> {
        self.databases.iter().flat_map(|it| it.policies.iter().map(move |policy| (it.name.as_str(), policy)))
    }

    /// Returns how much earlier than its last run a query can start, and still find all of its input.
    pub(crate) fn reach(&self, database: &Database, query: &ContinuousQuery) -> Option<i64> {
        let mut create = database.parse(query).ok()?;
        let margin = look_back(&create)?.saturating_mul(2);
        let inputs =
            Vec::from_iter(measurements(&mut create.select).into_iter().skip(1).map(|it| location(it)));
        let read =
            self.policies().filter(|it| inputs.contains(&(it.0, &it.1.name)) || inputs.contains(&(it.0, "")));
        let duration = read.map(|it| it.1.duration).filter(|it| *it != 0).min().unwrap_or(i64::MAX);
        Some(duration.saturating_sub(margin).max(0))
    }

    /// Returns whether a query that reads this retention policy has missed windows to compute in `meta`.
    pub(crate) fn has_pending_reader(&self, meta: &ClusterMeta, database: &str, policy: &str) -> bool {
        let pending = self.queries().filter(|it| meta.unfinished_catch_up(&it.0.name, &it.1.name).is_some());
        pending.filter_map(|(own, query)| own.parse(query).ok()).any(|mut create| {
            let mut inputs = measurements(&mut create.select).into_iter().skip(1).map(|it| location(it));
            inputs.any(|it| it == (database, policy) || it == (database, ""))
        })
    }

    /// An empty `name` stands for the database's default.
    pub(crate) fn has_policy(&self, database: &str, name: &str) -> bool {
        let has_it = |it: &Database| it.has_policy(if name.is_empty() { &it.default_policy } else { name });
        self.databases.iter().any(|it| it.name == database && has_it(it))
    }
}

impl Database {
    fn has_policy(&self, name: &str) -> bool {
        self.policies.iter().any(|policy| policy.name == name)
    }

    /// Returns the database and the retention policy that one of its continuous queries writes to.
    pub(crate) fn destination(&self, query: &ContinuousQuery) -> Option<(String, String)> {
        let into = self.parse(query).ok()?.select.target?.measurement;
        Some((into.database?, into.retention_policy.unwrap_or_default()))
    }

    /// Parses a continuous query of this database, and qualifies its measurements with the database and the
    /// default retention policy. Fails for any other statement, which corrupt metadata could contain.
    fn parse(&self, query: &ContinuousQuery) -> Result<CreateContinuousQuery> {
        let mut create = match parse_statement(&query.query).map_err(Error::other)? {
            Statement::CreateContinuousQuery(create)
                if create.name == query.name && create.database == self.name =>
            {
                create
            }
            _ => return Err("its text does not create this continuous query".into()),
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

/// Returns how far back from its time a run of a query computes windows.
pub(crate) fn look_back(create: &CreateContinuousQuery) -> Option<i64> {
    Some(compile(&create.select, 0).ok()?.interval?.every.max(create.resample_every).max(create.resample_for))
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
