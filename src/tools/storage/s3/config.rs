//! The bucket, endpoint and credentials, from an `s3://` URL and the `AWS_*` variables.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tidemark_shell::connection::trusted_certificates;
use ureq::http::Uri;
use ureq::tls::{Certificate, PemItem, parse_pem};

use crate::{Result, failed_to};

/// Returns the value of an environment variable.
type Variables<'a> = &'a dyn Fn(&str) -> Option<String>;

/// Does not implement `Debug`, so that it cannot be printed by accident.
pub(super) struct Credentials {
    pub key_id: String,
    pub secret: String,
    pub token: Option<String>,
}

/// The bucket's HTTP address.
pub(super) struct Endpoint {
    pub scheme: &'static str,
    /// The host and the optional port.
    pub host: String,
    /// The encoded path of the bucket, without a trailing slash. Empty if the host names the bucket.
    pub path: String,
}

pub(super) struct Config {
    pub bucket: String,
    /// Precedes every key. It is empty or ends with a slash.
    pub prefix: String,
    pub region: String,
    pub endpoint: Endpoint,
    pub credentials: Credentials,
    pub certificates: Vec<Certificate<'static>>,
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

impl Config {
    /// `path` is the URL without `s3://`. An empty variable counts as unset.
    pub(super) fn new(path: &str, variables: Variables<'_>) -> Result<Self> {
        let (bucket, prefix) = parse_path(path)?;
        let variables =
            |name: &str| Some(variables(name)?.trim().to_owned()).filter(|value| !value.is_empty());
        Self::from_variables(bucket, prefix, &variables)
            .map_err(|error| format!("cannot use s3://{path}: {error}"))
    }

