//! `/data/process_continuous_queries`: runs continuous queries on demand, optionally as of another time.

use std::rc::Rc;

use super::reply::HttpResult;
use super::{Head, Http, reply};
use crate::error::ApiError;

impl Http {
    /// Runs the continuous queries selected by `db` and `name` (all if empty) and responds when they finish.
    /// `time` is RFC 3339 or nanoseconds. Failures are logged, counted and reported.
    pub(crate) async fn process_continuous_queries(self: &Rc<Self>, head: &Head) -> HttpResult {
        self.authorize_admin(head).await?;
        self.reject_cross_site_change(head, &head.parameters, self.config.http.auth_enabled)?;
        if !self.config.continuous_queries.enabled {
            return Err(ApiError::new(501, "continuous queries are disabled"));
        }
        let parameters = &head.parameters;
        let time = match parameters.get("time") {
            "" => self.cores.runtime().wall_ns(),
            text => parse_time(text).ok_or_else(|| ApiError::bad_request(format!("invalid time: {text}")))?,
        };
        let (database, name) = (parameters.get("db").to_owned(), parameters.get("name").to_owned());
        let result = self.cores.run_continuous_queries(database, name, time).await;
        result.map_err(|error| ApiError::internal(error.to_string()))?.map_err(ApiError::bad_request)?;
        Ok(reply::no_content())
    }
}

fn parse_time(text: &str) -> Option<i64> {
    if let Ok(nanoseconds) = text.parse() {
        return Some(nanoseconds);
    }
    chrono::DateTime::parse_from_rfc3339(text).ok()?.timestamp_nanos_opt()
}

#[cfg(test)]
mod tests {
    use super::parse_time;

    #[test]
    fn times_are_rfc_3339_or_nanoseconds() {
        assert_eq!(parse_time("-5"), Some(-5));
        assert_eq!(parse_time("1970-01-01T01:00:00.000000001+01:00"), Some(1));
        assert_eq!(parse_time("yesterday"), None);
        assert_eq!(parse_time("9999-01-01T00:00:00Z"), None);
    }
}
