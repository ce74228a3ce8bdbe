//! Response helpers: common headers, InfluxDB-style errors and request IDs.

use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::{Response, StatusCode};
use tidemark_net::http1::ResponseBody;
use tidemark_query::encode::{self, Format};
use tidemark_runtime::Runtime;

use crate::error::ApiError;

pub use tidemark_influxql::INFLUXDB_VERSION;

/// The result of a request handler. The router turns an error into a response.
pub(crate) type HttpResult = Result<Response<ResponseBody>, ApiError>;

/// Maximum length of the message in the `X-Influxdb-Error` header.
const ERROR_HEADER_BYTES_MAX: usize = 1024;

pub(crate) const JSON: HeaderValue = HeaderValue::from_static("application/json");
pub(crate) const TEXT: HeaderValue = HeaderValue::from_static("text/plain; charset=utf-8");

const VERSION: HeaderName = HeaderName::from_static("x-influxdb-version");
const BUILD: HeaderName = HeaderName::from_static("x-influxdb-build");
const ERROR: HeaderName = HeaderName::from_static("x-influxdb-error");
const ERROR_KIND: HeaderName = HeaderName::from_static("x-tidemark-error-kind");
const REQUEST_ID: HeaderName = HeaderName::from_static("request-id");
const X_REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");

/// Builds a response with a buffered body.
pub(crate) fn with_body(
    status: u16,
    content_type: HeaderValue,
    body: impl Into<bytes::Bytes>,
) -> Response<ResponseBody> {
    let mut reply = Response::new(ResponseBody::full(body));
    *reply.status_mut() = StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    reply.headers_mut().insert(header::CONTENT_TYPE, content_type);
    reply
}

pub(crate) fn json(status: u16, value: &serde_json::Value) -> Response<ResponseBody> {
    with_body(status, JSON, format!("{value}\n"))
}

/// Builds a 204 response. It has a `Content-Type` to match InfluxDB.
pub(crate) fn no_content() -> Response<ResponseBody> {
    let mut reply = Response::new(ResponseBody::empty());
    *reply.status_mut() = StatusCode::NO_CONTENT;
    reply.headers_mut().insert(header::CONTENT_TYPE, JSON);
    reply
}

/// Builds a plain-text error, as used for unknown paths and methods.
pub(crate) fn text_error(status: u16, text: &'static str) -> Response<ResponseBody> {
    let mut reply = with_body(status, TEXT, text);
    reply.headers_mut().insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    reply
}

/// Builds an error in the requested format and repeats the message in `X-Influxdb-Error`. A 401 has a
/// `WWW-Authenticate` header with the realm instead.
pub(crate) fn error(error: &ApiError, realm: &str, format: Format) -> Response<ResponseBody> {
    let content_type = HeaderValue::from_static(format.content_type());
    error_with_body(error, realm, content_type, encode::error_body(format, &error.text))
}

/// Like [`error`], but the caller supplies the body.
pub(crate) fn error_with_body(
    error: &ApiError,
    realm: &str,
    content_type: HeaderValue,
    body: impl Into<bytes::Bytes>,
) -> Response<ResponseBody> {
    let mut reply = with_body(error.status, content_type, body);
    let headers = reply.headers_mut();
    if error.status == 401 {
        if let Ok(value) = HeaderValue::from_bytes(format!("Basic realm=\"{realm}\"").as_bytes()) {
            headers.insert(header::WWW_AUTHENTICATE, value);
        }
    } else {
        let end = error.text.floor_char_boundary(ERROR_HEADER_BYTES_MAX);
        // Headers cannot contain line breaks.
        let text = error.text[..end].replace(['\n', '\r'], " ");
        if let Ok(value) = HeaderValue::from_bytes(text.as_bytes()) {
            headers.insert(ERROR, value);
        }
    }
    if let Some(kind) = error.kind {
        headers.insert(ERROR_KIND, HeaderValue::from_static(kind.name()));
    }
    if let Some(seconds) = error.retry_after_seconds {
        headers.insert(header::RETRY_AFTER, HeaderValue::from(seconds));
    }
    reply
}

