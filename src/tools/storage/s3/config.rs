//! The configuration of a storage, from its `s3://` URL and the AWS CLI's settings.

use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use rustls::pki_types::{CertificateDer, pem::PemObject};
use tidemark_trust::{TlsConnector, Trust};

use super::credentials::Credentials;
use super::endpoint::Endpoint;
use super::settings::{Settings, Variables};
use crate::{Result, failed_to};

pub(super) const ENCRYPTION_HEADER: &str = "x-amz-server-side-encryption";

pub(super) struct Config {
    pub bucket: String,
    /// Precedes every key. It is empty or ends with a slash.
    pub prefix: String,
    /// Changes if the server reports another one.
    pub region: Mutex<String>,
    pub endpoint: Endpoint,
    pub credentials: Mutex<Credentials>,
    /// The headers that request server-side encryption of a new object.
    pub encryption: Vec<(&'static str, String)>,
    pub tls: TlsConnector,
    pub attempts_max: u32,
    /// The longest wait before the first retry. It doubles with each further one.
    pub backoff: Duration,
    /// How long a connection may transfer nothing.
    pub stall_timeout: Duration,
    /// The part size of multipart uploads. S3 requires at least 5 MiB.
    pub part_bytes: u64,
    /// The time between two refreshes of a lock.
    pub lock_refresh: Duration,
}

pub(super) fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Config {
    /// `path` is the URL without `s3://`. An empty variable counts as unset.
    pub(super) fn new(path: &str, variables: Variables<'_>) -> Result<Self> {
        let (bucket, prefix) = parse_path(path)?;
        let variables =
            |name: &str| Some(variables(name)?.trim().to_owned()).filter(|value| !value.is_empty());
        Self::from_settings(bucket, prefix, &Settings::load(&variables))
            .map_err(|error| error.context(format!("cannot use s3://{path}")))
    }

    fn from_settings(bucket: &str, prefix: String, settings: &Settings<'_>) -> Result<Self> {
        let region = match settings.find(&["AWS_REGION", "AWS_DEFAULT_REGION"], &["region"]) {
            Some((_, region)) if is_name(&region) => region,
            Some((name, region)) => return Err(format!("{name} is not a region: {region:?}").into()),
            None => "us-east-1".to_owned(),
        };
        let endpoint = Endpoint::new(bucket, &region, settings)?;
        let trust = match settings.find(&["AWS_CA_BUNDLE"], &["ca_bundle"]) {
            _ if endpoint.scheme == "http" && endpoint.proxy.is_none() => Trust::none(),
            Some((name, path)) => read_certificates(Path::new(&path)).map_err(|error| error.context(name))?,
            None => Trust::system(),
        };
        let attempts_max = match settings.find(&["AWS_MAX_ATTEMPTS"], &["max_attempts"]) {
            Some((name, text)) => {
                text.parse().ok().filter(|n| *n > 0).ok_or(format!("{name} must be a positive number"))?
            }
            // The waits between them add up to about a minute, which outlasts the restart of a server.
            None => 10,
        };
        Ok(Self {
            bucket: bucket.to_owned(),
            prefix,
            region: Mutex::new(region),
            endpoint,
            encryption: encryption_headers(settings)?,
            credentials: Mutex::new(Credentials::find(settings)?),
            tls: TlsConnector::new(trust),
            attempts_max,
            backoff: Duration::from_millis(200),
            stall_timeout: Duration::from_secs(60),
            part_bytes: 16 << 20,
            lock_refresh: Duration::from_secs(60),
        })
    }

    /// Returns the `s3://` URL of an object, or that of the storage if `key` is empty.
    pub(super) fn location(&self, key: &str) -> String {
        format!("s3://{}/{}{key}", self.bucket, self.prefix).trim_end_matches('/').to_owned()
    }
}

pub(super) fn is_name(text: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_alphanumeric())
        && text.chars().all(|c| c.is_ascii_alphanumeric() || ".-_".contains(c))
}

/// Splits `bucket/prefix`. As in the AWS CLI, the prefix is literal text without percent-encoding.
fn parse_path(path: &str) -> Result<(&str, String)> {
    let (bucket, prefix) = path.split_once('/').unwrap_or((path, ""));
    if !is_name(bucket) {
        // The URL is not quoted, because it may contain credentials.
        return Err(
            "invalid bucket name; use s3://BUCKET/PREFIX, and set the server in AWS_ENDPOINT_URL".into()
        );
    }
    // Servers and proxies disagree about such segments, and listings cannot contain control characters.
    let is_invalid = |name: &str| matches!(name, "" | "." | "..") || name.contains(char::is_control);
    match prefix.trim_end_matches('/') {
        "" => Ok((bucket, String::new())),
        prefix if prefix.split('/').any(is_invalid) => Err(format!(
            "invalid prefix {prefix:?}: it contains //, a . or .. segment, or a control character"
        )
        .into()),
        prefix => Ok((bucket, format!("{prefix}/"))),
    }
}

fn read_certificates(path: &Path) -> Result<Trust> {
    let read = CertificateDer::pem_file_iter(path).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    let certificates = read.map_err(failed_to("read", path))?;
    if certificates.is_empty() {
        return Err(format!("{} contains no certificate in PEM format", path.display()).into());
    }
    Ok(Trust::only(certificates))
}

fn encryption_headers(settings: &Settings<'_>) -> Result<Vec<(&'static str, String)>> {
    let header = |method: &str| (ENCRYPTION_HEADER, method.to_owned());
    match (settings.variable("TIDEMARK_S3_SSE").as_deref(), settings.variable("TIDEMARK_S3_SSE_KMS_KEY_ID")) {
        (None, None) => Ok(Vec::new()),
        (Some(method @ ("AES256" | "aws:kms")), None) => Ok(vec![header(method)]),
        (None | Some("aws:kms"), Some(key)) => {
            Ok(vec![header("aws:kms"), ("x-amz-server-side-encryption-aws-kms-key-id", key)])
        }
        _ => Err("TIDEMARK_S3_SSE must be aws:kms, or AES256 without TIDEMARK_S3_SSE_KMS_KEY_ID".into()),
    }
}
