//! The embedded web console, served under `/ui/`.
//!
//! The sources are in `app/`. The build output in `dist/` is committed, so building the server does not need
//! Node.js. The static files are public because they contain no data. The console fetches data with its
//! user's privileges.

mod api;
mod parse;

use http::header::{self, HeaderMap, HeaderValue};
use http::{Method, Response, StatusCode};
use tidemark_net::http1::ResponseBody;

use super::reply::HttpResult;
use super::{Head, Http, reply};
use crate::error::ApiError;

/// The URL prefix of the console.
pub(crate) const PATH_PREFIX: &str = "/ui/";

pub(crate) use api::PATH_PREFIX as API_PREFIX;

/// The Content Security Policy. It allows only the console's own files and connections to this server.
const CONTENT_SECURITY_POLICY: HeaderValue = HeaderValue::from_static(
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; connect-src 'self'; \
     base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
);

struct File {
    name: &'static str,
    content_type: &'static str,
    uncompressed: &'static [u8],
    gzip: &'static [u8],
    etag: &'static str,
}

macro_rules! file {
    ($name:literal, $content_type:literal) => {
        File {
            name: $name,
            content_type: $content_type,
            uncompressed: include_bytes!(concat!("dist/", $name)),
            gzip: include_bytes!(concat!(env!("OUT_DIR"), "/", $name, ".gz")),
            etag: include_str!(concat!(env!("OUT_DIR"), "/", $name, ".etag")),
        }
    };
}

/// The index page must come first.
static FILES: [File; 6] = [
    file!("index.html", "text/html; charset=utf-8"),
    file!("start.js", "text/javascript; charset=utf-8"),
    file!("app.js", "text/javascript; charset=utf-8"),
    file!("vendor.js", "text/javascript; charset=utf-8"),
    file!("style.css", "text/css; charset=utf-8"),
    file!("licences.txt", "text/plain; charset=utf-8"),
];

/// Returns whether the console serves `path`. `/` is served only to browsers; other clients get 404, as in
/// InfluxDB.
pub(crate) fn serves(path: &str, headers: &HeaderMap) -> bool {
    let accepts = |kind| {
        let value = headers.get(header::ACCEPT).and_then(|value| value.to_str().ok());
        value.is_some_and(|value| value.contains(kind))
    };
    path.starts_with(PATH_PREFIX) || path == "/ui" || (path == "/" && accepts("text/html"))
}

/// Returns the methods that a console path accepts. `/ui/api/parse` takes POST, so that a query with a
/// password is not sent in a URL.
pub(crate) fn methods(path: &str) -> &'static [Method] {
    match path.strip_prefix(API_PREFIX) {
        Some("parse") => &[Method::POST],
        _ => &[Method::GET, Method::HEAD],
    }
}

impl Http {
    pub(crate) fn console_file(&self, head: &Head) -> HttpResult {
        let path = head.parts.uri.path();
        let Some(name) = path.strip_prefix(PATH_PREFIX) else {
            // The redirect is relative because a proxy may have added a path prefix.
            return Ok(redirect("ui/"));
        };
        let file = FILES.iter().find(|file| file.name == name).or((name.is_empty()).then_some(&FILES[0]));
        let file = file.ok_or_else(|| ApiError::not_found(format!("unknown console file: {name}")))?;
        Ok(file_response(file, &head.parts.headers))
    }
}

fn redirect(to: &'static str) -> Response<ResponseBody> {
    let mut reply = reply::with_body(302, reply::TEXT, "");
    reply.headers_mut().insert(header::LOCATION, HeaderValue::from_static(to));
    reply
}

fn file_response(file: &File, request_headers: &HeaderMap) -> Response<ResponseBody> {
    let has = |name, word: &str| {
        request_headers
            .get(name)
            .and_then(|value| value.to_str().ok())
            .is_some_and(|value| value.contains(word))
    };
    let (is_cached, accepts_gzip) =
        (has(header::IF_NONE_MATCH, file.etag), has(header::ACCEPT_ENCODING, "gzip"));
    let mut reply = if is_cached {
        let mut reply = Response::new(ResponseBody::empty());
        *reply.status_mut() = StatusCode::NOT_MODIFIED;
        reply
    } else {
        let content_type = HeaderValue::from_static(file.content_type);
        reply::with_body(200, content_type, if accepts_gzip { file.gzip } else { file.uncompressed })
    };
    let headers = reply.headers_mut();
    if accepts_gzip && !is_cached {
        headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    }
    for (name, value) in [
        (header::ETAG, file.etag),
        (header::VARY, "Accept-Encoding"),
        (header::CACHE_CONTROL, "no-cache"),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "no-referrer"),
    ] {
        headers.insert(name, HeaderValue::from_static(value));
    }
    headers.insert(header::CONTENT_SECURITY_POLICY, CONTENT_SECURITY_POLICY);
    reply
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(list: &[(header::HeaderName, &str)]) -> HeaderMap {
        list.iter().map(|(name, value)| (name.clone(), value.parse().unwrap())).collect()
    }

    #[test]
    fn root_path_is_served_only_to_browsers() {
        let browser = headers(&[(header::ACCEPT, "text/html,application/xhtml+xml,*/*;q=0.8")]);
        assert!(serves("/", &browser) && serves("/ui", &browser) && serves("/ui/app.js", &HeaderMap::new()));
        assert!(!serves("/", &HeaderMap::new()) && !serves("/", &headers(&[(header::ACCEPT, "*/*")])));
        assert!(!serves("/query", &browser) && !serves("/uix", &browser));
    }

    #[test]
    fn files_honor_accept_encoding_and_etag() {
        let plain = file_response(&FILES[0], &HeaderMap::new());
        assert!(!plain.headers().contains_key(header::CONTENT_ENCODING));
        assert_eq!(plain.headers()[header::CONTENT_SECURITY_POLICY], CONTENT_SECURITY_POLICY);
        let gzip = file_response(&FILES[0], &headers(&[(header::ACCEPT_ENCODING, "gzip, br")]));
        assert_eq!(gzip.headers()[header::CONTENT_ENCODING], "gzip");
        let tag = gzip.headers()[header::ETAG].to_str().unwrap();
        let cached = file_response(&FILES[0], &headers(&[(header::IF_NONE_MATCH, tag)]));
        assert_eq!(
            (cached.status(), &cached.headers()[header::ETAG]),
            (StatusCode::NOT_MODIFIED, &gzip.headers()[header::ETAG])
        );
        assert!(FILES.iter().all(|file| file.gzip.len() < file.uncompressed.len()));
    }
}
