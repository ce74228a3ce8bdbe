//! Plans and creates continuous queries. Each gets a starting point, from which the server computes the
//! windows that it has missed.

use tidemark_influxql::ast::{CreateContinuousQuery, Statement};
use tidemark_meta::{Command, ContinuousQueryRun};
use tidemark_query::plan::compile::compile;

use super::object::{self, Object};
use super::{ContinuousQuery, Database, Outcome, Schema, location, measurements};
use crate::Result;
use crate::common::admin_client::AdminClient;
use crate::common::plan::{Line, Plan};
use crate::common::shard_groups::RequiredRange;
use crate::common::target::Target;

/// What happens to a result that the target already has for a missed window.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ExistingResults {
    /// It stays, because it may come from points that the backup lacks.
    Keep,
    /// It is computed again, because the target has all points and InfluxDB may not have had them.
    Recompute,
}

#[derive(Default)]
pub(crate) struct Queries {
    new: Vec<NewQuery>,
    existing: Vec<Object>,
}

struct NewQuery {
    create: CreateContinuousQuery,
    run: Option<ContinuousQueryRun>,
    results: ExistingResults,
    /// The database and name of each retention policy that it uses. Its target is first.
    policies: Vec<(String, String)>,
}

impl Queries {
    /// `missing` has the points that are known not to arrive.
    pub(crate) fn plan(
        schema: &Schema,
        target: &Target,
        results: ExistingResults,
        missing: &[RequiredRange],
        plan: &mut Plan,
    ) -> Self {
        let mut planned = Self::default();
        for (database, query) in schema.queries() {
            planned.add(schema, (database, query), target, results, plan);
        }
        plan.extend(Line::Missing, planned.postpone(missing));
        plan.extend(Line::Create, planned.new.iter().map(|query| query.object().to_string()));
        planned
    }

    fn add(
        &mut self,
        schema: &Schema,
        (database, query): (&Database, &ContinuousQuery),
        target: &Target,
        results: ExistingResults,
        plan: &mut Plan,
    ) {
        let object = Object::Query { database: database.name.clone(), name: query.name.clone() };
        let mut create = match database.parse(query) {
            Ok(create) => create,
            Err(error) => return plan.push(Line::Missing, format!("{object}: {error}")),
        };
        let existing = target.meta.database(&database.name).into_iter();
        if let Some(existing) =
            existing.flat_map(|it| &it.continuous_queries).find(|it| it.name == query.name)
        {
            if existing.query != query.query && existing.query != statement(&create) {
                plan.push(Line::Keep, format!("{object} already exists with a different definition"));
            }
            return self.existing.push(object);
        }
        let policies = measurements(&mut create.select).into_iter().map(|it| location(it));
        let policies =
            Vec::from_iter(policies.map(|(database, name)| (database.to_owned(), name.to_owned())));
        let is_on_target =
            |(database, name): &(String, String)| target.meta.retention_policy(database, name).is_some();
        let is_included = |it: &(String, String)| {
            schema.has_policy(&it.0, &it.1)
                || is_on_target(it) && !(schema.is_selection && it.0 == database.name)
        };
        if let Some((database, name)) = policies.iter().find(|it| !is_included(it)) {
            if schema.is_selection {
                let text = format!("{object}, because {database}.{name} is not included: {}", query.query);
                return plan.push(Line::LeftOut, text);
            }
            plan.push(Line::Note, format!("{object} cannot run until {database}.{name} exists"));
        }
        // A new retention policy has no results to protect, and the backup's last one may be partial.
        let results =
            if policies.first().is_some_and(is_on_target) { results } else { ExistingResults::Recompute };
        self.new.push(NewQuery { create, run: query.run.clone(), results, policies });
    }

    /// Removes the new queries whose missed windows need `missing` points, because those windows are computed
    /// only once. Returns a message for each.
    fn postpone(&mut self, missing: &[RequiredRange]) -> Vec<String> {
        let postponed = self.new.extract_if(.., |query| missing.iter().any(|range| query.needs(range)));
        let describe = |query: NewQuery| {
            format!(
                "{}: points that it reads are missing; fix that and run the same command again, or skip its \
                 missed windows with: {}",
                query.object(),
                statement(&query.create)
            )
        };
        postponed.map(describe).collect()
    }

    /// Creates the queries, and waits until a running server has computed their missed windows. Call it once
    /// the points are in place, except for the `missing` ones.
    pub(crate) fn create(mut self, target: &AdminClient, missing: &[RequiredRange]) -> Result<Outcome> {
        let failures = self.postpone(missing);
        let new = self.new.iter().map(|query| {
            let CreateContinuousQuery { database, name, .. } = query.create.clone();
            let _ = query.results;
            let command = Command::CreateContinuousQuery { database, name, query: statement(&query.create) };
            (query.object(), Some(command))
        });
        let objects = Vec::from_iter(new.chain(self.existing.iter().map(|it| (it.clone(), None))));
        let mut outcome = object::create(&objects, target)?;
        outcome.failures.extend(failures);
        Ok(outcome)
    }
}

impl NewQuery {
    fn object(&self) -> Object {
        Object::Query { database: self.create.database.clone(), name: self.create.name.clone() }
    }

    /// Returns whether the missed windows may read points in `range`, or have their results there.
    fn needs(&self, range: &RequiredRange) -> bool {
        let interval = compile(&self.create.select, 0).ok().and_then(|compiled| compiled.interval);
        let Some((interval, run)) = interval.zip(self.run.as_ref()) else { return false };
        // A function such as `derivative` also reads the window before the first one.
        let look_back = interval.every.max(self.create.resample_every).max(self.create.resample_for);
        range.time.end > run.last_run.saturating_sub(look_back).saturating_sub(interval.every)
            && self.policies.iter().any(|it| it.0 == range.database && it.1 == range.policy)
    }
}

fn statement(create: &CreateContinuousQuery) -> String {
    Statement::CreateContinuousQuery(create.clone()).to_string()
}
