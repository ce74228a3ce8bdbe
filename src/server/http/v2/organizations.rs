//! `/api/v2/orgs`. Tidemark has no organizations, but clients look theirs up before they create a bucket.

use std::rc::Rc;

use serde_json::json;

use super::request::Request;
use crate::http::reply::HttpResult;
use crate::http::{Head, Http, reply};

/// The path of one organization, without its ID.
pub(crate) const ORGANIZATION_PATH: &str = "/api/v2/orgs/";

/// Clients expect 16 hexadecimal digits that are not all zero.
pub(super) const ORGANIZATION_ID: &str = "0000000000000001";

impl Http {
    /// Returns one organization, which has the requested name and ID.
    pub(crate) async fn organizations(self: &Rc<Self>, head: &Head) -> HttpResult {
        Request::authenticate(self, head).await?;
        let parameter = |name| head.parameters.find(name).filter(|value| !value.is_empty());
        let path_id = head.parts.uri.path().strip_prefix(ORGANIZATION_PATH);
        let organization = json!({
            "id": path_id.or(parameter("orgID")).unwrap_or(ORGANIZATION_ID),
            "name": parameter("org").unwrap_or("tidemark"),
            "status": "active",
        });
        if path_id.is_some() {
            return Ok(reply::json(200, &organization));
        }
        // A client may request pages until one is empty.
        let page = Vec::from_iter(matches!(parameter("offset"), None | Some("0")).then_some(organization));
        Ok(reply::json(200, &json!({"links": {"self": "/api/v2/orgs"}, "orgs": page})))
    }
}
