//! The URL of a durable subscription's destination: an HTTP server with one of InfluxDB's write endpoints.
//!
//! ```text
//! http[s]://[user:password@ | token@]host[:port][/path][?parameters]
//! ```
//!
//! A URL may hold secrets, so [`WriteUrl`] has no `Debug`, and no error quotes any part of it.

use std::cmp::Reverse;
use std::net::Ipv6Addr;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use tidemark_influxql::{REDACTED, destination_path_prefix, is_public_destination_parameter, redact_tokens};
use tidemark_runtime::PlainError;

use crate::DurableSubscription;

/// Common servers and proxies accept a request line or a header of this length.
const URL_BYTES_MAX: usize = 8 << 10;

/// All but the unreserved characters of RFC 3986.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

#[derive(Clone, PartialEq, Eq)]
pub struct WriteUrl {
    pub is_https: bool,
    /// Without the brackets of an IPv6 address.
    pub host: String,
    pub port: u16,
    /// The value of the `Authorization` header.
    pub authorization: Option<String>,
    endpoint: Endpoint,
    /// Ends with the endpoint's path.
    path: String,
    /// Each is `name=value`, encoded as in the URL.
    parameters: Vec<String>,
    /// The forms in which a response may repeat a secret, longest first.
    secrets: Vec<String>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Endpoint {
    V1,
    V2,
    V3,
}

impl Endpoint {
    /// Returns the parameters that every request has.
    fn fixed_parameters(self) -> &'static [&'static str] {
        match self {
            Self::V1 => &["precision=ns", "unsigned=true"],
            Self::V2 => &["precision=ns"],
            Self::V3 => &["precision=nanosecond", "accept_partial=true"],
        }
    }
}

impl WriteUrl {
    /// Parses the destinations of one subscription. An error names the URL by its position.
    pub fn parse_all(urls: &[String]) -> Result<Vec<Self>, PlainError> {
        let max = DurableSubscription::DESTINATIONS_MAX;
        if !(1..=max).contains(&urls.len()) {
            return Err(format!("a durable subscription must have 1 to {max} destinations").into());
        }
        let invalid = |at: usize, error| PlainError::new(format!("invalid destination {}: {error}", at + 1));
        urls.iter().enumerate().map(|(at, url)| Self::parse(url).map_err(|it| invalid(at, it))).collect()
    }

    pub fn parse(url: &str) -> Result<Self, PlainError> {
        if url.len() > URL_BYTES_MAX {
            return Err(format!("the URL is longer than {URL_BYTES_MAX} bytes").into());
        }
        if url.contains(REDACTED) {
            return Err(format!("replace {REDACTED} with the secret").into());
        }
        let (is_https, rest) = match url.split_once("://") {
            Some((scheme, rest)) if scheme.eq_ignore_ascii_case("http") => (false, rest),
            Some((scheme, rest)) if scheme.eq_ignore_ascii_case("https") => (true, rest),
            _ => return Err("the URL must start with http:// or https://".into()),
        };
        let (authority, target) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
        // The start of a secret with one of these characters would pass for the host.
        if target.contains('@') {
            return Err("write /, ? and # before the host as %2F, %3F and %23, and @ after it as %40".into());
        }
        if target.bytes().any(|byte| !byte.is_ascii_graphic() || b"\"#<>\\^`{|}".contains(&byte)) {
            return Err("the path or a parameter has a character that must be percent-encoded".into());
        }
        let (credentials, address) = authority.rsplit_once('@').unwrap_or(("", authority));
        let (host, port) = parse_address(address)?;
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let (endpoint, path) = parse_path(path);
        let parameters = Vec::from_iter(query.split('&').filter(|it| !it.is_empty()).map(str::to_owned));
        for fixed in endpoint.fixed_parameters() {
            if parameters.iter().any(|parameter| name_of(parameter) == name_of(fixed)) {
                return Err(format!("remove the parameter {}: every request sets it", name_of(fixed)).into());
            }
        }
        let authorization = parse_credentials(credentials)?;
        let secrets = secrets(credentials, authorization.as_deref(), &path, &parameters);
        let port = port.unwrap_or(default_port(is_https));
        Ok(Self { is_https, host, port, authorization, endpoint, path, parameters, secrets })
    }

