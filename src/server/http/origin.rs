//! Protection against cross-site requests. A page of another website can make a browser send requests from
//! inside the browser's network, with cached Basic credentials. Such a page may run read-only queries. To
//! change anything, the page must supply valid credentials itself.

use http::header::{ACCEPT, HOST, HeaderName, ORIGIN, REFERER, USER_AGENT};
use http::{HeaderMap, Method};
use tidemark_influxql::ResolvedStatement;

use super::credentials::authorization;
use super::head::FORWARDED_FOR;
use super::parameters::SafetyParameter;
use super::{Head, Http, Parameters};
use crate::error::ApiError;
use crate::statement::executor::is_mutation;

/// Identifies the console. CORS prevents other sites from sending this header.
const CONSOLE: HeaderName = HeaderName::from_static("x-tidemark-console");

const FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");

const FORWARDED: [HeaderName; 2] = [http::header::FORWARDED, FORWARDED_FOR];

impl Http {
    /// Rejects statements that change data or metadata if the request has `readonly=true`, comes from a
    /// read-only console, or is cross-site. The user's privileges are checked elsewhere. `is_authenticated`
    /// is whether credentials were verified.
    pub(crate) fn authorize_changes(
        &self,
        head: &Head,
        parameters: &Parameters,
        is_authenticated: bool,
        statements: &[ResolvedStatement],
    ) -> Result<(), ApiError> {
        let is_read_only = parameters.is_enabled(SafetyParameter::ReadOnly)?;
        let mut statements = statements.iter().map(ResolvedStatement::original);
        let Some(change) = statements.find(|statement| is_mutation(statement)) else { return Ok(()) };
        if is_read_only {
            return Err(ApiError::forbidden(format!("statement not allowed with readonly=true: {change}")));
        }
        self.authorize_console_change(head)?;
        self.reject_cross_site_change(head, parameters, is_authenticated)
    }

    /// Rejects a change that a page of another website may have requested. `is_authenticated` is whether the
    /// request's credentials were verified.
    pub(crate) fn reject_cross_site_change(
        &self,
        head: &Head,
        parameters: &Parameters,
        is_authenticated: bool,
    ) -> Result<(), ApiError> {
        let headers = &head.parts.headers;
        let is_allowed = self.config.http.cross_site_changes
            || (is_authenticated && has_explicit_credentials(headers, parameters));
        if !is_allowed && is_cross_site(&head.parts.method, headers) {
            return Err(ApiError::forbidden(
                "cross-site requests may not make changes; set [http] cross-site-changes = true to \
                 allow them",
            ));
        }
        Ok(())
    }

    /// Rejects a change from the console if `console-read-only` is set.
    pub(crate) fn authorize_console_change(&self, head: &Head) -> Result<(), ApiError> {
        match self.config.http.console_read_only && head.parts.headers.contains_key(CONSOLE) {
            true => Err(ApiError::forbidden("the console is read-only: [http] console-read-only")),
            false => Ok(()),
        }
    }
}

/// Returns whether the request has explicit credentials. Basic does not count, because browsers add it
/// automatically.
fn has_explicit_credentials(headers: &HeaderMap, parameters: &Parameters) -> bool {
    let (scheme, _) = authorization(headers).unwrap_or_default();
    (!parameters.get("u").is_empty() && !parameters.get("p").is_empty())
        || scheme.eq_ignore_ascii_case("token")
        || scheme.eq_ignore_ascii_case("bearer")
}

/// Returns whether a browser sent the request for another site, or may have.
///
/// Browsers send `Sec-Fetch-Site` only over HTTPS and to localhost. Without it, a POST still has an `Origin`
/// header. A GET for an image or a link has at most a `Referer`, which the page can suppress. A browser's GET
/// that has none of these three headers therefore counts as cross-site.
pub(crate) fn is_cross_site(method: &Method, headers: &HeaderMap) -> bool {
    let text = |name| headers.get(name).map(|value| value.to_str().unwrap_or_default());
    if headers.contains_key(CONSOLE) {
        return false;
    }
    if let Some(site) = text(FETCH_SITE) {
        return site == "cross-site";
    }
    let is_get = method == Method::GET;
    match text(ORIGIN).or(text(REFERER).filter(|_| is_get)) {
        Some(url) => {
            let authority = url.split_once("://").and_then(|(_, rest)| rest.split('/').next());
            authority.is_none() || authority.map(host_of) != text(HOST).map(host_of)
        }
        None => {
            // Every browser's user agent contains "Gecko". "Mozilla" would also match PowerShell and Qt.
            let is_browser = text(USER_AGENT).is_some_and(|agent| agent.contains("Gecko"))
                || text(ACCEPT).is_some_and(|types| types.starts_with("image/"));
            is_get && is_browser
        }
    }
}

/// Strips the port from `host:port`.
fn host_of(authority: &str) -> &str {
    match authority.rsplit_once(':') {
        Some((host, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => host,
        _ => authority,
    }
}

/// Returns whether a proxy forwarded the request, in which case the client may be remote.
pub(crate) fn is_forwarded(headers: &HeaderMap) -> bool {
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
    fn cross_site_requests_are_detected() {
        for (list, expected) in [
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
            assert_eq!(is_cross_site(&Method::POST, &headers(list)), expected, "{list:?}");
        }
    }

    #[test]
    fn basic_auth_does_not_count_as_explicit_credentials() {
        let none = Parameters::default();
        for (header, expected) in [("Token a:b", true), ("bearer x", true), ("Basic eDp5", false)] {
            assert_eq!(
                has_explicit_credentials(&headers(&[("authorization", header)]), &none),
                expected,
                "{header}"
            );
        }
        assert!(has_explicit_credentials(&HeaderMap::new(), &Parameters::parse("u=a&p=b")));
        assert!(!has_explicit_credentials(&HeaderMap::new(), &Parameters::parse("u=a")));
    }
}
