//! AWS Signature Version 4, in the `Authorization` header. URLs therefore contain no credentials.

use chrono::{DateTime, Utc};
use ring::{digest, hmac};
use tidemark_shell::connection::percent_encode;
use ureq::http::request::Builder;

use super::config::{Config, locked};

pub(super) fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

pub(super) fn sha256(bytes: &[u8]) -> String {
    hex(digest::digest(&digest::SHA256, bytes).as_ref())
}

fn hmac_sha256(key: &[u8], text: &str) -> Vec<u8> {
    hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), text.as_bytes()).as_ref().to_vec()
}

/// Signs a request for an object, or for the bucket if `key` is `None`. The names of `headers` must be in
/// lowercase.
pub(super) fn sign(
    config: &Config,
    method: &str,
    key: Option<&str>,
    query: &[(&str, String)],
    mut headers: Vec<(&'static str, String)>,
    payload_sha256: &str,
    now: DateTime<Utc>,
) -> Builder {
    let Config { endpoint, prefix, .. } = config;
    let (credentials, region) = (locked(&config.credentials).clone(), locked(&config.region).clone());
    let host = endpoint.host(&region);
    let path = match key {
        Some(key) => {
            format!("{}/{}", endpoint.path, percent_encode(&format!("{prefix}{key}")).replace("%2F", "/"))
        }
        None if endpoint.path.is_empty() => "/".to_owned(),
        None => endpoint.path.clone(),
    };
    let mut query = query.to_vec();
    query.sort();
    let query: Vec<_> =
        query.iter().map(|(name, value)| format!("{name}={}", percent_encode(value))).collect();
    let query = query.join("&");

    let time = now.format("%Y%m%dT%H%M%SZ").to_string();
    headers.push(("host", host.clone()));
    headers.push(("x-amz-content-sha256", payload_sha256.to_owned()));
    headers.push(("x-amz-date", time.clone()));
    headers.extend(credentials.token.clone().map(|token| ("x-amz-security-token", token)));
    headers.sort();
    let names = headers.iter().map(|(name, _)| *name).collect::<Vec<_>>().join(";");
    let lines: String = headers.iter().map(|(name, value)| format!("{name}:{value}\n")).collect();

    let canonical = format!("{method}\n{path}\n{query}\n{lines}\n{names}\n{payload_sha256}");
    let scope = format!("{}/{region}/s3/aws4_request", now.format("%Y%m%d"));
    let secret = format!("AWS4{}", credentials.secret).into_bytes();
    let signing_key = scope.split('/').fold(secret, |key, part| hmac_sha256(&key, part));
    let text = format!("AWS4-HMAC-SHA256\n{time}\n{scope}\n{}", sha256(canonical.as_bytes()));
    let signature = hex(&hmac_sha256(&signing_key, &text));
    let key_id = &credentials.key_id;
    let authorization =
        format!("AWS4-HMAC-SHA256 Credential={key_id}/{scope}, SignedHeaders={names}, Signature={signature}");
    let separator = if query.is_empty() { "" } else { "?" };
    let url = format!("{}://{host}{path}{separator}{query}", endpoint.scheme);
    let head = Builder::new().method(method).uri(url).header("authorization", authorization.into_bytes());
    headers.into_iter().fold(head, |head, (name, value)| head.header(name, value.into_bytes()))
}