/// Adds the headers that every response has.
pub(crate) fn add_common(headers: &mut HeaderMap, request_id: &HeaderValue) {
    headers.insert(REQUEST_ID, request_id.clone());
    headers.insert(X_REQUEST_ID, request_id.clone());
    headers.insert(VERSION, HeaderValue::from_static(INFLUXDB_VERSION));
    headers.insert(BUILD, HeaderValue::from_static("OSS"));
}

/// Adds the CORS headers that let pages from `origin` read the response.
pub(crate) fn add_cors(headers: &mut HeaderMap, origin: &HeaderValue) {
    headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin.clone());
    headers.insert(
        header::ACCESS_CONTROL_ALLOW_METHODS,
        HeaderValue::from_static("DELETE, GET, OPTIONS, POST, PUT, PATCH"),
    );
    headers.insert(
        header::ACCESS_CONTROL_ALLOW_HEADERS,
        HeaderValue::from_static(
            "Accept, Accept-Encoding, Authorization, Content-Length, Content-Type, User-Agent, \
             X-CSRF-Token, X-HTTP-Method-Override",
        ),
    );
    headers.insert(
        header::ACCESS_CONTROL_EXPOSE_HEADERS,
        HeaderValue::from_static("Date, X-InfluxDB-Version, X-InfluxDB-Build"),
    );
}

/// Returns the client's request ID, or generates one formatted as a version 1 UUID.
pub(crate) fn request_id(headers: &HeaderMap, runtime: &Runtime) -> HeaderValue {
    let supplied = headers.get(X_REQUEST_ID).or_else(|| headers.get(REQUEST_ID));
    if let Some(supplied) = supplied.filter(|supplied| !supplied.is_empty()) {
        return supplied.clone();
    }
    // 100-nanosecond steps since 1582-10-15.
    const GREGORIAN_OFFSET: u64 = 0x01b2_1dd2_1381_4000;
    let time = (runtime.wall_ns() as u64 / 100).wrapping_add(GREGORIAN_OFFSET);
    HeaderValue::from_bytes(&format_uuid(time, runtime.random()))
        .unwrap_or_else(|_| HeaderValue::from_static("0"))
}

fn format_uuid(time: u64, random: u64) -> [u8; 36] {
    let mut text = [b'-'; 36];
    for (digits, mut value) in [
        (0..8, time),
        (9..13, time >> 32),
        (14..18, (time >> 48) & 0x0fff | 0x1000),
        (19..23, (random >> 48) & 0x3fff | 0x8000),
        (24..36, random),
    ] {
        for digit in text[digits].iter_mut().rev() {
            *digit = b"0123456789abcdef"[value as usize & 0xf];
            value >>= 4;
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error(api_error: &ApiError, realm: &str) -> Response<ResponseBody> {
        super::error(api_error, realm, Format::Json { pretty: false })
    }

    #[test]
    fn error_message_is_copied_to_a_header() {
        let reply = error(&ApiError::bad_request("partial write:\n\"x\""), "InfluxDB");
        assert_eq!(reply.status(), 400);
        assert_eq!(reply.headers()[&ERROR], "partial write: \"x\"");
        let escaped = error(&ApiError::not_found("database not found: \"<x&>\""), "InfluxDB");
        assert_eq!(escaped.headers()[&ERROR], "database not found: \"<x&>\"");
        let long = error(&ApiError::bad_request("é".repeat(1000)), "InfluxDB");
        assert_eq!(long.headers()[&ERROR].len(), 1024);
    }

    #[test]
    fn request_id_is_a_version_1_uuid() {
        let text = format_uuid(0x0123_4567_89ab_cdef, 0xfedc_0a98_7654_3210);
        assert_eq!(&text, b"89abcdef-4567-1123-bedc-0a9876543210");
    }

    #[test]
    fn unauthorized_names_the_realm() {
        let reply = error(&ApiError::unauthorized("authorization failed"), "InfluxDB");
        assert_eq!(reply.headers()[header::WWW_AUTHENTICATE], "Basic realm=\"InfluxDB\"");
        assert!(!reply.headers().contains_key(&ERROR));
    }
}
