//! Finds the new continuous queries whose input would be missing, because the query that writes it does not
//! run. They must be neither created nor caught up: they would store incomplete results, and a later restore
//! would not compute those windows again.

use std::collections::HashMap;

use tidemark_influxql::ast::Statement;
use tidemark_influxql::parse_statement;
use tidemark_meta::ClusterMeta;

use super::{Applier, find_query};
use crate::common::metadata::data_flow::DataFlow;
use crate::common::metadata::{ContinuousQuery, Database, OmissionCause, OmittedQuery};

/// A query that does not run, although another one may read its results.
#[derive(Clone)]
pub(super) struct AbsentInput {
    pub description: String,
    pub cause: OmissionCause,
}

/// The absent input of each unfed query, by the query's database and name.
#[derive(Default)]
pub(super) struct UnfedQueries(HashMap<(String, String), AbsentInput>);

impl UnfedQueries {
    pub(super) fn absent_input(&self, database: &Database, query: &ContinuousQuery) -> Option<&AbsentInput> {
        self.0.get(&(database.name.clone(), query.name.clone()))
    }
}

impl Applier<'_> {
    /// Returns the new queries that depend, directly or not, on one that is omitted or cannot run.
    pub(super) fn find_unfed_queries(&self) -> UnfedQueries {
        let (mut absent, mut readers) = (self.schema.omitted_queries.clone(), Vec::new());
        let cause = if self.schema.is_selection { OmissionCause::Skipped } else { OmissionCause::Failed };
        for (database, query) in self.schema.queries() {
            if !self.is_runnable(database, query) {
                absent.extend(OmittedQuery::new(database, query, cause));
            } else if find_query(&self.before, database, query).is_none() {
                readers.extend(database.parse(query).map(|create| (DataFlow::new(&create.select), create)));
            }
        }
        let mut unfed = UnfedQueries::default();
        while let Some(omitted) = absent.pop() {
            let (writer, cause) = (&omitted.create, omitted.cause);
            let (flow, substitutes) = (DataFlow::new(&writer.select), namesakes(&self.before, &omitted));
            let is_unfed = |(reader, _): &mut (DataFlow, _)| {
                flow.feeds(reader)
                    && !substitutes.iter().any(|it| it.shares_output(&flow) && it.feeds(reader))
            };
            let description = format!("continuous query {} of {}", writer.name, writer.database);
            for (_, reader) in readers.extract_if(.., is_unfed) {
                let input = AbsentInput { description: description.clone(), cause };
                unfed.0.insert((reader.database.clone(), reader.name.clone()), input);
                absent.push(OmittedQuery { create: reader, cause, copy: None });
            }
        }
        unfed
    }
}

/// Returns the data flows of the target's queries that have the name of `omitted`, in its database or in
/// the copy of that.
fn namesakes(target: &ClusterMeta, omitted: &OmittedQuery) -> Vec<DataFlow> {
    let query = &omitted.create;
    let databases = omitted.copy.iter().chain([&query.database]).filter_map(|name| target.database(name));
    let existing = databases.flat_map(|database| &database.continuous_queries);
    let flows =
        existing.filter(|it| it.name == query.name).filter_map(|it| match parse_statement(&it.query) {
            Ok(Statement::CreateContinuousQuery(create)) => Some(DataFlow::new(&create.select)),
            _ => None,
        });
    flows.collect()
}
