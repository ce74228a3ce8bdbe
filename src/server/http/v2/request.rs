//! The steps that the handlers share: reading JSON, finding a bucket, and running generated statements.

use std::cell::OnceCell;
use std::fmt;
use std::rc::Rc;
use std::sync::Arc;

use serde::de::DeserializeOwned;
use tidemark_influxql::parse_statement;
use tidemark_meta::{MetaError, Privilege, RetentionPolicyInfo, UserInfo};
use tidemark_net::http1::{RequestBody, content_length};
use tidemark_net::pool::Reservation;
use tidemark_query::error::QueryError;
use tidemark_query::result::DiscardSink;

use crate::auth::privilege;
use crate::error::ApiError;
use crate::http::memory::{grow_query, query_claim};
use crate::http::query_text::INLINE_PARSE_BYTES_MAX;
use crate::http::{Head, Http};
use crate::statement::executor::RequestContext;

/// Bodies and the statements made from them are parsed on the core.
const BODY_BYTES_MAX: u64 = INLINE_PARSE_BYTES_MAX as u64;

/// The most memory that one byte of a body takes as JSON, as a statement, and as its syntax tree.
pub(super) const EXPANSION: u64 = 128;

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

    /// Like [`new`](Self::new), but fails unless the name has both parts.
    pub(super) fn qualified(name: &'a str) -> Result<Self, ApiError> {
        let bucket = Self::new(name);
        if bucket.database.is_empty() || bucket.policy.is_empty() || name.contains(char::is_control) {
            return Err(ApiError::bad_request(format!(
                "illegal bucket name {name:?}: use the form \"database/retention-policy\""
            )));
        }
        Ok(bucket)
    }
}

impl fmt::Display for BucketName<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.database, self.policy)
    }
}

/// An authenticated request.
pub(super) struct Request<'a> {
    pub http: &'a Http,
    pub head: &'a Head,
    /// `None` only if authentication is disabled.
    user: Option<UserInfo>,
    memory: OnceCell<Reservation>,
}

impl<'a> Request<'a> {
    pub(super) async fn authenticate(http: &'a Rc<Http>, head: &'a Head) -> Result<Self, ApiError> {
        http.refuse_if_fenced()?;
        let user = http.authenticate(head).await?;
        if http.config.http.auth_enabled && user.is_none() {
            return Err(ApiError::forbidden("create admin user first or disable authentication"));
        }
        Ok(Self { http, head, user, memory: OnceCell::new() })
    }

    pub(super) fn has_privilege(&self, privilege: Privilege, database: &str) -> bool {
        self.user.as_ref().is_none_or(|user| user.is_authorized(privilege, database))
    }

    /// Checks a privilege before any lookup, so that errors do not reveal which buckets exist.
    pub(super) fn require(&self, privilege: Privilege, database: &str) -> Result<(), ApiError> {
        match self.has_privilege(privilege, database) {
            true => Ok(()),
            false => Err(ApiError::forbidden(format!("{} on {database:?} is required", privilege.name()))),
        }
    }

    pub(super) fn require_admin(&self) -> Result<(), ApiError> {
        match self.user.as_ref().is_none_or(|user| user.admin) {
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
        let (http, user) = (self.http, self.user.as_ref());
        let statement =
            parse_statement(text).map_err(|error| ApiError::bad_request(format!("{text}: {error}")))?;
        http.authorize_changes(self.head, &self.head.parameters, user, std::slice::from_ref(&statement))?;
        let context =
            RequestContext { database: database.to_owned(), user: user.cloned(), ..Default::default() };
        let statement = context.resolve(statement);
        if http.config.http.auth_enabled {
            privilege::authorize(std::slice::from_ref(&statement), user, &http.cores.view().current())
                .map_err(ApiError::forbidden)?;
        }
        http.cores.refuse_if_draining().map_err(ApiError::overload)?;
        http.executor.execute(&statement, &context, &mut DiscardSink).await.map_err(to_api_error)
    }
}

fn to_api_error(error: QueryError) -> ApiError {
    let text = error.to_string();
    match error {
        _ if text.starts_with(&MetaError::Unavailable(String::new()).to_string()) => ApiError::overload(text),
        _ if error.is_not_found() => ApiError::not_found(text),
        QueryError::Statement(_) => ApiError::bad_request(text),
        QueryError::Timeout | QueryError::Shutdown => ApiError::overload(text),
        QueryError::Engine(error) => error.into(),
        _ => ApiError::internal(text),
    }
}
