//! The embedded web console, served under `/ui/`.
//!
//! The sources are in `app/`. The build output in `dist/` is committed, so building the server does not need
//! Node.js. The static files are public because they contain no data. The console fetches data with its
//! user's privileges.

mod api;
mod parse;

use http::header::{self, HeaderMap, HeaderValue};
use http::{Method, Response, StatusCode};
use tidemark_net::http1::Answer;

use super::{Head, Http, reply};
use crate::error::ApiError;

/// The URL prefix of the console.
pub const FOLDER: &str = "/ui/";

pub use api::FOLDER as API;

/// The Content Security Policy. It allows only the console's own files and connections to this server.
const POLICY: HeaderValue = HeaderValue::from_static(
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; connect-src 'self'; \
     base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
);

struct File {
    name: &'static str,
    content_type: &'static str,
    plain: &'static [u8],
    gzip: &'static [u8],
    tag: &'static str,
}

macro_rules! file {
    ($name:literal, $content_type:literal) => {
        File {
            name: $name,
            content_type: $content_type,
            plain: include_bytes!(concat!("dist/", $name)),
            gzip: include_bytes!(concat!(env!("OUT_DIR"), "/", $name, ".gz")),
            tag: include_str!(concat!(env!("OUT_DIR"), "/", $name, ".etag")),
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
pub fn serves(path: &str, headers: &HeaderMap) -> bool {
    let accepts = |kind| {
        let value = headers.get(header::ACCEPT).and_then(|value| value.to_str().ok());
        value.is_some_and(|value| value.contains(kind))
    };
    path.starts_with(FOLDER) || path == "/ui" || (path == "/" && accepts("text/html"))
}

/// Returns the methods that a path of the console accepts. A query is posted, because it may hold a password.
pub fn methods(path: &str) -> &'static [Method] {
    match path.strip_prefix(API) {
        Some("parse") => &[Method::POST],
        _ => &[Method::GET, Method::HEAD],
    }
}

impl Http {
    pub(crate) fn console_file(&self, head: &Head) -> Result<Response<Answer>, ApiError> {
        let path = head.parts.uri.path();
        let Some(name) = path.strip_prefix(FOLDER) else {
            // The redirect is relative because a proxy may have added a path prefix.
            return Ok(moved("ui/"));
        };
        let file = FILES.iter().find(|file| file.name == name).or((name.is_empty()).then_some(&FILES[0]));
        let file = file.ok_or_else(|| ApiError::not_found(format!("unknown console file: {name}")))?;
        Ok(answer(file, &head.parts.headers))
    }
}

fn moved(to: &'static str) -> Response<Answer> {
    let mut reply = reply::whole(302, reply::TEXT, "");
    reply.headers_mut().insert(header::LOCATION, HeaderValue::from_static(to));
    reply
}

fn answer(file: &File, asked: &HeaderMap) -> Response<Answer> {
    let has = |name, word: &str| {
        asked.get(name).and_then(|value| value.to_str().ok()).is_some_and(|value| value.contains(word))
    };
    let (is_known, takes_gzip) = (has(header::IF_NONE_MATCH, file.tag), has(header::ACCEPT_ENCODING, "gzip"));
    let mut reply = if is_known {
        let mut reply = Response::new(Answer::empty());
        *reply.status_mut() = StatusCode::NOT_MODIFIED;
        reply
    } else {
        let content_type = HeaderValue::from_static(file.content_type);
        reply::whole(200, content_type, if takes_gzip { file.gzip } else { file.plain })
    };
    let headers = reply.headers_mut();
    if takes_gzip && !is_known {
        headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    }
    for (name, value) in [
        (header::ETAG, file.tag),
        (header::VARY, "Accept-Encoding"),
        (header::CACHE_CONTROL, "no-cache"),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "no-referrer"),
    ] {
        headers.insert(name, HeaderValue::from_static(value));
    }
    headers.insert(header::CONTENT_SECURITY_POLICY, POLICY);
    reply
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(list: &[(header::HeaderName, &str)]) -> HeaderMap {
        list.iter().map(|(name, value)| (name.clone(), HeaderValue::from_str(value).unwrap())).collect()
    }

    #[test]
    fn the_root_is_the_consoles_for_browsers_only() {
        let browser = headers(&[(header::ACCEPT, "text/html,application/xhtml+xml,*/*;q=0.8")]);
        assert!(serves("/", &browser) && serves("/ui", &browser) && serves("/ui/app.js", &HeaderMap::new()));
        assert!(!serves("/", &HeaderMap::new()) && !serves("/", &headers(&[(header::ACCEPT, "*/*")])));
        assert!(!serves("/query", &browser) && !serves("/uix", &browser));
    }

    #[test]
    fn a_file_is_sent_as_the_browser_takes_it_and_once_only() {
        let plain = answer(&FILES[0], &HeaderMap::new());
        assert!(!plain.headers().contains_key(header::CONTENT_ENCODING));
        assert_eq!(plain.headers()[header::CONTENT_SECURITY_POLICY], POLICY);
        let gzip = answer(&FILES[0], &headers(&[(header::ACCEPT_ENCODING, "gzip, br")]));
        assert_eq!(gzip.headers()[header::CONTENT_ENCODING], "gzip");
        let tag = gzip.headers()[header::ETAG].to_str().unwrap();
        let known = answer(&FILES[0], &headers(&[(header::IF_NONE_MATCH, tag)]));
        assert_eq!(
            (known.status(), &known.headers()[header::ETAG]),
            (StatusCode::NOT_MODIFIED, &gzip.headers()[header::ETAG])
        );
        assert!(FILES.iter().all(|file| file.gzip.len() < file.plain.len()));
    }
}
