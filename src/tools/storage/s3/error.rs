//! The errors of S3 requests: which ones a retry may overcome, and what the operator should do.

use std::io;

use super::config::{Config, is_name, locked};
use super::endpoint::NO_PROXY_ADVICE;
use crate::Error;

/// Limits the text that a server can put into a message.
const MESSAGE_CHARS_MAX: usize = 400;

/// Error codes that are transient with any status, including 200.
const TRANSIENT_CODES: [&str; 7] = [
    "BadDigest",
    "IncompleteBody",
    "InternalError",
    "OperationAborted",
    "RequestTimeout",
    "ServiceUnavailable",
    "SlowDown",
];

pub(super) type S3Result<T> = Result<T, S3Error>;

#[derive(Debug)]
pub(super) enum S3Error {
    /// An error response. `code` and `message` are empty if it has no S3 error document. `region` is the
    /// bucket's region, if the response names it.
    Response { status: u16, code: String, message: String, region: Option<String> },
    /// The connection failed, or the response was cut short.
    Connection(String),
    /// Any other error that a retry cannot overcome.
    Permanent(String),
}

impl S3Error {
    pub(super) fn invalid_response(problem: impl std::fmt::Display) -> Self {
        Self::Permanent(format!("invalid S3 response: {problem}"))
    }

    pub(super) fn has_code(&self, expected: &str) -> bool {
        matches!(self, Self::Response { code, .. } if code == expected)
    }

    /// Returns the bucket's region, if the request may have failed because it was meant for another one.
    pub(super) fn bucket_region(&self) -> Option<&str> {
        let Self::Response { status: 301 | 307 | 400, region, .. } = self else { return None };
        region.as_deref().filter(|region| is_name(region))
    }

    pub(super) fn is_transient(&self) -> bool {
        match self {
            // Not Implemented and Insufficient Storage.
            Self::Response { status: 501 | 507, .. } | Self::Permanent(_) => false,
            Self::Response { status: 408 | 429 | 500.., .. } | Self::Connection(_) => true,
            Self::Response { code, .. } => TRANSIENT_CODES.contains(&code.as_str()),
        }
    }

    /// Returns the cause and, if one is known, the remedy. The text never contains the secret key or token.
    pub(super) fn describe(&self, config: &Config) -> String {
        let (credentials, region) = (locked(&config.credentials).clone(), locked(&config.region).clone());
        let (scheme, proxy) = (config.endpoint.scheme, config.endpoint.proxy.as_ref());
        let proxy = proxy.map(|it| format!(" through the proxy {}:{}", it.host(), it.port()));
        let origin = format!("{scheme}://{}{}", config.endpoint.host(&region), proxy.unwrap_or_default());
        let mut text = match self {
            Self::Response { status, code, .. } if code.is_empty() => {
                format!("{origin} returned status {status}")
            }
            Self::Response { status, code, message, .. } => {
                format!("{code} (status {status}): {}", message.trim_end_matches('.'))
            }
            Self::Connection(cause) => format!("connection to {origin} failed: {cause}"),
            Self::Permanent(cause) => cause.clone(),
        };
        for secret in credentials.token.iter().chain([&credentials.secret]) {
            text = text.replace(secret, "[redacted]");
        }
        let text: String = text.chars().filter(|c| !c.is_control()).take(MESSAGE_CHARS_MAX).collect();
        self.remedy(config).map_or(text.clone(), |remedy| format!("{text}; {remedy}"))
    }

    fn remedy(&self, config: &Config) -> Option<&'static str> {
        if matches!(self, Self::Connection(_)) && config.endpoint.proxy.is_some() {
            return Some(NO_PROXY_ADVICE);
        }
        let Self::Response { code, .. } = self else { return None };
        Some(match code.as_str() {
            "PermanentRedirect" => "use the endpoint of the bucket's region",
            "NoSuchBucket" => "create the bucket first",
            "InvalidAccessKeyId" => "check AWS_ACCESS_KEY_ID and AWS_ENDPOINT_URL",
            "SignatureDoesNotMatch" => "check AWS_SECRET_ACCESS_KEY",
            "ExpiredToken" | "InvalidToken" => "renew AWS_SESSION_TOKEN",
            "RequestTimeTooSkewed" => "correct this machine's clock",
            "AccessDenied" => "check the permissions of the access key",
            "" if !self.is_transient() => "check that AWS_ENDPOINT_URL names an S3 server",
            _ => return None,
        })
    }
}

impl From<String> for S3Error {
    fn from(cause: String) -> Self {
        Self::Permanent(cause)
    }
}

impl From<Error> for S3Error {
    fn from(cause: Error) -> Self {
        Self::Permanent(cause.to_string())
    }
}

impl From<ureq::Error> for S3Error {
    fn from(error: ureq::Error) -> Self {
        match error {
            ureq::Error::Io(error) => match error.get_ref().and_then(|inner| inner.downcast_ref()) {
                Some(error @ rustls::Error::InvalidCertificate(_)) => Self::Permanent(format!(
                    "the server's certificate is not trusted ({error}); for a private CA, set AWS_CA_BUNDLE"
                )),
                _ => Self::Connection(error.to_string()),
            },
            ureq::Error::Timeout(_) => Self::Connection("timed out".to_owned()),
            // These messages could quote a header.
            ureq::Error::Http(_) | ureq::Error::BadUri(_) => {
                Self::Permanent("the key or the credentials contain invalid characters".to_owned())
            }
            ureq::Error::BodyExceedsLimit(bytes) => {
                Self::invalid_response(format!("more than {bytes} bytes"))
            }
            error => Self::Connection(error.to_string()),
        }
    }
}

/// Converts an error from reading the local file of an upload.
pub(super) fn file_error(error: io::Error) -> S3Error {
    S3Error::Permanent(format!("failed to read the local file: {error}"))
}
