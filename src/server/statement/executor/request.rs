//! The settings of the request that a statement belongs to.

use std::sync::Arc;

use tidemark_influxql::ResolvedStatement;
use tidemark_influxql::ast::Statement;
use tidemark_meta::UserInfo;
use tidemark_query::samples::Selector;

use crate::auth::caller::{Caller, Client};

/// Settings that apply to all statements of a request.
#[derive(Debug, Clone, Default)]
pub struct RequestContext {
    /// The default database. [`RequestContext::resolve`] applies it and the default retention policy to each
    /// statement; execution does not read names from here.
    pub database: String,
    pub retention_policy: String,
    /// `None` for the server's own statements, which are neither authorized, audited nor counted for a user.
    pub client: Option<Arc<Client>>,
    /// Set for GET requests, in which mutating statements produce a warning.
    pub read_only: bool,
    /// Monotonic arrival time of the request, whose statements share one `query-timeout`. If `None`, each
    /// statement gets the full timeout.
    pub received_ns: Option<u64>,
    /// Makes a statement fail, instead of warning, if it may miss rows.
    pub needs_current_replicas: bool,
    /// Set if no client awaits the result. A statement then waits for memory as long as it takes.
    pub is_detached: bool,
    /// Set by `advice=true`. Other clients may take any message for a sign of incomplete data.
    pub wants_advice: bool,
    /// Set by `stored_types=true`, for exports.
    pub keeps_stored_types: bool,
    /// The size of a statement's compiled regexes. The request holds one copy, and the statement is charged
    /// for those of the other cores.
    pub regex_bytes: u64,
    /// Set for a Prometheus remote read, whose SELECT then only names the policy and describes the read.
    pub remote_read: Option<Arc<Selector>>,
}

impl RequestContext {
    /// Returns `None` if authentication is not required.
    pub(crate) fn caller(&self) -> Option<&Caller> {
        self.client.as_ref()?.caller.as_ref()
    }

    pub(crate) fn user(&self) -> Option<&UserInfo> {
        self.client.as_ref()?.user()
    }

    /// Fills in the request's default database and retention policy, so that authorization and execution see
    /// the same names.
    pub fn resolve(&self, statement: Statement) -> ResolvedStatement {
        ResolvedStatement::new(statement, &self.database, &self.retention_policy)
    }
}
