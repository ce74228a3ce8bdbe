//! Finds the new continuous queries whose input would be missing, because the query that writes it does not
//! run. They must be neither created nor caught up: they would store incomplete results, and a later restore
//! would not compute those windows again.

use std::collections::HashMap;

use tidemark_influxql::ast::{CreateContinuousQuery, Statement};
use tidemark_influxql::parse_statement;
use tidemark_meta::ClusterMeta;

use super::{Applier, find_query};
use crate::common::metadata::data_flow::DataFlow;
use crate::common::metadata::{ContinuousQuery, Database, OmissionCause};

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
        let mut absent =
            Vec::from_iter(self.schema.omitted_queries.iter().map(|it| (it.create.clone(), it.cause)));
        let mut readers = Vec::new();
        for (database, query) in self.schema.queries() {
            let Ok(create) = database.parse(query) else { continue };
            match (find_query(&self.before, database, query).is_none(), self.is_runnable(database, query)) {
                (true, true) => readers.push((DataFlow::new(&create.select), create)),
                (false, true) => {}
                // It is created, and it did not run in the source either.
                (true, false) if self.schema.is_whole => {}
                (_, false) => absent.push((create, OmissionCause::Skipped)),
            }
        }
        let mut unfed = UnfedQueries::default();
        while let Some((writer, cause)) = absent.pop() {
            let (flow, substitutes) = (DataFlow::new(&writer.select), namesakes(&self.before, &writer));
            let is_unfed = |(reader, _): &mut (DataFlow, _)| {
                flow.feeds(reader)
                    && !substitutes.iter().any(|it| it.shares_output(&flow) && it.feeds(reader))
            };
            let description = format!("continuous query {} of {}", writer.name, writer.database);
            for (_, reader) in readers.extract_if(.., is_unfed) {
                let input = AbsentInput { description: description.clone(), cause };
                unfed.0.insert((reader.database.clone(), reader.name.clone()), input);
                absent.push((reader, cause));
            }
        }
        unfed
    }
}

/// Returns the data flows of the target's queries that have the name of `query`. They may be in any database,
/// because a renamed copy has its own.
fn namesakes(target: &ClusterMeta, query: &CreateContinuousQuery) -> Vec<DataFlow> {
    let existing = target.databases.iter().flat_map(|database| &database.continuous_queries);
    let flows =
        existing.filter(|it| it.name == query.name).filter_map(|it| match parse_statement(&it.query) {
            Ok(Statement::CreateContinuousQuery(create)) => Some(DataFlow::new(&create.select)),
            _ => None,
        });
    flows.collect()
}