    /// Returns the path and query of a request with the points of this database and retention policy.
    pub fn target(&self, database: &str, policy: &str) -> String {
        let [database, policy] = [database, policy].map(|name| utf8_percent_encode(name, ESCAPED));
        let has = |name: &str| self.parameters.iter().any(|parameter| name_of(parameter) == name);
        let names = match self.endpoint {
            Endpoint::V1 if !has("db") && !has("rp") => Some(format!("db={database}&rp={policy}")),
            Endpoint::V1 | Endpoint::V3 => (!has("db")).then(|| format!("db={database}")),
            Endpoint::V2 => (!has("bucket")).then(|| format!("bucket={database}%2F{policy}")),
        };
        let parameters = self.parameters.iter().chain(&names).map(String::as_str);
        let parameters = Vec::from_iter(parameters.chain(self.endpoint.fixed_parameters().iter().copied()));
        format!("{}?{}", self.path, parameters.join("&"))
    }

    /// Returns the value of the `Host` header.
    pub fn host_header(&self) -> String {
        let host = if self.host.contains(':') { format!("[{}]", self.host) } else { self.host.clone() };
        if self.port == default_port(self.is_https) { host } else { format!("{host}:{}", self.port) }
    }

    /// Returns `text` with a placeholder for each secret of this URL, which an error page may repeat. Call it
    /// before shortening the text.
    pub fn redact(&self, text: &str) -> String {
        let (mut redacted, mut rest) = (String::new(), text);
        while let Some(char) = rest.chars().next() {
            if let Some(after) = self.secrets.iter().find_map(|secret| rest.strip_prefix(secret.as_str())) {
                redacted.push_str(REDACTED);
                rest = after;
            } else {
                redacted.push(char);
                rest = &rest[char.len_utf8()..];
            }
        }
        redact_tokens(&redacted).into_owned()
    }

    /// Returns whether both URLs store points in the same place, whatever their credentials are.
    pub fn has_same_destination(&self, other: &Self) -> bool {
        let names = |url: &Self| {
            let is_name = |it: &&String| ["db", "rp", "bucket", "org"].contains(&name_of(it).as_str());
            std::collections::BTreeSet::from_iter(url.parameters.iter().filter(is_name).map(|it| decode(it)))
        };
        self.host.eq_ignore_ascii_case(&other.host)
            && (self.port, &self.path) == (other.port, &other.path)
            && names(self) == names(other)
    }
}

fn default_port(is_https: bool) -> u16 {
    if is_https { 443 } else { 80 }
}

fn decode(text: &str) -> String {
    percent_decode_str(text).decode_utf8_lossy().into_owned()
}

fn name_of(parameter: &str) -> String {
    decode(parameter.split_once('=').map_or(parameter, |(name, _)| name))
}

fn parse_address(address: &str) -> Result<(String, Option<u16>), PlainError> {
    let (host, port) = match address.rsplit_once(':').filter(|_| !address.ends_with(']')) {
        Some((host, port)) => (host, Some(port)),
        None => (address, None),
    };
    let is_name_byte = |byte: u8| byte.is_ascii_alphanumeric() || b"-._".contains(&byte);
    let host = match host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
        Some(ip) if ip.parse::<Ipv6Addr>().is_ok() => ip,
        None if !host.is_empty() && host.bytes().all(is_name_byte) => host,
        _ => return Err("the host must be a name, an IPv4 address, or an IPv6 address in brackets".into()),
    };
    let port = port.map(|port| port.parse().ok().filter(|port| *port != 0));
    let port = port.map(|port| port.ok_or("the port must be a number from 1 to 65535")).transpose()?;
    Ok((host.to_owned(), port))
}

