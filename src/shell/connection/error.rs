//! The ways in which a request fails, and the decoding of error responses.

use std::io::Read;
use std::time::Duration;

use ureq::http::Response;

use super::decoder::{Decoder, MESSAGE_PACK};
use super::typed::read_document;
use crate::error::{Error, ErrorKind};
use crate::response::QueryResponse;

/// Maximum number of bytes to read from an error response.
pub(super) const ERROR_BYTES_MAX: u64 = 64 << 10;

/// The reason why a request failed.
#[derive(Debug)]
pub enum RequestError {
    /// The user pressed Ctrl-C.
    Interrupted,
    /// The server was unreachable, the connection was lost, or the response was malformed.
    Unreachable(Error),
    /// The request was abandoned at a hung node, which may execute it when it resumes.
    Hung(String),
    /// Each of several addresses has failed, at least one of them temporarily. A write that cannot be
    /// resent has not been executed.
    NoNode(Error),
    /// The server returned an error status. `body` is the raw response body.
    Rejected { status: u16, kind: ErrorKind, message: String, body: String, retry_after: Option<Duration> },
}

impl RequestError {
    /// Returns the rejection for an error that was found in a response without an error document.
    pub(super) fn rejected(status: u16, error: &Error, body: String) -> Self {
        Self::Rejected { status, kind: error.kind(), message: error.to_string(), body, retry_after: None }
    }

    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::Interrupted | Self::Hung(_) => ErrorKind::Other,
            Self::Unreachable(cause) | Self::NoNode(cause) => cause.kind(),
            Self::Rejected { kind, .. } => *kind,
        }
    }

    /// Returns whether the server's TLS certificate failed verification.
    pub fn is_bad_certificate(&self) -> bool {
        self.kind() == ErrorKind::BadCertificate
    }

    /// Returns whether the failure points to a wrong address, certificate, login or request.
    pub fn is_permanent(&self) -> bool {
        self.is_bad_certificate() || matches!(self, Self::Rejected { status: ..=428 | 430..=499 | 501, .. })
    }
}

impl std::fmt::Display for RequestError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Interrupted => f.write_str("aborted by user"),
            Self::Unreachable(cause) | Self::NoNode(cause) => f.write_str(cause.message()),
            Self::Hung(message) | Self::Rejected { message, .. } => f.write_str(message),
        }
    }
}

impl From<&RequestError> for Error {
    fn from(failure: &RequestError) -> Self {
        Self::new(failure.kind(), failure)
    }
}

impl From<RequestError> for Error {
    fn from(failure: RequestError) -> Self {
        Self::from(&failure)
    }
}

/// Converts the failure of a socket or of its TLS session.
pub(super) fn connection_failure(error: &std::io::Error) -> RequestError {
    let kind = match error.get_ref().and_then(|cause| cause.downcast_ref()) {
        Some(rustls::Error::InvalidCertificate(rustls::CertificateError::UnknownIssuer)) => {
            let message = "the server's certificate is self-signed or from an unknown authority";
            return RequestError::Unreachable(Error::new(ErrorKind::BadCertificate, message));
        }
        Some(rustls::Error::InvalidCertificate(_)) => ErrorKind::BadCertificate,
        Some(rustls::Error::InvalidMessage(_)) => ErrorKind::TlsUnsupported,
        _ => ErrorKind::of_io_error(error),
    };
    RequestError::Unreachable(Error::new(kind, error))
}

/// Converts an error response.
pub(super) fn rejection(response: Response<ureq::Body>) -> RequestError {
    rejection_within(response, ERROR_BYTES_MAX)
}

/// Converts an error response, of which it reads up to `bytes_max`.
pub(super) fn rejection_within(response: Response<ureq::Body>, bytes_max: u64) -> RequestError {
    let status = response.status().as_u16();
    let retry_after = response
        .headers()
        .get("retry-after")
        .and_then(|value| value.to_str().ok()?.parse().ok())
        .map(Duration::from_secs);
    let headers = response.headers().clone();
    let body = read_error_body(response, bytes_max);
    let message = error_message(&body);
    let kind = ErrorKind::of_response(status, &headers, &body, &message);
    RequestError::Rejected { status, kind, message, body, retry_after }
}

/// Reads the body of an error response, up to `bytes_max`. Converts MessagePack to JSON.
pub(super) fn read_error_body(response: Response<ureq::Body>, bytes_max: u64) -> String {
    let is_message_pack = response.headers().get("content-type").is_some_and(|kind| kind == MESSAGE_PACK);
    let mut bytes = Vec::new();
    let _ = response.into_body().into_reader().take(bytes_max).read_to_end(&mut bytes);
    if is_message_pack && let Ok(document) = read_document(&mut Decoder::new(&bytes[..]), &[]) {
        return serde_json::json!({ "error": document.first_error() }).to_string();
    }
    String::from_utf8_lossy_owned(bytes)
}

/// Returns the `error` field of a JSON body, or else the entire body.
pub(super) fn error_message(text: &str) -> String {
    match serde_json::from_str::<QueryResponse>(text) {
        Ok(QueryResponse { error: Some(error), .. }) => error,
        _ => text.trim_end().to_owned(),
    }
}
