//! The steps that the handlers share: reading JSON, finding a bucket, and running generated statements.

use std::cell::OnceCell;
use std::fmt;
use std::rc::Rc;
use std::sync::Arc;

use serde::de::DeserializeOwned;
use tidemark_influxql::{ResolvedStatement, parse_statement, quote_ident};
use tidemark_memory::Reservation;
use tidemark_meta::{
    Bucket, ClusterMeta, Command, FoundPolicy, MetaError, PLAIN_POLICY, Privilege, RetentionPolicyInfo,
};
use tidemark_net::http1::{RequestBody, content_length};
use tidemark_query::error::QueryError;
use tidemark_query::result::DiscardSink;

use crate::auth::caller::Caller;
use crate::auth::privilege;
use crate::error::ApiError;
use crate::http::audit::{describe_command, describe_statements};
use crate::http::head::Change;
use crate::http::memory::{grow_query, query_claim};
use crate::http::query_text::INLINE_PARSE_BYTES_MAX;
use crate::http::{Head, Http, parameters};
use crate::statement::executor::RequestContext;

/// Bodies and the statements made from them are parsed on the core.
const BODY_BYTES_MAX: u64 = INLINE_PARSE_BYTES_MAX as u64;

/// The most memory that one byte of a body takes as JSON, as a statement, and as its syntax tree.
pub(super) const EXPANSION: u64 = 128;

/// One of the ways to find a bucket by a client's text.
pub(super) type Lookup = for<'m> fn(&'m ClusterMeta, &str) -> Option<FoundPolicy<'m>>;

/// Finds a bucket by its ID or name. It follows no mapping or alias, because clients drop a bucket by looking
/// up its name, and must not find another one when they try again.
pub(super) fn listed_bucket<'m>(meta: &'m ClusterMeta, name: &str) -> Option<FoundPolicy<'m>> {
    meta.imported_bucket(name).or_else(|| meta.bucket_by_id(name)).or_else(|| {
        let database = meta.database(name.strip_suffix('/').unwrap_or(name))?;
        Some((&**database, database.retention_policy("")?))
    })
}

/// A bucket as it was at the time of its lookup.
pub(super) struct FoundBucket {
    pub database: String,
    pub policy: Arc<RetentionPolicyInfo>,
    pub is_default: bool,
}

impl FoundBucket {
    pub(super) fn new((database, policy): FoundPolicy<'_>) -> Self {
        let is_default = database.default_retention_policy == policy.name;
        Self { database: database.name.clone(), policy: Arc::clone(policy), is_default }
    }

    pub(super) fn real_name(&self) -> BucketName<'_> {
        BucketName { database: &self.database, policy: &self.policy.name }
    }

    /// Returns the ID that responses show. It is never a database alone, because the default can change.
    pub(super) fn id(&self) -> String {
        match &self.policy.bucket {
            Bucket::Derived => self.real_name().to_string(),
            Bucket::Plain => format!("{}/{PLAIN_POLICY}", self.database),
            Bucket::Imported(bucket) => format!("{:016x}", bucket.id),
        }
    }

    /// Returns the name that responses show.
    pub(super) fn listed_name(&self) -> String {
        match self.policy.bucket.imported() {
            Some(bucket) => bucket.name.clone(),
            None if self.is_default && self.policy.is_plain_bucket() => self.database.clone(),
            None => self.real_name().to_string(),
        }
    }
}

