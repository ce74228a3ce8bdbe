//! The steps that the handlers share: reading JSON, finding a bucket, and running generated statements.

use std::cell::OnceCell;
use std::fmt;
use std::rc::Rc;
use std::sync::Arc;

use serde::de::DeserializeOwned;
use tidemark_influxql::{parse_statement, quote_ident};
use tidemark_memory::Reservation;
use tidemark_meta::{ClusterMeta, MetaError, Privilege, RetentionPolicyInfo};
use tidemark_net::http1::{RequestBody, content_length};
use tidemark_query::error::QueryError;
use tidemark_query::result::DiscardSink;

use crate::auth::caller::Caller;
use crate::auth::privilege;
use crate::error::ApiError;
use crate::http::audit::describe_statements;
use crate::http::head::Change;
use crate::http::memory::{grow_query, query_claim};
use crate::http::query_text::INLINE_PARSE_BYTES_MAX;
use crate::http::{Head, Http, parameters};
use crate::statement::executor::RequestContext;

/// Bodies and the statements made from them are parsed on the core.
const BODY_BYTES_MAX: u64 = INLINE_PARSE_BYTES_MAX as u64;

/// The most memory that one byte of a body takes as JSON, as a statement, and as its syntax tree.
pub(super) const EXPANSION: u64 = 128;

/// The policy of a bucket that was created with a plain name. It cannot be `autogen`, because clients know
/// those policies as `database/autogen`.
pub(super) const UNNAMED_POLICY: &str = "_bucket";

/// The name of a bucket, which is also its ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct BucketName<'a> {
    pub database: &'a str,
    /// Empty selects the default policy.
    pub policy: &'a str,
}

impl<'a> BucketName<'a> {
    pub(super) fn new(name: &'a str) -> Self {
        let (database, policy) = name.split_once('/').unwrap_or((name, ""));
        Self { database, policy }
    }

    /// Like [`new`](Self::new), but fails if a part of the name is empty.
    pub(super) fn parse(name: &'a str) -> Result<Self, ApiError> {
        let bucket = Self::new(name);
        if bucket.database.is_empty()
            || (bucket.policy.is_empty() && name.contains('/'))
            || name.contains(char::is_control)
        {
            return Err(ApiError::bad_request(format!(
                "illegal bucket name {name:?}: use \"database\" or \"database/retention-policy\""
            )));
        }
        Ok(bucket)
    }

    pub(super) fn is_default(self, meta: &ClusterMeta) -> bool {
        meta.retention_policy(self.database, "").is_some_and(|default| default.name == self.policy)
    }

    /// Returns the name that responses show. The ID always has both parts, because the default can change.
    pub(super) fn listed_name(self, meta: &ClusterMeta) -> String {
        let is_plain = self.policy == UNNAMED_POLICY && self.is_default(meta);
        if is_plain { self.database.to_owned() } else { self.to_string() }
    }

    /// Returns the words that name the policy in InfluxQL.
    pub(super) fn clause(self) -> String {
        format!("RETENTION POLICY {} ON {}", quote_ident(self.policy), quote_ident(self.database))
    }
}

impl fmt::Display for BucketName<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.policy {
            "" => f.write_str(self.database),
            policy => write!(f, "{}/{policy}", self.database),
        }
    }
}

/// An authenticated request.
pub(super) struct Request<'a> {
    pub http: &'a Http,
    pub head: &'a Head,
    /// `None` only if authentication is disabled.
    caller: Option<Caller>,
    memory: OnceCell<Reservation>,
}

impl<'a> Request<'a> {
    pub(super) async fn authenticate(http: &'a Rc<Http>, head: &'a Head) -> Result<Self, ApiError> {
        http.refuse_if_fenced()?;
        let caller = http.authenticate(head).await?;
        if http.config.http.auth_enabled && caller.is_none() {
            return Err(ApiError::forbidden("create admin user first or disable authentication"));
        }
        Ok(Self { http, head, caller, memory: OnceCell::new() })
    }

    /// Returns the decoded rest of the path, if it starts with `prefix`.
    pub(super) fn path_id(&self, prefix: &str) -> Option<String> {
        // A plus sign is a space only in a query string.
        Some(parameters::decode(&self.head.parts.uri.path().strip_prefix(prefix)?.replace('+', "%2B")))
    }