    fn from_variables(bucket: &str, prefix: String, variables: Variables<'_>) -> Result<Self> {
        let first_of =
            |names: [&'static str; 2]| names.into_iter().find_map(|name| Some((name, variables(name)?)));
        let region = match first_of(["AWS_REGION", "AWS_DEFAULT_REGION"]) {
            Some((_, region)) if is_name(&region) => region,
            Some((name, region)) => return Err(format!("{name} is not a region: {region:?}")),
            None => "us-east-1".to_owned(),
        };
        let endpoint = match first_of(["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"]) {
            // The value is not quoted, because it may contain a password.
            Some((name, url)) => Endpoint::custom(&url, bucket).ok_or_else(|| {
                format!("{name} must have the form https://HOST[:PORT] or http://HOST[:PORT]")
            })?,
            None => Endpoint::aws(&region, bucket),
        };
        let certificates = match variables("AWS_CA_BUNDLE") {
            _ if endpoint.scheme == "http" => Vec::new(),
            Some(path) => {
                read_certificates(Path::new(&path)).map_err(|error| format!("AWS_CA_BUNDLE: {error}"))?
            }
            None => trusted_certificates(),
        };
        let attempts_max = match variables("AWS_MAX_ATTEMPTS").map(|text| text.parse()) {
            Some(Ok(attempts @ 1..)) => attempts,
            Some(_) => return Err("AWS_MAX_ATTEMPTS must be a positive number".to_owned()),
            // The waits between them add up to about a minute, which outlasts the restart of a server.
            None => 10,
        };
        Ok(Self {
            bucket: bucket.to_owned(),
            prefix,
            region,
            endpoint,
            credentials: Credentials::find(variables)?,
            certificates,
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

fn is_name(text: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_alphanumeric())
        && text.chars().all(|c| c.is_ascii_alphanumeric() || ".-_".contains(c))
}

/// Splits `bucket/prefix`. As in the AWS CLI, the prefix is literal text without percent-encoding.
fn parse_path(path: &str) -> Result<(&str, String)> {
    let (bucket, prefix) = path.split_once('/').unwrap_or((path, ""));
    if !is_name(bucket) {
        // The URL is not quoted, because it may contain credentials.
        return Err(
            "invalid bucket name; use s3://BUCKET/PREFIX, and set the server in AWS_ENDPOINT_URL".to_owned()
        );
    }
    // Servers and proxies disagree about such segments, and listings cannot contain control characters.
    let is_invalid = |name: &str| matches!(name, "" | "." | "..") || name.contains(char::is_control);
    match prefix.trim_end_matches('/') {
        "" => Ok((bucket, String::new())),
        prefix if prefix.split('/').any(is_invalid) => Err(format!(
            "invalid prefix {prefix:?}: it contains //, a . or .. segment, or a control character"
        )),
        prefix => Ok((bucket, format!("{prefix}/"))),
    }
}

fn read_certificates(path: &Path) -> Result<Vec<Certificate<'static>>> {
    let pem = fs::read(path).map_err(failed_to("read", path))?;
    let mut certificates = Vec::new();
    for item in parse_pem(&pem) {
        if let PemItem::Certificate(certificate) = item.map_err(failed_to("parse", path))? {
            certificates.push(certificate);
        }
    }
    if certificates.is_empty() {
        return Err(format!("{} contains no certificate in PEM format", path.display()));
    }
    Ok(certificates)
}

impl Endpoint {
    fn aws(region: &str, bucket: &str) -> Self {
        let domain = if region.starts_with("cn-") { "amazonaws.com.cn" } else { "amazonaws.com" };
        // AWS's wildcard certificate covers only a bucket name that is a single DNS label.
        let (host, path) = match bucket.chars().all(|c| matches!(c, 'a'..='z' | '0'..='9' | '-')) {
            true => (format!("{bucket}.s3.{region}.{domain}"), String::new()),
            false => (format!("s3.{region}.{domain}"), format!("/{bucket}")),
        };
        Self { scheme: "https", host, path }
    }

    fn custom(url: &str, bucket: &str) -> Option<Self> {
        let uri: Uri = url.parse().ok()?;
        let (scheme, default_port) = [("https", ":443"), ("http", ":80")]
            .into_iter()
            .find(|(scheme, _)| uri.scheme_str() == Some(scheme))?;
        let host = uri.authority()?.as_str();
        let has_valid_port = uri.port().is_some() || uri.host() == Some(host);
        (has_valid_port && !url.contains(['@', '?', '#'])).then(|| Self {
            scheme,
            // Proxies remove a default port from the `Host` header, which would invalidate the signature.
            host: host.strip_suffix(default_port).unwrap_or(host).to_owned(),
            path: format!("{}/{bucket}", uri.path().trim_end_matches('/')),
        })
    }

    /// Returns the scheme, host and port.
    pub(super) fn origin(&self) -> String {
        format!("{}://{}", self.scheme, self.host)
    }
}

impl Credentials {
    /// Takes the credentials from the variables, or else from the shared credentials file.
    fn find(variables: Variables<'_>) -> Result<Self> {
        if let Some(credentials) = Self::from_settings(variables)? {
            return Ok(credentials);
        }
        let advice = "no credentials: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY";
        let default_path = || Some(Path::new(&variables("HOME")?).join(".aws/credentials"));
        let path = variables("AWS_SHARED_CREDENTIALS_FILE")
            .map(PathBuf::from)
            .or_else(default_path)
            .ok_or(advice)?;
        let text = fs::read_to_string(&path)
            .map_err(|error| format!("{advice} ({})", failed_to("read", &path)(error)))?;
        let profile = variables("AWS_PROFILE").unwrap_or_else(|| "default".to_owned());
        let source = format!("profile [{profile}] of {}", path.display());
        Self::from_settings(&|name| profile_setting(&text, &profile, name))
            .map_err(|error| format!("{source}: {error}"))?
            .ok_or_else(|| format!("{advice}, or add them to {source}"))
    }

    fn from_settings(settings: Variables<'_>) -> Result<Option<Self>> {
        match (settings("AWS_ACCESS_KEY_ID"), settings("AWS_SECRET_ACCESS_KEY")) {
            (Some(key_id), Some(secret)) => {
                Ok(Some(Self { key_id, secret, token: settings("AWS_SESSION_TOKEN") }))
            }
            (Some(_), None) => Err("AWS_ACCESS_KEY_ID is set, but AWS_SECRET_ACCESS_KEY is not".to_owned()),
            (None, Some(_)) => Err("AWS_SECRET_ACCESS_KEY is set, but AWS_ACCESS_KEY_ID is not".to_owned()),
            (None, None) => Ok(None),
        }
    }
}

/// Returns a setting from a section of an INI file. The case of `name` is ignored.
fn profile_setting(text: &str, profile: &str, name: &str) -> Option<String> {
    let is_header = |line: &str| {
        line.strip_prefix('[')
            .and_then(|rest| rest.split_once(']'))
            .is_some_and(|(name, _)| name.trim() == profile)
    };
    let lines = text.lines().map(str::trim).skip_while(|line| !is_header(line)).skip(1);
    let mut settings =
        lines.take_while(|line| !line.starts_with('[')).filter_map(|line| line.split_once('='));
    let (_, value) = settings.find(|(key, _)| key.trim().eq_ignore_ascii_case(name))?;
    Some(value.trim().to_owned()).filter(|value| !value.is_empty())
}
