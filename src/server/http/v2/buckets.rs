//! `/api/v2/buckets`: lists, creates, changes and drops retention policies.

use std::rc::Rc;
use std::sync::Arc;

use http::Method;
use serde::Deserialize;
use serde_json::{Value, json};
use tidemark_influxql::quote_ident;
use tidemark_meta::apply::{DEFAULT_REPLICAS_MAX, apply};
use tidemark_meta::{
    Bucket, BucketMapping, ClusterMeta, Command, FoundPolicy, ImportedBucket, PLAIN_POLICY, Privilege,
    RetentionPolicyChange, RetentionPolicyInfo,
};
use tidemark_net::http1::RequestBody;

use super::organizations::ORGANIZATION_ID;
use super::request::{BucketName, FoundBucket, Lookup, Request, listed_bucket};
use crate::auth::caller::bounded;
use crate::error::ApiError;
use crate::http::head::Change;
use crate::http::reply::HttpResult;
use crate::http::{Head, Http, reply};

/// The path of one bucket, without its ID.
pub(crate) const BUCKET_PATH: &str = "/api/v2/buckets/";

/// The default `limit` of a listing, as in InfluxDB 1.12.
const PAGE_BUCKETS: usize = 100;

const SECOND_NS: i64 = 1_000_000_000;

/// The body of a POST or a PATCH. Other members, such as `orgID` and `description`, are ignored.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Settings {
    name: Option<String>,
    rp: Option<String>,
    schema_type: Option<String>,
    retention_rules: Option<Vec<RetentionRule>>,
}

#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "camelCase")]
struct RetentionRule {
    /// Zero retains data forever.
    every_seconds: Option<u64>,
    /// Zero derives the duration from `every_seconds`.
    shard_group_duration_seconds: Option<u64>,
}

impl Settings {
    /// Returns the only rule. An empty list retains data forever, and an absent one sets nothing.
    fn rule(&self) -> Result<RetentionRule, ApiError> {
        match self.retention_rules.as_deref() {
            None => Ok(RetentionRule { every_seconds: None, shard_group_duration_seconds: None }),
            Some([]) => Ok(RetentionRule { every_seconds: Some(0), shard_group_duration_seconds: None }),
            Some([rule]) => Ok(*rule),
            Some(_) => Err(ApiError::bad_request("a bucket can have only one retention rule")),
        }
    }
}

impl Http {
    pub(crate) async fn buckets(self: &Rc<Self>, head: &Head, body: RequestBody) -> HttpResult {
        let request = Request::authenticate(self, head).await?;
        let Some(id) = request.path_id(BUCKET_PATH) else {
            return Ok(match head.parts.method {
                Method::POST => reply::json(201, &create(&request, body).await?),
                _ => reply::json(200, &list(&request).await?),
            });
        };
        let is_change = matches!(head.parts.method, Method::PATCH | Method::DELETE);
        let lookup: Lookup = if is_change { ClusterMeta::bucket_by_id } else { listed_bucket };
        let known = lookup(&self.cores.view().current(), &id).map(FoundBucket::new);
        let bucket = match &known {
            Some(known) if known.policy.bucket.imported().is_some() => known.real_name(),
            _ => BucketName::parse(&id)?,
        };
        if is_change {
            // A logged URL ends at its first escape, and clients escape the slash of the ID.
            let text = format!("{} {BUCKET_PATH}{}", head.parts.method, bounded(&id));
            let database = bucket.database.to_owned();
            head.change.replace(Change::Statements { database, text, has_secret: false });
        }
        if bucket.policy.is_empty()
            && head.parts.method != Method::GET
            && ImportedBucket::parse_id(&id).is_none()
        {
            let text = format!("illegal bucket ID {id:?}: use the form \"database/retention-policy\"");
            return Err(ApiError::bad_request(text));
        }
        if bucket.policy.contains('/') {
            return Err(ApiError::not_found("bucket labels, members and owners are not supported"));
        }
        match head.parts.method {
            Method::PATCH => Ok(reply::json(200, &update(&request, &id, body).await?)),
            Method::DELETE => {
                let found = request.find(Privilege::Write, &id, lookup).await?;
                request.execute(&found.database, &format!("DROP {}", found.real_name().clause())).await?;
                Ok(reply::no_content())
            }
            _ => Ok(reply::json(200, &to_json(&request.find(Privilege::Read, &id, lookup).await?))),
        }
    }
}

fn name_in_use(name: &str) -> ApiError {
    ApiError::new(422, format!("bucket with name {name} already exists"))
}

