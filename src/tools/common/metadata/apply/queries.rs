//! Creates continuous queries in dependency order, and brings them up to date.

use tidemark_influxql::ast::{CreateContinuousQuery, Statement};
use tidemark_meta::{ClusterMeta, Command, ContinuousQueryRun};

use super::unfed::AbsentInput;
use super::{Applier, describe_query, find_query};
use crate::Result;
use crate::common::metadata::backlog::{Backlog, Entry};
use crate::common::metadata::catch_up::catch_up;
use crate::common::metadata::data_flow::DataFlow;
use crate::common::metadata::{ContinuousQuery, Database, OmissionCause, location, measurements};

/// The time allowed for a `CREATE CONTINUOUS QUERY` to take effect if the tool is killed after sending it.
const CREATE_DELAY_NS: i64 = 1_000_000_000;

impl<'a> Applier<'a> {
    /// A server runs a database's queries in the order of their creation, so a query waits for a rerun if it
    /// reads the results of one that could not be created.
    pub(super) fn create_continuous_queries(&mut self, backlog: &mut Backlog) -> Result<()> {
        let schema = self.schema;
        // The data flows and descriptions of the new queries so far.
        let (mut failed, mut created) = (Vec::new(), Vec::new());
        for (database, query, create) in schema.queries_in_dependency_order() {
            let (description, can_run) = (describe_query(database, query), self.can_run(database, query));
            let flow = DataFlow::new(&create.select);
            let input_among = |queries: &[(DataFlow, String)]| {
                queries.iter().find(|(writer, _)| writer.feeds(&flow)).map(|(_, name)| name.clone())
            };
            if find_query(&self.before, database, query).is_some() {
                self.create_continuous_query(database, query)?;
                self.outcome.notes.extend(input_among(&created).map(|input| {
                    format!(
                        "{description} may read the results of {input}, but is older; for it and for \
                         the queries that depend on it, recompute the windows since the backup with SELECT \
                         INTO; within one database, also drop them and create them again in order"
                    )
                }));
                if !can_run && backlog.entry(database, query).is_some_and(|it| !it.is_done) {
                    self.outcome.notes.push(format!(
                        "the missed windows of {description} were not all computed; use SELECT INTO for them"
                    ));
                }
                continue;
            }
            let failed_before = self.outcome.failures.len();
            let failed_input = input_among(&failed)
                .filter(|_| can_run)
                .map(|description| AbsentInput { description, cause: OmissionCause::Failed });
            if let Some(input) = failed_input.or_else(|| self.unfed.absent_input(database, query).cloned()) {
                self.report_absent_input(&description, query, input);
            } else {
                if let Some(entry) = backlog.entry(database, query) {
                    entry.claimed_until = self.target.now_ns() + CREATE_DELAY_NS;
                    backlog.save()?;
                }
                self.create_continuous_query(database, query)?;
            }
            if self.outcome.failures.len() > failed_before {
                failed.push((flow, description));
            } else if can_run {
                created.push((flow, description));
            }
        }
        let mut invalid = schema.queries().filter(|(database, query)| database.parse(query).is_err());
        invalid.try_for_each(|(database, query)| self.create_continuous_query(database, query))
    }

    fn report_absent_input(&mut self, description: &str, query: &ContinuousQuery, input: AbsentInput) {
        let (AbsentInput { description: input, cause }, statement) = (input, &query.query);
        match cause {
            OmissionCause::Failed => self.outcome.failures.push(format!(
                "{description}: it may read the results of {input}, which was not applied; see the message \
                 about that query and run the same command again. To create this one now, without its missed \
                 windows, run: {statement}"
            )),
            OmissionCause::Skipped => self.outcome.notes.push(format!(
                "skipped {description}, because it may read the results of {input}, which was not applied; \
                 restore that query and run the same command again. To create this one now, without its \
                 missed windows, run: {statement}"
            )),
        }
    }

    fn create_continuous_query(&mut self, database: &'a Database, query: &'a ContinuousQuery) -> Result<()> {
        let description = describe_query(database, query);
        let mut create = match database.parse(query) {
            Ok(create) => create,
            Err(error) => {
                self.outcome.failures.push(format!("{description}: {error}"));
                return Ok(());
            }
        };
        let statement = Statement::CreateContinuousQuery(create.clone()).to_string();
        let existing = find_query(&self.before, database, query).map(|existing| existing.query.clone());
        let is_present = move |meta: &ClusterMeta| find_query(meta, database, query).is_some();
        match &existing {
            Some(text) if *text != statement && *text != query.query => {
                self.note_difference(&description, "a different definition");
                return self.ensure(&description, is_present, |_| Ok(())).map(drop);
            }
            Some(_) => {}
            None => match self.absent_dependency(database, &mut create) {
                None => {}
                // Creating it now would lose its missed windows, because a rerun skips existing queries.
                Some(absent) if self.schema.is_whole && !query.was_broken => {
                    self.outcome.failures.push(format!(
                        "{description}: it uses {absent}, which is neither in the snapshots nor on the \
                         server; restore or create that retention policy, and run the same command again"
                    ));
                    return Ok(());
                }
                Some(absent) if self.schema.is_whole => {
                    self.outcome.notes.push(format!("{description} cannot run until {absent} exists"));
                    // The statement would be rejected.
                    let (database, name) = (database.name.clone(), query.name.clone());
                    let command = Command::CreateContinuousQuery { database, name, query: statement };
                    return self
                        .ensure(&description, is_present, |target| target.propose(&command))
                        .map(drop);
                }
                Some(absent) => {
                    self.outcome
                        .notes
                        .push(format!("skipped {description}, because {absent} is not included"));
                    return Ok(());
                }
            },
        }
        self.ensure(&description, is_present, |target| target.execute(&statement)).map(drop)
    }

