//! Where a request comes from that a browser sends. A page of another website can send one with what its reader's browser knows: his
//! network, and the password he typed. Such a page may ask; it may change nothing, unless it says itself who it is.

use http::HeaderMap;
use http::header::{AUTHORIZATION, HOST, HeaderName, ORIGIN};

use super::{Head, Http, Parameters};
use crate::error::ApiError;
use crate::influxql::Statement;
use crate::statement::executor::is_change;

/// Only the console sends it: CORS lets no page of another website do so.
const CONSOLE: HeaderName = HeaderName::from_static("x-tidemark-console");

const FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");

const FORWARDED: [HeaderName; 2] = [http::header::FORWARDED, HeaderName::from_static("x-forwarded-for")];

impl Http {
    /// Refuses changes to whom they are not open, whatever rights the user has.
    pub(super) fn authorize_changes(
        &self,
        head: &Head,
        parameters: &Parameters,
        statements: &[Statement],
    ) -> Result<(), ApiError> {
        let Some(change) = statements.iter().find(|statement| is_change(statement)) else { return Ok(()) };
        if parameters.is_true("readonly") {
            return Err(ApiError::forbidden(format!(
                "readonly=true refuses what changes something: {change}"
            )));
        }
        self.authorize_console_change(head)?;
        let headers = &head.parts.headers;
        let is_open = self.config.http.cross_site_changes || names_its_user(headers, parameters);
        if !is_open && is_from_another_site(headers) {
            return Err(ApiError::forbidden(
                "a page of another website may not change anything; [http] cross-site-changes = true allows it",
            ));
        }
        Ok(())
    }

    /// Refuses what the console changes, where it only shows.
    pub(super) fn authorize_console_change(&self, head: &Head) -> Result<(), ApiError> {
        match self.config.http.console_read_only && head.parts.headers.contains_key(CONSOLE) {
            true => Err(ApiError::forbidden("the console changes nothing here: [http] console-read-only")),
            false => Ok(()),
        }
    }
}

/// What a browser adds by itself is no such thing: it does for every page.
fn names_its_user(headers: &HeaderMap, parameters: &Parameters) -> bool {
    let scheme = headers.get(AUTHORIZATION).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let scheme = scheme.split(' ').next().unwrap_or_default();
    (!parameters.get("u").is_empty() && !parameters.get("p").is_empty())
        || scheme.eq_ignore_ascii_case("token")
        || scheme.eq_ignore_ascii_case("bearer")
}

/// Browsers say so themselves, over plain HTTP only by the origin. Other clients send neither.
pub(super) fn is_from_another_site(headers: &HeaderMap) -> bool {
    let text = |name| headers.get(name).and_then(|value| value.to_str().ok());
    if headers.contains_key(CONSOLE) {
        return false;
    }
    match (text(FETCH_SITE), text(ORIGIN)) {
        (Some(site), _) => site == "cross-site",
        (None, None) => false,
        (None, Some(origin)) => {
            let origin = origin.split_once("://").map(|(_, authority)| host_of(authority));
            origin.is_none() || origin != text(HOST).map(host_of)
        }
    }
}

/// Without the port.
fn host_of(authority: &str) -> &str {
    match authority.rsplit_once(':') {
        Some((host, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => host,
        _ => authority,
    }
}

/// Whether somebody passed a request on: who sent it may be anywhere.
pub(super) fn is_forwarded(headers: &HeaderMap) -> bool {
    FORWARDED.iter().any(|name| headers.contains_key(name))
}

#[cfg(test)]
mod tests {
    use http::header::HeaderValue;

    use super::*;

    fn headers(list: &[(&'static str, &'static str)]) -> HeaderMap {
        let pairs = list.iter();
        pairs.map(|(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value))).collect()
    }

    #[test]
    fn a_page_of_another_website_is_known() {
        for (list, is_other) in [
            (&[][..], false),
            (&[("host", "db:8086")], false),
            (&[("sec-fetch-site", "cross-site")], true),
            (&[("sec-fetch-site", "cross-site"), ("x-tidemark-console", "1")], false),
            (&[("sec-fetch-site", "same-site"), ("origin", "http://a"), ("host", "b")], false),
            (&[("origin", "http://db"), ("host", "db:8086")], false),
            (&[("origin", "http://[::1]:3000"), ("host", "[::1]:8086")], false),
            (&[("origin", "http://evil"), ("host", "db:8086")], true),
            (&[("origin", "null"), ("host", "db:8086")], true),
        ] {
            assert_eq!(is_from_another_site(&headers(list)), is_other, "{list:?}");
        }
    }

    #[test]
    fn who_names_a_user_is_told_from_a_browser_that_does_it_for_every_page() {
        let none = Parameters::default();
        for (header, names) in [("Token a:b", true), ("bearer x", true), ("Basic eDp5", false)] {
            assert_eq!(names_its_user(&headers(&[("authorization", header)]), &none), names, "{header}");
        }
        assert!(names_its_user(&HeaderMap::new(), &Parameters::parse("u=a&p=b")));
        assert!(!names_its_user(&HeaderMap::new(), &Parameters::parse("u=a")));
    }
}
