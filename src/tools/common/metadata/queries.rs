//! Plans and creates continuous queries. Each gets a starting point, from which the server computes the
//! windows that it has missed.

use tidemark_influxql::ast::{CreateContinuousQuery, MeasurementName, Statement};
use tidemark_influxql::{parse_statement, quote_ident};
use tidemark_meta::{Command, ContinuousQueryRun, ExistingResults, Feature, RestoredQuery};
use tidemark_query::check_continuous_query;
use tidemark_query::compile::compile;
use tidemark_query::window::{Interval, MAX_TIME, MIN_TIME, Windows};
use tidemark_query::window_history::ignores_late_results;

use super::object::{Object, Objects};
use super::{
    ContinuousQuery, Database, Outcome, QUERY_DELAY_NS, Schema, location, look_back, measurements,
    missed_windows,
};
use crate::Result;
use crate::common::admin_client::AdminClient;
use crate::common::plan::{Line, Plan};
use crate::common::shard_groups::RequiredRange;
use crate::common::target::Target;
use crate::common::units::format_time;

#[derive(Default)]
pub(crate) struct Queries {
    new: Vec<NewQuery>,
    existing: Vec<Object>,
}

struct NewQuery {
    create: CreateContinuousQuery,
    run: Option<ContinuousQueryRun>,
    results: ExistingResults,
    /// Whether [`ExistingResults::Keep`] applies even if the target has no result from after the backup.
    keeps_last: bool,
    /// The database and name of each retention policy that it uses. Its target is first.
    policies: Vec<(String, String)>,
    /// Whether the source or the target has all of them.
    can_run: bool,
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
        let queries = target.meta.databases.iter().flat_map(|it| &it.continuous_queries);
        plan.extend(Line::Note, queries.filter_map(|query| planned.note_reader(&query.query)));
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
        let can_run = policies.iter().all(is_included);
        if let Some((database, name)) = policies.iter().find(|it| !is_included(it)) {
            if schema.is_selection {
                let text = format!("{object}, because {database}.{name} is not included: {}", query.query);
                return plan.push(Line::LeftOut, text);
            }
            plan.push(Line::Note, format!("{object} cannot run until {database}.{name} exists"));
        }
        // A stopped server raises its feature level when it starts.
        if target.client().is_some() && !target.meta.supports(Feature::CatchUps) {
            let text = format!(
                "{object}: upgrade all nodes and run the same command again, or skip its missed windows \
                 with: {}",
                statement(&create)
            );
            return plan.push(Line::Missing, text);
        }
        match check_continuous_query(&create.select, target.now_ns()) {
            Ok(warning) => plan.extend(Line::Note, warning.map(|warning| format!("{object}: {warning}"))),
            Err(error) => return plan.push(Line::Missing, format!("{object}: {error}")),
        }
        let into = policies.first().and_then(|it| target.meta.retention_policy(&it.0, &it.1));
        // The very policy that was backed up has its own results.
        let keeps_last = into.is_some_and(|it| schema.original_ids.contains(&it.id.0));
        let results = into.map_or(ExistingResults::Recompute, |_| results);
        self.new.push(NewQuery { create, run: query.run.clone(), results, keeps_last, policies, can_run });
    }

    /// Makes each query keep the target's results, unless the input of all of them is verified. That holds
    /// for those that the source had computed by `verified_until`. Keeping the result of a window that was
    /// still open is a conflict, unless the caller `accepts_partial` ones.
    pub(crate) fn keep_unverified(
        &mut self,
        verified_until: Option<i64>,
        accepts_partial: bool,
        target: &Target,
        plan: &mut Plan,
    ) {
        let Some(client) = target.client() else { return };
        let exists = |it: &(String, String)| target.meta.retention_policy(&it.0, &it.1).is_some();
        for query in self.new.iter_mut().filter(|it| it.policies.first().is_some_and(exists)) {
            let interval = compile(&query.create.select, 0).ok().and_then(|it| Some(it.interval?.every));
            let Some((interval, run)) = interval.zip(query.run.as_ref()) else { continue };
            let start = run.last_run.saturating_sub(look_back(&query.create).unwrap_or(interval));
            let computes_open = (1..interval).contains(&query.create.resample_every);
            // A result has the time of its window's start.
            let lag = if computes_open { 0 } else { interval };
            let verified = verified_until.map_or(start, |end| end.saturating_sub(lag));
            let has_unverified = query.has_results_after(verified, client).unwrap_or(true);
            if has_unverified || verified_until.is_none() {
                (query.results, query.keeps_last) = (ExistingResults::Keep, true);
            }
            let (object, start) = (query.object(), format_time(start));
            if has_unverified && !accepts_partial && query.may_end_with_partial_result(client) {
                let text = format!(
                    "{object} computes open windows, so its last result may be partial, but its input is not \
                     verified; use -verify with InfluxDB's final files to recompute its results, or \
                     -ignore-missing to keep them"
                );
                plan.push(Line::Conflict, text);
            } else if has_unverified {
                let text = format!(
                    "the results of {object} after {start}, because their input is not verified; those from \
                     when clients switched may be partial: run its SELECT for that time, or drop the query \
                     and run -finish -verify with InfluxDB's final files"
                );
                plan.push(Line::Keep, text);
            }
        }
    }

    /// Returns whether [`Self::keep_unverified`] finds a conflict if nothing is verified.
    pub(crate) fn may_keep_partial_result(&self, target: &Target) -> bool {
        let Some(client) = target.client() else { return false };
        let exists = |it: &(String, String)| target.meta.retention_policy(&it.0, &it.1).is_some();
        let mut queries = self.new.iter().filter(|it| it.policies.first().is_some_and(exists));
        queries.any(|query| query.may_end_with_partial_result(client))
    }

    /// Returns whether a result that is to be kept may be partial. Its window may have ended since the plan.
    pub(crate) fn keeps_partial_result(&self, target: &AdminClient) -> bool {
        self.new
            .iter()
            .any(|it| it.results == ExistingResults::Keep && it.may_end_with_partial_result(target))
    }

    /// Returns a note if an existing query with this text will ignore the missed windows of a new one.
    fn note_reader(&self, text: &str) -> Option<String> {
        let Statement::CreateContinuousQuery(reader) = parse_statement(text).ok()? else { return None };
        let writer = self.new.iter().find(|new| ignores_late_results(&reader.select, &new.create.select))?;
        let (reader, writer) =
            (Object::Query { database: reader.database, name: reader.name }, writer.object());
        Some(format!("{reader} ignores late points; run its SELECT for the missed windows of {writer}"))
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
        let (mut failures, meta) = (self.postpone(missing), target.metadata()?);
        // Such a query would lose its missed windows.
        let absent = |query: &NewQuery| {
            let mut needed = query.policies.iter().filter(|_| query.can_run);
            let (database, name) = needed.find(|it| meta.retention_policy(&it.0, &it.1).is_none())?;
            Some(format!("{}: create {database}.{name}, and run the same command again", query.object()))
        };
        self.new.retain(|query| absent(query).map(|text| failures.push(text)).is_none());
        let queries = Vec::from_iter(self.new.iter().map(|query| query.restored(target)));
        // The server sets the time.
        if !queries.is_empty()
            && let Err(error) = target.propose(&Command::RestoreContinuousQueries { queries, now: 0 })
        {
            failures.extend(self.new.drain(..).map(|query| format!("{}: {error}", query.object())));
        }
        let objects = Vec::from_iter(self.new.iter().map(NewQuery::object).chain(self.existing));
        // A temporary server runs no queries.
        if target.connection.target().unix.is_none() {
            failures.extend(missed_windows::wait(&objects, target)?);
        }
        let found = Objects(objects.into_iter().map(|it| (it, None)).collect()).create(target)?;
        let created = self.new.len().min(found.existing);
        failures.extend(found.failures);
        Ok(Outcome { created, existing: found.existing - created, failures, ..Outcome::default() })
    }
}