fn parse_path(path: &str) -> (Endpoint, String) {
    match path.trim_end_matches('/') {
        path if path.ends_with("/api/v3/write_lp") => (Endpoint::V3, path.to_owned()),
        path if path.ends_with("/api/v2/write") => (Endpoint::V2, path.to_owned()),
        path => (Endpoint::V1, format!("{}/write", path.strip_suffix("/write").unwrap_or(path))),
    }
}

/// Returns the value of the `Authorization` header.
fn parse_credentials(credentials: &str) -> Result<Option<String>, PlainError> {
    if credentials.contains(':') {
        let decoded = Vec::from_iter(percent_decode_str(credentials));
        return Ok(Some(format!("Basic {}", BASE64_STANDARD.encode(decoded))));
    }
    let token = decode(credentials);
    if !token.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Err("the token must be printable ASCII without spaces".into());
    }
    Ok((!token.is_empty()).then(|| format!("Token {token}")))
}

fn secrets(credentials: &str, authorization: Option<&str>, path: &str, parameters: &[String]) -> Vec<String> {
    let password = credentials.split_once(':').map_or(credentials, |(_, password)| password);
    let header = authorization.and_then(|value| value.split_once(' ')).map(|(_, secret)| secret);
    let values = parameters.iter().filter_map(|parameter| match parameter.split_once('=') {
        Some((name, value)) => (!is_public_destination_parameter(name)).then_some(value),
        None => Some(parameter.as_str()),
    });
    let forms = [password, destination_path_prefix(path)].into_iter().chain(header).chain(values).flat_map(
        |secret| {
            let decoded = decode(secret);
            // Some JSON encoders escape slashes.
            let (in_json, in_url) =
                (decoded.replace('/', "\\/"), utf8_percent_encode(&decoded, ESCAPED).to_string());
            [secret.to_owned(), decoded, in_json, in_url]
        },
    );
    let mut secrets = Vec::from_iter(forms.filter(|secret| !secret.is_empty()));
    secrets.sort_by_key(|secret| Reverse(secret.len()));
    secrets.dedup();
    secrets
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(url: &str) -> WriteUrl {
        WriteUrl::parse(url).unwrap_or_else(|error| panic!("{url}: {error}"))
    }

    #[test]
    fn target_names_the_source_unless_the_url_names_another_place() {
        let (v1, v3) = ("precision=ns&unsigned=true", "precision=nanosecond&accept_partial=true");
        for (rest, expected) in [
            ("", format!("/write?db=a%20b&rp=r&{v1}")),
            ("/write/", format!("/write?db=a%20b&rp=r&{v1}")),
            ("/base/?consistency=all", format!("/base/write?consistency=all&db=a%20b&rp=r&{v1}")),
            ("/overwrite", format!("/overwrite/write?db=a%20b&rp=r&{v1}")),
            ("?db=x", format!("/write?db=x&{v1}")),
            ("/write?rp=y&", format!("/write?rp=y&db=a%20b&{v1}")),
            ("/api/v2/write?org=o", "/api/v2/write?org=o&bucket=a%20b%2Fr&precision=ns".to_owned()),
            ("/p/api/v2/write?bucket=b", "/p/api/v2/write?bucket=b&precision=ns".to_owned()),
            ("/api/v3/write_lp", format!("/api/v3/write_lp?db=a%20b&{v3}")),
            ("/api/v3/write_lp?db=x", format!("/api/v3/write_lp?db=x&{v3}")),
        ] {
            assert_eq!(parse(&format!("http://h{rest}")).target("a b", "r"), expected);
        }
    }

    #[test]
    fn authority_gives_the_address_and_the_credentials() {
        for (url, address, header, authorization) in [
            ("http://h", (false, "h", 80), "h", None),
            ("HTTPS://h.example/", (true, "h.example", 443), "h.example", None),
            ("http://[::1]", (false, "::1", 80), "[::1]", None),
            ("https://[::1]:80", (true, "::1", 80), "[::1]:80", None),
            ("http://me:p%40ss@h:1", (false, "h", 1), "h:1", Some("Basic bWU6cEBzcw==")),
            ("http://me:p@ss@h:1", (false, "h", 1), "h:1", Some("Basic bWU6cEBzcw==")),
            ("http://a%2Fb+c==@h", (false, "h", 80), "h", Some("Token a/b+c==")),
        ] {
            let parsed = parse(url);
            assert_eq!((parsed.is_https, parsed.host.as_str(), parsed.port), address, "{url}");
            assert_eq!((&*parsed.host_header(), parsed.authorization.as_deref()), (header, authorization));
        }
    }

    #[test]
    fn invalid_url_is_refused_without_quoting_it() {
        for (url, expected) in [
            ("udp://zq:1", "must start with http://"),
            ("zq@h", "must start with http://"),
            ("https://zq/zq==@h", "as %2F"),
            ("https://me:12?zq@h", "as %2F"),
            ("http://zq@", "the host must be"),
            ("http://::1:80", "the host must be"),
            ("http://[zq]", "the host must be"),
            ("http://me:zq", "the port must be"),
            ("http://h:0", "the port must be"),
            ("http://h/?p=zq zq", "percent-encoded"),
            ("http://h/?p=zq#zq", "percent-encoded"),
            ("http://zq%0D%0A@h", "printable ASCII"),
            ("http://h?%70recision=s", "remove the parameter precision"),
            ("http://h/api/v3/write_lp?accept_partial=false", "remove the parameter accept_partial"),
            ("http://me:[REDACTED]@h", "replace [REDACTED]"),
            (&format!("http://h/{}", "zq".repeat(URL_BYTES_MAX)), "longer than"),
        ] {
            let error = WriteUrl::parse(url).err().map(String::from).unwrap_or_default();
            assert!(error.contains(expected) && !error.contains("zq"), "{url}: {error}");
        }
    }

    #[test]
    fn secrets_that_a_response_repeats_are_redacted() {
        for (url, text, expected) in [
            ("http://a%2Fb@h", "é a/b, a\\/b, a%2Fb", "é #, #, #"),
            ("http://me:p%40ss@h", "me: p@ss, Basic bWU6cEBzcw==", "me: #, Basic #"),
            ("http://h?db=d1&sig=E&key=E2&bare", "db=d1&sig=E&key=E2&bare", "db=d1&sig=#&key=#&#"),
            ("http://h/in/x", "Cannot POST /in/x/write", "Cannot POST #/write"),
            ("http://me:@h?p=", "no secret", "no secret"),
        ] {
            assert_eq!(parse(url).redact(text), expected.replace('#', REDACTED));
        }
    }

    #[test]
    fn destination_does_not_depend_on_credentials() {
        for (other, expected) in [
            ("http://me:x@H:80/write?rp=r&p=y&db=d", true),
            ("http://old@h?db=e&rp=r", false),
            ("http://old@h:81?db=d&rp=r", false),
            ("http://old@h/base?db=d&rp=r", false),
        ] {
            assert_eq!(
                parse("http://old@h?db=d&rp=r").has_same_destination(&parse(other)),
                expected,
                "{other}"
            );
        }
    }

    proptest::proptest! {
        #[test]
        fn no_url_causes_a_panic(rest in "(write|db=|[a1é%@:/?&=#\\[\\] ]){0,12}") {
            if let Ok(url) = WriteUrl::parse(&format!("http://{rest}")) {
                assert!(url.target("d", "r").bytes().all(|byte| byte.is_ascii_graphic()));
                url.redact(&rest);
            }
        }
    }
}