    /// Returns the database and policy of each bucket that the user may read. `filters` are the parameters
    /// that can select one bucket.
    pub(super) fn readable_buckets<'m>(
        &self,
        meta: &'m ClusterMeta,
        filters: [&str; 2],
    ) -> Vec<(&'m str, &'m RetentionPolicyInfo)> {
        let mut buckets = Vec::new();
        for database in meta.databases.iter().filter(|it| self.has_privilege(Privilege::Read, &it.name)) {
            buckets.extend(database.retention_policies.iter().map(|it| (database.name.as_str(), &**it)));
        }
        for name in filters.iter().map(|it| self.head.parameters.get(it)).filter(|name| !name.is_empty()) {
            let BucketName { database, policy } = BucketName::new(name);
            let id = meta.retention_policy(database, policy).map(|policy| policy.id);
            buckets.retain(|(_, policy)| Some(policy.id) == id);
        }
        buckets
    }

    fn has_privilege(&self, privilege: Privilege, database: &str) -> bool {
        self.caller.as_ref().is_none_or(|caller| caller.user.is_authorized(privilege, database))
    }

    /// Checks a privilege before any lookup, so that errors do not reveal which buckets exist.
    pub(super) fn require(&self, privilege: Privilege, database: &str) -> Result<(), ApiError> {
        match self.has_privilege(privilege, database) {
            true => Ok(()),
            false => Err(ApiError::forbidden(format!("{} on {database:?} is required", privilege.name()))),
        }
    }

    pub(super) fn require_admin(&self) -> Result<(), ApiError> {
        match self.caller.as_ref().is_none_or(|caller| caller.user.admin) {
            true => Ok(()),
            false => Err(ApiError::forbidden("admin privilege is required")),
        }
    }

    pub(super) async fn read_json<T: DeserializeOwned>(&self, body: RequestBody) -> Result<T, ApiError> {
        let pool = &self.http.pools.queries;
        let length = content_length(&self.head.parts.headers).unwrap_or(0).min(BODY_BYTES_MAX);
        let body = body.with_headroom(query_claim(&pool.empty(), EXPANSION * length));
        let (body, mut memory) =
            self.http.read_body_in(pool, self.head, body, BODY_BYTES_MAX).await?.into_parts();
        grow_query(&mut memory, EXPANSION * body.len() as u64).await?;
        let _ = self.memory.set(memory);
        serde_json::from_slice(&body)
            .map_err(|error| ApiError::bad_request(format!("cannot parse request body: {error}")))
    }

    /// Returns a bucket's retention policy from the latest metadata, or fails with 404.
    pub(super) async fn find(&self, bucket: BucketName<'_>) -> Result<Arc<RetentionPolicyInfo>, ApiError> {
        self.http.cores.catch_up().await;
        let meta = self.http.cores.view().current();
        let policy = meta.retention_policy(bucket.database, bucket.policy).cloned();
        policy.ok_or_else(|| ApiError::not_found(format!("bucket not found: \"{bucket}\"")))
    }

    /// Authorizes and runs one statement that makes a change.
    pub(super) async fn execute(&self, database: &str, text: &str) -> Result<(), ApiError> {
        let (http, head) = (self.http, self.head);
        let statement =
            parse_statement(text).map_err(|error| ApiError::bad_request(format!("{text}: {error}")))?;
        let client = Some(head.client(self.caller.clone()));
        let context = RequestContext { database: database.to_owned(), client, ..Default::default() };
        let statements = [context.resolve(statement)];
        head.change.replace(describe_statements(&statements));
        http.authorize_changes(head, &head.parameters, self.caller.is_some(), &statements)?;
        if http.config.http.auth_enabled {
            privilege::authorize(&statements, context.user(), &http.cores.view().current())
                .map_err(ApiError::forbidden)?;
        }
        http.cores.refuse_if_draining().map_err(ApiError::overload)?;
        head.change.replace(Change::None);
        http.executor.execute(&statements[0], &context, &mut DiscardSink).await.map_err(to_api_error)
    }
}

fn to_api_error(error: QueryError) -> ApiError {
    let text = error.to_string();
    match error {
        QueryError::Meta(MetaError::Unavailable(_)) => ApiError::overload(text),
        QueryError::NotFound(_) => ApiError::not_found(text),
        QueryError::Meta(MetaError::RetentionPolicyExists) => ApiError::new(422, text),
        QueryError::Statement(_) | QueryError::Meta(_) => ApiError::bad_request(text),
        QueryError::Overloaded | QueryError::Timeout | QueryError::Shutdown => ApiError::overload(text),
        QueryError::Engine(error) => error.into(),
        _ => ApiError::internal(text),
    }
}