impl NewQuery {
    fn object(&self) -> Object {
        Object::Query { database: self.create.database.clone(), name: self.create.name.clone() }
    }

    /// The backup's last result may be partial, so it is kept only among the target's own results.
    fn restored(&self, target: &AdminClient) -> RestoredQuery {
        let CreateContinuousQuery { database, name, .. } = &self.create;
        let end = self.run.as_ref().map(|run| run.last_run.saturating_add(QUERY_DELAY_NS));
        let keeps = self.results == ExistingResults::Keep
            && (self.keeps_last || end.and_then(|end| self.has_results_after(end, target)).unwrap_or(true));
        let results = if keeps { ExistingResults::Keep } else { ExistingResults::Recompute };
        RestoredQuery::new(database, name, statement(&self.create), self.run.as_ref(), results)
    }

    /// Returns whether the source may have computed the target's last result before its window ended. That is
    /// harmless if the window is still open, because the query's next run replaces the result.
    fn may_end_with_partial_result(&self, target: &AdminClient) -> bool {
        let (Ok(select), Some(run)) = (compile(&self.create.select, 0), &self.run) else { return false };
        let Some(Interval { every, .. }) = select.interval else { return false };
        let windows =
            Windows { interval: select.interval, zone: select.zone, start: MIN_TIME, end: MAX_TIME };
        let start = run.last_run.saturating_sub(look_back(&self.create).unwrap_or(every));
        // The query must have started by the end of the window.
        let (open, _) = windows.bounds(target.now_ns().saturating_add(QUERY_DELAY_NS));
        (1..every).contains(&self.create.resample_every)
            && self.has_results_after(start, target) != Some(false)
            && self.has_results(&format!("time = {open}"), target) != Some(true)
    }

    fn has_results_after(&self, time: i64, target: &AdminClient) -> Option<bool> {
        self.has_results(&format!("time > {time}"), target)
    }

    fn has_results(&self, condition: &str, target: &AdminClient) -> Option<bool> {
        let name = match &self.create.select.target.as_ref()?.measurement.name {
            MeasurementName::Name(name) => quote_ident(name),
            _ => "/.*/".to_owned(),
        };
        let [database, policy] = self.policies.first().map(|it| [&it.0, &it.1].map(|it| quote_ident(it)))?;
        let select = format!("SELECT *::field FROM {database}.{policy}.{name} WHERE {condition} LIMIT 1");
        Some(target.select(&select).ok()?.results.iter().any(|result| !result.series.is_empty()))
    }

    /// Returns whether the missed windows may read points in `range`, or have their results there.
    fn needs(&self, range: &RequiredRange) -> bool {
        let Some((look_back, run)) = look_back(&self.create).zip(self.run.as_ref()) else { return false };
        // A function such as `derivative` also reads the window before the first one.
        range.time.end > run.last_run.saturating_sub(look_back.saturating_mul(2))
            && self.policies.iter().any(|it| it.0 == range.database && it.1 == range.policy)
    }
}

fn statement(create: &CreateContinuousQuery) -> String {
    Statement::CreateContinuousQuery(create.clone()).to_string()
}
