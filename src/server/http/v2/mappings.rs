//! `/api/v2/dbrps`: the database and retention policy under which InfluxQL finds each bucket.
//!
//! A bucket is a retention policy, so it has exactly one mapping, which shares its ID.

use std::rc::Rc;

use http::Method;
use serde::Deserialize;
use serde_json::{Value, json};
use tidemark_influxql::quote_ident;
use tidemark_meta::{ClusterMeta, Privilege};
use tidemark_net::http1::RequestBody;

use super::organizations::ORGANIZATION_ID;
use super::request::{BucketName, Request, UNNAMED_POLICY};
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
                let bucket = BucketName::parse(&id)?;
                request.require(Privilege::Read, bucket.database)?;
                describe(&request, bucket).await?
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
    let policy = match request.find(bucket).await {
        Err(error) => {
            let is_wanted = |found: &Value| mapping.default != Some(true) || found["default"] == true;
            return confirm_repeated(request, bucket, wanted).await.filter(is_wanted).ok_or(error);
        }
        Ok(policy) => policy,
    };
    let current = BucketName { policy: &policy.name, ..bucket };
    if wanted != current {
        if wanted.database != current.database || current.policy != UNNAMED_POLICY {
            return Err(ApiError::bad_request(format!(
                "bucket \"{bucket}\" can only be mapped to database {:?} and retention policy {:?}",
                current.database, current.policy
            )));
        }
        let statement = format!("ALTER {} RENAME TO {}", current.clause(), quote_ident(wanted.policy));
        if let Err(error) = request.execute(wanted.database, &statement).await {
            confirm_repeated(request, current, wanted).await.ok_or(error)?;
        }
    }
    if mapping.default == Some(true) {
        request.execute(wanted.database, &format!("ALTER {} DEFAULT", wanted.clause())).await?;
    }
    describe(request, wanted).await
}

/// Returns the mapping if an identical request has already renamed the bucket's policy. Changes nothing.
async fn confirm_repeated(
    request: &Request<'_>,
    bucket: BucketName<'_>,
    wanted: BucketName<'_>,
) -> Option<Value> {
    let is_unnamed = bucket == (BucketName { policy: UNNAMED_POLICY, ..wanted });
    if is_unnamed && request.find(bucket).await.is_err() {
        describe(request, wanted).await.ok()
    } else {
        None
    }
}

/// Returns the mappings that the user may read and that match all filters.
async fn list(request: &Request<'_>) -> Value {
    request.http.cores.catch_up().await;
    let (meta, parameters) = (request.http.cores.view().current(), &request.head.parameters);
    let mut mappings = Vec::new();
    for (database, policy) in request.readable_buckets(&meta, ["id", "bucketID"]) {
        let bucket = BucketName { database, policy: &policy.name };
        let default = if bucket.is_default(&meta) { "true" } else { "false" };
        if ["", database].contains(&parameters.get("db"))
            && ["", bucket.policy].contains(&parameters.get("rp"))
            && ["", default].iter().any(|it| it.eq_ignore_ascii_case(parameters.get("default")))
        {
            mappings.push(to_json(&meta, bucket));
        }
    }
    mappings.into()
}

async fn describe(request: &Request<'_>, bucket: BucketName<'_>) -> Result<Value, ApiError> {
    let policy = request.find(bucket).await?;
    Ok(to_json(&request.http.cores.view().current(), BucketName { policy: &policy.name, ..bucket }))
}

fn to_json(meta: &ClusterMeta, bucket: BucketName<'_>) -> Value {
    let id = bucket.to_string();
    json!({
        "id": id,
        "bucketID": id,
        "orgID": ORGANIZATION_ID,
        "database": bucket.database,
        "retention_policy": bucket.policy,
        "default": bucket.is_default(meta),
        "virtual": true,
    })
}