/// The names of a database and a policy, written as `database/policy`.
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

    /// Returns the words that name the policy in InfluxQL.
    pub(super) fn clause(self) -> String {
        format!("RETENTION POLICY {} ON {}", quote_ident(self.policy), quote_ident(self.database))
    }

    /// Returns the statement that renames the policy.
    pub(super) fn rename_to(self, policy: &str) -> String {
        format!("ALTER {} RENAME TO {}", self.clause(), quote_ident(policy))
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

    /// Returns the buckets that the user may read. `filters` are the parameters that can select one bucket.
    pub(super) fn readable_buckets<'m>(
        &self,
        meta: &'m ClusterMeta,
        filters: [&str; 2],
    ) -> Vec<FoundPolicy<'m>> {
        let mut buckets = Vec::new();
        for database in meta.databases.iter().filter(|it| self.has_privilege(Privilege::Read, &it.name)) {
            buckets.extend(database.retention_policies.iter().map(|it| (&**database, it)));
        }
        for name in filters.iter().map(|it| self.head.parameters.get(it)).filter(|name| !name.is_empty()) {
            let id = listed_bucket(meta, name).map(|(_, policy)| policy.id);
            buckets.retain(|(_, policy)| Some(policy.id) == id);
        }
        buckets
    }

    fn has_privilege(&self, privilege: Privilege, database: &str) -> bool {
        self.caller.as_ref().is_none_or(|caller| caller.user.is_authorized(privilege, database))
    }

    /// Checks a privilege on the database of the bucket `name`, or on the one in `name` if there is no such
    /// bucket. The error is the same in both cases, so that it does not reveal which buckets exist.
    pub(super) fn require(&self, privilege: Privilege, name: &str, lookup: Lookup) -> Result<(), ApiError> {
        let (meta, given) = (self.http.cores.view().current(), BucketName::new(name).database);
        match self.has_privilege(privilege, lookup(&meta, name).map_or(given, |(database, _)| &database.name))
        {
            true => Ok(()),
            false => Err(ApiError::forbidden(format!("{} on {given:?} is required", privilege.name()))),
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

    /// Returns a bucket from the latest metadata. Fails with 403 without the privilege, and else with 404.
    pub(super) async fn find(
        &self,
        privilege: Privilege,
        name: &str,
        lookup: Lookup,
    ) -> Result<FoundBucket, ApiError> {
        self.http.cores.catch_up().await;
        self.require(privilege, name, lookup)?;
        let found = lookup(&self.http.cores.view().current(), name).map(FoundBucket::new);
        found.ok_or_else(|| ApiError::not_found(format!("bucket not found: \"{name}\"")))
    }

    /// Returns the bucket that a request has just changed.
    pub(super) async fn find_changed(&self, bucket: BucketName<'_>) -> Result<FoundBucket, ApiError> {
        self.find(Privilege::Read, &bucket.to_string(), ClusterMeta::bucket_by_id).await
    }

    /// Parses and authorizes one statement that makes a change.
    fn authorize(&self, database: &str, text: &str) -> Result<(ResolvedStatement, RequestContext), ApiError> {
        let (http, head) = (self.http, self.head);
        let statement =
            parse_statement(text).map_err(|error| ApiError::bad_request(format!("{text}: {error}")))?;
        let client = Some(head.client(self.caller.clone()));
        let context = RequestContext { database: database.to_owned(), client, ..Default::default() };
        let statement = context.resolve(statement);
        let statements = std::slice::from_ref(&statement);
        head.change.replace(describe_statements(statements));
        http.authorize_changes(head, &head.parameters, self.caller.is_some(), statements)?;
        if http.config.http.auth_enabled {
            privilege::authorize(statements, context.user(), &http.cores.view().current())
                .map_err(ApiError::forbidden)?;
        }
        http.cores.refuse_if_draining().map_err(ApiError::overload)?;
        Ok((statement, context))
    }

    /// Authorizes and runs one statement that makes a change.
    pub(super) async fn execute(&self, database: &str, text: &str) -> Result<(), ApiError> {
        let (statement, context) = self.authorize(database, text)?;
        self.head.change.replace(Change::None);
        self.http.executor.execute(&statement, &context, &mut DiscardSink).await.map_err(to_api_error)
    }

    /// Changes the ID or name of a bucket. No statement does that, so it is authorized like a rename.
    pub(super) async fn set_bucket(&self, found: &FoundBucket, bucket: Bucket) -> Result<(), ApiError> {
        let (meta, name) = (self.http.cores.view().current(), found.real_name());
        let missing = || ApiError::not_found(format!("bucket not found: \"{name}\""));
        let (database, policy) = meta.policy_by_id(found.policy.id).ok_or_else(missing)?;
        self.authorize(&database.name, &name.rename_to(&policy.name))?;
        let command =
            Command::SetBucket { database: database.name.clone(), policy: policy.name.clone(), bucket };
        self.head.change.replace(describe_command(&command));
        let outcome = self.http.cores.propose(command.bind(&meta, Vec::new())).await;
        outcome.map(drop).map_err(|error| to_api_error(error.into()))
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
