//! One statement on its way through the executor, and what its failure says about its effect.

use std::cell::Cell;

use tidemark_influxql::ResolvedStatement;
use tidemark_meta::MetaError;
use tidemark_query::error::{QueryError, Result};
use tidemark_query::into::KeptWindows;
use tidemark_runtime::PlainError;

use super::request::RequestContext;
use crate::auth::audit::Outcome;

pub(super) struct Job<'a> {
    pub resolved: &'a ResolvedStatement,
    pub request: &'a RequestContext,
    /// The windows in which `SELECT … INTO` replaces no results.
    pub kept: Option<&'a KeptWindows>,
    /// Whether the current attempt runs without the metadata lease.
    pub lacks_lease: Cell<bool>,
    stage: Cell<Stage>,
}

/// How far a statement has come. It never goes back.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Stage {
    Waiting,
    /// The statement is executing, so only the kind of an error shows that it had no effect.
    Started,
    /// The statement has lost its authorization.
    Denied,
    /// The statement may have had an effect, whatever its result.
    MayHaveChanged,
}

impl<'a> Job<'a> {
    pub(super) fn new(
        resolved: &'a ResolvedStatement,
        request: &'a RequestContext,
        kept: Option<&'a KeptWindows>,
    ) -> Self {
        Self { resolved, request, kept, lacks_lease: Cell::new(false), stage: Cell::new(Stage::Waiting) }
    }

    pub(super) fn reach(&self, stage: Stage) {
        self.stage.set(self.stage.get().max(stage));
    }

    /// Returns the error for a statement that is no longer authorized.
    pub(super) fn deny(&self, reason: &PlainError) -> QueryError {
        self.reach(Stage::Denied);
        QueryError::statement(format!("error authorizing query: {reason}"))
    }

    pub(super) fn outcome(&self, result: &Result<()>) -> Outcome {
        use QueryError::*;
        let Err(error) = result else { return Outcome::Ok };
        match (self.stage.get(), error) {
            (Stage::Denied, _) => Outcome::Denied,
            (Stage::Started, Meta(MetaError::Unavailable(_))) => Outcome::Unknown,
            (Stage::Waiting, _) | (Stage::Started, Statement(_) | NotFound(_) | Meta(_) | MixedTypes(_)) => {
                Outcome::Failed
            }
            (Stage::Started | Stage::MayHaveChanged, _) => Outcome::Unknown,
        }
    }
}

#[cfg(test)]
mod tests {
    use tidemark_influxql::ast::Statement;

    use super::*;

    #[test]
    fn error_counts_as_failed_only_if_nothing_can_have_changed() {
        let request = RequestContext::default();
        let resolved = request.resolve(Statement::DropShard { id: 1 });
        let check = |stage, error: QueryError, expected| {
            let job = Job::new(&resolved, &request, None);
            job.reach(stage);
            assert_eq!(job.outcome(&Err(error.clone())), expected, "{stage:?}: {error}");
        };
        check(Stage::Waiting, QueryError::Timeout, Outcome::Failed);
        check(Stage::Started, MetaError::UserExists.into(), Outcome::Failed);
        check(Stage::Started, MetaError::Unavailable(String::new()).into(), Outcome::Unknown);
        check(Stage::Started, QueryError::Timeout, Outcome::Unknown);
        check(Stage::Denied, QueryError::statement(""), Outcome::Denied);
        check(Stage::MayHaveChanged, MetaError::Conflict.into(), Outcome::Unknown);
    }
}