/// Returns the imported bucket whose senders use `name`, as its ID, its name or a mapping.
fn imported_as<'m>(meta: &'m ClusterMeta, name: &str) -> Option<FoundPolicy<'m>> {
    let BucketName { database, policy } = BucketName::new(name);
    let is_mapping = |(_, found): &FoundPolicy<'_>| {
        found.bucket.imported().is_some_and(|it| it.has_mapping(database, policy))
    };
    meta.imported_bucket(name).or_else(|| meta.write_destination(database, policy).filter(is_mapping))
}

async fn create(request: &Request<'_>, body: RequestBody) -> Result<Value, ApiError> {
    request.require_admin()?;
    let settings: Settings = request.read_json(body).await?;
    let name = settings.name.as_deref().unwrap_or_default();
    let mut bucket = BucketName::parse(name)?;
    // The Python client sends "0" by default.
    let rp = settings.rp.as_deref().filter(|name| !["", "0"].contains(name));
    request.http.cores.catch_up().await;
    let meta = request.http.cores.view().current();
    if imported_as(&meta, name).is_some() {
        return Err(name_in_use(name));
    }
    let is_plain = bucket.policy.is_empty();
    if is_plain {
        let policy = rp.unwrap_or(PLAIN_POLICY);
        if meta.retention_policy(bucket.database, "").is_some_and(|default| default.name != policy) {
            return Err(name_in_use(name));
        }
        bucket.policy = policy;
    }
    if let Some(other) = rp.filter(|name| *name != bucket.policy) {
        return Err(ApiError::bad_request(format!(
            "two retention policies specified: {:?} differs from {other:?}",
            bucket.policy
        )));
    }
    if !matches!(settings.schema_type.as_deref(), None | Some("" | "implicit")) {
        return Err(ApiError::bad_request("the only supported schemaType is \"implicit\""));
    }
    let rule = settings.rule()?;
    let duration = format!("DURATION {}s", rule.every_seconds.unwrap_or(0));
    let shards = format!("SHARD DURATION {}s", rule.shard_group_duration_seconds.unwrap_or(0));
    let statement = match meta.database(bucket.database) {
        None => {
            let (database, policy) = (quote_ident(bucket.database), quote_ident(bucket.policy));
            format!("CREATE DATABASE {database} WITH {duration} {shards} NAME {policy}")
        }
        Some(database) => {
            // The API has no replication factor. A repeated request must not conflict with the first one.
            let model = database.retention_policy(bucket.policy).or(database.retention_policy(""));
            let data_nodes = meta.nodes.iter().filter(|node| node.is_data).count() as u32;
            let replicas = model.map_or(data_nodes.clamp(1, DEFAULT_REPLICAS_MAX), |model| model.replica_n);
            let default = if is_plain { " DEFAULT" } else { "" };
            format!("CREATE {} {duration} REPLICATION {replicas} {shards}{default}", bucket.clause())
        }
    };
    request.execute(bucket.database, &statement).await?;
    Ok(to_json(&request.find_changed(bucket).await?))
}

async fn update(request: &Request<'_>, id: &str, body: RequestBody) -> Result<Value, ApiError> {
    request.require_admin()?;
    let settings: Settings = request.read_json(body).await?;
    let found = request.find(Privilege::Write, id, ClusterMeta::bucket_by_id).await?;
    let (meta, bucket) = (request.http.cores.view().current(), found.real_name());
    let new_name = settings.name.as_deref().filter(|name| !name.is_empty() && *name != found.listed_name());
    let is_imported = found.policy.bucket.imported().is_some();
    let renamed = match new_name {
        None => bucket,
        Some(name) if imported_as(&meta, name).is_some_and(|(_, it)| it.id != found.policy.id) => {
            return Err(name_in_use(name));
        }
        Some(name) if name == bucket.database && found.is_default => bucket,
        // An imported bucket stores its name, so the policy keeps its own.
        Some(name) if is_imported && !name.contains('/') && meta.database(name).is_none() => bucket,
        Some(name) => BucketName::parse(name)?,
    };
    if renamed.database != bucket.database {
        return Err(ApiError::bad_request(format!("cannot move bucket \"{bucket}\" to another database")));
    }
    if renamed.policy.is_empty() {
        return Err(ApiError::bad_request(format!("\"{renamed}\" is the name of the default policy")));
    }
    let rule = fit_shard_groups(settings.rule()?, &found.policy);
    check_rule(rule, bucket, &meta)?;
    let changes = duration_clauses(rule);
    // A shorter duration deletes data, so it comes last and takes effect only if the request succeeds.
    if renamed != bucket {
        request.execute(bucket.database, &bucket.rename_to(renamed.policy)).await?;
    }
    match (new_name, &found.policy.bucket) {
        (None, _) | (_, Bucket::Derived) => {}
        (Some(_), Bucket::Plain) => request.set_bucket(&found, Bucket::Derived).await?,
        (Some(name), Bucket::Imported(old)) => {
            let origin = BucketMapping { database: renamed.database.into(), policy: renamed.policy.into() };
            let new = old.renamed(name, origin);
            request.set_bucket(&found, Bucket::Imported(Arc::new(new))).await?;
        }
    }
    if !changes.is_empty() {
        request.execute(bucket.database, &format!("ALTER {}{changes}", renamed.clause())).await?;
    }
    Ok(to_json(&request.find_changed(renamed).await?))
}

