//! `/api/v2/dbrps`: the database and retention policy under which InfluxQL finds each bucket.
//!
//! A bucket is a retention policy, so it has one mapping. An imported bucket may have brought others. All of
//! them share the bucket's ID.

use std::iter;
use std::rc::Rc;

use http::Method;
use serde::Deserialize;
use serde_json::{Value, json};
use tidemark_meta::apply::check_name;
use tidemark_meta::{Bucket, Feature, PLAIN_POLICY, Privilege};
use tidemark_net::http1::RequestBody;

use super::organizations::ORGANIZATION_ID;
use super::request::{BucketName, FoundBucket, Request, listed_bucket};
use crate::error::ApiError;
use crate::http::reply::HttpResult;
use crate::http::{Head, Http, reply};

/// The path of one mapping, without its ID.
pub(crate) const MAPPING_PATH: &str = "/api/v2/dbrps/";

#[derive(Deserialize)]
struct NewMapping {
    #[serde(rename = "bucketID")]
    bucket_id: String,
    database: String,
    retention_policy: String,
    default: Option<bool>,
}

impl Http {
    pub(crate) async fn mappings(self: &Rc<Self>, head: &Head, body: RequestBody) -> HttpResult {
        let request = Request::authenticate(self, head).await?;
        if head.parts.method == Method::POST {
            return Ok(reply::json(201, &create(&request, body).await?));
        }
        let content = match request.path_id(MAPPING_PATH) {
            None => list(&request).await,
            Some(id) => {
                BucketName::parse(&id)?;
                own_mapping(&request.find(Privilege::Read, &id, listed_bucket).await?)
            }
        };
        Ok(reply::json(200, &json!({ "content": content })))
    }
}

/// Confirms a bucket's mapping. It can name a policy that has no name yet, and make it the default.
async fn create(request: &Request<'_>, body: RequestBody) -> Result<Value, ApiError> {
    request.require_admin()?;
    let mapping: NewMapping = request.read_json(body).await?;
    let bucket = BucketName::parse(&mapping.bucket_id)?;
    let wanted = BucketName { database: &mapping.database, policy: &mapping.retention_policy };
    let is_wanted = |found: &Value| mapping.default != Some(true) || found["default"] == true;
    let found = match request.find(Privilege::Write, &mapping.bucket_id, listed_bucket).await {
        Err(error) => return confirm_repeated(request, bucket, wanted).await.filter(is_wanted).ok_or(error),
        Ok(found) => found,
    };
    let current = found.real_name();
    if wanted != current {
        let stored = stored_mappings(&found).find(|(name, _)| *name == wanted);
        if let Some(stored) =
            stored.map(|(name, is_default)| to_json(&found, name, is_default)).filter(is_wanted)
        {
            return Ok(stored);
        }
        if wanted.database != current.database || current.policy != PLAIN_POLICY {
            return Err(ApiError::bad_request(format!(
                "bucket \"{bucket}\" can only be mapped to database {:?} and retention policy {:?}",
                current.database, current.policy
            )));
        }
        if let Err(error) = name_policy(request, &found, wanted.policy).await {
            confirm_repeated(request, current, wanted).await.ok_or(error)?;
        }
    }
    if mapping.default == Some(true) {
        request.execute(wanted.database, &format!("ALTER {} DEFAULT", wanted.clause())).await?;
    }
    Ok(own_mapping(&request.find_changed(wanted).await?))
}

/// Renames the policy of a plain bucket. Except during an upgrade, the bucket keeps its ID and name.
async fn name_policy(request: &Request<'_>, found: &FoundBucket, name: &str) -> Result<(), ApiError> {
    let meta = request.http.cores.view().current();
    // Otherwise the statement reports the error, and nothing must have changed.
    let can_rename = check_name(name).is_ok() && meta.retention_policy(&found.database, name).is_none();
    if can_rename && meta.supports(Feature::Buckets) && found.policy.bucket == Bucket::Derived {
        request.set_bucket(found, Bucket::Plain).await?;
    }
    request.execute(&found.database, &found.real_name().rename_to(name)).await
}

/// Returns the mapping if an identical request has already renamed the bucket's policy. Changes nothing.
async fn confirm_repeated(
    request: &Request<'_>,
    bucket: BucketName<'_>,
    wanted: BucketName<'_>,
) -> Option<Value> {
    if bucket != (BucketName { policy: PLAIN_POLICY, ..wanted }) {
        return None;
    }
    let found = request.find_changed(wanted).await.ok()?;
    let meta = request.http.cores.view().current();
    let is_other = meta.bucket_by_id(&bucket.to_string()).is_some_and(|(_, it)| it.id != found.policy.id);
    (!is_other).then(|| own_mapping(&found))
}

/// Returns the mappings that the user may read and that match all filters.
async fn list(request: &Request<'_>) -> Value {
    request.http.cores.catch_up().await;
    let (meta, parameters) = (request.http.cores.view().current(), &request.head.parameters);
    let mut mappings = Vec::new();
    for found in request.readable_buckets(&meta, ["id", "bucketID"]).into_iter().map(FoundBucket::new) {
        for (name, is_default) in
            iter::once((found.real_name(), found.is_default)).chain(stored_mappings(&found))
        {
            let default = if is_default { "true" } else { "false" };
            if ["", name.database].contains(&parameters.get("db"))
                && ["", name.policy].contains(&parameters.get("rp"))
                && ["", default].iter().any(|it| it.eq_ignore_ascii_case(parameters.get("default")))
            {
                mappings.push(to_json(&found, name, is_default));
            }
        }
    }
    mappings.into()
}

/// Returns the further mappings of an imported bucket, each with whether it is its database's default.
fn stored_mappings(found: &FoundBucket) -> impl Iterator<Item = (BucketName<'_>, bool)> {
    let mappings = found.policy.bucket.imported().map_or(&[][..], |bucket| &bucket.mappings);
    // The list is sorted, so a database's entry without a policy comes just before its first other one.
    mappings.iter().enumerate().filter(|(_, it)| !it.policy.is_empty()).map(move |(at, it)| {
        let is_default =
            mappings[..at].last().is_some_and(|last| last.database == it.database && last.policy.is_empty());
        (BucketName { database: &it.database, policy: &it.policy }, is_default)
    })
}

fn own_mapping(found: &FoundBucket) -> Value {
    to_json(found, found.real_name(), found.is_default)
}

fn to_json(found: &FoundBucket, name: BucketName<'_>, is_default: bool) -> Value {
    let id = found.id();
    json!({
        "id": id,
        "bucketID": id,
        "orgID": ORGANIZATION_ID,
        "database": name.database,
        "retention_policy": name.policy,
        "default": is_default,
        "virtual": true,
    })
}