    /// Returns the name of a retention policy that a continuous query uses and that is left out.
    fn absent_dependency(&self, own: &Database, create: &mut CreateContinuousQuery) -> Option<String> {
        measurements(&mut create.select).into_iter().find_map(|measurement| {
            let (database, policy) = location(measurement);
            let is_included = match database == own.name {
                true => own.has_policy(policy),
                false => self.before.retention_policy(database, policy).is_some(),
            };
            (!is_included).then(|| format!("{database}.{policy}"))
        })
    }

    /// Returns whether a query is runnable and does not lack the results of another one.
    pub(super) fn can_run(&self, database: &Database, query: &ContinuousQuery) -> bool {
        self.unfed.absent_input(database, query).is_none() && self.is_runnable(database, query)
    }

    /// Returns whether a query has its retention policies, and the target has no other query of that name.
    pub(super) fn is_runnable(&self, database: &Database, query: &ContinuousQuery) -> bool {
        let Ok(mut create) = database.parse(query) else { return false };
        let texts = [&query.query, &Statement::CreateContinuousQuery(create.clone()).to_string()];
        find_query(&self.before, database, query).is_none_or(|existing| texts.contains(&&existing.query))
            && self.absent_dependency(database, &mut create).is_none()
    }

    /// Claims the windows up to now in `backlog`, computes those after `progress`, and returns the failures.
    /// All new queries stop at the same time, and one that reads from a failed one does not advance, or it
    /// could pass a window whose input has not been written yet.
    pub(super) fn catch_up(&mut self, backlog: &mut Backlog, progress: &mut [Entry]) -> Result<Vec<String>> {
        let (now, mut queries) = (self.target.now_ns(), self.schema.queries_in_dependency_order());
        queries.retain(|(database, query, _)| self.can_run(database, query));
        for (database, query, _) in &queries {
            // The server has taken over a query that an earlier run created.
            if find_query(&self.before, database, query).is_none()
                && let Some(entry) = backlog.entry(database, query)
            {
                (entry.claimed_until, entry.has_started) = (now, true);
            }
        }
        backlog.save()?;
        // A temporary server runs no queries, so the real one continues from the progress to be recorded.
        // It runs one database after another, though, which can be the wrong order for a chain across them.
        let crosses_databases = queries.iter_mut().any(|(database, _, create)| {
            measurements(&mut create.select).iter().any(|it| location(it).0 != database.name)
        });
        let is_offline = self.target.connection.target().unix.is_some();
        if is_offline && !crosses_databases {
            queries.retain(|(database, query, _)| has_progress(&self.before, database, query));
        }
        let (mut unfinished, mut failures) = (Vec::new(), Vec::new());
        for (database, query, create) in &queries {
            let entry = progress.iter_mut().find(|it| it.is_for(database, query));
            let Some((entry, claim)) = entry.zip(backlog.entry(database, query)) else { continue };
            if claim.is_done {
                continue;
            }
            (entry.claimed_until, entry.has_started) = (claim.claimed_until, true);
            let failed_before = failures.len();
            let description = describe_query(database, query);
            match catch_up(self.target, &self.before, create, entry) {
                Ok(note) => self.outcome.notes.extend(note.map(|note| format!("{description}: {note}"))),
                Err(error) => failures.push(format!(
                    "{description}: {error}; run the same command again, or compute them with SELECT INTO \
                     and delete {}",
                    backlog.path.display()
                )),
            }
            let flow = DataFlow::new(&create.select);
            // A stopped server's own queries are behind too, so it must go over these windows again.
            entry.is_done = failures.len() == failed_before
                && (!is_offline || has_progress(&self.before, database, query))
                && !unfinished.iter().any(|writer: &DataFlow| writer.feeds(&flow));
            match entry.is_done {
                true => (entry.last_run, entry.recompute) = (entry.claimed_until.min(now), Vec::new()),
                false => unfinished.push(flow),
            }
        }
        Ok(failures)
    }

    /// Records a query's progress unless it has any. An earlier time would make it overwrite old results.
    pub(super) fn record_progress(
        &mut self,
        database: &'a Database,
        query: &'a ContinuousQuery,
        entry: &Entry,
    ) -> Result<()> {
        let Some(id) = self.before.database(&database.name).map(|database| database.id) else {
            return Ok(());
        };
        let run = ContinuousQueryRun {
            database: id,
            name: query.name.clone(),
            last_run: entry.last_run,
            recompute: entry.recompute.clone(),
            replica_ranges: Vec::new(),
            error: String::new(),
            rewind: None,
        };
        let description = describe_query(database, query);
        let is_present = move |meta: &ClusterMeta| has_progress(meta, database, query);
        let command = Command::RecordContinuousQueryRuns { runs: vec![run] };
        self.ensure(&format!("the progress of {description}"), is_present, |target| target.propose(&command))
            .map(drop)
    }
}

fn has_progress(meta: &ClusterMeta, database: &Database, query: &ContinuousQuery) -> bool {
    let id = meta.database(&database.name).map(|database| database.id);
    meta.continuous_query_runs.iter().any(|run| Some(run.database) == id && run.name == query.name)
}