/// Makes `rule` derive the shard group duration if the current one exceeds the new retention period.
fn fit_shard_groups(rule: RetentionRule, policy: &RetentionPolicyInfo) -> RetentionRule {
    let group_seconds = (policy.shard_group_duration / SECOND_NS) as u64;
    let needs_shorter_groups = rule.every_seconds.is_some_and(|every| (1..group_seconds).contains(&every));
    let shard_seconds = rule.shard_group_duration_seconds.or(needs_shorter_groups.then_some(0));
    RetentionRule { shard_group_duration_seconds: shard_seconds, ..rule }
}

/// Tries `rule` on a copy of the metadata, so that an invalid request fails before it renames the bucket.
fn check_rule(rule: RetentionRule, bucket: BucketName<'_>, meta: &ClusterMeta) -> Result<(), ApiError> {
    let to_nanoseconds = |seconds: u64| {
        i64::try_from(i128::from(seconds) * i128::from(SECOND_NS))
            .map_err(|_| ApiError::bad_request(format!("a duration of {seconds} seconds is too long")))
    };
    let change = RetentionPolicyChange {
        duration: rule.every_seconds.map(to_nanoseconds).transpose()?,
        shard_group_duration: rule.shard_group_duration_seconds.map(to_nanoseconds).transpose()?,
        ..Default::default()
    };
    let (database, name) = (bucket.database.to_owned(), bucket.policy.to_owned());
    let outcome = apply(&mut meta.clone(), &Command::AlterRetentionPolicy { database, name, change });
    outcome.map(drop).map_err(|error| ApiError::bad_request(error.to_string()))
}

/// Returns the clauses of `ALTER RETENTION POLICY` that apply `rule`.
fn duration_clauses(rule: RetentionRule) -> String {
    [("DURATION", rule.every_seconds), ("SHARD DURATION", rule.shard_group_duration_seconds)]
        .into_iter()
        .filter_map(|(clause, seconds)| Some(format!(" {clause} {}s", seconds?)))
        .collect()
}

/// Returns one page of the buckets that the user may read.
async fn list(request: &Request<'_>) -> Result<Value, ApiError> {
    let parameters = &request.head.parameters;
    let number = |name: &str, default: usize| match parameters.get(name) {
        "" => Ok(default),
        text => text.parse().map_err(|_| ApiError::bad_request(format!("invalid {name} {text:?}"))),
    };
    let (limit, mut offset) = (number("limit", PAGE_BUCKETS)?, number("offset", 0)?);
    request.http.cores.catch_up().await;
    let meta = request.http.cores.view().current();
    let buckets = request.readable_buckets(&meta, ["name", "id"]);
    if let Some(after) = parameters.find("after").filter(|name| !name.is_empty()) {
        if offset > 0 {
            return Err(ApiError::bad_request("\"offset\" and \"after\" cannot be combined"));
        }
        let id = listed_bucket(&meta, after).map(|(_, policy)| policy.id);
        let position = buckets.iter().position(|(_, policy)| Some(policy.id) == id);
        offset = 1 + position.ok_or_else(|| ApiError::not_found(format!("bucket not found: {after:?}")))?;
    }
    let end = if limit == 0 { usize::MAX } else { offset.saturating_add(limit) };
    let mut links = json!({"self": "/api/v2/buckets"});
    if end < buckets.len() {
        links["next"] = format!("/api/v2/buckets?limit={limit}&offset={end}").into();
    }
    let page = buckets.iter().take(end).skip(offset).map(|found| to_json(&FoundBucket::new(*found)));
    Ok(json!({"links": links, "buckets": page.collect::<Value>()}))
}

fn to_json(bucket: &FoundBucket) -> Value {
    let policy = &bucket.policy;
    json!({
        "id": bucket.id(),
        "name": bucket.listed_name(),
        "orgID": ORGANIZATION_ID,
        "type": "user",
        "rp": policy.name,
        "schemaType": "implicit",
        "retentionRules": [{
            "type": "expire",
            "everySeconds": policy.duration / SECOND_NS,
            "shardGroupDurationSeconds": policy.shard_group_duration / SECOND_NS,
        }],
    })
}
