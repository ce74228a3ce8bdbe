//! The responses of a node whose startup waits for other nodes. It has no users to check.

use http::Response;
use http::header::{CONNECTION, HeaderValue};
use tidemark_meta::admin::{Status, WAITING_FOR_CLUSTER};
use tidemark_net::http1::ResponseBody;
use tidemark_query::encode::Format;

use super::{cluster, reply};
use crate::cluster::health::kind::Kind;
use crate::error::{ApiError, ErrorKind};

/// Gives the `reason` for waiting: as the only problem of `/cluster/status`, and with 503 on any other path.
/// It is `None` if the wait has ended.
pub(crate) fn respond(path: &str, address: &str, reason: Option<&str>) -> Response<ResponseBody> {
    let cause = match reason {
        Some(reason) => format!("node {address} {WAITING_FOR_CLUSTER}: {reason}"),
        None => format!("node {address} is completing its startup"),
    };
    let result = if path == "/cluster/status" {
        let problem = Kind::Starting.problem(vec![address.to_owned()], cause);
        let problems = vec![problem.to_string()];
        cluster::json(&Status { problems, problem_list: vec![problem], ..Status::default() })
    } else {
        Err(ApiError::overload(cause).with_kind(reason.map(|_| ErrorKind::WaitingForCluster)))
    };
    let mut response = result.unwrap_or_else(|error| reply::error(&error, "", Format::default()));
    // The next request may find the node running.
    response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_waiting_node_names_the_error_kind() {
        let kind =
            |path, reason| respond(path, "a:8088", reason).headers().get("X-Tidemark-Error-Kind").cloned();
        assert_eq!(kind("/move/catalogue", Some("no peer")).unwrap(), "waiting-for-cluster");
        assert_eq!(kind("/move/catalogue", None), None);
        assert_eq!(kind("/cluster/status", Some("no peer")), None);
    }
}
